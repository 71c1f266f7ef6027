//! The timer thread, which probes the queues' [source ports](crate::source_ports).
//!
//! On a node that accepts no inbound connections (an outbound-only node), it also keeps the NAT
//! router's mappings open, and chooses a relay for each peer that needs one. It runs in the packet
//! process, because traffic must keep flowing while meshd is down.

use std::{
    collections::BTreeMap,
    io,
    net::{IpAddr, SocketAddr},
    os::fd::OwnedFd,
    sync::{
        atomic::Ordering,
        mpsc::{Receiver, RecvTimeoutError},
    },
    time::{Duration, Instant},
};

use mesh_esp::{
    Route,
    echo::{Echo, Kind},
    keepalive::{Keepalives, Traffic},
    relay::{Choice, TICK},
};
use mesh_net_types::NodeNumber;

use crate::{
    lookup::{Lookup, PeerEntry},
    outbox::Outbox,
    priority::Priority,
    reopen::Reopener,
    shared::{Event, Shared, View},
    socket::WhenFull,
    source_ports::Prover,
};

/// A peer that needs a relay.
struct Relayed {
    choice: Choice,
    /// The first value is the number of packets sent to the peer so far. The second is when the
    /// timer thread last saw that number grow.
    sent: (u64, Option<Duration>),
}

struct Timers<'a> {
    shared: &'a Shared,
    outbox: Outbox<'a>,
    start: Instant,
    keepalives: Keepalives,
    ports: Prover,
    reopener: Reopener,
    relayed: BTreeMap<NodeNumber, Relayed>,
}

/// Runs the timers. `receive` is called with the socket of a newly opened source port, and must
/// start a thread that receives from it.
pub(crate) fn run<'a>(
    shared: &'a Shared,
    events: &Receiver<Event>,
    (socket, local): (&'a OwnedFd, SocketAddr),
    worker: usize,
    receive: impl Fn(&'a OwnedFd) -> io::Result<()>,
) -> io::Error {
    let mut view = View::new(shared, worker);
    let mut timers = Timers {
        shared,
        outbox: Outbox::new(shared, socket, 0, WhenFull::Drop),
        start: Instant::now(),
        keepalives: Keepalives::default(),
        ports: Prover::default(),
        reopener: Reopener::default(),
        relayed: BTreeMap::new(),
    };
    let mut priority = Priority::new();
    loop {
        let (lookup, new) = view.begin();
        if new {
            timers.tables_changed(&lookup);
        }
        let now = timers.time(Instant::now());
        let due = timers.ports.run(now, (shared, &lookup), &mut timers.outbox);
        let mut pause = due.map_or(Duration::MAX, |due| due.saturating_sub(now));
        pause = pause.min(timers.reopener.run(now, &lookup, &shared.state, &mut timers.outbox));
        if lookup.outbound_only {
            pause = pause.min(TICK);
            if let Some(socket) = timers.keep_alive(&lookup, now, local.ip())
                && let Err(error) = receive(socket)
            {
                return error;
            }
            timers.probe_relays(&lookup, now);
            timers.outbox.flush();
            // Tell the BPF programs which source port to use. This must follow the flush, because
            // the kernel assigns a new socket's port only at its first send.
            shared.set_source_port(&lookup, shared.spare_port.number().unwrap_or(local.port()));
        }
        drop(lookup);
        view.end();
        priority.update(0);
        let ticked = Instant::now();
        // Handle queued echo replies before running the timers, even if the timers are overdue.
        loop {
            match events.recv_timeout(pause.saturating_sub(ticked.elapsed())) {
                Ok(Event::Reply(peer, echo, at)) => {
                    timers.answered(peer, echo, at);
                    if echo.kind == Kind::PortReply {
                        // Apply the verdict as soon as the queued replies are handled.
                        pause = Duration::ZERO;
                    }
                    // A stream of replies must not keep the timers from running.
                    if at.saturating_duration_since(ticked) >= TICK {
                        break;
                    }
                }
                Ok(Event::Tables) | Err(RecvTimeoutError::Timeout) => break,
                Err(error) => return io::Error::other(error),
            }
        }
    }
}

impl<'a> Timers<'a> {
    /// Converts `at` to the time since this thread started. It is rounded down to microseconds, the
    /// precision of an echo's timestamp.
    fn time(&self, at: Instant) -> Duration {
        Duration::from_micros(at.saturating_duration_since(self.start).as_micros() as u64)
    }

    fn tables_changed(&mut self, lookup: &Lookup) {
        self.outbox.tables_changed();
        self.ports.tables_changed(self.shared, lookup);
        self.reopener.tables_changed(lookup);
        self.keepalives.set_pace(lookup.metered.clone(), lookup.relays.first().copied());

        let count = lookup.peers.iter().filter(|peer| peer.route == Route::Relayed).count();
        let mut before = std::mem::take(&mut self.relayed);
        for peer in &lookup.peers {
            let counters = self.shared.state.peer(peer.node);
            if peer.route != Route::Relayed {
                counters.set_relay(None, false);
                continue;
            }
            let new = || Relayed { choice: Choice::new(counters.relay()), sent: (0, None) };
            let mut relayed = before.remove(&peer.node).unwrap_or_else(new);
            relayed.choice.set_relays(&lookup.relays);
            relayed.choice.set_pace(count, lookup.metered.contains(&peer.node));
            self.relayed.insert(peer.node, relayed);
        }
    }

    /// Sends the keepalives that are due, after switching to a new UDP source port if that is due
    /// too. If the switch created a socket, returns it, so that the caller can start to receive
    /// from it.
    fn keep_alive(&mut self, lookup: &Lookup, now: Duration, local: IpAddr) -> Option<&'a OwnedFd> {
        let shared = self.shared;
        self.keepalives.set_all_urgent(shared.is_daemon_down());

        let traffic = |peer: &PeerEntry| {
            let (sent, received) = lookup.packets(peer, &shared.state);
            Some((peer.node, Traffic { keys: peer.tx.first()?.id, sent, received }))
        };
        let peers = lookup.peers.iter().filter(|it| it.route == Route::Announced && it.echoes);
        let due = self.keepalives.tick(now, &peers.filter_map(traffic).collect());
        let mut created = None;
        if due.new_port {
            // Stop the BPF programs from sending while the UDP source port changes. A packet from
            // the old port would make the peer reply to that port again.
            shared.set_source_port(lookup, 0);
            match shared.spare_port.change(local) {
                Ok(socket) => created = socket,
                Err(error) => tracing::debug!(%error, "cannot open another source port"),
            }
        }
        for peer in due.peers.iter().filter_map(|peer| lookup.node(peer.get())) {
            self.outbox.echo(lookup, peer, Echo { kind: Kind::Request, relay: None, sent: now });
        }
        created
    }

    fn probe_relays(&mut self, lookup: &Lookup, now: Duration) {
        for (node, Relayed { choice, sent }) in &mut self.relayed {
            let Some(peer) = lookup.node(node.get()) else { continue };
            let counters = self.shared.state.peer(*node);
            let packets = counters.tx_packets.load(Ordering::Relaxed);
            if packets != sent.0 {
                *sent = (packets, Some(now));
            }
            for relay in choice.tick(now, sent.1) {
                let echo = Echo { kind: Kind::Request, relay: Some(relay), sent: now };
                self.outbox.echo(lookup, peer, echo);
            }
            counters.set_relay(choice.relay(), choice.works());
        }
    }

    fn answered(&mut self, peer: NodeNumber, echo: Echo, at: Instant) {
        let now = self.time(at);
        match (echo.relay, self.relayed.get_mut(&peer)) {
            (None, _) if echo.kind == Kind::PortReply => self.ports.answered(now, peer, echo),
            (None, _) => self.keepalives.answered_by(now, peer),
            (Some(relay), Some(Relayed { choice, .. })) => {
                choice.answered(now, relay, echo.sent);
                self.shared.state.peer(peer).set_relay(choice.relay(), choice.works());
            }
            (Some(_), None) => {}
        }
    }
}
