//! Paths between nodes break, recover and flap, and the data-path probes must detect it. The
//! daemons keep running, and no fault lasts as long as `reschedule-after`, so no task moves.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};

use mesh_lab::DaemonSignal;

use super::group;
use crate::{
    cluster::{Cluster, WHOAMI},
    load::{Load, RATE, Report},
};

group!("paths": a_cut_node_gets_no_requests_until_it_is_back,
    a_started_daemon_does_not_balance_to_a_dead_peer;
    long: a_node_cut_one_way_gets_no_requests, a_flapping_link_does_not_flap_services);

/// The time allowed from a path's failure until every balancer has stopped using it.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);
/// The time allowed until a recovered path is used again. It exceeds a second because probes may
/// have to wait for a lost ARP request to be repeated (`retrans_time_ms` in arp(7)).
const RECOVERY_TIMEOUT: Duration = Duration::from_millis(1500);

/// Starts a task of `web` on each node, and a load generator that calls all nodes except `cut`.
fn load_avoiding(c: &Cluster, cut: &str) -> Result<Load> {
    c.network("app")?;
    c.service("--name web --mode global --network app --publish 8080:80", WHOAMI)?;
    let others: Vec<_> =
        c.lab.nodes().iter().filter(|node| node.name != cut).map(|node| node.address).collect();
    let load = Load::through(c, &others, 8080, RATE)?;
    // Let the node that will be cut off serve requests before the fault is injected.
    thread::sleep(Duration::from_millis(500));
    Ok(load)
}

/// Partitions a node from all other nodes. It stays reachable from outside the cluster.
pub(super) fn cut(c: &Cluster, name: &str, one_way: bool) -> Result<()> {
    let (alone, others): (Vec<_>, Vec<_>) =
        c.lab.nodes().iter().map(|node| node.name.clone()).partition(|node| node == name);
    c.lab.partition(&[alone, others], one_way)
}

fn ids(c: &Cluster) -> Result<BTreeSet<String>> {
    Ok(c.running("web")?.into_iter().map(|task| task.id).collect())
}

/// Returns the start time of the first request after `since` that a task on `node` answered.
fn first_answer_of(report: &Report, node: &str, since: Duration) -> Option<Duration> {
    let from_node = |request: &&crate::load::Request| request.node.as_deref() == Some(node);
    report.requests.iter().filter(from_node).map(|r| r.start).find(|start| *start > since)
}

/// The other nodes must stop sending requests to a partitioned node within a second. They must use
/// it again as soon as it is reachable.
fn cut_and_back(c: &Cluster, node: &str, one_way: bool) -> Result<()> {
    let load = load_avoiding(c, node)?;
    let before = ids(c)?;
    let cut_at = load.elapsed();
    cut(c, node, one_way)?;
    thread::sleep(Duration::from_millis(2500));
    let healed = load.elapsed();
    c.lab.heal()?;
    let healing = load.elapsed() - healed;
    thread::sleep(Duration::from_millis(1500));
    let report = load.stop()?;
    println!("    {report}");
    let served = |from: Duration, to: Duration| {
        let at_node = |r: &&crate::load::Request| r.node.as_deref() == Some(node);
        let starts = report.requests.iter().filter(at_node).map(|request| request.start);
        starts.filter(|start| (from..to).contains(start)).count()
    };
    ensure!(served(Duration::ZERO, cut_at) > 0, "{node} answered nothing before");
    ensure!(served(cut_at + WITHDRAW_TIMEOUT, healed) == 0, "{node} still answers while it is cut");
    if let Some(last) = report.last_failure() {
        ensure!(
            last < cut_at + WITHDRAW_TIMEOUT,
            "a request failed {:?} after the cut",
            last.saturating_sub(cut_at)
        );
    }
    let Some(first) = first_answer_of(&report, node, healed) else {
        anyhow::bail!("{node} answers nothing after it is back");
    };
    println!("    back after {:?} (of which healing {healing:?})", first - healed);
    ensure!(first < healed + healing + RECOVERY_TIMEOUT, "back after {:?}", first - healed);
    ensure!(ids(c)? == before, "tasks moved");
    Ok(())
}

fn a_cut_node_gets_no_requests_until_it_is_back(c: &Cluster) -> Result<()> {
    cut_and_back(c, "w2", false)
}

/// The partition drops a node's packets in only one direction. The node still cannot serve anyone,
/// so the other nodes must send it no requests.
fn a_node_cut_one_way_gets_no_requests(c: &Cluster) -> Result<()> {
    cut_and_back(c, "m3", true)
}

/// A daemon that has just started does not know which peers are alive. It must probe them before it
/// balances to them.
fn a_started_daemon_does_not_balance_to_a_dead_peer(c: &Cluster) -> Result<()> {
    c.network("app")?;
    c.service("--name web --mode global --network app --publish 8080:80", WHOAMI)?;
    let m2 = c.lab.node("m2")?.address;
    c.lab.crash("w2")?;
    let load = crate::cluster::eventually("m2 to leave w2 out", WITHDRAW_TIMEOUT * 5, || {
        // The ten requests below could miss w2 by chance even if m2 still balanced to it. So first
        // wait until w2 is reported as disconnected. That takes longer than m2's probes need to
        // find that w2 is dead.
        c.wait_disconnected("m2", "w2")?;
        for _ in 0..10 {
            let begin = Instant::now();
            c.fetch("client", &format!("http://{m2}:8080/"))?;
            ensure!(begin.elapsed() < WITHDRAW_TIMEOUT, "a request took {:?}", begin.elapsed());
        }
        Load::through(c, &[m2], 8080, RATE)
    });
    let Ok(load) = load else { return c.lab.start("w2").and(load.map(drop)) };
    let restarted = c.lab.end_daemon("m2", DaemonSignal::Kill).and_then(|()| c.lab.start("m2"));
    thread::sleep(Duration::from_millis(1500));
    let report = load.stop();
    c.lab.start("w2")?;
    restarted?;
    let report = report?;
    println!("    {report}");
    report.none_failed()?;
    // A SYN sent to the dead peer would be retransmitted after a second, and show as latency.
    ensure!(report.max < WITHDRAW_TIMEOUT, "a request waited {:?}", report.max);
    c.wait_node("m1", "w2", "Ready")
}

fn a_flapping_link_does_not_flap_services(c: &Cluster) -> Result<()> {
    let load = load_avoiding(c, "w1")?;
    let before = ids(c)?;
    for _ in 0..6 {
        cut(c, "w1", false)?;
        thread::sleep(Duration::from_millis(800));
        c.lab.heal()?;
        thread::sleep(Duration::from_millis(700));
    }
    let end = load.elapsed();
    let report = load.stop()?;
    println!("    {report}");
    // Count how often the balancers started using w1 again. Each long gap between its answers
    // counts as one such return.
    let mut returns = 0;
    let mut last = Duration::ZERO;
    let starts: Vec<_> = report
        .requests
        .iter()
        .filter(|request| request.node.as_deref() == Some("w1"))
        .map(|request| request.start)
        .collect();
    for start in starts {
        returns += usize::from(start - last > Duration::from_millis(400));
        last = start;
    }
    println!("    cut six times, returned {returns} times");
    ensure!(returns <= 3, "{returns} times back in the balancers");
    // Once the load balancers notice that w1 is flapping, they stop sending it requests. So no
    // request may fail in the second half of the run.
    if let Some(failure) = report.last_failure() {
        ensure!(failure < end / 2, "a request failed at {failure:?} of {end:?}");
    }
    ensure!(ids(c)? == before, "tasks moved");
    // Once the flapping stops, the balancers must use w1 again. It first has to answer probes
    // continuously for a while.
    let begin = Instant::now();
    crate::cluster::eventually("w1 to serve again", Duration::from_secs(20), || {
        let answer = c.fetch("client", "http://192.0.2.22:8080/")?;
        ensure!(answer["node"] == "w1", "{answer}");
        Ok(())
    })?;
    println!("    trusted again after {:?}", begin.elapsed());
    Ok(())
}
