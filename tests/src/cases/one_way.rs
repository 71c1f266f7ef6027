//! Tests a one-way failure: tunnel packets between two nodes are dropped in one direction, while
//! all traffic outside the tunnel still passes.

use std::{
    collections::BTreeSet,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use super::{
    encryption::{epoch_via, path_via},
    group,
    metrics::{scrape, value},
    paths::cut,
};
use crate::{
    cluster::{Cluster, WHOAMI, eventually, promptly},
    load::{Load, RATE, Report},
};

group!("one_way": a_blocked_path_is_avoided_until_it_recovers,
    keys_that_fail_one_way_are_replaced_at_once, probes_follow_use);

/// The sending end of the broken path: the tests drop its tunnel packets to [`TO`].
const FROM: &str = "m2";
const TO: &str = "w1";
/// The time allowed from the first lost packet until every balancer has stopped using the path.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(1);
/// Added to this test's time limits, because it observes each change through a command, which takes
/// time to start.
const SLACK: Duration = Duration::from_secs(1);
/// The time allowed from the first lost packet until the two nodes have new keys. It leaves room
/// for one failed key exchange.
const REKEY_TIMEOUT: Duration = Duration::from_secs(4);
/// How long to keep sending requests in order to see which nodes answer them.
const SAMPLE_TIME: Duration = Duration::from_secs(1);
/// The timeout for waits in this module. After a path has failed repeatedly, it must answer probes
/// for longer before it gets traffic again, and the timeout allows for that.
const SOON: Duration = Duration::from_secs(20);

/// Drops ESP packets from [`FROM`] to [`TO`]: those with one of `spis`, or all if `spis` is empty.
fn block(c: &Cluster, spis: &[u32]) -> Result<()> {
    let spis: Vec<_> = spis.iter().map(|spi| format!("{spi:#x}")).collect();
    let spis = match spis.is_empty() {
        true => String::new(),
        // The SPI follows the 64 bits of the UDP header.
        false => format!("@th,64,32 {{ {} }}", spis.join(", ")),
    };
    let script = format!(
        "table bridge one-way {{ chain forward {{ type filter hook forward priority 1; \
         iifname {FROM} oifname {TO} udp dport 4500 {spis} counter drop; }}; }}"
    );
    c.on("router", &["nft", &script])?.ok().map(drop)
}

/// Removes the drop rule, and returns how many packets it dropped.
fn unblock(c: &Cluster) -> Result<u64> {
    let listed = c.on("router", &["nft", "-j", "list", "table", "bridge", "one-way"])?.ok()?;
    c.on("router", &["nft", "delete", "table", "bridge", "one-way"])?.ok()?;
    let listed: Value = serde_json::from_str(&listed).context("nft's JSON")?;
    let objects = listed["nftables"].as_array().map(Vec::as_slice).unwrap_or_default();
    let parts = objects.iter().filter_map(|object| object["rule"]["expr"].as_array()).flatten();
    let mut counters = parts.filter_map(|part| part["counter"]["packets"].as_u64());
    counters.next().with_context(|| format!("no counter in {listed}"))
}

/// Two load generators: one sends requests through [`FROM`], the other through the nodes whose
/// tunnel packets are not dropped.
struct Loads {
    from: Load,
    others: Load,
    tasks: BTreeSet<String>,
}

impl Loads {
    fn start(c: &Cluster) -> Result<Self> {
        c.network("app")?;
        c.service("--name web --mode global --network app --publish 8080:80", WHOAMI)?;
        let start_load = |wanted: &dyn Fn(&str) -> bool| {
            let nodes = c.lab.nodes().into_iter().filter(|node| wanted(&node.name));
            let addresses: Vec<_> = nodes.map(|node| node.address).collect();
            Load::through(c, &addresses, 8080, RATE / 2)
        };
        let from = start_load(&|name| name == FROM)?;
        let others = start_load(&|name| name != FROM && name != TO)?;
        // Let every backend serve requests before the fault is injected.
        thread::sleep(Duration::from_millis(500));
        Ok(Self { from, others, tasks: ids(c)? })
    }

    /// Stops both loads and returns the report of the load through [`FROM`]. Checks that no request
    /// through the other nodes failed, and that no task was replaced.
    fn stop(self, c: &Cluster) -> Result<Report> {
        let (from, others) = (self.from.stop()?, self.others.stop()?);
        println!("    through {FROM}: {from}\n    through others: {others}");
        others.none_failed().context("through other nodes")?;
        ensure!(others.last_answer_of(TO).is_some(), "{TO} served nobody through other nodes");
        ensure!(ids(c)? == self.tasks, "tasks moved");
        Ok(from)
    }
}

fn ids(c: &Cluster) -> Result<BTreeSet<String>> {
    Ok(c.running("web")?.into_iter().map(|task| task.id).collect())
}

/// Counts the requests that started between `from` and `to` and were answered by [`TO`].
fn served(report: &Report, from: Duration, to: Duration) -> usize {
    let from_node = report.requests.iter().filter(|request| request.node.as_deref() == Some(TO));
    from_node.filter(|request| (from..to).contains(&request.start)).count()
}

/// Waits until [`FROM`] reports `state` for its path to [`TO`]. Returns the time taken and the
/// path.
fn wait_path_state(c: &Cluster, state: &str) -> Result<(Duration, Value)> {
    let begin = Instant::now();
    let path = promptly(&format!("the path to be {state}"), SOON, || {
        let path = path_via(c, FROM, FROM, TO)?;
        ensure!(path["State"] == state, "{path}");
        Ok(path)
    })?;
    Ok((begin.elapsed(), path))
}

/// Waits until [`FROM`] reports its path to [`TO`] as up, and still does so after `SAMPLE_TIME`.
/// One report is not enough: probes that were lost before the path recovered can still make
/// [`FROM`] mark it `silent` once more.
fn stays_up(c: &Cluster) -> Result<()> {
    eventually("the path to stay up", SOON, || {
        wait_path_state(c, "up")?;
        thread::sleep(SAMPLE_TIME);
        let path = path_via(c, FROM, FROM, TO)?;
        ensure!(path["State"] == "up", "{path}");
        Ok(())
    })
}

fn a_blocked_path_is_avoided_until_it_recovers(c: &Cluster) -> Result<()> {
    let loads = Loads::start(c)?;
    let before = epoch_via(c, FROM, FROM, TO)?;
    let blocked_at = loads.from.elapsed();
    block(c, &[])?;
    let result = (|| {
        let (took, path) = wait_path_state(c, "silent")?;
        println!("    silent after {took:.1?}: {}", path["Reason"]);
        let reason = path["Reason"].as_str().unwrap_or_default().to_owned();
        ensure!(reason.contains("UDP port 4500"), "the reason is {reason:?}");
        let stats = c.meshctl(FROM, "network stats")?.ok()?;
        ensure!(stats.contains("silent"), "{stats}");
        let withdrawn_at = loads.from.elapsed();
        let doctor = c.meshctl(FROM, "doctor network")?;
        ensure!(doctor.status == 1 && doctor.stdout.contains("UDP port 4500"), "{doctor:?}");
        eventually("keys to be agreed on again", SOON, || {
            let now = epoch_via(c, FROM, FROM, TO)?;
            ensure!(now > before, "epoch {now}");
            Ok(())
        })?;
        thread::sleep(SAMPLE_TIME);
        anyhow::Ok(withdrawn_at)
    })();
    let unblocked_at = loads.from.elapsed();
    let dropped = unblock(c)?;
    let withdrawn_at = result?;
    ensure!(dropped > 0, "the rule dropped no packet");
    let (took, _) = wait_path_state(c, "up")?;
    stays_up(c)?;
    let report = loads.stop(c)?;
    ensure!(served(&report, Duration::ZERO, blocked_at) > 0, "{TO} answered nothing before");
    let out = served(&report, withdrawn_at, unblocked_at);
    ensure!(out == 0, "{out} requests went to {TO} over a silent path");
    ensure!(report.last_failure().is_none_or(|last| last < withdrawn_at), "{report}");
    ensure!(served(&report, unblocked_at, Duration::MAX) > 0, "{TO} is not back after {took:?}");
    println!("    {dropped} packets lost; up {took:.1?} after the block ended");
    Ok(())
}

/// Returns the epoch and the SPIs of the keys with which [`FROM`] sends to [`TO`].
fn keys_in_use(c: &Cluster) -> Result<(u64, Vec<u32>)> {
    let wire = c.wire()?;
    // Retry if the keys change during the capture. Probes that were lost earlier may still trigger
    // a key exchange.
    eventually("stable keys", SOON, || {
        wire.settle(&c.lab)?;
        wire.take_spis(&c.lab, FROM, TO)?;
        let before = epoch_via(c, FROM, FROM, TO)?;
        // Each queue of the packet process has its own keys. Wait until the load has used every
        // queue, so that the capture shows all SPIs.
        thread::sleep(SAMPLE_TIME);
        wire.settle(&c.lab)?;
        let spis = wire.take_spis(&c.lab, FROM, TO)?;
        ensure!(!spis.is_empty(), "nothing goes from {FROM} to {TO}");
        let now = epoch_via(c, FROM, FROM, TO)?;
        ensure!(now == before, "epoch {before} became {now}");
        Ok((now, spis))
    })
}

/// Only packets encrypted with the current keys are dropped. New keys must restore the path while
/// the old ones are still blocked.
fn keys_that_fail_one_way_are_replaced_at_once(c: &Cluster) -> Result<()> {
    let loads = Loads::start(c)?;
    let (before, spis) = keys_in_use(c)?;
    let blocked_at = loads.from.elapsed();
    block(c, &spis)?;
    let result = (|| {
        promptly("new keys", SOON, || {
            let now = epoch_via(c, FROM, FROM, TO)?;
            ensure!(now > before, "epoch {now}");
            Ok(())
        })?;
        let rekeyed = loads.from.elapsed();
        // The path must stay up with the new keys, while the old ones are still blocked.
        stays_up(c)?;
        Ok::<_, anyhow::Error>(rekeyed)
    })();
    let unblocked_at = loads.from.elapsed();
    let dropped = unblock(c)?;
    let new = result?;
    let (rekeyed, stayed) = (new - blocked_at, unblocked_at - blocked_at);
    println!(
        "    {} SPIs, {dropped} packets lost; new keys after {rekeyed:.1?}, up until {stayed:.1?}",
        spis.len()
    );
    ensure!(dropped > 0, "the rule dropped no packet");
    ensure!(rekeyed < REKEY_TIMEOUT, "new keys after {rekeyed:?}");
    let report = loads.stop(c)?;
    ensure!(served(&report, new, unblocked_at) > 0, "{TO} is not back after {stayed:?}");
    if let Some(last) = report.last_failure() {
        ensure!(
            last < blocked_at + WITHDRAW_TIMEOUT,
            "a request failed {:?} after",
            last.saturating_sub(blocked_at)
        );
    }
    Ok(())
}

/// How many peers a node probes in each round, on the clear path.
fn probed_peers(c: &Cluster, node: &str) -> Result<f64> {
    const SENT: &str = "mesh_probe_datagrams_total{direction=\"out\"}";
    const ROUND: Duration = Duration::from_millis(300);

    let before = value(&scrape(c, node)?, SENT);
    let begin = Instant::now();
    eventually("twelve probes", ROUND * 20, || {
        let sent = value(&scrape(c, node)?, SENT) - before;
        ensure!(sent >= 12.0, "{node} has sent {sent}");
        Ok(sent / begin.elapsed().div_duration_f64(ROUND))
    })
}

/// A node probes few idle peers, and all that it uses. Yet every node soon withdraws an idle peer
/// that fails in one direction.
fn probes_follow_use(c: &Cluster) -> Result<()> {
    /// Use and failures in earlier cases count for 30 s.
    const SETTLE_TIMEOUT: Duration = Duration::from_secs(45);

    c.service("--name web --mode global --publish 8080:80", WHOAMI)?;
    eventually("m2 to probe one idle peer", SETTLE_TIMEOUT, || {
        let peers = probed_peers(c, "m2")?;
        ensure!(peers < 1.5, "it probes {peers:.1}");
        Ok(())
    })?;

    let load = Load::through(c, &[c.lab.node("m2")?.address], 8080, RATE / 2)?;
    eventually("m2 to probe the four peers in use", SOON, || {
        let peers = probed_peers(c, "m2")?;
        ensure!(peers > 3.5, "it probes {peers:.1}");
        Ok(())
    })?;
    load.stop()?.none_failed()?;

    cut(c, "w2", true)?;
    let begin = Instant::now();
    let withdrawn = promptly("all to withdraw w2", WITHDRAW_TIMEOUT + SLACK, || {
        for node in ["m1", "m2", "m3", "w1"] {
            let count = value(&scrape(c, node)?, "mesh_probe_peers{state=\"withdrawn\"}");
            ensure!(count >= 1.0, "{node} has not");
        }
        Ok(())
    });
    println!("    withdrawn after {:?}", begin.elapsed());

    let named = withdrawn.and_then(|()| c.wait_disconnected("m1", "w2"));
    c.lab.heal()?;
    named?;
    c.wait_node("m1", "w2", "Ready")
}
