//! Tests each way in which the lab can connect a node (its shape), and fault injection for each, in
//! a lab without a cluster.
//!
//! `m1` is directly on the LAN, `m2` behind a router, `m3` behind 1:1 NAT and `w1` on the VPN. `w2`
//! and `w3` are behind the same home router.

use std::{
    net::{Ipv4Addr, SocketAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Result, ensure};
use mesh_lab::{Impairment, Role, Shape, host::netns_path};

use crate::{
    cases::{group, ipv6_underlay::capture_frames},
    cluster::{Cluster, SOON, eventually},
};

group!("underlay": each_is_seen_at_its_address, a_home_blocks_inbound_traffic,
    a_home_changes_its_ports, faults_work_in_every_shape, nodes_of_every_shape_come_and_go);

const CALLABLE: [&str; 5] = ["m1", "m2", "m3", "w1", "client"];
/// The nodes to test: one behind a router, one behind 1:1 NAT, one on the VPN and one behind a home
/// router.
const SHAPED: [&str; 4] = ["m2", "m3", "w1", "w2"];

fn socket(c: &Cluster, machine: &str) -> Result<UdpSocket> {
    let socket = c.lab.inside(machine, || Ok(UdpSocket::bind("0.0.0.0:0")?))?;
    socket.set_read_timeout(Some(Duration::from_millis(300)))?;
    Ok(socket)
}

/// Sends a datagram from `caller` to `called` at `address`, and sends a reply. Returns the source
/// address that `called` saw.
fn exchange(caller: &UdpSocket, called: &UdpSocket, address: Ipv4Addr) -> Result<SocketAddr> {
    caller.send_to(b"there", (address, called.local_addr()?.port()))?;
    let (_, source) = called.recv_from(&mut [0; 8])?;
    called.send_to(b"back", source)?;
    caller.recv(&mut [0; 8])?;
    Ok(source)
}

fn call(c: &Cluster, from: &str, to: &str) -> Result<SocketAddr> {
    exchange(&socket(c, from)?, &socket(c, to)?, c.lab.member(to)?.address)
}

fn calls_soon(c: &Cluster, from: &str, to: &str) -> Result<SocketAddr> {
    eventually(&format!("{from} to call {to}"), SOON, || call(c, from, to))
}

fn each_is_seen_at_its_address(c: &Cluster) -> Result<()> {
    for from in CALLABLE.into_iter().chain(["w2", "w3"]) {
        for to in CALLABLE.into_iter().filter(|to| *to != from) {
            let seen = calls_soon(c, from, to)?.ip();
            ensure!(seen == c.lab.member(from)?.address, "{to} sees {from} at {seen}");
        }
    }
    for (node, own) in [
        ("m2", "eth0 192.0.2.12/32"),
        ("m3", "eth0 172.20.13.5/24"),
        ("w1", "vpn0 100.64.0.21/24"),
        ("w3", "eth0 192.168.1.23/24"),
    ] {
        let list = "ip -o -4 address show scope global | awk '{print $2, $4}'";
        let addresses = c.on(node, &["sh", "-c", list])?.ok()?;
        ensure!(addresses == own, "{node} has {addresses}");
    }
    let link = c.on("w1", &["ip", "link", "show", "vpn0"])?.ok()?;
    ensure!(link.contains("link/none") && link.contains("mtu 1280"), "{link}");
    let private = exchange(&socket(c, "m1")?, &socket(c, "m3")?, c.lab.local_address("m3")?);
    ensure!(private.is_err(), "a private address is reached from outside");
    Ok(())
}

fn a_home_blocks_inbound_traffic(c: &Cluster) -> Result<()> {
    ensure!(call(c, "m1", "w2").is_err(), "an inbound packet reaches the home");
    ensure!(call(c, "w3", "w2").is_err(), "the router loops traffic back");
    exchange(&socket(c, "w3")?, &socket(c, "w2")?, c.lab.local_address("w2")?).map(drop)
}

fn a_home_changes_its_ports(c: &Cluster) -> Result<()> {
    let (home, outside, address) = (socket(c, "w2")?, socket(c, "m1")?, c.lab.node("m1")?.address);
    let seen = || eventually("an exchange", SOON, || exchange(&home, &outside, address));
    let first = seen()?;
    ensure!(seen()? == first, "a flow does not keep its port");
    c.lab.forget_ports("w2")?;
    outside.send_to(b"late", first)?;
    ensure!(home.recv(&mut [0; 8]).is_err(), "a forgotten port still leads inside");
    for _ in 0..2 {
        let new = c.lab.change_public_address("w2")?;
        ensure!(seen()?.ip() == new && c.lab.node("w3")?.address == new);
    }
    ensure!(c.lab.forget_ports("m3").is_err(), "a cloud is taken for a home");
    Ok(())
}

fn faults_work_in_every_shape(c: &Cluster) -> Result<()> {
    for node in SHAPED {
        let cuts = |what: &str, fault: &dyn Fn() -> Result<()>, repair: &dyn Fn() -> Result<()>| {
            fault()?;
            let (cut, spared) = (call(c, node, "m1"), calls_soon(c, "w3", "m1"));
            repair()?;
            ensure!(cut.is_err(), "{what} does not cut {node} off");
            spared.and_then(|_| calls_soon(c, node, "m1"))
        };
        cuts("a cut link", &|| c.lab.set_link(node, false), &|| c.lab.set_link(node, true))?;
        for pair in [[node, "m1"], ["m1", node]] {
            let groups = pair.map(|name| vec![name.to_owned()]);
            cuts("a partition", &|| c.lab.partition(&groups, true), &|| c.lab.heal())?;
        }
        let loss = Impairment { loss: Some("100%".parse()?), ..Impairment::default() };
        cuts("loss", &|| c.lab.impair(node, loss), &|| c.lab.clear(node))?;
        cuts("a crash", &|| c.lab.crash(node), &|| c.lab.start(node))?;
        let frames = capture_frames(c, node, || calls_soon(c, node, "m1").map(drop))?;
        ensure!(frames.iter().any(|frame| frame.ends_with(b"there")), "{node} captures nothing");
    }
    Ok(())
}

fn nodes_of_every_shape_come_and_go(c: &Cluster) -> Result<()> {
    let router = || c.on("router", &["sh", "-c", "ls /sys/class/net; ip neighbour show proxy"]);
    let before = router()?.ok()?;
    for shape in ["home", "home:a", "vpn", "nat:b", "routed"] {
        let node = c.lab.add_shaped_node(Role::Worker, &shape.parse::<Shape>()?, Vec::new())?;
        let seen = calls_soon(c, &node.name, "client");
        c.lab.remove_node(&node.name)?;
        ensure!(seen?.ip() == node.address, "{shape} is not seen at {}", node.address);
        let gateway = netns_path(&c.lab.name().netns("site24"));
        ensure!(!gateway.exists() && router()?.ok()? == before, "{shape} has left something");
    }
    calls_soon(c, "w2", "client").map(drop)
}
