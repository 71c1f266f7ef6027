//! Routed addresses behind a BGP router. m1 and w1 run BIRD, and w2 runs FRR.

use std::{
    collections::BTreeSet,
    io::{ErrorKind, Read, Write},
    net::{IpAddr, Ipv4Addr, Shutdown, SocketAddr, TcpStream, UdpSocket},
    os::fd::AsRawFd,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;
use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrStorage, setsockopt, socket, sockopt::TcpRepair,
};
use serde_json::Value;

use super::{
    bgp::{self, POOL, ROUTED, wait_hops},
    half_faults::{Repair, on_switch, sh},
    wait_service,
};
use crate::{
    cases::{
        availability::pause,
        doctor, group,
        shutdown::shut_down,
        stalls::disk::{Frozen, LoopDisk},
        withdrawal::without_rounds,
    },
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    dialer::{Connection, Dialer},
    load::{Load, RATE},
};

group!("bgp": the_address_is_served_and_stays_out_of_arp, a_drain_fails_no_request,
    too_big_reaches_the_backend_by_any_node, half_dead_nodes_withdraw_or_are_named,
    connections_outlive_a_crash, connections_move_between_nodes, policy_and_flows_know_the_address,
    the_last_node_with_a_session_outlasts_its_drain, a_node_with_a_closed_link_yields,
    a_node_with_a_stalled_disk_follows_an_update,
    a_labelled_node_needs_no_session, a_flow_that_has_left_a_silent_backend_does_not_return,
    connections_move_between_nodes_that_choose_differently,
    a_moved_connection_is_not_taken_for_an_earlier_one_from_its_port,
    connections_move_to_a_scanned_node_whose_round_is_stalled);

const ALL: &[&str] = &["m1", "w1", "w2"];
const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 1);

pub(super) fn meshctl(c: &Cluster, line: &str) -> Result<String> {
    c.meshctl("m1", line)?.ok()
}

fn start_web(c: &Cluster, options: &str) -> Result<()> {
    meshctl(c, &format!("swarm update --address-pool {POOL}"))?;
    bgp::start_router(c)?;
    bgp::start_bird(c, "m1")?;
    bgp::start_bird(c, "w1")?;
    bgp::start_frr(c, "w2")?;
    wait_hops(c, &[])?;

    let ports = format!("-p 80:80 -p 7:7 --address {ADDRESS},{}", ROUTED[1]);
    c.service(&format!("--name web --stop-grace-period 5s {ports} {options}"), WHOAMI)?;
    wait_hops(c, ALL)
}

fn connect(c: &Cluster, count: usize) -> Result<Vec<Connection>> {
    let mut open = Vec::new();
    for address in ROUTED {
        open.extend(Dialer::outside(c, address, 7).connect_many(count)?);
    }
    Ok(open)
}

pub(super) fn wait_status(c: &Cluster, words: &str) -> Result<()> {
    eventually(&format!("status to say `{words}`"), SOON, || {
        let status = meshctl(c, "status")?;
        let unwrapped = Vec::from_iter(status.split_whitespace()).join(" ");
        ensure!(unwrapped.contains(words), "{status}");
        Ok(())
    })
}

fn the_address_is_served_and_stays_out_of_arp(c: &Cluster) -> Result<()> {
    start_web(c, "--replicas 1")?;
    ensure!(connect(c, 20)?.iter().all(|open| open.preserves_source), "a source has changed");
    for address in ROUTED {
        wait_service(&Dialer::on(c, "w1", address, 7), "web")?;
    }

    wait_status(c, "Addresses 2 of 2")?;
    let trace = meshctl(c, &format!("trace w1 {ADDRESS}:7"))?;
    ensure!(trace.contains("web.1"), "{trace}");
    let (rows, _) = doctor::doctor(c, "m1", "service web")?;
    doctor::check_rows(&rows, &[("port ok", "at 198.18.0.1")])?;
    c.meshctl("m1", "service update --detach --lb round-robin web")?.refused(&["maglev"])?;

    let on_link = Repair(c, "router", format!("ip route del {ADDRESS} dev underlay proto boot"));
    sh(c, "router", &format!("ip route add {ADDRESS} dev underlay"))?;
    ensure!(Dialer::outside(c, ADDRESS, 7).connect().is_err(), "a node has answered ARP");
    drop(on_link);

    sh(c, "w1", "for v in 4 6; do ip -$v route flush table all proto 109 dev lo; done")?;
    eventually("w1 to repair its routes", SOON, || {
        let routes = sh(c, "w1", "ip route show table all proto 109 dev lo")?;
        ensure!(routes.lines().count() == 4, "{routes}");
        Ok(())
    })?;

    meshctl(c, "service rm web")?;
    eventually("nothing to be left", SOON, || {
        let left = sh(c, "w1", "ip route show table all proto 109 dev lo; nft list tables arp")?;
        ensure!(left.trim().is_empty(), "{left}");
        Ok(())
    })
}

fn a_drain_fails_no_request(c: &Cluster) -> Result<()> {
    start_web(c, "--mode global")?;
    let mut open = connect(c, 45)?;
    open.retain(|connection| connection.node == "m1");
    let load = Load::through(c, &[ADDRESS], 80, RATE)?;

    for (drained, other) in [("w1", "w2"), ("w2", "w1")] {
        meshctl(c, &format!("node update --availability drain {drained}"))?;
        let hops = bgp::next_hops(c, ADDRESS.into())?;
        wait_hops(c, &["m1", other])?;
        open.iter().try_for_each(Connection::echo)?;

        meshctl(c, &format!("node update --availability active {drained}"))?;
        ensure!(!hops.contains(drained), "the drain returned before the withdrawal");
        c.wait_running("web", 3)?;
        wait_hops(c, ALL)?;
    }

    let report = load.stop()?;
    println!("    {report}");
    report.none_failed()?;
    open.iter().try_for_each(Connection::echo)
}

/// The connections enter by w1, and the router's errors by w2.
fn too_big_reaches_the_backend_by_any_node(c: &Cluster) -> Result<()> {
    start_web(c, "--constraint node.hostname==m1")?;

    let script = |verb: &str| {
        format!(
            "steer() {{
                ip $1 route {verb} $2 via ${{3}}21 table 7
                ip $1 rule {verb} iif client table 7
                ip $1 route {verb} $2 via ${{3}}22 metric 1
                ip $1 route {verb} $4 dev client mtu lock 1280
            }}
            steer -4 {ADDRESS} 192.0.2. 198.51.100.7
            steer -6 {} 2001:db8:1:: 2001:db8:2::7",
            ROUTED[1]
        )
    };
    let _steered = Repair(c, "router", script("del"));
    sh(c, "router", &script("add"))?;

    for connection in connect(c, 1)? {
        connection.send(&[b'x'; 8000])?;
        connection.receives(&[b'x'; 8000], Duration::from_secs(5))?;
    }
    ensure!(c.counter("m1", "icmp_relayed")? >= 2, "no error was needed");
    Ok(())
}

fn half_dead_nodes_withdraw_or_are_named(c: &Cluster) -> Result<()> {
    start_web(c, "--constraint node.hostname==w2")?;

    let no_backend = on_switch(c, "ip saddr 192.0.2.21 ip daddr 192.0.2.22 ip protocol udp drop")?;
    wait_hops(c, &["m1", "w2"])?;
    connect(c, 10)?;
    wait_status(c, "does not announce routed address")?;
    drop(no_backend);
    wait_hops(c, ALL)?;

    let no_manager = on_switch(c, "ip saddr 192.0.2.11 ip daddr 192.0.2.21 ip protocol tcp drop")?;
    wait_hops(c, &["m1", "w2"])?;
    drop(no_manager);
    wait_hops(c, ALL)?;
    c.wait_node("m1", "w1", "Ready")?;

    let load = Load::through(c, &[ADDRESS], 80, RATE)?;
    c.lab.end_daemon("w1", DaemonSignal::Kill)?;
    let named = wait_status(c, "w1 still has routed address");
    c.lab.start("w1")?;
    named?;
    c.wait_node("m1", "w1", "Ready")?;

    shut_down(c, "w1")?;
    c.lab.crash("w1")?;

    // Without a quorum, w2 keeps its routes, and w1 returns by itself.
    c.lab.end_daemon("m1", DaemonSignal::Kill)?;
    c.lab.start("w1")?;
    bgp::start_bird(c, "w1")?;
    let returned = wait_hops(c, ALL);
    let report = load.stop()?;

    c.lab.start("m1")?;
    ALL.iter().try_for_each(|node| c.wait_node("m1", node, "Ready"))?;
    returned.and(report.none_failed())
}

/// The service is scaled first, so that the hash no longer finds many connections' backends.
fn connections_outlive_a_crash(c: &Cluster) -> Result<()> {
    start_web(c, "--replicas 3")?;
    let mut open = connect(c, 60)?;
    open.retain(|connection| connection.node != "w2");
    c.scale("web", 6)?;

    // These requests are acknowledged before the crash and answered after it, so their clients send
    // nothing that shows the replies a new way.
    let tasks = c.api("GET", "/tasks")?;
    let running = list(&tasks).iter().filter(|task| task["Status"]["State"] == "running");
    let pids = running.map(|task| task["Status"]["ContainerStatus"]["PID"].to_string());
    let pids = Vec::from_iter(pids).join(" ");

    let frozen = Repair(c, "w1", format!("kill -CONT {pids}"));
    sh(c, "w1", &format!("kill -STOP {pids}"))?;
    open.iter().step_by(2).try_for_each(|connection| connection.send(b"late"))?;
    pause();

    c.lab.crash("w2")?;
    drop(frozen);
    wait_hops(c, &["m1", "w1"])?;
    open.iter().step_by(2).try_for_each(|connection| connection.receives(b"late", SOON))?;
    open.iter().try_for_each(Connection::echo)?;

    c.lab.start("w2")?;
    bgp::start_frr(c, "w2")?;
    wait_hops(c, ALL)?;
    open.iter().try_for_each(Connection::echo)?;

    println!("    {} connections outlived the crash and the return", open.len());
    Ok(())
}

/// It routes by hand, so that it also runs in the virtual machine for IPVS, which has no BIRD.
pub(in crate::cases) fn connections_move_between_nodes(c: &Cluster) -> Result<()> {
    meshctl(c, &format!("swarm update --address-pool {POOL}"))?;
    c.service(&format!("--name web --replicas 3 -p 7:7 --address {ADDRESS}"), WHOAMI)?;

    let dialer = Dialer::outside(c, ADDRESS, 7);
    let _routed = Repair(c, "router", format!("ip route del {ADDRESS} proto boot"));
    let mut open: Vec<Connection> = Vec::new();

    for node in ALL {
        let hop = c.lab.node(node)?.address;
        sh(c, "router", &format!("ip route replace {ADDRESS} via {hop}"))?;

        let added = eventually(&format!("all tasks to answer through {node}"), SOON, || {
            let added = dialer.connect_many(20)?;
            let tasks = BTreeSet::from_iter(added.iter().map(|open| open.task.clone()));
            ensure!(tasks.len() == 3, "only {tasks:?} answer");
            Ok(added)
        })?;
        open.extend(added);
        open.iter().try_for_each(Connection::echo)?;
    }

    ensure!(open.iter().all(|open| open.preserves_source), "a source has changed");
    Ok(())
}

/// m1 and w1 each prefer their own two tasks, and w2 chooses among all four. So a moved connection
/// reaches a wrong task on its new node, on a third node, or beside its own task.
fn connections_move_between_nodes_that_choose_differently(c: &Cluster) -> Result<()> {
    let placement = "--replicas 4 --constraint node.hostname!=w2 --lb-prefer node";
    let policy = "--allow-from 198.51.100.7:7,[2001:db8:2::7]:7 --allow-to 198.51.100.7:9";
    start_web(c, &format!("{placement} {policy}"))?;

    let [v4, v6] = ROUTED;
    let undo = format!("ip route del {v4} proto boot; ip route del {v6} proto boot metric 1");
    let _routed = Repair(c, "router", undo);
    let route_via = |host: u8| {
        sh(c, "router", &format!("ip route replace {v4} via 192.0.2.{host}"))?;
        sh(c, "router", &format!("ip route replace {v6} via 2001:db8:1::{host} metric 1"))
    };

    for hosts in [[11, 22, 21], [21, 11, 22], [22, 21, 11]] {
        route_via(hosts[0])?;
        let open = connect(c, 8)?;

        for host in hosts.into_iter().skip(1) {
            route_via(host)?;
            open.iter().try_for_each(|connection| connection.send(b"moved"))?;
            open.iter().try_for_each(|connection| connection.receives(b"moved", SOON))?;
        }
    }
    ensure!(c.counter("m1", "reset_withheld")? > 0, "every connection had been copied");

    for host in [11, 22] {
        route_via(host)?;
        for address in ROUTED {
            c.lab.inside("client", || unknown_connection_is_reset(address))?;
        }
    }
    Ok(())
}

/// Each probe of the scan leads to a search of its own, and there are more than can run at a time.
/// If the searches waited for the round, none would be free when the connections send afterwards.
fn connections_move_to_a_scanned_node_whose_round_is_stalled(c: &Cluster) -> Result<()> {
    const PROBES: usize = 60;
    const PROBE_INTERVAL: Duration = Duration::from_millis(120);

    start_web(c, "--replicas 4 --constraint node.hostname!=w2 --lb-prefer node")?;
    let _routed = Repair(c, "router", format!("ip route del {ADDRESS} proto boot"));
    let route_via = |hop: &str| sh(c, "router", &format!("ip route replace {ADDRESS} via {hop}"));

    let scan = || {
        thread::scope(|scope| {
            let probe = || c.lab.inside("client", || unknown_connection_is_reset(ADDRESS.into()));

            let mut probes = Vec::new();
            for _ in 0..PROBES {
                probes.push(scope.spawn(probe));
                thread::sleep(PROBE_INTERVAL);
            }
            probes.into_iter().try_for_each(|it| it.join().ok().context("a probe panicked")?)
        })
    };

    without_rounds(c, "w2", || {
        route_via("192.0.2.11")?;
        let open = Dialer::outside(c, ADDRESS, 7).connect_many(16)?;

        route_via("192.0.2.22")?;
        let scanned = scan();

        open.iter().try_for_each(|connection| connection.send(b"moved"))?;
        open.iter().try_for_each(|connection| connection.receives(b"moved", SOON))?;
        scanned
    })
}

/// The earlier connections end at m1's task, in each way. The later ones have w1's task.
fn a_moved_connection_is_not_taken_for_an_earlier_one_from_its_port(c: &Cluster) -> Result<()> {
    start_web(c, "--mode global --constraint node.hostname!=w2 --lb-prefer node")?;
    let _routed = Repair(c, "router", format!("ip route del {ADDRESS} proto boot"));
    let route_via = |hop: &str| sh(c, "router", &format!("ip route replace {ADDRESS} via {hop}"));

    let open = |port: u16| Dialer::outside(c, ADDRESS, 80).open_from(any_address(port));
    let endings: [(&str, Ending); 2] =
        [("the server closes", request_and_close), ("the client aborts", request_and_abort)];

    for (port, (ending, end)) in (20_000..).zip(endings) {
        route_via("192.0.2.11")?;
        end(open(port)?)?;
        let ended_at = Instant::now();

        route_via("192.0.2.21")?;
        let later = eventually("the port to be free", SOON, || open(port))?;

        // The nodes take the segments of the first 2 s for stragglers.
        while ended_at.elapsed() < Duration::from_millis(2100) {
            pause();
        }

        route_via("192.0.2.11")?;
        request_and_close(later).with_context(|| format!("after {ending}"))?;
    }
    Ok(())
}

type Ending = fn(TcpStream) -> Result<()>;

fn any_address(port: u16) -> SocketAddr {
    SocketAddr::from((Ipv4Addr::UNSPECIFIED, port))
}

/// The server closes first, so it keeps a socket in TIME-WAIT.
fn request_and_close(mut stream: TcpStream) -> Result<()> {
    stream.set_read_timeout(Some(SOON))?;
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\nConnection: close\r\n\r\n")?;

    let mut response = String::new();
    stream.read_to_string(&mut response)?;
    ensure!(response.starts_with("HTTP/1.1 200"), "{response}");

    Ok(stream.shutdown(Shutdown::Write)?)
}

/// A dialer's socket sends a reset when it is dropped.
fn request_and_abort(mut stream: TcpStream) -> Result<()> {
    stream.write_all(b"GET / HTTP/1.1\r\nHost: web\r\n\r\n")?;
    Ok(stream.read_exact(&mut [0])?)
}

/// The connection sends one segment, and never repeats it, as for a keepalive.
fn unknown_connection_is_reset(address: IpAddr) -> Result<()> {
    let family = if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 };
    let stream = TcpStream::from(socket(family, SockType::Stream, SockFlag::SOCK_CLOEXEC, None)?);
    let called = SockaddrStorage::from(SocketAddr::new(address, 7));

    // In repair mode a socket connects without a handshake. It sends a probe when it leaves it.
    setsockopt(&stream, TcpRepair, &1)?;
    nix::sys::socket::connect(stream.as_raw_fd(), &called)?;
    setsockopt(&stream, TcpRepair, &0)?;

    stream.set_read_timeout(Some(SOON))?;
    let read = stream.peek(&mut [0]).map_err(|error| error.kind());
    ensure!(read == Err(ErrorKind::ConnectionReset), "{address} has answered with {read:?}");
    Ok(())
}

/// The router moves flows among the sound nodes whenever another node's route comes or goes.
fn a_flow_that_has_left_a_silent_backend_does_not_return(c: &Cluster) -> Result<()> {
    start_web(c, "-p 7:7/udp --mode global --constraint node.hostname!=w1")?;
    let _routed = Repair(c, "router", format!("ip route del {ADDRESS} proto boot"));
    let route_via = |hop: &str| sh(c, "router", &format!("ip route replace {ADDRESS} via {hop}"));

    route_via("192.0.2.21")?;
    let mut flows = Vec::new();
    eventually("flows to the backend on w2", SOON, || {
        for is_established in [false, true].repeat(5) {
            let flow = Dialer::outside(c, ADDRESS, 7).udp()?;
            if is_established {
                answering_node(&flow)?;
            }

            if answering_node(&flow)? == "w2" {
                flows.push(flow);
            }
        }
        ensure!(flows.len() >= 10, "there are {}", flows.len());
        Ok(())
    })?;

    // The flows that are in use must not wait behind those that have ended.
    c.lab.inside("client", || (0..ENDED_FLOWS).try_for_each(exchange_once))?;

    let silent = on_switch(c, "ip saddr 192.0.2.22 ip daddr != 192.0.2.1 ip protocol udp drop")?;
    route_via("192.0.2.11")?;

    // The other flows wait for w2 here too, since m1 has happened to copy them.
    let moved = eventually("m1 to take flows", SOON, || {
        let is_moved = |flow: &&UdpSocket| answering_node(flow).is_ok_and(|node| node == "m1");
        let moved = Vec::from_iter(flows.iter().rev().take(10).filter(is_moved));
        ensure!(!moved.is_empty(), "none is answered");
        Ok(moved)
    })?;

    route_via("192.0.2.21")?;
    // All flows send at once. One that waited for another's answer would not be in use.
    let have_new_backend = || {
        thread::scope(|scope| {
            let queries = moved.iter().map(|flow| scope.spawn(|| answering_node(flow)));

            for query in Vec::from_iter(queries) {
                let node = query.join().expect("a query does not panic")?;
                ensure!(node == "m1", "{node} answers");
            }
            Ok(())
        })
    };
    eventually("the flows to keep their new backend", Duration::from_secs(5), have_new_backend)?;

    // A flow counts as in use at its former backend for 5 s.
    drop(silent);
    wait_hops(c, ALL)?;
    let repaired_at = Instant::now();
    while repaired_at.elapsed() < Duration::from_secs(7) {
        have_new_backend()?;
        pause();
    }

    route_via("192.0.2.22")?;
    have_new_backend()
}

/// As many as a name server with 200 queries a second leaves in the tables.
const ENDED_FLOWS: u16 = 30_000;

/// The source ports are below the ephemeral ones.
fn exchange_once(index: u16) -> Result<()> {
    let flow = UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 2000 + index))?;
    flow.connect((ADDRESS, 7))?;
    flow.set_read_timeout(Some(SOON))?;
    answering_node(&flow).map(drop)
}

fn answering_node(flow: &UdpSocket) -> Result<String> {
    let mut buffer = [0; 4096];
    flow.send(b"?")?;
    let length = flow.recv(&mut buffer)?;

    let answer: Value = serde_json::from_slice(&buffer[..length])?;
    Ok(answer["node"].as_str().unwrap_or_default().to_owned())
}

fn policy_and_flows_know_the_address(c: &Cluster) -> Result<()> {
    let clients = ["198.51.100.7", "2001:db8:2::7"];
    start_web(c, "--allow-from 198.51.100.7:7,[2001:db8:2::7]:7")?;
    connect(c, 10)?;

    for (client, address) in clients.into_iter().zip(ROUTED) {
        for (port, verdict) in [(7, "allowed"), (80, "denied")] {
            let called = SocketAddr::new(address, port);
            let shown = c.meshctl("m1", &format!("policy check {client} {called}"))?.stdout;
            ensure!(shown.starts_with(verdict), "{shown}");
        }

        let denied = SocketAddr::new(address, 80);
        let dial = || Ok(TcpStream::connect_timeout(&denied, Duration::from_secs(1)).is_ok());
        ensure!(!c.lab.inside("client", dial)?, "{denied} answers");

        eventually(&format!("the flows of {client}"), SOON, || {
            let flows = meshctl(c, "flows web")?;
            let words = Vec::from_iter(flows.split_whitespace()).join(" ");

            // The columns are the connections, and those that were refused and denied.
            ensure!(words.contains(&format!("{client} web 7/tcp 10 0 0 ")), "{flows}");
            ensure!(words.contains(&format!("{client} web 80/tcp 1 0 1 ")), "{flows}");
            Ok(())
        })?;
    }
    Ok(())
}

fn the_last_node_with_a_session_outlasts_its_drain(c: &Cluster) -> Result<()> {
    start_web(c, "--constraint node.hostname==m1")?;
    bgp::stop_bird(c, "m1")?;
    bgp::stop_bird(c, "w1")?;
    wait_status(c, "it has no BGP session")?;
    wait_status(c, "198.18.0.1 web on w2")?;

    let check = || -> Result<()> {
        let warnings = c.meshctl("m1", "node update --availability drain w2")?.stderr;
        ensure!(warnings.contains("w2 still has routed"), "the drain does not warn: {warnings}");
        connect(c, 5)?;

        let flap = on_switch(c, "udp dport 3784 drop")?;
        wait_hops(c, &[])?;
        pause();
        drop(flap);
        wait_hops(c, &["w2"])?;

        let load = Load::through(c, &[ADDRESS], 80, RATE)?;
        bgp::start_bird(c, "w1")?;
        wait_hops(c, &["w1"])?;
        load.stop()?.none_failed()
    };
    let checked = check();

    meshctl(c, "node update --availability active w2")?;
    checked
}

fn a_node_with_a_closed_link_yields(c: &Cluster) -> Result<()> {
    start_web(c, "--constraint node.hostname==m1")?;
    c.lab.restart_daemon_with("w1", &["--publish-on=eth0,198.18.0.0/28,2001:db8:18::/124"])?;

    let check = || -> Result<()> {
        let undo = "ip route replace default via 192.0.2.1; ip link del closed";
        let rerouted = Repair(c, "w1", undo.to_owned());
        let script = "ip link add closed up type veth peer name far
            ip link set far up
            ip address add 198.19.0.2/24 dev closed
            ip route replace default via 198.19.0.1";
        sh(c, "w1", script)?;

        wait_status(c, "closes the link to its router")?;
        let hops = bgp::next_hops(c, ADDRESS.into())?;
        ensure!(!hops.contains("w1"), "{ADDRESS} goes through {hops:?}");
        connect(c, 10)?;

        drop(rerouted);
        wait_hops(c, ALL)
    };
    let checked = check();

    c.lab.restart_daemon_with("w1", &["--publish-on=all"])?;
    checked
}

fn a_node_with_a_stalled_disk_follows_an_update(c: &Cluster) -> Result<()> {
    let disk = LoopDisk::mount(c, "w1")?;

    let check = || -> Result<()> {
        start_web(c, "--constraint node.hostname==m1 --update-monitor 1s")?;
        let _frozen = Frozen::freeze(c, "w1")?;

        meshctl(c, "service update --force web")?;
        wait_hops(c, ALL)?;
        connect(c, 20)?;

        meshctl(c, "service rm web")?;
        wait_hops(c, &[])
    };
    let checked = check();

    disk.move_back(c, "w1")?;
    checked
}

fn a_labelled_node_needs_no_session(c: &Cluster) -> Result<()> {
    start_web(c, "--constraint node.hostname==m1")?;
    bgp::stop_bird(c, "w1")?;
    wait_status(c, "it has no BGP session")?;
    c.meshctl("m1", "node update --label-add mesh.bgp=no w1")?.refused(&["true or false"])?;
    meshctl(c, "node update --label-add mesh.bgp=false w1")?;

    let check = || -> Result<()> {
        wait_status(c, "198.18.0.1 web on m1, w1, w2")?;
        eventually("the warning to end", SOON, || {
            let status = meshctl(c, "status")?;
            ensure!(!status.contains("BGP"), "{status}");
            Ok(())
        })?;

        bgp::stop_bird(c, "m1")?;
        wait_status(c, "198.18.0.1 web on w1, w2")?;
        let warnings = c.meshctl("m1", "node update --availability drain w2")?.stderr;
        ensure!(warnings.contains("w2 still has routed"), "w2 has yielded: {warnings}");
        connect(c, 5)?;

        let _routed = Repair(c, "router", format!("ip route del {ADDRESS} proto boot"));
        sh(c, "router", &format!("ip route add {ADDRESS} via 192.0.2.21"))?;
        let warnings = c.meshctl("m1", "node update --availability drain w1")?.stderr;
        ensure!(warnings.contains("w1 still has routed"), "w1 has yielded: {warnings}");
        ensure!(warnings.contains("may still send it"), "the drain does not warn: {warnings}");
        connect(c, 5).map(drop)
    };
    let checked = check();

    meshctl(c, "node update --availability active --label-rm mesh.bgp w1")?;
    meshctl(c, "node update --availability active w2")?;
    checked
}
