//! Tests with small scripts as hooks, around an attach and a detach that only write a note.

use std::{future::pending, io::Write, process::Command};

use mesh_types::{EndpointId, net::Mtu, task::InterfaceKind};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::*;
use crate::node::interfaces;

const TASK: TaskId = TaskId::from_bits(7);
const NOTE: &str = "echo ${0##*/} $1 >>notes";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A node's directories, and a file that stands in for the namespace.
struct Bench {
    root: TempDir,
    ifnames: &'static [&'static str],
    limit: Duration,
}

impl Bench {
    fn new(hooks: &[(&str, &str)]) -> Self {
        let bench = Self { root: TempDir::new().unwrap(), ifnames: &["eth0"], limit: TIMEOUT };
        fs::write(bench.path("netns"), "").unwrap();
        hooks.iter().for_each(|(name, script)| bench.install(name, "755", script));
        bench
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn install(&self, name: &str, mode: &str, script: &str) {
        let root = self.root.path();
        let text = format!("#!/bin/sh\ncd {}\n{script}\n", root.display());
        fs::write(self.path("text"), text).unwrap();
        // Copy the script with `install`: executing a file that this process wrote can fail with
        // `ETXTBSY` while other tests fork.
        let args = ["-D", "-m", mode, "text", &format!("hooks/{name}")];
        assert!(Command::new("install").args(args).current_dir(root).status().unwrap().success());
    }

    /// Creates the hooks as a newly started daemon would.
    fn daemon(&self) -> Hooks {
        Hooks::new(self.path("hooks"), self.limit, self.root.path())
    }

    fn attachment(&self) -> Attachment {
        let interface = |ifname: &&str| Interface {
            network: "app".into(),
            kind: "overlay".into(),
            accepted: true,
            gateway6: None,
            spec: InterfaceSpec {
                endpoint: EndpointId::new(1).unwrap(),
                ifname: (*ifname).into(),
                address: "10.0.1.5/24".parse().unwrap(),
                address6: None,
                vni: None,
                gateway: "10.0.1.1".parse().unwrap(),
                default_route: *ifname == "gw0",
                owns_route: false,
                mtu: Mtu::ETHERNET,
                fixed_mac: None,
                ipv6_disabled: false,
                identity: Default::default(),
            },
        };
        Attachment {
            task: TASK,
            container: "c0ffee".into(),
            name: "web.1.x".into(),
            service: "web".into(),
            labels: [("a".into(), "b".into())].into(),
            netns: self.path("netns"),
            inode: protocol::inode(&self.path("netns")),
            interfaces: self.ifnames.iter().map(interface).collect(),
            on_disk: false,
        }
    }

    async fn note(&self, what: &str) -> Result<()> {
        let mut notes = fs::File::options().create(true).append(true).open(self.path("notes"))?;
        Ok(writeln!(notes, "{what}")?)
    }

    /// Returns the notes written since the last call.
    fn notes(&self) -> String {
        let notes = fs::read_to_string(self.path("notes")).unwrap_or_default();
        let _ = fs::remove_file(self.path("notes"));
        notes.trim().replace('\n', ", ")
    }

    async fn attach(&self, hooks: &Hooks, stands: bool) -> Result<(), String> {
        let held = self.attachment().only(|_| stands).interfaces;
        let held = async { Ok(held.into_iter().map(|interface| interface.spec).collect()) };
        let attached = hooks.attach(self.attachment(), held, self.note("plug"));
        attached.await.map_err(|error| whole(&error))
    }

    async fn refusal(&self) -> String {
        self.attach(&self.daemon(), false).await.unwrap_err()
    }

    async fn detach(&self, hooks: &Hooks) {
        hooks.detach(TASK, self.note("unplug")).await.unwrap();
    }
}

#[tokio::test]
async fn hooks_are_called_around_both_in_the_order_of_their_names() {
    let others = [".swp", "a~", "a.dpkg-old", "c.disabled", "lib/d"].map(|name| (name, NOTE));
    let bench = Bench::new(&[&[("b", NOTE), ("a", NOTE)], &others[..]].concat());
    let hooks = bench.daemon();
    bench.attach(&hooks, false).await.unwrap();
    let calls = "a before-attach, b before-attach, plug, a after-attach, b after-attach";
    assert_eq!(bench.notes(), calls);
    bench.detach(&hooks).await;
    assert_eq!(bench.notes(), calls.replace("attach", "detach").replace("plug", "unplug"));
    bench.detach(&hooks).await;
    bench.detach(&bench.daemon()).await;
    assert_eq!(bench.notes(), "unplug, unplug", "they hear of one detach");
}

#[tokio::test]
async fn a_hook_gets_the_variables_and_the_json_of_cni() {
    let mut bench = Bench::new(&[("a", "env >$1.$CNI_IFNAME.env; cat >$1.$CNI_IFNAME")]);
    bench.ifnames = &["eth0", "gw0"];
    let (hooks, netns) = (bench.daemon(), bench.path("netns").display().to_string());
    bench.attach(&hooks, false).await.unwrap();
    let read = |name| fs::read_to_string(bench.path(name)).unwrap();
    let given: Value = serde_json::from_str(&read("before-attach.gw0")).unwrap();
    assert_eq!([&given["name"], &given["mesh"]["labels"]["a"]], ["app", "b"]);
    let result = &given["prevResult"];
    assert_eq!(result["interfaces"][0]["sandbox"], netns);
    let ip = json!({"address": "10.0.1.5/24", "gateway": "10.0.1.1", "interface": 0});
    assert_eq!(result["ips"], json!([ip]));
    assert_eq!(result["routes"], json!([{"dst": "0.0.0.0/0", "gw": "10.0.1.1"}]));
    let variables = read("after-attach.eth0.env");
    for part in ["CNI_COMMAND=ADD", "CNI_CONTAINERID=c0ffee", &format!("CNI_NETNS={netns}\n")] {
        assert!(variables.contains(part) && !variables.contains("CARGO"), "{part}: {variables}");
    }

    // The path now refers to another namespace.
    fs::rename(bench.path("text"), &netns).unwrap();
    bench.detach(&hooks).await;
    let variables = read("before-detach.eth0.env");
    assert!(variables.contains("CNI_COMMAND=DEL") && variables.contains("CNI_NETNS=\n"));
}

#[test]
fn an_ipv6_address_follows_the_ipv4_address() {
    let subnets = [("10.0.1.0/24", "10.0.1.1"), ("fd00::/64", "fd00::9")];
    let records = interfaces::tests::records(&subnets);
    let mut task = interfaces::tests::task("10.0.1.5/24", Some("fd00::5/64"));
    let mut routed = interfaces::tests::task("10.0.1.6/24", Some("fd00::5/128")).leases.remove(0);
    routed.kind = InterfaceKind::IngressGateway { network: interfaces::tests::NETWORK };
    task.leases.push(routed);
    let specs = interfaces::specs(&task, &records, Mtu::ETHERNET).unwrap();
    let attachment = Attachment::new(&task, Path::new(""), &records, &specs);
    let requests = attachment.requests(Stage::AfterAttach);
    let given: Vec<Value> = requests.map(|it| serde_json::from_str(&it.json).unwrap()).collect();
    let [overlay, gateway] = [0, 1].map(|at: usize| &given[at]["prevResult"]);
    let ips = json!([
        {"address": "10.0.1.5/24", "gateway": "10.0.1.1", "interface": 0},
        {"address": "fd00::5/64", "gateway": "fd00::9", "interface": 0},
    ]);
    assert_eq!((&overlay["ips"], &overlay["routes"]), (&ips, &json!([])));
    let routes = json!([{"dst": "0.0.0.0/0", "gw": "10.0.1.1"}, {"dst": "::/0", "gw": "fe80::1"}]);
    assert_eq!(gateway["routes"], routes);
}

#[tokio::test]
async fn a_refusal_ends_the_attach_and_is_quoted() {
    for (stage, calls) in [("before-attach", ""), ("after-attach", "b before-attach, plug")] {
        let refuse = format!("[ $1 = {stage} ] || exit 0; echo not; echo today >&2; exit 3");
        let bench = Bench::new(&[("a", &refuse), ("b", NOTE)]);
        let (why, hook) = (bench.refusal().await, bench.path("hooks/a"));
        let words = format!("at {stage} of eth0 failed (exit status: 3): not today");
        assert_eq!(why, format!("hook {} {words}", hook.display()));
        assert_eq!(bench.notes(), calls);
        bench.detach(&bench.daemon()).await;
        assert_eq!(bench.notes(), "b before-detach, unplug, b after-detach");
    }
    let cni = r#"echo '{"code":100,"msg":"no","details":"full"}'; exit 1"#;
    assert!(Bench::new(&[("a", cni)]).refusal().await.ends_with("1): no: full"));
}

#[tokio::test]
async fn hooks_are_called_for_each_added_or_removed_interface() {
    let mut bench = Bench::new(&[("a", "echo $1 $CNI_IFNAME >>notes; [ $CNI_IFNAME != bad ]")]);
    for (ifnames, calls) in [
        (&["eth0"][..], "before-attach eth0, plug, after-attach eth0"),
        (&["eth0", "eth1"], "before-attach eth1, plug, after-attach eth1"),
        (&["eth0", "eth1", "bad"], "before-attach bad"),
        (&["eth0", "eth1"], "before-detach bad, plug, after-detach bad"),
        (&["eth1"], "before-detach eth0, plug, after-detach eth0"),
    ] {
        bench.ifnames = ifnames;
        let attached = bench.attach(&bench.daemon(), false).await;
        assert_eq!((attached.is_err(), &*bench.notes()), (ifnames.contains(&"bad"), calls));
    }
    bench.detach(&bench.daemon()).await;
    assert_eq!(bench.notes(), "before-detach eth1, unplug, after-detach eth1");
}

#[tokio::test]
async fn no_failure_stops_a_detach() {
    let mut bench = Bench::new(&[]);
    (bench.ifnames, bench.limit) = (&["eth0", "gw0"], Duration::from_secs(4));
    let hooks = bench.daemon();
    bench.attach(&hooks, false).await.unwrap();
    bench.install("a", "644", NOTE);
    bench.install("b", "755", &format!("[ $1 = after-detach ] && exit; {NOTE}; sleep 100"));
    bench.install("c", "755", "yes");
    bench.install("d", "755", "echo $CNI_IFNAME >>notes; exit 1");
    bench.detach(&hooks).await;
    assert_eq!(bench.notes(), "plug, b before-detach, eth0, gw0, unplug, eth0, gw0");
}

#[tokio::test]
async fn a_hook_that_hangs_is_killed_with_its_group() {
    let mut bench = Bench::new(&[("a", "sleep 100 & echo $! >child; echo waiting; wait")]);
    bench.limit = Duration::from_secs(1);
    let why = bench.refusal().await;
    assert!(why.ends_with("was killed after 1 s (hook_timeout): waiting"), "{why}");
    let child = fs::read_to_string(bench.path("child")).unwrap();
    let stat = format!("/proc/{}/stat", child.trim());
    let gone = async {
        while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, gone).await.expect("its child lives");
}

#[tokio::test]
async fn what_a_hook_leaves_running_is_not_waited_for() {
    // The background process holds the output open until the test's directory is removed.
    let script = "(while [ -e netns ]; do sleep 0.1; done) & echo last words; exit 1";
    let why = Bench::new(&[("a", script)]).refusal().await;
    assert!(why.ends_with("(exit status: 1): last words"), "{why}");
}

#[tokio::test]
async fn output_is_bounded() {
    let why = Bench::new(&[("a", "yes ä")]).refusal().await;
    assert!(why.contains("was killed for printing 1 MiB: …") && why.len() < 1200, "{why}");
    let bench = Bench::new(&[("a", "head -c 1000000 /dev/zero >&2")]);
    bench.attach(&bench.daemon(), false).await.unwrap();
}

#[tokio::test]
async fn what_cannot_be_run_refuses() {
    let bench = Bench::new(&[]);
    fs::write(bench.path("hooks"), "").unwrap();
    assert!(bench.refusal().await.contains("cannot list the hooks"));
    fs::remove_file(bench.path("hooks")).unwrap();
    bench.install("b", "644", NOTE);
    assert!(bench.refusal().await.contains("hooks/b at before-attach of eth0 is not executable"));
    std::os::unix::fs::symlink("nowhere", bench.path("hooks/a")).unwrap();
    assert!(bench.refusal().await.contains("cannot be run: No such file"));
    assert_eq!(bench.notes(), "");
}

#[tokio::test]
async fn a_restart_calls_none_for_what_is_attached() {
    let bench = Bench::new(&[("a", NOTE)]);
    bench.attach(&bench.daemon(), false).await.unwrap();
    bench.notes();
    bench.attach(&bench.daemon(), false).await.unwrap();
    assert_eq!(bench.notes(), "plug");
    bench.detach(&bench.daemon()).await;
    assert_eq!(bench.notes(), "a before-detach, unplug, a after-detach");
    // Without a readable record, the task counts as attached before there were hooks.
    fs::write(bench.daemon().file(TASK), "{").unwrap();
    bench.attach(&bench.daemon(), true).await.unwrap();
    assert_eq!(bench.notes(), "plug");
}

#[tokio::test]
async fn an_attach_that_was_cut_short_or_lost_is_new() {
    let bench = Bench::new(&[("a", NOTE)]);
    let cut = async { Err(anyhow!("the daemon dies")) };
    bench.daemon().attach(bench.attachment(), async { Ok(Vec::new()) }, cut).await.unwrap_err();
    bench.attach(&bench.daemon(), true).await.unwrap();
    assert_eq!(bench.notes(), "a before-attach, a before-attach, plug, a after-attach");
    fs::rename(bench.path("text"), bench.path("netns")).unwrap();
    bench.attach(&bench.daemon(), false).await.unwrap();
    let anew = "a before-detach, a after-detach, a before-attach, plug, a after-attach";
    assert_eq!(bench.notes(), anew);
}

#[tokio::test]
async fn without_hooks_nothing_is_asked_or_written() {
    let bench = Bench::new(&[]);
    let hooks = bench.daemon();
    let attached = hooks.attach(bench.attachment(), pending(), bench.note("plug"));
    futures::FutureExt::now_or_never(attached).expect("it waited").unwrap();
    assert!(!bench.path(KEPT).exists());
}
