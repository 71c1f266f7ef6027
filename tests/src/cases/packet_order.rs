//! Packets of one flow must stay in order, although the BPF programs encrypt its small packets and
//! the packet process encrypts its GSO frames. TCP's own counters show whether small packets
//! overtake the frames.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{SocketAddrV4, TcpListener, TcpStream},
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use mesh_lab::Lab;

use super::{
    bpf_path::wait_both_states,
    encryption::{connected, packet_process, tasks_on_each_node},
    group,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, eventually},
    wire::MARKER,
};

group!("packet_order": a_small_write_waits_for_a_stalled_process, a_paced_stream_is_collected,
    a_mixed_load_is_no_more_disordered_than_without_the_bpf_path);

const CONNECTIONS: u16 = 4;
/// How many times each connection exchanges a message and its answer.
const ROUNDS: usize = 1500;
/// The messages, each given as the sizes of its writes. A connection cycles through them.
const MESSAGES: [&[usize]; 5] =
    [&[100], &[60_000, 100], &[100, 8000, 100, 100], &[100, 100], &[200_000, 1000]];
/// TCP counters that indicate reordering, and by how much each may exceed its baseline. The
/// baseline is measured with the BPF path off, so that the packet process encrypts all packets.
///
/// The margin is needed because a busy machine causes some retransmissions by itself. Real
/// reordering would affect most of the test's messages, and so exceed the margin.
const COUNTERS: [(&str, u64); 4] =
    [("TCPOFOQueue", 12), ("TCPSACKReorder", 12), ("TCPTSReorder", 12), ("RetransSegs", 120)];

/// The pause between two writes.
///
/// To keep a flow in order, its small packets follow a GSO frame through the packet process for at
/// least a fixed time. The pause is longer than that time, so that this timer alone cannot make the
/// test pass. It is also short enough that no probe fails while the packet process is suspended.
const PAUSE: Duration = Duration::from_millis(20);

fn a_small_write_waits_for_a_stalled_process(c: &Cluster) -> Result<()> {
    let (from, to, address) = connected(c, &tasks_on_each_node(c, "")?, "m1", "w1")?;
    wait_both_states(c, "on", "on")?;
    let ends = [netns(c, &from)?, netns(c, &to)?];
    let (mut client, mut server) = connect(&ends, &address, 8999)?;
    let process = packet_process(c, "w1")?;
    let while_stalled = |work: &mut dyn FnMut() -> std::io::Result<()>| {
        c.on("w1", &["kill", "-STOP", &process])?.ok()?;
        let result = work();
        c.on("w1", &["kill", "-CONT", &process])?.ok()?;
        Ok::<_, anyhow::Error>(result?)
    };
    let out_of_order = || Ok::<_, anyhow::Error>(counters(&ends[1])?["TCPOFOQueue"]);
    let before = out_of_order()?;
    while_stalled(&mut || {
        client.write_all(&[1; 5000])?;
        thread::sleep(PAUSE);
        client.write_all(&[2; 100])
    })?;
    server.read_exact(&mut [0; 5100])?;
    ensure!(out_of_order()? == before, "the small write overtook the large one");

    // All data is acknowledged now, so small packets have nothing to overtake, and the BPF programs
    // must encrypt them again. To prove that, check that a small write arrives while the packet
    // process is suspended.
    thread::sleep(PAUSE);
    server.set_read_timeout(Some(10 * PAUSE))?;
    while_stalled(&mut || {
        client.write_all(&[3; 100])?;
        server.read_exact(&mut [0; 100])
    })
    .context("the flow did not return to the BPF path")
}

/// The shaper releases each packet alone. The receiver must still merge them, and in order.
fn a_paced_stream_is_collected(c: &Cluster) -> Result<()> {
    let (from, to, address) = connected(c, &tasks_on_each_node(c, "")?, "m1", "w1")?;
    wait_both_states(c, "on", "on")?;
    let ends = [netns(c, &from)?, netns(c, &to)?];
    let (client, server) = connect(&ends, &address, 8998)?;
    client.set_write_timeout(Some(SOON))?;

    let frames = || -> Result<u64> {
        let links = c.on("w1", &["ip", "-s", "-j", "link", "show", "mesh-vtep"])?.ok()?;
        let links: serde_json::Value = serde_json::from_str(&links)?;
        links[0]["stats64"]["rx"]["packets"].as_u64().context("the TAP has no counter")
    };
    let shaper = "tc qdisc add dev eth0 root tbf rate 250mbit burst 4k limit 30m";
    c.on("m1", &["sh", "-c", shaper])?.ok()?;

    // A machine that stalls ends the pauses for a while.
    let collected = eventually("a stream to be collected", SOON, || {
        let frames_before = frames()?;
        let late_before = counters(&ends[1])?["TCPOFOQueue"];
        transfer(&client, &server, 7500 * 1356)?;

        let written = frames()? - frames_before;
        ensure!(written < 2500, "7500 packets took {written} writes");
        ensure!(counters(&ends[1])?["TCPOFOQueue"] == late_before, "segments were reordered");
        Ok(())
    });

    c.on("m1", &["tc", "qdisc", "del", "dev", "eth0", "root"])?.ok()?;
    collected
}

fn transfer(mut from: &TcpStream, mut to: &TcpStream, len: usize) -> Result<()> {
    thread::scope(|scope| {
        scope.spawn(move || from.write_all(&vec![0; len]));
        to.read_exact(&mut vec![0; len]).context("the stream did not arrive")
    })
}

/// Opens a connection from the first namespace to the second, with `TCP_NODELAY` at both ends.
fn connect(ends: &[PathBuf; 2], address: &str, port: u16) -> Result<(TcpStream, TcpStream)> {
    let to = SocketAddrV4::new(address.parse()?, port);
    let listener = Lab::inside_netns(&ends[1], || Ok(TcpListener::bind(to)?))?;
    let client = Lab::inside_netns(&ends[0], || Ok(TcpStream::connect(to)?))?;
    let (server, _) = listener.accept()?;
    for stream in [&client, &server] {
        stream.set_nodelay(true)?;
        stream.set_read_timeout(Some(SOON))?;
    }
    Ok((client, server))
}

fn a_mixed_load_is_no_more_disordered_than_without_the_bpf_path(c: &Cluster) -> Result<()> {
    let (from, to, address) = connected(c, &tasks_on_each_node(c, "")?, "m1", "w1")?;
    let ends = [netns(c, &from)?, netns(c, &to)?];
    c.lab.restart_daemon_with("w1", &["--encrypt-in-bpf=false"])?;
    let off =
        wait_both_states(c, "peer_lacks_it", "off").and_then(|()| measure(&ends, &address, 9000));
    c.lab.restart_daemon_with("w1", &[])?;
    let off = off?;
    wait_both_states(c, "on", "on")?;
    let before = c.counter("m1", "bpf_encrypted")?;
    let on = measure(&ends, &address, 9100)?;
    let in_bpf = c.counter("m1", "bpf_encrypted")? - before;
    println!("    {COUNTERS:?}: {off:?} off, {on:?} on; {in_bpf} packets took the BPF path");
    ensure!(in_bpf > 100, "only {in_bpf} packets took the BPF path");
    for ((name, slack), (off, on)) in COUNTERS.into_iter().zip(off.into_iter().zip(on)) {
        ensure!(on <= off + slack, "{name} grew by {on} with the BPF path, and by {off} without");
    }
    Ok(())
}

/// Exchanges messages over `CONNECTIONS` parallel TCP connections. Returns how much each of
/// [`COUNTERS`] grew, summed over the client's and the server's namespace.
fn measure(ends: &[PathBuf; 2], address: &str, first_port: u16) -> Result<[u64; 4]> {
    let read = || Ok::<_, anyhow::Error>([counters(&ends[0])?, counters(&ends[1])?]);
    let before = read()?;
    thread::scope(|scope| {
        let mut threads = Vec::new();
        for port in first_port..first_port + CONNECTIONS {
            let (client, server) = connect(ends, address, port)?;
            threads.push(scope.spawn(move || exchange(client, true)));
            threads.push(scope.spawn(move || exchange(server, false)));
        }
        threads
            .into_iter()
            .try_for_each(|it| it.join().map_err(|_| anyhow!("a thread panicked"))?)
    })?;
    let after = read()?;
    let mut grown = [0; 4];
    for (sum, (name, _)) in grown.iter_mut().zip(COUNTERS) {
        for (before, after) in before.iter().zip(&after) {
            let missing = || format!("the kernel has no counter {name}");
            *sum += after.get(name).with_context(missing)? - before[name];
        }
    }
    Ok(grown)
}

/// Exchanges `ROUNDS` messages. The client sends each one, and the server answers with writes of
/// the same sizes.
fn exchange(mut stream: TcpStream, is_client: bool) -> Result<()> {
    let text: Vec<u8> = MARKER.bytes().cycle().take(1 << 18).collect();
    let mut buffer = vec![0; text.len()];
    for message in MESSAGES.into_iter().cycle().take(ROUNDS) {
        for sends in [is_client, !is_client] {
            if sends {
                message.iter().try_for_each(|size| stream.write_all(&text[..*size]))?;
            } else {
                stream.read_exact(&mut buffer[..message.iter().sum()])?;
            }
        }
    }
    Ok(())
}

/// Reads a namespace's TCP counters. The files have pairs of lines: names, then values.
fn counters(netns: &Path) -> Result<BTreeMap<String, u64>> {
    let text = Lab::inside_netns(netns, || {
        let read = |name| fs::read_to_string(format!("/proc/thread-self/net/{name}"));
        Ok([read("snmp")?, read("netstat")?].concat())
    })?;
    let lines: Vec<_> = text.lines().filter(|line| line.starts_with("Tcp")).collect();
    let (tables, _) = lines.as_chunks();
    let pairs = tables.iter().flat_map(|[names, values]| names.split(' ').zip(values.split(' ')));
    Ok(pairs.filter_map(|(name, value)| Some((name.to_owned(), value.parse().ok()?))).collect())
}
