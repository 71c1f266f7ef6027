//! Exchanges multicast groups with the nodes that share an overlay with multicast.
//!
//! Groups change as often as tasks like, so they stay out of the store, and a join needs no quorum.
//! A node that has not reported gets every group.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use futures::future::join_all;
use mesh_dataplane::layer2::multicast_peers;
use mesh_types::{
    NodeId, NodeNumber,
    multicast::Groups,
    record::{NodeRecord, RecordSet},
};
use tokio::{
    sync::watch,
    time::{Instant, sleep},
};

use super::dataplane;
use crate::{
    rpc::{Route, RpcClient},
    tls::Expect,
};

/// How often the tasks' groups are read. Older kernels send no notification of a join.
const POLL: Duration = Duration::from_millis(250);
/// Reading takes at most this share of the time, on a node with many tasks.
const POLL_SHARE: u32 = 200;
/// How often an unchanged report is repeated, for a peer that has restarted.
const REPEAT: Duration = Duration::from_secs(30);
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// A peer that has not answered is left alone for so long, so that it rarely delays the others.
const RETRY: Duration = Duration::from_secs(3);

/// Gives the data plane a peer's report.
pub(crate) fn note(
    dataplane: &dataplane::Handle,
    records: &RecordSet,
    from: NodeId,
    groups: Groups,
) -> Result<()> {
    let peer = records.nodes.values().find(|node| node.id == from).context("unknown node")?;
    dataplane.groups.send_if_modified(|all| {
        all.retain(|number, _| records.nodes.contains_key(number));
        all.insert(peer.number, groups.clone()) != Some(groups)
    });
    Ok(())
}

/// The last call to a peer.
struct Sent {
    /// `None` if the call failed.
    groups: Option<Groups>,
    at: Instant,
}

impl Sent {
    fn suffices(&self, groups: &Groups) -> bool {
        match &self.groups {
            Some(sent) => sent == groups && self.at.elapsed() < REPEAT,
            None => self.at.elapsed() < RETRY,
        }
    }
}

/// Reports this node's groups to its peers. Without a peer, it waits for the records to change.
pub(crate) async fn report(
    own: NodeNumber,
    mut records: watch::Receiver<Arc<RecordSet>>,
    dataplane: dataplane::Handle,
    client: RpcClient,
) {
    let mut sent: BTreeMap<NodeNumber, Sent> = BTreeMap::new();
    loop {
        let peers = peers(&records.borrow_and_update(), own);
        sent.retain(|number, _| peers.iter().any(|peer| peer.number == *number));
        if peers.is_empty() {
            match records.changed().await {
                Ok(()) => continue,
                Err(_) => return,
            }
        }
        let read = dataplane.with_engine(|engine| {
            let began = std::time::Instant::now();
            (engine.joined_groups(), began.elapsed())
        });
        let Ok((groups, took)) = read.await else { return };
        let is_due =
            |it: &&NodeRecord| !sent.get(&it.number).is_some_and(|it| it.suffices(&groups));
        let calls =
            Vec::from_iter(peers.iter().filter(is_due).map(|it| send(&client, it, &groups)));
        sent.extend(join_all(calls).await);
        sleep((took * POLL_SHARE).clamp(POLL, RETRY)).await;
    }
}

async fn send(client: &RpcClient, peer: &NodeRecord, groups: &Groups) -> (NodeNumber, Sent) {
    let (at, node) = (peer.gossip_address(), Expect::Node(peer.id));
    let called = client.call(at, node, Route::Groups, groups, CALL_TIMEOUT).await;
    (peer.number, Sent { groups: called.ok().map(|()| groups.clone()), at: Instant::now() })
}

fn peers(records: &RecordSet, own: NodeNumber) -> Vec<NodeRecord> {
    let numbers = multicast_peers(records, own).flat_map(|(_, peers)| peers.into_keys());
    let nodes = BTreeSet::from_iter(numbers).into_iter().filter_map(|it| records.nodes.get(&it));
    nodes.filter(|node| !node.lost).cloned().collect()
}
