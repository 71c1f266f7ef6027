//! Sends a holder's claims to the nodes whose tasks use its addresses.
//!
//! Each peer has a task of its own, so that a dead one delays no other.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::floating::outgoing::REPEAT;
use mesh_types::NodeNumber;
use tokio::{sync::watch, task::JoinSet, time::timeout};

use crate::{
    gossip::update,
    node::network::floating::{fitness::Senders, take_over::TakeOver},
    rpc::messages::OutgoingClaim,
    tls::Expect,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause after the first failed call. It doubles up to [`REPEAT`].
const RETRY: Duration = Duration::from_millis(100);

pub(super) struct Announcer {
    node: Arc<TakeOver>,
    peers: BTreeMap<NodeNumber, watch::Sender<BTreeSet<IpAddr>>>,
    tasks: JoinSet<()>,
}

impl Announcer {
    pub(super) fn new(node: Arc<TakeOver>) -> Self {
        Self { node, peers: BTreeMap::new(), tasks: JoinSet::new() }
    }

    /// Sets the addresses that this node holds, and who sends by them.
    pub(super) fn follow(&mut self, held: &BTreeSet<IpAddr>, senders: &Senders) {
        let mut wanted: BTreeMap<NodeNumber, BTreeSet<IpAddr>> = BTreeMap::new();
        for (address, nodes) in senders.iter().filter(|(address, _)| held.contains(*address)) {
            for peer in nodes {
                wanted.entry(*peer).or_default().insert(*address);
            }
        }
        wanted.remove(&self.node.own);

        self.peers.retain(|peer, _| wanted.contains_key(peer));
        while self.tasks.try_join_next().is_some() {}

        for (peer, addresses) in wanted {
            if let Some(channel) = self.peers.get(&peer) {
                update(channel, addresses);
            } else {
                let (channel, receiver) = watch::channel(addresses);
                self.tasks.spawn(announce(Arc::clone(&self.node), peer, receiver));
                self.peers.insert(peer, channel);
            }
        }
    }
}

/// Repeats the claim until its channel closes, and then withdraws it.
async fn announce(
    node: Arc<TakeOver>,
    peer: NodeNumber,
    mut held: watch::Receiver<BTreeSet<IpAddr>>,
) {
    let mut backoff = RETRY;

    loop {
        let addresses = held.borrow_and_update().clone();
        let has_arrived = send(&node, peer, addresses).await;

        let pause = if has_arrived { REPEAT } else { backoff };
        backoff = if has_arrived { RETRY } else { REPEAT.min(backoff * 2) };
        if let Ok(Err(_)) = timeout(pause, held.changed()).await {
            break;
        }
    }
    send(&node, peer, BTreeSet::new()).await;
}

/// Returns whether the claim has arrived.
async fn send(node: &TakeOver, peer: NodeNumber, addresses: BTreeSet<IpAddr>) -> bool {
    let record = node.records.borrow().nodes.get(&peer).cloned();
    let Some(peer) = record else { return false };

    let claim = OutgoingClaim { addresses };
    let expected = Expect::Node(peer.id);
    node.client.ask(peer.gossip_address(), expected, &claim, CALL_TIMEOUT).await.is_ok()
}
