//! A thread's outgoing packets. The outbox encrypts them, adds a relay header (the envelope) where
//! needed, and sends them in batches.

use std::{os::fd::OwnedFd, sync::atomic::Ordering};

use mesh_ebpf_core::ecn;
use mesh_esp::{
    Queue,
    echo::{self, Echo},
    envelope,
    gso::Segmenter,
    reopen::Reopen,
    vnet::VnetHdr,
    wire::{self, HEADROOM, SEQUENCE_MAX, TAILROOM},
};

use crate::{
    backlog::Backlog,
    lookup::{Lookup, PeerEntry, TxEntry},
    oversized::Oversized,
    shared::Shared,
    socket::{BYTES_MAX, Outer, SEGMENTS_MAX, Send, Sender, WhenFull, to_sockaddr},
    state::Drop,
};

/// A batch is sent once it has this many bytes: one GSO frame, or a few hundred small packets.
const BATCH_BYTES: usize = 48 << 10;
/// The maximum number of messages in one `sendmmsg` batch. Small packets to many peers reach this
/// limit before `BATCH_BYTES`.
const BATCH_SENDS: usize = 64;
/// The size of the packet buffer. It must hold an almost full batch plus one more GSO frame. The
/// extra 256 KiB are enough for a 64 KiB frame that is split into 500-byte segments, each with its
/// own headers.
const BUFFER_LEN: usize = BATCH_BYTES + (256 << 10);
/// A fragmentation threshold that no datagram exceeds. Pass it to send a datagram unfragmented.
pub(crate) const NO_FRAGMENTS: usize = usize::MAX;

/// The packets that a thread has yet to send. They refer to peers by their index in the current
/// `Lookup`. So the thread must call `flush` before it switches to a new `Lookup`, and
/// `tables_changed` afterwards.
pub(crate) struct Outbox<'a> {
    shared: &'a Shared,
    socket: &'a OwnedFd,
    sender: Sender,
    /// The backlog of each source port's socket.
    backlogs: [Backlog; Queue::MAX],
    oversized: Oversized,
    /// The thread's queue number, which selects the outbound SA that it uses for each peer, and
    /// its source port.
    queue: usize,
    packets: Vec<u8>,
    used: usize,
    sends: Vec<Send>,
    /// Caches each peer's socket address. The `u32` is the value that the counter
    /// `Address::changes` had at the time, and reveals when the cached address is stale.
    addresses: Vec<(u32, Option<(libc::sockaddr_storage, libc::socklen_t)>)>,
}

impl<'a> Outbox<'a> {
    pub(crate) fn new(
        shared: &'a Shared,
        socket: &'a OwnedFd,
        queue: usize,
        when_full: WhenFull,
    ) -> Self {
        Self {
            shared,
            socket,
            sender: Sender::new(when_full),
            backlogs: std::array::from_fn(|_| Backlog::new(shared.queues())),
            oversized: Oversized::default(),
            queue,
            packets: vec![0; BUFFER_LEN],
            used: 0,
            sends: Vec::with_capacity(2 * BATCH_SENDS),
            addresses: Vec::new(),
        }
    }

    /// Clears the cached peer addresses, because a new `Lookup` may give the peers other indexes.
    pub(crate) fn tables_changed(&mut self) {
        self.addresses.clear();
    }

    /// Chooses the outer headers of a task's frame to a peer.
    pub(crate) fn outer(&self, peer: &PeerEntry, frame: &[u8]) -> Outer {
        let state = &self.shared.state;
        // Each SA has one port. Otherwise its packets would take different paths, and those of the
        // slower path would fall out of the replay window.
        let mut port = self.queue % peer.ports.max(1);
        if port != 0 {
            let ports = state.ports(peer.node);
            ports.want(port);
            port *= usize::from(self.shared.usable_ports(ports) >> port & 1);
        }
        let inner = frame.first_chunk().and_then(ecn::tos).unwrap_or(0);
        let copies_dscp = state.copies_dscp().load(Ordering::Relaxed) != 0;
        Outer { port: port as u8, tos: ecn::outer(inner, peer.takes_ecn, copies_dscp) }
    }

    /// The socket of a source port, and its backlog.
    fn exit<'b>(
        (shared, esp): (&'a Shared, &'a OwnedFd),
        backlogs: &'b mut [Backlog; Queue::MAX],
        port: u8,
    ) -> (&'a OwnedFd, &'b mut Backlog) {
        let socket = shared.source_port(port.into()).or_else(|| shared.spare_port.in_use());
        (socket.unwrap_or(esp), &mut backlogs[usize::from(port) % Queue::MAX])
    }

    /// Whether the uplink's queue has room for a frame of `len` bytes.
    pub(crate) fn admits(&mut self, outer: Outer, len: usize) -> bool {
        let (socket, backlog) =
            Self::exit((self.shared, self.socket), &mut self.backlogs, outer.port);
        backlog.admits(socket, len)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.used >= BATCH_BYTES || self.sends.len() >= BATCH_SENDS
    }

    /// Encrypts each segment of a frame for `peer`, and adds a relay header if there is a `relay`.
    /// A datagram of more than `limit` bytes is fragmented. Returns the total length of the inner
    /// frames.
    pub(crate) fn encrypt(
        &mut self,
        lookup: &Lookup,
        (peer, relay): (usize, Option<usize>),
        vni: u32,
        segments: &Segmenter<'_>,
        (outer, limit): (Outer, usize),
    ) -> Result<u64, Drop> {
        let entry = lookup.peers.get(peer).ok_or(Drop::NoPeer)?;
        let (hop, start) = relay.map_or((peer, 0), |relay| (relay, envelope::LEN));
        let hop_entry = self.resolve(lookup, hop)?;
        let count = segments.count();
        self.reserve(count * (start + wire::packet_len(segments.full_len()) + TAILROOM))?;
        let (sa, first) = self.reserve_sequences(entry, count)?;
        let envelopes = relay.map(|_| self.reserve_sequences(hop_entry, count)).transpose()?;
        let mut bytes = 0;
        for index in 0..count {
            let datagram = self.packets.get_mut(self.used..).unwrap_or_default();
            let packet = datagram.get_mut(start..).unwrap_or_default();
            let inner = segments.write(index, packet.get_mut(HEADROOM..).unwrap_or_default());
            let sequence = first + index as u64;
            let length = match envelopes {
                None if outer.port != 0 => {
                    wire::seal_relayed(&sa.key, sa.spi, sequence, vni, packet, inner)
                }
                None => wire::seal(&sa.key, sa.spi, sequence, vni, packet, inner),
                Some((hop, first)) => {
                    let length = wire::seal_relayed(&sa.key, sa.spi, sequence, vni, packet, inner);
                    length.and_then(|length| {
                        let datagram = datagram.get_mut(..start + length).unwrap_or_default();
                        let sequence = first + index as u64;
                        let fits = datagram.len() <= limit;
                        let wrap = if fits { envelope::wrap } else { envelope::wrap_oversized };
                        wrap(&hop.key, hop.spi, sequence, entry.node, datagram)?;
                        Ok(datagram.len())
                    })
                }
            };
            self.add((hop, hop_entry), length.map_err(|_| Drop::TooBig)?, (outer, limit));
            bytes += inner as u64;
        }
        Ok(bytes)
    }

    /// Queues an echo (a keepalive or a relay test) for `peer`, through the relay that the echo
    /// names. A failure is not counted as a drop, because it already shows as a missing reply.
    pub(crate) fn echo(&mut self, lookup: &Lookup, peer: usize, echo: Echo) {
        let relay = match echo.relay.map(|relay| lookup.relay(relay.get())) {
            Some(None) => return,
            relay => relay.flatten(),
        };
        self.add_echo(lookup, (peer, relay), &echo.encode(), 0, Outer::default());
    }

    /// Queues a request to reopen a NAT mapping, which goes to `peer` directly.
    pub(crate) fn reopen(&mut self, lookup: &Lookup, peer: usize, request: Reopen) {
        self.add_echo(lookup, (peer, None), &request.to_echo().encode(), 0, Outer::default());
    }

    /// Sends a probe for the source port `port`, from the port `from`. It takes the SA of `port`
    /// either way, so that it meets the same receiving thread.
    pub(crate) fn probe_port(
        &mut self,
        lookup: &Lookup,
        (peer, port): (usize, usize),
        from: usize,
        probe: Echo,
        is_full_size: bool,
    ) {
        let Some(entry) = lookup.peers.get(peer) else { return };
        let datagram = self.shared.state.peer(entry.node).datagram_max();
        let mut frame = probe.encode().to_vec();
        if is_full_size && datagram <= wire::DATAGRAM_MAX {
            frame.resize(wire::inner_len(datagram).max(echo::LEN), 0);
        }
        self.add_echo(lookup, (peer, None), &frame, port, Outer { port: from as u8, tos: 0 });

        // Probes in one batch would be lost together.
        self.flush();
    }

    fn add_echo(
        &mut self,
        lookup: &Lookup,
        to: (usize, Option<usize>),
        frame: &[u8],
        queue: usize,
        outer: Outer,
    ) {
        if let Ok(segments) = Segmenter::new(&VnetHdr::default(), frame) {
            // Take the SA of that queue, whichever thread sends the echo.
            let own = std::mem::replace(&mut self.queue, queue);
            let _ = self.encrypt(lookup, to, echo::VNI, &segments, (outer, NO_FRAGMENTS));
            self.queue = own;
        }
        if self.is_full() {
            self.flush();
        }
    }

    /// Queues an ESP packet that this node relays to `peer`, without changing it. A packet of more
    /// than `limit` bytes is fragmented.
    pub(crate) fn forward(
        &mut self,
        lookup: &Lookup,
        peer: usize,
        packet: &[u8],
        limit: usize,
    ) -> Result<(), Drop> {
        if self.sends.len() >= BATCH_SENDS {
            self.flush();
        }
        let entry = self.resolve(lookup, peer)?;
        self.reserve(packet.len())?;
        let space = self.packets.get_mut(self.used..self.used + packet.len());
        space.ok_or(Drop::TooBig)?.copy_from_slice(packet);
        self.add((peer, entry), packet.len(), (Outer::default(), limit));
        Ok(())
    }

    /// Brings this thread's copy of a peer's address up to date, and returns the peer.
    fn resolve<'l>(&mut self, lookup: &'l Lookup, peer: usize) -> Result<&'l PeerEntry, Drop> {
        if self.addresses.is_empty() {
            self.addresses.resize(lookup.peers.len(), (0, None));
        }
        let (Some(known), Some(entry)) = (self.addresses.get_mut(peer), lookup.peers.get(peer))
        else {
            return Err(Drop::NoPeer);
        };
        let changes = entry.address.changes();
        if known.1.is_none() || known.0 != changes {
            *known = (changes, Some(to_sockaddr(entry.address.get().ok_or(Drop::NoAddress)?)));
        }
        Ok(entry)
    }

    /// Makes room for this many bytes in the packet buffer, by sending the queued packets if
    /// necessary.
    fn reserve(&mut self, bytes: usize) -> Result<(), Drop> {
        if self.used + bytes > self.packets.len() {
            self.flush();
        }
        if bytes > self.packets.len() { Err(Drop::TooBig) } else { Ok(()) }
    }

    /// Reserves `count` sequence numbers for packets to a peer. Returns the outbound SA that this
    /// thread uses, and the first number.
    fn reserve_sequences<'l>(
        &self,
        peer: &'l PeerEntry,
        count: usize,
    ) -> Result<(&'l TxEntry, u64), Drop> {
        let sa = peer.tx.get(self.queue % peer.tx.len().max(1)).ok_or(Drop::NoKeys)?;
        let first = self.shared.state.take(sa.slot, sa.id, count as u64).ok_or(Drop::NoKeys)?;
        if first.saturating_add(count as u64) > SEQUENCE_MAX {
            return Err(Drop::Exhausted);
        }
        Ok((sa, first))
    }

    /// Queues the packet that was just written to the buffer. If it exceeds `limit`, it is sent at
    /// once in fragments.
    fn add(
        &mut self,
        (peer, entry): (usize, &PeerEntry),
        len: usize,
        (outer, limit): (Outer, usize),
    ) {
        if len <= limit {
            self.append(peer, outer, len);
        } else if let Err(drop) = self.send_in_fragments(entry, outer.port, len, limit) {
            self.shared.state.count(drop, 1);
        }
    }

    /// Flushes the queued packets, and then sends the newest packet in the buffer as IP fragments.
    ///
    /// The fragmented packet still counts towards the batch's size. Otherwise a stream of oversized
    /// packets would never end the batch, and the thread would never check for a new configuration.
    #[cold]
    fn send_in_fragments(
        &mut self,
        peer: &PeerEntry,
        port: u8,
        len: usize,
        limit: usize,
    ) -> Result<(), Drop> {
        self.send_pending();
        let start = self.used;
        self.used += len;
        let (socket, _) = Self::exit((self.shared, self.socket), &mut self.backlogs, port);
        let to = peer.address.get().ok_or(Drop::NoAddress)?;
        let datagram = self.packets.get(start..start + len).ok_or(Drop::TooBig)?;
        self.oversized.send(&mut self.sender, (socket, to), datagram, limit)
    }

    /// Queues the packet that was just written to the buffer. It joins the previous `Send` if both
    /// fit in one UDP GSO message. Otherwise it starts a new `Send`.
    fn append(&mut self, peer: usize, outer: Outer, len: usize) {
        let start = self.used;
        self.used += len;
        if let Some(last) = self.sends.last_mut()
            && (last.peer, last.outer) == (peer, outer)
            && last.start + last.len == start
            && last.len == last.count * last.segment
            && len <= last.segment
            && last.count < SEGMENTS_MAX
            && last.len + len <= BYTES_MAX
        {
            last.len += len;
            last.count += 1;
        } else {
            self.sends.push(Send { start, len, segment: len, count: 1, peer, outer });
        }
    }

    /// Sends all packets, and starts a new batch.
    pub(crate) fn flush(&mut self) {
        self.send_pending();
        self.used = 0;
    }

    fn send_pending(&mut self) {
        if self.sends.is_empty() {
            return;
        }
        let Self { shared, socket, sender, backlogs, packets, sends, addresses, .. } = self;
        let unspecified = to_sockaddr(([0, 0, 0, 0], 0).into());
        let to =
            |peer: usize| addresses.get(peer).and_then(|(_, a)| a.as_ref()).unwrap_or(&unspecified);
        for sends in sends.chunk_by(|a, b| a.outer.port == b.outer.port) {
            let port = sends.first().map_or(0, |send| send.outer.port);
            let (socket, backlog) = Self::exit((shared, socket), backlogs, port);
            backlog.send(socket, sends, |sends| {
                sender.send(socket, packets, sends, to, |send, error| {
                    shared.state.count(Drop::of_send(&error), send.count as u64);
                });
            });
        }
        sends.clear();
    }
}
