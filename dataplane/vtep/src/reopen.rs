//! Sends, passes on and serves the requests of [`mesh_esp::reopen`].

use std::{collections::BTreeMap, time::Duration};

use mesh_esp::{
    Route,
    echo::{Echo, Kind},
    reopen::{Reopen, Silence, TICK},
};
use mesh_net_types::NodeNumber;

use crate::{lookup::Lookup, outbox::Outbox, state::State};

/// Watches the packets to the peers that accept no inbound connections.
#[derive(Default)]
pub(crate) struct Reopener {
    peers: BTreeMap<NodeNumber, Silence>,
    next_tick: Duration,
}

impl Reopener {
    pub(crate) fn tables_changed(&mut self, lookup: &Lookup) {
        let mut before = std::mem::take(&mut self.peers);
        if lookup.relays.is_empty() {
            return;
        }

        for peer in lookup.peers.iter().filter(|peer| peer.route == Route::Learned) {
            self.peers.insert(peer.node, before.remove(&peer.node).unwrap_or_default());
        }
    }

    /// Sends the requests that are due. Returns how long the next call may wait.
    pub(crate) fn run(
        &mut self,
        now: Duration,
        lookup: &Lookup,
        state: &State,
        outbox: &mut Outbox<'_>,
    ) -> Duration {
        if self.peers.is_empty() {
            return Duration::MAX;
        }
        if now < self.next_tick {
            return self.next_tick - now;
        }
        self.next_tick = now + TICK;

        for (node, silence) in &mut self.peers {
            let peer = lookup.node(node.get()).and_then(|index| lookup.peers.get(index));
            let Some(peer) = peer else { continue };
            let (sent, received) = lookup.packets(peer, state);

            // A new mapping answers the requests, even if the traffic flows only one way.
            let answers = received + u64::from(peer.address.changes());
            if !silence.tick(now, sent, answers) {
                continue;
            }

            for relay in lookup.relays.iter().filter_map(|relay| lookup.relay(relay.get())) {
                outbox.reopen(lookup, relay, Reopen::To(*node));
            }
        }

        outbox.flush();
        TICK
    }
}

/// Serves a request from the peer with the index `sender`.
pub(crate) fn serve(lookup: &Lookup, sender: usize, request: Reopen, outbox: &mut Outbox<'_>) {
    let Some(sender) = lookup.peers.get(sender) else { return };

    match request {
        Reopen::To(node) if !lookup.outbound_only => {
            let Some(peer) = lookup.node(node.get()) else { return };
            outbox.reopen(lookup, peer, Reopen::For(sender.node));
        }
        Reopen::For(node) if lookup.outbound_only => {
            let Some(peer) = lookup.node(node.get()) else { return };
            let keepalive = Echo { kind: Kind::Request, relay: None, sent: Duration::ZERO };
            outbox.echo(lookup, peer, keepalive);
        }
        _ => {}
    }
}
