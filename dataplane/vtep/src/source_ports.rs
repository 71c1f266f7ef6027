//! A UDP source port for each queue, so that NICs, bonds and routers spread the traffic between two
//! nodes. Queue `q` sends from the ESP port plus `q`. All packets still go to the peer's ESP port.
//!
//! A firewall may pass only the ESP port, so a queue uses its port only while probes prove it. Each
//! port is probed once for new keys, and after that only while its queue has traffic to the peer.

use std::{
    collections::BTreeMap, net::SocketAddr, os::fd::OwnedFd, sync::atomic::Ordering, time::Duration,
};

use mesh_esp::{
    Queue,
    echo::{Echo, Kind},
};
use mesh_paths::proof::{Proofs, Verdict};
use mesh_types::NodeNumber;

use crate::{
    lookup::{Lookup, PeerEntry},
    outbox::Outbox,
    shared::Shared,
    socket,
};

/// How often the timer thread looks for queues that have had traffic.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The most ports that get their first probe at once, so that a large cluster gets no burst.
const FIRST_PROBES_MAX: usize = 256;
/// The pause between two batches of first probes.
const FIRST_PROBES_PAUSE: Duration = Duration::from_millis(50);

/// A peer, and one of this node's queues.
type Port = (NodeNumber, usize);

/// Opens the socket of each queue. Queue 0 has none, because its port is the ESP port. Neither has
/// a queue whose port belongs to another program.
pub(crate) fn open(esp: SocketAddr, queues: usize) -> Vec<Option<OwnedFd>> {
    let open = |queue: usize| {
        let local = address(esp, queue).filter(|_| queue > 0)?;
        socket::for_sending(local)
            .inspect_err(|error| tracing::warn!(%error, "a queue cannot send from UDP {local}"))
            .ok()
    };
    (0..queues).map(open).collect()
}

fn address(esp: SocketAddr, queue: usize) -> Option<SocketAddr> {
    Some(SocketAddr::new(esp.ip(), esp.port().checked_add(queue as u16)?))
}

/// The queue whose port a probe tests.
fn queue_of(probe: Echo) -> usize {
    probe.sent.as_micros() as usize % Queue::MAX
}

/// Whether a probe has arrived `from` the address and the port that its sender gave it.
pub(crate) fn is_unchanged(probe: Echo, sender: &PeerEntry, from: Option<SocketAddr>) -> bool {
    from.is_some() && from == sender.address.get().and_then(|esp| address(esp, queue_of(probe)))
}

/// Probes the ports, and passes the verdicts to the sending threads and the BPF programs.
#[derive(Default)]
pub(crate) struct Prover {
    proofs: Proofs<Port>,
    /// The ports that wait for their first probe with the current keys.
    unprobed: Vec<Port>,
    serial: u64,
    /// When queues with traffic are next looked for. It is `None` if no peer takes further ports.
    next_scan: Option<Duration>,
}

impl Prover {
    pub(crate) fn tables_changed(&mut self, shared: &Shared, lookup: &Lookup) {
        let queues = || (0..Queue::MAX).filter(|queue| shared.source_port(*queue).is_some());
        let peers = lookup.peers.iter().filter(|peer| peer.takes_ports);
        let keyed = peers.filter_map(|peer| Some((peer.node, peer.tx.first()?.epoch)));
        let ports: BTreeMap<Port, _> =
            keyed.flat_map(|(node, keys)| queues().map(move |it| ((node, it), keys))).collect();
        // An earlier process may have proven a port that this one could not open.
        for ports in lookup.peers.iter().map(|peer| shared.state.ports(peer.node)) {
            ports.proven.store(shared.usable_ports(ports).into(), Ordering::Relaxed);
        }
        self.unprobed.extend(self.proofs.set_peers(&ports));
        self.next_scan = (!ports.is_empty()).then(|| self.next_scan.unwrap_or_default());
    }

    pub(crate) fn answered(&mut self, now: Duration, peer: NodeNumber, reply: Echo) {
        self.proofs.answered(now, (peer, queue_of(reply)), reply.sent.as_micros() as u64);
    }

    /// Sends the probes that are due, and applies the verdicts. Returns when to call it again.
    pub(crate) fn run(
        &mut self,
        now: Duration,
        (shared, lookup): (&Shared, &Lookup),
        outbox: &mut Outbox<'_>,
    ) -> Option<Duration> {
        let mut due = self.unprobed.split_off(self.unprobed.len().saturating_sub(FIRST_PROBES_MAX));
        if self.next_scan.is_some_and(|at| at <= now) {
            self.next_scan = Some(now + SCAN_INTERVAL);
            for peer in lookup.peers.iter().filter(|peer| peer.takes_ports) {
                let used = shared.state.ports(peer.node).used.swap(0, Ordering::Relaxed)
                    | lookup.bpf_peer(peer).map_or(0, |entry| entry.take_used_queues());
                due.extend((1..Queue::MAX).filter(|q| used >> q & 1 != 0).map(|q| (peer.node, q)));
            }
        }
        for port in due {
            self.serial += Queue::MAX as u64;
            self.proofs.reached(now, port, Duration::ZERO, &mut || self.serial + port.1 as u64);
        }
        for ((node, queue), nonce) in self.proofs.tick(now) {
            let sent = Duration::from_micros(nonce);
            if let Some(peer) = lookup.node(node.get()) {
                let probe = Echo { kind: Kind::PortRequest, relay: None, sent };
                outbox.echo_from_queue(lookup, (peer, queue), probe);
            }
        }
        for ((node, queue), verdict) in self.proofs.take_verdicts() {
            let Some(peer) = lookup.node(node.get()).and_then(|at| lookup.peers.get(at)) else {
                continue;
            };
            shared.state.ports(node).set_proven(queue, verdict == Verdict::Verified);
            shared.update_destination(lookup, peer);
        }
        let first_probes = (!self.unprobed.is_empty()).then_some(now + FIRST_PROBES_PAUSE);
        [self.proofs.wake(), self.next_scan, first_probes].into_iter().flatten().min()
    }
}
