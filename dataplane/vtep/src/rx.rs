//! The receive path, from the peers to the TAP. Each queue has one thread.

use std::{
    io::{self, IoSlice},
    net::SocketAddr,
    os::fd::OwnedFd,
    sync::atomic::Ordering,
    thread,
    time::Instant,
};

use mesh_ebpf_core::{ecn, probe};
use mesh_esp::{
    Route,
    echo::{self, Echo},
    envelope,
    gro::{Coalescer, Limits, Place},
    reopen::Reopen,
    wire::{self, Reason},
};

use crate::{
    bpf,
    flow::{Flow, Flows},
    frame,
    lookup::{Lookup, PeerEntry, RxEntry, WindowGuard},
    moderation::{Moderation, PAUSE},
    outbox::Outbox,
    priority::{Priority, SMALL},
    relay,
    shared::{Event, Shared, View},
    socket::{Received, Receiver, WhenFull},
    source_ports,
    state::{Drop, State},
    tap,
};

/// The maximum number of buffers for one `recvmmsg` call. Each holds one packet, or a GRO batch of
/// up to 64 KiB.
const BUFFERS: usize = 32;
/// After decrypting this many bytes, the thread writes the coalesced frames to the TAP, while they
/// are still in the CPU's cache.
const FLUSH_BYTES: usize = 32 << 10;
/// The maximum number of frames that wait to be coalesced. It is roughly the number of small frames
/// that fit in the receive buffers.
const FRAMES: usize = 2048;

/// Forwards the packets that arrive at a socket to the TAP, until the socket fails.
pub(crate) fn run(shared: &Shared, tap: &OwnedFd, socket: &OwnedFd, worker: usize) -> io::Error {
    let udp = tap::supports_udp_gso(tap);
    let mut batch = Batch {
        tap: tap::Queue::new(tap),
        shared,
        state: &shared.state,
        outbox: Outbox::new(shared, socket, worker, WhenFull::Drop),
        echoes: Vec::new(),
        frames: Coalescer::new(Limits { frames: FRAMES, udp, ..Limits::default() }),
        flows: Flows::new(),
        moderation: Moderation::new(Instant::now()),
    };
    let mut priority = Priority::new();
    let mut view = View::new(shared, worker);
    let mut receiver = Receiver::new(socket, BUFFERS);
    // This thread's cache of each peer's address. Each entry also holds the address's change
    // counter (`Address::changes`), which shows when the entry is stale.
    let mut addresses: Vec<(u32, Option<SocketAddr>)> = Vec::new();
    let mut unwritten = 0;
    loop {
        let filled = match receiver.wait() {
            Ok(filled) => filled,
            Err(error) => return error,
        };
        let (lookup, tables_changed) = view.begin();
        if tables_changed {
            batch.outbox.tables_changed();
            addresses.clear();
            addresses.resize(lookup.peers.len(), (0, None));
        }
        let mut small = 0;
        let mut bytes = 0;
        for at in 0..filled {
            let received = receiver.received(at);
            if received.segment <= SMALL {
                small += received.len / received.segment.max(1);
            }
            batch.open(&lookup, &mut receiver.buffers, at, received, &mut addresses);
            bytes += received.len;
            unwritten += received.len;
            if unwritten >= FLUSH_BYTES || at + 1 == filled {
                batch.outbox.flush();
                batch.write(&receiver.buffers);
                unwritten = 0;
            }
        }
        view.end();
        priority.update(small);

        if batch.moderation.update(Instant::now(), filled, bytes) {
            receiver.offer_all();
            if filled < BUFFERS {
                thread::sleep(PAUSE);
            }
        }
    }
}

struct Batch<'a> {
    tap: tap::Queue<'a>,
    shared: &'a Shared,
    state: &'a State,
    frames: Coalescer,
    /// The packets that this receiving thread sends: relayed packets, and replies to keepalives and
    /// relay tests.
    outbox: Outbox<'a>,
    /// Received echo messages (keepalives and relay tests) that are not handled yet. A peer's
    /// address is updated only after a whole batch of its packets is decrypted. The echoes wait for
    /// that, so that the replies go to the new address.
    echoes: Vec<Echo>,
    flows: Flows,
    moderation: Moderation,
}

/// Counters for a run of consecutive packets of one SA.
#[derive(Default)]
pub(crate) struct Run {
    packets: u64,
    bytes: u64,
    replayed: u64,
    forged: u64,
    refused: u64,
    /// Whether one of these packets came from the peer's ESP port, and had the highest sequence
    /// number so far. Only such a packet may update the peer's address.
    pub(crate) newest: bool,
}

impl Run {
    /// Counts a dropped packet, both for its peer and in the total for its drop reason.
    pub(crate) fn dropped(&mut self, state: &State, drop: Drop) {
        self.replayed += u64::from(drop == Drop::Replay);
        self.forged += u64::from(drop == Drop::Forged);
        self.refused += u64::from(!matches!(drop, Drop::Replay | Drop::Forged));
        state.count(drop, 1);
    }
}

/// An SA's replay window, borrowed while consecutive packets of that SA are handled.
enum Window<'a> {
    /// The window is in the memory that the packet process shares with meshd. The BPF programs do
    /// not use it, so a lock can protect it.
    Locked(WindowGuard<'a>),
    /// The window is in a BPF map, where the BPF programs use it at the same time.
    Shared(&'a bpf::Inbound),
}

/// How an authentic packet's sequence number compares with the numbers that its SA has already
/// accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Arrival {
    Newest,
    Late,
    Duplicate,
}

impl Window<'_> {
    /// Returns the full sequence number of a packet, unless the packet is a replay.
    fn check(&mut self, low: u32) -> Option<u64> {
        match self {
            Self::Locked(guard) => {
                let window = guard.window();
                Some(window.infer(low)).filter(|sequence| window.check(*sequence))
            }
            Self::Shared(entry) => entry.check(low).then_some(low.into()),
        }
    }

    /// Records an authentic packet with the number that [`Self::check`] returned.
    fn accept(&mut self, sequence: u64) -> Arrival {
        let (is_newest, is_new) = match self {
            Self::Locked(guard) => {
                let window = guard.window();
                (sequence > window.top(), window.accept(sequence))
            }
            Self::Shared(entry) => {
                let is_new = entry.accept(sequence as u32);
                (entry.is_newest(sequence as u32), is_new)
            }
        };
        match (is_new, is_newest) {
            (true, true) => Arrival::Newest,
            (true, false) => Arrival::Late,
            (false, _) => Arrival::Duplicate,
        }
    }
}

impl Batch<'_> {
    /// Decrypts or forwards all packets in one receive buffer.
    fn open(
        &mut self,
        lookup: &Lookup,
        buffers: &mut [Box<[u8]>],
        at: usize,
        received: Received,
        addresses: &mut [(u32, Option<SocketAddr>)],
    ) {
        let mut start = 0;
        while start < received.len {
            let bytes = buffers.get(at).and_then(|b| b.get(start..received.len));
            let bytes = bytes.unwrap_or_default();
            let first = bytes.get(..received.segment.min(bytes.len())).unwrap_or_default();
            let (spi, wrapped) = match wire::parse(first) {
                Ok(header) => (Some(header.spi), false),
                Err(Reason::Keepalive) => return,
                Err(_) => (envelope::parse(first).map(|header| header.spi), true),
            };
            // Reject a relay header that names an SA in the BPF map. Only the peer's BPF programs
            // send with such an SA, and they never use a relay.
            let find = |spi| lookup.rx(spi).filter(|sa| !wrapped || sa.in_map.is_none());
            let sa = spi.ok_or(Drop::NotEsp).and_then(|spi| find(spi).ok_or(Drop::UnknownSpi));
            match sa {
                Ok(sa) => {
                    let mut run = Run::default();
                    start = if wrapped {
                        // A relay cannot see what it forwards.
                        self.moderation.record(Flow::Other);
                        let (tables, datagrams) = ((lookup, self.state), (bytes, received.segment));
                        start + relay::run(tables, sa, datagrams, &mut self.outbox, &mut run)
                    } else {
                        self.open_run(lookup, sa, buffers, at, received, start, &mut run)
                    };
                    self.account(lookup, sa, &run);
                    if let (true, Some(from)) = (run.newest, received.from) {
                        update_peer_address(self.shared, lookup, sa, from, addresses);
                    }
                    self.handle_echoes(lookup, sa.peer, received.from);
                }
                Err(drop) => {
                    self.state.count(drop, 1);
                    start += received.segment.max(1);
                }
            }
        }
    }

    /// Answers a peer's echo requests, and passes the peer's echo replies to the timer thread.
    fn handle_echoes(&mut self, lookup: &Lookup, peer: usize, source: Option<SocketAddr>) {
        for echo in self.echoes.drain(..) {
            if let Some(request) = Reopen::from_echo(echo) {
                crate::reopen::serve(lookup, peer, request, &mut self.outbox);
                continue;
            }

            match (echo.kind, lookup.peers.get(peer)) {
                (echo::Kind::Request, _) => {
                    self.outbox.echo(lookup, peer, Echo { kind: echo::Kind::Reply, ..echo });
                }
                (echo::Kind::Reply, Some(from)) if lookup.outbound_only => {
                    self.shared.notify(Event::Reply(from.node, echo, Instant::now()));
                }
                (echo::Kind::PortRequest, Some(from))
                    if source_ports::is_unchanged(echo, from, source) =>
                {
                    self.outbox.echo(lookup, peer, Echo { kind: echo::Kind::PortReply, ..echo });
                }
                (echo::Kind::PortReply, Some(from)) => {
                    self.shared.notify(Event::Reply(from.node, echo, Instant::now()));
                }
                (echo::Kind::Reply | echo::Kind::PortRequest | echo::Kind::PortReply, _) => {}
            }
        }
    }

    /// Decrypts consecutive packets of this SA. Returns the offset of the first packet after them.
    #[expect(clippy::too_many_arguments, reason = "the loop's inner half, split for reading")]
    fn open_run(
        &mut self,
        lookup: &Lookup,
        sa: &RxEntry,
        buffers: &mut [Box<[u8]>],
        at: usize,
        received: Received,
        mut start: usize,
        run: &mut Run,
    ) -> usize {
        let may_pause = may_pause(lookup, sa);
        let mut window = match lookup.bpf_inbound(sa) {
            Some(entry) => Window::Shared(entry),
            None => Window::Locked(sa.lock_window(self.state)),
        };
        while start < received.len {
            let end = received.len.min(start + received.segment);
            let Some(datagram) = buffers.get_mut(at).and_then(|b| b.get_mut(start..end)) else {
                return received.len;
            };
            let header = match wire::parse(datagram) {
                Ok(header) if header.spi == sa.spi => header,
                _ => break,
            };
            let sequence = window.check(header.sequence_low);
            let opened = sequence.ok_or(Drop::Replay).and_then(|sequence| {
                wire::open(&sa.key, sequence, datagram).map_err(|reason| match reason {
                    Reason::Forged => Drop::Forged,
                    Reason::Inner => Drop::Inner,
                    _ => Drop::NotEsp,
                })
            });
            // An authentic packet enters the replay window even if its content is then rejected.
            let authentic = !matches!(opened, Err(Drop::Forged | Drop::NotEsp | Drop::Replay));
            let arrival = sequence.filter(|_| authentic).map(|sequence| window.accept(sequence));
            let relayed = opened.as_ref().is_ok_and(|opened| opened.relayed);
            let is_stray =
                opened.as_ref().is_ok_and(|it| is_stray_probe(lookup, sa, it.vni, received.from));
            run.newest |= arrival == Some(Arrival::Newest) && !relayed && !is_stray;
            let opened =
                if arrival == Some(Arrival::Duplicate) { Err(Drop::Replay) } else { opened };
            let result = opened.and_then(|opened| {
                // Ignore a probe that does not come from the peer's known address. The peer will
                // count it as lost. This node counts no drop, because no task's packet was lost.
                if is_stray {
                    return Ok(None);
                }
                let frame = datagram.get_mut(opened.frame.clone()).unwrap_or_default();
                if opened.vni == echo::VNI
                    && let Some(echo) = frame.get(..echo::LEN).and_then(Echo::parse)
                {
                    self.echoes.push(echo);
                    return Ok(None);
                }
                frame::admit(lookup, sa.peer, opened.vni, frame)?;
                if ecn::is_congested(received.tos)
                    && !frame.first_chunk_mut().is_some_and(ecn::mark)
                {
                    return Err(Drop::Congested);
                }
                if !may_pause && opened.vni != probe::VNI {
                    self.moderation.record(Flow::Other);
                }
                run.packets += 1;
                run.bytes += opened.frame.len() as u64;
                Ok(Some(Place {
                    buffer: at as u32,
                    start: (start + opened.frame.start) as u32,
                    end: (start + opened.frame.end) as u32,
                }))
            });
            match result {
                Ok(Some(place)) => self.push(buffers, place),
                Ok(None) => {}
                Err(drop) => run.dropped(self.state, drop),
            }
            start = end;
        }
        start
    }

    fn push(&mut self, buffers: &[Box<[u8]>], place: Place) {
        let part = |place: Place| part(buffers, place);
        if self.frames.push(part(place), place).is_err() {
            self.write(buffers);
            // The write has emptied the coalescer, so this cannot fail.
            let _ = self.frames.push(part(place), place);
        }
    }

    /// Writes the coalesced frames to the TAP.
    fn write(&mut self, buffers: &[Box<[u8]>]) {
        let Self { tap, state, frames, flows, moderation, .. } = self;
        frames.drain(|output| {
            let vnet = output.vnet.encode();
            let mut parts = [IoSlice::new(&[]); PARTS];
            let mut count = 0;
            let places = output.places().map(|place| part(buffers, place));
            for bytes in [&vnet[..], output.header].into_iter().chain(places) {
                if let (false, Some(at)) = (bytes.is_empty(), parts.get_mut(count)) {
                    *at = IoSlice::new(bytes);
                    count += 1;
                }
            }
            let parts = parts.get(..count).unwrap_or_default();
            if tap.write(parts).is_err() {
                state.count(Drop::NotDelivered, output.frames() as u64);
            }

            if let Some(flow) = parts.get(1).and_then(|headers| flows.classify(headers)) {
                moderation.record(flow);
            }
        });
    }

    fn account(&self, lookup: &Lookup, sa: &RxEntry, run: &Run) {
        let Some(peer) = lookup.peers.get(sa.peer) else { return };
        let counters = self.state.peer(peer.node);
        for (counter, value) in [
            (&counters.rx_packets, run.packets),
            (&counters.rx_bytes, run.bytes),
            (&counters.replayed, run.replayed),
            (&counters.forged, run.forged),
            (&counters.refused, run.refused),
        ] {
            if value > 0 {
                counter.fetch_add(value, Ordering::Relaxed);
            }
        }
    }
}

/// The maximum number of iovecs in one write to the TAP: one for the virtio header, one for the
/// frame's headers, and up to 128 coalesced segments.
const PARTS: usize = 2 + 128;

fn part(buffers: &[Box<[u8]>], place: Place) -> &[u8] {
    let range = place.start as usize..place.end as usize;
    buffers.get(place.buffer as usize).and_then(|b| b.get(range)).unwrap_or_default()
}

/// Whether a stream on this SA may cause pauses.
///
/// Lone packets must be able to pass on the BPF path. The programs soon decrypt their own SA again,
/// and would overtake waiting packets.
fn may_pause(lookup: &Lookup, sa: &RxEntry) -> bool {
    let peer = lookup.peers.get(sa.peer).and_then(|peer| lookup.bpf_peer(peer));
    let has_bpf_path = peer.is_some_and(bpf::Peer::is_sending);

    has_bpf_path && sa.in_map.is_none()
}

/// Whether a packet is a probe that the peer's BPF programs sent from a different address than the
/// peer's packet process uses.
///
/// That happens if the peer's host applies NAT only to packets from sockets. Such a probe must not
/// be answered, and must not update the peer's stored address. Otherwise the stored address would
/// alternate between the two sources.
fn is_stray_probe(lookup: &Lookup, sa: &RxEntry, vni: u32, from: Option<SocketAddr>) -> bool {
    let is_elsewhere =
        |peer: &PeerEntry| peer.route != Route::Neighbour && peer.address.get() != from;
    // An SA that is in the BPF map carries only packets from the peer's BPF programs, and those use
    // VNI 0 only for probes.
    vni == 0 && sa.in_map.is_some() && lookup.peers.get(sa.peer).is_some_and(is_elsewhere)
}

/// Sets a peer's address to the source of its newest authentic packet.
fn update_peer_address(
    shared: &Shared,
    lookup: &Lookup,
    sa: &RxEntry,
    from: SocketAddr,
    addresses: &mut [(u32, Option<SocketAddr>)],
) {
    let (Some(peer), Some(known)) = (lookup.peers.get(sa.peer), addresses.get_mut(sa.peer)) else {
        return;
    };
    let changes = peer.address.changes();
    if *known == (changes, Some(from)) {
        return;
    }
    if peer.route != Route::Neighbour && peer.address.get() != Some(from) {
        peer.address.set(from, shared.state.peer(peer.node));
        shared.update_destination(lookup, peer);
    }
    *known = (peer.address.changes(), Some(from));
}
