//! Negotiates pairwise keys with other nodes. This does the IO for [`mesh_esp::keys`]: it
//! provides the clock, makes the calls, and installs the keys.

mod urgency;

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use async_trait::async_trait;
pub use mesh_esp::keys::{Answer, Failure, Request};
use mesh_esp::{
    Peer, SaId, Tables,
    keys::{BpfAbility, Facts, Keyring, Output, Settings, Status, Wanted},
    view::View,
};
use mesh_net_types::{Encryption, NodeNumber, Revision, error_chain, record::RecordSet};
use ring::rand::{SecureRandom, SystemRandom};
use tokio::{
    sync::{mpsc, oneshot, watch},
    task::{AbortHandle, JoinSet},
    time::{Instant, MissedTickBehavior, interval_at, sleep_until, timeout},
};

use crate::{Call, KeySettings, Peers, channel::update, clock, throttle::Throttle};

/// The interface through which key negotiation installs peers and their keys in the encryption
/// backend.
#[async_trait]
pub(crate) trait Install: Send + Sync {
    /// Replaces the installed peers and their keys with `peers`. Returns once the new set is in
    /// effect for both sending and receiving.
    async fn install(&self, peers: Vec<Peer>) -> Result<()>;
    /// Packets sent by each SA so far.
    async fn sent(&self) -> BTreeMap<SaId, u64>;
}

/// The timeout of a key request to a peer. It must cover a handshake and up to two key
/// installations on that peer.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Ends a call whose transport ignores [`CALL_TIMEOUT`]. Keys with that peer would otherwise never
/// be replaced again.
const STUCK_CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// The delay before retrying when keys could not be installed in the encryption backend.
const RETRY_DELAY: Duration = Duration::from_millis(500);
/// How often the SAs' packet counts are polled. A poll also detects that an SA used by the BPF
/// programs has been lost.
///
/// An SA cannot run out of sequence numbers between polls. A BPF SA becomes due for rotation with
/// 2^31 numbers left, which last for minutes even at the highest packet rate.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// If the wall clock moves this far against the monotonic clock at once, the machine may
/// have been resumed from a snapshot of its memory, whose sequence numbers have been used since.
const CLOCK_JUMP_MS: u64 = 2000;
/// How often the peers are ranked anew while agreements wait for their turn.
const RANK_INTERVAL: Duration = Duration::from_millis(250);
/// A tick of the keyring looks at every peer, and an installation passes on every peer's keys.
const TICK_PAUSE_PER_PEER: Duration = Duration::from_micros(60);
const INSTALL_PAUSE_PER_PEER: Duration = Duration::from_micros(500);
/// The maximum number of queued requests from other nodes.
const REQUESTS_MAX: usize = 256;

/// The time since boot, which continues across restarts of meshd.
#[derive(Debug, Clone, Copy)]
struct Clock {
    start: Instant,
    base: Duration,
}

impl Clock {
    fn new() -> Self {
        let uptime = std::fs::read_to_string("/proc/uptime").ok();
        let seconds = uptime.and_then(|text| text.split(' ').next()?.parse().ok());
        let base = seconds.and_then(|s| Duration::try_from_secs_f64(s).ok()).unwrap_or_default();
        Self { start: Instant::now(), base }
    }

    fn now(&self) -> Duration {
        self.base.saturating_add(self.start.elapsed())
    }

    fn instant(&self, at: Duration) -> Instant {
        self.start + at.saturating_sub(self.base)
    }
}

/// The inputs of key negotiation.
#[derive(Debug)]
pub(crate) struct Inputs {
    /// The peers that share an encrypted network with this node.
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    pub(crate) in_use: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that have keys with this node, but do not answer encrypted probes.
    pub(crate) silent: watch::Receiver<BTreeSet<NodeNumber>>,
    /// Peers that answer unencrypted probes.
    pub(crate) reached: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The cluster's settings.
    pub(crate) settings: watch::Receiver<KeySettings>,
    /// Whether this node's BPF programs can encrypt and decrypt, or `None` while that is not known.
    /// A restarted daemon must not guess, because each change of this value renegotiates the keys
    /// with every peer.
    pub(crate) bpf: watch::Receiver<Option<BpfAbility>>,
    /// The peers and keys that an earlier daemon installed in the encryption backend, if they are
    /// still in use.
    pub(crate) restored: Option<Tables>,
}

/// The state of the keys shared with one peer, for reports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Pair {
    /// The state of the keys.
    pub(crate) status: Status,
    /// The age of the keys that are used for sending.
    pub(crate) age: Option<Duration>,
}

struct PeerRequest {
    from: NodeNumber,
    request: Request,
    answer: oneshot::Sender<Answer>,
}

/// A handle to the negotiation loop, which stops when the last handle is dropped.
#[derive(Debug, Clone)]
pub struct Handle {
    requests: mpsc::Sender<PeerRequest>,
    status: watch::Receiver<Arc<BTreeMap<NodeNumber, Status>>>,
    clock: Clock,
    _task: Arc<Task>,
}

#[derive(Debug)]
struct Task(AbortHandle);

impl Drop for Task {
    fn drop(&mut self) {
        self.0.abort();
    }
}

impl Handle {
    /// Answers another node's key exchange request. The caller must have authenticated `from`.
    ///
    /// # Errors
    /// Too many requests are queued, or this node is stopping.
    pub async fn answer(&self, from: NodeNumber, request: Request) -> Result<Answer, &'static str> {
        let (answer, answered) = oneshot::channel();
        let queued = self.requests.try_send(PeerRequest { from, request, answer });
        queued.map_err(|_| "too many key exchanges are pending")?;
        answered.await.map_err(|_| "this node is stopping")
    }

    /// Returns the state of the keys with every peer.
    pub(crate) fn pairs(&self) -> BTreeMap<NodeNumber, Pair> {
        let now = self.clock.now();
        let status = Arc::clone(&self.status.borrow());
        let pair = |status: &Status| Pair {
            age: status.keys.map(|keys| now.saturating_sub(keys.since)),
            status: status.clone(),
        };
        status.iter().map(|(node, status)| (*node, pair(status))).collect()
    }
}

/// Whether the processor has the instructions that make AES-GCM the faster suite.
pub(crate) fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes")
        && std::arch::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes")
        && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Starts the negotiation loop. `facts.queues` is the number of the packet process's queues, or 1
/// if the kernel encrypts.
pub(crate) fn start(
    facts: Facts,
    inputs: Inputs,
    peers: Arc<dyn Peers>,
    install: Arc<dyn Install>,
) -> Handle {
    let clock = Clock::new();
    let (requests, inbox) = mpsc::channel(REQUESTS_MAX);
    let random = SystemRandom::new();
    let entropy = Box::new(move |bytes: &mut [u8]| {
        // Panic rather than make keys without entropy. This should not happen, because the kernel's
        // generator is ready long before meshd starts.
        random.fill(bytes).expect("the kernel has random bytes");
    });
    let settings = settings(inputs.settings.borrow().encryption);
    let keyring = match inputs.restored.clone() {
        Some(tables) => Keyring::restore(facts, settings, entropy, clock.now(), tables),
        None => Keyring::new(facts, settings, entropy),
    };
    let (publish, status) = watch::channel(Arc::new(keyring.status()));
    let driver = Driver {
        own: facts.node,
        next_ranking: Duration::ZERO,
        keyring,
        clock,
        view: Arc::default(),
        peers,
        install,
        publish,
        waiting: HashMap::new(),
        next_token: 0,
        work: JoinSet::new(),
        installing: false,
        install_at: None,
        ticks: Throttle::new(TICK_PAUSE_PER_PEER),
        installs: Throttle::new(INSTALL_PAUSE_PER_PEER),
    };
    let task = tokio::spawn(driver.run(inputs, inbox)).abort_handle();
    Handle { requests, status, clock, _task: Arc::new(Task(task)) }
}

fn settings(encryption: Encryption) -> Settings {
    Settings {
        rotate: Duration::from_secs(encryption.rotate_secs.max(1)),
        suite: encryption.suite,
        ..Settings::default()
    }
}

/// The result of a background job.
enum JobResult {
    Called { id: u64, answer: Result<Answer, Failure> },
    Installed(Result<u64, String>),
    Sent(BTreeMap<SaId, u64>),
}

struct Driver {
    own: NodeNumber,
    next_ranking: Duration,
    keyring: Keyring,
    clock: Clock,
    view: Arc<View>,
    peers: Arc<dyn Peers>,
    install: Arc<dyn Install>,
    publish: watch::Sender<Arc<BTreeMap<NodeNumber, Status>>>,
    /// The reply channels of the peers' pending key requests. The map's key is the token by which
    /// the keyring refers to a request.
    waiting: HashMap<u64, oneshot::Sender<Answer>>,
    next_token: u64,
    work: JoinSet<JobResult>,
    /// Whether keys are being installed in the encryption backend. Only one installation may run at
    /// a time.
    installing: bool,
    /// The earliest time for the next installation of keys.
    install_at: Option<Instant>,
    ticks: Throttle,
    installs: Throttle,
}

impl Driver {
    async fn run(mut self, mut inputs: Inputs, mut inbox: mpsc::Receiver<PeerRequest>) {
        inputs.view.mark_changed();
        inputs.reached.mark_changed();
        let mut usage_poll =
            interval_at(crate::timer::aligned_after(Duration::ZERO), POLL_INTERVAL);
        usage_poll.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let offset_ms =
            || clock::wall().as_millis() as i128 - clock::monotonic().as_millis() as i128;
        let mut last_offset_ms = offset_ms();
        loop {
            let jump_ms =
                std::mem::replace(&mut last_offset_ms, offset_ms()).abs_diff(last_offset_ms);
            if jump_ms > CLOCK_JUMP_MS.into() {
                tracing::info!(
                    "the clock has jumped, as after a snapshot, so all keys are replaced"
                );
                self.keyring.renew();
            }
            if let Some(ability) = *inputs.bpf.borrow_and_update() {
                self.keyring.set_bpf(ability);
            }

            let due = match self.ticks.paused_until() {
                Some(end) => Some(end),
                None => self.tick(&inputs),
            };
            let due = async {
                match due {
                    // Tokio's timers have millisecond resolution. Add 1 ms, so that the loop never
                    // wakes before its work is due.
                    Some(at) => sleep_until(at + Duration::from_millis(1)).await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                Some(request) = inbox.recv() => self.handle_request(request),
                Some(Ok(result)) = self.work.join_next(), if !self.work.is_empty() => {
                    self.handle_result(result);
                }
                Ok(()) = inputs.view.changed() => {
                    self.view = Arc::clone(&inputs.view.borrow_and_update());
                    self.update_wanted(inputs.settings.borrow().removed);
                }
                Ok(()) = inputs.silent.changed() => {
                    let silent = inputs.silent.borrow_and_update().clone();
                    self.keyring.set_silent(self.clock.now(), &silent);
                }
                Ok(()) = inputs.reached.changed() => {
                    let reached = inputs.reached.borrow_and_update().clone();
                    self.keyring.set_reached(self.clock.now(), &reached);
                }
                Ok(()) = inputs.settings.changed() => {
                    let encryption = inputs.settings.borrow_and_update().encryption;
                    self.keyring.set_settings(settings(encryption));
                    self.update_wanted(inputs.settings.borrow().removed);
                }
                Ok(()) = inputs.bpf.changed() => {}
                _ = usage_poll.tick() => {
                    let install = Arc::clone(&self.install);
                    self.work.spawn(async move { JobResult::Sent(install.sent().await) });
                }
                () = due => {}
            }
        }
    }

    /// Does all that is due with any peer, and returns when more will be.
    fn tick(&mut self, inputs: &Inputs) -> Option<Instant> {
        let now = self.clock.now();
        if now >= self.next_ranking && self.keyring.is_pacing(now) {
            self.rank_peers(now, inputs);
        }

        self.keyring.tick(now);
        self.process_outputs(now);
        self.ticks.count(self.view.wanted.len());

        let wake = self.keyring.wake(self.clock.now()).map(|at| self.clock.instant(at));
        let ranking = self.keyring.is_pacing(now).then(|| self.clock.instant(self.next_ranking));
        wake.into_iter().chain(self.install_at).chain(ranking).min()
    }

    fn rank_peers(&mut self, now: Duration, inputs: &Inputs) {
        let records = Arc::clone(&inputs.records.borrow());
        let in_use = inputs.in_use.borrow().clone();
        self.keyring.set_urgencies(&urgency::of_peers(self.own, &records, &self.view, &in_use));
        self.next_ranking = now + RANK_INTERVAL;
    }

    /// Tells the keyring which peers need keys. If this node was `removed` from the cluster, it
    /// requests no keys, since every peer would refuse and log each request.
    fn update_wanted(&mut self, removed: bool) {
        // If the node has no records, as when its persisted copy is unreadable, it cannot tell
        // which peers need keys. Keep the installed keys.
        if self.view.revision == Revision::MIN {
            return;
        }
        let wanted =
            self.view.wanted.iter().filter(|_| !removed).map(|(node, wanted)| {
                (*node, Wanted { address: wanted.esp, rotated: wanted.rotated })
            });
        self.keyring.set_wanted(self.clock.now(), self.view.revision, &wanted.collect());
    }

    fn handle_request(&mut self, PeerRequest { from, request, answer }: PeerRequest) {
        self.waiting.retain(|_, waiting| !waiting.is_closed());
        let token = self.next_token;
        self.next_token += 1;
        self.waiting.insert(token, answer);
        self.keyring.handle_request(self.clock.now(), token, from, request);
    }

    fn handle_result(&mut self, result: JobResult) {
        let now = self.clock.now();
        match result {
            JobResult::Called { id, answer } => self.keyring.answered(now, id, answer),
            JobResult::Installed(Ok(generation)) => {
                self.installing = false;
                self.keyring.installed(now, generation);
                self.installs.count(self.view.wanted.len());
                self.install_at = self.installs.paused_until();
            }
            JobResult::Installed(Err(error)) => {
                self.installing = false;
                self.keyring.not_installed();
                self.install_at = Some(Instant::now() + RETRY_DELAY);
                tracing::warn!(error, "keys are not installed yet");
            }
            JobResult::Sent(sent) => self.keyring.sent(&sent),
        }
    }

    /// Performs the actions that the keyring requests: installing keys, answering peers and calling
    /// peers.
    fn process_outputs(&mut self, now: Duration) {
        if self.install_at.is_some_and(|at| at <= Instant::now()) {
            self.install_at = None;
        }
        if !self.installing
            && self.install_at.is_none()
            && let Some((generation, peers)) = self.keyring.poll_peers()
        {
            self.installing = true;
            self.work.spawn(install_peers(Arc::clone(&self.install), generation, peers));
        }
        while let Some(output) = self.keyring.poll() {
            match output {
                Output::Answer { token, answer } => {
                    if let Some(waiting) = self.waiting.remove(&token) {
                        let _ = waiting.send(answer);
                    }
                }
                Output::Call { id, peer, request } => match self.view.wanted.get(&peer) {
                    Some(wanted) => {
                        let peers = Arc::clone(&self.peers);
                        let call = Call {
                            number: peer,
                            id: wanted.id,
                            address: wanted.rpc,
                            timeout: CALL_TIMEOUT,
                        };
                        self.work.spawn(async move {
                            let answer = timeout(STUCK_CALL_TIMEOUT, peers.keys(call, request));
                            let stuck = || Failure::Unknown("the call ignores its timeout".into());
                            let answer = answer.await.unwrap_or_else(|_| Err(stuck()));
                            JobResult::Called { id, answer }
                        });
                    }
                    None => {
                        let unsent = Failure::Unsent("the peer's address is unknown".into());
                        self.keyring.answered(now, id, Err(unsent));
                    }
                },
            }
        }
        let status = self.keyring.status();
        self.log(&status);
        update(&self.publish, Arc::new(status));
    }

    fn log(&self, status: &BTreeMap<NodeNumber, Status>) {
        let before = self.publish.borrow();
        for (node, status) in status {
            let before = before.get(node);
            let epoch = |status: &Status| status.keys.map(|keys| keys.epoch);
            if let Some(keys) = status.keys
                && before.and_then(epoch) != epoch(status)
            {
                let (number, suite) = (node.get(), keys.suite.name());
                tracing::info!(number, epoch = keys.epoch.get(), suite, "new keys with a peer");
            }
            if let Some(reason) = &status.error
                && before.and_then(|before| before.error.as_ref()) != Some(reason)
            {
                tracing::info!(
                    number = node.get(),
                    reason,
                    "cannot negotiate new keys with a peer yet"
                );
            }
        }
    }
}

async fn install_peers(install: Arc<dyn Install>, generation: u64, peers: Vec<Peer>) -> JobResult {
    let installed = install.install(peers).await;
    JobResult::Installed(installed.map(|()| generation).map_err(|error| error_chain(&error)))
}
