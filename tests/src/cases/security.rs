//! Packets that must be dropped, and the counters that record the drops.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context, Result, ensure};
use mesh_lab::Lab;

use super::{group, restart};
use crate::cluster::{Cluster, SOON, Task, eventually};

group!("security": a_spoofed_source_address_is_dropped, a_spoofed_mac_is_dropped,
    no_path_around_the_overlay, no_path_to_a_nodes_loopback,
    dhcp_offers_and_router_advertisements_are_dropped;
    tunnel: vxlan_from_outside_the_cluster_is_dropped, vxlan_from_the_wrong_node_is_dropped,
    malformed_vxlan_is_dropped, vlan_tagged_frames_are_dropped, a_task_cannot_impersonate_its_node,
    no_path_to_another_network, drops_are_shown);

/// The number of copies sent of each invalid packet.
const COPIES: u64 = 20;
const VXLAN_PORT: u16 = 4789;

/// Returns tasks on `m2` and `w1` on the network `app`, once they reach each other.
fn pair(c: &Cluster) -> Result<(Task, Task)> {
    c.network("app")?;
    c.service("--name each --mode global --network app", crate::cluster::WHOAMI)?;
    let tasks = c.wait_running("each", 5)?;
    let on =
        |node: &str| tasks.iter().find(|t| t.node == node).cloned().context("no task on that node");
    let (from, to) = (on("m2")?, on("w1")?);
    let address = address(&to)?;
    eventually("the pair to be connected", SOON, || {
        c.in_task(&from.id, &["ping", "-c1", "-W1", &address])?.ok()
    })?;
    Ok((from, to))
}

fn address(task: &Task) -> Result<String> {
    task.addresses.get("app").cloned().context("a task without an address")
}

/// Captures a genuine packet between the two tasks at the switch, and returns its VXLAN payload.
fn capture_vxlan(c: &Cluster, from: &Task, to: &Task) -> Result<Vec<u8>> {
    const PCAP_HEADERS: usize = 24 + 16;
    const OUTER_HEADERS: usize = 14 + 20 + 8;
    // Skip the data-path probes, which have VNI 0.
    let filter = format!(
        "tcpdump -i {} -c 1 -U -w - 'udp dst port {VXLAN_PORT} and udp[12:2] != 0' 2>/dev/null",
        to.node
    );
    let mut capture = c.lab.exec("router", &["timeout", "10", "sh", "-c", &filter]);
    let capture = capture.stdout(std::process::Stdio::piped()).spawn().context("start tcpdump")?;
    let address = address(to)?;
    // tcpdump gives no sign that it is ready, so keep pinging until it has captured a packet.
    let output = std::thread::scope(|scope| {
        let done = scope.spawn(move || capture.wait_with_output());
        while !done.is_finished() {
            let _ = c.in_task(&from.id, &["ping", "-c1", "-W1", &address]);
        }
        done.join().map_err(|_| anyhow::anyhow!("the capture panicked"))
    })??;
    let payload = output.stdout.get(PCAP_HEADERS + OUTER_HEADERS..).context("nothing captured")?;
    ensure!(payload.len() > 8 + 14, "captured only {} bytes", payload.len());
    Ok(payload.to_vec())
}

/// Sends a VXLAN payload to a node, from another machine of the lab.
fn inject(c: &Cluster, from: &str, to: Ipv4Addr, payload: &[u8]) -> Result<()> {
    c.lab.inside(from, || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        for _ in 0..COPIES {
            socket.send_to(payload, (to, VXLAN_PORT))?;
        }
        Ok(())
    })
}

/// Runs `attack`, which sends `COPIES` packets. Checks that the drop counter `counter` on `node`
/// grows by at least that number, and that `victim` receives fewer packets than were sent.
fn dropped_as(
    c: &Cluster,
    node: &str,
    counter: &str,
    victim: &Task,
    attack: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let received = || -> Result<u64> {
        let text = c.task_sh(&victim.id, "cat /sys/class/net/eth0/statistics/rx_packets")?;
        text.parse().with_context(|| format!("{text:?} is not a number"))
    };
    let before = (c.counter(node, counter)?, received()?);
    attack()?;
    eventually(&format!("{counter} of {node} to grow by {COPIES}"), SOON, || {
        let grown = c.counter(node, counter)? - before.0;
        ensure!(grown >= COPIES, "it grew by {grown}");
        Ok(())
    })?;
    let got = received()? - before.1;
    ensure!(got < COPIES, "the task received {got} packets during the attack");
    Ok(())
}

/// The client is not a cluster node, so even a copy of a valid packet from it is dropped.
fn vxlan_from_outside_the_cluster_is_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let payload = capture_vxlan(c, &from, &to)?;
    let node = c.lab.node(&to.node)?.address;
    dropped_as(c, &to.node, "tunnel_source", &to, || inject(c, "client", node, &payload))
}

/// A node may only send tunnel packets whose inner source is one of its own endpoints.
fn vxlan_from_the_wrong_node_is_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let payload = capture_vxlan(c, &from, &to)?;
    let node = c.lab.node(&to.node)?.address;
    ensure!(from.node != "m3" && to.node != "m3");
    dropped_as(c, &to.node, "tunnel_owner", &to, || inject(c, "m3", node, &payload))
}

fn a_spoofed_source_address_is_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let target = address(&to)?;
    // Send from an address that was not leased to this task.
    let script = format!(
        "ip addr add 172.31.99.99/32 dev eth0; \
         ping -c {COPIES} -i 0.02 -W 1 -I 172.31.99.99 {target}"
    );
    dropped_as(c, &from.node, "source_address", &to, || {
        let result = c.in_task(&from.id, &["sh", "-c", &script])?;
        ensure!(result.status != 0, "pings from a spoofed address are answered");
        Ok(())
    })
}

fn a_spoofed_mac_is_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let target = address(&to)?;
    // meshd immediately restores the task's real MAC, so forge it again before each packet. Add a
    // static neighbour entry, because ARP with a forged MAC would be dropped too.
    let script = format!(
        "ip neigh replace {target} lladdr {} nud permanent dev eth0; for i in $(seq 60); do \
         ip link set eth0 address 02:00:00:00:00:01; ping -c 1 -W 0.02 {target}; done; \
         ip neigh del {target} dev eth0",
        mac_of(c, &to)?
    );
    dropped_as(c, &from.node, "source_mac", &to, || {
        c.in_task(&from.id, &["sh", "-c", &script]).map(drop)
    })
}

fn mac_of(c: &Cluster, task: &Task) -> Result<String> {
    c.task_sh(&task.id, "cat /sys/class/net/eth0/address")
}

fn malformed_vxlan_is_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let node = c.lab.node(&to.node)?.address;
    let good = capture_vxlan(c, &from, &to)?;
    let sender = from.node.clone();
    // Send truncated packets from the node that sent the original. They must be dropped, and crash
    // nothing.
    for length in [0, 1, 7, 8, 21, 22, 30, 41] {
        inject(c, &sender, node, good.get(..length).unwrap_or_default())?;
    }
    let mut foreign_vni = good;
    foreign_vni[4..7].copy_from_slice(&[0xff, 0xff, 0xfe]);
    dropped_as(c, &to.node, "tunnel_vni", &to, || inject(c, &sender, node, &foreign_vni))
}

/// An otherwise valid tunnel packet must be dropped and counted if its inner frame has a VLAN tag.
/// Untagged traffic must keep passing.
fn vlan_tagged_frames_are_dropped(c: &Cluster) -> Result<()> {
    const ETHERTYPE: usize = 8 + 12;
    let (from, to) = pair(c)?;
    let node = c.lab.node(&to.node)?.address;
    let mut tagged = capture_vxlan(c, &from, &to)?;
    tagged.splice(ETHERTYPE..ETHERTYPE, [0x81, 0x00, 0x00, 0x05]);
    let address = address(&to)?;
    dropped_as(c, &to.node, "ethertype", &to, || {
        inject(c, &from.node, node, &tagged)?;
        c.in_task(&from.id, &["ping", "-c1", "-W2", &address])?.ok().map(drop)
    })
}

/// A task cannot reach a task address or a VIP of a network that it is not on, through any of its
/// interfaces, even if it uses that network's MACs.
fn no_path_to_another_network(c: &Cluster) -> Result<()> {
    let (_, to) = pair(c)?;
    let (target, mac) = (address(&to)?, mac_of(c, &to)?);
    let vip = c.vips("each", "app")?[0].to_string();
    c.network("other")?;
    c.service("--name evil --mode global --network other", crate::cluster::WHOAMI)?;
    let tasks = c.wait_running("evil", 5)?;
    let evil = tasks.iter().find(|task| task.node == to.node).context("no task on that node")?;
    for goal in [&target, &vip] {
        let result = c.in_task(&evil.id, &["ping", "-c2", "-i0.1", "-W1", goal])?;
        ensure!(result.status != 0, "a task on `other` reaches {goal} on `app`");
    }
    // Add a route and a neighbour entry, as if the target were on the same link.
    let script = format!(
        "ip route add {target}/32 dev eth0; ip neigh replace {target} lladdr {mac} nud permanent \
         dev eth0; ping -c {COPIES} -i 0.02 -W 1 {target}"
    );
    dropped_as(c, &evil.node, "no_endpoint", &to, || {
        let result = c.in_task(&evil.id, &["sh", "-c", &script])?;
        ensure!(result.status != 0, "a task on `other` reaches {target} by its MAC");
        Ok(())
    })
}

/// Programs that listen on a node's 127.0.0.1 trust their callers, so tasks must not reach them.
fn no_path_to_a_nodes_loopback(c: &Cluster) -> Result<()> {
    let (from, _) = pair(c)?;
    let node = from.node.clone();
    let (listener, port) = c.lab.inside(&node, || {
        let listener = std::net::TcpListener::bind("127.0.0.1:0")?;
        let port = listener.local_addr()?.port();
        // As a control, the node itself can connect.
        std::net::TcpStream::connect(("127.0.0.1", port))?;
        Ok((listener, port))
    })?;
    listener.accept().context("the node does not reach itself")?;
    listener.set_nonblocking(true)?;
    let gateway = c.task_sh(&from.id, "ip route show default | cut -d' ' -f3")?;
    let script = format!(
        "echo 1 >/proc/sys/net/ipv4/conf/all/route_localnet; \
         ip route add table 77 127.0.0.1/32 via {gateway} dev gw0; \
         ip rule add pref 0 to 127.0.0.1 table 77 2>/dev/null; \
         ip rule add pref 1 lookup local 2>/dev/null; ip rule del pref 0 lookup local; \
         timeout 2 bash -c 'exec 3<>/dev/tcp/127.0.0.1/{port}'; echo $?; \
         ip rule add pref 0 lookup local; ip rule del to 127.0.0.1 table 77"
    );
    let output = c.task_sh(&from.id, &script)?;
    ensure!(output.trim() != "0", "a task connects to 127.0.0.1:{port} of {node}");
    let reached = listener.accept();
    ensure!(reached.is_err(), "a task reached 127.0.0.1:{port} of {node}: {reached:?}");
    Ok(())
}

/// A task's DHCP offers must not reach other tasks. The same goes for IPv6 all-nodes multicasts,
/// which carry router advertisements.
fn dhcp_offers_and_router_advertisements_are_dropped(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let own: Ipv4Addr = address(&from)?.parse()?;
    let all = Ipv4Addr::from_bits(own.to_bits() | 0xff);
    let netns = restart::netns(c, &from)?;
    dropped_as(c, &from.node, "multicast", &to, || {
        Lab::inside_netns(&netns, || {
            let server = UdpSocket::bind((own, 67))?;
            server.set_broadcast(true)?;
            for _ in 0..COPIES {
                server.send_to(&[2; 300], (all, 68))?;
            }
            Ok(())
        })
    })?;
    let script = format!("ping -6 -c {COPIES} -i 0.02 -W 0.1 ff02::1%eth0");
    dropped_as(c, &from.node, "multicast", &to, || {
        c.in_task(&from.id, &["bash", "-c", &script]).map(drop)
    })
}

/// A task's packets to another node are masqueraded with the address of the task's node. If mesh
/// did not filter them, a task could forge tunnel frames that appear to come from other tasks on
/// its node, and could reach the ports reserved for traffic between nodes.
fn a_task_cannot_impersonate_its_node(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let payload = capture_vxlan(c, &from, &to)?;
    c.network("other")?;
    c.service("--name evil --mode global --network other", crate::cluster::WHOAMI)?;
    let tasks = c.wait_running("evil", 5)?;
    let evil = tasks.iter().find(|task| task.node == from.node).context("no task on that node")?;
    let (own, peer) = (c.lab.node(&from.node)?.address, c.lab.node(&to.node)?.address);
    let bytes: String = payload.iter().map(|byte| format!("\\x{byte:02x}")).collect();
    let forge = |node: Ipv4Addr| {
        format!("for i in $(seq {COPIES}); do printf '{bytes}' >/dev/udp/{node}/{VXLAN_PORT}; done")
    };
    for node in [peer, own] {
        dropped_as(c, &from.node, "node_port", &to, || {
            c.task_sh(&evil.id, &forge(node)).map(drop)
        })?;
    }
    let manager = c.lab.node("m1")?.address;
    for (node, port) in [(manager, 2377), (own, 2377), (peer, 7946), (own, 7946)] {
        let before = c.counter(&from.node, "node_port")?;
        let script = format!("timeout 1 bash -c 'exec 3<>/dev/tcp/{node}/{port}'");
        let result = c.in_task(&evil.id, &["bash", "-c", &script])?;
        ensure!(result.status != 0, "a task connects to port {port} of node {node}");
        let grown = c.counter(&from.node, "node_port")? - before;
        ensure!(grown > 0, "port {port} of node {node}: not counted");
    }
    Ok(())
}

/// An outside host cannot reach a task by routing the overlay's addresses through a node.
fn no_path_around_the_overlay(c: &Cluster) -> Result<()> {
    let (_, to) = pair(c)?;
    let target = address(&to)?;
    let route = |verb: &str| {
        c.on("router", &["ip", "route", verb, &format!("{target}/32"), "via", "192.0.2.21"])?.ok()
    };
    route("add")?;
    let result = c.on("client", &["ping", "-c2", "-W1", &target]);
    route("del")?;
    ensure!(result?.status != 0, "the client reaches {target} on the overlay");
    Ok(())
}

/// `meshctl node stats` shows the reason for drops and their count.
fn drops_are_shown(c: &Cluster) -> Result<()> {
    let (from, to) = pair(c)?;
    let target = address(&to)?;
    let script = "ip link set eth0 address 02:00:00:00:00:01; ping -c 5 -i 0.02 -W 1 ".to_owned();
    c.in_task(&from.id, &["sh", "-c", &(script + &target)])?;
    let output = c.meshctl("m1", &format!("node stats {}", from.node))?.ok()?;
    let line =
        output.lines().find(|line| line.starts_with("source_mac ")).context("no such line")?;
    let words: Vec<_> = line.split_whitespace().collect();
    ensure!(words.len() == 3 && words[1] == "drop", "{line:?}");
    ensure!(words[2].parse::<u64>()? > 0, "{line:?}");
    let json = c.meshctl("m1", &format!("node stats {} --format json", from.node))?.ok()?;
    ensure!(json.lines().any(|line| line.contains("source_mac")), "{json}");
    Ok(())
}
