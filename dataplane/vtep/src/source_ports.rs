//! Several UDP source ports, so that NICs, bonds and routers spread the traffic between two nodes.
//! The packets of a peer's SA number `n` leave from the ESP port plus `n`, and go to its ESP port.
//!
//! A firewall may pass only the ESP port, so another port is used only while probes prove it. Each
//! is probed while it has traffic to the peer, and in a small cluster also for new keys. A port
//! that [loses packets](mesh_paths::port_loss) counts as unproven.

use std::{
    collections::BTreeMap, net::SocketAddr, os::fd::OwnedFd, sync::atomic::Ordering, time::Duration,
};

use mesh_esp::{
    Queue,
    echo::{Echo, Kind},
};
use mesh_net_types::{Epoch, NodeNumber};
use mesh_paths::{
    port_loss::{Port, PortLoss},
    proof::{Proofs, Verdict},
};

use crate::{
    control::Setup,
    lookup::{Lookup, PeerEntry},
    outbox::Outbox,
    shared::Shared,
    socket,
};

/// How often the timer thread looks for ports that have had traffic.
const SCAN_INTERVAL: Duration = Duration::from_millis(500);
/// The most trials that start at once, and the pause before the next ones. This bounds the probes
/// of a large cluster, whose ports are then tested less often.
const BATCH: (usize, Duration) = (32, Duration::from_millis(100));
/// With more peers, or on a metered link, a port is first probed when it has traffic. Its flows
/// take the ESP port until then.
const EAGER_PEERS_MAX: usize = 16;
/// The nonces from here on belong to the probes that measure loss, and the lower ones to trials.
const LOSS_NONCES: u64 = 1 << 62;

/// Opens a socket for each queue. The first has none, because its port is the ESP port. Neither has
/// a port that belongs to another program, or to another part of mesh.
pub(crate) fn open(setup: &Setup) -> Vec<Option<OwnedFd>> {
    let open = |port: usize| {
        let is_free = |it: &SocketAddr| port > 0 && !setup.reserved_ports.contains(&it.port());
        let local = address(setup.local, port).filter(is_free)?;
        socket::for_sending(local)
            .inspect_err(|error| tracing::warn!(%error, "cannot send from UDP {local}"))
            .ok()
    };
    (0..setup.queues).map(open).collect()
}

/// The address that is `port` ports above the ESP port.
pub(crate) fn address(esp: SocketAddr, port: usize) -> Option<SocketAddr> {
    Some(SocketAddr::new(esp.ip(), esp.port().checked_add(port as u16)?))
}

/// The port that a probe tests.
fn port_of(probe: Echo) -> usize {
    probe.sent.as_micros() as usize % Queue::MAX
}

/// Whether a probe has arrived `from` the address and the port that its sender gave it.
pub(crate) fn is_unchanged(probe: Echo, sender: &PeerEntry, from: Option<SocketAddr>) -> bool {
    from.is_some() && from == sender.address.get().and_then(|esp| address(esp, port_of(probe)))
}

/// Probes the ports, and passes the verdicts to the sending threads and the BPF programs.
#[derive(Default)]
pub(crate) struct Prover {
    proofs: Proofs<Port>,
    loss: PortLoss,
    /// What [`PortLoss::avoided`] returned when it was last applied.
    avoided: BTreeMap<Port, bool>,
    /// The peers that take several ports, each with its keys and its number of ports.
    peers: Vec<(NodeNumber, Epoch, usize)>,
    /// The ports that have had traffic, and whose trials have yet to start.
    busy: Vec<Port>,
    /// The ports that wait for their first trial with the current keys. The busy ones go first.
    unprobed: Vec<Port>,
    serial: u64,
    /// When the latest trials started.
    started: Option<Duration>,
}

impl Prover {
    pub(crate) fn tables_changed(&mut self, shared: &Shared, lookup: &Lookup) {
        let peers = lookup.peers.iter().filter(|peer| peer.ports > 1);
        let peers =
            peers.filter_map(|it| Some((it.node, it.tx.first()?.epoch, it.ports))).collect();
        // Most changes are of endpoints.
        if self.peers == peers {
            return;
        }
        self.peers = peers;
        let mut all = BTreeMap::new();
        for &(node, keys, count) in &self.peers {
            // An earlier process may have proven a port that this one could not open.
            let ports = shared.state.ports(node);
            ports.proven.store(shared.usable_ports(ports), Ordering::Relaxed);
            // What it has reported is measured afresh.
            for port in 1..Queue::MAX {
                ports.set_lossy(port, self.avoided.get(&(node, port)) == Some(&true));
            }
            let open = (0..count).filter(|port| shared.source_port(*port).is_some());
            all.extend(open.map(|port| ((node, port), keys)));
        }
        self.loss.retain(|port| all.contains_key(port));

        let rekeyed = self.proofs.set_peers(&all).into_iter();
        if lookup.peers.len() <= EAGER_PEERS_MAX {
            self.unprobed.extend(rekeyed.filter(|(node, _)| !lookup.metered.contains(node)));
        }
        self.unprobed.sort_unstable();
        self.unprobed.dedup();
    }

    /// Starts the next trials. If no busy port waits, looks for those that have had traffic.
    fn start_trials(&mut self, now: Duration, shared: &Shared, lookup: &Lookup) {
        if self.busy.is_empty() {
            for peer in lookup.peers.iter().filter(|peer| peer.ports > 1) {
                let wanted = shared.state.ports(peer.node).wanted.swap(0, Ordering::Relaxed)
                    | lookup.bpf_peer(peer).map_or(0, |entry| entry.take_wanted_ports());
                let wanted = (1..peer.ports).filter(|port| wanted >> port & 1 != 0);
                self.busy.extend(wanted.map(|port| (peer.node, port)));
            }
        }

        for &(node, port) in self.busy.iter().rev().take(BATCH.0) {
            let is_in_use = shared.usable_ports(shared.state.ports(node)) >> port & 1 != 0;
            if is_in_use || self.loss.avoids((node, port)) {
                self.loss.had_traffic(now, (node, port));
            }
        }

        for port in
            std::iter::from_fn(|| self.busy.pop().or_else(|| self.unprobed.pop())).take(BATCH.0)
        {
            self.serial += Queue::MAX as u64;
            self.proofs.reached(now, port, Duration::ZERO, &mut || self.serial + port.1 as u64);
        }
        self.started = Some(now);
    }

    /// When the next trials start. It is `None` if no peer takes several ports.
    fn next_start(&self) -> Option<Duration> {
        let pause =
            if self.busy.is_empty() && self.unprobed.is_empty() { SCAN_INTERVAL } else { BATCH.1 };
        (!self.peers.is_empty()).then(|| self.started.map_or(Duration::ZERO, |at| at + pause))
    }

    pub(crate) fn answered(&mut self, now: Duration, peer: NodeNumber, reply: Echo) {
        let nonce = reply.sent.as_micros() as u64;
        if let Some(rest) = nonce.checked_sub(LOSS_NONCES) {
            self.loss.answered(peer, rest / Queue::MAX as u64);
        } else {
            self.proofs.answered(now, (peer, port_of(reply)), nonce);
        }
    }

    fn measure_loss(&mut self, now: Duration, lookup: &Lookup, outbox: &mut Outbox<'_>) {
        for probe in self.loss.tick(now) {
            let (node, port) = probe.port;
            let Some(peer) = lookup.node(node.get()) else { continue };

            let from = if probe.is_reference { 0 } else { port };
            let nonce = LOSS_NONCES + probe.serial * Queue::MAX as u64 + from as u64;
            let sent = Duration::from_micros(nonce);
            let echo = Echo { kind: Kind::PortRequest, relay: None, sent };
            outbox.probe_port(lookup, (peer, port), from, echo, probe.is_full_size);
        }
    }

    /// Takes the new verdicts of the trials, overruled by what has changed about loss. A port that
    /// has recovered returns with its next trial.
    fn take_verdicts(&mut self) -> BTreeMap<Port, Verdict> {
        let mut verdicts = self.proofs.take_verdicts();
        let before = std::mem::replace(&mut self.avoided, self.loss.avoided());

        for port in before.keys().chain(self.avoided.keys()) {
            if verdicts.contains_key(port) || before.get(port) != self.avoided.get(port) {
                verdicts.insert(*port, Verdict::Unverified);
            }
        }
        verdicts
    }

    /// Sends the probes that are due, and applies the verdicts. Returns when to call it again.
    pub(crate) fn run(
        &mut self,
        now: Duration,
        (shared, lookup): (&Shared, &Lookup),
        outbox: &mut Outbox<'_>,
    ) -> Option<Duration> {
        if self.next_start().is_some_and(|at| at <= now) {
            self.start_trials(now, shared, lookup);
        }
        for ((node, port), nonce) in self.proofs.tick(now) {
            let sent = Duration::from_micros(nonce);
            if let Some(peer) = lookup.node(node.get()) {
                let probe = Echo { kind: Kind::PortRequest, relay: None, sent };
                // It has full size, because the port's route may have a lower MTU.
                outbox.probe_port(lookup, (peer, port), port, probe, true);
            }
        }
        self.measure_loss(now, lookup, outbox);

        for ((node, port), verdict) in self.take_verdicts() {
            let Some(peer) = lookup.node(node.get()).and_then(|at| lookup.peers.get(at)) else {
                continue;
            };
            let ports = shared.state.ports(node);
            ports.set_proven(port, verdict == Verdict::Verified);
            ports.set_lossy(port, self.avoided.get(&(node, port)) == Some(&true));
            shared.update_destination(lookup, peer);
        }
        [self.proofs.wake(), self.loss.wake(), self.next_start()].into_iter().flatten().min()
    }
}
