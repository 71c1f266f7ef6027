//! Behaviour that the eBPF and IPVS load balancers share. These cases test eBPF directly on the
//! host, and IPVS in virtual machines. They need a lab with the nodes m1, w1 and w2.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{Ipv4Addr, SocketAddr},
    sync::atomic::{AtomicU16, Ordering},
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use mesh_lab::{DaemonSignal, topology::CLIENT};
use serde_json::Value;

use super::{
    availability::{ids, pause, roll},
    group,
    ipvs::wait_until_balanced,
    restart::netns,
};
use crate::{
    cluster::{Cluster, SOON, eventually, list},
    dialer::{Connection, Dialer},
    load::{Load, RATE, Report},
    runner::in_vm,
};

group!("balance": algorithms_follow_their_models_and_change_live, flows_are_shown,
    a_connection_survives_moving_to_another_node, draining_fails_no_request,
    connections_to_a_lost_node_are_reset;
    long: a_roll_out_fails_no_request, a_restart_fails_no_request,
    a_lost_node_fails_no_new_request);

/// The published ports of whoami's HTTP server and of its echo server.
const HTTP: u16 = 8080;
pub(super) const ECHO: u16 = 8007;
const TASKS: [&str; 3] = ["web.1", "web.2", "web.3"];
/// The load in a virtual machine, in new connections per second. It is low because one emulated
/// processor runs all nodes and the client.
const RATE_EMULATED: u32 = 50;

/// A weight for each of [`TASKS`].
type Weights = [usize; 3];
const EQUAL: Weights = [1; 3];

/// Creates the service `web` with a task on each node, and waits until every node forwards
/// connections to all three tasks.
pub(super) fn web(c: &Cluster, options: &str) -> Result<()> {
    let ports = format!("--publish {HTTP}:80 --publish {ECHO}:7");
    c.web(&format!("--replicas 3 --stop-grace-period 30s {ports} {options}"))?;
    for node in c.lab.nodes() {
        let (dialer, mut seen) = (dialer(c, &node.name)?, BTreeSet::new());
        let mut sources = sources(c)?.into_iter().cycle();
        eventually(&format!("all tasks to answer {dialer}"), SOON, || {
            for source in sources.by_ref().take(TASKS.len()) {
                let connection = dialer.connect_from((source, 0).into())?;
                ensure!(
                    connection.preserves_source,
                    "{connection:?} does not see the client's address"
                );
                seen.insert(connection.close()?);
            }
            ensure!(seen.len() == TASKS.len(), "only {seen:?} answer");
            Ok(())
        })?;
    }
    Ok(())
}

/// Returns a dialer from the client to a node's published echo port.
pub(super) fn dialer(c: &Cluster, node: &str) -> Result<Dialer> {
    Ok(Dialer::outside(c, c.lab.node(node)?.address, ECHO))
}

/// Returns a dialer from `web.1` to the echo port at its own service's VIP.
fn vip_dialer(c: &Cluster) -> Result<Dialer> {
    let to = SocketAddr::new(c.vips("web", "app")?[0], 7);
    Ok(Dialer { from: netns(c, &c.wait_running("web", 3)?[0])?, to })
}

/// Gives the client 64 more source addresses. With that many, the chance that a source hash misses
/// one of three tasks is below 1 in 10^10.
pub(super) fn sources(c: &Cluster) -> Result<Vec<Ipv4Addr>> {
    let first = Ipv4Addr::from_bits(CLIENT.to_bits() & !255 | 128);
    c.on("client", &["ip", "route", "replace", "local", &format!("{first}/26"), "dev", "lo"])?
        .ok()?;
    Ok((0..64).map(|n| Ipv4Addr::from_bits(first.to_bits() + n)).collect())
}

/// Counts how often each of [`TASKS`] occurs in `tasks`.
fn shares<'a>(tasks: impl IntoIterator<Item = &'a String>) -> [usize; 3] {
    let tasks: Vec<_> = tasks.into_iter().collect();
    TASKS.map(|name| tasks.iter().filter(|task| **task == name).count())
}

pub(super) fn open_at(connections: &[Connection]) -> [usize; 3] {
    shares(connections.iter().map(|connection| &connection.task))
}

pub(super) fn check_all_alive(connections: &[Connection]) -> Result<()> {
    connections.iter().try_for_each(Connection::echo)
}

/// Changes the algorithm and the weights, without waiting for the change to take effect.
pub(super) fn balance_by(c: &Cluster, algorithm: &str, weights: Weights) -> Result<()> {
    let weights = TASKS.iter().zip(weights).map(|(task, n)| format!("--lb-weight {task}={n} "));
    let weights: String = weights.collect();
    c.meshctl("m1", &format!("service update --detach --lb {algorithm} {weights} web"))?.ok()?;
    Ok(())
}

/// One way of reaching the service (its published port or its VIP), with the connections that stay
/// open through it for the whole case.
struct Trial {
    dialer: Dialer,
    held: Vec<Connection>,
    /// Additional source addresses from which `dialer` can connect.
    sources: Vec<Ipv4Addr>,
}

/// A check that connections are distributed as one algorithm requires for the given weights. It
/// must not pass by chance, or while the previously tested algorithm is still in effect.
type Model = fn(&Trial, Weights) -> Result<()>;

fn algorithms_follow_their_models_and_change_live(c: &Cluster) -> Result<()> {
    const STEPS: [(&str, Weights, Model); 7] = [
        // Test least-connections first. IPVS counts closed connections as load too, and at the
        // start there are still few of them.
        ("least-connections", EQUAL, check_least_loaded),
        ("least-connections", [1, 2, 3], check_least_loaded),
        ("round-robin", [1, 2, 3], |trial, _| check_round_robin(trial, EQUAL)),
        ("weighted", [1, 2, 3], check_round_robin),
        ("weighted", [4, 1, 2], check_round_robin),
        ("source-hash", EQUAL, check_source_hash),
        ("maglev", [1, 6, 1], check_flow_hash),
    ];
    web(c, "")?;
    let before = ids(c, "web")?;
    let mut trials = Vec::new();
    for (dialer, sources) in [(dialer(c, "w1")?, sources(c)?), (vip_dialer(c)?, Vec::new())] {
        let held = eventually("the first connections", SOON, || dialer.connect_many(3))?;
        trials.push(Trial { dialer, held, sources });
    }
    for (algorithm, weights, model) in STEPS {
        balance_by(c, algorithm, weights)?;
        for trial in &mut trials {
            let what = format!("{algorithm} with weights {weights:?} {}", trial.dialer);
            eventually(&what, SOON, || model(trial, weights))?;
            check_all_alive(&trial.held).with_context(|| format!("after the change to {what}"))?;
            // Open one connection under each algorithm. It must survive all later changes of
            // algorithm.
            trial.held.push(trial.dialer.connect()?);
        }
    }
    let all: BTreeSet<_> = c.tasks("web")?.into_iter().map(|task| task.id).collect();
    ensure!(
        all == before && ids(c, "web")? == before,
        "tasks were restarted: {:?}",
        c.tasks("web")
    );
    Ok(())
}

/// Checks that in every full cycle through the tasks, each task gets as many connections as its
/// weight.
fn check_round_robin(trial: &Trial, weights: Weights) -> Result<()> {
    let answers = trial.dialer.answers(24)?;
    let mut rounds = answers.windows(weights.iter().sum());
    ensure!(rounds.all(|round| shares(round) == weights), "{answers:?}");
    Ok(())
}

/// Checks that each connection goes to a task with the fewest open connections for its weight. To
/// tell this apart from round robin, it also closes all connections of one task and checks again.
fn check_least_loaded(trial: &Trial, weights: Weights) -> Result<()> {
    let mut connections: Vec<Connection> = Vec::new();
    for emptied in [None, Some(TASKS[2]), Some(TASKS[1])] {
        let (closing, surviving) =
            connections.into_iter().partition(|connection| Some(&*connection.task) == emptied);
        connections = surviving;
        Vec::into_iter(closing)
            .try_for_each(|connection: Connection| connection.close().map(drop))?;
        for _ in 0..if emptied.is_none() { 18 } else { 6 } {
            let open =
                shares(connections.iter().chain(&trial.held).map(|connection| &connection.task));
            let connection = trial.dialer.connect()?;
            let chosen = TASKS
                .iter()
                .position(|task| *task == connection.task)
                .context("an unknown task answered")?;
            // The chosen task must have the fewest open connections for its weight. Allow it one
            // extra, because IPVS also counts closed connections, each as 1/256 of an open one.
            let least = |other: usize| {
                open[chosen].saturating_sub(1) * weights[other] <= open[other] * weights[chosen]
            };
            ensure!((0..3).all(least), "{} was chosen with {open:?} open", connection.task);
            connections.push(connection);
        }
    }
    connections.into_iter().try_for_each(|connection| connection.close().map(drop))
}

/// Checks that a source address always reaches the same task, whatever its port, and that the
/// addresses do not all reach the same task.
fn check_source_hash(trial: &Trial, _: Weights) -> Result<()> {
    let own = trial.dialer.answers(16)?;
    ensure!(own.iter().all(|task| *task == own[0]), "one address is answered by {own:?}");
    let mut seen = BTreeSet::new();
    for &source in &trial.sources {
        let connect = || trial.dialer.connect_from((source, 0).into())?.close();
        let (first, second) = (connect()?, connect()?);
        ensure!(first == second, "{source} is answered by {first} and {second}");
        seen.insert(first);
        if seen.len() == TASKS.len() {
            return Ok(());
        }
    }
    ensure!(trial.sources.is_empty(), "all addresses are answered by {seen:?}");
    Ok(())
}

/// Checks that a source port always reaches the same task, and that the task with the highest
/// weight gets most of the ports but not all.
fn check_flow_hash(trial: &Trial, weights: Weights) -> Result<()> {
    const PORTS: u16 = 40;
    /// Selects source ports below the kernel's ephemeral range. Each attempt uses different ports,
    /// so a retry draws a new sample.
    static NEXT: AtomicU16 = AtomicU16::new(0);
    let first = 20_000 + NEXT.fetch_add(1, Ordering::Relaxed) % 200 * PORTS;
    let connect = |port| {
        let connection = trial.dialer.connect_from((Ipv4Addr::UNSPECIFIED, port).into())?;
        Ok((port, connection.task))
    };
    let up: BTreeMap<_, _> = (first..first + PORTS).map(connect).collect::<Result<_>>()?;
    let counts = shares(up.values());
    let heaviest = (0..3).max_by_key(|task| weights[*task]).unwrap_or_default();
    ensure!(
        counts[heaviest] >= 28 && !counts.contains(&0),
        "{PORTS} ports are shared as {counts:?}"
    );
    let down: BTreeMap<_, _> = (first..first + PORTS).rev().map(connect).collect::<Result<_>>()?;
    ensure!(up == down, "at first {up:?}, then {down:?}");
    Ok(())
}

/// `service lb` shows each task's state and weight, and its flows summed over all nodes.
pub(super) fn flows_are_shown(c: &Cluster) -> Result<()> {
    web(c, "--lb weighted --lb-weight web.2=2 --lb-weight web.3=3")?;
    let mut connections = dialer(c, "m1")?.connect_many(6)?;
    connections.extend(dialer(c, "w1")?.connect_many(12)?);
    let wait_flows = |flows: [usize; 3]| {
        eventually(&format!("flows of {flows:?} to be shown"), SOON, || {
            let output = c.meshctl("m1", "service lb web --format json")?.ok()?;
            let output: Value = serde_json::from_str(&output)?;
            let column =
                |name: &'static str| list(&output["Backends"]).iter().map(move |row| &row[name]);
            let holds = output["Algorithm"] == "weighted"
                && column("Name").eq(&TASKS.map(Value::from))
                && column("State").all(|state| state == "active")
                && column("Weight").eq(&[1, 2, 3].map(Value::from))
                && column("Flows").eq(&flows.map(Value::from));
            ensure!(holds, "{output}");
            Ok(())
        })
    };
    wait_flows([3, 6, 9])?;
    let (closing, surviving): (Vec<_>, _) =
        connections.into_iter().partition(|connection| connection.task == TASKS[1]);
    closing.into_iter().try_for_each(|connection| connection.close().map(drop))?;
    wait_flows([3, 0, 9])?;
    check_all_alive(&surviving)
}

/// Two nodes share one address, as behind a multipath router. Open connections survive when the
/// route moves from one node to the other.
fn a_connection_survives_moving_to_another_node(c: &Cluster) -> Result<()> {
    const SHARED: Ipv4Addr = Ipv4Addr::new(192, 0, 0, 80);
    let ip = |machine: &str, line: String| {
        c.on(machine, &[&["ip"], &line.split(' ').collect::<Vec<_>>()[..]].concat())?.ok()
    };
    let route =
        |node| ip("router", format!("route replace {SHARED} via {}", dialer(c, node)?.to.ip()));
    let dialer = Dialer::outside(c, SHARED, ECHO);
    web(c, "")?;
    for node in ["w2", "w1"] {
        ip(node, format!("address replace {SHARED}/32 dev eth0"))?;
        route(node)?;
        eventually(&format!("{node} to serve {SHARED}"), SOON, || dialer.answers(1))?;
        wait_until_balanced(c, node, dialer.to)?;
    }
    let connections = dialer.connect_many(18)?;
    for node in ["w2", "w1"] {
        let before = c.counter(node, "mesh_in")?;
        route(node)?;
        check_all_alive(&connections).with_context(|| format!("at {node}"))?;
        let received = c.counter(node, "mesh_in")? - before;
        ensure!(received >= 18, "only {received} packets reached {node}");
    }
    drop(connections);
    for node in ["w2", "w1"] {
        ip(node, format!("address del {SHARED}/32 dev eth0"))?;
    }
    ip("router", format!("route del {SHARED}")).map(drop)
}

/// Runs `change` while requests go through `nodes`. `change` receives the load generator, so that
/// it can take timestamps on the same clock as the requests.
pub(super) fn under_load<T>(
    c: &Cluster,
    nodes: &[&str],
    change: impl FnOnce(&Load) -> Result<T>,
) -> Result<(Report, T)> {
    let addresses = nodes.iter().map(|node| Ok(c.lab.node(node)?.address));
    let addresses = addresses.collect::<Result<Vec<_>>>()?;
    let load = Load::through(c, &addresses, HTTP, if in_vm() { RATE_EMULATED } else { RATE })?;
    pause();
    let changed = change(&load);
    pause();
    let report = load.stop()?;
    println!("    {report}");
    Ok((report, changed?))
}

pub(super) const ALL: &[&str] = &["m1", "w1", "w2"];

pub(super) fn a_roll_out_fails_no_request(c: &Cluster) -> Result<()> {
    web(c, "")?;
    let options = "--update-order stop-first --update-parallelism 2";
    under_load(c, ALL, |_| roll(c, "m1", options))?.0.none_failed()
}

/// Source hashing sends all the client's requests to one task, and that task's node is then
/// drained. No request may fail, and a connection that is already open to the task must keep
/// working.
pub(super) fn draining_fails_no_request(c: &Cluster) -> Result<()> {
    web(c, "--lb source-hash")?;
    let dialer = dialer(c, "w1")?;
    let held = dialer.connect()?;
    let node = held.node.clone();
    let set = |to| c.meshctl("m1", &format!("node update --availability {to} {node}"))?.ok();
    let drained = under_load(c, ALL, |_| {
        set("drain")?;
        eventually("new connections to go elsewhere", SOON, || {
            ensure!(dialer.connect()?.node != node, "they go to {node}");
            Ok(())
        })?;
        // The open connection must keep the draining task alive. Use it for longer than an idle
        // task takes to stop.
        for _ in 0..2 {
            pause();
            held.echo().context("while its task drains")?;
        }
        held.close()?;
        eventually("the task to end", SOON, || {
            let mut tasks = c.tasks("web")?;
            tasks.retain(|task| task.state == "running");
            ensure!(tasks.len() == 3 && tasks.iter().all(|task| task.node != node), "{tasks:?}");
            Ok(())
        })
    });
    set("active")?;
    drained?.0.none_failed()
}

/// Checks that a node's daemon still updates its load balancer. Scales `web` up, and waits until
/// the new task answers through that node.
pub(super) fn follows_changes(c: &Cluster, node: &str) -> Result<()> {
    let dialer = dialer(c, node)?;
    c.scale("web", 4)?;
    eventually(&format!("the new task to answer {dialer}"), SOON, || {
        let answers = dialer.answers(4)?;
        ensure!(answers.iter().any(|task| task == "web.4"), "only {answers:?} answer");
        Ok(())
    })
}

/// Connections must survive a daemon restart. The service uses round robin, so a connection that
/// the balancer forgot would move to another task and fail.
fn a_restart_fails_no_request(c: &Cluster) -> Result<()> {
    web(c, "--lb round-robin")?;
    let held = dialer(c, "w1")?.connect_many(6)?;
    let (report, ()) = under_load(c, ALL, |_| {
        c.lab.end_daemon("w1", DaemonSignal::Kill)?;
        let without = check_all_alive(&held).context("without a daemon");
        c.lab.start("w1")?;
        c.wait_node("m1", "w1", "Ready")?;
        without.and_then(|()| follows_changes(c, "w1"))
    })?;
    check_all_alive(&held)?;
    report.none_failed()
}

/// Requests in flight to the crashed node's task are lost. Every later request is answered: if it
/// goes to that node before the others notice the crash, the client retransmits its SYN and gets
/// another task.
pub(super) fn a_lost_node_fails_no_new_request(c: &Cluster) -> Result<()> {
    const OTHERS: &[&str] = &["m1", "w1"];
    web(c, "--lb round-robin")?;
    let mut held = dialer(c, "w1")?.connect_many(3)?;
    held.retain(|connection| connection.node != "w2");
    ensure!(held.len() == 2, "w2 has no task of its own: {held:?}");
    let lost = under_load(c, OTHERS, |load| {
        let begin = load.elapsed();
        c.lab.crash("w2")?;
        let end = load.elapsed();
        c.wait_disconnected("m1", "w2")?;
        Ok((begin, end))
    });
    let surviving = check_all_alive(&held);
    c.lab.start("w2")?;
    c.wait_node("m1", "w2", "Ready")?;
    let (report, (begin, end)) = lost?;
    let in_flight = begin.saturating_sub(Duration::from_millis(250))..end;
    let spared = report.failed.iter().all(|request| in_flight.contains(&request.start));
    ensure!(spared, "w2 was lost within {in_flight:?}: {report}");
    let mut late = report.requests.iter().filter(|request| request.latency > RETRANSMIT_TIMEOUT);
    let late = late.next_back().map_or(end, |request| request.start);
    ensure!(late < end + Duration::from_secs(1), "lost at {end:?}, and still chosen at {late:?}");
    surviving
}

/// When a node crashes, connections to its task must be reset. Connections to tasks on other nodes
/// must continue.
fn connections_to_a_lost_node_are_reset(c: &Cluster) -> Result<()> {
    web(c, "--lb round-robin")?;
    let caller = c.running("web")?.into_iter().find(|task| task.node != "w2");
    let from = netns(c, &caller.context("all tasks are on w2")?)?;
    let mut connections = dialer(c, "w1")?.connect_many(3)?;
    connections.extend(Dialer { from, ..vip_dialer(c)? }.connect_many(3)?);
    let (closing, held): (Vec<_>, Vec<_>) =
        connections.into_iter().partition(|connection| connection.node == "w2");
    ensure!(closing.len() == 2, "w2 has {closing:?}");
    let reschedule_after =
        |time| c.meshctl("m1", &format!("swarm update --reschedule-after {time}"))?.ok();
    c.lab.crash("w2")?;
    let reset = reschedule_after("5s").and_then(|_| {
        c.wait_node("m1", "w2", "Down")?;
        closing.iter().try_for_each(Connection::gets_reset)?;
        check_all_alive(&held)
    });
    reschedule_after("15s")?;
    c.lab.start("w2")?;
    c.wait_node("m1", "w2", "Ready")?;
    reset
}

/// A request that takes longer than this had its SYN retransmitted (RFC 6298).
const RETRANSMIT_TIMEOUT: Duration = Duration::from_secs(1);
