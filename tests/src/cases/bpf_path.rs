//! Encryption in the BPF programs (the BPF path): which packets take it, that it works without the
//! packet process, and when nodes fall back to that process.

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};

use super::{
    encryption::{connected, epoch, lost, packet_process, path, send_marker, tasks_on_each_node},
    group, metrics,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, Task, eventually, run},
    prober::Prober,
};

group!("bpf_path": requests_take_the_bpf_path_and_bulk_does_not, single_packets_need_no_process,
    the_setting_turns_the_bpf_path_off, an_explicit_aes_cipher_turns_the_bpf_path_off,
    dropped_bpf_packets_cause_a_fallback);

const NODES: [&str; 2] = ["m1", "w1"];
/// The number of pings that each call of `ping` sends.
const PINGS: u64 = 20;

/// Waits until `from` reports this state of its BPF path to `to`.
pub(super) fn wait_path_state(c: &Cluster, from: &str, to: &str, state: &str) -> Result<()> {
    eventually(&format!("the BPF path from {from} to {to} to be {state}"), SOON, || {
        let path = path(c, from, to)?;
        ensure!(path["State"] == "up" && path["BPFPath"] == state, "{path}");
        Ok(())
    })
}

/// Waits until the BPF path from `m1` to `w1` is in the state `forward`, and the path back is in
/// the state `reverse`.
pub(super) fn wait_both_states(c: &Cluster, forward: &str, reverse: &str) -> Result<()> {
    wait_path_state(c, "m1", "w1", forward)?;
    wait_path_state(c, "w1", "m1", reverse)
}

/// Runs `work`, and returns by how much these counters of the path from `from` to `to` grew.
fn growth<const N: usize>(
    c: &Cluster,
    (from, to): (&str, &str),
    fields: [&str; N],
    work: impl FnOnce() -> Result<()>,
) -> Result<[u64; N]> {
    let before = path(c, from, to)?;
    work()?;
    let after = path(c, from, to)?;
    let read = |path: &serde_json::Value, field: &str| path[field].as_u64().unwrap_or_default();
    Ok(fields.map(|field| read(&after, field).saturating_sub(read(&before, field))))
}

/// Sends [`PINGS`] pings from a task's namespace, and fails if any is lost. It uses `nsenter`, so
/// it works while the daemon is down.
fn ping(netns: &std::path::Path, address: &str) -> Result<()> {
    let mut ping = std::process::Command::new("nsenter");
    ping.arg(format!("--net={}", netns.display()));
    ping.args(["ping", "-q", "-i0.01", "-W2", &format!("-c{PINGS}"), address]);
    let output = run(ping, b"")?.ok()?;
    ensure!(output.contains(" 0% packet loss"), "{output}");
    Ok(())
}

/// Returns how many packets the BPF programs of a task's node encrypt and decrypt during the task's
/// pings.
fn pings_in_bpf(c: &Cluster, from: &Task, to: &str, address: &str) -> Result<[u64; 2]> {
    let (netns, fields) = (netns(c, from)?, ["BPFSentPackets", "BPFReceivedPackets"]);
    growth(c, (&from.node, to), fields, || ping(&netns, address))
}

/// Waits until pings from a task take the BPF path both ways.
pub(super) fn is_taken(c: &Cluster, from: &Task, to: &str, address: &str) -> Result<()> {
    wait_path_state(c, &from.node, to, "on")?;
    wait_path_state(c, to, &from.node, "on")?;
    eventually("pings to take the BPF path", SOON, || {
        let counted = pings_in_bpf(c, from, to, address)?;
        ensure!(counted.iter().all(|count| *count >= PINGS), "{counted:?} of {PINGS} did");
        Ok(())
    })
}

fn is_not_taken(c: &Cluster, from: &Task, address: &str) -> Result<()> {
    let counted = pings_in_bpf(c, from, "w1", address)?;
    // The counts need not be zero, because the node's probes may still try the BPF path.
    ensure!(counted.iter().all(|count| *count < PINGS), "{counted:?} packets took the BPF path");
    Ok(())
}

/// Starts a task on each node, and waits until pings from `m1` to `w1` are encrypted in BPF.
/// Returns the task on `m1` and the address of the task on `w1`.
fn pair(c: &Cluster) -> Result<(Task, String)> {
    let (from, _, address) = connected(c, &tasks_on_each_node(c, "")?, "m1", "w1")?;
    is_taken(c, &from, "w1", &address)?;
    Ok((from, address))
}

fn requests_take_the_bpf_path_and_bulk_does_not(c: &Cluster) -> Result<()> {
    let (from, address) = pair(c)?;
    let wire = c.wire()?;
    wire.settle(&c.lab)?;
    let marked = wire.marked();
    let fields = ["BPFSentPackets", "BPFReceivedPackets"];
    // `send_marker` opens 20 connections. Each sends a handshake packet, a message and a FIN in
    // both directions, so 40 packets each way is a safe minimum.
    let counted = growth(c, ("m1", "w1"), fields, || send_marker(c, &from, &address))?;
    ensure!(counted.iter().all(|count| *count >= 40), "{counted:?} packets took the BPF path");

    let url = format!("http://{address}/?size=10MB");
    let pings = Prober::ping(&netns(c, &from)?, &address)?;
    let [all, in_bpf] = growth(c, ("w1", "m1"), ["SentPackets", "BPFSentPackets"], || {
        c.in_task(&from.id, &["curl", "-sSf", "-m", "20", "-o", "/dev/null", &url])?.ok().map(drop)
    })?;
    pings.stop()?;
    ensure!(all > 7000 && in_bpf < all / 5, "{in_bpf} of {all} packets took the BPF path");
    wire.settle(&c.lab)?;
    ensure!(wire.marked() == marked, "{} frames were readable", wire.marked() - marked);

    let format = "{{.Node}},{{.BPFPath}}";
    let stats = c.meshctl("m1", &format!("network stats --interval 0s --format {format}"))?.ok()?;
    ensure!(stats == "m1,on\nw1,on", "{stats}");
    // The metrics label peers by node number, so `peer="1"` is m1.
    let samples = metrics::scrape(c, "w1")?;
    let value = |series: &str| metrics::value(&samples, &format!("mesh_encrypted_{series}"));
    ensure!(value("bpf_path{peer=\"1\",state=\"on\"}") == 1.0, "{samples:?}");
    for labels in ["{peer=\"1\",direction=\"in\"}", "{peer=\"1\",direction=\"out\"}"] {
        let [share, total] =
            ["bpf_", ""].map(|prefix| value(&format!("{prefix}packets_total{labels}")));
        ensure!(0.0 < share && share < total, "{labels}: {share} of {total}");
    }
    Ok(())
}

/// Pings must pass while the packet processes are stopped or dead. The daemons are suspended
/// meanwhile, or they would replace those processes at once.
fn single_packets_need_no_process(c: &Cluster) -> Result<()> {
    let (from, address) = pair(c)?;
    let netns = netns(c, &from)?;
    let daemons = |signal| -> Result<()> {
        for row in c.lab.ps().into_iter().filter(|row| NODES.contains(&row.name.as_str())) {
            kill(Pid::from_raw(row.pid.context("no daemon")?), signal)?;
        }
        Ok(())
    };
    let processes = [packet_process(c, "m1")?, packet_process(c, "w1")?];
    let signal = |signal: &str| {
        let mut all = NODES.iter().zip(&processes);
        all.try_for_each(|(node, pid)| c.on(node, &["kill", signal, pid])?.ok().map(drop))
    };
    let flowed = daemons(Signal::SIGSTOP).and_then(|()| {
        let stopped = signal("-STOP").and_then(|()| ping(&netns, &address));
        signal("-KILL")?;
        stopped.context("while the processes are stopped")?;
        ping(&netns, &address).context("while the processes are dead")
    });
    daemons(Signal::SIGCONT)?;
    flowed?;
    is_taken(c, &from, "w1", &address)?;

    // A restarted daemon keeps the keys, and the BPF path stays on.
    let keys = epoch(c, "w1", "m1")?;
    let pings = Prober::ping(&netns, &address)?;
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    let first = eventually("a report of the new daemon", SOON, || path(c, "w1", "m1"))?;
    pings.stop()?;
    ensure!(first["BPFPath"] == "on" && first["Epoch"] == keys, "epoch {keys} before: {first}");
    Ok(())
}

fn the_setting_turns_the_bpf_path_off(c: &Cluster) -> Result<()> {
    let (from, address) = pair(c)?;
    let off = lost(c, &from, &address, || {
        c.lab.restart_daemon_with("w1", &["--encrypt-in-bpf=false"])?;
        wait_both_states(c, "peer_lacks_it", "off")?;
        is_not_taken(c, &from, &address)
    });
    let on = lost(c, &from, &address, || {
        c.lab.restart_daemon_with("w1", &[])?;
        wait_both_states(c, "on", "on")
    });
    let (off, on) = (off?, on?);
    ensure!((off, on) == (0, 0), "{off} pings were lost at turning it off, {on} at turning it on");
    Ok(())
}

fn an_explicit_aes_cipher_turns_the_bpf_path_off(c: &Cluster) -> Result<()> {
    let (from, address) = pair(c)?;
    let set = |cipher| c.meshctl("m1", &format!("swarm update --data-path-cipher {cipher}"))?.ok();
    let lost = lost(c, &from, &address, || {
        set("aes-256-gcm")?;
        let named = wait_both_states(c, "aes_named", "aes_named");
        let named = named.and_then(|()| is_not_taken(c, &from, &address));
        set("auto")?;
        named.and_then(|()| wait_both_states(c, "on", "on"))
    })?;
    ensure!(lost == 0, "{lost} pings were lost");
    Ok(())
}

/// The router drops the packets that m1 encrypts in BPF, so m1 must fall back to the packet
/// process. The rule tells them apart by the UDP checksum, which only the packet process sets.
fn dropped_bpf_packets_cause_a_fallback(c: &Cluster) -> Result<()> {
    let (from, address) = pair(c)?;
    let table = "table bridge unsummed { chain forward { type filter hook forward priority 1; \
                 iifname m1 udp dport 4500 udp checksum 0 drop; }; }";
    c.on("router", &["nft", table])?.ok()?;
    let fell_back = wait_both_states(c, "unanswered", "on");
    let fell_back = fell_back.and_then(|()| ping(&netns(c, &from)?, &address));
    c.on("router", &["nft", "delete table bridge unsummed"])?.ok()?;
    fell_back?;
    is_taken(c, &from, "w1", &address)
}
