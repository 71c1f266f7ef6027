//! Bandwidth limits of services, standalone containers and CNI, measured with iperf3.

use std::{
    io::{Read as _, Write as _},
    net::{IpAddr, Shutdown, TcpListener, TcpStream, UdpSocket},
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, bail, ensure};
use mesh_lab::{DaemonSignal, Lab};
use serde_json::{Value, json};

use super::{
    cni::{Container, check_success, refused},
    containers::push,
    group,
    restart::netns,
};
use crate::cluster::{Cluster, SOON, Task, WHOAMI, eventually};

group!("bandwidth": one_limit_holds_on_every_path, a_limit_changes_and_is_repaired_in_place,
    a_flood_is_counted_and_starves_no_lookup, a_limit_that_cannot_hold_says_why,
    a_container_has_the_limit_of_its_label, cni_sets_and_removes_a_limit,
    the_largest_datagram_passes_a_low_limit, a_job_sends_its_last_data_after_its_exit,
    a_task_that_sends_its_last_data_is_not_checked_or_called, a_limit_holds_on_a_macvlan_network,
    a_change_waits_for_a_stopped_daemon, a_dead_peer_fails_no_job,
    a_job_fails_if_its_delayed_data_is_cut_off);

const LABEL: &str = "mesh.bandwidth=out=20mbit,in=50mbit";
const OUT: f64 = 20.0;
const IN: f64 = 50.0;
/// A rate that shows that neither limit is in force.
const UNLIMITED: f64 = 2.0 * IN;
const SERVERS: &str = "iperf3 -s -p 5202 & exec iperf3 -s";

/// Runs a script in a network namespace, also while its node's daemon is down.
fn sh(c: &Cluster, netns: &Path, script: &str) -> Result<String> {
    c.on("m1", &["nsenter", &format!("--net={}", netns.display()), "sh", "-ec", script])?.ok()
}

/// BBR's start overshoots a queue, and a run of one second would mostly measure its recovery.
fn iperf(target: &str) -> String {
    format!("iperf3 --json --time 1 --congestion cubic --connect-timeout 2000 --client {target}")
}

/// The received Mbit/s in a report of iperf3.
fn mbits(report: &str) -> Result<f64> {
    let report: Value = serde_json::from_str(report)?;
    let bits = report["end"]["sum_received"]["bits_per_second"].as_f64();
    Ok(bits.with_context(|| format!("iperf3: {}", report["error"]))? / 1e6)
}

fn measure(c: &Cluster, from: &Path, target: &str) -> Result<f64> {
    mbits(&sh(c, from, &iperf(target))?)
}

/// A busy machine can lower a rate, so a low one is measured again. A high one fails at once.
fn check_rate(what: &str, limit: f64, measure: impl Fn() -> Result<f64>) -> Result<()> {
    let rate = eventually(what, SOON, || {
        let rate = measure()?;
        ensure!(rate >= 0.9 * limit, "{rate:.1} of {limit} Mbit/s");
        Ok(rate)
    })?;

    println!("    {what}: {rate:.1} of {limit} Mbit/s");
    ensure!(rate <= 1.1 * limit, "{what}: {rate:.1} of {limit} Mbit/s");
    Ok(())
}

/// Checks both directions of [`LABEL`], as the limited client of `server`.
fn check_limits(c: &Cluster, limited: &Path, server: &str) -> Result<()> {
    check_rate(&format!("to {server}"), OUT, || measure(c, limited, server))?;
    check_rate(&format!("from {server}"), IN, || measure(c, limited, &format!("{server} -R")))
}

fn check_limits_to_outside(c: &Cluster, limited: &Path) -> Result<()> {
    let mut outside = c.lab.exec("client", &["iperf3", "-s", "--logfile", "/dev/null"]).spawn()?;
    let checked = check_limits(c, limited, "198.51.100.7");

    outside.kill()?;
    outside.wait()?;
    checked
}

fn wait_unlimited(c: &Cluster, from: &Path, target: &str) -> Result<()> {
    eventually("the limit to end", SOON, || {
        let rate = measure(c, from, target)?;
        ensure!(rate > UNLIMITED, "{rate:.1} Mbit/s");
        Ok(())
    })
}

fn wait_until(c: &Cluster, netns: &Path, script: &str) -> Result<()> {
    eventually(script, SOON, || sh(c, netns, script).map(drop))
}

fn start(c: &Cluster, name: &str, node: &str, options: &str, script: &str) -> Result<Task> {
    let all = format!("--name {name} --constraint node.hostname=={node} --network app {options}");
    c.service_args(&Vec::from_iter(all.split_whitespace()), &["sh", "-c", script])?;
    Ok(c.wait_running(name, 1)?.remove(0))
}

/// Creates the dual-stack network `app`, and an unlimited server on m1.
fn start_peer(c: &Cluster) -> Result<Task> {
    c.network("--attachable --ipv6 app")?;
    start(c, "peer", "m1", "", SERVERS)
}

fn update(c: &Cluster, options: &str) -> Result<()> {
    c.meshctl("m1", &format!("service update --detach {options} slow"))?.ok().map(drop)
}

fn one_limit_holds_on_every_path(c: &Cluster) -> Result<()> {
    c.network("--ipv6 app")?;
    c.network("--ipv6 --opt encrypted=false clear")?;
    let far = start(c, "far", "m1", "--network clear", SERVERS)?;
    let near = start(c, "near", "w1", "", SERVERS)?;

    let options = format!("--network clear --publish 5201:5201 --label {LABEL}");
    let slow = start(c, "slow", "w1", &options, &format!("tc qdisc; {SERVERS}"))?;
    let inside = netns(c, &slow)?;

    let at_start = c.meshctl("m1", "service logs --raw slow")?.ok()?;
    ensure!(at_start.contains("rate 20Mbit"), "the task began without its limit: {at_start}");
    let of_others = sh(c, &netns(c, &near)?, "ip link; tc qdisc show dev eth0")?;
    ensure!(!of_others.contains("mesh-") && !of_others.contains("clsact"), "{of_others}");

    for (server, network) in [(&near, "app"), (&far, "app"), (&far, "clear")] {
        for address in server.addresses_on(network)? {
            check_limits(c, &inside, &address.to_string())?;
        }
    }

    for (target, limit) in [("192.0.2.11", IN), ("192.0.2.21 -R", OUT)] {
        let script = iperf(target);
        check_rate(target, limit, || mbits(&c.on("client", &["sh", "-c", &script])?.ok()?))?;
    }

    check_limits_to_outside(c, &inside)?;

    // The runs do not begin at the same moment, which a longer time makes up for.
    let first = format!("{} --time 3", far.addresses["app"]);
    let second = format!("{} --time 3 --port 5202", far.addresses["clear"]);
    check_rate("two networks at once", OUT, || {
        thread::scope(|scope| {
            let other = scope.spawn(|| measure(c, &inside, &first));
            let own = measure(c, &inside, &second)?;
            Ok(own + other.join().map_err(|_| anyhow!("a thread panicked"))??)
        })
    })
}

fn a_limit_changes_and_is_repaired_in_place(c: &Cluster) -> Result<()> {
    let peer = start_peer(c)?;
    let server = &peer.addresses["app"];
    let slow = start(c, "slow", "w1", "", SERVERS)?;
    let inside = netns(c, &slow)?;

    update(c, "--label-add mesh.bandwidth=out=100mbit")?;
    wait_until(c, &inside, "tc qdisc | grep 'rate 100Mbit'")?;

    // The waiting GSO frames exceed the next burst, and must not block the queue.
    thread::scope(|scope| {
        scope.spawn(|| measure(c, &inside, &format!("{server} --time 3")));
        wait_until(c, &inside, "tc -s qdisc | grep 'backlog [1-9]'")?;
        update(c, &format!("--label-add {LABEL}"))
    })?;
    wait_until(c, &inside, "tc qdisc | grep 'rate 20Mbit'")?;
    check_limits(c, &inside, server)?;

    for damage in [
        "ip link del mesh-out",
        "ip link set mesh-out down",
        "tc qdisc del dev mesh-out root",
        "tc qdisc change dev mesh-out root tbf rate 1gbit burst 1m limit 1m",
        "tc qdisc del dev eth0 clsact",
        "ip link del eth0",
    ] {
        sh(c, &inside, damage)?;
        let is_whole = "tc qdisc | grep 'rate 20Mbit'; ip link show up | grep mesh-out; \
                        tc filter show dev eth0 egress | grep mesh-out";
        wait_until(c, &inside, is_whole).context(damage)?;
    }

    let queues = "ip -o link show type ifb; tc qdisc | grep tbf";
    let before = sh(c, &inside, queues)?;
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let without_daemon = check_limits(c, &inside, server);
    c.lab.restart_daemon_with("w1", &[])?;
    without_daemon?;
    check_limits(c, &inside, server)?;
    ensure!(sh(c, &inside, queues)? == before, "the next daemon replaced the queues");

    update(c, "--label-rm mesh.bandwidth")?;
    wait_until(c, &inside, "! ip link | grep mesh-")?;
    wait_unlimited(c, &inside, server)?;

    update(c, "--rollback")?;
    wait_until(c, &inside, "tc qdisc | grep 'rate 20Mbit'")?;

    let tasks = c.tasks("slow")?;
    ensure!(tasks.len() == 1 && tasks[0].state == "running", "{tasks:?}");
    Ok(())
}

fn a_flood_is_counted_and_starves_no_lookup(c: &Cluster) -> Result<()> {
    let peer = start_peer(c)?;
    let slow = start(c, "slow", "w1", "--label mesh.bandwidth=out=100kbit", SERVERS)?;
    let inside = netns(c, &slow)?;
    let socket = Lab::inside_netns(&inside, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    let target: IpAddr = peer.addresses["app"].parse()?;

    let check = || -> Result<()> {
        eventually("the drops", SOON, || {
            let stats = c.meshctl("m1", "task stats")?;
            let text = stats.stdout + &stats.stderr;
            ensure!(text.contains("sends more than its bandwidth limit"), "{text}");
            Ok(())
        })?;

        // A packet that finds room in the queue waits there for a second.
        for address in peer.addresses_on("app")? {
            let script = format!(
                "ip neigh flush all; ping -c 1 -W 0.2 {address} || true; \
                 ip neigh show {address} | grep REACHABLE"
            );
            sh(c, &inside, &script)?;
        }
        sh(c, &inside, "dig +short +time=1 +tries=1 @127.0.0.11 peer | grep ^10").map(drop)
    };

    thread::scope(|scope| {
        let checks = scope.spawn(check);
        while !checks.is_finished() {
            socket.send_to(&[0; 100], (target, 9))?;
            thread::sleep(Duration::from_millis(1));
        }
        checks.join().map_err(|_| anyhow!("a thread panicked"))?
    })
}

fn the_largest_datagram_passes_a_low_limit(c: &Cluster) -> Result<()> {
    c.network("app")?;
    start(c, "slow", "w1", "--publish 7007:7/udp --label mesh.bandwidth=in=1mbit", WHOAMI)?;

    for machine in ["w1", "client"] {
        let socket = c.lab.inside(machine, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.set_read_timeout(Some(Duration::from_secs(2)))?;

        eventually(&format!("an answer to {machine}"), SOON, || {
            socket.send_to(&[b'x'; 65_507], "192.0.2.21:7007")?;
            Ok(socket.recv(&mut [0; 512])?)
        })?;
    }
    Ok(())
}

/// Starts a limited job whose script has a connection to the client as its input and output.
fn connect_job(c: &Cluster, port: u16, script: &str) -> Result<TcpStream> {
    let listener = c.lab.inside("client", || Ok(TcpListener::bind(("0.0.0.0", port))?))?;
    listener.set_nonblocking(true)?;

    let options = "--name=job --mode=replicated-job --restart-condition=none \
                   --label=mesh.bandwidth=out=1mbit";
    let connected = format!("exec <>/dev/tcp/198.51.100.7/{port} >&0; {script}");
    c.create(&Vec::from_iter(options.split_whitespace()), &["bash", "-c", &connected])?;

    let (stream, _) = eventually("the job's connection", SOON, || Ok(listener.accept()?))?;
    stream.set_read_timeout(Some(SOON))?;
    Ok(stream)
}

fn check_job_end(c: &Cluster, state: &str, words: &str) -> Result<()> {
    eventually("the job to end", Duration::from_secs(30), || {
        let tasks = c.tasks("job")?;
        ensure!(tasks.len() == 1 && tasks[0].state == state, "{tasks:?}");
        Ok(())
    })?;

    let logs = c.meshctl("m1", "service logs --raw job")?;
    let text = logs.stdout + &logs.stderr;
    ensure!(text.contains(words), "{text}");
    Ok(())
}

fn a_job_sends_its_last_data_after_its_exit(c: &Cluster) -> Result<()> {
    let stream = connect_job(c, 7100, "head -c 300000 /dev/zero")?;
    check_delivery(c, "job", stream, 300_000)
}

fn a_dead_peer_fails_no_job(c: &Cluster) -> Result<()> {
    let mut stream = connect_job(c, 7101, "read; echo goodbye")?;

    let rules = "add table ip dead; add chain ip dead in { type filter hook input priority 0; }; \
                 add rule ip dead in tcp dport 7101 drop";
    c.on("client", &["nft", rules])?.ok()?;
    stream.write_all(b"\n")?;
    let checked = check_job_end(c, "complete", "8 unconfirmed bytes for peers");

    c.on("client", &["nft", "delete table ip dead"])?.ok()?;
    checked
}

fn a_job_fails_if_its_delayed_data_is_cut_off(c: &Cluster) -> Result<()> {
    // In one attempt of twenty, a retransmission completes the whole stream at once.
    for port in 7110..7114 {
        let mut stream = connect_job(c, port, "head -c 300000 /dev/zero")?;

        // The rest fits into the job's socket, so its program has exited by then.
        stream.read_exact(&mut vec![0; 260_000])?;
        let mut rest = vec![0; 40_000];
        let has_all_arrived = stream.peek(&mut rest)? == rest.len();
        drop(stream);

        if !has_all_arrived {
            return check_job_end(c, "failed", "behind its bandwidth limit");
        }

        check_job_end(c, "complete", "")?;
        c.meshctl("m1", "service rm job")?.ok()?;
    }
    bail!("the limit has delayed no data in any attempt")
}

fn a_task_that_sends_its_last_data_is_not_checked_or_called(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let server = start_peer(c)?;
    let peer = netns(c, &server)?;
    let listener = Lab::inside_netns(&peer, || Ok(TcpListener::bind("0.0.0.0:7100")?))?;
    listener.set_nonblocking(true)?;

    // The program echoes its input and exits, and the echo takes seconds to leave.
    let create = "service create --detach --name slow --network app --restart-condition none \
        --label mesh.bandwidth=out=100kbit --constraint node.hostname==w1 --health-cmd true \
        --health-interval 50ms --health-retries 1 --drain-timeout 0s --stop-grace-period 1s";
    let echo = format!("busybox nc {} 7100 -e busybox cat", server.addresses["app"]);
    c.meshctl("m1", &format!("{create} busybox {echo}"))?.ok()?;

    let (mut stream, _) = eventually("the task's connection", SOON, || Ok(listener.accept()?))?;
    let is_listed = "dig +short @127.0.0.11 tasks.slow | grep ^10";
    wait_until(c, &peer, is_listed)?;
    stream.write_all(&[0; 60_000])?;
    stream.shutdown(Shutdown::Write)?;

    wait_until(c, &peer, &format!("! {is_listed}"))?;
    let tasks = c.tasks("slow")?;
    ensure!(tasks[0].state == "running", "it was listed until its end: {tasks:?}");

    check_delivery(c, "slow", stream, 60_000)
}

/// Checks that all of a task's data arrives, and that the task then completes.
fn check_delivery(c: &Cluster, service: &str, mut stream: TcpStream, bytes: usize) -> Result<()> {
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    let mut received = Vec::new();
    let end = stream.read_to_end(&mut received);
    ensure!(end.is_ok() && received.len() == bytes, "{} bytes, then {end:?}", received.len());

    eventually("the task to complete", SOON, || {
        let tasks = c.tasks(service)?;
        ensure!(tasks.len() == 1 && tasks[0].state == "complete", "{tasks:?}");
        Ok(())
    })
}

fn a_limit_that_cannot_hold_says_why(c: &Cluster) -> Result<()> {
    for (options, words) in [
        ("--label mesh.bandwidth=out=20", "not a rate"),
        ("--label mesh.bandwidth=out=1mbit --network host", "host's network"),
    ] {
        let line = format!("service create --detach --runtime process {options} -- sleep 9");
        c.meshctl("m1", &line)?.refused(&["mesh.bandwidth", words])?;
    }

    let wait_warning = |is_wanted: bool| {
        eventually("the warning to change", SOON, || {
            let status = c.meshctl("m1", "status")?.stdout;
            ensure!(status.contains("cannot set the bandwidth limit") == is_wanted, "{status}");
            Ok(())
        })
    };

    c.network("app")?;
    let inside = netns(c, &start(c, "slow", "w1", "", SERVERS)?)?;
    sh(c, &inside, "ip link add mesh-out type veth")?;
    let add = format!("service update --update-monitor 100ms --label-add {LABEL} slow");
    for line in [add.as_str(), add.as_str(), "wait service slow"] {
        c.meshctl("m1", line)?.refused(&["node w1 cannot set the bandwidth limit", "mesh-out"])?;
    }
    wait_warning(true)?;

    // The failure holds up no other service.
    start(c, "other", "w1", "", SERVERS)?;

    sh(c, &inside, "ip link del mesh-out")?;
    wait_until(c, &inside, "tc qdisc | grep 'rate 20Mbit'")?;
    wait_warning(false)?;
    eventually("the update to succeed", SOON, || c.meshctl("m1", &add)?.ok().map(drop))?;

    // A limit that was in force is damaged beyond repair. The daemon may win the race for the name.
    wait_until(c, &inside, "ip link del mesh-out; ip link add mesh-out type veth")?;
    let wait = || c.meshctl("m1", "wait service slow");
    eventually("the wait to fail", SOON, || wait()?.refused(&["cannot set the bandwidth limit"]))?;

    sh(c, &inside, "ip link del mesh-out")?;
    eventually("the wait to succeed", SOON, || wait()?.ok().map(drop))
}

fn a_change_waits_for_a_stopped_daemon(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let options = format!("--update-monitor 100ms --label {LABEL}");
    let inside = netns(c, &start(c, "slow", "w1", &options, SERVERS)?)?;

    c.lab.end_daemon("w1", DaemonSignal::Stop)?;
    let removal = c.meshctl("m1", "service update --label-rm mesh.bandwidth slow");
    c.lab.restart_daemon_with("w1", &[])?;
    removal?.refused(&["node w1 has not changed the bandwidth limit"])?;

    c.meshctl("m1", "service update --label-add mesh.bandwidth=out=30mbit slow")?.ok()?;
    sh(c, &inside, "tc qdisc | grep 'rate 30Mbit'").map(drop)
}

fn a_container_has_the_limit_of_its_label(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let peer = start_peer(c)?;
    let run = |options: &str| {
        let line = format!("run --detach --name slow --label {LABEL} {options} busybox sleep 600");
        c.docker("w1", &line)
    };

    run("--network host")?.refused(&["mesh.bandwidth"])?;
    run("")?.ok()?;

    let check = || -> Result<()> {
        c.docker("w1", "network connect app slow")?.ok()?;
        let pid = c.docker("w1", "inspect --format {{.State.Pid}} slow")?.ok()?;
        let inside = format!("/proc/{}/ns/net", pid.trim());
        check_limits(c, Path::new(&inside), &peer.addresses["app"])
    };
    let checked = check();

    c.docker("w1", "rm --force slow")?.ok()?;
    checked
}

fn a_limit_holds_on_a_macvlan_network(c: &Cluster) -> Result<()> {
    push(c, "busybox")?;
    let create = "network create --driver macvlan --opt parent=eth0 --subnet 192.0.2.0/24 \
                  --ip-range 192.0.2.128/28 lan";
    c.docker("w1", create)?.ok()?;

    let check = || -> Result<()> {
        let run = format!("run -d --name slow --label {LABEL} --network lan busybox sleep 600");
        c.docker("w1", &run)?.ok()?;
        let pid = c.docker("w1", "inspect --format {{.State.Pid}} slow")?.ok()?;
        check_limits_to_outside(c, Path::new(&format!("/proc/{}/ns/net", pid.trim())))
    };
    let checked = check();

    c.docker("w1", "rm --force slow")?.ok()?;
    c.docker("w1", "network rm lan")?.ok()?;
    checked
}

fn cni_sets_and_removes_a_limit(c: &Cluster) -> Result<()> {
    let peer = start_peer(c)?;
    let container = Container::new(c, "w1", "slow")?;
    let path = container.netns();
    let inside = Path::new(&path);

    let limited = json!({
        "bandwidth": {"ingressRate": 50_000_000, "egressRate": 90_000_000},
        "runtimeConfig": {
            "bandwidth": {"EgressRate": 20_000_000, "EgressBurst": u32::MAX, "IngressRate": 0},
            "mac": "92:d0:c6:0a:29:33",
        },
    });

    sh(c, inside, "ip link add mesh-out type veth")?;
    refused(container.call("ADD", &limited, &[])?, 100, "bandwidth limit")?;
    ensure!(!container.has("eth0")? && !container.has("mesh-in")?, "the failed ADD left links");
    sh(c, inside, "ip link del mesh-out")?;

    container.add(&limited, &[])?;
    c.lab.restart_daemon_with("w1", &[])?;
    check_limits(c, inside, &peer.addresses["app"])?;

    check_success(container.call("DEL", &limited, &[])?)?;
    wait_until(c, inside, "! ip link | grep mesh-")
}
