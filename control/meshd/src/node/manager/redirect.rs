//! Redirects nodes to the managers of a recovered cluster.
//!
//! Normally a node calls the managers that it knows. After a recovery, that can miss the recovered
//! cluster: its manager may have a new address, or former managers may come back and form a quorum
//! among themselves. So the managers of a recovered cluster keep calling the nodes that send them
//! no heartbeat. A node accepts such a call only if its own records name the caller as a manager.
//! An outbound-only node cannot be called, so it [searches](ManagerTracker::search) by itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use futures::{StreamExt as _, stream};
use mesh_control::{
    model::{Node, Role},
    store::{Marks, Store},
    timing::HEARTBEAT,
};
use mesh_types::{NodeId, Revision, nat::Nat, record::RecordSet};
use parking_lot::Mutex;
use rand::seq::IteratorRandom as _;
use ring::digest::{SHA256, digest};
use tokio::sync::watch;

use super::Manager;
use crate::{
    node::{
        base::{clock, persist::Settings},
        manager,
    },
    rpc::{
        CallError, RpcClient,
        directory::{BehindNat, Directory},
        messages::{ManagersRequest, RecoveryRequest, RecoveryResponse},
    },
    tls::Expect,
};

/// How long a node may take to answer. Also used as the pause before the nodes are called again.
const CALL_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of concurrent calls.
const CALLS_MAX: usize = 128;
/// The most addresses at which one attempt looks for the managers.
const ADDRESSES_MAX: usize = 16;
/// How long a node's `Ready` state is not trusted after a cluster recovery. During this time the
/// state may still date from before the recovery, rather than from a new heartbeat.
const FRESH_MS: u64 = 5000;
/// A manager that was silent for this long does not count as working.
pub(crate) const MANAGER_SILENCE_MAX: Duration = HEARTBEAT.saturating_mul(2);

/// What this node must tell a manager that is recovering the cluster. That manager asks for the
/// highest revision and ids that the node has seen, and then points the node's session at the new
/// managers.
pub(crate) struct ManagerTracker {
    pub(crate) received: watch::Receiver<Revision>,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    pub(crate) settings: watch::Receiver<Arc<Settings>>,
    /// The source and time of the last update from a manager with a quorum.
    pub(crate) last_update: Mutex<Option<(SocketAddr, Instant)>>,
    /// The latest announcement of a cluster recovery. The session switches to the managers that it
    /// lists.
    pub(crate) redirect: watch::Sender<RecoveryRequest>,
}

impl ManagerTracker {
    /// Records an update from a manager with a quorum. `None` means that the node has no such
    /// manager.
    pub(crate) fn managed_by(&self, manager: Option<SocketAddr>) {
        let now = manager.map(|manager| (manager, Instant::now()));
        *self.last_update.lock() = now;
    }

    /// The highest revision, endpoint id, node number and VNI that this node has seen. A recovered
    /// cluster continues above them.
    pub(crate) fn seen(&self) -> Marks {
        let revision = *self.received.borrow();
        let node = self.settings.borrow().managers.iter().map(|manager| manager.number).max();
        Marks::of(&self.records.borrow()).merge(Marks { revision, node, ..Marks::default() })
    }

    /// This node's managers, for a peer that has lost its own.
    pub(crate) fn managers(&self) -> RecoveryRequest {
        let managers = self.settings.borrow().managers.clone();

        // The revision is read first, so that the records include it.
        let revision = *self.received.borrow();
        let records = Arc::clone(&self.records.borrow());
        let name_digests = name_digests(&records).map(|names| names.into_values().collect());
        RecoveryRequest { revision, managers, name_digests, leaderless_among: None }
    }

    /// Like [`Self::managers`], with what only a manager knows. `own` is this node.
    pub(crate) fn describe(&self, own: NodeId, manager: Option<&Manager>) -> RecoveryRequest {
        let mut answer = self.managers();
        let Some(manager) = manager else { return answer };

        let leadership = manager.raft.leadership().borrow().clone();
        let votes = |node: &Node| leadership.voters.contains_key(&node.voter());

        // The answer must have all that the last quorum decided.
        let can_attest = |store: &Store| {
            store.revision <= answer.revision && store.nodes.get(&own).is_some_and(votes)
        };
        if !leadership.has_quorum && manager.raft.read(can_attest) {
            answer.leaderless_among = Some(leadership.voters.keys().copied().collect());
        }
        answer
    }

    /// The manager with which this node has its session, if that manager has a quorum.
    pub(crate) fn manager(&self) -> Option<SocketAddr> {
        let last_update = *self.last_update.lock();
        last_update.filter(|(_, at)| at.elapsed() < MANAGER_SILENCE_MAX).map(|(by, _)| by)
    }

    /// While this node is outbound-only and has no manager, keeps asking random peers for theirs.
    pub(crate) async fn search(self: Arc<Self>, client: RpcClient) {
        let is_outbound_only = |nat: Option<Nat>| nat.is_some_and(|nat| nat.outbound_only);
        while is_outbound_only(self.settings.borrow().nat) {
            tokio::time::sleep(CALL_TIMEOUT).await;
            if self.manager().is_some() || self.settings.borrow().removed {
                continue;
            }
            let records = Arc::clone(&self.records.borrow());
            let peers = records.nodes.values().filter(|it| !is_outbound_only(it.nat));
            let Some(peer) = peers.choose(&mut rand::rng()) else { continue };
            let address = peer.gossip_address();
            if let Ok(hint) = ask(&client, address, Expect::Node(peer.id)).await {
                // After a failure, the next round tries again.
                let _ = self.follow(&client, hint.managers.iter().map(|it| it.address)).await;
            }
        }
    }

    /// Switches to the managers of a recovered cluster, if one of them is at one of these
    /// `addresses`, and returns whether it is. Fails if no known manager answers at any new
    /// address.
    ///
    /// Anybody may have named the addresses. So the answer counts only from a node that this node's
    /// records list as a manager, just like a call from the managers.
    pub(crate) async fn follow(
        &self,
        client: &RpcClient,
        addresses: impl IntoIterator<Item = SocketAddr>,
    ) -> Result<bool, CallError> {
        let (known, records) = (self.managers().managers, Arc::clone(&self.records.borrow()));
        let is_new = |address: &SocketAddr| known.iter().all(|it| it.address != *address);
        // The directory would lead to a manager behind NAT at its former addresses.
        let client = client.unconnected();
        client.set_directory(Directory::default());
        let addresses = Vec::from_iter(addresses.into_iter().filter(is_new).take(ADDRESSES_MAX));
        let managers = Vec::from_iter(records.nodes.values().filter(|it| it.manager));
        let mut result = Ok(false);
        for address in addresses {
            for manager in &managers {
                match ask(&client, address, Expect::ThisManager(manager.id)).await {
                    Ok(found) => return Ok(self.switch(found)),
                    Err(error) => result = Err(error),
                }
            }
        }
        result
    }

    /// Points the session at other managers, if they have recovered the cluster since.
    fn switch(&self, request: RecoveryRequest) -> bool {
        let is_newer = request.revision > self.seen().revision
            && request.revision >= self.redirect.borrow().revision
            && !request.managers.is_empty()
            && request.managers != self.settings.borrow().managers;
        if is_newer {
            self.redirect.send_replace(request);
        }
        is_newer
    }

    pub(crate) fn answer(&self, request: RecoveryRequest) -> RecoveryResponse {
        let seen = self.seen();
        self.switch(request);
        RecoveryResponse { seen, managed_by: self.manager() }
    }
}

/// A digest of each name in the zone with its meaning. Nodes of different releases compare them, so
/// their input must stay as it is.
pub(crate) fn name_digests(records: &RecordSet) -> Option<BTreeMap<&str, u64>> {
    let ingress = records.ingress()?;

    let mut digests = BTreeMap::new();
    for (name, service) in &ingress.dns_names {
        let floating = Vec::from_iter(ingress.floating.iter().filter(|(_, id)| *id == service));
        let bindings = records.services.get(&(ingress.id, *service)).map(|record| &record.bindings);
        let meaning = serde_json::to_vec(&(name, service, floating, bindings)).ok()?;

        let hash = digest(&SHA256, &meaning);
        digests.insert(name.as_str(), u64::from_be_bytes(*hash.as_ref().first_chunk()?));
    }
    Some(digests)
}

/// Asks a node for its managers.
pub(crate) async fn ask(
    client: &RpcClient,
    at: SocketAddr,
    node: Expect,
) -> Result<RecoveryRequest, CallError> {
    client.ask(at, node, &ManagersRequest::default(), CALL_TIMEOUT).await
}

/// Returns a node's id, and the address at which it answers calls.
pub(crate) fn target(node: &Node) -> (NodeId, SocketAddr) {
    (node.id, node.gossip_address())
}

/// Builds the directory that tells node `own` how to reach the other nodes. It is built from the
/// store, because `own` may have no records yet.
///
/// It is not yet known which nodes behind NAT are reachable at their private address. So each
/// plausible private address is tried before the public one.
pub(crate) fn directory(store: &Store, own: NodeId) -> Directory {
    let behind_nat = |node: &Node| {
        let Nat { address: private, outbound_only, .. } = node.description.nat?;
        Some(BehindNat { public: node.address.ip(), private, outbound_only, neighbour: false })
    };
    let own_nat = store.nodes.get(&own).and_then(behind_nat);
    let nodes = store.nodes.values().filter_map(|node| {
        let peer_nat = behind_nat(node)?;
        let neighbour = own_nat.is_some_and(|own_nat| own_nat.may_reach(&peer_nat));
        Some((node.id, BehindNat { neighbour, ..peer_nat }))
    });
    let managers = store.nodes.values().filter(|node| node.spec.role == Role::Manager);
    let mut managers: Vec<_> = managers.map(manager::address).collect();
    managers.sort_by_key(|manager| manager.node != own);
    Directory { own: Some(own), nodes: nodes.collect(), managers }
}

/// Makes one call to each of these nodes.
pub(crate) async fn call_all(
    client: &RpcClient,
    nodes: Vec<(NodeId, SocketAddr)>,
    request: &RecoveryRequest,
) -> Vec<(NodeId, Result<RecoveryResponse, CallError>)> {
    let call = |(node, address)| async move {
        let answer = client.ask(address, Expect::Node(node), request, CALL_TIMEOUT).await;
        // Close the connection, or one would stay open to every node.
        client.forget(address);
        (node, answer)
    };
    stream::iter(nodes).map(call).buffer_unordered(CALLS_MAX).collect().await
}

/// Keeps sending the current list of managers to the nodes that may have missed the cluster's last
/// recovery. Every manager does this, since such a node knows only some of the managers.
///
/// If the cluster was never recovered, this returns at once. A later recovery is still announced,
/// because it starts a new [`Manager`], which calls this again.
pub(crate) async fn announce(manager: &Manager, client: &RpcClient) {
    let mut refused = BTreeSet::new();
    loop {
        match manager.raft.read(|store| Some(store.cluster.as_ref()?.recovered)) {
            // This manager has not received the store yet, so check again later.
            None => {}
            Some(None) => return,
            Some(Some(recovered)) => {
                let fresh = clock::wall_ms().abs_diff(recovered.at_ms) < FRESH_MS;
                let missed = |node: &&Node| {
                    let may_have_missed = fresh || node.is_down();
                    may_have_missed && !node.status.has_left()
                };
                let nodes = manager
                    .raft
                    .read(|store| store.nodes.values().filter(missed).map(target).collect());
                let managers = manager::addresses(manager);
                let request = RecoveryRequest {
                    revision: recovered.revision,
                    managers,
                    ..RecoveryRequest::default()
                };
                for (node, answer) in call_all(client, nodes, &request).await {
                    if let Err(CallError::Refused(error)) = answer
                        && refused.insert(node)
                    {
                        tracing::warn!(%node, %error, "a node refuses the recovery");
                    }
                }
            }
        }
        tokio::time::sleep(CALL_TIMEOUT).await;
    }
}
