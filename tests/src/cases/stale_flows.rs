//! UDP peers with fixed ports keep their flows' entries alive. They must still follow each change.
//!
//! The cases open the sockets of tasks and containers themselves, to control who sends first.

use std::{
    io::{ErrorKind, Read as _, Write as _},
    net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream, UdpSocket},
    path::{Path, PathBuf},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, Lab, host::netns_path};

use super::{containers::push, group, ipv6::start, restart::netns};
use crate::cluster::{Cluster, SOON, eventually};

group!("stale_flows": a_peer_follows_an_ingress_port, a_peer_follows_a_host_port,
    two_replicas_talk_to_one_peer, a_peer_follows_a_container_that_ended_without_its_daemon,
    a_peer_of_an_ended_host_program_reaches_the_port, a_client_follows_a_port_to_another_service,
    a_restarted_container_reaches_its_nodes_port, a_restarted_container_reaches_a_vip,
    a_reused_address_inherits_no_connection, a_flow_from_a_firewall_reload_recovers,
    such_a_flow_recovers_without_a_daemon, a_connection_outlasts_a_firewall_reload,
    a_late_segment_does_not_leave_untranslated);

const NODE: &str = "w1";
const IDLE: &str = "sleep 86400";
pub(super) const FLUSH: &str = "nft flush ruleset";
/// Conntrack starts anew between the two commands, before mesh has prepared its entries.
const LOAD_A_COPY: &str = r#"saved=$(nft list ruleset); nft flush ruleset; nft "$saved""#;
/// The options of a container that always gets the same addresses.
const FIXED: &str = "--network own --ip 172.29.0.9 --ip6 fd00:29::9";

/// Opens a socket for both families.
fn bind(netns: &Path, port: u16) -> Result<UdpSocket> {
    let socket = Lab::inside_netns(netns, || Ok(UdpSocket::bind((Ipv6Addr::UNSPECIFIED, port))?))?;
    socket.set_read_timeout(Some(Duration::from_millis(100)))?;
    Ok(socket)
}

fn machine(c: &Cluster, name: &str) -> PathBuf {
    netns_path(&c.lab.name().netns(name))
}

/// A port of a machine, in each family.
fn port_of(c: &Cluster, machine: &str, port: u16) -> Result<Vec<SocketAddr>> {
    let addresses = c.lab.addresses(&c.lab.member(machine)?);
    Ok(addresses.into_iter().map(|address| SocketAddr::new(address, port)).collect())
}

/// Sends one datagram, and returns the source with which it arrives.
fn pass(from: &UdpSocket, address: SocketAddr, to: &UdpSocket) -> Result<SocketAddr> {
    let sent = format!("{:?}", Instant::now());
    from.send_to(sent.as_bytes(), address)?;

    let mut buffer = [0; 128];
    loop {
        let (length, source) = to.recv_from(&mut buffer)?;
        if &buffer[..length] == sent.as_bytes() {
            return Ok(SocketAddr::new(source.ip().to_canonical(), source.port()));
        }
    }
}

/// Waits until two requests in a row to each address are answered from that address.
fn converse(client: &UdpSocket, addresses: &[SocketAddr], server: &UdpSocket) -> Result<()> {
    addresses.iter().try_for_each(|&address| {
        eventually(&format!("answers from {address}"), SOON, || {
            for _ in 0..2 {
                let caller = pass(client, address, server)?;
                let source = pass(server, caller, client)?;
                ensure!(source == address, "the answer came from {source}");
            }
            Ok(())
        })
    })
}

fn sh(c: &Cluster, script: &str) -> Result<String> {
    c.on(NODE, &["sh", "-ec", script])?.ok()
}

/// Runs a case with the local network `own`, and removes what it leaves on the node.
fn with_bridge(c: &Cluster, case: impl FnOnce() -> Result<()>) -> Result<()> {
    push(c, "busybox")?;
    c.docker(NODE, "network create --subnet 172.29.0.0/24 --ipv6 --subnet fd00:29::/64 own")?
        .ok()?;
    let result = case();

    c.lab.start(NODE)?;
    c.on(NODE, &["nft", "delete table inet own"])?;
    c.docker(NODE, "rm -f one two")?;
    c.docker(NODE, "network rm own")?.ok().and(result)
}

/// Starts a container, or replaces it, and returns its namespace.
fn container(c: &Cluster, name: &str, options: &str) -> Result<PathBuf> {
    c.docker(NODE, &format!("rm -f {name}"))?;
    c.docker(NODE, &format!("run -d --name {name} {options} busybox {IDLE}"))?.ok()?;
    netns_of(c, name)
}

fn pid_of(c: &Cluster, name: &str) -> Result<String> {
    let pid = c.docker(NODE, &format!("inspect --format {{{{.State.Pid}}}} {name}"))?.ok()?;
    ensure!(pid != "0", "{name} does not run");
    Ok(pid)
}

fn netns_of(c: &Cluster, name: &str) -> Result<PathBuf> {
    Ok(format!("/proc/{}/ns/net", pid_of(c, name)?).into())
}

fn restart(c: &Cluster, name: &str) -> Result<PathBuf> {
    c.docker(NODE, &format!("restart -t 0 {name}"))?.ok()?;
    netns_of(c, name)
}

/// The owner of a published port sends first, and is then replaced.
fn check_peer_follows(
    c: &Cluster,
    port: u16,
    first: &Path,
    replace: impl FnOnce() -> Result<PathBuf>,
) -> Result<()> {
    let peer = bind(&machine(c, "client"), port)?;
    let outside = port_of(c, "client", port)?;
    converse(&bind(first, port)?, &outside, &peer)?;

    let successor = bind(&replace()?, port)?;
    converse(&peer, &port_of(c, NODE, port)?, &successor)?;
    for address in outside {
        let source = pass(&successor, address, &peer)?;
        ensure!(source.port() == port, "the successor sends from {source}");
    }
    Ok(())
}

fn check_peer_follows_a_task(c: &Cluster, port: u16, mode: &str) -> Result<()> {
    c.network("app")?;
    let options =
        format!("--network app -p published={port},target={port},protocol=udp,mode={mode}");
    let first = start(c, ("gossip", NODE), &options, IDLE)?;

    check_peer_follows(c, port, &netns(c, &first)?, || {
        c.meshctl("m1", "service update --detach --force gossip")?.ok()?;
        c.wait_replaced("gossip", 1, &[first.id.clone()].into(), 3 * SOON)?;
        netns(c, &c.wait_running("gossip", 1)?.remove(0))
    })
}

fn a_peer_follows_an_ingress_port(c: &Cluster) -> Result<()> {
    check_peer_follows_a_task(c, 8301, "ingress")
}

fn a_peer_follows_a_host_port(c: &Cluster) -> Result<()> {
    check_peer_follows_a_task(c, 8302, "host")
}

/// While the node has no replica, the peer's flow to it goes to another node's, and stays there.
fn two_replicas_talk_to_one_peer(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name gossip --network app -p 8310:8310/udp --replicas-max-per-node 1", IDLE)?;
    let far = c.wait_running("gossip", 1)?.remove(0);
    let empty_node = if far.node == NODE { "m1" } else { NODE };
    let far_socket = bind(&netns(c, &far)?, 8310)?;
    let peer = bind(&machine(c, "client"), 8310)?;
    let entrances = port_of(c, empty_node, 8310)?;
    converse(&peer, &entrances, &far_socket)?;

    c.meshctl("m1", "service update --detach --replicas 2 gossip")?.ok()?;
    let mut tasks = c.wait_running("gossip", 2)?;
    tasks.retain(|task| task.id != far.id);
    ensure!(tasks.len() == 1, "the first replica was replaced");

    let outside = port_of(c, "client", 8310)?;
    converse(&bind(&netns(c, &tasks[0])?, 8310)?, &outside, &peer)?;
    converse(&far_socket, &outside, &peer)?;
    converse(&peer, &entrances, &far_socket)
}

fn a_peer_follows_a_container_that_ended_without_its_daemon(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let first = container(c, "one", &format!("{FIXED} -p 8303:8303/udp"))?;
        check_peer_follows(c, 8303, &first, || {
            let pid = pid_of(c, "one")?;
            c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
            sh(c, &format!("kill -9 {pid}"))?;
            c.lab.start(NODE)?;
            container(c, "one", "--network own -p 8303:8303/udp")
        })
    })
}

fn a_peer_of_an_ended_host_program_reaches_the_port(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let peer = bind(&machine(c, "client"), 8304)?;
        let outside = &port_of(c, "client", 8304)?[..1];
        // A connected socket is no listener, so the port can still be published.
        let program = bind(&machine(c, NODE), 8304)?;
        program.connect(outside)?;
        let server = bind(&container(c, "one", "--network own -p 8304:8304/udp")?, 8304)?;
        converse(&program, outside, &peer)?;

        drop(program);
        converse(&peer, &port_of(c, NODE, 8304)?, &server)
    })
}

/// Both services have another port, so that their tasks can stay.
fn a_client_follows_a_port_to_another_service(c: &Cluster) -> Result<()> {
    start(c, ("shop", NODE), "-p 8305:9/udp -p 8315:9/udp", IDLE)?;
    start(c, ("blog", NODE), "-p 8325:9/udp", IDLE)?;
    let client = bind(&machine(c, "client"), 8305)?;
    let addresses = [port_of(c, "m1", 8305)?, port_of(c, NODE, 8305)?].concat();
    let reaches = |service: &str, target: u16| {
        let task = c.wait_running(service, 1)?.remove(0);
        converse(&client, &addresses, &bind(&netns(c, &task)?, target)?)
    };
    let update = |change: &str| c.meshctl("m1", &format!("service update {change}"))?.ok();
    reaches("shop", 9)?;

    update("--publish-rm 8305:9/udp --publish-add 8305:10/udp shop")?;
    reaches("shop", 10)?;

    update("--publish-rm 8305:10/udp shop")?;
    update("--publish-add 8305:10/udp blog")?;
    reaches("blog", 10)
}

fn a_restarted_container_reaches_its_nodes_port(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let server = bind(&container(c, "two", "--network own -p 8306:9/udp")?, 9)?;
        let addresses = port_of(c, NODE, 8306)?;
        converse(&bind(&container(c, "one", FIXED)?, 5000)?, &addresses, &server)?;
        converse(&bind(&restart(c, "one")?, 5000)?, &addresses, &server)
    })
}

fn a_restarted_container_reaches_a_vip(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        c.network_via("meshctl", "--attachable --subnet 10.77.0.0/24 app")?;
        let task = start(c, ("server", NODE), "--network app", IDLE)?;
        let server = bind(&netns(c, &task)?, 9)?;
        let with_port = |vip: IpAddr| SocketAddr::new(vip, 9);
        let vips = Vec::from_iter(c.vips("server", "app")?.into_iter().map(with_port));
        let first = container(c, "one", "--network app --ip 10.77.0.99")?;
        converse(&bind(&first, 5000)?, &vips, &server)?;

        converse(&bind(&restart(c, "one")?, 5000)?, &vips, &server)
    })
}

fn a_reused_address_inherits_no_connection(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let peer = bind(&machine(c, "client"), 8307)?;
        let outside = port_of(c, "client", 8307)?;
        let bystander = bind(&container(c, "two", "--network own")?, 5002)?;
        let first = container(c, "one", &format!("{FIXED} -p 8307:5000/udp"))?;
        converse(&bystander, &outside, &peer)?;
        converse(&peer, &port_of(c, NODE, 8307)?, &bind(&first, 5000)?)?;
        converse(&bind(&first, 5001)?, &outside, &peer)?;

        let heir = container(c, "one", FIXED)?;
        for address in port_of(c, NODE, 5001)? {
            let passed = pass(&peer, address, &bind(&heir, 5001)?);
            ensure!(passed.is_err(), "{address} leads to the new container");
        }
        converse(&bind(&heir, 5000)?, &outside, &peer)?;
        converse(&peer, &port_of(c, NODE, 5002)?, &bystander)
    })
}

fn a_flow_from_a_firewall_reload_recovers(c: &Cluster) -> Result<()> {
    send_in_a_reload(c, Repairer::Daemon)
}

fn such_a_flow_recovers_without_a_daemon(c: &Cluster) -> Result<()> {
    send_in_a_reload(c, Repairer::Resolver)
}

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Repairer {
    Daemon,
    Resolver,
}

fn send_in_a_reload(c: &Cluster, repairer: Repairer) -> Result<()> {
    with_bridge(c, || {
        let peer = bind(&machine(c, "client"), 8308)?;
        let outside = port_of(c, "client", 8308)?;
        let own = container(c, "one", FIXED)?;
        let older = bind(&own, 5003)?;
        converse(&older, &outside, &peer)?;

        // The stopped daemon holds the gap open, and the new rules keep the kernel tracking.
        let rules = "table inet own { chain in { type filter hook input priority 0; \
                     ct state established accept; }; }";
        c.lab.end_daemon(NODE, DaemonSignal::Kill)?;
        if repairer == Repairer::Daemon {
            c.on(NODE, &["kill", "-KILL", &super::restart::resolver_of(c, NODE)?])?.ok()?;
        }

        c.on(NODE, &["nft", &format!("flush ruleset; {rules}")])?.ok()?;
        let socket = bind(&own, 5004)?;
        for address in &outside {
            socket.send_to(b"?", address)?;
        }

        let without_daemon = match repairer {
            Repairer::Resolver => converse(&socket, &outside, &peer),
            Repairer::Daemon => Ok(()),
        };
        c.lab.start(NODE)?;
        without_daemon?;

        converse(&socket, &outside, &peer)?;
        converse(&peer, &port_of(c, NODE, 5003)?, &older)
    })
}

fn a_connection_outlasts_a_firewall_reload(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let own = container(c, "one", FIXED)?;
        let client = c.lab.addresses(&c.lab.member("client")?);

        for (reload, repairer) in [
            (FLUSH, Repairer::Resolver),
            (FLUSH, Repairer::Daemon),
            (LOAD_A_COPY, Repairer::Daemon),
        ] {
            check_connections_outlast_a_reload(c, &own, &client, NODE, reload, repairer)
                .with_context(|| format!("after `{reload}`"))?;
        }
        Ok(())
    })
}

/// Connects from the namespace `from` to the lab's client, through the NAT of `node`. Without a NAT
/// chain, the client's segments go to that host itself, which has no socket for them.
pub(super) fn check_connections_outlast_a_reload(
    c: &Cluster,
    from: &Path,
    to: &[IpAddr],
    node: &str,
    reload: &str,
    repairer: Repairer,
) -> Result<()> {
    let mut connections = connect_to_client(c, from, to, 8310)?;
    let mut downloads = connect_to_client(c, from, to, 8311)?;
    let mut uploads = connect_to_client(c, from, &to.repeat(160 / to.len()), 8312)?;

    // These acknowledgements are lost, as those are that the flush meets on their way.
    let lose = "table inet late { \
                chain in { type filter hook input priority 0; tcp dport 8311 drop; }; \
                chain out { type filter hook output priority 0; tcp sport 8312 drop; }; }";
    c.on("client", &["nft", lose])?.ok()?;
    for (near, far) in &mut downloads {
        far.write_all(&[0; 8000])?;
        near.read_exact(&mut [0; 8000])?;
    }

    // They are spread in time, so that some retransmit just when the table is back.
    for (near, far) in &mut uploads {
        near.write_all(&[0; 8000])?;
        far.read_exact(&mut [0; 8000])?;
        thread::sleep(Duration::from_millis(10));
    }
    connections.append(&mut downloads);

    c.lab.end_daemon(node, DaemonSignal::Kill)?;
    if repairer == Repairer::Daemon {
        c.on(node, &["kill", "-KILL", &super::restart::resolver_of(c, node)?])?.ok()?;
    }

    c.on(node, &["sh", "-ec", reload])?.ok()?;
    c.on("client", &["nft", "delete table inet late"])?.ok()?;
    for (_, far) in &mut connections {
        far.write_all(b"x")?;
    }

    if repairer == Repairer::Daemon {
        c.lab.start(node)?;
    }
    for (near, far) in &mut uploads {
        let sent = near.write_all(b"x").and_then(|()| far.read_exact(&mut [0]));
        ensure!(sent.is_ok(), "an upload on {far:?}: {sent:?}");
    }
    for (near, far) in &mut connections {
        let received = near.read_exact(&mut [0]);
        ensure!(received.is_ok(), "{received:?}, and the peer has {:?}", far.take_error()?);

        near.write_all(b"x")?;
        far.read_exact(&mut [0]).with_context(|| format!("read the answer on {far:?}"))?;
    }

    // With the tables, a peer learns of a connection that the host has forgotten.
    c.on(node, &["conntrack", "--flush"])?.ok()?;
    for (_, far) in &mut connections {
        far.write_all(b"x")?;

        let ended = far.read(&mut [0]).map_err(|error| error.kind());
        ensure!(ended == Err(ErrorKind::ConnectionReset), "the peer reads {ended:?}");
    }

    c.lab.start(node)?;
    c.wait_node("m1", node, "Ready")
}

/// Returns the near and the far end of a connection to each address.
fn connect_to_client(
    c: &Cluster,
    from: &Path,
    to: &[IpAddr],
    port: u16,
) -> Result<Vec<(TcpStream, TcpStream)>> {
    let listen = || Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, port))?);
    let listener = c.lab.inside("client", listen)?;

    let mut connections = Vec::new();
    for address in to.iter().map(|address| SocketAddr::new(*address, port)) {
        let near = Lab::inside_netns(from, || Ok(TcpStream::connect_timeout(&address, SOON)?))?;
        let (far, _) = listener.accept()?;

        near.set_read_timeout(Some(SOON))?;
        far.set_read_timeout(Some(SOON))?;
        connections.push((near, far));
    }
    Ok(connections)
}

/// A zone of their own hides the connection from its FINs, as if its entry had expired.
fn a_late_segment_does_not_leave_untranslated(c: &Cluster) -> Result<()> {
    with_bridge(c, || {
        let own = container(c, "one", FIXED)?;
        let late = "tcp dport 8309 tcp flags fin counter";
        let rules = format!(
            "table inet own {{ \
             chain sent {{ type filter hook prerouting priority raw; {late} ct zone set 9; }}; \
             chain left {{ type filter hook postrouting priority 200; {late}; }}; }}"
        );
        c.on(NODE, &["nft", &rules])?.ok()?;
        let count = |chain: &str| -> Result<u64> {
            let script = format!("nft list chain inet own {chain} | grep -o 'packets [0-9]*'");
            Ok(sh(c, &script)?.trim_start_matches("packets ").parse()?)
        };

        let listen = || Ok(TcpListener::bind((Ipv6Addr::UNSPECIFIED, 8309))?);
        let _listener = c.lab.inside("client", listen)?;
        for address in port_of(c, "client", 8309)? {
            Lab::inside_netns(&own, || Ok(TcpStream::connect_timeout(&address, SOON)?))?;
        }
        eventually("the FINs to be repeated", SOON, || {
            ensure!(count("sent")? >= 4, "too few");
            Ok(())
        })?;

        ensure!(count("left")? == 0, "a FIN left with the container's address");
        Ok(())
    })
}
