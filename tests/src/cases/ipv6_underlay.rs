//! A cluster whose nodes communicate only over IPv6. Tasks and clients see no difference.

use std::{
    io::Write,
    net::{IpAddr, Ipv4Addr},
    os::fd::AsFd,
    sync::Arc,
    thread,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::topology::CLIENT;
use parking_lot::Mutex;

use super::{
    encryption::{epoch, lost, path},
    group,
};
use crate::{
    cluster::{Cluster, SOON, Task, WHOAMI, eventually, field, host_of, list},
    wire::MARKER,
};

group!("ipv6_underlay": nodes_advertise_ipv6_addresses, tasks_reach_each_other,
    clients_are_answered, keys_are_replaced, a_clear_network_works, a_node_comes_and_goes);

/// Creates the network `app` with these options, and a task on each node.
fn tasks(c: &Cluster, options: &str) -> Result<Vec<Task>> {
    c.meshctl("m1", &format!("network create --driver overlay {options} app"))?.ok()?;
    c.service("--name each --mode global --network app --publish 8080:80", WHOAMI)?;
    c.wait_running("each", c.lab.nodes().len())
}

fn address(task: &Task) -> Result<&str> {
    task.addresses.get("app").map(String::as_str).context("a task without an address")
}

/// The bytes that a capture has written so far.
#[derive(Clone, Default)]
struct Pcap(Arc<Mutex<Vec<u8>>>);

impl Write for Pcap {
    fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
        self.0.lock().extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> std::io::Result<()> {
        Ok(())
    }
}

impl Pcap {
    fn bytes(&self) -> Vec<u8> {
        self.0.lock().clone()
    }
}

/// The frames that pass `node`'s link while `work` runs.
pub(super) fn capture_frames(
    c: &Cluster,
    node: &str,
    work: impl FnOnce() -> Result<()>,
) -> Result<Vec<Vec<u8>>> {
    /// The lengths of the pcap file header and of each packet's header.
    const HEADERS: (usize, usize) = (24, 16);
    let pcap = Pcap::default();
    let (stop, end) = std::io::pipe()?;
    thread::scope(|scope| {
        let mut out = pcap.clone();
        let capture = scope.spawn(move || c.lab.capture(node, &mut out, stop.as_fd()));
        let began = eventually("the capture to begin", SOON, || {
            ensure!(pcap.bytes().len() >= HEADERS.0, "no header");
            Ok(())
        });
        let result = began.and_then(|()| work());
        drop(end);
        capture.join().map_err(|_| anyhow::anyhow!("the capture panicked"))??;
        result
    })?;
    let bytes = pcap.bytes();
    let mut rest = bytes.get(HEADERS.0..).unwrap_or_default();
    let mut frames = Vec::new();
    while let Some((header, after)) = rest.split_at_checked(HEADERS.1) {
        let [.., a, b, c, d] = *header else { break };
        let length = u32::from_le_bytes([a, b, c, d]) as usize;
        let (frame, after) = after.split_at_checked(length).context("half a packet")?;
        frames.push(frame.to_vec());
        rest = after;
    }
    Ok(frames)
}

/// Returns whether a frame is a UDP datagram over IPv6 to this port.
pub(super) fn is_udp6(frame: &[u8], port: u16) -> bool {
    frame.get(12..14) == Some(&[0x86, 0xdd])
        && frame.get(20) == Some(&17)
        && frame.get(56..58) == Some(&port.to_be_bytes())
}

/// Returns the source and destination addresses of an IPv4 frame.
fn ends_v4(frame: &[u8]) -> Option<(Ipv4Addr, Ipv4Addr)> {
    let address_at = |at: usize| {
        let octets: [u8; 4] = frame.get(at..at + 4)?.try_into().ok()?;
        Some(Ipv4Addr::from(octets))
    };
    (frame.get(12..14) == Some(&[8, 0])).then(|| Some((address_at(26)?, address_at(30)?))).flatten()
}

fn any_contains(frames: &[Vec<u8>], word: &str) -> bool {
    let contains = |frame: &Vec<u8>| frame.windows(word.len()).any(|at| at == word.as_bytes());
    frames.iter().any(contains)
}

/// Every node address that the API and the clients show is an IPv6 address.
fn nodes_advertise_ipv6_addresses(c: &Cluster) -> Result<()> {
    for node in list(&c.api("GET", "/nodes")?) {
        let status = field(&node["Status"], "Addr")?;
        let manager = field(&node["ManagerStatus"], "Addr")?;
        ensure!(status.parse::<IpAddr>().is_ok_and(|ip| ip.is_ipv6()), "{status}");
        ensure!(manager == format!("[{status}]:2377"), "{manager}");
    }
    let first = c.lab.node("m1")?.address6;
    for output in [c.meshctl("m1", "swarm join-token worker")?, c.docker("m1", "info")?] {
        let output = output.ok()?;
        ensure!(output.contains(&format!("[{first}]:2377")) || output.contains(&first.to_string()));
    }
    Ok(())
}

/// Tasks reach each other by address, name and VIP, with packets up to the MTU. No packet between
/// nodes uses IPv4, and none exposes the tasks' data.
fn tasks_reach_each_other(c: &Cluster) -> Result<()> {
    let tasks = tasks(c, "")?;
    for (from, to) in tasks.iter().zip(tasks.iter().cycle().skip(1)) {
        let ping = |size: u32| {
            let size = (size - 28).to_string();
            c.in_task(&from.id, &["ping", "-c1", "-W1", "-M", "do", "-s", &size, address(to)?])
        };
        eventually("a packet of full size to pass", SOON, || ping(c.mtu())?.ok())?;
        ensure!(ping(c.mtu() + 1)?.status != 0, "a packet that is too large passes");
        for url in ["http://each/".to_owned(), format!("http://{}/", address(to)?)] {
            let answer = eventually("an answer", SOON, || c.fetch_in_task(&from.id, &url))?;
            let seen = field(&answer, "client")?;
            ensure!(host_of(&seen)? == address(from)? || answer["node"] == from.node.as_str());
        }
    }
    let [from, to, ..] = &tasks[..] else { anyhow::bail!("not two tasks") };
    let url = format!("http://{}/?size=1MB&{MARKER}", address(to)?);
    let frames = capture_frames(c, &to.node, || {
        c.in_task(&from.id, &["curl", "-s", "--max-time", "5", "-o", "/dev/null", &url])?.ok()?;
        Ok(())
    })?;
    let encrypted: usize = frames.iter().filter(|f| is_udp6(f, 4500)).map(Vec::len).sum();
    ensure!(encrypted > 1_000_000, "{encrypted} bytes of ESP");
    ensure!(!any_contains(&frames, MARKER), "the marker is readable on the wire");
    let by_v4 = frames.iter().filter_map(|frame| ends_v4(frame)).find(|(from, to)| {
        let nodes = c.lab.nodes();
        let is_node = |ip: &Ipv4Addr| nodes.iter().any(|node| node.address == *ip);
        is_node(from) && is_node(to)
    });
    ensure!(by_v4.is_none(), "between nodes by IPv4: {by_v4:?}");
    Ok(())
}

/// Published ports serve IPv4 clients at every node's IPv4 address.
fn clients_are_answered(c: &Cluster) -> Result<()> {
    tasks(c, "")?;
    for node in c.lab.nodes() {
        let url = format!("http://{}:8080/", node.address);
        for _ in 0..6 {
            let answer = eventually(&format!("an answer through {}", node.name), SOON, || {
                c.fetch("client", &url)
            })?;
            let seen = field(&answer, "client")?;
            ensure!(host_of(&seen)? == CLIENT.to_string(), "through {} it is {seen}", node.name);
        }
        let large_url = format!("{url}?size=2MB");
        let flags =
            ["-s", "-o", "/dev/null", "-w", "%{size_download}", "--max-time", "10", &large_url];
        let length = c.on("client", &[&["curl"], &flags[..]].concat())?.ok()?;
        ensure!(length.parse::<u64>().is_ok_and(|n| n >= 2_000_000), "received {length} bytes");
    }
    Ok(())
}

/// `doctor` and `info` report the MTU and the cipher, and a key rotation loses no packet.
fn keys_are_replaced(c: &Cluster) -> Result<()> {
    let tasks = tasks(c, "")?;
    let [from, to, ..] = &tasks[..] else { anyhow::bail!("not two tasks") };
    let mtu = c.mtu().to_string();
    eventually("all paths to be up", SOON, || {
        let doctor = c.meshctl("m1", "doctor network")?.ok()?;
        ensure!(doctor.contains(&mtu), "{doctor}");
        Ok(())
    })?;
    let info = c.docker("m1", "info")?.ok()?;
    ensure!(info.contains("aes-256-gcm") && info.contains(&format!("MTU {mtu}")), "{info}");
    let stats = c.meshctl("m1", "network stats")?.ok()?;
    ensure!(c.lab.nodes().iter().all(|node| stats.contains(&node.name)), "{stats}");
    let before = epoch(c, &from.node, &to.node)?;
    let lost =
        lost(c, from, address(to)?, || c.meshctl("m1", "network rotate-keys app")?.ok().map(drop))?;
    ensure!(lost == 0, "{lost} pings were lost");
    let after = epoch(c, &from.node, &to.node)?;
    ensure!(after > before, "epoch {before} before, {after} after");
    let path = path(c, &from.node, &to.node)?;
    ensure!(path["State"] == "up" && path["MTU"] == c.mtu(), "{path}");
    ensure!(path["BPFPath"] == "ipv6", "{path}");
    Ok(())
}

/// On an unencrypted network the tasks' data is visible on the wire, and the MTU is larger.
fn a_clear_network_works(c: &Cluster) -> Result<()> {
    let tasks = tasks(c, "--opt encrypted=false")?;
    let [from, to, ..] = &tasks[..] else { anyhow::bail!("not two tasks") };
    let source_drops = || c.counter(&to.node, "tunnel_source");
    // The count of packets dropped from unknown senders may already be above zero, because peers
    // probe a joining node before it knows them.
    let before = source_drops()?;
    let max_size = (c.lab.topology().mtu - 70 - 28).to_string();
    let ping = ["ping", "-c1", "-W1", "-M", "do", "-s", &max_size, address(to)?];
    eventually("a packet of full size to pass", SOON, || c.in_task(&from.id, &ping)?.ok())?;
    let url = format!("http://{}/?size=1MB&{MARKER}", address(to)?);
    let mut frames = Vec::new();
    c.wire()?.allow_plaintext(&c.lab, || {
        frames = capture_frames(c, &to.node, || {
            c.in_task(&from.id, &["curl", "-s", "--max-time", "5", "-o", "/dev/null", &url])?
                .ok()?;
            Ok(())
        })?;
        Ok(())
    })?;
    let clear: usize = frames.iter().filter(|f| is_udp6(f, 4789)).map(Vec::len).sum();
    ensure!(clear > 1_000_000 && any_contains(&frames, MARKER), "{clear} bytes in the clear");
    // The data path probes between the two nodes must work too, so the path must be reported as up.
    let path = path(c, &from.node, &to.node)?;
    ensure!(path["State"] == "up", "{path}");
    let drops = source_drops()? - before;
    ensure!(drops == 0, "{drops} packets from nodes were dropped as foreign");
    Ok(())
}

/// Another node joins with an IPv6 address, runs a task, and leaves.
fn a_node_comes_and_goes(c: &Cluster) -> Result<()> {
    let before = tasks(c, "")?;
    let node = c.lab.add_node(mesh_lab::Role::Worker, Vec::new())?;
    let tasks = c.wait_running("each", before.len() + 1)?;
    let new = tasks.iter().find(|task| task.node == node.name).context("no task on that node")?;
    for old in &before {
        eventually("an answer from the new node", SOON, || {
            c.in_task(&old.id, &["ping", "-c1", "-W1", address(new)?])?.ok()
        })?;
    }
    c.lab.remove_node(&node.name)
}
