//! Sends a holder's claims to the nodes whose tasks use its addresses.
//!
//! Each peer has a task of its own, so that a dead one delays no other.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::floating::outgoing::{FRESH, REPEAT};
use mesh_types::NodeNumber;
use tokio::{
    sync::watch,
    task::JoinSet,
    time::{Instant, timeout},
};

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

        let records = Arc::clone(&self.node.records.borrow());
        self.peers.retain(|peer, _| records.nodes.contains_key(peer));
        while self.tasks.try_join_next().is_some() {}

        // The same task sends the withdrawal, so that it cannot overtake a later claim.
        for peer in self.peers.keys() {
            wanted.entry(*peer).or_default();
        }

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

/// Tells a peer what this node holds, until the channel closes.
async fn announce(
    node: Arc<TakeOver>,
    peer: NodeNumber,
    mut held: watch::Receiver<BTreeSet<IpAddr>>,
) {
    let mut backoff = RETRY;
    let mut changed_at = Instant::now();

    loop {
        let addresses = held.borrow_and_update().clone();
        let is_withdrawal = addresses.is_empty();
        let has_arrived = send(&node, peer, addresses).await;

        let pause = if has_arrived { REPEAT } else { backoff };
        backoff = if has_arrived { RETRY } else { REPEAT.min(backoff * 2) };

        // A claim that is no longer fresh loses to each later one, so it needs no withdrawal.
        let is_done = is_withdrawal && (has_arrived || changed_at.elapsed() >= FRESH);
        let pause = if is_done { Duration::MAX } else { pause };

        match timeout(pause, held.changed()).await {
            Ok(Ok(())) => (backoff, changed_at) = (RETRY, Instant::now()),
            Ok(Err(_)) => return,
            Err(_) => {}
        }
    }
}

/// Returns whether the claim has arrived.
async fn send(node: &TakeOver, peer: NodeNumber, addresses: BTreeSet<IpAddr>) -> bool {
    let record = node.records.borrow().nodes.get(&peer).cloned();
    let Some(peer) = record else { return false };

    let claim = OutgoingClaim { addresses };
    let expected = Expect::Node(peer.id);
    node.client.ask(peer.gossip_address(), expected, &claim, CALL_TIMEOUT).await.is_ok()
}
