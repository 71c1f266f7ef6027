//! Faults that operators meet. `status` must name the cause of each within ten seconds, and stop
//! warning when the fault ends. Faults that do not interfere with each other are injected together.

use std::{
    collections::{BTreeMap, BTreeSet},
    process::{Child, Stdio},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use serde_json::Value;

use super::{
    containers::push,
    encryption::{connected, tasks_on_each_node},
    group,
    metrics::{scrape, value},
};
use crate::{
    cluster::{Cluster, SOON, WHOAMI, eventually, field, list, promptly, row_of},
    load::{Load, RATE},
};

group!("faults": a_healthy_cluster_gives_no_false_alarm, answers_name_their_object,
    faults_of_services_are_named, faults_of_machines_are_named, unreachable_nodes_are_named;
    long: a_low_mtu_link_is_named);

const REPORT_TIMEOUT: Duration = SOON;

/// The faults that were injected and that `status` has not reported yet.
struct Faults<'a> {
    c: &'a Cluster,
    /// One tuple per fault: the node on which to run `status`, the phrases that the warning must
    /// contain, and when the fault was injected.
    open: Vec<(&'static str, Vec<&'static str>, Instant)>,
}

impl<'a> Faults<'a> {
    fn new(c: &'a Cluster) -> Self {
        Self { c, open: Vec::new() }
    }

    /// Records a fault that was just injected. `words` lists the phrases that its warning must
    /// contain, separated by `|`.
    fn expect_warning(&mut self, via: &'static str, words: &'static str) {
        self.open.push((via, words.split('|').collect(), Instant::now()));
    }

    /// Creates a faulty service that runs `script`, and notes that `status` must show a warning
    /// with `words`.
    fn service(&mut self, options: &str, script: &str, words: &'static str) -> Result<()> {
        self.c.create(&options.split_whitespace().collect::<Vec<_>>(), &["bash", "-c", script])?;
        self.expect_warning("m1", words);
        Ok(())
    }

    /// Creates a faulty service that runs an image, and notes that `status` must show a warning
    /// with `words`.
    fn image(&mut self, line: &str, words: &'static str) -> Result<()> {
        let create = "service create --detach --no-resolve-image --stop-grace-period 0s";
        self.c.meshctl("m1", &format!("{create} {line}"))?.ok()?;
        self.expect_warning("m1", words);
        Ok(())
    }

    /// Waits until every fault is reported. Each fault's deadline counts from its own injection.
    fn wait_reported(&mut self) -> Result<()> {
        let mut late = Vec::new();
        promptly("all faults to be reported or to time out", REPORT_TIMEOUT * 3, || {
            let nodes: BTreeSet<_> = self.open.iter().map(|(via, ..)| *via).collect();
            for node in nodes {
                let (began, reported) = (Instant::now(), warnings(self.c, node)?);
                self.open.retain(|(via, words, injected_at)| {
                    let names = |line: &&String| words.iter().all(|word| line.contains(word));
                    match reported.iter().find(names) {
                        _ if *via != node => return true,
                        Some(line) => {
                            println!("  {:4.1} s {line}", injected_at.elapsed().as_secs_f64())
                        }
                        None if began < *injected_at + REPORT_TIMEOUT => return true,
                        None => late.push(format!("{node} lacks {words:?}: {reported:#?}")),
                    }
                    false
                });
            }
            ensure!(self.open.is_empty(), "{:?}", self.open);
            Ok(())
        })?;
        ensure!(late.is_empty(), "not within {REPORT_TIMEOUT:?}: {}", late.join("\n"));
        Ok(())
    }
}

/// Returns the warnings of `status` on a node, except the notice that the node is a worker.
fn warnings(c: &Cluster, node: &str) -> Result<Vec<String>> {
    let status = c.meshctl(node, "status")?.ok()?;
    let lines = status.lines().filter_map(|line| line.strip_prefix("Warning: "));
    let lines = lines.map(|line| line.rsplit_once(" [").map_or(line, |(text, _kind)| text));
    Ok(lines.filter(|line| !line.contains("is a worker")).map(str::to_owned).collect())
}

fn wait_no_warnings(c: &Cluster) -> Result<()> {
    eventually("all warnings to end", SOON, || {
        for node in c.lab.nodes() {
            let reported = warnings(c, &node.name)?;
            ensure!(reported.is_empty(), "{}: {reported:#?}", node.name);
        }
        Ok(())
    })
}

fn sh(c: &Cluster, machine: &str, script: &str) -> Result<()> {
    c.on(machine, &["sh", "-ec", script])?.ok().map(drop)
}

/// Adds a chain to a machine's firewall. [`open`] removes all such chains.
fn firewall(c: &Cluster, machine: &str, hook: &str, rules: &str) -> Result<()> {
    let chain = format!("chain {hook}_hook {{ type filter hook {hook} priority 0; {rules}; }}");
    c.on(machine, &["nft", &format!("table inet fault {{ {chain}; }}")])?.ok().map(drop)
}

fn open(c: &Cluster, machine: &str) -> Result<()> {
    sh(c, machine, "nft add table inet fault; nft delete table inet fault")
}

/// A program that runs on a lab machine and is killed when this value is dropped.
struct Program(Child);

impl Program {
    fn start(c: &Cluster, machine: &str, script: &str, port: u16) -> Result<Self> {
        let mut command = c.lab.exec(machine, &["sh", "-ec", script]);
        let program = Self(command.stdout(Stdio::null()).stderr(Stdio::null()).spawn()?);
        let listens = format!("ss -Hltn sport = {port} | grep -q .");
        eventually("the program to listen", SOON, || sh(c, machine, &listens))?;
        Ok(program)
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}

/// Returns the kind, text and time of each warning in the nodes' event histories. A worker has
/// events for its own warnings, and a manager for the whole cluster's.
fn raised(c: &Cluster) -> Result<BTreeSet<(String, String, Option<i64>)>> {
    let line = "events --since 60m --until 0s --filter type=warning --filter event=create";
    let mut all = BTreeSet::new();
    for node in c.lab.nodes() {
        let events = c.meshctl(&node.name, &format!("{line} --format json"))?.ok()?;
        for event in events.lines() {
            let event: Value = serde_json::from_str(event)?;
            let (actor, at) = (&event["Actor"], event["timeNano"].as_i64());
            all.insert((field(actor, "ID")?, field(&actor["Attributes"], "text")?, at));
        }
    }
    Ok(all)
}

/// Rolls out an update, scales a service and restarts daemons, all under load. No false warning may
/// appear.
///
/// Warnings are read from the event history. That history misses a manager's short-lived warnings,
/// so the case also polls all nodes throughout.
fn a_healthy_cluster_gives_no_false_alarm(c: &Cluster) -> Result<()> {
    wait_no_warnings(c)?;
    let (earlier, done) = (raised(c)?, AtomicBool::new(false));
    let (first, second) = (OnceLock::<String>::new(), OnceLock::<String>::new());
    // `first` and `second` name the nodes whose daemons this case restarts. On a slow machine a
    // restart can take long enough to cause a correct warning, so tolerate those. Warnings about
    // any other node are false alarms.
    let is_justified = |kind: &str, text: &str| {
        [&first, &second].into_iter().filter_map(OnceLock::get).any(|node| match kind {
            "node_away" => text.starts_with(&format!("node {node} is ")),
            "manager_unreachable" => text.contains(&format!("manager {node} cannot")),
            _ => kind == "no_session",
        })
    };
    let none_was_raised = || -> Result<()> {
        let mut alarms = &raised(c)? - &earlier;
        alarms.retain(|(kind, text, _)| !is_justified(kind, text));
        ensure!(alarms.is_empty(), "false alarms among the events: {alarms:#?}");
        Ok(())
    };
    let listen = || {
        let mut false_alarms = BTreeMap::new();
        let _ = eventually("the end", SOON * 9, || {
            for node in c.lab.nodes() {
                let reported =
                    c.lab.call(&node.name, "GET", "/mesh/warnings", None).unwrap_or_default();
                for warning in list(&reported) {
                    let (kind, text) = (field(warning, "Kind")?, field(warning, "Text")?);
                    if !is_justified(&kind, &text) {
                        false_alarms.insert(text, node.name.clone());
                    }
                }
            }
            ensure!(done.load(Ordering::Relaxed), "still running");
            Ok(())
        });
        false_alarms
    };
    let work = || -> Result<()> {
        c.web("--replicas 4 --publish 8080:80 --update-parallelism 2")?;
        let old = c.wait_running("web", 4)?.into_iter().map(|task| task.id).collect();
        let load = Load::start(c, 8080, RATE)?;
        c.meshctl("m1", "service update --detach --force web")?.ok()?;
        c.wait_replaced("web", 4, &old, SOON * 2)?;
        c.scale("web", 6)?;
        for (restarted, node) in [(&first, "w1".to_owned()), (&second, c.leader("m1")?)] {
            // Check before the restart, because a daemon loses its events when it stops.
            none_was_raised()?;
            c.lab.restart_daemon_with(restarted.get_or_init(|| node), &[])?;
        }
        wait_no_warnings(c)?;
        c.scale("web", 2)?;
        load.stop()?;
        none_was_raised()
    };
    thread::scope(|scope| {
        let false_alarms = scope.spawn(listen);
        let result = work();
        done.store(true, Ordering::Relaxed);
        let false_alarms = false_alarms.join().ok().context("the listener panicked")?;
        ensure!(false_alarms.is_empty(), "false alarms: {false_alarms:#?}");
        result
    })?;
    // Finally, cause a real warning. This shows that the case would have noticed a false one.
    c.create(&["--name", "unfit", "--constraint", "node.hostname==none"], &["true"])?;
    eventually("a real warning to be reported", SOON, || {
        ensure!(raised(c)?.iter().any(|(_, text, _)| text.contains("service unfit")), "not yet");
        Ok(())
    })
}

fn answers_name_their_object(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.network("back")?;
    // `w1` runs no task on the network `back`, so it has no record of `db`. Its DNS error must
    // still say that `db` exists.
    let db = "--name db --network back --replicas 2 --constraint node.hostname==w2";
    c.service(db, "sleep infinity")?;
    let front = "--name front --network app --dns 192.0.2.1 --constraint node.hostname==w1";
    c.service(front, "sleep infinity")?;
    let dig = |name: &str| c.in_task("front.1", &["dig", "+tries=1", name])?.ok();
    for (name, words) in [
        ("db", ["NXDOMAIN", "(db exists, but shares no network with front)"]),
        ("www.example.test", ["SERVFAIL", "(DNS server 192.0.2.1 cannot be reached"]),
    ] {
        eventually("an extended error", SOON, || {
            let output = dig(name)?;
            ensure!(words.iter().all(|word| output.contains(word)), "{output}");
            Ok(())
        })?;
    }
    let before = c.counter("w1", "dns_queries")?;
    let output = c.task_sh("front.1", "for i in 1 2 3 4 5 6 7 8; do dig nosuch; done")?;
    ensure!(output.contains("NXDOMAIN") && !output.contains("EDE"), "{output}");
    eventually("the queries to be counted", Duration::from_secs(1), || {
        ensure!(c.counter("w1", "dns_queries")? >= before + 8, "not yet");
        Ok(())
    })?;
    let logs = c.meshctl("m1", "service logs db")?;
    ensure!(logs.stdout.is_empty() && logs.stderr == "no output from 2 tasks\n", "{logs:?}");
    let pretty = c.meshctl("m1", "service inspect --pretty db")?.ok()?;
    ensure!(pretty.contains("Networks: back"), "{pretty}");
    let why = c.meshctl("m1", "service why db")?.ok()?;
    ensure!(
        row_of(&why, "w1").ends_with("node.hostname==w2 fails: this node's value is `w1`"),
        "{why}"
    );
    ensure!(row_of(&why, "w2").split_whitespace().eq(["w2", "2", "yes"]), "{why}");
    c.meshctl("m1", "service why nosuch")?.refused(&["nosuch", "not found"])
}

/// A script that runs a TLS server with a self-signed certificate.
const UNTRUSTED_SERVER: &str = "cd \"$DIR\"; openssl req -x509 -newkey ec -pkeyopt \
    ec_paramgen_curve:P-256 -nodes -subj /CN=stranger -out tls.crt -keyout tls.key; \
    exec openssl s_server -www -accept 5443 -cert tls.crt -key tls.key";
const IDLE: &str = "exec sleep infinity";

fn faults_of_services_are_named(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let dir = c.lab.places().state_dir("w1");
    let _registry =
        Program::start(c, "router", &format!("DIR={}; {UNTRUSTED_SERVER}", dir.display()), 5443)?;
    let _server = Program::start(c, "w2", "exec meshctl whoami --http 8022", 8022)?;
    c.network("--subnet 10.77.0.0/29 tiny")?;
    let at_9000 = "--publish mode=host,published=9000,target=80 --constraint node.hostname==w1";
    c.service(&format!("--name first {at_9000}"), WHOAMI)?;
    c.service("--name rolled --stop-grace-period 0s", "sleep infinity")?;

    let mut faults = Faults::new(c);
    faults.service(
        "--name picky --constraint node.labels.disk==ssd",
        IDLE,
        "service picky: 0 of 1|node.labels.disk==ssd fails on 5 nodes|service why picky",
    )?;
    faults.service(
        "--name huge --reserve-memory 4000g",
        IDLE,
        "huge|insufficient memory|4096000 MiB",
    )?;
    faults.service(
        &format!("--name second {at_9000}"),
        IDLE,
        "second|port already in use|9000/tcp",
    )?;
    faults.service("--name many --network tiny --replicas 5", IDLE, "many|tiny|address")?;
    faults.service("--name lost --workdir /nowhere", IDLE, "service lost|/nowhere")?;
    faults.service("--name crash", "exit 3", "crash|non-zero exit (3)|service logs crash")?;
    faults.service("--name once --mode replicated-job", "exit 4", "job once|exit (4)")?;
    faults.service(
        "--name hungry --limit-memory 16m",
        "exec tail /dev/zero",
        "service hungry|out of memory|--limit-memory",
    )?;
    faults.service(
        "--name forks --limit-pids 4 --stop-grace-period 0s",
        "while :; do sleep 1000 & done",
        "service forks on node|its limit of 4 processes|--limit-pids",
    )?;
    faults.service(
        "--name asks --dns 192.0.2.1",
        "dig +tries=1 www.example.test; exec sleep infinity",
        "service asks on node|DNS server 192.0.2.1 cannot be reached|--dns",
    )?;
    faults.service(
        "--name held --publish 8022:80",
        &format!("exec {WHOAMI}"),
        "service held|meshctl had port 8022/tcp first on w2",
    )?;
    faults.image("--name typo busybx", "service typo|busybx|name and tag")?;
    faults.image(
        "--name bound --mount type=bind,source=/srv/healthdata,target=/data busybox sleep 1000",
        "service bound|/srv/healthdata|provide the mount's source",
    )?;
    faults.image("--name strange 192.0.2.1:5443/app", "service strange|certificate")?;
    faults.image(
        "--name ill --health-cmd false --health-interval 1s busybox sleep 1000",
        "service ill|exit status 1|--health-cmd",
    )?;
    c.meshctl("m1", "service update --detach --workdir /nowhere rolled")?.ok()?;
    faults.expect_warning("m1", "service rolled: its update is paused|service rollback rolled");
    faults.service(
        "--name deaf --publish 8081:81",
        &format!("exec {WHOAMI}"),
        "service deaf on node|not listening on port 81/tcp",
    )?;
    faults.wait_reported()?;

    other_commands_show_the_same_warning(c)?;
    let why = c.meshctl("m1", "service why second")?.ok()?;
    ensure!(row_of(&why, "w1").ends_with("a task of first has host port 9000/tcp"), "{why}");
    let advice = c.meshctl("m1", "service why picky")?.stderr;
    ensure!(
        advice.contains("change the constraint") && !advice.contains("service why"),
        "{advice}"
    );
    c.meshctl("m1", "node update --label-add disk=ssd w2")?.ok()?;
    eventually("a warning to end with its cause", SOON, || {
        let line = "events --since 1m --until 0s --filter service=picky --filter event=remove";
        ensure!(c.meshctl("m1", line)?.ok()?.contains("warning remove tasks_missing"), "not yet");
        Ok(())
    })?;
    c.empty()?;
    wait_no_warnings(c)
}

fn other_commands_show_the_same_warning(c: &Cluster) -> Result<()> {
    let reported = warnings(c, "m1")?;
    let text =
        reported.iter().find(|line| line.starts_with("service deaf")).context("it is gone")?;
    for line in ["service ps deaf", "service why deaf", "node ls"] {
        let result = c.meshctl("m2", line)?;
        ensure!(result.stderr.contains(&format!("warning: {text}\n")), "{result:?}");
        ensure!(result.status == 0 && !result.stdout.contains("warning"), "{result:?}");
    }
    eventually("its event", SOON, || {
        let events = c.docker("m2", "events --since 1m --until 0s --filter type=warning")?.ok()?;
        ensure!(events.contains("warning create port_closed") && events.contains(text), "{events}");
        Ok(())
    })?;
    let node = c.wait_running("deaf", 1)?.remove(0).node;
    for (node, metric) in [("m2", "mesh_cluster_warnings"), (&node, "mesh_node_warnings")] {
        let count = value(&scrape(c, node)?, &format!("{metric}{{kind=\"port_closed\"}}"));
        ensure!(count == 1.0, "{metric} of {node} is {count}");
    }
    Ok(())
}

fn faults_of_machines_are_named(c: &Cluster) -> Result<()> {
    c.network("--subnet 10.78.0.0/24 app")?;
    c.service("--name each --mode global --network app --publish 8080:80", WHOAMI)?;
    let tasks = c.wait_running("each", 5)?;
    let run_in_task = |node: &str, script: &str| {
        let task = tasks.iter().find(|task| task.node == node).context("no task on that node")?;
        c.task_sh(&task.id, &format!("({script}) > /dev/null 2>&1 || true"))
    };
    let volumes = c.lab.places().state_dir("w1").join("volumes").display().to_string();
    let mut faults = Faults::new(c);
    let result = (|| {
        c.lab.restart_daemon_with("w2", &["--fault-clock-ahead", "90", "--dns-rate-limit", "2"])?;
        faults.expect_warning("m1", "node w2: its clock is 90 s ahead of that of manager|NTP");
        c.wait_node("m1", "w2", "Ready")?;
        firewall(c, "w1", "input", "ip saddr 192.0.2.13 udp dport 4500 drop")?;
        faults
            .expect_warning("m1", "node w1: no answer from node m3 at UDP port 4500 of 192.0.2.13");
        firewall(c, "w1", "output", "ip daddr 192.0.2.12 tcp dport 2377 reject with tcp reset")?;
        faults.expect_warning(
            "w1",
            "node w1: manager m2 cannot be reached at 192.0.2.12:2377: refused",
        );
        firewall(c, "m2", "forward", "policy drop")?;
        faults.expect_warning("m1", "node m2: tasks do not reach the world|table inet fault");
        sh(c, "w1", &format!("mount -t tmpfs -o size=1m small {volumes}"))?;
        sh(c, "w1", &format!("cat /dev/zero > {volumes}/filler 2> /dev/null || true"))?;
        faults.expect_warning(
            "m1",
            "node w1: the disk of|volumes is nearly full (under 5 % of its space",
        );
        sh(c, "m3", "ip route add 10.78.0.128/25 via 192.0.2.1")?;
        faults.expect_warning(
            "m1",
            "node m3: subnet 10.78.0.0/24 of network app overlaps 10.78.0.128/25",
        );
        firewall(c, "m3", "input", "udp sport 53 drop")?;
        run_in_task("m3", "dig +tries=1 +time=1 www.example.test")?;
        faults.expect_warning(
            "m1",
            "node m3: DNS server 198.51.100.7 does not answer|/etc/resolv.conf",
        );
        run_in_task(
            "w2",
            "for j in 1 2 3; do for i in 1 2 3 4; do dig +tries=1 +time=1 each & done; wait; done",
        )?;
        faults.expect_warning("m1", "service each on node w2|more than 2 names a second");
        faults.wait_reported()
    })();
    for node in ["w1", "m2", "m3"] {
        open(c, node)?;
    }
    sh(c, "w1", &format!("umount {volumes} || true"))?;
    sh(c, "m3", "ip route del 10.78.0.128/25 || true")?;
    c.lab.restart_daemon_with("w2", &[])?;
    result?;
    wait_no_warnings(c)
}

/// This fault has its own case, because a low MTU disrupts all other traffic to the node.
fn a_low_mtu_link_is_named(c: &Cluster) -> Result<()> {
    // Only a path in use is measured within seconds.
    connected(c, &tasks_on_each_node(c, "")?, "m1", "w2")?;
    let mut faults = Faults::new(c);
    // The kernel allows 4 bytes beyond the MTU for a VLAN tag, so a link with an MTU of 1316
    // carries 1320 bytes.
    sh(c, "router", "ip link set w2 mtu 1316")?;
    faults.expect_warning("m1", "the link of w2 carries 1320 bytes");
    let result = faults.wait_reported();
    sh(c, "router", &format!("ip link set w2 mtu {}", c.lab.topology().mtu))?;
    result?;
    wait_no_warnings(c)
}

fn unreachable_nodes_are_named(c: &Cluster) -> Result<()> {
    let identity = c.lab.places().state_dir("m3").join("identity").display().to_string();
    let mut faults = Faults::new(c);
    let result = (|| {
        // A mount point cannot be replaced, so m3 fails to store its renewed certificate.
        sh(c, "m3", &format!("mount --bind {identity} {identity}"))?;
        c.lab.end_daemon("w2", DaemonSignal::Stop)?;
        faults.expect_warning(
            "m1",
            "node w2 is disconnected: its daemon sends no heartbeats|start meshd",
        );
        firewall(c, "w1", "output", "tcp dport 2377 reject with tcp reset")?;
        faults.expect_warning("w1", "node w1: no session with a manager|:2377");
        c.meshctl("m1", "swarm ca --rotate --detach")?.ok()?;
        faults.expect_warning(
            "m1",
            "root certificate is being rotated, and waits for nodes m3, w1, w2;",
        );
        faults.expect_warning("m1", "node m3: its certificate is not renewed|identity|busy");
        faults.wait_reported()
    })();
    sh(c, "m3", &format!("umount {identity} || true"))?;
    open(c, "w1")?;
    c.lab.start("w2")?;
    result?;
    wait_no_warnings(c)
}
