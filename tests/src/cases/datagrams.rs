//! Datagrams that exceed the MTU of a link or a tunnel, over IPv4 and IPv6 and in both directions.
//! These cases need a lab with the nodes `m1` and `w1`.

use std::{
    net::{SocketAddr, UdpSocket},
    path::Path,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{Lab, host::netns_path};

use super::{
    encryption::{connected, tasks_on_each_node},
    group,
    ipv6::{from_task, start},
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, any_socket, eventually},
    dialer::{DATAGRAM_TIMEOUT, Dialer},
    wire::MARKER,
};

group!("datagrams": the_largest_datagrams_pass_on_every_path;
    long: ipv6_keeps_its_mtu_over_a_low_mtu_underlay);

/// The largest UDP payload over IPv4.
const LARGEST: usize = 65_507;
/// A payload size that fits the client's MTU over both IPv4 and IPv6, but exceeds every tunnel's
/// MTU.
const ABOVE_TUNNEL_MTU: usize = 1450;
/// The port on which the case itself listens.
const PORT: u16 = 9;
const PUBLISHED: u16 = 8009;

/// Sends a datagram to [`PORT`] in the namespace `server_netns`, and sends it back from there.
/// whoami cannot be used, since its answers are small.
fn exchange(dialer: &Dialer, server_netns: &Path, size: usize) -> Result<()> {
    // The datagram holds a sequence of numbers, which reveals a misplaced fragment.
    let pattern = (0..size).flat_map(|number| format!("{MARKER}{number}").into_bytes());
    let sent: Vec<u8> = pattern.take(size).collect();
    let own = SocketAddr::new(any_socket(dialer.to.ip()).ip(), PORT);
    // Each attempt has new sockets, and so cannot receive what an earlier attempt sent.
    eventually(&format!("{size} bytes to pass {dialer}"), SOON, || {
        let server = Lab::inside_netns(server_netns, || Ok(UdpSocket::bind(own)?))?;
        server.set_read_timeout(Some(DATAGRAM_TIMEOUT))?;
        let (client, mut buffer) = (dialer.udp()?, vec![0; LARGEST + 1]);
        client.send(&sent)?;
        let (length, from) = server.recv_from(&mut buffer).context("receive at the server")?;
        ensure!(buffer[..length] == sent[..], "the server received {length} wrong bytes");
        server.send_to(&sent, from)?;
        let length = client.recv(&mut buffer).context("receive at the client")?;
        ensure!(buffer[..length] == sent[..], "the client received {length} wrong bytes");
        Ok(())
    })
}

fn the_largest_datagrams_pass_on_every_path(c: &Cluster) -> Result<()> {
    c.network_via("meshctl", "--ipv6 app")?;
    // A task that does not listen on its published port takes five seconds to count as running. So
    // this task listens for a second, and then frees the port for the test's own socket.
    let script = format!("timeout 1 meshctl whoami --udp {PORT}; exec sleep 86400");
    let options = format!(
        "--name far --network app --constraint node.hostname==w1 -p {PUBLISHED}:{PORT}/udp"
    );
    c.service_args(&Vec::from_iter(options.split(' ')), &["sh", "-c", &script])?;
    let far = c.wait_running("far", 1)?.remove(0);
    let near = start(c, ("near", "m1"), "--network app", "sleep 86400")?;
    let server_netns = netns(c, &far)?;

    for address in far.addresses_on("app")?.into_iter().chain(c.vips("far", "app")?) {
        exchange(&from_task(c, &near, address, PORT)?, &server_netns, LARGEST)?;
    }
    for address in c.lab.nodes().iter().flat_map(|node| c.lab.addresses(node)) {
        exchange(&Dialer::outside(c, address, PUBLISHED), &server_netns, LARGEST)?;
    }
    let (link_addresses, outside) = (c.lab.addresses(&c.lab.node("m1")?), c.lab.member("client")?);
    let client = netns_path(&c.lab.name().netns("client"));
    for (node_address, outside) in link_addresses.into_iter().zip(c.lab.addresses(&outside)) {
        // This datagram fits the client's link but not the tunnel. The client sends it as
        // unfragmentable, so it passes only after an ICMP error has told the client the path MTU.
        exchange(&Dialer::outside(c, node_address, PUBLISHED), &server_netns, ABOVE_TUNNEL_MTU)?;
        exchange(&from_task(c, &near, outside, PORT)?, &client, LARGEST)?;
    }
    c.on("client", &["sh", "-c", "ip route flush cache && ip -6 route flush cache"])?.ok().map(drop)
}

/// The underlay's MTU is 1,280, so the tunnel's headers leave less than that for tasks. But 1,280
/// is IPv6's minimum. Tasks must therefore still get an MTU of 1,280, and packets of that size must
/// pass.
fn ipv6_keeps_its_mtu_over_a_low_mtu_underlay(c: &Cluster) -> Result<()> {
    for encrypted in [true, false] {
        let tasks = tasks_on_each_node(c, &format!("--ipv6 --opt encrypted={encrypted}"))?;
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
            ensure!(length.parse::<u64>()? >= 2_000_000, "received {length} bytes from {address}");
        }
        c.empty()?;
    }
    Ok(())
}
