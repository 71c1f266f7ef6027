//! Encrypted networks: what is visible on the wire, what is rejected, and what survives faults.

use std::{
    net::{SocketAddr, UdpSocket},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use mesh_lab::DaemonSignal;
use mesh_linux::PacketSocket;
use nix::net::if_::if_nametoindex;
use serde_json::Value;

use super::{
    group,
    invalid_frames::Datagram,
    layer2::{ROUTES, Site},
    metrics,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, Task, WHOAMI, eventually, list, promptly, run},
    dialer::Dialer,
    prober::Prober,
    wire::MARKER,
};

group!("encryption": traffic_is_unreadable_on_the_wire, unencrypted_packets_are_dropped,
    replayed_packets_are_dropped, keys_are_replaced_while_packets_pass,
    the_packet_process_is_replaced, the_encrypted_link_is_repaired,
    a_node_that_cannot_encrypt_gets_no_task, networks_may_be_clear,
    commands_show_the_state_of_paths, uploads_reach_the_packet_process_in_whole_frames);

/// The UDP port on which nodes receive encrypted packets.
const ESP_PORT: u16 = 4500;

/// Creates a network with these options and a task on each node. Returns the task on `m2`, the task
/// on `w1`, and the address of the task on `w1`.
pub(super) fn pair(c: &Cluster, options: &str) -> Result<(Task, Task, String)> {
    let tasks = tasks_on_each_node(c, options)?;
    connected(c, &tasks, "m2", "w1")
}

/// Creates the network `app` with these options, and a global service named `each` on it. Returns
/// the service's tasks.
pub(super) fn tasks_on_each_node(c: &Cluster, options: &str) -> Result<Vec<Task>> {
    c.meshctl("m1", &format!("network create --driver overlay {options} app"))?.ok()?;
    c.service("--name each --mode global --network app", WHOAMI)?;
    c.wait_running("each", c.lab.nodes().len())
}

/// Waits until the task on `from` reaches the task on `to`. Returns both, and the second's address.
pub(super) fn connected(
    c: &Cluster,
    tasks: &[Task],
    from: &str,
    to: &str,
) -> Result<(Task, Task, String)> {
    let on =
        |node: &str| tasks.iter().find(|t| t.node == node).cloned().context("no task on that node");
    let (from, to) = (on(from)?, on(to)?);
    let address = to.addresses.get("app").context("a task without an address")?.clone();
    eventually("the pair to be connected", SOON, || {
        c.in_task(&from.id, &["ping", "-c1", "-W1", &address])?.ok()
    })?;
    Ok((from, to, address))
}

/// Sends twenty HTTP requests. Each contains `MARKER`, the text that the underlay capture searches
/// for.
pub(super) fn send_marker(c: &Cluster, from: &Task, address: &str) -> Result<()> {
    for _ in 0..20 {
        c.fetch_in_task(&from.id, &format!("http://{address}/"))?;
    }
    Ok(())
}

/// A task sends the text `MARKER` over an encrypted network, and a capture of the underlay must not
/// contain it. The case `networks_may_be_clear` is the control: without encryption, the capture
/// does find the text.
fn traffic_is_unreadable_on_the_wire(c: &Cluster) -> Result<()> {
    let (from, to, address) = pair(c, "")?;
    let wire = c.wire()?;
    wire.settle(&c.lab)?;
    let (before, _) = (wire.marked(), wire.take_spis(&c.lab, &from.node, &to.node)?);
    send_marker(c, &from, &address)?;
    wire.settle(&c.lab)?;
    let (spis, after) = (wire.take_spis(&c.lab, &from.node, &to.node)?, wire.marked());
    ensure!(!spis.is_empty(), "no ESP from {} to {}", from.node, to.node);
    ensure!(after == before, "{MARKER:?} is on the wire in {} frames", after - before);
    Ok(())
}

fn networks_may_be_clear(c: &Cluster) -> Result<()> {
    let (from, _, address) = pair(c, "--opt encrypted=false")?;
    let seen = c.wire()?.allow_plaintext(&c.lab, || send_marker(c, &from, &address))?;
    // Each of the 20 requests contains the marker text, so at least 20 frames must show it.
    ensure!(seen >= 20, "{MARKER:?} is on the wire in {seen} frames");
    Ok(())
}

/// Sends unencrypted VXLAN with the VNI and MACs of an encrypted network, from a cluster node and
/// from an outside host. The receiver must drop it and count the reason, whatever happens to its
/// keys, firewall or daemon.
fn unencrypted_packets_are_dropped(c: &Cluster) -> Result<()> {
    let (from, to, address) = pair(c, "")?;
    let node = c.lab.node(&to.node)?;
    let mut packet = vec![8, 0, 0, 0];
    packet.extend((vni(c, "app")? << 8).to_be_bytes());
    packet.extend(Datagram::new(c, &from, &to)?.good());
    let send = || -> Result<()> {
        for machine in ["m2", "client"] {
            c.lab.inside(machine, || {
                let socket = UdpSocket::bind("0.0.0.0:0")?;
                for port in [4789, 4790].repeat(20) {
                    socket.send_to(&packet, (node.address, port))?;
                }
                Ok(())
            })?;
        }
        Ok(())
    };
    let check_dropped = |when: &str, work: &dyn Fn() -> Result<()>| -> Result<()> {
        let counters = [("clear", 20), ("tunnel_source", 20), ("clear_4790", 40)];
        let counted = || -> Result<Vec<u64>> {
            counters.iter().map(|(name, _)| c.counter(&to.node, name)).collect()
        };
        let before = counted()?;
        work().context(when.to_owned())?;
        eventually(&format!("clear packets to be dropped {when}"), SOON, || {
            let now = counted()?;
            let mut all = counters.iter().zip(before.iter().zip(&now));
            let dropped = all.all(|((_, sent), (before, now))| now - before >= *sent);
            ensure!(dropped, "{counters:?}: {before:?} before, {now:?} after");
            Ok(())
        })
    };
    let on_node = |script| c.on(&to.node, &["sh", "-c", script])?.ok().map(drop);
    let received = datagrams(c, &to)?;
    let pings = Prober::ping(&netns(c, &from)?, &address)?;
    check_dropped("at rest", &send)?;
    check_dropped("while keys are replaced", &|| {
        c.meshctl("m1", "network rotate-keys -d app")?.ok()?;
        send()
    })?;
    check_dropped("after `nft flush ruleset`", &|| {
        on_node("nft flush ruleset")?;
        send()
    })?;
    check_dropped("after a reload of firewalld", &|| {
        on_node(FIREWALLD_RELOAD)?;
        send()
    })?;
    check_dropped("without its daemon", &|| {
        c.lab.end_daemon(&to.node, DaemonSignal::Kill)?;
        let sent = send();
        c.lab.start(&to.node)?;
        sent
    })?;
    println!("    {} concurrent pings", pings.stop()?);
    let now = datagrams(c, &to)?;
    ensure!(now == received, "the task had {received} datagrams, and has {now}");
    Ok(())
}

/// Simulates a firewalld reload, which recreates firewalld's own table and flushes those of
/// iptables.
const FIREWALLD_RELOAD: &str = "nft 'add table inet firewalld; delete table inet firewalld; \
    add table inet firewalld; add table ip filter; flush table ip filter; delete table ip filter; \
    add table ip nat; flush table ip nat; delete table ip nat; delete table inet firewalld'";

fn vni(c: &Cluster, network: &str) -> Result<u32> {
    let options = &c.api("GET", &format!("/networks/{network}"))?["Options"];
    let vni = options["com.docker.network.driver.overlay.vxlanid_list"].as_str();
    vni.and_then(|vni| vni.parse().ok()).with_context(|| format!("no VNI in {options}"))
}

/// Returns how many UDP datagrams reached a task, whether or not a socket received them.
fn datagrams(c: &Cluster, task: &Task) -> Result<u64> {
    let output = c.task_sh(&task.id, "grep ^Udp: /proc/net/snmp | tail -1 | cut -d' ' -f2,3")?;
    output.split(' ').map(|count| count.parse::<u64>().context("no number")).sum()
}

/// Replays a captured packet immediately, after a key rotation, and after a daemon restart. Each
/// replay must be dropped, and `network stats` and the metrics must agree on the counts.
fn replayed_packets_are_dropped(c: &Cluster) -> Result<()> {
    // The metrics label each peer with its node number. Send from m1, because it is the first node
    // and so is known to have number 1.
    let tasks = tasks_on_each_node(c, "")?;
    let (from, to, address) = connected(c, &tasks, "m1", "w1")?;
    let begin = metrics::scrape(c, &to.node)?;
    let packet = capture_esp(c, &from, &to, &address)?;
    let received = datagrams(c, &to)?;
    let pings = Prober::ping(&netns(c, &from)?, &address)?;
    let node = c.lab.node(&to.node)?;
    let replay = |when: &str| -> Result<()> {
        let dropped = || -> Result<u64> {
            let path = path(c, &to.node, &from.node)?;
            path["ReplayDrops"].as_u64().with_context(|| format!("no drops in {path}"))
        };
        // The managers do not ask a node whose daemon has only just returned.
        let before = eventually("the node's report", SOON, dropped)?;
        c.lab.inside(&from.node, || {
            Ok(UdpSocket::bind("0.0.0.0:0")?.send_to(&packet, (node.address, ESP_PORT))?)
        })?;
        eventually(&format!("a replayed packet to be dropped {when}"), SOON, || {
            let now = dropped()?;
            ensure!(now == before + 1, "{before} before, {now} after");
            Ok(())
        })
    };
    replay("at once")?;
    c.meshctl("m1", "network rotate-keys app")?.ok()?;
    replay("after a key rotation")?;
    c.lab.end_daemon(&to.node, DaemonSignal::Kill)?;
    c.lab.start(&to.node)?;
    replay("after a daemon restart")?;
    println!("    {} concurrent pings", pings.stop()?);
    let now = datagrams(c, &to)?;
    ensure!(now == received, "the task had {received} datagrams, and has {now}");

    let before = metrics::scrape(c, &to.node)?;
    let report = c.meshctl("m1", "network stats --interval 0s --format json")?.ok()?;
    let after = metrics::scrape(c, &to.node)?;
    let rows = report.lines().map(serde_json::from_str).collect::<Result<Vec<Value>, _>>()?;
    let row = rows.iter().find(|row| row["Node"] == *to.node && row["Peer"] == *from.node);
    let row = row.with_context(|| format!("no such path in {report}"))?;
    for (field, series) in [
        ("SentPackets", "packets_total{peer=\"1\",direction=\"out\"}"),
        ("ReceivedPackets", "packets_total{peer=\"1\",direction=\"in\"}"),
        ("SentBytes", "bytes_total{peer=\"1\",direction=\"out\"}"),
        ("ReceivedBytes", "bytes_total{peer=\"1\",direction=\"in\"}"),
        ("ReplayDrops", "drops_total{peer=\"1\",reason=\"replay\"}"),
    ] {
        let sample = |samples| metrics::value(samples, &format!("mesh_encrypted_{series}"));
        let reported = row[field].as_f64().with_context(|| format!("no {field} in {row}"))?;
        let (begin, before, after) = (sample(&begin), sample(&before), sample(&after));
        ensure!(begin < before, "{series} is still {begin}");
        ensure!((before..=after).contains(&reported), "{field} {reported}: {before} to {after}");
    }
    Ok(())
}

/// Captures an encrypted packet between two tasks from the underlay, and returns its UDP payload.
fn capture_esp(c: &Cluster, from: &Task, to: &Task, address: &str) -> Result<Vec<u8>> {
    // Only a socket for all EtherTypes sees a packet before the BPF programs decrypt it.
    const ALL: u16 = 3;
    // The length of the Ethernet, IPv4 and UDP headers.
    const HEADERS: usize = 42;
    // The test datagram's length. No other packet has this length, so the datagram can be
    // recognised even when encrypted.
    const LENGTH: usize = 1000;
    let wire = c.lab.inside(&to.node, || Ok(PacketSocket::open(if_nametoindex("eth0")?, ALL)?))?;
    wire.ignore_outgoing()?;
    c.task_sh(&from.id, &format!("head -c {LENGTH} /dev/zero > /dev/udp/{address}/9"))?;
    eventually("the packet on the wire", SOON, || {
        let mut frame = [0; 2048];
        while let Ok(length) = wire.receive(&mut frame) {
            let encrypted = frame[23] == 17 && frame[36..38] == ESP_PORT.to_be_bytes();
            if encrypted && (LENGTH + 100..LENGTH + 150).contains(&length) {
                return Ok(frame[HEADERS..length].to_vec());
            }
        }
        bail!("not yet")
    })
}

/// Pings `address` while `work` runs, and returns the number of lost pings.
pub(super) fn lost(
    c: &Cluster,
    from: &Task,
    address: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<usize> {
    let pings = Prober::ping(&netns(c, from)?, address)?;
    let result = work();
    let answers = pings.count()?;
    println!("    pings: {answers}");
    result.map(|()| answers.lost.len())
}

/// Returns the epoch of the keys with which `from` sends to `to`.
pub(super) fn epoch(c: &Cluster, from: &str, to: &str) -> Result<u64> {
    epoch_via(c, "m1", from, to)
}

/// Asks the node `via` for the epoch of the keys with which `from` sends to `to`.
pub(super) fn epoch_via(c: &Cluster, via: &str, from: &str, to: &str) -> Result<u64> {
    epoch_in(&paths_via(c, via)?, from, to)
}

/// Looks up the epoch of the keys with which `from` sends to `to`, in a `report` from
/// [`paths_via`].
pub(super) fn epoch_in(report: &Value, from: &str, to: &str) -> Result<u64> {
    let path = path_in(report, from, to)?;
    path["Epoch"].as_u64().with_context(|| format!("no epoch in {path}"))
}

/// Returns what `from` reports about its path to `to`.
pub(super) fn path(c: &Cluster, from: &str, to: &str) -> Result<Value> {
    path_via(c, "m1", from, to)
}

/// Asks the node `via` what `from` reports about its path to `to`.
pub(super) fn path_via(c: &Cluster, via: &str, from: &str, to: &str) -> Result<Value> {
    path_in(&paths_via(c, via)?, from, to)
}

/// Asks the node `via` for every node's report on its paths. The call is slow if a node does not
/// answer, because it waits for that node.
pub(super) fn paths_via(c: &Cluster, via: &str) -> Result<Value> {
    c.lab.call(via, "GET", "/mesh/network-paths", None)
}

pub(super) fn path_in(report: &Value, from: &str, to: &str) -> Result<Value> {
    let named =
        |list_of: &Value, name: &str| list(list_of).iter().find(|one| one["Name"] == name).cloned();
    named(&report["Nodes"], from)
        .and_then(|node| named(&node["Paths"], to))
        .with_context(|| format!("no path from {from} to {to} in {report}"))
}

fn keys_are_replaced_while_packets_pass(c: &Cluster) -> Result<()> {
    let (from, to, address) = pair(c, "")?;
    let before = epoch(c, &from.node, &to.node)?;
    let lost = lost(c, &from, &address, || {
        for round in 1..=3 {
            c.meshctl("m1", "network rotate-keys -d app")?.ok()?;
            eventually("new keys", SOON, || {
                let now = epoch(c, &from.node, &to.node)?;
                ensure!(now >= before + round, "epoch {before} before, {now} in round {round}");
                Ok(())
            })?;
        }
        Ok(())
    })?;
    ensure!(lost == 0, "{lost} pings were lost");
    Ok(())
}

pub(super) fn packet_process(c: &Cluster, node: &str) -> Result<String> {
    let dir = c.lab.places().state_dir(node).join("vtep");
    c.on(node, &["pgrep", "-f", &format!("vtep --dir {}$", dir.display())])?.ok()
}

fn the_packet_process_is_replaced(c: &Cluster) -> Result<()> {
    let (from, to, address) = pair(c, "")?;
    let process = || packet_process(c, &to.node);
    const KILLS: usize = 3;
    let lost = lost(c, &from, &address, || {
        for _ in 0..KILLS {
            let old = process()?;
            c.on(&to.node, &["kill", "-KILL", &old])?.ok()?;
            let begin = Instant::now();
            promptly("an answer through a new packet process", SOON, || {
                let new = process()?;
                ensure!(new != old, "process {old} is killed, and still there");
                c.in_task(&from.id, &["ping", "-c1", "-W1", &address])?.ok()
            })?;
            ensure!(begin.elapsed() < Duration::from_secs(3), "{:?}", begin.elapsed());
            // Let some pings pass between two kills, to show that the path has recovered.
            thread::sleep(Duration::from_millis(300));
        }
        Ok(())
    })?;
    // If the packet process is back within 50 ms, each kill loses 5 pings. Allow 20, because a busy
    // machine restarts it more slowly.
    ensure!(lost <= KILLS * 20, "{lost} pings were lost over {KILLS} kills");
    Ok(())
}

/// Damages or deletes `mesh-vtep`, the interface for encrypted traffic. The node must repair it,
/// and packets must pass again, within the usual timeout (`SOON`).
fn the_encrypted_link_is_repaired(c: &Cluster) -> Result<()> {
    let (from, to, address) = pair(c, "")?;
    // The node may measure a low path MTU while the interface is damaged, and does not measure
    // again until much later. So use small pings, which fit any path MTU.
    let ping = ["ping", "-c1", "-W1", &address];
    for fault in [
        "set mesh-vtep down",
        "set mesh-vtep mtu 1000",
        "set mesh-vtep mtu 9000",
        "set mesh-vtep mtu 1000 down",
        "del mesh-vtep",
    ] {
        let script = format!("ip link {fault}");
        c.on(&to.node, &["sh", "-c", &script])?.ok()?;
        eventually(&format!("the link to be right after {fault:?}"), SOON, || {
            let output = c.on(&to.node, &["ip", "-o", "link", "show", "mesh-vtep"])?.ok()?;
            let right = output.contains(&format!(" mtu {} ", c.mtu())) && output.contains(",UP");
            ensure!(right, "{output}");
            c.in_task(&from.id, &ping)?.ok()
        })?;
    }
    Ok(())
}

/// Another program holds the node's ESP port. The node reports this, and its tasks go to other
/// nodes.
fn a_node_that_cannot_encrypt_gets_no_task(c: &Cluster) -> Result<()> {
    const NODE: &str = "w2";
    c.meshctl("m1", "network create app")?.ok()?;
    c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
    c.on(NODE, &["kill", "-KILL", &packet_process(c, NODE)?])?.ok()?;
    let port = eventually("the port to be free", SOON, || {
        c.lab.inside(NODE, || Ok(UdpSocket::bind(("0.0.0.0", ESP_PORT))?))
    })?;
    c.lab.start(NODE)?;
    let create = "service create --detach --quiet --name web --replicas 5 --restart-delay 100ms \
        --network app --runtime process -- sleep infinity";
    c.meshctl("m1", create)?.ok()?;
    let tasks = c.wait_running("web", 5)?;
    ensure!(tasks.iter().all(|task| task.node != NODE), "{tasks:?}");
    let output = c.meshctl("m1", "service ps --no-trunc web")?.ok()?;
    // Find the task that was placed on `NODE`. Match whole words, because a task's id may contain
    // the node's name by chance.
    let on = |line: &&str| line.split_whitespace().any(|word| word == NODE);
    // There may be no rejected task to check, because the node is given no tasks once its peers
    // find it unreachable.
    if let Some(refused) = output.lines().find(on) {
        for word in ["Rejected", "network app is encrypted", "4500"] {
            ensure!(refused.contains(word), "{refused:?} lacks {word:?}");
        }
    }
    eventually("managers to say why", SOON, || {
        let status = c.meshctl("m1", "status")?;
        let reported = [NODE, "it cannot encrypt packets", "in use"].iter().all(|word| {
            status.stdout.lines().any(|line| line.contains(NODE) && line.contains(word))
        });
        ensure!(reported, "{status:?}");
        Ok(())
    })?;
    drop(port);
    c.lab.end_daemon(NODE, DaemonSignal::Stop)?;
    c.lab.start(NODE)?;
    eventually("the node to encrypt again", SOON, || {
        let path = path(c, "m1", NODE)?;
        ensure!(path["State"] == "up", "{path}");
        Ok(())
    })
}

fn commands_show_the_state_of_paths(c: &Cluster) -> Result<()> {
    let (from, to, _) = pair(c, "")?;
    let path = path(c, &from.node, &to.node)?;
    ensure!(path["State"] == "up", "{path}");
    let stats = c.meshctl("m1", "network stats")?.ok()?;
    ensure!(stats.contains(&to.node), "{stats}");
    let info = c.docker("m1", "info")?.ok()?;
    ensure!(info.contains("aes-256-gcm"), "docker info lacks the cipher: {info}");
    let doctor = c.meshctl("m1", "doctor network")?.ok()?;
    ensure!(doctor.contains("1408"), "{doctor}");
    Ok(())
}

/// The process pays for each frame that it reads, and a client's frames are larger than a task's.
fn uploads_reach_the_packet_process_in_whole_frames(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --constraint node.hostname==w1 --publish 8007:7")?;
    uploads_whole_frames(c, &Dialer::outside(c, c.lab.node("m1")?.address, 8007))?;

    let gateway = "--name vpn --network app --constraint node.hostname==m1";
    c.service(&format!("{gateway} --label mesh.routes={ROUTES}"), "sleep infinity")?;
    let site = Site::behind(c, &c.wait_running("vpn", 1)?.remove(0))?;
    for vip in c.vips("web", "app")? {
        uploads_whole_frames(c, &Dialer { from: site.netns(), to: SocketAddr::new(vip, 7) })?;
    }
    Ok(())
}

/// Sends 50 MB to an echo server, on a path that enters the encrypted network at `m1`.
fn uploads_whole_frames(c: &Cluster, dialer: &Dialer) -> Result<()> {
    eventually(&format!("an answer {dialer}"), SOON, || dialer.connect())?;

    let frames = || -> Result<u64> {
        let link = c.on("m1", &["ip", "-json", "-stats", "link", "show", "mesh-vtep"])?.ok()?;
        let link: Value = serde_json::from_str(&link)?;
        link[0]["stats64"]["tx"]["packets"].as_u64().context("the TAP has no counter")
    };
    let before = frames()?;

    let script = format!(
        "exec 3<>/dev/tcp/{}/{}; read -r -u3 who; \
         dd if=/dev/zero bs=1MB count=50 status=none >&3 & head -c 50MB <&3 | wc -c",
        dialer.to.ip(),
        dialer.to.port()
    );
    let mut client = Command::new("nsenter");
    client.arg(format!("--net={}", dialer.from.display()));
    client.args(["timeout", "60", "bash", "-c", &script]);
    let length = run(client, b"")?.ok()?;
    ensure!(length == "50000000", "{length} bytes came back");

    // The upload has 37,000 packets. The acknowledgements of the echo may pass the TAP too.
    let read = frames()? - before;
    ensure!(read < 12_000, "the process read {read} frames {dialer}");
    Ok(())
}
