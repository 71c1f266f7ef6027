//! The state that the packet process's threads share. It holds the current tables of peers, SAs and
//! endpoints (`Lookup`), and tracks which generation of them each thread is using.

use std::{
    os::fd::OwnedFd,
    sync::{
        Arc,
        atomic::{AtomicU16, AtomicU64, Ordering},
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    time::{Duration, Instant},
};

use mesh_ebpf_abi::esp::Variation;
use mesh_esp::{Queue, Route, echo::Echo};
use mesh_net_types::NodeNumber;
use parking_lot::Mutex;

use crate::{
    lookup::{Lookup, PeerEntry},
    spare_port::SparePort,
    state::{PeerPorts, State},
};

/// The maximum number of threads that use a `Lookup`: one per queue and direction, one for the
/// timers, and one that receives on the second source port (`SparePort`).
const WORKERS_MAX: usize = 2 * Queue::MAX + 2;
/// The capacity of the timer thread's event queue.
const EVENTS_MAX: usize = 4096;
/// A thread stores this in place of a generation number while it waits for packets, to show that it
/// is using no `Lookup`.
const IDLE: u64 = 0;
/// meshd calls every 2 s, so after this time it hangs.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(5);

/// The state that all threads share. It holds the current `Lookup`, and tracks which generation of
/// it each thread is using.
#[derive(Debug)]
pub(crate) struct Shared {
    pub(crate) state: State,
    pub(crate) spare_port: SparePort,
    /// The socket of the ESP port plus `n`, if there is one, for as many `n` as there are queues.
    source_ports: Vec<Option<OwnedFd>>,
    /// Bit `n` is set if that socket exists.
    open_ports: u16,
    /// The port from which the BPF programs send. It is 0 after a switch to a new random source
    /// port, until the kernel has assigned that port.
    bpf_port: AtomicU16,
    events: SyncSender<Event>,
    /// When meshd last called, unless it has closed its connection since.
    last_call: Mutex<Option<Instant>>,
    generation: AtomicU64,
    lookup: Mutex<Arc<Lookup>>,
    working: [AtomicU64; WORKERS_MAX],
}

impl Shared {
    /// Creates the shared state, and the receiver from which the timer thread reads its events.
    pub(crate) fn new(
        state: State,
        esp_port: u16,
        source_ports: Vec<Option<OwnedFd>>,
    ) -> (Self, Receiver<Event>) {
        let (events, received) = sync_channel(EVENTS_MAX);
        let shared = Self {
            state,
            spare_port: SparePort::default(),
            open_ports: source_ports
                .iter()
                .rfold(0, |bits, it| bits << 1 | u16::from(it.is_some())),
            source_ports,
            bpf_port: AtomicU16::new(esp_port),
            events,
            last_call: Mutex::new(Some(Instant::now())),
            generation: AtomicU64::new(1),
            lookup: Mutex::new(Arc::new(Lookup::empty())),
            working: std::array::from_fn(|_| AtomicU64::new(IDLE)),
        };
        (shared, received)
    }

    /// Sends an event to the timer thread, which wakes it. If the queue is full, the event is
    /// dropped, but the thread is then awake anyway.
    pub(crate) fn notify(&self, event: Event) {
        let _ = self.events.try_send(event);
    }

    pub(crate) fn daemon_called(&self) {
        *self.last_call.lock() = Some(Instant::now());
    }

    pub(crate) fn daemon_left(&self) {
        *self.last_call.lock() = None;
    }

    pub(crate) fn is_daemon_down(&self) -> bool {
        let last_call = *self.last_call.lock();
        last_call.is_none_or(|at| at.elapsed() > DAEMON_TIMEOUT)
    }

    pub(crate) fn queues(&self) -> usize {
        self.source_ports.len()
    }

    pub(crate) fn source_port(&self, port: usize) -> Option<&OwnedFd> {
        self.source_ports.get(port)?.as_ref()
    }

    /// The ports that are proven, and belong to this process.
    pub(crate) fn usable_ports(&self, ports: &PeerPorts) -> u16 {
        ports.proven.load(Ordering::Relaxed) & self.open_ports
    }

    pub(crate) fn lookup(&self) -> Arc<Lookup> {
        Arc::clone(&self.lookup.lock())
    }

    /// Replaces the current `Lookup`, and waits until no thread uses an older one. Idle threads
    /// pick up the new one when they wake.
    pub(crate) fn publish(&self, lookup: Lookup) {
        *self.lookup.lock() = Arc::new(lookup);
        let generation = self.generation.fetch_add(1, Ordering::SeqCst) + 1;
        for worker in &self.working {
            while !matches!(worker.load(Ordering::SeqCst), IDLE)
                && worker.load(Ordering::SeqCst) < generation
            {
                std::thread::yield_now();
            }
        }
        // Write the peers' addresses to the BPF map only now that no thread uses the old `Lookup`.
        // Such a thread could have overwritten them with stale addresses.
        self.update_destinations(&self.lookup());
        self.notify(Event::Tables);
    }

    /// Makes the BPF programs send from this port.
    pub(crate) fn set_source_port(&self, lookup: &Lookup, port: u16) {
        if self.bpf_port.swap(port, Ordering::SeqCst) != port {
            self.update_destinations(lookup);
        }
    }

    fn update_destinations(&self, lookup: &Lookup) {
        lookup.peers.iter().for_each(|peer| self.update_destination(lookup, peer));
    }

    /// Passes a peer's current address and its proven source ports on to the BPF programs.
    pub(crate) fn update_destination(&self, lookup: &Lookup, peer: &PeerEntry) {
        let Some(entry) = lookup.bpf_peer(peer) else { return };
        // Read the source port while holding the address's lock. If several threads race, the last
        // one then writes both the newest address and the newest port.
        peer.address.with(|address| {
            let address = address.filter(|_| peer.route != Route::Relayed);
            entry.set_destination(address, self.bpf_port.load(Ordering::SeqCst));
            entry.set_variation(Variation {
                proven: self.usable_ports(self.state.ports(peer.node)),
                queues: self.queues() as u8,
                ports: peer.ports as u8,
                ecn: peer.takes_ecn,
            });
        });
    }
}

/// One thread's reference to the current `Lookup`, which is refreshed at the start of each batch of
/// packets.
pub(crate) struct View<'a> {
    shared: &'a Shared,
    worker: usize,
    generation: u64,
    lookup: Arc<Lookup>,
}

impl<'a> View<'a> {
    /// `worker` is the thread's index, and must be less than [`WORKERS_MAX`].
    pub(crate) fn new(shared: &'a Shared, worker: usize) -> Self {
        Self { shared, worker, generation: 0, lookup: shared.lookup() }
    }

    /// Starts a batch of packets. Returns the `Lookup` to use, and whether it has changed since the
    /// last batch. The caller must call [`View::end`] after the batch.
    pub(crate) fn begin(&mut self) -> (Arc<Lookup>, bool) {
        let Some(working) = self.shared.working.get(self.worker) else {
            return (self.shared.lookup(), true);
        };
        loop {
            let generation = self.shared.generation.load(Ordering::SeqCst);
            working.store(generation, Ordering::SeqCst);
            // If the generation has changed, `publish` may have seen this worker as idle and not
            // waited for it. So retry with the new generation.
            if self.shared.generation.load(Ordering::SeqCst) != generation {
                continue;
            }
            let new = self.generation != generation;
            if new {
                self.lookup = self.shared.lookup();
                self.generation = generation;
            }
            return (Arc::clone(&self.lookup), new);
        }
    }

    /// Ends the batch, so that `Shared::publish` no longer waits for this worker.
    pub(crate) fn end(&self) {
        if let Some(working) = self.shared.working.get(self.worker) {
            working.store(IDLE, Ordering::SeqCst);
        }
    }
}

/// What wakes the thread, apart from its timer.
#[derive(Debug)]
pub(crate) enum Event {
    /// meshd has installed a new configuration of peers and keys.
    Tables,
    /// A peer's reply to an echo arrived at this time.
    Reply(NodeNumber, Echo, Instant),
}
