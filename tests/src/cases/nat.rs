//! A node behind NAT: its peers send to the address and port that its packets come from.

use std::{ops::Range, thread};

use anyhow::{Context, Result, ensure};

use super::{
    encryption::lost,
    group,
    ipv6_underlay::{capture_frames, is_udp6},
};
use crate::cluster::{Cluster, SOON, Task, WHOAMI, eventually};

group!("nat": packets_follow_a_translated_node);

const NODE: &str = "m2";
/// Where an Ethernet frame has its IPv6 source.
const SOURCE_ADDRESS: Range<usize> = 22..38;

/// Maps the node's ESP port to the external port `port`, replacing the previous mapping. Packets to
/// the previous port, or to the ESP port itself, are lost. The rules use no conntrack, so they take
/// effect at once.
fn translate(c: &Cluster, port: u16) -> Result<()> {
    let rules = format!(
        "table inet translator
        delete table inet translator
        table inet translator {{
            chain out {{
                type filter hook postrouting priority 0;
                udp sport 4500 udp sport set {port};
            }}
            chain in {{
                type filter hook prerouting priority -300;
                udp dport 4500 drop;
                udp dport {port} udp dport set 4500;
            }}
        }}"
    );
    c.on(NODE, &["nft", &rules])?.ok().map(drop)
}

fn packets_follow_a_translated_node(c: &Cluster) -> Result<()> {
    c.meshctl("m1", "network create --driver overlay app")?.ok()?;
    c.service("--name each --mode global --network app", WHOAMI)?;
    let tasks = c.wait_running("each", c.lab.nodes().len())?;
    let on =
        |node: &str| tasks.iter().find(|t| t.node == node).cloned().context("no task on that node");
    let (from, to) = (on("m1")?, on(NODE)?);
    let address = to.addresses.get("app").context("a task without an address")?.clone();
    let answers = || c.in_task(&from.id, &["ping", "-c1", "-W1", &address])?.ok().map(drop);
    eventually("the pair to be connected", SOON, answers)?;
    let ended = follow(c, &from, &address, &answers);
    c.on(NODE, &["nft", "delete table inet translator"])?.ok()?;
    ended?;
    eventually("an answer without NAT", SOON, answers)
}

fn follow(
    c: &Cluster,
    from: &Task,
    address: &str,
    answers: &(dyn Fn() -> Result<()> + Sync),
) -> Result<()> {
    const PORTS: [u16; 3] = [6000, 6001, 6002];
    // Keep one connection open across all changes of the NAT port. The download is throttled so
    // that it takes at least 6 s.
    let url = format!("http://{address}/?size=6MB");
    let slow = ["--limit-rate", "1M", "-s", "-o", "/dev/null", "-w", "%{size_download}", &url];
    thread::scope(|scope| {
        let fetched = scope.spawn(|| c.in_task(&from.id, &[&["curl"], &slow[..]].concat())?.ok());
        let lost = lost(c, from, address, || {
            for port in PORTS {
                translate(c, port)?;
                eventually(&format!("an answer from port {port}"), SOON, answers)?;
            }

            let check_ports = |frames: &[Vec<u8>]| {
                let [.., before, last] = PORTS;
                let to = |port| frames.iter().filter(|frame| is_udp6(frame, port)).count();
                ensure!(to(last) > 0 && to(before) == 0, "{} and {}", to(last), to(before));
                Ok(())
            };

            // The answer proves that this peer knows the last port, so it gets no second try.
            let peer = c.lab.node(&from.node)?.address6.octets();
            let mut frames = capture_frames(c, NODE, answers)?;
            frames.retain(|frame| frame.get(SOURCE_ADDRESS) == Some(&peer[..]));
            check_ports(&frames)?;

            // The others learn the port only with the next packet that the node sends to them.
            eventually("all peers to use the last port", SOON, || {
                check_ports(&capture_frames(c, NODE, answers)?)
            })
        })?;
        // After each change of the NAT port, pings are lost until the peer learns the new port from
        // the node's next packet. The node sends a probe every 100 ms, so expect about 10 lost
        // pings per change, and allow 100.
        ensure!(lost <= 100 * PORTS.len(), "{lost} of 800 pings were lost");
        let fetched = fetched.join().map_err(|_| anyhow::anyhow!("the request panicked"))??;
        ensure!(fetched.parse::<u64>().is_ok_and(|n| n >= 6_000_000), "received {fetched} bytes");
        Ok(())
    })
}
