//! The routing mesh: published ports answer external clients on every node.

use std::{
    collections::BTreeSet,
    net::{SocketAddrV4, UdpSocket},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::topology::CLIENT;
use serde_json::Value;

use super::group;
use crate::{
    cluster::{Cluster, SOON, eventually, field, host_of},
    dialer::Dialer,
    wire::MARKER,
};

group!("mesh": the_task_sees_its_own_address_as_destination, a_taken_port_is_refused,
    a_removed_services_port_is_closed, a_wide_port_range_spares_outbound_connections;
    tunnel: every_node_answers_tcp, every_node_answers_udp, requests_are_spread_over_tasks,
    large_transfers_pass_both_ways, concurrent_requests_succeed, nodes_reach_published_ports,
    an_oversized_packet_gets_an_icmp_error, a_flow_outlives_the_daemons);

fn every_node_answers_tcp(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8080:80")?;
    for node in c.lab.nodes() {
        for address in [node.address, node.second_address()] {
            let url = format!("http://{address}:8080/");
            let answer =
                eventually(&format!("an answer from {url}"), SOON, || c.fetch("client", &url))?;
            let seen = field(&answer, "client")?;
            ensure!(host_of(&seen)? == CLIENT.to_string(), "through {url} it is {seen}");
        }
    }
    Ok(())
}

fn every_node_answers_udp(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8007:7/udp")?;
    for node in c.lab.nodes() {
        let answer = eventually(&format!("UDP through {}", node.name), SOON, || {
            Dialer::outside(c, node.address, 8007).request_udp()
        })?;
        let seen = field(&answer, "client")?;
        ensure!(host_of(&seen)? == CLIENT.to_string(), "through {} it is {seen}", node.name);
    }
    Ok(())
}

fn requests_are_spread_over_tasks(c: &Cluster) -> Result<()> {
    c.web("--replicas 5 --publish 8080:80")?;
    eventually("all five tasks to answer through m1", SOON, || {
        let mut tasks = BTreeSet::new();
        for _ in 0..60 {
            tasks.insert(field(&c.fetch("client", "http://192.0.2.11:8080/")?, "task")?);
        }
        ensure!(tasks.len() == 5, "{tasks:?}");
        Ok(())
    })
}

/// Whichever node the client connects to, the task must see its own address and the target port as
/// the destination, because of DNAT.
fn the_task_sees_its_own_address_as_destination(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8080:80")?;
    let answer = eventually("an answer", SOON, || c.fetch("client", "http://192.0.2.12:8080/"))?;
    let server = field(&answer, "server")?;
    ensure!(server.ends_with(":80"), "the task was called at {server}");
    ensure!(!server.starts_with("192.0.2."), "the task was called at {server}");
    Ok(())
}

fn large_transfers_pass_both_ways(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8080:80 --publish 8007:7")?;
    let tasks = c.wait_running("web", 1)?;
    let nodes = c.lab.nodes();
    // Connect through a node that does not run the task, so that both directions use the tunnel.
    let far = nodes.iter().find(|n| n.name != tasks[0].node).context("one node only")?;
    let script = format!("curl -s --max-time 20 'http://{}:8080/?size=20MB' | wc -c", far.address);
    let length =
        eventually("20 MB from the task", SOON, || c.on("client", &["sh", "-c", &script])?.ok())?;
    ensure!(length.parse::<u64>().is_ok_and(|n| n >= 20_000_000), "received {length} bytes");
    let script = format!(
        "exec 3<>/dev/tcp/{}/8007; read -r -u3 who; (yes {MARKER} | head -c 5000000 >&3) & \
         head -c 5000000 <&3 | wc -c",
        far.address
    );
    let length = c.on("client", &["timeout", "30", "bash", "-c", &script])?.ok()?;
    ensure!(length == "5000000", "{length} bytes came back");
    Ok(())
}

fn concurrent_requests_succeed(c: &Cluster) -> Result<()> {
    c.web("--replicas 5 --publish 8080:80")?;
    eventually("an answer", SOON, || c.fetch("client", "http://192.0.2.11:8080/"))?;
    let script = "for i in $(seq 200); do echo http://192.0.2.1$((i % 3 + 1)):8080/; done | \
        xargs -P 20 -n 1 curl -s -o /dev/null -w '%{http_code}\\n' --max-time 10 | sort | uniq -c";
    let codes = c.on("client", &["sh", "-c", script])?.ok()?;
    ensure!(codes.split_whitespace().eq(["200", "200"]), "200 requests gave {codes:?}");
    Ok(())
}

fn a_taken_port_is_refused(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8080:80")?;
    let create = "service create --name late --publish 8080:81 --runtime process -- sleep 60";
    c.meshctl("m2", create)?.refused(&["8080", "web"])?;
    // The same port number is still free for another protocol.
    c.service("--name other --publish 8080:7/udp", crate::cluster::WHOAMI)
}

fn a_removed_services_port_is_closed(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8080:80")?;
    eventually("an answer", SOON, || c.fetch("client", "http://192.0.2.11:8080/"))?;
    c.meshctl("m1", "service rm web")?.ok()?;
    eventually("every node to be closed", SOON, || {
        for node in c.lab.nodes() {
            let url = format!("http://{}:8080/", node.address);
            let result = c.on("client", &["curl", "-s", "--max-time", "1", &url])?;
            ensure!(result.status != 0, "{} still answers", node.name);
        }
        Ok(())
    })
}

fn nodes_reach_published_ports(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8080:80")?;
    eventually("m1 to reach it through w2", SOON, || c.fetch("m1", "http://192.0.2.22:8080/"))?;
    Ok(())
}

/// The client sends a packet that fills its link's MTU to a published port, but the tunnel to the
/// task's node has a smaller MTU. The client must not know the path MTU at first, and must learn it
/// from an ICMP "fragmentation needed" error.
fn an_oversized_packet_gets_an_icmp_error(c: &Cluster) -> Result<()> {
    c.web("--replicas 1 --publish 8080:80 --publish 8007:7/udp")?;
    let tasks = c.wait_running("web", 1)?;
    let nodes = c.lab.nodes();
    let far = nodes.iter().find(|n| n.name != tasks[0].node).context("one node only")?;
    let path_mtu = || c.on("client", &["ip", "route", "get", &far.address.to_string()])?.ok();
    c.on("client", &["ip", "route", "flush", "cache"])?.ok()?;
    let dialer = Dialer::outside(c, far.address, 8007);
    eventually("UDP through the far node", SOON, || dialer.request_udp())?;
    ensure!(!path_mtu()?.contains("mtu"), "the path's MTU is known before: {}", path_mtu()?);
    let before = c.counter(&far.name, "too_big_sent")?;
    c.lab.inside("client", || {
        let socket = UdpSocket::bind("0.0.0.0:0")?;
        socket.connect(SocketAddrV4::new(far.address, 8007))?;
        // The packet has 1500 bytes with its headers. Linux sets DF for path MTU discovery.
        Ok(socket.send(&[0; 1472])?)
    })?;
    eventually("the client to know the path's MTU", SOON, || {
        ensure!(path_mtu()?.contains(&format!("mtu {}", c.mtu())), "{}", path_mtu()?);
        Ok(())
    })?;
    let after = c.counter(&far.name, "too_big_sent")?;
    ensure!(after > before, "{} did not count the ICMP error", far.name);
    c.on("client", &["ip", "route", "flush", "cache"])?.ok().map(drop)
}

/// An open connection keeps working while the daemons on its path are killed and restarted.
fn a_flow_outlives_the_daemons(c: &Cluster) -> Result<()> {
    c.web("--replicas 2 --publish 8007:7")?;
    let script = "exec 3<>/dev/tcp/192.0.2.22/8007; read -r -t 3 -u3 who; \
        for i in $(seq 30); do echo line$i >&3; read -r -t 3 -u3 back || exit 1; \
        [ \"$back\" = line$i ] || exit 2; sleep 0.1; done; echo done";
    eventually("the port to answer", SOON, || {
        c.on("client", &["timeout", "1", "bash", "-c", "exec 3<>/dev/tcp/192.0.2.22/8007"])?.ok()
    })?;
    let workers = ["w1", "w2"];
    std::thread::scope(|scope| {
        let flow = scope.spawn(|| c.on("client", &["bash", "-c", script])?.ok());
        for worker in workers {
            c.lab.end_daemon(worker, mesh_lab::DaemonSignal::Kill)?;
        }
        for worker in workers {
            c.lab.start(worker)?;
        }
        let output = flow.join().map_err(|_| anyhow::anyhow!("the flow panicked"))??;
        ensure!(output == "done", "{output:?}");
        Ok(())
    })
}

/// A service publishes every port in the node's ephemeral range. The node must still stay connected
/// to its managers, and outbound requests from the node and its task must still get replies.
fn a_wide_port_range_spares_outbound_connections(c: &Cluster) -> Result<()> {
    const NODE: &str = "w1";
    let range = |setting: &str| {
        let setting = format!("net.ipv4.ip_local_port_range={setting}");
        c.on(NODE, &["sysctl", "-qw", &setting])?.ok().map(drop)
    };
    let before = c.on(NODE, &["sysctl", "-n", "net.ipv4.ip_local_port_range"])?.ok()?;
    c.web(&format!(
        "--replicas 1 --constraint node.hostname=={NODE} --publish 8080:80 \
         --publish 33000-35000:33000-35000 --publish 40001:7/udp"
    ))?;
    range("33000 35000")?;
    let result = connect_from_published_ports(c, NODE);
    range(&before)?;
    result
}

fn connect_from_published_ports(c: &Cluster, node: &str) -> Result<()> {
    // Restart the daemon, so that it reopens all its connections. Their source ports now come from
    // the published range.
    c.lab.end_daemon(node, mesh_lab::DaemonSignal::Stop)?;
    c.wait_disconnected("m1", node)?;
    c.lab.start(node)?;
    c.wait_node("m1", node, "Ready")?;
    let dig = "dig +short +time=2 +tries=1 -b 0.0.0.0#40001 www.example.test @198.51.100.7";
    let address = c.on(node, &dig.split(' ').collect::<Vec<_>>())?.ok()?;
    ensure!(address == CLIENT.to_string(), "www.example.test is at {address:?}");
    // Simulates the kernel choosing a published port as the source port.
    let choose = |port: &str| {
        let range = format!("net.ipv4.ip_local_port_range={port} {port}");
        c.on(node, &["sysctl", "-qw", &range])?.ok()
    };
    let url = format!("http://{CLIENT}/");
    let curl = ["curl", "-s", "--max-time", "5", &url];
    // mesh normally keeps the kernel from choosing published ports, through
    // `ip_local_reserved_ports`. But it leaves part of the ephemeral range unreserved for the host,
    // so use a published port in that part.
    choose("34902")?;
    let own = c.on(node, &curl)?;
    let from = [&curl[..4], &["--local-port", "34903", &url]].concat();
    for (port, result) in [("34902", own), ("34903", c.in_task("web.1", &from)?)] {
        let answer: Value = serde_json::from_str(&result.ok()?)?;
        let seen = field(&answer, "client")?;
        ensure!(seen.ends_with(port), "from port {port} it is seen as {seen}");
    }
    let answer = c.fetch("client", &format!("http://{}:8080/", c.lab.node(node)?.address))?;
    ensure!(host_of(&field(&answer, "client")?)? == CLIENT.to_string(), "{answer}");
    c.wait_node("m1", node, "Ready")
}
