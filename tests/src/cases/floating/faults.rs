//! Floating addresses move between the nodes of a cluster of m1, w1 and w2.

use std::{
    collections::BTreeSet,
    fs,
    net::{IpAddr, Ipv4Addr, SocketAddr, TcpListener},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_lab::DaemonSignal;

use super::{FIRST, FIRST6, holder, holders, nodes, set_pool};
use crate::{
    cases::{availability::pause, group, hooks::install_hook},
    cluster::{Cluster, SOON, WHOAMI, eventually, list},
    dialer::{Connection, Dialer},
    load::{Load, RATE},
};

group!("floating": a_restart_moves_nothing_and_a_drain_fails_no_request,
    connections_outlive_the_holder_without_a_quorum,
    a_returning_holder_keeps_connections_from_reused_ports);

/// Starts `web` on every node.
fn web(c: &Cluster, addresses: &str, algorithm: &str) -> Result<()> {
    set_pool(c)?;
    let ports = format!("-p 80:80 -p 7:7 --address {addresses} --lb {algorithm}");
    c.service(&format!("--name web --mode global --stop-grace-period 5s {ports}"), WHOAMI)?;
    for address in addresses.split(',') {
        let dialer = Dialer::outside(c, address.parse::<IpAddr>()?, 7);
        eventually("all tasks to answer", SOON, || {
            let tasks = BTreeSet::from_iter(dialer.answers(20)?);
            ensure!(tasks.len() == nodes(c).len(), "only {tasks:?} answer");
            Ok(())
        })?;
    }
    Ok(())
}

fn drain(c: &Cluster, node: &str, availability: &str) -> Result<()> {
    c.meshctl("m1", &format!("node update --availability {availability} {node}"))?.ok().map(drop)
}

fn a_restart_moves_nothing_and_a_drain_fails_no_request(c: &Cluster) -> Result<()> {
    let log = c.lab.places().state.join("address-hooks");
    for node in nodes(c) {
        let hook = c.lab.places().hooks_dir(&node).join("address.d/log");
        install_hook(&hook, &format!("echo {node} $* >>{}", log.display()))?;
    }
    web(c, &FIRST.to_string(), "maglev")?;
    let first = holder(c, FIRST)?;
    let load = Load::through(c, &[FIRST], 80, RATE)?;
    c.lab.end_daemon(&first, DaemonSignal::Kill)?;
    // The other nodes would have claimed a silent address by now.
    (0..3).for_each(|_| pause());
    c.lab.start(&first)?;
    c.wait_node("m1", &first, "Ready")?;
    ensure!(holder(c, FIRST)? == first, "the restart moved the address");
    drain(c, &first, "drain")?;
    let second = eventually("the address to move", SOON, || {
        Some(holder(c, FIRST)?).filter(|it| *it != first).context("it has not moved")
    });
    pause();
    let report = load.stop()?;
    drain(c, &first, "active")?;
    println!("    {report}");
    report.none_failed()?;
    let calls = fs::read_to_string(&log)?;
    let mut calls: Vec<&str> = calls.lines().collect();
    let mut wanted = [(&first, "acquire"), (&first, "release"), (&second?, "acquire")]
        .map(|(node, event)| format!("{node} {event} {FIRST} eth0"));
    calls.sort_unstable();
    wanted.sort();
    ensure!(calls == wanted, "{calls:?}");
    Ok(())
}

/// The only manager holds the addresses, and its plug is pulled. With round robin, no hash could
/// find a connection's backend again.
fn connections_outlive_the_holder_without_a_quorum(c: &Cluster) -> Result<()> {
    let (addresses, workers) = ([IpAddr::from(FIRST), FIRST6.into()], ["w1", "w2"]);
    // A drained node runs no task, so let a host program keep the addresses from the workers.
    let listeners = workers
        .map(|node| c.lab.inside(node, || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 9))?)));
    web(c, &format!("{FIRST},{FIRST6}"), "rr")?;
    c.meshctl("m1", "service update --detach --publish-add 9:7 web")?.ok()?;
    eventually("m1 to hold both addresses", SOON, || {
        ensure!(holder(c, FIRST)? == "m1" && holder(c, FIRST6)? == "m1", "a worker holds one");
        Ok(())
    })?;
    drop(listeners);
    let mut open: Vec<Connection> = Vec::new();
    for address in addresses {
        open.extend(Dialer::outside(c, address, 7).connect_many(30)?);
    }
    open.retain(|connection| connection.node != "m1");
    // These requests arrive and are acknowledged, but their replies are due only after the crash.
    // Their clients send nothing more, so the backends' nodes must be told of the new holder.
    let tasks = c.api("GET", "/tasks")?;
    let pids = list(&tasks).iter().filter(|task| task["Status"]["State"] == "running");
    let pids: Vec<_> = pids.map(|it| it["Status"]["ContainerStatus"]["PID"].to_string()).collect();
    let signal =
        |name: &str| c.on("w1", &["sh", "-c", &format!("kill -{name} {}", pids.join(" "))]);
    signal("STOP")?.ok()?;
    let (waiting, idle) = open.split_at(open.len() / 4);
    waiting.iter().try_for_each(|connection| connection.send(b"late"))?;
    pause();
    c.lab.set_link("m1", false)?;
    let begin = Instant::now();
    signal("CONT")?.ok()?;
    let survived = (|| {
        idle.iter().try_for_each(Connection::echo)?;
        println!("    {} connections went on after {:?}", idle.len(), begin.elapsed());
        waiting.iter().try_for_each(|it| it.receives(b"late", Duration::from_secs(5)))?;
        for address in addresses {
            Dialer::outside(c, address, 7).connect_many(4)?;
            let holders = holders(c, &workers.map(str::to_owned), address)?;
            ensure!(holders.len() == 1, "{holders:?} have {address}");
        }
        Ok(())
    })();
    c.lab.set_link("m1", true)?;
    workers.iter().try_for_each(|node| c.wait_node("m1", node, "Ready"))?;
    survived
}

/// The first holder misses the end of some connections, and so still has their flows when the
/// address returns. By then their ports lead to the other backend.
fn a_returning_holder_keeps_connections_from_reused_ports(c: &Cluster) -> Result<()> {
    // The backends' node must not hold the address, so a host program takes one of its ports.
    let _listener = c.lab.inside("m1", || Ok(TcpListener::bind((Ipv4Addr::UNSPECIFIED, 19))?))?;
    set_pool(c)?;
    let placement = "--replicas 2 --constraint node.hostname==m1";
    c.service(&format!("--name web {placement} -p 7:7 -p 19:7 --address {FIRST} --lb rr"), WHOAMI)?;

    let dialer = Dialer::outside(c, FIRST, 7);
    let first = eventually("a worker to serve with both tasks", SOON, || {
        ensure!(BTreeSet::from_iter(dialer.answers(4)?).len() == 2, "one task is missing");
        Some(holder(c, FIRST)?).filter(|node| node != "m1").context("m1 holds it")
    })?;
    let second = if first == "w1" { "w2" } else { "w1" };

    let move_address = |from: &str, to: &str| {
        drain(c, from, "drain")?;
        let moved = eventually("the address to move", SOON, || {
            ensure!(holder(c, FIRST)? == to, "it is not on {to}");
            dialer.connect().map(drop)
        });
        drain(c, from, "active").and(moved)
    };

    let sources = Vec::from_iter((20_000..20_004).map(|port| SocketAddr::from(([0; 4], port))));
    let former: Vec<_> =
        sources.iter().map(|it| dialer.connect_from(*it)).collect::<Result<_>>()?;
    move_address(&first, second)?;

    let mut open = Vec::new();
    for (source, former) in sources.into_iter().zip(former) {
        let task = former.task.clone();
        drop(former);

        open.push(eventually("the other task to answer", SOON, || {
            Some(dialer.connect_from(source)?)
                .filter(|it| it.task != task)
                .context("it is the same")
        })?);
    }

    move_address(second, &first)?;
    open.iter().try_for_each(Connection::echo)
}
