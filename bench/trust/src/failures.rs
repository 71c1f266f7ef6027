//! Injects failures of leaders, whole nodes, network links, daemons and DNS resolvers.

use std::{
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use mesh_harness::{
    cluster::promptly,
    load::{Outcome, Report},
    prober::{Probe, Prober},
};
use mesh_lab::DaemonSignal;
use nix::{
    sys::signal::{Signal, kill as signal},
    unistd::Pid,
};
use serde_json::json;

use super::{
    figure::Figure,
    testbed::{NOTICED, REPLICAS, Testbed, and_back, kill, last_misrouted, pause},
};

/// How long a node stays disconnected: long enough for all nodes to notice, but too short for its
/// tasks to be rescheduled.
const CUT: Duration = Duration::from_secs(3);
const TIMEOUT: Duration = Duration::from_secs(90);

/// Counts the failed requests. The benchmark sets no limit for this count, because requests in
/// flight to a dead node are unavoidably lost.
fn failed(report: &Report) -> Figure {
    Figure::count("requests failed", report.failed.len(), report.requests.len())
}

/// Creates a network through `manager`'s API, retrying until that succeeds, and removes it again.
/// Returns the time of the successful write.
fn write(testbed: &Testbed, manager: &str) -> Result<Instant> {
    let mut attempts = 0;
    let written = promptly("a write", TIMEOUT, || {
        attempts += 1;
        // Each attempt uses a new name, since a write that reported failure may still be committed.
        let body = json!({ "Name": format!("written-{attempts}"), "Driver": "overlay" });
        testbed.lab().call(manager, "POST", "/networks/create", Some(&body))?;
        Ok(Instant::now())
    })?;
    for attempt in 1..=attempts {
        let path = format!("/networks/written-{attempt}");
        let _ = testbed.lab().call(manager, "DELETE", &path, None);
    }
    Ok(written)
}

/// Some manager that is not `leader`.
fn other_manager(testbed: &Testbed, leader: &str) -> Result<String> {
    let others = testbed.all_but(leader);
    others.into_iter().find(|name| name.starts_with('m')).context("no other manager")
}

pub(super) fn leader_killed(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.settle()?;
    let leader = testbed.leader()?;
    let other = other_manager(testbed, &leader)?;
    testbed.step(&format!("killing the daemon of {leader}"));
    let load = testbed.load()?;
    let gap = and_back(testbed.lab(), &leader, || {
        let begin = kill(testbed.lab(), &leader)?;
        let gap = write(testbed, &other)? - begin;
        pause();
        Ok(gap)
    })?;
    let report = load.stop()?;
    Ok(vec![Figure::time("next write", gap).median_at_most(2.0), failed(&report).at_most(0.0)])
}

pub(super) fn leader_cut_off(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.settle()?;
    let leader = testbed.leader()?;
    let other = other_manager(testbed, &leader)?;
    testbed.step(&format!("partitioning {leader} from all others"));
    let load = testbed.load_past(&leader)?;
    let at = load.elapsed();
    let begin = Instant::now();
    testbed.lab().partition(&[vec![leader.clone()], testbed.all_but(&leader)], false)?;
    let written = write(testbed, &other);
    pause();
    testbed.lab().heal()?;
    let report = load.stop()?;
    Ok(vec![
        Figure::time("next write", written? - begin).median_at_most(3.0),
        Figure::time("no request goes to the other side", last_misrouted(&report, at, NOTICED))
            .at_most(1.0),
        failed(&report),
    ])
}

pub(super) fn worker_crashed(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w1";
    testbed.settle_spread()?;
    testbed.step(&format!("crashing {NODE}"));
    let load = testbed.load_past(NODE)?;
    let at = load.elapsed();
    let begin = Instant::now();
    let replaced = and_back(testbed.lab(), NODE, || {
        testbed.lab().crash(NODE)?;
        testbed.step("waiting for its tasks to be replaced");
        let replaced = promptly("the tasks to be replaced", TIMEOUT, || {
            let tasks = testbed.cluster.running(super::testbed::SERVICE)?;
            let alive = tasks.iter().filter(|task| task.node != NODE).count();
            ensure!(alive == REPLICAS, "{alive} run");
            Ok(begin.elapsed())
        })?;
        pause();
        Ok(replaced)
    })?;
    pause();
    let report = load.stop()?;
    let later = report.failed.iter().filter(|request| request.start > at + NOTICED).count();
    Ok(vec![
        Figure::time("no request goes there", last_misrouted(&report, at, NOTICED)).at_most(1.0),
        failed(&report),
        Figure::count("requests failed later, as tasks moved", later, report.requests.len())
            .at_most(0.0),
        Figure::time("replicas back", replaced),
    ])
}

pub(super) fn link_cut(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w2";
    testbed.settle_spread()?;
    testbed.step(&format!("cutting the link of {NODE}"));
    let load = testbed.load_past(NODE)?;
    let cut = load.elapsed();
    testbed.lab().set_link(NODE, false)?;
    thread::sleep(CUT);
    let back = load.elapsed();
    testbed.lab().set_link(NODE, true)?;
    testbed.step("waiting for requests to go there again");
    thread::sleep(CUT);
    let report = load.stop()?;
    let there = |request: &&mesh_harness::load::Request| {
        request.node.as_deref() == Some(NODE)
            && request.outcome == Outcome::Ok
            && request.start > back
    };
    let first = report.requests.iter().find(there);
    let first = first.with_context(|| format!("no request went to {NODE} within {CUT:?}"))?;
    Ok(vec![
        Figure::time("no request goes there", last_misrouted(&report, cut, CUT)).at_most(1.0),
        failed(&report),
        Figure::time("link restored: requests go there again", first.start - back).at_most(1.0),
    ])
}

pub(super) fn path_cut_one_way(testbed: &Testbed) -> Result<Vec<Figure>> {
    const FROM: &str = "w1";
    const TO: &str = "w2";
    testbed.settle_spread()?;
    testbed.step(&format!("dropping the packets from {FROM} to {TO}"));
    let load = testbed.load()?;

    let cut = load.elapsed();
    testbed.lab().partition(&[vec![FROM.to_owned()], vec![TO.to_owned()]], true)?;
    thread::sleep(CUT);
    testbed.lab().heal()?;
    let report = load.stop()?;

    Ok(vec![
        Figure::time("no request takes it", last_misrouted(&report, cut, CUT)).at_most(1.0),
        failed(&report),
    ])
}

pub(super) fn daemon_killed(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w1";
    testbed.settle_spread()?;
    let (task, peer) = (testbed.spot(NODE)?, testbed.spot("w2")?);
    testbed.step(&format!("killing the daemon of {NODE}, and starting it again"));
    let load = testbed.load()?;
    let pings = Prober::start(&task.netns, Probe::Ping(peer.address))?;
    let lookups = Prober::start(&task.netns, Probe::Lookup(super::testbed::SERVICE.to_owned()))?;
    pause();
    and_back(testbed.lab(), NODE, || {
        kill(testbed.lab(), NODE)?;
        pause();
        Ok(())
    })?;
    wait_until_active(testbed, NODE)?;
    // Let the restarted daemon reconcile a few times while the pings and DNS look-ups continue.
    // They would fail if it wrongly removed kernel state that its predecessor created.
    thread::sleep(Duration::from_secs(2));
    let (pings, lookups) = (pings.count()?, lookups.count()?);
    let report = load.stop()?;
    ensure!(testbed.spot(NODE)?.id == task.id, "the task on {NODE} was replaced");
    Ok(vec![
        Figure::count("pings between tasks lost", pings.lost.len(), pings.sent).at_most(0.0),
        failed(&report).at_most(0.0),
        Figure::count("look-ups failed", lookups.lost.len(), lookups.sent).at_most(0.0),
    ])
}

/// Measures the time from the start of a daemon's process until its API answers as a member's.
pub(super) fn daemon_restarted(testbed: &Testbed) -> Result<Vec<Figure>> {
    testbed.settle_spread()?;
    let follower = other_manager(testbed, &testbed.leader()?)?;

    let mut figures = Vec::new();
    for (what, node) in [("a worker serves", "w1"), ("a manager serves", follower.as_str())] {
        testbed.step(&format!("restarting the daemon of {node}"));
        testbed.lab().end_daemon(node, DaemonSignal::Stop)?;

        let began = Instant::now();
        testbed.lab().start(node)?;
        wait_until_active(testbed, node)?;
        figures.push(Figure::time(what, began.elapsed()));
        pause();
    }
    Ok(figures)
}

fn wait_until_active(testbed: &Testbed, node: &str) -> Result<()> {
    promptly("the daemon to be in the cluster again", TIMEOUT, || {
        let info = testbed.lab().call(node, "GET", "/info", None)?;
        ensure!(info["Swarm"]["LocalNodeState"] == "active", "{}", info["Swarm"]);
        Ok(())
    })
}

pub(super) fn resolver_killed(testbed: &Testbed) -> Result<Vec<Figure>> {
    const NODE: &str = "w1";
    testbed.settle_spread()?;
    let task = testbed.spot(NODE)?;
    let old = testbed.resolver(NODE)?;
    testbed.step(&format!("killing the resolver of {NODE}"));
    let lookups = Prober::start(&task.netns, Probe::Lookup(super::testbed::SERVICE.to_owned()))?;
    pause();
    signal(Pid::from_raw(old), Signal::SIGKILL).context("kill the resolver")?;
    promptly("another resolver", TIMEOUT, || {
        ensure!(testbed.resolver(NODE)? != old, "it lives");
        Ok(())
    })?;
    thread::sleep(Duration::from_secs(1));
    let lookups = lookups.count()?;
    Ok(vec![
        Figure::count("look-ups failed", lookups.lost.len(), lookups.sent).at_most(0.0),
        Figure::time("the slowest look-up answered", lookups.slowest),
    ])
}
