//! Asks peers whether they make this node unnecessary for addresses that it may serve badly.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use futures::future::join_all;
use mesh_types::{NodeNumber, record::NodeRecord};
use rand::seq::SliceRandom as _;
use tokio::{sync::watch, time::sleep};

use super::session::uses_bgp;
use crate::{
    gossip::update, node::network::floating::take_over::TakeOver, rpc::messages::CoverRequest,
    tls::Expect,
};

const CALL_TIMEOUT: Duration = Duration::from_secs(1);
const PAUSE: Duration = Duration::from_secs(1);
/// Without a quorum all nodes keep asking, so each asks only so many at a time.
const PEERS_MAX: usize = 6;

/// A [rank](mesh_dataplane::floating::routed::rank) for each address.
pub(super) type Ranks = BTreeMap<IpAddr, u8>;

/// Takes this node's ranks, and answers with the best lower ones of peers, or else `u8::MAX`.
pub(super) async fn run(
    node: Arc<TakeOver>,
    mut unwilling: watch::Receiver<Ranks>,
    answers: watch::Sender<Ranks>,
) {
    let mut covering = BTreeSet::new();
    let mut asked = BTreeSet::new();

    loop {
        let own = unwilling.borrow_and_update().clone();
        let request = CoverRequest { addresses: own.keys().copied().collect() };
        if request.addresses.is_empty() {
            asked.clear();
            update(&answers, BTreeMap::new());
            if unwilling.changed().await.is_err() {
                return;
            }
            continue;
        }

        let peers = choose_peers(&node, &covering, &asked);
        let has_new_peer = peers.iter().any(|peer| !asked.contains(&peer.number));
        asked.extend(peers.iter().map(|peer| peer.number));

        let mut calls = Vec::new();
        for peer in &peers {
            let expected = Expect::Node(peer.id);
            calls.push(node.client.ask(peer.gossip_address(), expected, &request, CALL_TIMEOUT));
        }
        let responses = join_all(calls).await;

        covering.clear();
        let mut best = Ranks::from_iter(own.keys().map(|address| (*address, u8::MAX)));
        for (peer, response) in peers.iter().zip(responses) {
            let Ok(response) = response else { continue };
            let fit = response.addresses.into_iter().map(|address| (address, 0_u8));

            for (address, rank) in fit.chain(response.ranks) {
                if own.get(&address).is_some_and(|own| rank < *own) && rank < best[&address] {
                    best.insert(address, rank);
                    covering.insert(peer.number);
                }
            }
        }

        let is_covered = best.values().all(|rank| *rank != u8::MAX);
        update(&answers, best);

        // An operator waits for a drain, and few nodes of a large cluster may have the address.
        let is_drained = node.records.borrow().nodes.get(&node.own).is_some_and(|own| own.drained);
        let is_urgent = is_drained && has_new_peer && !is_covered;
        if !is_urgent {
            sleep(PAUSE).await;
        }
    }
}

/// The peers that are `covering` come first, or the route would flap with each choice.
fn choose_peers(
    node: &TakeOver,
    covering: &BTreeSet<NodeNumber>,
    asked: &BTreeSet<NodeNumber>,
) -> Vec<NodeRecord> {
    let records = Arc::clone(&node.records.borrow());
    let is_peer = |peer: &&NodeRecord| peer.number != node.own && !peer.is_outbound_only();

    let mut peers = Vec::from_iter(records.nodes.values().filter(is_peer));
    if uses_bgp(&records, node.own) {
        // Nothing shows that the router uses a peer without BGP, so a session never yields to it.
        peers.retain(|peer| uses_bgp(&records, peer.number));
    }

    peers.shuffle(&mut rand::rng());
    peers.sort_by_key(|peer| {
        (!covering.contains(&peer.number), peer.lost || peer.drained, asked.contains(&peer.number))
    });
    peers.into_iter().take(PEERS_MAX).cloned().collect()
}
