//! A simulated network of raft nodes in this process, whose links can be cut.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex,
        atomic::{AtomicU32, Ordering},
    },
    time::Duration,
};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_control::{
    command::{Command, Proposal},
    model::Role,
};
use mesh_history::SeededRng;
use mesh_types::{NodeNumber, Revision};
use tokio::time::{Instant, sleep, timeout};

use super::time;
use crate::{
    Leadership, ProposeError, Raft, RaftConfig, RpcKind, Timers, Transport, TransportError,
};

/// A temporary directory that is removed when dropped.
pub(crate) struct TempDir(PathBuf);

static DIRS: AtomicU32 = AtomicU32::new(0);

impl TempDir {
    pub(crate) fn new(name: &str) -> Self {
        Self::under(&std::env::temp_dir(), name)
    }

    fn under(parent: &Path, name: &str) -> Self {
        let unique = DIRS.fetch_add(1, Ordering::Relaxed);
        let path = parent.join(format!("mesh-raft-{}-{unique}-{name}", std::process::id()));
        std::fs::create_dir_all(&path).unwrap();
        Self(path)
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }
}

impl Drop for TempDir {
    fn drop(&mut self) {
        let _ = std::fs::remove_dir_all(&self.0);
    }
}

#[derive(Default)]
struct Links {
    nodes: BTreeMap<u64, Raft>,
    /// The directed links (from, to) that drop all messages.
    cut: BTreeSet<(u64, u64)>,
    /// How many of the next writes that followers forward to the leader will lose their response.
    lose_answers: u32,
    /// The loss and delay on all links.
    impairment: Option<Impairment>,
    tcp: Option<Tcp>,
}

/// Simulates TCP between the nodes, so no message is lost. Instead, a lost segment delays its
/// message and all later ones by a retransmission timeout. That timeout doubles with each further
/// loss.
pub(crate) struct Tcp {
    min_delay: Duration,
    jitter: Duration,
    /// The number of segments lost per thousand.
    loss: u64,
    rng: SeededRng,
    /// When the last message on each directed link arrives.
    arrivals: BTreeMap<(u64, u64), std::time::Instant>,
}

impl Tcp {
    pub(crate) fn new(min_delay: Duration, jitter: Duration, loss: u64) -> Self {
        Self { min_delay, jitter, loss, rng: SeededRng::new(1), arrivals: BTreeMap::new() }
    }

    fn delay(&mut self, from: u64, to: u64) -> Duration {
        let jitter = self.rng.below(u64::try_from(self.jitter.as_micros()).unwrap());
        let mut delay = self.min_delay + Duration::from_micros(jitter);
        // Linux retransmits after a round trip plus at least 200 ms.
        let mut retransmission = (self.min_delay + self.jitter) * 2 + Duration::from_millis(200);
        while self.rng.below(1000) < self.loss {
            delay += retransmission;
            retransmission *= 2;
        }
        let now = time::now();
        let arrival = self.arrivals.entry((from, to)).or_insert(now);
        *arrival = (*arrival).max(now + delay);
        *arrival - now
    }
}

/// The loss and delay that apply to every message on every link.
#[derive(Debug, Clone)]
pub(crate) struct Impairment {
    /// The number of messages lost per thousand.
    pub(crate) loss: u64,
    /// The minimum delay of a delivered message.
    pub(crate) min_delay: Duration,
    /// The maximum random delay that is added to the minimum.
    pub(crate) delay: Duration,
    pub(crate) rng: SeededRng,
}

struct Wire {
    from: u64,
    links: Arc<Mutex<Links>>,
}

impl Wire {
    /// Waits for a message's delay. Returns `false` if the message is lost.
    async fn carry(&self, from: u64, to: u64) -> bool {
        let delivery = self.links.lock().unwrap().delivery(from, to);
        match delivery {
            None => return false,
            Some(Duration::ZERO) => {}
            Some(delay) => time::sleep(delay).await,
        }
        true
    }

    fn lose_answer(&self, kind: RpcKind) -> bool {
        let mut links = self.links.lock().unwrap();
        let lose = kind == RpcKind::Propose && links.lose_answers > 0;
        links.lose_answers -= u32::from(lose);
        lose
    }
}

impl Links {
    /// Returns a message's delay, or `None` if the message is lost.
    fn delivery(&mut self, from: u64, to: u64) -> Option<Duration> {
        if self.cut.contains(&(from, to)) {
            return None;
        }
        if let Some(tcp) = &mut self.tcp {
            return Some(tcp.delay(from, to));
        }
        let Some(Impairment { loss, min_delay, delay, rng }) = &mut self.impairment else {
            return Some(Duration::ZERO);
        };
        let lost = rng.below(1000) < *loss;
        let micros = u64::try_from(delay.as_micros()).unwrap() + 1;
        (!lost).then(|| *min_delay + Duration::from_micros(rng.below(micros)))
    }
}

/// Simulates a call over a cut link, which hangs instead of failing at once. The call fails when
/// its timeout expires. If the timeout is long, such as a snapshot's 15 s, the transport's
/// keep-alive breaks the connection first.
async fn silence(timeout: Duration) -> TransportError {
    let keep_alive = Duration::from_secs(2);
    sleep(timeout.min(keep_alive)).await;
    if timeout < keep_alive {
        TransportError::Timeout(timeout)
    } else {
        TransportError::Failed("the connection broke".into())
    }
}

#[async_trait]
impl Transport for Wire {
    async fn call(
        &self,
        target: NodeNumber,
        _address: SocketAddr,
        kind: RpcKind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let to = target.get();
        if !self.carry(self.from, to).await {
            return Err(silence(timeout).await);
        }
        let Some(node) = self.links.lock().unwrap().nodes.get(&to).cloned() else {
            return Err(TransportError::Unreachable("connection refused".into()));
        };
        let answer = node.serve(kind, body).await;
        drop(node);
        if self.lose_answer(kind) {
            return Err(TransportError::Failed("connection reset".into()));
        }
        if !self.carry(to, self.from).await {
            return Err(silence(timeout).await);
        }
        answer.map_err(|e| TransportError::Failed(e.to_string()))
    }
}

pub(crate) fn number(n: u64) -> NodeNumber {
    NodeNumber::new(n).unwrap()
}

pub(crate) fn address(n: u64) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 10_000 + u16::try_from(n).unwrap()))
}

/// A raft group on a simulated network.
pub(crate) struct Net {
    dir: TempDir,
    links: Arc<Mutex<Links>>,
    snapshot_entries: u64,
    timers: Timers,
}

impl Net {
    fn new(dir: TempDir, snapshot_entries: u64, timers: Timers) -> Self {
        Self { dir, links: Arc::default(), snapshot_entries, timers }
    }

    /// Starts a group of the nodes 1..=n, which are all voters.
    pub(crate) async fn group(name: &str, n: u64, snapshot_entries: u64) -> Self {
        Self::new(TempDir::new(name), snapshot_entries, Timers::default()).form(n).await
    }

    /// Starts a group of `n` voters with the given timers. Their files are on a memory file system
    /// if there is one: the tests simulate only process crashes, which lose no writes, so syncing
    /// to a real disk would only add time.
    pub(crate) async fn with_timers(
        name: &str,
        n: u64,
        snapshot_entries: u64,
        timers: Timers,
    ) -> Self {
        let memory = Path::new("/dev/shm");
        let parent = if memory.is_dir() { memory.to_owned() } else { std::env::temp_dir() };
        Self::new(TempDir::under(&parent, name), snapshot_entries, timers).form(n).await
    }

    async fn form(self, n: u64) -> Self {
        let net = self;
        let first = net.start(1).await;
        first.bootstrap().await.unwrap();
        for id in 2..=n {
            net.start(id).await;
            let deadline = Instant::now() + Duration::from_secs(60);
            while let Err(error) = first.add_voter(number(id), address(id)).await {
                assert!(Instant::now() < deadline, "node {id} is not made a voter: {error}");
            }
        }
        net
    }

    pub(crate) fn config(&self, id: u64) -> RaftConfig {
        let dir = self.dir.path().join(id.to_string());
        let mut config = RaftConfig::new(dir, number(id), address(id), [9; 32]);
        config.snapshot_entries = self.snapshot_entries;
        config.timers = self.timers;
        // An existing directory means that the test restarts the node. With `resume`, raft fails if
        // its files are missing, instead of starting empty.
        config.resume = config.dir.exists();
        config
    }

    pub(crate) async fn start(&self, id: u64) -> Raft {
        let wire = Wire { from: id, links: Arc::clone(&self.links) };
        let raft = Raft::start(self.config(id), Arc::new(wire)).await.unwrap();
        self.links.lock().unwrap().nodes.insert(id, raft.clone());
        raft
    }

    /// Stops a node as abruptly as is possible in-process, and waits until its files are released.
    pub(crate) async fn stop(&self, id: u64) {
        let raft = self.links.lock().unwrap().nodes.remove(&id).unwrap();
        raft.shutdown().await;
        let dir = self.config(id).dir;
        drop(raft);
        let deadline = Instant::now() + Duration::from_secs(10);
        while crate::disk::Disk::open(&dir, &[9; 32]).is_err() {
            assert!(Instant::now() < deadline, "node {id} does not release its file");
            sleep(Duration::from_millis(10)).await;
        }
    }

    pub(crate) fn node(&self, id: u64) -> Raft {
        self.links.lock().unwrap().nodes[&id].clone()
    }

    pub(crate) fn nodes(&self) -> Vec<(u64, Raft)> {
        self.links.lock().unwrap().nodes.iter().map(|(id, raft)| (*id, raft.clone())).collect()
    }

    pub(crate) fn isolate(&self, id: u64) {
        let mut links = self.links.lock().unwrap();
        let others: Vec<u64> = links.nodes.keys().copied().filter(|other| *other != id).collect();
        for other in others {
            links.cut.extend([(id, other), (other, id)]);
        }
    }

    /// Drops all messages in one direction of a link.
    pub(crate) fn cut(&self, from: u64, to: u64) {
        self.links.lock().unwrap().cut.insert((from, to));
    }

    pub(crate) fn heal(&self) {
        self.links.lock().unwrap().cut.clear();
    }

    pub(crate) fn impairment(&self, impairment: Option<Impairment>) {
        self.links.lock().unwrap().impairment = impairment;
    }

    pub(crate) fn tcp(&self, tcp: Option<Tcp>) {
        self.links.lock().unwrap().tcp = tcp;
    }

    pub(crate) fn lose_answers(&self, n: u32) {
        self.links.lock().unwrap().lose_answers = n;
    }

    /// Waits until a node other than `except` leads.
    pub(crate) async fn leader(&self, except: u64, time_limit: Duration) -> (u64, Raft) {
        let deadline = Instant::now() + time_limit;
        loop {
            for (id, raft) in self.nodes() {
                if id != except && raft.leadership().borrow().me_leader {
                    return (id, raft);
                }
            }
            assert!(Instant::now() < deadline, "no leader within {time_limit:?}");
            sleep(Duration::from_millis(5)).await;
        }
    }

    /// Waits until all these nodes have applied the same writes, and returns the writes' ids.
    pub(crate) async fn settled(&self, ids: &[u64]) -> Vec<[u8; 16]> {
        let deadline = Instant::now() + Duration::from_secs(10);
        loop {
            let all: Vec<_> = ids.iter().map(|id| self.node(*id).writes()).collect();
            if all.iter().all(|writes| *writes == all[0]) {
                return all[0].clone();
            }
            assert!(Instant::now() < deadline, "the nodes {ids:?} differ");
            sleep(Duration::from_millis(10)).await;
        }
    }
}

/// Performs a small write. It does not matter whether the store accepts or rejects the write,
/// because it is replicated and applied either way.
pub(crate) async fn write(raft: &Raft, n: u8) -> Result<(), ProposeError> {
    let command = Command::RotateToken { role: Role::Worker, secret: [n; 16] };
    match raft.propose(Proposal { now_ms: u64::from(n), command }).await {
        Ok(_) | Err(ProposeError::Rejected(_)) => Ok(()),
        Err(error) => Err(error),
    }
}

pub(crate) async fn until(raft: &Raft, what: &str, test: impl FnMut(&Leadership) -> bool) {
    let mut leadership = raft.leadership();
    let reached = timeout(Duration::from_secs(10), leadership.wait_for(test)).await;
    assert!(matches!(reached, Ok(Ok(_))), "{what}: {:?}", raft.leadership().borrow());
}

pub(crate) async fn reached(raft: &Raft, revision: Revision) {
    let mut watch = raft.watch();
    let result = timeout(Duration::from_secs(10), watch.wait_for(|now| *now >= revision)).await;
    assert!(matches!(result, Ok(Ok(_))), "revision {revision} is not reached");
}
