//! Runs the doctor's test of TCP in large frames between tasks.

use std::{collections::BTreeMap, time::Duration};

use futures::{
    StreamExt as _,
    future::{join, try_join},
    stream,
};
use mesh_api::{Finding, Verdict};
use mesh_diagnosis::{
    doctor::{
        results::PlanResults,
        tcp::{self, Pair},
    },
    frames::Frames,
};
use mesh_types::measure::Nic;
use tokio::time::{Instant, timeout};

use crate::{
    error::ApiError,
    measure::Party,
    shared::{Shared, read_stale},
};

/// How many pairs are tested at once.
const CONCURRENCY: usize = 32;
/// No test begins after this time. A broken path takes seconds, and a cluster may have hundreds.
const START_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the test of one pair may take.
const PAIR_TIMEOUT: Duration = Duration::from_secs(12);

/// Tests the paths on which `results` show no fault. A worker knows no tasks, and tests none.
pub(super) async fn check(node_api: &Shared, results: &PlanResults) -> Vec<Finding> {
    let pairs = read_stale(node_api, |store| tcp::plan(store, results)).unwrap_or_default();
    let began = Instant::now();
    // Begin elsewhere each time, so that repeated runs do not skip the same pairs.
    let first = node_api.fresh_id() as usize % pairs.len().max(1);
    let (before, after) = pairs.split_at(first);
    let order = (first..).zip(after).chain((0..).zip(before));
    let tests = order.map(|(at, pair)| async move {
        if began.elapsed() > START_TIMEOUT {
            return (
                at,
                pair.evaluate(Err("the tests of other nodes took all the time".to_owned())),
            );
        }
        let findings = test(node_api, pair).await;
        // A burst of loss or a stalled daemon looks like a broken path too, but does not last.
        let has_failed = findings.iter().any(|it| it.result == Verdict::Failed);
        (at, if has_failed { test(node_api, pair).await } else { findings })
    });
    let tests: Vec<_> = tests.collect();
    let found: BTreeMap<_, _> = stream::iter(tests).buffer_unordered(CONCURRENCY).collect().await;
    found.into_values().flatten().collect()
}

async fn test(node_api: &Shared, pair: &Pair) -> Vec<Finding> {
    // The test is spawned, so that it closes its listeners even if nobody waits for it any more.
    let (api, own) = (node_api.clone(), pair.clone());
    let sent =
        match timeout(PAIR_TIMEOUT, tokio::spawn(async move { send(&api, &own).await })).await {
            Ok(Ok(sent)) => sent.map_err(|error| error.message),
            _ => Err("a node did not finish the test".to_owned()),
        };
    let runs = read_stale(node_api, |store| pair.runs(store)).unwrap_or(false);
    pair.evaluate(if runs { sent } else { Err("a task ended during the test".to_owned()) })
}

async fn send(node_api: &Shared, pair: &Pair) -> Result<[(Nic, Frames); 2], ApiError> {
    let run = node_api.fresh_id() as u64;
    let [(a, at_a), (b, at_b)] = pair.ends.each_ref().map(|end| {
        let name = end.name.clone();
        (Party { node_api: node_api.clone(), run, node: end.node, name }, &end.place)
    });
    let sent = async {
        let (site_a, site_b) = join(a.open(at_a, 0), b.open(at_b, 0)).await;
        let (site_a, site_b) = (site_a?, site_b?);
        let forth = a.send_frames(at_a, (b.node, site_b.address));
        let back = b.send_frames(at_b, (a.node, site_a.address));
        let (forth, back) = try_join(forth, back).await?;
        Ok([(site_a.nic, forth), (site_b.nic, back)])
    };
    let sent = sent.await;
    join(a.close(None), b.close(None)).await;
    sent
}
