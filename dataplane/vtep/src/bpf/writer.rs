//! Keeps the BPF maps in step with the configured SAs, under the three rules for writers that
//! `mesh_ebpf_abi::esp` lists.
//!
//! ```text
//!  erased ──fill──► filled ──record, publish──► published ──unpublish──► retired
//!     ▲                                                                     │
//!     └────────────────────────── grace period, erase ──────────────────────┘
//! ```
//!
//! The writer may be killed between any two writes. The next writer keeps the published entries,
//! and treats all others as just retired. An SA is recorded in the shared [`State`] before it is
//! published. A recorded SA that is not published is *lost*: its sequence counter or replay window
//! may be gone, so it is never written again.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicU32, AtomicU64, Ordering},
    },
    thread,
};

use mesh_ebpf_abi::esp::{INBOUND_CAPACITY, PEERS_CAPACITY};
use mesh_esp::{KeyMaterial, RxSa, Slot, Suite, TxSa, tables::GRACE_FALLBACK};
use mesh_net_types::NodeNumber;

use super::{
    Maps,
    entries::Secret,
    maps::{inbound_indexes, peer_indexes},
};
use crate::state::{State, WindowLocation};

/// The only cipher that the BPF programs implement.
const SUITE: Suite = Suite::Chacha20Poly1305;

/// The BPF programs, which read the maps while the writer changes them. Tests implement this trait
/// with a model.
pub(crate) trait Readers {
    /// Waits until every run of a program that began before this call has ended.
    fn wait(&self);

    /// Called after each write to the maps or the shared state, so that tests can check every
    /// intermediate state.
    fn stored(&self) {}
}

/// The real BPF programs, in the kernel.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Programs;

impl Readers for Programs {
    /// BPF programs run under RCU, and a global `membarrier` waits for an RCU grace period. Kernels
    /// with `nohz_full` refuse that call, so there this sleeps for `GRACE_FALLBACK` instead.
    #[allow(unsafe_code, reason = "nix has no membarrier")]
    fn wait(&self) {
        // SAFETY: the call takes only integers.
        if unsafe { libc::syscall(libc::SYS_membarrier, libc::MEMBARRIER_CMD_GLOBAL, 0, 0) } < 0 {
            thread::sleep(GRACE_FALLBACK);
        }
    }
}

/// One record in the BPF maps: an SA or a peer. It is made visible to the BPF programs (published),
/// hidden and erased as a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Entry {
    /// Sorts before `Peer`, so an SA is unpublished before the peer that it refers to.
    Inbound(u32),
    /// One of the two outbound SAs of the peer with this index.
    Outbound(u32, usize),
    Peer(u32),
}

/// A serial number for map entries that were unpublished together. They and all earlier batches can
/// be erased after one RCU grace period.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub(crate) struct Batch(u64);

/// Writes peers and SAs to the BPF maps `ESP_PEERS` and `ESP_INBOUND`. The maps must have only one
/// writer at a time.
#[derive(Debug)]
pub(crate) struct Writer<R = Programs> {
    maps: Arc<Maps>,
    readers: R,
    published: BTreeSet<Entry>,
    /// Entries that are no longer published, but that a BPF program may still be reading.
    retired: BTreeMap<Entry, Batch>,
    /// The batch number of the entries that were unpublished most recently.
    batch: Batch,
}

impl<R: Readers> Writer<R> {
    /// Takes over the maps, in whatever state their previous writer left them. That writer must
    /// have stopped.
    pub(crate) fn new(maps: Arc<Maps>, readers: R) -> Self {
        let (mut published, mut retired) = (BTreeSet::new(), BTreeMap::new());
        let mut note = |entry, is_published, is_erased: bool| {
            if is_published {
                published.insert(entry);
            } else if !is_erased {
                retired.insert(entry, Batch::default());
            }
        };
        // An SA's id is written first and erased last, so an id of zero means that the whole entry
        // is erased.
        let is_zero = |word: &AtomicU64| word.load(Ordering::Acquire) == 0;
        for at in 0..INBOUND_CAPACITY {
            let sa = maps.inbound_at(at);
            note(Entry::Inbound(at), sa.spi_be.load(Ordering::Acquire) != 0, is_zero(&sa.id));
        }
        for at in 0..PEERS_CAPACITY {
            let peer = maps.peer_at(at);
            // Unpublishing a peer's entry zeroes `node`, so it then looks like an entry that was
            // never used. The previous writer may have done that a moment ago. So assume that a BPF
            // program may still be reading any entry whose `node` is zero.
            note(Entry::Peer(at), !is_zero(&peer.node), false);
            for (side, sa) in peer.outbound.iter().enumerate() {
                note(Entry::Outbound(at, side), peer.side() == Some(side), is_zero(&sa.id));
            }
        }
        Self { maps, readers, published, retired, batch: Batch::default() }
    }

    pub(crate) fn maps(&self) -> &Arc<Maps> {
        &self.maps
    }

    /// Publishes these peers' SAs for the BPF programs, and unpublishes all others.
    ///
    /// It writes only what has changed. It waits for an RCU grace period only if it must reuse an
    /// entry that is not erased yet.
    ///
    /// The next call of any method may erase the unpublished entries. By then, the packet threads
    /// must have switched to a `Lookup` that no longer refers to them.
    pub(crate) fn apply(&mut self, peers: &[mesh_esp::Peer], state: &State) {
        let mut wanted = BTreeSet::new();
        for peer in peers {
            let tx = peer.bpf_tx.as_ref().filter(|sa| sa.suite == SUITE);
            let rx = peer.bpf_rx.iter().filter(|sa| sa.suite == SUITE);
            let has_sas = tx.is_some() || rx.clone().next().is_some();
            let at = match self.maps.find_peer(peer.node) {
                None if has_sas => self.add_peer(peer.node, state),
                found => found,
            };
            let Some(at) = at else { continue };
            wanted.insert(Entry::Peer(at));
            wanted.extend(rx.filter_map(|sa| self.inbound(at, sa, state)));
            wanted.extend(tx.and_then(|sa| self.outbound(at, sa, state)));
        }
        // Retire the unwanted map entries only after adding the new ones. The loop above may erase
        // retired entries to make room, and the packet threads still use the unwanted entries until
        // after this call.
        self.retire_all_but(wanted);
    }

    /// Unpublishes and erases everything. No packet thread may use the maps any more.
    pub(crate) fn clear(mut self) {
        self.retire_all_but(BTreeSet::new());
        self.erase_retired();
    }

    /// Returns the newest batch of unpublished entries, or `None` if there is nothing to erase. The
    /// caller must then wait for an RCU grace period before it passes the batch to [`Self::erase`].
    pub(crate) fn retired(&self) -> Option<Batch> {
        (!self.retired.is_empty()).then_some(self.batch)
    }

    /// Erases the entries of this batch and of all earlier ones.
    pub(crate) fn erase(&mut self, batch: Batch) {
        let due: Vec<_> = self.retired.extract_if(.., |_, retired| *retired <= batch).collect();
        for (entry, _) in due {
            self.erase_entry(entry);
        }
    }

    /// Waits for an RCU grace period, and then erases all unpublished entries.
    fn erase_retired(&mut self) {
        if let Some(batch) = self.retired() {
            self.readers.wait();
            self.erase(batch);
        }
    }

    /// Claims the first map entry among `places` that is not in use. If that entry still holds
    /// retired data, a BPF program may be reading it, so this first waits for an RCU grace period
    /// and erases it.
    fn claim_free_entry<P: Copy>(
        &mut self,
        mut places: impl Iterator<Item = P>,
        entry: impl Fn(P) -> Entry,
    ) -> Option<P> {
        let place = places.find(|place| !self.published.contains(&entry(*place)))?;
        if self.retired.contains_key(&entry(place)) {
            self.erase_retired();
        }
        self.published.insert(entry(place));
        Some(place)
    }

    fn add_peer(&mut self, node: NodeNumber, state: &State) -> Option<u32> {
        let at = self.claim_free_entry(peer_indexes(node), Entry::Peer)?;
        let peer = self.maps.peer_at(at);
        // Start from the traffic counts that the shared state has saved for this peer, so that its
        // counters do not reset when the BPF maps are replaced.
        for (counter, count) in peer.counters().into_iter().zip(state.bpf_counts(node, None)) {
            self.store(counter, count);
        }
        self.store(&peer.node, node.get());
        Some(at)
    }

    /// Returns an inbound SA's map entry, and first creates it if the SA is new. Returns `None` if
    /// the map has no room.
    ///
    /// Also returns `None` if the SA was used before but is not in the map. A new entry would start
    /// with an empty replay window, and so accept replayed packets.
    fn inbound(&mut self, peer: u32, sa: &RxSa, state: &State) -> Option<Entry> {
        let slot = Slot::of(sa.spi);
        match state.rx_location(slot, sa.id) {
            Some(WindowLocation::Map) => return self.maps.find_inbound(sa).map(Entry::Inbound),
            Some(WindowLocation::State) => return None,
            None => {}
        }
        let at = self.claim_free_entry(inbound_indexes(sa), Entry::Inbound)?;
        let entry = self.maps.inbound_at(at);
        self.store(&entry.id, sa.id.0);
        self.store_half(&entry.peer, peer);
        self.store_secret(&entry.secret, &sa.keys);
        state.place_rx(slot, sa.id);
        self.readers.stored();
        self.store_half(&entry.spi_be, sa.spi.get().to_be());
        Some(Entry::Inbound(at))
    }

    /// Returns the BPF map entry of an outbound SA, and first writes the SA if it is new. Returns
    /// `None` if the SA was written before but is no longer active, or if no entry is free.
    ///
    /// Each peer has two entries. A new SA is written to the unused entry, which then becomes
    /// active.
    fn outbound(&mut self, at: u32, sa: &TxSa, state: &State) -> Option<Entry> {
        if state.is_tx_placed(sa.slot, sa.id) {
            let peer = self.maps.peer_at(at);
            let is_in_use = peer.in_use()?.id.load(Ordering::Relaxed) == sa.id.0;
            return peer.side().filter(|_| is_in_use).map(|side| Entry::Outbound(at, side));
        }
        let side = self.claim_free_entry(0..2, |side| Entry::Outbound(at, side))?;
        let peer = self.maps.peer_at(at);
        let entry = &peer.outbound[side];
        self.store(&entry.id, sa.id.0);
        self.store_half(&entry.spi_be, sa.spi.get().to_be());
        self.store_secret(&entry.secret, &sa.keys);
        state.place_tx(sa.slot, sa.id);
        self.readers.stored();
        self.store_half(&peer.active, side as u32 + 1);
        Some(Entry::Outbound(at, side))
    }

    fn retire_all_but(&mut self, wanted: BTreeSet<Entry>) {
        let before = std::mem::replace(&mut self.published, wanted);
        self.batch.0 += 1;
        for &entry in before.difference(&self.published) {
            match entry {
                Entry::Inbound(at) => self.store_half(&self.maps.inbound_at(at).spi_be, 0),
                Entry::Outbound(at, side) => {
                    let peer = self.maps.peer_at(at);
                    // Each peer has two outbound SAs, and `active` selects the one that the BPF
                    // programs use. If it already selects the replacement of the SA being retired,
                    // leave it alone.
                    if peer.side() == Some(side) {
                        self.store_half(&peer.active, 0);
                    }
                }
                Entry::Peer(at) => self.store(&self.maps.peer_at(at).node, 0),
            }
            self.retired.insert(entry, self.batch);
        }
    }

    fn erase_entry(&self, entry: Entry) {
        let no_keys = KeyMaterial { key: [0; 32], salt: [0; 4] };
        match entry {
            Entry::Inbound(at) => {
                let sa = self.maps.inbound_at(at);
                self.store_secret(&sa.secret, &no_keys);
                self.store_half(&sa.peer, 0);
                for word in sa.window.iter().chain([&sa.held_until_ns, &sa.id]) {
                    self.store(word, 0);
                }
            }
            Entry::Outbound(at, side) => {
                let sa = &self.maps.peer_at(at).outbound[side];
                // A program takes a changed SPI to mean that it may have read a wrong key.
                self.store_half(&sa.spi_be, 0);
                self.store_secret(&sa.secret, &no_keys);
                self.store(&sa.sequence, 0);
                self.store(&sa.id, 0);
            }
            Entry::Peer(at) => {
                let peer = self.maps.peer_at(at);
                for word in [&peer.verified, &peer.variation, &peer.wanted_ports] {
                    self.store_half(word, 0);
                }
                for word in peer.counters().into_iter().chain([&peer.destination]) {
                    self.store(word, 0);
                }
            }
        }
    }

    fn store_secret(&self, secret: &Secret, keys: &KeyMaterial) {
        for (word, bytes) in secret.key.iter().zip(keys.key.as_chunks().0) {
            self.store(word, u64::from_ne_bytes(*bytes));
        }
        self.store_half(&secret.salt, u32::from_ne_bytes(keys.salt));
    }

    /// Stores with `Release` ordering, so that the BPF programs and any later writer see the stores
    /// in the order in which they were made.
    fn store(&self, word: &AtomicU64, value: u64) {
        if word.swap(value, Ordering::Release) != value {
            self.readers.stored();
        }
    }

    fn store_half(&self, word: &AtomicU32, value: u32) {
        if word.swap(value, Ordering::Release) != value {
            self.readers.stored();
        }
    }
}
