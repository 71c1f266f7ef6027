//! Tests the map writer against a model of the BPF programs, which reads the maps after each of the
//! writer's stores. The model assumes the worst case: a program keeps using an entry that it has
//! found until the next RCU grace period.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeSet,
    panic::{AssertUnwindSafe, catch_unwind, resume_unwind},
    sync::{Arc, atomic::Ordering::Relaxed},
};

use mesh_ebpf_abi::esp::{INBOUND_CAPACITY, PEERS_CAPACITY, PLACES};
use mesh_esp::{
    KeyMaterial, Peer, Queue, RxSa, SaId, Slot, Suite, Tables, TxSa, tables::KeyMetadata,
};
use mesh_net_types::{Epoch, NodeNumber, Spi};

use super::{
    Maps,
    entries::Secret,
    writer::{Readers, Writer},
};
use crate::{
    lookup::Lookup,
    state::{State, WindowLocation},
    usage,
};

/// The tests check only this many entries at the start of each BPF map. That is enough, because
/// their node numbers and SPIs are chosen to collide on those entries.
const WATCHED: u32 = PLACES + 1;

fn node(peer: u8) -> NodeNumber {
    NodeNumber::new(u64::from(peer) * u64::from(PEERS_CAPACITY)).unwrap()
}

/// Builds an inbound SA whose SPI encodes `peer` and `number`. `number` must be below 16.
fn rx(peer: u8, number: u8) -> RxSa {
    let slot = Slot(u16::from(number) * INBOUND_CAPACITY as u16);
    let spi = slot.spi(Queue(0), peer.into()).unwrap();
    let (id, epoch) = (SaId(spi.get().into()), Epoch::new(number.into()).unwrap());
    RxSa { spi, id, epoch, suite: Suite::Chacha20Poly1305, keys: keys(spi.get()) }
}

fn tx(peer: u8, number: u8) -> TxSa {
    let RxSa { spi, id, epoch, suite, keys } = rx(peer, number);
    TxSa { spi, id, epoch, suite, keys, slot: Slot::of(spi) }
}

fn keys(spi: u32) -> KeyMaterial {
    KeyMaterial { key: [(spi >> 16) as u8; 32], salt: spi.to_be_bytes() }
}

fn owner(spi: u32) -> u64 {
    node((spi >> 20) as u8).get()
}

fn peer(peer: u8, sends: u8, receives: &[u8]) -> Peer {
    Peer {
        node: node(peer),
        address: ([192, 0, 2, peer], 4500).into(),
        tx: vec![TxSa { id: SaId(sends.into()), slot: Slot(sends.into()), ..tx(peer, sends) }],
        rx: Vec::new(),
        bpf_tx: Some(tx(peer, sends)),
        bpf_rx: receives.iter().map(|number| rx(peer, *number)).collect(),
        made: KeyMetadata::default(),
    }
}

fn read(secret: &Secret) -> KeyMaterial {
    let key = secret.key.each_ref().map(|word| word.load(Relaxed).to_ne_bytes());
    let key = key.as_flattened().try_into().unwrap();
    KeyMaterial { key, salt: secret.salt.load(Relaxed).to_ne_bytes() }
}

/// A map entry that a BPF program has looked up, and may still use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Found {
    Peer { node: u64, at: u32 },
    Outbound { node: u64, at: u32, side: usize },
    Inbound { spi: u32, at: u32 },
}

/// The panic payload that simulates the map writer's process being killed.
struct Killed;

struct Model {
    maps: Arc<Maps>,
    /// The writer is killed whenever its count of memory stores reaches one of these numbers.
    kills: Vec<u32>,
    stores: Cell<u32>,
    grace_periods: Cell<u32>,
    programs: RefCell<BTreeSet<Found>>,
    /// The map entries that the packet process's threads use. Unlike BPF programs, the threads keep
    /// using an entry across RCU grace periods, until they get a new configuration.
    threads: RefCell<Vec<Found>>,
    /// Every pair of SPI and sequence number that was used for encryption. No pair may be used
    /// twice.
    nonces: RefCell<BTreeSet<(u32, u64)>>,
    /// The SPIs whose first packet was accepted.
    accepted: RefCell<BTreeSet<u32>>,
}

impl Model {
    fn new(maps: &Arc<Maps>, kills: &[u32]) -> Self {
        Self {
            maps: Arc::clone(maps),
            kills: kills.to_vec(),
            stores: Cell::new(0),
            grace_periods: Cell::new(0),
            programs: RefCell::default(),
            threads: RefCell::default(),
            nonces: RefCell::default(),
            accepted: RefCell::default(),
        }
    }

    fn writer(&self) -> Writer<&Self> {
        Writer::new(Arc::clone(&self.maps), self)
    }

    fn inbound(&self) -> Vec<Found> {
        let spi = |at| u32::from_be(self.maps.inbound_at(at).spi_be.load(Relaxed));
        let published = (0..WATCHED).filter(|at| spi(*at) != 0);
        published.map(|at| Found::Inbound { spi: spi(at), at }).collect()
    }

    fn run_programs(&self) {
        let mut programs = self.programs.borrow_mut();
        programs.extend(self.inbound());
        for at in 0..WATCHED {
            let node = self.maps.peer_at(at).node.load(Relaxed);
            programs.extend((node != 0).then_some(Found::Peer { node, at }));
        }
        for found in programs.clone() {
            if let Found::Peer { node, at } = found
                && let Some(side) = self.maps.peer_at(at).side()
            {
                programs.insert(Found::Outbound { node, at, side });
            }
        }
        programs.iter().chain(self.threads.borrow().iter()).for_each(|found| self.check(*found));
    }

    fn check(&self, found: Found) {
        let kills = &self.kills;
        match found {
            Found::Peer { .. } => {}
            Found::Outbound { node, at, side } => {
                let sa = &self.maps.peer_at(at).outbound[side];
                let spi = u32::from_be(sa.spi_be.load(Relaxed));
                assert!(spi != 0 && read(&sa.secret) == keys(spi), "wrong keys, {kills:?}");
                assert_eq!(owner(spi), node, "another peer's keys, {kills:?}");
                let nonce = (spi, sa.sequence.fetch_add(1, Relaxed));
                assert!(self.nonces.borrow_mut().insert(nonce), "a nonce repeats, {kills:?}");
            }
            Found::Inbound { spi, at } => {
                let sa = self.maps.inbound_at(at);
                assert!(read(&sa.secret) == keys(spi), "wrong keys, {kills:?}");
                let sender = self.maps.peer_at(sa.peer.load(Relaxed)).node.load(Relaxed);
                let is_retired = sender == 0 && sa.spi_be.load(Relaxed) == 0;
                assert!(sender == owner(spi) || is_retired, "a wrong sender, {kills:?}");
                let is_first = self.accepted.borrow_mut().insert(spi);
                assert_eq!(sa.accept(1), is_first, "a wrong window, {kills:?}");
            }
        }
    }
}

impl Readers for &Model {
    fn wait(&self) {
        self.grace_periods.set(self.grace_periods.get() + 1);
        self.programs.borrow_mut().clear();
        self.run_programs();
    }

    fn stored(&self) {
        self.run_programs();
        self.stores.set(self.stores.get() + 1);
        if self.kills.contains(&self.stores.get()) {
            self.threads.borrow_mut().clear();
            resume_unwind(Box::new(Killed));
        }
    }
}

fn erase(writer: &mut Writer<&Model>, model: &Model) {
    if let Some(batch) = writer.retired() {
        Readers::wait(&model);
        writer.erase(batch);
    }
}

fn is_erased(maps: &Maps) -> bool {
    let is_empty = |secret| read(secret) == keys(0);
    (0..WATCHED).all(|at| {
        let (peer, inbound) = (maps.peer_at(at), maps.inbound_at(at));
        let words = [&peer.node, &peer.destination, &inbound.id].into_iter();
        words.chain(&inbound.window).all(|word| word.load(Relaxed) == 0)
            && is_empty(&inbound.secret)
            && peer.outbound.iter().all(|sa| is_empty(&sa.secret) && sa.sequence.load(Relaxed) == 0)
    })
}

fn needs_keys(state: &State, maps: Option<&Maps>, peer: &Peer) -> bool {
    usage::sent(state, maps, peer).iter().any(|(_, sent)| *sent == u64::MAX)
}

/// Takes a writer through key rotations, changes of peers and a teardown. Whenever the model kills
/// the writer, a new writer continues.
fn run_lifecycle(model: &Model, erases_between: bool) {
    let steps = [
        vec![peer(1, 1, &[1])],
        vec![peer(1, 1, &[1, 2])],
        vec![peer(1, 2, &[1, 2])],
        vec![peer(1, 3, &[2, 3]), peer(2, 4, &[4])],
        vec![peer(2, 4, &[4]), peer(3, 5, &[5])],
        vec![Peer { bpf_tx: None, ..peer(2, 4, &[4]) }, peer(4, 6, &[6])],
        vec![peer(1, 7, &[7])],
        vec![],
    ];
    let (state, maps) = (State::create().unwrap(), &*model.maps);
    let (mut writer, mut lost) = (model.writer(), BTreeSet::new());
    for peers in &steps {
        peers.iter().flat_map(|peer| &peer.tx).for_each(|sa| state.claim_tx(sa.slot, sa.id));
        while let Err(payload) = catch_unwind(AssertUnwindSafe(|| {
            writer.apply(peers, &state);
            *model.threads.borrow_mut() = model.inbound();
            if erases_between || peers.is_empty() {
                erase(&mut writer, model);
            }
        })) {
            if !payload.is::<Killed>() {
                resume_unwind(payload);
            }
            writer = model.writer();
        }
        // The maps must hold no SAs other than those of `peers`. They may lack a peer's current SA
        // if the writer was killed. `needs_keys` must report exactly those peers.
        let mut found = 0;
        for peer in peers {
            let tx = peer.bpf_tx.iter().filter(|sa| maps.taken(peer.node, sa).is_none());
            let rx: Vec<_> =
                peer.bpf_rx.iter().filter(|sa| maps.find_inbound(sa).is_none()).collect();
            let has_lost_sa =
                tx.clone().count() > 0 || rx.iter().any(|it| it.epoch == peer.tx[0].epoch);
            assert_eq!(needs_keys(&state, Some(maps), peer), has_lost_sa, "{:?}", model.kills);
            assert!(peer.bpf_tx.is_some() || maps.peer(peer.node).unwrap().side().is_none());
            found += peer.bpf_rx.len() - rx.len();
            lost.extend(tx.map(|sa| ("tx", sa.id)).chain(rx.iter().map(|sa| ("rx", sa.id))));
        }
        assert_eq!(model.inbound().len(), found, "{:?}", model.kills);
    }
    assert!(lost.len() <= model.kills.len(), "{lost:?} after {:?}", model.kills);
    assert!(is_erased(maps), "{:?}", model.kills);
}

#[test]
fn the_writer_may_be_killed_after_any_store() {
    // `run_lifecycle` leaves the maps empty, so all calls can reuse them.
    let maps = Arc::new(Maps::in_memory());
    for erases_between in [false, true] {
        let whole = Model::new(&maps, &[]);
        run_lifecycle(&whole, erases_between);
        assert_eq!(whole.accepted.borrow().len(), 7);
        for store in 1..=whole.stores.get() {
            // Kill the map writer after its memory write number `store`. Then kill its replacement
            // too, after 1 to 11 more writes.
            run_lifecycle(&Model::new(&maps, &[store, store + 1 + store % 11]), erases_between);
        }
    }
}

#[test]
fn unchanged_tables_cost_no_store_and_a_rotation_no_wait() {
    let (state, model) = (State::create().unwrap(), Model::new(&Arc::new(Maps::in_memory()), &[]));
    let mut writer = model.writer();
    let peers = [peer(1, 1, &[1]), peer(2, 2, &[2])];
    writer.apply(&peers, &state);
    let before = (model.stores.get(), model.grace_periods.get());
    writer.apply(&peers, &state);
    assert_eq!((model.stores.get(), writer.retired()), (before.0, None));
    writer.apply(&[peer(1, 3, &[1, 3]), peer(2, 4, &[2, 4])], &state);
    assert_eq!(model.grace_periods.get(), before.1);
    erase(&mut writer, &model);
    assert_eq!((model.grace_periods.get(), writer.retired()), (before.1 + 1, None));
}

#[test]
fn an_entry_that_retires_during_a_grace_period_waits_for_the_next() {
    let (state, model) = (State::create().unwrap(), Model::new(&Arc::new(Maps::in_memory()), &[]));
    let mut writer = model.writer();
    writer.apply(&[peer(1, 1, &[1, 2])], &state);
    writer.apply(&[peer(1, 1, &[2])], &state);
    let batch = writer.retired().unwrap();
    Readers::wait(&&model);
    writer.apply(&[], &state);
    writer.erase(batch);
    let ids = [0, 1].map(|at| model.maps.inbound_at(at).id.load(Relaxed));
    assert_eq!(ids, [0, rx(1, 2).id.0]);
    writer.clear();
    assert!(is_erased(&model.maps));
}

#[test]
fn an_sa_that_does_not_fit_stays_with_the_process() {
    let (state, model) = (State::create().unwrap(), Model::new(&Arc::new(Maps::in_memory()), &[]));
    let (mut writer, maps) = (model.writer(), &model.maps);
    let mut install = |peers: Vec<Peer>| {
        writer.apply(&peers, &state);
        assert!(peers.iter().all(|peer| !needs_keys(&state, Some(maps), peer)));
        let routes = mesh_esp::Routes::default();
        let tables =
            Tables { node: NodeNumber::MIN, ingress: None, peers, endpoints: vec![], routes };
        Lookup::new(&tables, &Lookup::empty(), &state, Some(maps))
    };
    let in_map = |lookup: &Lookup, spi: Spi| lookup.rx(spi).unwrap().in_map.is_some();
    let lookup = install((1..=5).map(|n| peer(n, n, &[n])).collect());
    assert_eq!([4, 5].map(|n| in_map(&lookup, rx(n, n).spi)), [true, false]);
    assert!(maps.peer(node(5)).is_none());
    let no_room = |n| usage::stats(&state, Some(maps), &peer(n, n, &[n])).bpf.no_room;
    assert_eq!([4, 5].map(no_room), [false, true]);

    // Remove the other peers to make room for peer 5. Its outbound SA must enter the map, because
    // it was never used. Its inbound SA must stay out, because the packet process already keeps
    // that SA's replay window.
    let [_, lookup] = [(); 2].map(|()| install(vec![peer(5, 5, &[5])]));
    assert!(maps.taken(node(5), &tx(5, 5)).is_some() && !in_map(&lookup, rx(5, 5).spi));
    assert_eq!(state.rx_location(Slot::of(rx(5, 5).spi), rx(5, 5).id), Some(WindowLocation::State));
}

#[test]
fn an_exhausted_or_lost_sa_asks_for_new_keys_once() {
    let (state, model) = (State::create().unwrap(), Model::new(&Arc::new(Maps::in_memory()), &[]));
    let (old, new) = ([peer(1, 1, &[1])], [peer(1, 2, &[1, 2])]);
    assert!(!needs_keys(&state, None, &old[0]), "an SA that had no place is not lost");
    model.writer().apply(&old, &state);
    let sequence = &model.maps.peer_at(0).in_use().unwrap().sequence;
    for (taken, is_exhausted) in [((1 << 31) - 1, false), (1 << 31, true)] {
        sequence.store(taken, Relaxed);
        assert_eq!(needs_keys(&state, Some(&model.maps), &old[0]), is_exhausted);
    }
    assert_eq!(state.take(tx(1, 1).slot, tx(1, 1).id, 1), None, "the process cannot use it");

    let other = Model::new(&Arc::new(Maps::in_memory()), &[]);
    let mut writer = other.writer();
    writer.apply(&old, &state);
    assert!(other.nonces.borrow().is_empty() && other.accepted.borrow().is_empty());
    assert!(needs_keys(&state, Some(&other.maps), &old[0]) && needs_keys(&state, None, &old[0]));
    writer.apply(&new, &state);
    assert!(!needs_keys(&state, Some(&other.maps), &new[0]));
}
