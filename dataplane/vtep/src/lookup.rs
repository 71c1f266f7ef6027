//! Indexes the configuration from meshd (`Tables`), so that the packet threads quickly find the
//! peer for an outgoing frame and the SA for an incoming packet.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    hash::{BuildHasherDefault, Hasher},
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
};

use mesh_esp::{
    Peer, Queue, Route, SaId, Slot, Tables,
    aead::{OpeningKey, SealingKey},
    keys::BackendKind,
    replay::Window,
};
use mesh_net_types::{Epoch, NodeNumber, Spi};
use parking_lot::Mutex;

use crate::{
    allowance::Allowance,
    bpf::{self, Maps},
    state::{PeerCounters, State, WindowLocation},
};

/// A cheap hasher for endpoint ids and node numbers. One multiplication and a rotation spread a
/// number over the hash's high and low bits.
#[derive(Debug, Default)]
pub(crate) struct IdHasher(u64);

impl Hasher for IdHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64(u64::from(*byte)));
    }

    fn write_u64(&mut self, value: u64) {
        self.0 = (self.0 ^ value).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(26);
    }
}

type Ids<V> = HashMap<u64, V, BuildHasherDefault<IdHasher>>;

/// Where an endpoint is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Place {
    /// On this node.
    Here,
    /// On the peer with this index.
    Peer(usize),
    /// On a node that is not among the configured peers, though it may be added later.
    Nowhere,
}

/// A placeholder that serves as the configured address of an outbound-only peer, which accepts no
/// inbound connections.
///
/// Such a peer's real address is learned from its packets, and is more recent than any address that
/// the managers report. A change of the configured address would discard the learned one. This
/// placeholder never changes, so the learned address is kept.
const UNKNOWN: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// A peer's current address. It is updated from the source address of the peer's authenticated
/// packets, and saved in shared memory so that it survives a restart of the packet process.
#[derive(Debug)]
pub(crate) struct Address {
    /// The address that meshd configured for the peer, or [`UNKNOWN`].
    announced: SocketAddr,
    /// Incremented at every change, so that threads can detect a change without taking the lock.
    changes: AtomicU32,
    now: Mutex<SocketAddr>,
}

impl Address {
    fn new(announced: SocketAddr, learned: Option<SocketAddr>) -> Self {
        let now = learned.unwrap_or(announced);
        Self { announced, changes: AtomicU32::new(0), now: Mutex::new(now) }
    }

    pub(crate) fn changes(&self) -> u32 {
        self.changes.load(Ordering::Acquire)
    }

    /// Returns the peer's address. It is `None` if the address must be learned from the peer's
    /// packets, and none has arrived yet.
    pub(crate) fn get(&self) -> Option<SocketAddr> {
        self.with(|now| now)
    }

    /// Calls `work` with the peer's address, and holds the address's lock during the call.
    pub(crate) fn with<T>(&self, work: impl FnOnce(Option<SocketAddr>) -> T) -> T {
        let now = self.now.lock();
        work(Some(*now).filter(|now| *now != UNKNOWN))
    }

    pub(crate) fn set(&self, to: SocketAddr, counters: &PeerCounters) {
        let mut now = self.now.lock();
        *now = to;
        counters.set_learned_address(self.announced, to);
        self.changes.fetch_add(1, Ordering::Release);
    }
}

/// An outbound SA.
#[derive(Debug)]
pub(crate) struct TxEntry {
    pub(crate) spi: Spi,
    pub(crate) key: Arc<SealingKey>,
    pub(crate) slot: Slot,
    pub(crate) id: SaId,
    pub(crate) epoch: Epoch,
}

/// An inbound SA.
#[derive(Debug)]
pub(crate) struct RxEntry {
    pub(crate) spi: Spi,
    pub(crate) key: Arc<OpeningKey>,
    pub(crate) slot: Slot,
    /// The sending peer's index in `Lookup::peers`.
    pub(crate) peer: usize,
    /// The SA's index in the BPF map, if its replay window is there. `None` if the window is in the
    /// shared memory (`State`).
    pub(crate) in_map: Option<u32>,
    id: SaId,
    locked: Arc<AtomicBool>,
}

impl RxEntry {
    /// Locks the SA's replay window. The lock is normally uncontended, because all packets of an SA
    /// go to one thread. But a NIC may coalesce packets of several SAs, and then all of them go to
    /// the first SA's thread.
    pub(crate) fn lock_window<'a>(&'a self, state: &'a State) -> WindowGuard<'a> {
        let mut tries = 0;
        while self.locked.swap(true, Ordering::Acquire) {
            tries += 1;
            if tries % 1000 == 0 {
                // Sleep instead of spinning: the lock's holder may have a lower scheduling priority
                // (see the `priority` module), and may need this CPU.
                std::thread::sleep(std::time::Duration::from_micros(50));
            }
            std::hint::spin_loop();
        }
        WindowGuard { sa: self, state }
    }
}

/// Gives exclusive access to an SA's replay window until it is dropped.
pub(crate) struct WindowGuard<'a> {
    sa: &'a RxEntry,
    state: &'a State,
}

impl WindowGuard<'_> {
    #[allow(unsafe_code, reason = "the window is in memory that outlives the process")]
    pub(crate) fn window(&mut self) -> &mut Window {
        // SAFETY: this guard holds the SA's lock. All threads share that lock even if they use
        // different `Lookup`s, because `Lookup::new` carries it over. Another process uses the
        // window only after this process has died.
        unsafe { self.state.window(self.sa.slot) }
    }
}

impl Drop for WindowGuard<'_> {
    fn drop(&mut self) {
        self.sa.locked.store(false, Ordering::Release);
    }
}

/// A peer, with its address and its outbound SAs.
#[derive(Debug)]
pub(crate) struct PeerEntry {
    pub(crate) node: NodeNumber,
    pub(crate) route: Route,
    /// Whether the peer answers echo requests, which serve as keepalives and test relays. Only a
    /// packet process answers them, so a peer that uses the kernel's ESP does not.
    pub(crate) echoes: bool,
    /// The number of source ports for the peer, the ESP port included.
    pub(crate) ports: usize,
    /// Whether a congestion mark on the way to the peer reaches the inner packet.
    pub(crate) takes_ecn: bool,
    pub(crate) address: Arc<Address>,
    /// The SAs with which the packet process encrypts. It never uses the BPF programs' outbound SA.
    pub(crate) tx: Vec<TxEntry>,
    /// The peer's index in the BPF map.
    in_map: Option<u32>,
    /// What this node may still relay for the peer.
    pub(crate) allowance: Allowance,
}

fn accepts_variation(peer: &Peer) -> bool {
    peer.made.peer.is_some_and(|it| it.accepts_variation)
}

/// The number of source ports for a peer: one for each SA, if the peer takes several.
pub(crate) fn ports_for(tables: &Tables, peer: &Peer) -> usize {
    let takes_several = accepts_variation(peer) && tables.routes.keeps_ports(peer.node);
    if takes_several { peer.tx.len().clamp(1, Queue::MAX) } else { 1 }
}

/// The peers, SAs and endpoints of one `Tables` value, indexed for the packet threads.
#[derive(Debug)]
pub(crate) struct Lookup {
    pub(crate) node: u64,
    /// The VNI of the ingress network, or 0 if there is none.
    pub(crate) ingress: u32,
    pub(crate) outbound_only: bool,
    /// The peers that this node may use as relays, to reach peers that it cannot reach directly.
    pub(crate) relays: Vec<NodeNumber>,
    /// The peers for which the link at either end is metered.
    pub(crate) metered: BTreeSet<NodeNumber>,
    pub(crate) peers: Vec<PeerEntry>,
    nodes: Ids<usize>,
    endpoints: Ids<(u32, Place)>,
    /// Maps the slot number in an SPI to the SA's index in `rx` plus one, or to 0 if the slot is
    /// unused.
    slots: Vec<u32>,
    rx: Vec<RxEntry>,
    maps: Option<Arc<Maps>>,
}

impl Lookup {
    /// Returns a lookup without peers or SAs, with which every packet is dropped. It is used until
    /// meshd sends a configuration.
    pub(crate) fn empty() -> Self {
        Self {
            node: 0,
            ingress: 0,
            outbound_only: false,
            relays: Vec::new(),
            metered: BTreeSet::new(),
            peers: Vec::new(),
            nodes: Ids::default(),
            endpoints: Ids::default(),
            slots: vec![0; Slot::COUNT],
            rx: Vec::new(),
            maps: None,
        }
    }

    /// Indexes the peers, SAs and endpoints in `tables`. SAs and peers that are also in `before`
    /// keep their expanded keys, replay window locks and learned addresses. The caller must already
    /// have written the SAs to `maps`, with `Writer::apply`.
    pub(crate) fn new(
        tables: &Tables,
        before: &Self,
        state: &State,
        maps: Option<&Arc<Maps>>,
    ) -> Self {
        let sealing: BTreeMap<SaId, &Arc<SealingKey>> =
            before.peers.iter().flat_map(|peer| &peer.tx).map(|sa| (sa.id, &sa.key)).collect();
        let opening: BTreeMap<SaId, &RxEntry> = before.rx.iter().map(|sa| (sa.id, sa)).collect();
        let mut new = Self::empty();
        new.maps = maps.cloned();
        new.node = tables.node.get();
        new.ingress = tables.ingress.map_or(0, |vni| vni.get());
        new.outbound_only = tables.routes.outbound_only;
        new.relays.clone_from(&tables.routes.relays);
        new.metered.clone_from(&tables.routes.metered);
        for (index, peer) in tables.peers.iter().enumerate() {
            let route = tables.routes.to(peer.node);
            let announced = match route {
                Route::Announced | Route::Neighbour => peer.address,
                Route::Learned | Route::Relayed => UNKNOWN,
            };
            let known = before.nodes.get(&peer.node.get()).and_then(|at| before.peers.get(*at));
            // Normally a peer's address follows the source address of its packets. A neighbour,
            // which is reached at its private address, is the exception. Discard any address that
            // was learned for it earlier, because nothing would correct it if it were wrong.
            let follows = route != Route::Neighbour;
            let learned = || state.peer(peer.node).learned_address(announced).filter(|_| follows);
            let known = known.filter(|known| follows && known.address.announced == announced);
            let address = known.map_or_else(
                || Arc::new(Address::new(announced, learned())),
                |known| Arc::clone(&known.address),
            );
            let tx = peer.tx.iter().map(|sa| {
                let key = sealing.get(&sa.id).map_or_else(
                    || Arc::new(SealingKey::new(sa.suite, &sa.keys)),
                    |key| Arc::clone(key),
                );
                state.claim_tx(sa.slot, sa.id);
                TxEntry { spi: sa.spi, key, slot: sa.slot, id: sa.id, epoch: sa.epoch }
            });
            let tx = tx.collect();
            new.nodes.insert(peer.node.get(), index);
            let echoes = peer.made.peer.is_none_or(|it| it.backend == BackendKind::User);
            let in_map = maps.and_then(|maps| maps.find_peer(peer.node));
            let (node, allowance) = (peer.node, Allowance::default());
            let ports = ports_for(tables, peer);
            // The kernel's VXLAN device always copies marks. A relay would lose them.
            let takes_ecn = route != Route::Relayed && (accepts_variation(peer) || !echoes);
            new.peers.push(PeerEntry {
                node,
                route,
                echoes,
                ports,
                takes_ecn,
                address,
                tx,
                in_map,
                allowance,
            });
            for sa in peer.rx.iter().chain(&peer.bpf_rx) {
                let slot = Slot::of(sa.spi);
                let in_map = if state.rx_location(slot, sa.id) == Some(WindowLocation::Map) {
                    // Skip an SA whose BPF map entry is gone. Its replay window was in that entry,
                    // so it would now accept replays.
                    let Some(at) = maps.and_then(|maps| maps.find_inbound(sa)) else { continue };
                    Some(at)
                } else {
                    state.claim_rx(slot, sa.id);
                    None
                };
                let (key, locked) = opening.get(&sa.id).map_or_else(
                    || (Arc::new(OpeningKey::new(sa.suite, &sa.keys)), Arc::default()),
                    |known| (Arc::clone(&known.key), Arc::clone(&known.locked)),
                );
                new.rx.push(RxEntry {
                    spi: sa.spi,
                    key,
                    slot,
                    peer: index,
                    in_map,
                    id: sa.id,
                    locked,
                });
                if let (Some(at), Ok(index_plus_one)) =
                    (new.slots.get_mut(usize::from(slot.0)), u32::try_from(new.rx.len()))
                {
                    *at = index_plus_one;
                }
            }
        }
        for endpoint in &tables.endpoints {
            let place = if endpoint.node == tables.node {
                Place::Here
            } else {
                new.nodes.get(&endpoint.node.get()).map_or(Place::Nowhere, |at| Place::Peer(*at))
            };
            new.endpoints.insert(endpoint.id.get(), (endpoint.vni.get(), place));
        }
        new
    }

    /// Returns the inbound SA with this SPI.
    pub(crate) fn rx(&self, spi: Spi) -> Option<&RxEntry> {
        let index_plus_one = *self.slots.get(usize::from(Slot::of(spi).0))?;
        let sa = self.rx.get(usize::try_from(index_plus_one.checked_sub(1)?).ok()?)?;
        (sa.spi == spi).then_some(sa)
    }

    /// Returns an SA's entry in the BPF map.
    pub(crate) fn bpf_inbound(&self, sa: &RxEntry) -> Option<&bpf::Inbound> {
        Some(self.maps.as_ref()?.inbound_at(sa.in_map?))
    }

    /// Returns a peer's entry in the BPF map.
    pub(crate) fn bpf_peer(&self, peer: &PeerEntry) -> Option<&bpf::Peer> {
        Some(self.maps.as_ref()?.peer_at(peer.in_map?))
    }

    /// Returns an endpoint's VNI and location.
    pub(crate) fn endpoint(&self, id: u64) -> Option<(u32, Place)> {
        self.endpoints.get(&id).copied()
    }

    /// The packets sent to a peer and received from it, those of the BPF path included.
    pub(crate) fn packets(&self, peer: &PeerEntry, state: &State) -> (u64, u64) {
        let counters = state.peer(peer.node);
        let [bpf_sent, _, bpf_received, ..] =
            self.bpf_peer(peer).map(bpf::Peer::counts).unwrap_or_default();

        let sent = counters.tx_packets.load(Ordering::Relaxed) + bpf_sent;
        let received = counters.rx_packets.load(Ordering::Relaxed) + bpf_received;
        (sent, received)
    }

    /// Returns a node's index among the peers.
    pub(crate) fn node(&self, number: u64) -> Option<usize> {
        self.nodes.get(&number).copied()
    }

    /// Returns a node's index among the peers, if the node can serve as a relay. That requires a
    /// direct path to it.
    pub(crate) fn relay(&self, number: u64) -> Option<usize> {
        let is_direct = |peer: &PeerEntry| peer.route != Route::Relayed;
        self.node(number).filter(|at| self.peers.get(*at).is_some_and(is_direct))
    }

    /// Whether this node may relay packets between the peers with these indexes. Relaying is only
    /// for nodes that accept no inbound connections. The route to such a node is `Learned` or
    /// `Neighbour`, so both peers must have one of those routes.
    pub(crate) fn relays_between(&self, from: usize, to: usize) -> bool {
        let may_need = |at: usize| {
            self.peers
                .get(at)
                .is_some_and(|it| matches!(it.route, Route::Learned | Route::Neighbour))
        };
        !self.outbound_only && from != to && may_need(from) && may_need(to)
    }
}

#[cfg(test)]
mod tests {
    use mesh_esp::{Endpoint, KeyMaterial, Peer, Queue, RxSa, Suite, TxSa, tables::KeyMetadata};
    use mesh_net_types::{EndpointId, Epoch, Vni};

    use super::*;

    const PEERS: u64 = 300;
    const QUEUES: u8 = 4;
    /// The number of endpoints per peer.
    const ENDPOINTS: u64 = 5;

    /// Returns a test peer's node number. The numbers mix small values, widely spaced values and
    /// values near the maximum, to exercise the hash function.
    fn number(peer: u64) -> u64 {
        let spread = [peer + 2, (peer + 2) << 8, (peer + 2) << 24, NodeNumber::MAX.get() - peer];
        spread[(peer % 4) as usize]
    }

    fn spi(peer: u64, epoch: u64, queue: u8) -> Spi {
        let slot = (peer * 2 + epoch) * u64::from(QUEUES) + u64::from(queue);
        // Scatter the slots over the whole range.
        let slot = Slot((slot * 40_503 % 65_536) as u16);
        slot.spi(Queue(queue), (peer + 1) as u16).expect("an SPI")
    }

    /// Builds tables with 300 peers, and two generations of keys for each peer.
    fn tables() -> Tables {
        let node = |number| NodeNumber::new(number).expect("a number");
        let id = |peer: u64, epoch: u64, queue: u8| {
            SaId(1 + (peer * 2 + epoch) * u64::from(QUEUES) + u64::from(queue))
        };
        let suite = Suite::Aes256Gcm;
        let keys = |of: SaId| KeyMaterial { key: [of.0 as u8; 32], salt: [0; 4] };
        let peer = |peer: u64| {
            let rx = (0..2).flat_map(|epoch| (0..QUEUES).map(move |queue| (epoch, queue)));
            let rx = rx.map(|(epoch, queue)| RxSa {
                spi: spi(peer, epoch, queue),
                id: id(peer, epoch, queue),
                epoch: Epoch::new(epoch).expect("an epoch"),
                suite,
                keys: keys(id(peer, epoch, queue)),
            });
            let tx = (0..QUEUES).map(|queue| TxSa {
                spi: spi(peer, 1, queue),
                id: SaId(1_000_000 + id(peer, 1, queue).0),
                epoch: Epoch::new(1).expect("an epoch"),
                suite,
                keys: keys(id(peer, 1, queue)),
                slot: Slot::of(spi(peer, 1, queue)),
            });
            Peer {
                node: node(number(peer)),
                address: ([10, 0, (peer >> 8) as u8, peer as u8], 4500).into(),
                tx: tx.collect(),
                rx: rx.collect(),
                bpf_tx: None,
                bpf_rx: Vec::new(),
                made: KeyMetadata::default(),
            }
        };
        let endpoint = |id: u64| Endpoint {
            id: EndpointId::new(id).expect("an id"),
            vni: Vni::new(4096 + id % 7).expect("a VNI"),
            node: node(number(id % PEERS)),
        };
        Tables {
            node: node(1),
            ingress: None,
            peers: (0..PEERS).map(peer).collect(),
            endpoints: (1..=PEERS * ENDPOINTS).map(endpoint).collect(),
            routes: mesh_esp::Routes::default(),
        }
    }

    #[test]
    fn only_peers_behind_nat_are_relayed() {
        let (state, mut tables) = (State::create().expect("memory"), tables());
        tables.peers.truncate(4);
        assert!(!Lookup::new(&tables, &Lookup::empty(), &state, None).relays_between(0, 1));
        tables.routes.outbound_peers = [tables.peers[0].node, tables.peers[1].node].into();
        tables.routes.neighbours = [tables.peers[2].node].into();
        let lookup = Lookup::new(&tables, &Lookup::empty(), &state, None);
        let relays = |(from, to): (usize, usize)| lookup.relays_between(from, to);
        assert_eq!([(0, 1), (0, 2), (2, 1)].map(relays), [true; 3]);
        assert_eq!([(0, 0), (0, 3), (3, 0)].map(relays), [false; 3]);
    }

    #[test]
    fn a_neighbour_inherits_no_learned_address() {
        let (state, mut tables) = (State::create().expect("memory"), tables());
        tables.peers.truncate(1);
        let (node, private) = (tables.peers[0].node, tables.peers[0].address);
        let public = SocketAddr::from(([198, 51, 100, 1], 4500));
        let first = Lookup::new(&tables, &Lookup::empty(), &state, None);
        first.peers[0].address.set(public, state.peer(node));
        // Returns the peer's address in two cases: when a running packet process gets these tables,
        // and when a restarted one gets them.
        let addresses = |tables: &Tables| {
            [&first, &Lookup::empty()]
                .map(|it| Lookup::new(tables, it, &state, None).peers[0].address.get())
        };
        assert_eq!(addresses(&tables), [Some(public); 2]);
        tables.routes.neighbours.insert(node);
        assert_eq!(addresses(&tables), [Some(private); 2]);
    }

    #[test]
    fn lookups_distinguish_three_hundred_peers() {
        let state = State::create().expect("memory");
        let first = Lookup::new(&tables(), &Lookup::empty(), &state, None);
        // Installing the same tables again must give the same results.
        for lookup in [&first, &Lookup::new(&tables(), &first, &state, None)] {
            for peer in 0..PEERS {
                let index = lookup.node(number(peer)).expect("a peer");
                let entry = &lookup.peers[index];
                assert_eq!(entry.node.get(), number(peer));
                assert_eq!(entry.address.get().map(|it| it.port()), Some(4500));
                assert_eq!(entry.tx.len(), usize::from(QUEUES));
                for sa in &entry.tx {
                    assert!(state.taken(sa.slot, sa.id).is_some(), "its counter is its own");
                }
                for (epoch, queue) in
                    [0, 1].into_iter().flat_map(|e| (0..QUEUES).map(move |q| (e, q)))
                {
                    let spi = spi(peer, epoch, queue);
                    let sa = lookup.rx(spi).expect("an SA");
                    assert_eq!((sa.peer, sa.spi), (index, spi));
                    // An SPI that encodes the same slot number but differs in its other bits must
                    // not find this SA.
                    let other = Slot::of(spi).spi(Queue(queue), (peer + 2) as u16);
                    assert!(lookup.rx(other.expect("an SPI")).is_none());
                }
            }
            for id in 1..=PEERS * ENDPOINTS {
                let index = lookup.node(number(id % PEERS)).expect("a peer");
                let vni = 4096 + (id % 7) as u32;
                assert_eq!(lookup.endpoint(id), Some((vni, Place::Peer(index))));
            }
            assert!(lookup.endpoint(PEERS * ENDPOINTS + 1).is_none());
            assert!(lookup.node(number(PEERS)).is_none() && lookup.node(1).is_none());
        }
    }
}
