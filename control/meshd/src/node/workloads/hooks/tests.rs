//! Tests the hooks that run when a network namespace is attached or detached. The hooks are small
//! shell scripts. Attaching and detaching are replaced by stubs that append a line to the file
//! `notes`, so that tests can check the order of calls.

use std::{future::pending, io::Write, process::Command};

use mesh_types::{EndpointId, net::Mtu, task::InterfaceKind};
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio::time::{sleep, timeout};

use super::*;
use crate::node::network::interfaces;

const TASK: TaskId = TaskId::from_bits(7);
const NOTE: &str = "echo ${0##*/} $1 >>notes";
const TIMEOUT: Duration = Duration::from_secs(20);

/// A temporary directory with a node's hooks and state. The empty file `netns` in it stands in for
/// a task's network namespace.
struct Fixture {
    root: TempDir,
    ifnames: &'static [&'static str],
    limit: Duration,
}

impl Fixture {
    fn new(hooks: &[(&str, &str)]) -> Self {
        let fixture = Self { root: TempDir::new().unwrap(), ifnames: &["eth0"], limit: TIMEOUT };
        fs::write(fixture.path("netns"), "").unwrap();
        hooks.iter().for_each(|(name, script)| fixture.install(name, "755", script));
        fixture
    }

    fn path(&self, name: &str) -> PathBuf {
        self.root.path().join(name)
    }

    fn install(&self, name: &str, mode: &str, script: &str) {
        let root = self.root.path();
        let text = format!("#!/bin/sh\ncd {}\n{script}\n", root.display());
        fs::write(self.path("text"), text).unwrap();
        // Let `install` create the executable. If this process wrote it, a child that another test
        // forks could inherit the open descriptor, and executing the file would fail with
        // `ETXTBSY`.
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
                loose_rp_filter: false,
                bandwidth: Default::default(),
                link_use: Default::default(),
                parent: None,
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

    async fn note(&self, text: &str) -> Result<()> {
        let mut notes = fs::File::options().create(true).append(true).open(self.path("notes"))?;
        Ok(writeln!(notes, "{text}")?)
    }

    /// Returns the lines that hooks and stubs have appended to the file `notes` since the last
    /// call.
    fn notes(&self) -> String {
        let notes = fs::read_to_string(self.path("notes")).unwrap_or_default();
        let _ = fs::remove_file(self.path("notes"));
        notes.trim().replace('\n', ", ")
    }

    async fn attach(&self, hooks: &Hooks, is_plugged: bool) -> Result<(), String> {
        let held = self.attachment().filtered(|_| is_plugged).interfaces;
        let held = async { Ok(held.into_iter().map(|interface| interface.spec).collect()) };
        let attached = hooks.attach(self.attachment(), held, self.note("plug"));
        attached.await.map_err(|error| error_chain(&error))
    }

    async fn refusal(&self) -> String {
        self.attach(&self.daemon(), false).await.unwrap_err()
    }

    async fn detach(&self, hooks: &Hooks) {
        hooks.detach(TASK, self.note("unplug")).await.unwrap();
    }
}

#[tokio::test]
async fn hooks_run_in_name_order_around_attach_and_detach() {
    let others = [".swp", "a~", "a.dpkg-old", "c.disabled", "lib/d"].map(|name| (name, NOTE));
    let fixture = Fixture::new(&[&[("b", NOTE), ("a", NOTE)], &others[..]].concat());
    let hooks = fixture.daemon();
    fixture.attach(&hooks, false).await.unwrap();
    let calls = "a before-attach, b before-attach, plug, a after-attach, b after-attach";
    assert_eq!(fixture.notes(), calls);
    fixture.detach(&hooks).await;
    assert_eq!(fixture.notes(), calls.replace("attach", "detach").replace("plug", "unplug"));
    fixture.detach(&hooks).await;
    fixture.detach(&fixture.daemon()).await;
    assert_eq!(fixture.notes(), "unplug, unplug", "hooks are called for only one detach");
}

#[tokio::test]
async fn a_hook_gets_the_variables_and_the_json_of_cni() {
    let mut fixture = Fixture::new(&[("a", "env >$1.$CNI_IFNAME.env; cat >$1.$CNI_IFNAME")]);
    fixture.ifnames = &["eth0", "gw0"];
    let (hooks, netns) = (fixture.daemon(), fixture.path("netns").display().to_string());
    fixture.attach(&hooks, false).await.unwrap();
    let read = |name| fs::read_to_string(fixture.path(name)).unwrap();
    let input: Value = serde_json::from_str(&read("before-attach.gw0")).unwrap();
    assert_eq!([&input["name"], &input["mesh"]["labels"]["a"]], ["app", "b"]);
    let result = &input["prevResult"];
    assert_eq!(result["interfaces"][0]["sandbox"], netns);
    let ip = json!({"address": "10.0.1.5/24", "gateway": "10.0.1.1", "interface": 0});
    assert_eq!(result["ips"], json!([ip]));
    assert_eq!(result["routes"], json!([{"dst": "0.0.0.0/0", "gw": "10.0.1.1"}]));
    let variables = read("after-attach.eth0.env");
    for part in ["CNI_COMMAND=ADD", "CNI_CONTAINERID=c0ffee", &format!("CNI_NETNS={netns}\n")] {
        assert!(variables.contains(part) && !variables.contains("CARGO"), "{part}: {variables}");
    }

    // Replace the file that stands in for the namespace, as if its path had been reused. The detach
    // hooks must then get an empty `CNI_NETNS`.
    fs::rename(fixture.path("text"), &netns).unwrap();
    fixture.detach(&hooks).await;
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
    let input: Vec<Value> = requests.map(|it| serde_json::from_str(&it.json).unwrap()).collect();
    let [overlay, gateway] = [0, 1].map(|at: usize| &input[at]["prevResult"]);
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
        let fixture = Fixture::new(&[("a", &refuse), ("b", NOTE)]);
        let (why, hook) = (fixture.refusal().await, fixture.path("hooks/a"));
        let message = format!("at {stage} of eth0 failed (exit status: 3): not today");
        assert_eq!(why, format!("hook {} {message}", hook.display()));
        assert_eq!(fixture.notes(), calls);
        fixture.detach(&fixture.daemon()).await;
        assert_eq!(fixture.notes(), "b before-detach, unplug, b after-detach");
    }
    let cni = r#"echo '{"code":100,"msg":"no","details":"full"}'; exit 1"#;
    assert!(Fixture::new(&[("a", cni)]).refusal().await.ends_with("1): no: full"));
}

#[tokio::test]
async fn hooks_are_called_for_each_added_or_removed_interface() {
    let mut fixture = Fixture::new(&[("a", "echo $1 $CNI_IFNAME >>notes; [ $CNI_IFNAME != bad ]")]);
    for (ifnames, calls) in [
        (&["eth0"][..], "before-attach eth0, plug, after-attach eth0"),
        (&["eth0", "eth1"], "before-attach eth1, plug, after-attach eth1"),
        (&["eth0", "eth1", "bad"], "before-attach bad"),
        (&["eth0", "eth1"], "before-detach bad, plug, after-detach bad"),
        (&["eth1"], "before-detach eth0, plug, after-detach eth0"),
    ] {
        fixture.ifnames = ifnames;
        let attached = fixture.attach(&fixture.daemon(), false).await;
        assert_eq!((attached.is_err(), &*fixture.notes()), (ifnames.contains(&"bad"), calls));
    }
    fixture.detach(&fixture.daemon()).await;
    assert_eq!(fixture.notes(), "before-detach eth1, unplug, after-detach eth1");
}

#[tokio::test]
async fn no_failure_stops_a_detach() {
    let mut fixture = Fixture::new(&[]);
    (fixture.ifnames, fixture.limit) = (&["eth0", "gw0"], Duration::from_secs(4));
    let hooks = fixture.daemon();
    fixture.attach(&hooks, false).await.unwrap();
    fixture.install("a", "644", NOTE);
    fixture.install("b", "755", &format!("[ $1 = after-detach ] && exit; {NOTE}; sleep 100"));
    fixture.install("c", "755", "yes");
    fixture.install("d", "755", "echo $CNI_IFNAME >>notes; exit 1");
    fixture.detach(&hooks).await;
    assert_eq!(fixture.notes(), "plug, b before-detach, eth0, gw0, unplug, eth0, gw0");
}

#[tokio::test]
async fn a_hook_that_hangs_is_killed_with_its_group() {
    let mut fixture = Fixture::new(&[("a", "sleep 100 & echo $! >child; echo waiting; wait")]);
    fixture.limit = Duration::from_secs(1);
    let why = fixture.refusal().await;
    assert!(why.ends_with("was killed after 1 s (hook_timeout): waiting"), "{why}");
    let child = fs::read_to_string(fixture.path("child")).unwrap();
    let stat = format!("/proc/{}/stat", child.trim());
    let exited = async {
        while fs::read_to_string(&stat).is_ok_and(|stat| !stat.contains(") Z ")) {
            sleep(Duration::from_millis(10)).await;
        }
    };
    timeout(TIMEOUT, exited).await.expect("the hook's child is still running");
}

#[tokio::test]
async fn a_hooks_background_process_is_not_awaited() {
    // The hook leaves a background process that keeps its output open until the test ends. The
    // hook's failure must be reported without waiting for that process.
    let script = "(while [ -e netns ]; do sleep 0.1; done) & echo last words; exit 1";
    let why = Fixture::new(&[("a", script)]).refusal().await;
    assert!(why.ends_with("(exit status: 1): last words"), "{why}");
}

#[tokio::test]
async fn output_is_bounded() {
    let why = Fixture::new(&[("a", "yes ä")]).refusal().await;
    assert!(why.contains("was killed for printing 1 MiB: …") && why.len() < 1200, "{why}");
    let fixture = Fixture::new(&[("a", "head -c 1000000 /dev/zero >&2")]);
    fixture.attach(&fixture.daemon(), false).await.unwrap();
}

#[tokio::test]
async fn a_hook_that_cannot_run_fails_the_attach() {
    let fixture = Fixture::new(&[]);
    fs::write(fixture.path("hooks"), "").unwrap();
    assert!(fixture.refusal().await.contains("cannot list the hooks"));
    fs::remove_file(fixture.path("hooks")).unwrap();
    fixture.install("b", "644", NOTE);
    assert!(fixture.refusal().await.contains("hooks/b at before-attach of eth0 is not executable"));
    std::os::unix::fs::symlink("nowhere", fixture.path("hooks/a")).unwrap();
    assert!(fixture.refusal().await.contains("cannot be run: No such file"));
    assert_eq!(fixture.notes(), "");
}

#[tokio::test]
async fn a_restart_calls_no_hooks_for_existing_attachments() {
    let fixture = Fixture::new(&[("a", NOTE)]);
    fixture.attach(&fixture.daemon(), false).await.unwrap();
    fixture.notes();
    fixture.attach(&fixture.daemon(), false).await.unwrap();
    assert_eq!(fixture.notes(), "plug");
    fixture.detach(&fixture.daemon()).await;
    assert_eq!(fixture.notes(), "a before-detach, unplug, a after-detach");
    // Corrupt the hooks' state file for a task whose interfaces already exist. A restarted daemon
    // must treat the task as if it had been attached before any hook was installed, and so run no
    // hook.
    fs::write(fixture.daemon().file(TASK), "{").unwrap();
    fixture.attach(&fixture.daemon(), true).await.unwrap();
    assert_eq!(fixture.notes(), "plug");
}

#[tokio::test]
async fn an_interrupted_or_lost_attach_calls_the_hooks_again() {
    let fixture = Fixture::new(&[("a", NOTE)]);
    let interrupted = async { Err(anyhow!("the daemon dies")) };
    fixture
        .daemon()
        .attach(fixture.attachment(), async { Ok(Vec::new()) }, interrupted)
        .await
        .unwrap_err();
    fixture.attach(&fixture.daemon(), true).await.unwrap();
    assert_eq!(fixture.notes(), "a before-attach, a before-attach, plug, a after-attach");
    fs::rename(fixture.path("text"), fixture.path("netns")).unwrap();
    fixture.attach(&fixture.daemon(), false).await.unwrap();
    let calls = "a before-detach, a after-detach, a before-attach, plug, a after-attach";
    assert_eq!(fixture.notes(), calls);
}

#[tokio::test]
async fn without_hooks_nothing_is_asked_or_written() {
    let fixture = Fixture::new(&[]);
    let hooks = fixture.daemon();
    let attached = hooks.attach(fixture.attachment(), pending(), fixture.note("plug"));
    futures::FutureExt::now_or_never(attached).expect("the attach did not finish at once").unwrap();
    assert!(!fixture.path(STATE_DIR).exists());
}
