//! The CNI plugin, called as container runtimes call it, for namespaces that are not tasks.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    thread,
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Role};
use serde_json::{Value, json};

use super::{group, hooks::install_hook};
use crate::{
    cluster::{Cluster, CommandResult, SOON, eventually, field, run},
    dialer::Dialer,
};

group!("cni": namespaces_on_two_nodes_reach_each_other_by_name,
    a_container_serves_behind_a_vip_and_a_port, bad_requests_leave_nothing,
    attachments_outlive_the_daemon, the_plugin_is_installed_and_checked,
    a_fixed_mac_stays_in_its_namespace,
    a_hundred_containers_attach_at_once_and_leave_with_their_node);

/// A stand-in for a container: a process with its own network namespace on a node. The namespace
/// disappears when the process exits.
pub(super) struct Container<'a> {
    c: &'a Cluster,
    pub(super) node: &'a str,
    pub(super) id: String,
    process: Child,
    /// The path of the plugin that the container's runtime calls.
    pub(super) plugin: PathBuf,
}

impl Drop for Container<'_> {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

impl<'a> Container<'a> {
    /// Starts a container that serves HTTP on port 80.
    pub(super) fn new(c: &'a Cluster, node: &'a str, id: &str) -> Result<Self> {
        let meshctl = c.lab.meshctl().to_string_lossy();
        Self::running(c, node, id, &[&meshctl, "whoami", "--http", "80"])
    }

    fn running(c: &'a Cluster, node: &'a str, id: &str, args: &[&str]) -> Result<Self> {
        let mut command = c.lab.exec(node, &[&["unshare", "-n"], args].concat());
        let process = command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?;
        let container = Self { c, node, id: id.to_owned(), process, plugin: plugin(c) };
        eventually("its namespace", SOON, || {
            let line = fs::read(format!("/proc/{}/cmdline", container.process.id()))?;
            let second = line.split(|byte| *byte == 0).nth(1);
            ensure!(
                second == args.get(1).map(|word| word.as_bytes()),
                "the container is still starting"
            );
            Ok(())
        })?;
        Ok(container)
    }

    pub(super) fn netns(&self) -> String {
        format!("/proc/{}/ns/net", self.process.id())
    }

    /// Calls the plugin for this container, by default for `eth0` on the network `app`. `overrides`
    /// changes the network configuration, and `env` the environment.
    pub(super) fn call(
        &self,
        verb: &str,
        overrides: &Value,
        env: &[(&str, &str)],
    ) -> Result<Value> {
        let netns = self.netns();
        let own = [("CNI_CONTAINERID", &*self.id), ("CNI_IFNAME", "eth0"), ("CNI_NETNS", &netns)];
        call_plugin(self.c, &self.plugin, self.node, verb, overrides, &[&own, env].concat())
    }

    /// Calls ADD, which must succeed, and returns its result.
    pub(super) fn add(&self, overrides: &Value, env: &[(&str, &str)]) -> Result<Value> {
        let result = self.call("ADD", overrides, env)?;
        ensure!(result["code"].is_null(), "ADD of {}: {result}", self.id);
        Ok(result)
    }

    pub(super) fn run(&self, line: &str) -> Result<CommandResult> {
        let enter = format!("--net={}", self.netns());
        self.c.on(self.node, &["nsenter", &enter, "sh", "-c", line])
    }

    pub(super) fn resolve(&self, name: &str) -> Result<String> {
        let output = self.run(&format!("dig +short +time=2 +tries=2 @127.0.0.11 {name}"))?.ok()?;
        Ok(output.trim().to_owned())
    }

    /// Waits until `name` resolves to `address`, and that address answers an HTTP request.
    pub(super) fn reaches(&self, name: &str, address: &str) -> Result<()> {
        eventually(&format!("{} to reach {name}", self.id), SOON, || {
            let found = self.resolve(name)?;
            ensure!(found == address, "it is {found:?}, not {address}");
            self.run(&format!("curl -sS --max-time 1 http://{address}/"))?.ok().map(drop)
        })
    }

    /// Breaks `eth0` with the command `fault`. CNI CHECK must report the damage, and must pass
    /// again once the daemon has repaired it.
    fn is_checked_and_healed(&self, fault: &str, earlier: &Value) -> Result<()> {
        eventually("CHECK to come before the repair", SOON, || {
            self.run(fault)?.ok()?;
            refused(self.call("CHECK", earlier, &[])?, 101, "eth0")
        })?;
        eventually("the repair", SOON, || check_success(self.call("CHECK", earlier, &[])?))
    }

    pub(super) fn has(&self, interface: &str) -> Result<bool> {
        Ok(self.run(&format!("ip link show {interface}"))?.ok().is_ok())
    }
}

/// Returns the plugin's path, next to the other binaries. If those were copied elsewhere without
/// the plugin, returns the plugin built in this source tree.
pub(super) fn plugin(c: &Cluster) -> PathBuf {
    let sibling = c.lab.meshctl().with_file_name("mesh-cni");
    let built = concat!(env!("CARGO_MANIFEST_DIR"), "/../target/debug/mesh-cni");
    if sibling.exists() { sibling } else { built.into() }
}

/// Calls the plugin and returns its output: a result, an error, or null.
fn call(
    c: &Cluster,
    node: &str,
    verb: &str,
    overrides: &Value,
    env: &[(&str, &str)],
) -> Result<Value> {
    call_plugin(c, &plugin(c), node, verb, overrides, env)
}

fn call_plugin(
    c: &Cluster,
    plugin: &Path,
    node: &str,
    verb: &str,
    overrides: &Value,
    env: &[(&str, &str)],
) -> Result<Value> {
    let socket = c.lab.places().socket(node);
    let mut config =
        json!({"cniVersion": "1.1.0", "name": "app", "type": "mesh-cni", "socket": socket});
    for (key, value) in overrides.as_object().into_iter().flatten() {
        config[key] = value.clone();
    }
    let mut command = Command::new(plugin);
    command.env("CNI_COMMAND", verb).envs(env.iter().copied());
    let result = run(command, config.to_string().as_bytes())?;
    let output: Value = serde_json::from_str(&result.stdout).unwrap_or_default();
    ensure!(result.clone().ok().is_ok() == output["code"].is_null(), "{verb}: {result:?}");
    Ok(output)
}

pub(super) fn check_success(output: Value) -> Result<()> {
    ensure!(output.is_null(), "{output}");
    Ok(())
}

pub(super) fn refused(output: Value, code: u64, words: &str) -> Result<()> {
    let named = output["msg"].as_str().is_some_and(|message| message.contains(words));
    ensure!(output["code"] == code && named, "not code {code} with {words:?}: {output}");
    Ok(())
}

/// Returns the last address of a CNI result, without its prefix length.
pub(super) fn address(result: &Value) -> Result<String> {
    let ip = result["ips"].as_array().and_then(|ips| ips.last()).context("no address")?;
    Ok(field(ip, "address")?.split('/').next().unwrap_or_default().to_owned())
}

/// Returns the ids of the containers that `network inspect` shows.
pub(super) fn attached(c: &Cluster, network: &str) -> Result<Vec<String>> {
    let output = c.api("GET", &format!("/networks/{network}"))?;
    Ok(output["Containers"].as_object().into_iter().flatten().map(|(id, _)| id.clone()).collect())
}

pub(super) fn wait_attached(c: &Cluster, expected: &[&str]) -> Result<()> {
    eventually("the store to follow", SOON, || {
        let found = attached(c, "app")?;
        ensure!(found == expected, "{found:?} are attached, not {expected:?}");
        Ok(())
    })
}

/// Removes all attachments to `app`, by a GC call that lists none as valid.
fn collect(c: &Cluster) -> Result<()> {
    for node in ["m1", "w1"] {
        check_success(call(c, node, "GC", &json!({"cni.dev/valid-attachments": []}), &[])?)?;
    }
    Ok(())
}

const PLAIN: &Value = &Value::Null;

fn namespaces_on_two_nodes_reach_each_other_by_name(c: &Cluster) -> Result<()> {
    c.network("--attachable app")?;
    c.network("--attachable --internal db")?;
    let (one, two) = (Container::new(c, "m1", "one")?, Container::new(c, "w1", "two")?);
    check_success(call(c, "w1", "STATUS", PLAIN, &[])?)?;
    let first = one.add(PLAIN, &[])?;
    let chained = json!({"prevResult": {"interfaces": [{"name": "lo"}]},
        "runtimeConfig": {"aliases": {"app": ["deux"]}}});
    let second = two.add(&chained, &[])?;
    ensure!(two.add(&chained, &[])? == second, "the second ADD returns a different result");
    ensure!(second["interfaces"][1]["mtu"] == c.mtu(), "{second}");
    ensure!(first["routes"].is_null() && first["ips"][0]["gateway"].is_null(), "{first}");
    two.reaches("one", &address(&first)?)?;
    one.reaches("two.app", &address(&second)?)?;
    one.reaches("deux", &address(&second)?)?;
    two.run(&format!("ping -c1 -W2 {}", address(&first)?))?.ok()?;
    ensure!(attached(c, "app")? == ["one", "two"]);
    c.meshctl("m1", "network rm app")?.refused(&["in use by container"])?;

    // Attaching and detaching a second network leaves the first attachment unchanged.
    let (db, net1) = (json!({"name": "db"}), [("CNI_IFNAME", "net1")]);
    let inside = address(&one.add(&db, &net1)?)?;
    ensure!(two.resolve("one.db")?.is_empty(), "a name of an unattached network resolves");
    two.add(&db, &net1)?;
    two.reaches("one.db", &inside)?;
    check_success(two.call("DEL", &db, &net1)?)?;
    check_success(one.call("DEL", &db, &net1)?)?;
    ensure!(!two.has("net1")?);
    eventually("db to be empty", SOON, || {
        attached(c, "db")?.is_empty().then_some(()).context("no")
    })?;
    let earlier = json!({"prevResult": second});
    check_success(two.call("CHECK", &earlier, &[])?)?;

    // The anti-spoofing check drops packets from a source address that was not leased.
    let own = address(&second)?;
    let (subnet, _) = own.rsplit_once('.').context("not an IPv4 address")?;
    two.run(&format!("ip addr add {subnet}.200/32 dev eth0"))?.ok()?;
    let forged = format!("ping -c1 -W0.3 -I {subnet}.200 {}", address(&first)?);
    let before = c.counter("w1", "source_address")?;
    ensure!(two.run(&forged)?.ok().is_err() && c.counter("w1", "source_address")? > before);
    two.is_checked_and_healed("ip link set eth0 down", &earlier)?;
    two.is_checked_and_healed("ip addr flush dev eth0", &earlier)?;

    for _ in 0..2 {
        check_success(two.call("DEL", PLAIN, &[("CNI_NETNS", "")])?)?;
    }
    ensure!(!two.has("eth0")? && !two.has("gw0")?);
    wait_attached(c, &["one"])?;
    refused(two.call("CHECK", &earlier, &[])?, 3, "has no eth0")?;
    drop(one);
    wait_attached(c, &[])
}

fn a_container_serves_behind_a_vip_and_a_port(c: &Cluster) -> Result<()> {
    c.network("--attachable app")?;
    c.create(&["--name", "web", "--network", "app", "--replicas", "0"], &["true"])?;
    let (server, client) = (Container::new(c, "w1", "server")?, Container::new(c, "m1", "client")?);
    let ports = json!({"runtimeConfig": {"portMappings":
        [{"hostPort": 8080, "containerPort": 80, "protocol": "tcp"},
            {"hostPort": 8081, "containerPort": 80, "hostIP": "127.0.0.1"}]}});
    let own = address(&server.add(&ports, &[("CNI_ARGS", "MESH_SERVICE=web")])?)?;
    client.add(PLAIN, &[])?;
    client.reaches("tasks.web", &own)?;
    let vip = client.resolve("web")?;
    ensure!(vip != own);
    client.reaches("web", &vip)?;
    let output = c.api("GET", "/networks/app?verbose=true")?;
    ensure!(output["Services"]["web"]["Tasks"][0]["Name"] == "server", "{output}");
    let url = format!("http://{}:8080/", c.lab.node("w1")?.address);
    eventually("the port to answer", SOON, || c.fetch("client", &url))?;
    eventually("the bound port to answer", SOON, || c.fetch("w1", "http://127.0.0.1:8081/"))?;
    Dialer::outside(c, c.lab.node("w1")?.address, 8081).is_closed()?;
    let late = Container::new(c, "w1", "late")?;
    refused(late.call("ADD", &ports, &[])?, 101, "in use by container server")?;
    late.add(&json!({"service": "web"}), &[])?;
    let valid = json!({"cni.dev/valid-attachments": [{"containerID": "late", "ifname": "eth0"}]});
    check_success(call(c, "w1", "GC", &valid, &[])?)?;
    wait_attached(c, &["client", "late"])?;
    client.reaches("web", &vip)?;
    collect(c)
}

fn bad_requests_leave_nothing(c: &Cluster) -> Result<()> {
    c.network("--attachable --subnet 10.77.0.0/28 app")?;
    c.network("closed")?;
    let (one, two) = (Container::new(c, "w1", "one")?, Container::new(c, "w1", "two")?);
    check_success(one.call("DEL", PLAIN, &[])?)?;
    let with_ip = |address: &str| json!({"runtimeConfig": {"ips": [address]}});
    ensure!(address(&one.add(&with_ip("10.77.0.9/28"), &[])?)? == "10.77.0.9");
    refused(one.call("ADD", &with_ip("10.77.0.8"), &[])?, 101, "other settings")?;
    refused(two.call("ADD", &with_ip("10.77.0.9"), &[])?, 101, "is taken")?;
    refused(two.call("ADD", &with_ip("10.77.0.8/24"), &[])?, 7, "prefix length")?;
    refused(two.call("ADD", &json!({"name": "nosuch"}), &[])?, 7, "nosuch not found")?;
    refused(two.call("ADD", &json!({"name": "closed"}), &[])?, 7, "--attachable")?;
    refused(two.call("ADD", &json!({"service": "web"}), &[])?, 7, "service web not found")?;
    refused(two.call("ADD", PLAIN, &[("CNI_IFNAME", "lo")])?, 101, "has an interface lo")?;
    refused(two.call("ADD", PLAIN, &[("CNI_NETNS", &one.netns())])?, 101, "to container one")?;
    for netns in ["/run/netns/nosuch", "/proc/self/ns/net", "/proc/self/ns/uts", "/proc"] {
        refused(two.call("ADD", PLAIN, &[("CNI_NETNS", netns)])?, 4, "CNI_NETNS")?;
    }
    let hook = c.lab.places().hooks_dir("w1").join("refuse");
    install_hook(&hook, "echo not here; exit 1")?;
    let hooked = two.call("ADD", PLAIN, &[]);
    fs::remove_file(hook)?;
    refused(hooked?, 100, "not here")?;
    ensure!(attached(c, "app")? == ["one"] && !two.has("gw0")?);

    // Twelve addresses are free. Request all of them concurrently.
    let add = |number: usize| {
        let container = Container::new(c, ["m1", "w1"][number % 2], &format!("c{number}"))?;
        Ok::<_, anyhow::Error>((address(&container.add(PLAIN, &[])?)?, container))
    };
    let many: Result<BTreeMap<_, _>> = thread::scope(|scope| {
        let threads: Vec<_> = (0..12).map(|number| scope.spawn(move || add(number))).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a thread panicked")?).collect()
    });
    let many = many?;
    ensure!(many.len() == 12, "an address has two owners");
    refused(two.call("ADD", PLAIN, &[])?, 102, "no free address on network app")?;
    refused(call(c, "w1", "STATUS", PLAIN, &[])?, 50, "no free address")?;
    collect(c)?;
    wait_attached(c, &[])
}

fn attachments_outlive_the_daemon(c: &Cluster) -> Result<()> {
    c.network("--attachable app")?;
    let peer = Container::new(c, "m1", "peer")?;
    let [stays, goes, ends, half] =
        ["stays", "goes", "ends", "half"].map(|id| Container::new(c, "w1", id));
    let (stays, goes, ends, half) = (stays?, goes?, ends?, half?);
    let peer_address = address(&peer.add(PLAIN, &[])?)?;
    let earlier = json!({"prevResult": stays.add(PLAIN, &[])?});
    goes.add(PLAIN, &[])?;
    ends.add(PLAIN, &[])?;
    stays.reaches("peer", &peer_address)?;

    // A hook blocks an ADD after its interface is created, and the daemon is killed at that point.
    let hook = c.lab.places().hooks_dir("w1").join("hold");
    install_hook(&hook, "grep -q after-attach || exit 0; while [ -e $0 ]; do sleep 0.1; done")?;
    let cut = thread::scope(|scope| {
        let add = scope.spawn(|| half.call("ADD", PLAIN, &[]));
        eventually("its interface", SOON, || half.has("eth0")?.then_some(()).context("none"))?;
        c.lab.end_daemon("w1", DaemonSignal::Kill)?;
        add.join().ok().context("a thread panicked")?
    });
    fs::remove_file(hook)?;
    let check_without_daemon = || {
        refused(cut?, 11, "meshd does not answer")?;
        refused(call(c, "w1", "STATUS", PLAIN, &[])?, 50, "meshd does not answer")?;
        check_success(goes.call("DEL", PLAIN, &[])?)?;
        drop(ends);
        stays.reaches("peer", &peer_address)
    };
    check_without_daemon().and(c.lab.start("w1"))?;
    wait_attached(c, &["peer", "stays"])?;
    ensure!(!goes.has("eth0")? && !half.has("eth0")?);
    check_success(stays.call("CHECK", &earlier, &[])?)?;
    stays.reaches("half", &address(&half.add(PLAIN, &[])?)?)?;
    collect(c)
}

fn the_plugin_is_installed_and_checked(c: &Cluster) -> Result<()> {
    let dir = c.lab.places().state_dir("w1").join("cni");
    let cli = |line: &str| {
        let mut command = c.host_command(plugin(c).with_file_name("meshctl"), "w1");
        command.args(line.split(' ')).arg("--bin-dir").arg(dir.join("bin"));
        command.arg("--conf-dir").arg(dir.join("net.d"));
        run(command, b"")
    };
    let lacks = |words: &str| {
        let cli = cli("cni check")?;
        ensure!(cli.stdout.contains(words), "{cli:?}");
        cli.refused(&["checks failed"])
    };
    lacks("it is missing")?;
    cli("cni install app")?.ok()?;
    lacks("network app not found")?;
    c.network("--attachable app")?;
    cli("cni check")?.ok()?;
    cli("cni install --service web app")?.refused(&["--force"])?;
    cli("cni install --force --service web app")?.ok()?;
    lacks("service web not found")?;
    Ok(fs::remove_dir_all(dir)?)
}

fn a_fixed_mac_stays_in_its_namespace(c: &Cluster) -> Result<()> {
    // A MAC in the form that Docker generates. Like the MACs that mesh assigns, it starts with
    // `02:`, and it must not be mistaken for one.
    const MAC: &str = "02:42:0a:00:01:05";
    c.network("--attachable app")?;
    c.create(&["--name", "web", "--network", "app", "--replicas", "0"], &["true"])?;
    let (fixed, near) = (Container::new(c, "w1", "fixed")?, Container::new(c, "w1", "near")?);
    let far = Container::new(c, "m1", "far")?;
    let result = fixed.add(&json!({"service": "web", "runtimeConfig": {"mac": MAC}}), &[])?;
    ensure!(result["interfaces"][0]["mac"] == MAC, "{result}");
    ensure!(fixed.run("ip link show eth0")?.ok()?.contains(MAC));
    let own = address(&result)?;
    let near_address = address(&near.add(PLAIN, &[])?)?;
    // A user-chosen MAC is visible only inside its own namespace, so a second container may use the
    // same MAC.
    let peer_address = address(&far.add(PLAIN, &[("CNI_ARGS", &format!("MAC={MAC}"))])?)?;
    let vip = fixed.resolve("web")?;
    let works = || {
        fixed.reaches("near", &near_address)?;
        fixed.reaches("far", &peer_address)?;
        far.reaches("web", &vip)?;
        fixed.reaches("web", &vip)?;
        // Ping the VIP too. The echo reply must be addressed to the container's user-specified MAC,
        // or the kernel drops it as it crosses the container's veth pair.
        let ping = format!("ping -c1 -W1 {vip}");
        eventually("the VIP's echo", SOON, || fixed.run(&ping)?.ok()).map(drop)
    };
    works()?;
    let known = near.run(&format!("ip neigh show {own}"))?.ok()?;
    ensure!(known.contains("lladdr 02:00:") && !known.contains(MAC), "{known}");

    let earlier = json!({"prevResult": result});
    let other = "ip link set eth0 address 02:42:0a:00:01:06";
    fixed.is_checked_and_healed(other, &earlier)?;
    // Send frames with two forged source MACs: `fixed` uses a MAC other than its configured one,
    // and `near` uses the MAC of `fixed`. Both must be dropped.
    for (forger, mac, to) in [(&fixed, "02:42:0a:00:01:06", &near_address), (&near, MAC, &own)] {
        let before = c.counter("w1", "source_mac")?;
        eventually("a frame to come before the repair", SOON, || {
            forger.run(&format!("ip link set eth0 address {mac}; ping -c1 -W0.2 {to}"))?;
            ensure!(c.counter("w1", "source_mac")? > before, "none was dropped");
            Ok(())
        })?;
    }
    fixed.run("tc qdisc del dev eth0 clsact")?.ok()?;
    works()?;
    let map = c.lab.places().pins_of("w1").join("v*/maps/FIXED_MACS");
    let first =
        format!("$(bpftool -j map getnext pinned {0} | jq -r '.next_key[]')", map.display());
    c.on("w1", &["sh", "-c", &format!("bpftool map delete pinned {} key {first}", map.display())])?
        .ok()?;
    works()?;

    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    works().and(c.lab.start("w1"))?;
    eventually("CHECK", SOON, || check_success(fixed.call("CHECK", &earlier, &[])?))?;
    works()?;
    collect(c)?;
    let left =
        c.on("w1", &["sh", "-c", &format!("bpftool -j map dump pinned {}", map.display())])?;
    ensure!(left.ok()?.trim() == "[]", "a MAC is left");
    Ok(())
}

fn a_hundred_containers_attach_at_once_and_leave_with_their_node(c: &Cluster) -> Result<()> {
    c.network("--attachable app")?;
    let node = c.lab.add_node(Role::Worker, Vec::new())?.name;
    let outcome = attach_a_hundred(c, &node);
    c.lab.remove_node(&node)?;
    outcome
}

fn attach_a_hundred(c: &Cluster, node: &str) -> Result<()> {
    let idle = |number| Container::running(c, node, &format!("c{number}"), &["sleep", "1d"]);
    let all: Vec<_> = (0..100).map(idle).collect::<Result<_>>()?;
    let addresses: Result<BTreeMap<_, _>> = thread::scope(|scope| {
        let add = |one| scope.spawn(move || Ok((address(&Container::add(one, PLAIN, &[])?)?, one)));
        let threads: Vec<_> = all.iter().map(add).collect();
        threads.into_iter().map(|thread| thread.join().ok().context("a thread panicked")?).collect()
    });
    let addresses = addresses?;
    ensure!(addresses.len() == 100, "an address has two owners");
    let peer = Container::new(c, "m1", "peer")?;
    peer.add(PLAIN, &[])?;
    let each = addresses.keys().map(|address| format!("ping -c1 -w10 {address}"));
    peer.run(&each.collect::<Vec<_>>().join(" && "))?.ok()?;

    let began = Instant::now();
    c.meshctl(node, "swarm leave")?.ok()?;
    println!("    the node left in {:.1?}", began.elapsed());
    // A node that leaves stays in the cluster's node list, so the managers do not remove its
    // attachments by themselves. The node must have released them as it left, so that only `peer`
    // on `m1` remains.
    wait_attached(c, &["peer"])?;
    ensure!(!all[0].has("eth0")? && !all[99].has("gw0")?);
    drop(peer);
    wait_attached(c, &[])
}
