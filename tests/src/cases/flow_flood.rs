//! A task that fills its node's flow table, also as a random fault, or its conntrack table.

use std::{
    fs,
    net::UdpSocket,
    path::{Path, PathBuf},
    sync::atomic::{AtomicBool, Ordering::Relaxed},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use mesh_lab::Lab;

use super::{
    group,
    restart::netns,
    shares::{remove_greedy, wait_named},
};
use crate::cluster::{Cluster, SOON, eventually};

group!("flow_flood": a_neighbour_keeps_room_and_the_entries_go_with_the_task,
    a_flood_of_datagrams_leaves_room_in_conntrack);

/// Establishes more UDP flows to the task's own VIP than a lab's table holds.
const FLOOD: &str = r#"meshctl whoami $(printf -- '--udp %s ' {7000..7015}) >/dev/null &
    until read -r vip _ < <(dig +short greedy | grep '^[0-9]'); do sleep 0.2; done
    for ((flow = 0; flow < 38000;)); do
        exec 3<>/dev/udp/$vip/$((7000 + flow % 16))
        echo >&3 && read -r -n 1 -t 1 <&3 && echo >&3 && ((flow++))
    done
    echo flooded; wait"#;
const FLOODED_WITHIN: Duration = Duration::from_secs(120);
/// Several sweeps happen in this time.
const WATCHED: Duration = Duration::from_secs(12);

/// Starts the service `greedy` on the network `app`.
pub(super) fn start(c: &Cluster, node: &str) -> Result<()> {
    let options = format!("--name greedy --network app --constraint node.hostname=={node}");
    c.service_args(&Vec::from_iter(options.split(' ')), &["bash", "-c", FLOOD])
}

fn a_neighbour_keeps_room_and_the_entries_go_with_the_task(c: &Cluster) -> Result<()> {
    c.network("app")?;
    let options = "--name modest --network app --constraint node.hostname==w1";
    c.service(options, "meshctl whoami --http 80")?;
    let refused = || c.counter("w1", "flow_table_full");
    let at_first = refused()?;

    start(c, "w1")?;
    eventually("the flood to end", FLOODED_WITHIN, || {
        let output = c.meshctl("m1", "service logs --raw --tail 5 greedy")?.ok()?;
        ensure!(output.contains("flooded"), "{output}");
        Ok(())
    })?;
    let before = refused()?;
    ensure!(before > at_first, "the flood has not filled the table");

    c.fetch_in_task("modest.1", "http://modest/")?;
    ensure!(refused()? == before, "a neighbour's connection found no room");
    wait_named(c, "flow table")?;

    remove_greedy(c, &["m1"])?;
    let table = c.lab.places().pins_of("w1").join("v3/maps/FLOWS");
    let count = format!("bpftool map dump pinned {} | tail -1 | tr -dc 0-9", table.display());
    eventually("the task's entries to go", SOON, || {
        let entries: u32 = c.on("w1", &["sh", "-c", &count])?.ok()?.parse()?;
        ensure!(entries < 1000, "{entries} are left");
        Ok(())
    })
}

fn a_flood_of_datagrams_leaves_room_in_conntrack(c: &Cluster) -> Result<()> {
    let greedy = idle_task(c, "greedy")?;
    let modest = idle_task(c, "modest")?;

    // A slow machine would not fill the table before the first entries expire.
    let usual_timeout = conntrack(c, "udp_timeout")?;
    set_udp_timeout(c, 600)?;

    let has_ended = AtomicBool::new(false);
    let outcome = thread::scope(|scope| {
        let flood = scope.spawn(|| flood_until(c, &greedy, &has_ended));
        let outcome = room_is_left(c, &modest);

        has_ended.store(true, Relaxed);
        flood.join().map_err(|_| anyhow!("the flood panicked"))?.and(outcome)
    });
    set_udp_timeout(c, usual_timeout)?;
    outcome?;

    remove_greedy(c, &["m1"])?;
    eventually("the throttle to go", SOON, || {
        let tables = c.on("w1", &["nft", "list tables"])?.ok()?;
        ensure!(!tables.contains("mesh-share"), "{tables}");
        Ok(())
    })
}

/// Starts a service, and returns the network namespace of its task.
fn idle_task(c: &Cluster, name: &str) -> Result<PathBuf> {
    c.service(&format!("--name {name} --constraint node.hostname==w1"), "sleep 1d")?;
    netns(c, c.wait_running(name, 1)?.first().context("no task")?)
}

fn conntrack(c: &Cluster, name: &str) -> Result<u64> {
    let path = format!("/proc/sys/net/netfilter/nf_conntrack_{name}");
    c.lab.inside("w1", || Ok(fs::read_to_string(&path)?.trim().parse()?))
}

fn set_udp_timeout(c: &Cluster, seconds: u64) -> Result<()> {
    let path = "/proc/sys/net/netfilter/nf_conntrack_udp_timeout";
    c.lab.inside("w1", || Ok(fs::write(path, seconds.to_string())?))
}

/// Sends datagrams to the task's node, each of a new flow.
fn flood_until(c: &Cluster, task: &Path, has_ended: &AtomicBool) -> Result<()> {
    let node = c.lab.node("w1")?.address;
    Lab::inside_netns(task, || {
        while !has_ended.load(Relaxed) {
            let socket = UdpSocket::bind("0.0.0.0:0")?;
            for port in 20_000..21_000 {
                socket.send_to(b"?", (node, port))?;
            }
        }
        Ok(())
    })
}

/// A full table would refuse the neighbour's flows, or evict them before their late replies.
fn room_is_left(c: &Cluster, neighbour: &Path) -> Result<()> {
    wait_named(c, "conntrack")?;

    let outside = c.lab.member("client")?.address;
    let server = c.lab.inside("client", || Ok(UdpSocket::bind((outside, 0))?))?;
    server.set_read_timeout(Some(SOON))?;

    let began = Instant::now();
    let mut waiting = Vec::new();
    let mut peak = 0;
    while began.elapsed() < WATCHED {
        let socket = Lab::inside_netns(neighbour, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
        socket.send_to(b"?", server.local_addr()?)?;
        let (_, from) = server.recv_from(&mut [0]).context("a neighbour's request was lost")?;
        waiting.push((socket, from));

        peak = peak.max(conntrack(c, "count")?);
        thread::sleep(Duration::from_millis(100));
    }

    for (socket, from) in waiting {
        server.send_to(b"!", from)?;
        socket.set_read_timeout(Some(SOON))?;
        socket.recv(&mut [0]).context("a reply to a neighbour was lost")?;
    }

    let percent = peak * 100 / conntrack(c, "max")?;
    ensure!(percent < 98, "the flood filled {percent} % of the table");
    ensure!(percent > 85, "the flood opens no flows, though only {percent} % are used");
    Ok(())
}
