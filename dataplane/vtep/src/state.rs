//! The state that outlives the packet process: sequence numbers, replay windows and statistics. It
//! is a memfd that meshd and the packet process both map.
//!
//! A sequence number is reserved in this memory *before* a packet is encrypted with it. So no
//! matter when the process is killed, its successor never reuses a number.

#![allow(unsafe_code, reason = "memory that is shared with another process")]

use std::{
    cell::UnsafeCell,
    collections::BTreeSet,
    hash::{DefaultHasher, Hash as _, Hasher as _},
    io,
    mem::size_of,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    num::NonZeroUsize,
    os::fd::{AsFd, OwnedFd},
    ptr::NonNull,
    sync::atomic::{AtomicU16, AtomicU32, AtomicU64, Ordering},
};

use mesh_esp::{Queue, SaId, Slot, replay::Window};
use mesh_net_types::NodeNumber;
use nix::{
    sys::{
        memfd::{MFdFlags, memfd_create},
        mman::{MapFlags, ProtFlags, mmap, munmap},
    },
    unistd::ftruncate,
};

use crate::bpf::Counts;

/// The first word of the shared memory, which identifies its layout.
///
/// If this value differs after an upgrade, meshd cannot reuse the existing memory, and must discard
/// the encryption keys with it. So keep the layout compatible: add fields only at the end or in
/// padding.
const LAYOUT: u64 = 0x6d65_7368_0000_0002;
/// The maximum number of peers, which is the size of the table of per-peer counters.
pub(crate) const PEERS: usize = 4096;
/// The value of `owner` in an unused SA slot or an unused entry of peer counters.
const UNOWNED: u64 = 0;
/// The value of `PeerCounters::owner` after the peer was removed. Linear probing continues past
/// such an entry.
const TOMBSTONE: u64 = u64::MAX;

/// Why packets were dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(usize)]
pub enum Drop {
    /// The data from the TAP is not a valid frame.
    Malformed,
    /// The destination is unknown.
    NoPeer,
    /// There are no keys for sending to the peer.
    NoKeys,
    /// The SA's sequence numbers are used up.
    Exhausted,
    /// The packet is too large for a UDP datagram, or it exceeds the link's MTU and was not
    /// fragmented.
    TooBig,
    /// The kernel refused to send the packet.
    NotSent,
    /// The packet's length or SPI is invalid for our ESP.
    NotEsp,
    /// No SA has the packet's SPI.
    UnknownSpi,
    /// The packet is a duplicate, or older than the replay window.
    Replay,
    /// The packet failed authentication.
    Forged,
    /// The packet is authentic, but holds no VXLAN frame.
    Inner,
    /// The packet is authentic, but its source endpoint or network does not belong to the peer.
    NotPeers,
    /// The packet is authentic, but its destination is not on this node.
    NotHere,
    /// The TAP refused the frame.
    NotDelivered,
    /// The peer's address is unknown. The peer accepts no inbound connections, so it must send
    /// first, and has not done so yet.
    NoAddress,
    /// The peer needs a relay, and none has been found.
    NoRelay,
    /// The packet's relay header is authentic, but this node does not relay to the destination that
    /// it names.
    NotRelayed,
    /// The packet's sender has exceeded the rate at which this node relays for it.
    RelayRate,
    /// The uplink is slower than the tasks, and its queue is long enough.
    Backlog,
    /// The underlay marked the packet as congested, and the inner packet cannot carry the mark.
    Congested,
}

impl Drop {
    /// All reasons, in the order of their declaration.
    pub const ALL: [Self; 20] = [
        Self::Malformed,
        Self::NoPeer,
        Self::NoKeys,
        Self::Exhausted,
        Self::TooBig,
        Self::NotSent,
        Self::NotEsp,
        Self::UnknownSpi,
        Self::Replay,
        Self::Forged,
        Self::Inner,
        Self::NotPeers,
        Self::NotHere,
        Self::NotDelivered,
        Self::NoAddress,
        Self::NoRelay,
        Self::NotRelayed,
        Self::RelayRate,
        Self::Backlog,
        Self::Congested,
    ];

    /// Returns the drop reason under which to count a packet whose send failed with `error`.
    pub(crate) fn of_send(error: &io::Error) -> Self {
        if error.raw_os_error() == Some(libc::EMSGSIZE) { Self::TooBig } else { Self::NotSent }
    }

    /// The label in metrics and statistics.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Malformed => "esp_malformed",
            Self::NoPeer => "esp_no_peer",
            Self::NoKeys => "esp_no_keys",
            Self::Exhausted => "esp_exhausted",
            Self::TooBig => "esp_too_big",
            Self::NotSent => "esp_not_sent",
            Self::Backlog => "esp_backlog",
            Self::Congested => "congested",
            Self::NotEsp => "esp_not_esp",
            Self::UnknownSpi => "esp_unknown_spi",
            Self::Replay => "esp_replay",
            Self::Forged => "esp_forged",
            Self::Inner => "esp_inner",
            Self::NotPeers => "esp_not_peers",
            Self::NotHere => "esp_not_here",
            Self::NotDelivered => "esp_not_delivered",
            Self::NoAddress => "esp_no_address",
            Self::NoRelay => "esp_no_relay",
            Self::NotRelayed => "esp_not_relayed",
            Self::RelayRate => "esp_relay_rate",
        }
    }
}

/// The sequence counter of an outbound SA.
#[repr(C)]
#[derive(Debug)]
struct TxSlot {
    owner: AtomicU64,
    next: AtomicU64,
}

#[repr(C)]
struct RxSlot {
    owner: AtomicU64,
    window: Window,
}

/// Where an inbound SA's replay window is stored. This never changes during the SA's life.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WindowLocation {
    /// In the SA's slot of the shared memory ([`State`]).
    State,
    /// In a BPF map. If the SA's entry is gone from the map, the window is lost and the SA is
    /// unusable.
    Map,
}

/// Returns the value that marks a shared-memory slot as owned by an SA that was handed to the BPF
/// programs.
///
/// A slot's `owner` field normally holds the SA's id. This value differs from the id, so
/// [`State::take`] gives the packet process no sequence numbers for the SA. Reusing the field lets
/// one atomic store both claim the slot and record the handover.
const fn placed(id: SaId) -> u64 {
    !id.0
}

/// A copy of a peer's counters from the BPF map, so that they survive when the map is replaced.
/// Each holds the highest value read so far.
#[repr(C)]
struct SavedCounts([AtomicU64; 7]);

/// The state of the [source ports](crate::source_ports) for one peer. Bit `n` stands for the ESP
/// port plus `n`.
#[repr(C)]
pub(crate) struct PeerPorts {
    pub(crate) proven: AtomicU16,
    /// The ports whose loss the operator should know of.
    pub(crate) lossy: AtomicU16,
    /// The ports that packets have belonged to since the timer thread last looked.
    pub(crate) wanted: AtomicU32,
    /// The tasks' packets that the packet process has sent from each port.
    pub(crate) packets: [AtomicU64; Queue::MAX],
}

impl PeerPorts {
    pub(crate) fn set_proven(&self, port: usize, proven: bool) {
        set_bit(&self.proven, port, proven);
    }

    pub(crate) fn set_lossy(&self, port: usize, lossy: bool) {
        set_bit(&self.lossy, port, lossy);
    }

    pub(crate) fn want(&self, port: usize) {
        if self.wanted.load(Ordering::Relaxed) >> port & 1 == 0 {
            self.wanted.fetch_or(1 << port, Ordering::Relaxed);
        }
    }

    pub(crate) fn count(&self, port: usize, packets: usize) {
        self.packets[port % Queue::MAX].fetch_add(packets as u64, Ordering::Relaxed);
    }

    fn clear(&self) {
        self.proven.store(0, Ordering::Relaxed);
        self.lossy.store(0, Ordering::Relaxed);
        self.packets.iter().for_each(|count| count.store(0, Ordering::Relaxed));
    }
}

/// Changes a word that only the timer thread writes.
fn set_bit(bits: &AtomicU16, bit: usize, is_set: bool) {
    let others = bits.load(Ordering::Relaxed) & !(1 << bit);
    bits.store(others | u16::from(is_set) << bit, Ordering::Relaxed);
}

/// The counters of one peer, its learned address, its relay and its path MTU.
#[repr(C, align(64))]
#[derive(Debug)]
pub(crate) struct PeerCounters {
    owner: AtomicU64,
    pub(crate) tx_packets: AtomicU64,
    pub(crate) tx_bytes: AtomicU64,
    pub(crate) rx_packets: AtomicU64,
    pub(crate) rx_bytes: AtomicU64,
    pub(crate) replayed: AtomicU64,
    pub(crate) forged: AtomicU64,
    pub(crate) refused: AtomicU64,
    /// The address from which the peer last sent, encoded for [`PeerCounters::learned_address`].
    learned: [AtomicU64; 4],
    /// The node number of the relay to the peer, or 0 if there is none. The top bit is
    /// [`RELAY_WORKS`].
    relay: AtomicU64,
    /// The peer's packets that this node forwarded as a relay.
    pub(crate) forwarded_packets: AtomicU64,
    pub(crate) forwarded_bytes: AtomicU64,
    /// The longest UDP payload that reaches the peer unfragmented, or 0 if it is not set. Only
    /// meshd writes it.
    datagram_max: AtomicU64,
}

// The size must not change, because an upgraded meshd reuses the shared memory of its predecessor.
// The fields after `learned` may have been padding there, and then start as zeros.
const _: () = assert!(size_of::<PeerCounters>() == 128);

/// The bit of `PeerCounters::relay` that is set while the peer answers through that relay.
const RELAY_WORKS: u64 = 1 << 63;

impl PeerCounters {
    fn clear(&self) {
        let Self { owner: _, tx_packets, tx_bytes, rx_packets, rx_bytes, .. } = self;
        let Self { replayed, forged, refused, .. } = self;
        let sent = [tx_packets, tx_bytes];
        let got = [rx_packets, rx_bytes, replayed, forged, refused];
        let relayed = [&self.relay, &self.forwarded_packets, &self.forwarded_bytes];
        let counters = sent.into_iter().chain(got).chain(relayed).chain(&self.learned);
        counters.for_each(|counter| counter.store(0, Ordering::Relaxed));
        self.set_datagram_max(0);
    }

    /// The longest UDP payload that reaches the peer unfragmented, or `usize::MAX` if meshd has not
    /// set it.
    pub(crate) fn datagram_max(&self) -> usize {
        match self.datagram_max.load(Ordering::Relaxed) {
            0 => usize::MAX,
            bytes => bytes as usize,
        }
    }

    pub(crate) fn set_datagram_max(&self, bytes: usize) {
        self.datagram_max.store(bytes as u64, Ordering::Relaxed);
    }

    /// The node that is currently chosen to relay packets to the peer, even if the peer does not
    /// answer through it.
    pub(crate) fn relay(&self) -> Option<NodeNumber> {
        NodeNumber::new(self.relay.load(Ordering::Relaxed) & !RELAY_WORKS).ok()
    }

    /// The node that relays packets to the peer, but only if the peer answers through it.
    pub(crate) fn working_relay(&self) -> Option<NodeNumber> {
        NodeNumber::new(self.relay.load(Ordering::Relaxed).checked_sub(RELAY_WORKS)?).ok()
    }

    pub(crate) fn set_relay(&self, relay: Option<NodeNumber>, works: bool) {
        let word = relay.map_or(0, NodeNumber::get) | if works { RELAY_WORKS } else { 0 };
        self.relay.store(word, Ordering::Relaxed);
    }

    /// Records that the peer's packets come from `here`, while its configured address is
    /// `announced`.
    pub(crate) fn set_learned_address(&self, announced: SocketAddr, here: SocketAddr) {
        let (ip, port) = (here.ip(), here.port().into());
        let ip = match ip {
            IpAddr::V4(ip) => ip.to_ipv6_mapped(),
            IpAddr::V6(ip) => ip,
        };
        let ip = ip.to_bits();
        let words = [(ip >> 64) as u64, ip as u64, port, checksum(announced, here)];
        self.learned.iter().zip(words).for_each(|(word, to)| word.store(to, Ordering::Relaxed));
    }

    /// Returns the saved source address of the peer's packets. Returns `None` if none was saved, or
    /// if the peer's configured address (`announced`) has changed since.
    pub(crate) fn learned_address(&self, announced: SocketAddr) -> Option<SocketAddr> {
        let [high, low, port, stored] =
            self.learned.each_ref().map(|word| word.load(Ordering::Relaxed));
        let ip = Ipv6Addr::from_bits(u128::from(high) << 64 | u128::from(low));
        let here = SocketAddr::new(ip.to_canonical(), port as u16);
        (stored == checksum(announced, here)).then_some(here)
    }
}

/// Computes the checksum that is saved with `here`, the source address of a peer's packets.
///
/// It also covers the peer's configured address, `announced`, so that changing the configured
/// address invalidates the saved address. It detects a torn write too: the address takes several
/// words, and the process may be killed between them.
fn checksum(announced: SocketAddr, here: SocketAddr) -> u64 {
    let mut hasher = DefaultHasher::new();
    (announced, here).hash(&mut hasher);
    hasher.finish()
}

#[repr(C)]
struct Memory {
    layout: AtomicU64,
    drops: [AtomicU64; 62],
    /// The most that this node relays for one peer, in Mbit/s, or 0 for no limit. Only meshd writes
    /// it.
    relay_limit: AtomicU64,
    peers: [PeerCounters; PEERS],
    tx: [TxSlot; Slot::COUNT],
    /// The inbound SAs' replay windows. They need an `UnsafeCell` because they are changed through
    /// shared references, each under its SA's lock.
    rx: UnsafeCell<[RxSlot; Slot::COUNT]>,
    /// Each peer's saved BPF counters, at the same index as in `peers`. Shared memory from before
    /// an upgrade may end before this field, so `State::open` extends it.
    bpf: [SavedCounts; PEERS],
    /// Each peer's source ports, at the same index as in `peers`.
    ports: [PeerPorts; PEERS],
    /// Whether a packet's DSCP is copied to the outer header. Only meshd writes it.
    copies_dscp: AtomicU32,
}

/// The mapped shared memory. Pages that were never touched use no RAM.
#[derive(Debug)]
pub struct State {
    memory: NonNull<Memory>,
    fd: OwnedFd,
}

// SAFETY: all fields but the windows are atomics, and a window is only used under its SA's lock.
unsafe impl Send for State {}
// SAFETY: all fields but the replay windows are atomics, and a window is only used under its SA's
// lock.
unsafe impl Sync for State {}

impl State {
    /// Creates and maps new shared memory.
    ///
    /// # Errors
    /// Fails if `memfd_create`, `ftruncate` or `mmap` fails.
    pub fn create() -> io::Result<Self> {
        let fd = memfd_create("mesh-vtep-state", MFdFlags::MFD_CLOEXEC)?;
        ftruncate(&fd, i64::try_from(size_of::<Memory>()).map_err(io::Error::other)?)?;
        let state = Self::map(fd)?;
        state.memory().layout.store(LAYOUT, Ordering::Release);
        Ok(state)
    }

    /// Maps shared memory that another process created.
    ///
    /// # Errors
    /// Fails with `InvalidData` if the memory has another layout, or if a system call fails.
    pub fn open(fd: OwnedFd) -> io::Result<Self> {
        let length = i64::try_from(size_of::<Memory>()).map_err(io::Error::other)?;
        if nix::sys::stat::fstat(&fd)?.st_size < length {
            // An earlier version created the memory. The fields added since then start as zeros.
            ftruncate(&fd, length)?;
        }
        let state = Self::map(fd)?;
        if state.memory().layout.load(Ordering::Acquire) != LAYOUT {
            let why = "the counters have another layout";
            return Err(io::Error::new(io::ErrorKind::InvalidData, why));
        }
        Ok(state)
    }

    fn map(fd: OwnedFd) -> io::Result<Self> {
        let length = NonZeroUsize::new(size_of::<Memory>())
            .ok_or_else(|| io::Error::other("the layout is empty"))?;
        let flags = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: this is a new mapping of a file of at least this length, which is never shrunk.
        let memory = unsafe { mmap(None, length, flags, MapFlags::MAP_SHARED, &fd, 0)? };
        Ok(Self { memory: memory.cast(), fd })
    }

    /// Returns the memfd, for passing to another process.
    #[must_use]
    pub fn fd(&self) -> impl AsFd + '_ {
        &self.fd
    }

    fn memory(&self) -> &Memory {
        // SAFETY: the memory is page aligned and mapped until `self` is dropped, and any bytes are
        // valid integers.
        unsafe { self.memory.as_ref() }
    }

    pub(crate) fn count(&self, drop: Drop, packets: u64) {
        if let Some(counter) = self.memory().drops.get(drop as usize) {
            counter.fetch_add(packets, Ordering::Relaxed);
        }
    }

    pub(crate) fn relay_limit(&self) -> &AtomicU64 {
        &self.memory().relay_limit
    }

    pub(crate) fn copies_dscp(&self) -> &AtomicU32 {
        &self.memory().copies_dscp
    }

    /// Returns how many packets were dropped for this reason.
    #[must_use]
    pub fn dropped(&self, drop: Drop) -> u64 {
        self.memory().drops.get(drop as usize).map_or(0, |n| n.load(Ordering::Relaxed))
    }

    /// Returns a peer's counters, and claims an entry if the peer has none. The table has [`PEERS`]
    /// entries, and uses linear probing.
    pub(crate) fn peer(&self, node: NodeNumber) -> &PeerCounters {
        let (node, peers) = (node.get(), &self.memory().peers);
        let start = usize::try_from(node).unwrap_or(0) % PEERS;
        let chain = || peers[start..].iter().chain(&peers[..start]);
        let owner = |counters: &PeerCounters| counters.owner.load(Ordering::Relaxed);
        let known =
            chain().take_while(|counters| owner(counters) != UNOWNED).find(|s| owner(s) == node);
        known.unwrap_or_else(|| {
            let claims = |counters: &&PeerCounters| {
                let free = owner(counters);
                let claim = || {
                    counters.owner.compare_exchange(
                        free,
                        node,
                        Ordering::Relaxed,
                        Ordering::Relaxed,
                    )
                };
                // Another thread may claim this entry first. If it does so for the same peer, use
                // the entry.
                free == node
                    || ((free == UNOWNED || free == TOMBSTONE)
                        && claim().map_or_else(|owner| owner == node, |_| true))
            };
            // If the table is full, share another peer's counters. That should only happen to a
            // peer that is about to be removed, because `set_peers` gave each current peer an
            // entry.
            chain().find(claims).unwrap_or(&peers[start])
        })
    }

    fn index(&self, node: NodeNumber) -> usize {
        let offset = (&raw const *self.peer(node)).addr() - self.memory().peers.as_ptr().addr();
        offset / size_of::<PeerCounters>()
    }

    pub(crate) fn ports(&self, node: NodeNumber) -> &PeerPorts {
        &self.memory().ports[self.index(node)]
    }

    /// Returns the BPF programs' counters for a peer. `now` holds the values in the peer's BPF map
    /// entry, if it has one. The highest values so far are saved in the shared memory and returned,
    /// so the counts survive when the map is replaced.
    pub(crate) fn bpf_counts(&self, node: NodeNumber, now: Option<Counts>) -> Counts {
        let saved = &self.memory().bpf[self.index(node)].0;
        let now = now.unwrap_or_default();
        std::array::from_fn(|at| saved[at].fetch_max(now[at], Ordering::Relaxed).max(now[at]))
    }

    /// Gives each of `peers` an entry in the table of counters, and frees the entries of other
    /// nodes. The previous peers (`before`) keep theirs for now, because threads may still be
    /// counting their packets.
    ///
    /// Call this from one thread only, before any packet thread learns of the new peers.
    ///
    /// # Errors
    /// Fails if there are more than [`PEERS`] peers.
    pub(crate) fn set_peers(
        &self,
        peers: &BTreeSet<NodeNumber>,
        before: &BTreeSet<NodeNumber>,
    ) -> io::Result<()> {
        if peers.len() > PEERS {
            return Err(io::Error::new(
                io::ErrorKind::InvalidInput,
                format!(
                    "{} nodes share encrypted networks with this one: a node has keys with {PEERS} \
                     at most; spread the networks over fewer nodes, by constraints",
                    peers.len()
                ),
            ));
        }
        let memory = self.memory();
        for ((counters, saved), ports) in memory.peers.iter().zip(&memory.bpf).zip(&memory.ports) {
            let owner = counters.owner.load(Ordering::Relaxed);
            let is_retained = NodeNumber::new(owner)
                .is_ok_and(|node| peers.contains(&node) || before.contains(&node));
            if owner != UNOWNED && owner != TOMBSTONE && !is_retained {
                counters.clear();
                ports.clear();
                saved.0.iter().for_each(|count| count.store(0, Ordering::Relaxed));
                counters.owner.store(TOMBSTONE, Ordering::Relaxed);
            }
        }
        for peer in peers {
            self.peer(*peer);
        }
        Ok(())
    }

    /// Assigns a slot to an outbound SA and resets its counter, unless the SA already owns the
    /// slot.
    pub(crate) fn claim_tx(&self, slot: Slot, id: SaId) {
        let counter = self.tx(slot);
        if counter.owner.load(Ordering::Acquire) != id.0 {
            // Clear the owner before resetting the counter. Otherwise a concurrent `take` for the
            // previous SA could return a sequence number that it has already used.
            counter.owner.store(UNOWNED, Ordering::Relaxed);
            counter.next.store(0, Ordering::Release);
            counter.owner.store(id.0, Ordering::Release);
        }
    }

    /// Reserves `count` sequence numbers of an SA, and returns the first. No number is returned
    /// twice. Returns `None` if the SA no longer owns the slot.
    pub(crate) fn take(&self, slot: Slot, id: SaId, count: u64) -> Option<u64> {
        let counter = self.tx(slot);
        let taken = counter.next.fetch_add(count, Ordering::Acquire);
        // Check the owner after the increment. If the slot passed to another SA meanwhile, the
        // number may come from that SA's counter and must not be used.
        (counter.owner.load(Ordering::Acquire) == id.0).then(|| taken.saturating_add(1))
    }

    /// Returns how many sequence numbers an SA has used, or `None` if the SA does not own the slot.
    #[must_use]
    pub fn taken(&self, slot: Slot, id: SaId) -> Option<u64> {
        let counter = self.tx(slot);
        let taken = counter.next.load(Ordering::Acquire);
        (counter.owner.load(Ordering::Acquire) == id.0).then_some(taken)
    }

    /// Records that an outbound SA is about to be published in a BPF map.
    pub(crate) fn place_tx(&self, slot: Slot, id: SaId) {
        self.tx(slot).owner.store(placed(id), Ordering::Release);
    }

    /// Whether [`Self::place_tx`] was called for this SA.
    pub(crate) fn is_tx_placed(&self, slot: Slot, id: SaId) -> bool {
        self.tx(slot).owner.load(Ordering::Acquire) == placed(id)
    }

    fn tx(&self, slot: Slot) -> &TxSlot {
        &self.memory().tx[usize::from(slot.0)]
    }

    /// Sets an SA's counter, for tests of high sequence numbers.
    #[doc(hidden)]
    pub fn set_taken(&self, slot: Slot, taken: u64) {
        self.tx(slot).next.store(taken, Ordering::Relaxed);
    }

    /// Advances an SA's replay window to this number, for tests of high sequence numbers. No packet
    /// may arrive during the call.
    #[doc(hidden)]
    pub fn set_received(&self, slot: Slot, number: u64) {
        // SAFETY: the caller ensures that no packet thread is using the window.
        let _ = unsafe { self.window(slot) }.accept(number);
    }

    /// Assigns a slot to an inbound SA and resets its replay window, unless the SA already owns the
    /// slot. Call this from one thread only, before any packet thread learns of the SA.
    pub(crate) fn claim_rx(&self, slot: Slot, id: SaId) {
        let owner = self.rx_owner(slot);
        if owner.load(Ordering::Acquire) != id.0 {
            // SAFETY: the pointer is within the mapping. No thread uses the slot's replay window: a
            // freed slot is not reused for a minute, and by then the slot's previous SA is gone
            // from every thread's look-up tables.
            unsafe { (&raw mut (*self.rx(slot)).window).write(Window::new()) };
            owner.store(id.0, Ordering::Release);
        }
    }

    /// Records that an inbound SA is about to be published in a BPF map.
    pub(crate) fn place_rx(&self, slot: Slot, id: SaId) {
        self.rx_owner(slot).store(placed(id), Ordering::Release);
    }

    /// Returns where an inbound SA's replay window is, or `None` if the SA is new.
    pub(crate) fn rx_location(&self, slot: Slot, id: SaId) -> Option<WindowLocation> {
        match self.rx_owner(slot).load(Ordering::Acquire) {
            owner if owner == id.0 => Some(WindowLocation::State),
            owner if owner == placed(id) => Some(WindowLocation::Map),
            _ => None,
        }
    }

    fn rx_owner(&self, slot: Slot) -> &AtomicU64 {
        // SAFETY: the pointer is within the mapping, and the reference covers only the atomic.
        unsafe { &(*self.rx(slot)).owner }
    }

    /// Returns an SA's replay window.
    ///
    /// # Safety
    /// The caller must hold the SA's lock (`RxEntry::lock_window`) while it uses the window.
    #[expect(clippy::mut_from_ref, reason = "shared memory; the claim makes it exclusive")]
    pub(crate) unsafe fn window(&self, slot: Slot) -> &mut Window {
        // SAFETY: the pointer is within the mapping, and the caller's lock makes the access
        // exclusive.
        unsafe { &mut (*self.rx(slot)).window }
    }

    fn rx(&self, slot: Slot) -> *mut RxSlot {
        let first = self.memory().rx.get().cast::<RxSlot>();
        // SAFETY: the array has an element for every possible slot.
        unsafe { first.add(slot.0.into()) }
    }
}

impl std::ops::Drop for State {
    fn drop(&mut self) {
        // SAFETY: `map` mapped the memory with this length, and all references to it borrow `self`.
        let _ = unsafe { munmap(self.memory.cast(), size_of::<Memory>()) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn nodes(numbers: impl Iterator<Item = u64>) -> BTreeSet<NodeNumber> {
        numbers.filter_map(|number| NodeNumber::new(number).ok()).collect()
    }

    /// However many peers come and go, each peer has its own counters, which start at 0.
    #[test]
    fn peers_are_counted_apart() {
        let state = State::create().expect("memory");
        let mut before = BTreeSet::new();
        for round in 0..40 {
            // Every second iteration uses node numbers that all hash to the same entry.
            let stride = if round % 2 == 0 { 1 } else { PEERS as u64 };
            let peers = nodes((0..300).map(|n| 1 + round * 1_000_003 + n * stride));
            state.set_peers(&peers, &before).expect("room");
            for peer in &peers {
                let counters = state.peer(*peer);
                assert_eq!(
                    counters.tx_packets.fetch_add(peer.get(), Ordering::Relaxed),
                    0,
                    "{peer}"
                );
            }
            // The previous iteration's peers must still have their counters too.
            for peer in before.iter().chain(&peers) {
                let counters = state.peer(*peer);
                assert_eq!(counters.tx_packets.load(Ordering::Relaxed), peer.get(), "{peer}");
            }
            before = peers;
        }
        // A peer that was removed and is added again must start with zeroed counters.
        let first = nodes(1..301);
        state.set_peers(&first, &before).expect("room");
        let sum = |peer: &NodeNumber| state.peer(*peer).tx_packets.load(Ordering::Relaxed);
        assert!(first.iter().all(|peer| sum(peer) == 0));
    }

    /// After a slot has passed to a new SA, a thread that still uses the old SA must get no
    /// sequence number. The counter has restarted, so the number could be one that the old keys
    /// have already used.
    #[test]
    fn only_a_slots_owner_gets_sequence_numbers() {
        let state = State::create().expect("memory");
        let (slot, old, new) = (Slot(7), SaId(1), SaId(2));
        state.claim_tx(slot, old);
        assert_eq!(state.take(slot, old, 3), Some(1));
        state.claim_tx(slot, old);
        assert_eq!(state.take(slot, old, 1), Some(4));
        state.claim_tx(slot, new);
        assert_eq!(state.take(slot, old, 1), None);
        assert!(state.take(slot, new, 1).is_some() && state.taken(slot, old).is_none());
    }

    #[test]
    fn peers_beyond_the_limit_are_refused() {
        let state = State::create().expect("memory");
        let (all, none) = (nodes(1..=PEERS as u64), BTreeSet::new());
        state.set_peers(&all, &none).expect("room");
        let places: BTreeSet<_> = all.iter().map(|node| &raw const *state.peer(*node)).collect();
        assert_eq!(places.len(), PEERS);
        let more = nodes(1..=PEERS as u64 + 1);
        let error = state.set_peers(&more, &all).expect_err("too many").to_string();
        assert!(error.contains("4097") && error.contains("4096"), "{error}");
    }
}
