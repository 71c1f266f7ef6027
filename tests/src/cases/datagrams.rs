//! Datagrams that are larger than a link or a tunnel, in both families and both directions. The
//! cases' labs have the nodes `m1` and `w1`.

use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, host::netns_path};

use super::{
    group,
    ipv6::{from_task, start},
    restart::netns,
    sealed::{connected, on_each},
};
use crate::{
    cluster::{Cluster, SOON, any_socket, eventually},
    door::{DATAGRAM_TIMEOUT, Door},
    wire::MARKER,
};

group!("datagrams": the_largest_pass_every_way; long: ipv6_keeps_its_mtu_over_a_narrow_underlay);

/// The largest UDP payload over IPv4.
const LARGEST: usize = 65_507;
/// A payload that fits the client's link in both families, and fits no tunnel.
const BETWEEN: usize = 1450;
/// The port on which the case itself listens.
const PORT: u16 = 9;
const PUBLISHED: u16 = 8009;

/// Sends a datagram to [`PORT`] in the namespace `at`, and sends it back from there. whoami cannot
/// be used, since its answers are small.
fn exchange(door: &Door, at: &Path, size: usize) -> Result<()> {
    // The datagram holds a sequence of numbers, which reveals a misplaced fragment.
    let words = (0..size).flat_map(|number| format!("{MARKER}{number}").into_bytes());
    let sent: Vec<u8> = words.take(size).collect();
    let own = SocketAddr::new(any_socket(door.to.ip()).ip(), PORT);
    // Each attempt has new sockets, and so cannot receive what an earlier attempt sent.
    eventually(&format!("{size} bytes to pass {door}"), SOON, || {
        let server = Lab::inside_netns(at, || Ok(UdpSocket::bind(own)?))?;
        server.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
        let (client, mut buffer) = (door.udp()?, vec![0; LARGEST + 1]);
        client.send(&sent)?;
        let (length, from) = server.recv_from(&mut buffer).context("on the way there")?;
        ensure!(buffer[..length] == sent[..], "{length} other bytes came there");
        server.send_to(&sent, from)?;
        let length = client.recv(&mut buffer).context("on the way back")?;
        ensure!(buffer[..length] == sent[..], "{length} other bytes came back");
        Ok(())
    })
}

fn the_largest_pass_every_way(c: &Cluster) -> Result<()> {
    c.network_by("meshctl", "--ipv6 app")?;
    // A task whose published port is closed takes five seconds to count as running. So this one
    // listens at first, and then leaves the port to the case.
    let script = format!("timeout 1 meshctl whoami --udp {PORT}; exec sleep 86400");
    let options = format!(
        "--name far --network app --constraint node.hostname==w1 -p {PUBLISHED}:{PORT}/udp"
    );
    c.service_args(&Vec::from_iter(options.split(' ')), &["sh", "-c", &script])?;
    let far = c.wait_running("far", 1)?.remove(0);
    let near = start(c, ("near", "m1"), "--network app", "sleep 86400")?;
    let there = netns(c, &far)?;

    for address in far.addresses_on("app")?.into_iter().chain(c.vips("far", "app")?) {
        exchange(&from_task(c, &near, address, PORT)?, &there, LARGEST)?;
    }
    for address in c.lab.nodes().iter().flat_map(|node| c.lab.addresses(node)) {
        exchange(&Door::outside(c, address, PUBLISHED), &there, LARGEST)?;
    }
    let (entrances, outside) = (c.lab.addresses(&c.lab.node("m1")?), c.lab.member("client")?);
    let client = netns_path(&c.lab.name().netns("client"));
    for (entrance, outside) in entrances.into_iter().zip(c.lab.addresses(&outside)) {
        // The client forbids fragmenting such a packet, until an ICMP error tells it the path MTU.
        exchange(&Door::outside(c, entrance, PUBLISHED), &there, BETWEEN)?;
        exchange(&from_task(c, &near, outside, PORT)?, &client, LARGEST)?;
    }
    c.on("client", &["sh", "-c", "ip route flush cache && ip -6 route flush cache"])?.ok().map(drop)
}

/// The underlay has an MTU of 1,280, which is also the least that IPv6 allows a task.
fn ipv6_keeps_its_mtu_over_a_narrow_underlay(c: &Cluster) -> Result<()> {
    for encrypted in [true, false] {
        let tasks = on_each(c, &format!("--ipv6 --opt encrypted={encrypted}"))?;
        let (from, to, _) = connected(c, &tasks, "m1", "w1")?;
        let mtu = c.task_sh(&from.id, "cat /sys/class/net/eth0/mtu")?;
        ensure!(mtu == "1280", "the task has an MTU of {mtu}");
        let address6 = to.addresses6.get("app").context("a task without an IPv6 address")?;
        // The IPv6 and ICMPv6 headers take 48 bytes.
        let ping = format!("ping -c1 -W1 -M do -s {} {address6}", 1280 - 48);
        eventually("a packet of full size to pass", SOON, || c.task_sh(&from.id, &ping))?;
        for address in to.addresses_on("app")? {
            let url = format!("http://{}/?size=2MB", SocketAddr::new(address, 80));
            let length = c.task_sh(&from.id, &format!("curl -s --max-time 15 '{url}' | wc -c"))?;
            ensure!(length.parse::<u64>()? >= 2_000_000, "{length} bytes came from {address}");
        }
        c.empty()?;
    }
    Ok(())
}
