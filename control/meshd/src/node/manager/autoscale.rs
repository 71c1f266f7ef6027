//! Measures autoscaled services and canaries while this node leads, and proposes the decisions.

use std::time::Duration;

use futures::future::join_all;
use mesh_control::autoscale::{Autoscaler, INTERVAL, Probe, Reading, probes};
use mesh_driver::timer::aligned_after;
use mesh_types::{NodeId, load::LoadsRequest, usage::UsageRequest};
use tokio::time::{MissedTickBehavior, interval_at, timeout};

use super::{Manager, peer::Peer};
use crate::{node::base::clock, rpc::RpcClient};

/// How long a node may take to send its load measurements.
///
/// The autoscaler should notice rising load within 15 s, and needs up to five rounds of
/// measurements for that. They must fit even if a hanging node makes every round wait for this
/// timeout.
const PROBE_TIMEOUT: Duration = Duration::from_millis(2_500);
/// The maximum number of concurrent measurement calls to one node. The limit leaves room for other
/// RPCs on the same connection.
const CALLS_MAX: usize = 16;

/// Runs the autoscaler until aborted. It has its own async task, so that waiting for a slow node's
/// measurements does not delay the leader's other work.
pub(crate) async fn run(manager: &Manager, client: &RpcClient) {
    let mut ticks = interval_at(aligned_after(INTERVAL / 2), INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let (mut autoscaler, mut last_term) = (Autoscaler::default(), None);
    loop {
        ticks.tick().await;
        let leading = manager.raft.leadership().borrow().clone();
        if last_term.replace(leading.term) != Some(leading.term) {
            autoscaler = Autoscaler::default();
        }
        if !leading.me_leader {
            continue;
        }
        let requests = manager.raft.read(probes).into_iter();
        let answers =
            join_all(requests.map(|(node, probe)| read(manager, client, node, probe))).await;
        let (readings, now) = (answers.into_iter().collect(), clock::monotonic());
        let commands = manager.raft.read(|store| {
            let trials = mesh_control::canary::decide(store, &readings, clock::wall_ms());
            [trials, autoscaler.decide(store, readings, now, clock::wall_ms())].concat()
        });
        join_all(commands.into_iter().map(|it| manager.propose_logged(leading.term, it))).await;
    }
}

/// Asks a node for its load measurements, and returns those that arrive within `PROBE_TIMEOUT`.
/// Missing ones are not an error here, because the autoscaler warns about them.
async fn read(
    manager: &Manager,
    client: &RpcClient,
    node: NodeId,
    probe: Probe,
) -> (NodeId, Reading) {
    let mut reading = Reading::default();
    if let Some(peer) = Peer::find(manager, client, node)
        && timeout(PROBE_TIMEOUT, ask(&peer, probe, &mut reading)).await.is_err()
    {
        tracing::debug!(%node, "a node did not report its load in time");
    }
    (node, reading)
}

async fn ask(peer: &Peer, Probe { tasks, services }: Probe, reading: &mut Reading) {
    if !tasks.is_empty() {
        reading.tasks = peer.ask(&UsageRequest::of(tasks)).await.unwrap_or_default().tasks;
    }
    let loads = |service| async move {
        peer.ask(&LoadsRequest { service }).await.ok().map(|loads| (service, loads))
    };
    for chunk in services.chunks(CALLS_MAX) {
        let calls: Vec<_> = chunk.iter().copied().map(loads).collect();
        reading.services.extend(join_all(calls).await.into_iter().flatten());
    }
}
