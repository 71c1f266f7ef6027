//! The loops that receive and answer DNS queries on each task's UDP and TCP sockets.

use std::{
    collections::{BTreeMap, HashMap, VecDeque},
    io,
    net::SocketAddr,
    os::fd::{AsFd as _, BorrowedFd, OwnedFd},
    path::{Path, PathBuf},
    pin::pin,
    sync::{Arc, Once},
    time::{Duration, Instant},
};

use mesh_net_types::{TaskId, usage::MissedName};
use parking_lot::{Mutex, RwLock, RwLockReadGuard};
use rand::{RngExt as _, SeedableRng as _, rngs::SmallRng};
use tokio::{
    io::Interest,
    net::{TcpListener, TcpStream, UdpSocket},
    sync::Notify,
    task::{AbortHandle, JoinSet},
    time::{sleep, timeout},
};

use crate::{
    answer::{Decision, Transport, answer, failure, keep_existing, search},
    batch::{BATCH, Batch, Outcome, QUERY_MAX},
    cache::{Cache, CacheKey},
    control::{Counts, Greedy},
    fast,
    forward::{RETRY_AFTER, forward_past, read_message, write_message},
    health::{self, Health},
    index::Index,
    learn::Learner,
    missed::Missed,
    netns::{RESOLVER_ADDRESS, TaskSockets},
    server::RETRY,
    shares::{Account, Accounts, AtShare, Slots, cpu_time},
    wire::HEADER_LEN,
};

/// The maximum number of forwarded queries in flight, over all tasks. A workload's UDP queries
/// beyond its share are dropped, and their clients retry. Its TCP queries wait.
const MAX_FORWARDS: usize = 1024;
/// The maximum number of forwarded UDP queries in flight for one task.
const MAX_FORWARDS_PER_TASK: usize = 256;
/// The time limit for trying a name with all of a task's search domains. It is below the clients'
/// timeout of 5 s, so that a missing service still gets NXDOMAIN while the node's DNS servers are
/// down.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);
/// The maximum number of TCP connections of one task. At the limit, the oldest connection is
/// closed.
const MAX_CONNECTIONS: usize = 64;
/// The maximum number of TCP connections of all tasks.
const MAX_NODE_CONNECTIONS: usize = 1024;
/// What a step with system calls of its own costs an [`Account`]: forwarding a query, accepting a
/// connection, or answering over TCP.
const UNBATCHED_COST: usize = 8;
/// How long a TCP connection may be idle (RFC 7766 section 6.2.3: a few seconds).
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);

/// The state that the query loops of all tasks share.
pub(crate) struct Shared {
    serving: RwLock<ServingState>,
    /// Locked once per batch of queries. No mutex in this struct is ever contended, because one
    /// thread handles all queries.
    buffers: Mutex<Buffers>,
    forwards: Arc<Slots>,
    connections: Arc<Slots>,
    accounts: Mutex<Accounts>,
    cache: Mutex<Cache>,
    counts: Mutex<Counts>,
    limited: Mutex<BTreeMap<TaskId, u64>>,
    pub(crate) health: Mutex<Health>,
    /// Outbound network policy rules can allow DNS names. The learner writes the addresses that
    /// those names resolve to into a BPF map. `None` if the resolver was started without that map.
    learner: Option<Mutex<Learner>>,
    /// Notified when counters or server health changed, so that the change is reported to meshd.
    pub(crate) status_changed: Notify,
}

struct Buffers {
    batch: Batch,
    /// Picks a random rotation for the addresses in each reply. A counter would not do: a client
    /// that alternates A and AAAA queries would see only every second rotation, so some addresses
    /// might never come first.
    rng: SmallRng,
    /// Shared buffers in which a previous resolver process left unanswered queries, and the task
    /// that sent them. These buffers replace `batch` once the queries are answered or discarded.
    unanswered_batch: Option<(TaskId, Batch)>,
    missed: Missed,
}

#[derive(Default)]
pub(crate) struct ServingState {
    pub(crate) index: Index,
    pub(crate) upstreams: Vec<SocketAddr>,
    /// For each task with its own DNS servers (`--dns`): its network namespace, and those servers.
    /// They are queried from that namespace.
    pub(crate) own_servers: HashMap<TaskId, (PathBuf, Vec<SocketAddr>)>,
    /// The maximum number of queries per second for one task; 0 means no limit.
    pub(crate) rate_limit: u32,
}

impl ServingState {
    /// The servers for a task's external names. If they are its own, also returns its namespace.
    fn servers(&self, task: TaskId) -> (Option<PathBuf>, Vec<SocketAddr>) {
        match self.own_servers.get(&task) {
            Some((netns, servers)) => (Some(netns.clone()), servers.clone()),
            None => (None, self.upstreams.clone()),
        }
    }

    fn cache_key(&self, task: TaskId, query: &[u8], transport: Transport) -> Option<CacheKey> {
        let owner = self.own_servers.contains_key(&task).then_some(task);
        CacheKey::new(owner, transport == Transport::Tcp, query)
    }
}

/// The sockets on which one task's DNS queries arrive.
pub(crate) struct OpenSockets {
    pub(crate) netns: PathBuf,
    udp: UdpSocket,
    tcp: TcpListener,
}

impl OpenSockets {
    pub(crate) fn fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.udp.as_fd(), self.tcp.as_fd()]
    }
}

/// The UDP and TCP query loops of one task. Dropping this value aborts them.
pub(crate) struct Loops([AbortHandle; 2]);

impl Drop for Loops {
    fn drop(&mut self) {
        for handle in &self.0 {
            handle.abort();
        }
    }
}

pub(crate) fn start(
    shared: &Arc<Shared>,
    task: TaskId,
    netns: &Path,
    sockets: TaskSockets,
) -> io::Result<(Arc<OpenSockets>, Loops)> {
    let open = Arc::new(OpenSockets {
        netns: netns.to_owned(),
        udp: UdpSocket::from_std(sockets.udp)?,
        tcp: TcpListener::from_std(sockets.tcp)?,
    });
    let udp = tokio::spawn(serve_udp(Arc::clone(shared), task, Arc::clone(&open)));
    let tcp = tokio::spawn(serve_tcp(Arc::clone(shared), task, Arc::clone(&open)));
    Ok((open, Loops([udp.abort_handle(), tcp.abort_handle()])))
}

impl Shared {
    pub(crate) fn new(learner: Option<Learner>) -> io::Result<Self> {
        Ok(Self {
            serving: RwLock::default(),
            buffers: Mutex::new(Buffers {
                batch: Batch::private()?,
                rng: SmallRng::seed_from_u64(rand::rng().random()),
                unanswered_batch: None,
                missed: Missed::default(),
            }),
            forwards: Slots::new(MAX_FORWARDS),
            connections: Slots::new(MAX_NODE_CONNECTIONS),
            accounts: Mutex::default(),
            cache: Mutex::default(),
            counts: Mutex::default(),
            limited: Mutex::default(),
            health: Mutex::default(),
            learner: learner.map(Mutex::new),
            status_changed: Notify::new(),
        })
    }

    /// Changes the index from which queries are answered, and takes the settings from it.
    pub(crate) fn update<T>(&self, change: impl FnOnce(&mut Index) -> T) -> T {
        let mut now = self.serving.write();
        let result = change(&mut now.index);
        let node = now.index.node();
        // A query that the resolver forwarded to itself would never be answered.
        let not_itself = |server: &SocketAddr| server.ip() != RESOLVER_ADDRESS;
        let upstreams: Vec<_> = node.upstreams.iter().copied().filter(not_itself).collect();
        let own_servers = node.tasks.iter().filter(|view| !view.servers.is_empty()).map(|view| {
            let servers = view.servers.iter().map(|ip| (*ip, 53).into()).filter(not_itself);
            (view.task, (view.netns.clone(), servers.collect()))
        });
        let own_servers: HashMap<_, _> = own_servers.collect();
        now.rate_limit = node.policy.rate_limit;
        // New servers may answer differently.
        if now.upstreams != upstreams || now.own_servers != own_servers {
            self.cache.lock().forget(|owner| match owner {
                Some(task) => now.own_servers.get(&task) != own_servers.get(&task),
                None => now.upstreams != upstreams,
            });
            now.upstreams = upstreams;
            now.own_servers = own_servers;
            self.health.lock().retain_in_use(&now);
        }
        self.limited.lock().retain(|task, _| now.index.has_task(*task));
        result
    }

    /// Returns the counters, and the number of rate-limited queries of each task.
    pub(crate) fn counts(&self) -> (Counts, BTreeMap<TaskId, u64>) {
        (*self.counts.lock(), self.limited.lock().clone())
    }

    pub(crate) fn greedy(&self) -> Greedy {
        let now = Instant::now();
        let greedy = Greedy {
            forwards: self.forwards.greedy(now),
            connections: self.connections.greedy(now),
            cpu: self.accounts.lock().greedy(now, cpu_time()),
        };

        // The end of a shortage must be reported even if no query follows.
        if greedy != Greedy::default() {
            self.status_changed.notify_one();
        }
        greedy
    }

    fn account(&self, task: TaskId) -> Arc<Account> {
        let workload = self.serving().index.workload(task);
        self.accounts.lock().of(workload)
    }

    pub(crate) fn missed(&self) -> Vec<MissedName> {
        let mut all = self.buffers.lock().missed.list();
        let serving = self.serving();
        for missed in &mut all {
            missed.hidden_by = serving.index.hidden_by(missed.task, &missed.name);
        }
        all
    }

    /// Calls the [`Learner`], which writes the addresses of names in network policy rules to a BPF
    /// map. Returns `None` if there is no learner.
    ///
    /// If its last write failed, this also schedules a status report to meshd. The write is retried
    /// just before that report.
    pub(crate) fn learn<T>(&self, call: impl FnOnce(&mut Learner) -> T) -> Option<T> {
        let mut learner = self.learner.as_ref()?.lock();
        let result = call(&mut learner);
        if learner.failure().is_some() {
            self.status_changed.notify_one();
        }
        Some(result)
    }

    pub(crate) fn serving(&self) -> RwLockReadGuard<'_, ServingState> {
        self.serving.read()
    }

    /// Moves the receive buffers into `journal`, which is shared memory that outlives this process.
    /// If the resolver dies, its successor can then answer the queries that it had already
    /// received.
    ///
    /// If `journal` still holds such queries, the move is delayed until they have been answered or
    /// discarded.
    pub(crate) fn take_journal(&self, journal: OwnedFd) -> io::Result<()> {
        let mut batch = Batch::shared(journal.as_fd())?;
        let mut buffers = self.buffers.lock();
        match batch.recover() {
            Some(task) => buffers.unanswered_batch = Some((task, batch)),
            None => buffers.batch = batch,
        }
        Ok(())
    }

    /// Discards the queries that a previous resolver process left unanswered, if the task that sent
    /// them no longer exists.
    pub(crate) fn discard_orphaned_queries(&self, exists: impl Fn(TaskId) -> bool) {
        let mut buffers = self.buffers.lock();
        if let Some((_, mut batch)) = buffers.unanswered_batch.take_if(|(task, _)| !exists(*task)) {
            batch.forget();
            buffers.batch = batch;
        }
    }

    /// Waits until no forwarded query is in flight.
    pub(crate) async fn wait_for_forwards(&self) {
        while !self.forwards.is_idle() {
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn count(&self, task: TaskId, handled: &BatchCounts) {
        {
            let mut counts = self.counts.lock();
            counts.queries += handled.queries as u64;
            counts.fast += handled.fast as u64;
            counts.limited += handled.limited as u64;
        }
        if handled.limited > 0 {
            *self.limited.lock().entry(task).or_default() += handled.limited as u64;
        }
        self.status_changed.notify_one();
    }

    fn rotation(&self) -> usize {
        rotation(&mut self.buffers.lock().rng)
    }

    /// Resolves a query that [`answer`] could not answer from the cluster's names. Depending on
    /// `decision`, it forwards the query or tries the task's search domains.
    async fn resolve_external(
        self: &Arc<Self>,
        task: TaskId,
        query: &[u8],
        transport: Transport,
        decision: &Decision,
    ) -> Option<Vec<u8>> {
        if *decision != Decision::Search {
            let mut reply = self.forward(task, query, transport).await?;
            keep_existing(&self.serving().index, task, &mut reply);
            return Some(reply);
        }
        let queries = search::queries(&self.serving().index, task, query);
        let mut found = search::Found::default();
        let each_domain = async {
            for query in &queries {
                // A search domain may be the name of a network, in which case the expanded name is
                // internal. So look it up in the cluster before forwarding it upstream.
                let decision =
                    answer(&self.serving().index, task, query, transport, self.rotation());
                let reply = match decision {
                    Decision::Reply(reply) => Some(reply),
                    Decision::Forward => self.forward(task, query, transport).await,
                    Decision::Search | Decision::Drop => None,
                };
                let Some(reply) = reply else { continue };
                found.add(&reply);
                if matches!(found, search::Found::Addresses(_)) {
                    break;
                }
                // Cache the reply briefly, even if it is a failure. If our search finds the name in
                // no domain, the task's glibc tries the search domains itself, and so sends this
                // same query again.
                let asker = self.serving().index.workload(task);
                if let Some(key) = self.serving().cache_key(task, query, transport) {
                    self.cache.lock().hold(asker, key, query, &reply, Instant::now());
                }
            }
        };
        // On a timeout, the reply is built from the results so far.
        let _ = timeout(SEARCH_TIMEOUT, each_domain).await;
        match search::conclude(&self.serving().index, task, query, transport, &found) {
            Decision::Reply(reply) => Some(reply),
            Decision::Forward | Decision::Search | Decision::Drop => None,
        }
    }

    /// Answers a query for an external name, from the cache or an upstream server.
    ///
    /// Every such answer is also passed to the [`Learner`], so that an outbound network policy rule
    /// that allows the name also allows its addresses.
    pub(crate) async fn forward(
        self: &Arc<Self>,
        task: TaskId,
        query: &[u8],
        transport: Transport,
    ) -> Option<Vec<u8>> {
        let (from, servers) = self.serving().servers(task);
        let owner = from.as_ref().map(|_| task);
        let key = self.serving().cache_key(task, query, transport);
        let cached =
            key.as_ref().and_then(|key| self.cache.lock().find(key, query, Instant::now()));
        if let Some(reply) = cached {
            self.counts.lock().cached += 1;
            self.learn(|learner| learner.cached(task, owner, &reply));
            return Some(reply);
        }
        self.counts.lock().forwarded += 1;
        let (began, slow) = (Instant::now(), Once::new());
        let on_failure = |server: SocketAddr| {
            // A quick error is more likely the domain's fault than the server's.
            if began.elapsed() >= RETRY_AFTER {
                slow.call_once(|| self.buffers.lock().missed.add(task, query, Some(server.ip())));
            }
            health::record_failure(self, (server, owner), query, transport);
        };

        let dead = self.health.lock().dead(&servers, owner, transport);
        let asked = forward_past(query, &servers, &dead, transport, from.as_deref(), on_failure);
        let (server, reply) = match asked.await {
            Ok(answered) => answered,
            Err(unanswered) => return failure(query, &unanswered),
        };
        health::answered(self, (server, owner), query);
        self.learn(|learner| learner.forwarded(task, owner, &reply));
        // Do not cache the reply if the servers have changed during the query, because the new ones
        // could answer differently.
        if let Some(key) = key
            && self.serving().servers(task) == (from, servers)
        {
            let asker = self.serving().index.workload(task);
            self.cache.lock().insert(asker, key, query, &reply, Instant::now());
        }
        Some(reply)
    }
}

fn rotation(rng: &mut SmallRng) -> usize {
    rng.random::<u32>() as usize
}

/// A token bucket that limits one task's queries. It holds at most one second's worth of tokens.
#[derive(Debug)]
struct TokenBucket {
    tokens: f64,
    since: Instant,
}

impl TokenBucket {
    fn new(now: Instant) -> Self {
        Self { tokens: f64::INFINITY, since: now }
    }

    /// Takes up to `requested` tokens, and returns how many queries may be answered.
    fn take(&mut self, requested: usize, rate: u32, now: Instant) -> usize {
        if rate == 0 {
            return requested;
        }
        let rate = f64::from(rate);
        let refill = now.saturating_duration_since(self.since).as_secs_f64() * rate;
        self.since = now;
        self.tokens = (self.tokens + refill).min(rate);
        let granted = (requested as f64).min(self.tokens.floor());
        self.tokens -= granted;
        granted as usize
    }
}

/// A query that needs upstream servers. The fields are the DNS message, the sender's address, and
/// how to resolve it: `Decision::Forward` or `Decision::Search`.
type ToForward = (Vec<u8>, SocketAddr, Decision);

/// The query counts of one batch.
#[derive(Debug, Default)]
struct BatchCounts {
    queries: usize,
    fast: usize,
    limited: usize,
}

impl Buffers {
    /// Receives one batch of queries from a socket and answers it.
    fn answer_waiting(
        &mut self,
        serving: &ServingState,
        task: TaskId,
        socket: &UdpSocket,
        bucket: &mut TokenBucket,
        to_forward: &mut Vec<ToForward>,
    ) -> io::Result<BatchCounts> {
        let count = self.batch.receive(task, socket)?;
        let allowed = bucket.take(count, serving.rate_limit, Instant::now());
        Ok(self.answer(serving, task, socket, allowed, to_forward))
    }

    /// Answers the first `allowed` queries of the current batch, and drops the rest.
    fn answer(
        &mut self,
        serving: &ServingState,
        task: TaskId,
        socket: &UdpSocket,
        allowed: usize,
        to_forward: &mut Vec<ToForward>,
    ) -> BatchCounts {
        let index = &serving.index;
        let client = index.client(task);
        let Self { batch, rng, missed, .. } = self;
        let mut handled = BatchCounts::default();
        batch.each(|query, source, reply| {
            let rotation = rotation(rng);
            handled.queries += 1;
            if handled.queries > allowed {
                handled.limited += 1;
                return Outcome::Done;
            }
            if let Some(length) = fast::answer(index, client, query, rotation, reply) {
                handled.fast += 1;
                missed.note(task, reply);
                return Outcome::Reply(length);
            }
            // Pass on only the header of an oversized query, which results in FORMERR.
            let query = if query.len() > QUERY_MAX { &query[..HEADER_LEN] } else { query };
            match answer(index, task, query, Transport::Udp, rotation) {
                Decision::Reply(bytes) => match reply.get_mut(..bytes.len()) {
                    Some(buffer) => {
                        missed.note(task, &bytes);
                        buffer.copy_from_slice(&bytes);
                        Outcome::Reply(bytes.len())
                    }
                    None => Outcome::Done,
                },
                Decision::Drop => Outcome::Done,
                outside @ (Decision::Forward | Decision::Search) => {
                    to_forward.extend(source.address().map(|from| (query.to_vec(), from, outside)));
                    Outcome::Done
                }
            }
        });
        batch.send(socket);
        handled
    }
}

async fn serve_udp(shared: Arc<Shared>, task: TaskId, open: Arc<OpenSockets>) {
    let socket = &open.udp;
    let mut forwards = JoinSet::new();
    let mut to_forward = Vec::new();
    let mut bucket = TokenBucket::new(Instant::now());
    let account = shared.account(task);
    let mut cost = 0;
    {
        let mut buffers = shared.buffers.lock();
        if let Some((_, batch)) = buffers.unanswered_batch.take_if(|(owner, _)| *owner == task) {
            buffers.batch = batch;
            buffers.answer(&shared.serving(), task, socket, usize::MAX, &mut to_forward);
        }
    }
    loop {
        while forwards.try_join_next().is_some() {}
        for (query, from, decision) in to_forward.drain(..) {
            let slot = if forwards.len() < MAX_FORWARDS_PER_TASK {
                shared.forwards.take(account.workload, AtShare::Refuse)
            } else {
                None
            };
            let Some(slot) = slot else {
                // Too many forwarded queries are in flight, so drop this one. The client will
                // retry.
                shared.counts.lock().crowded += 1;
                continue;
            };
            cost += UNBATCHED_COST;

            let (shared, open) = (Arc::clone(&shared), Arc::clone(&open));
            forwards.spawn(async move {
                let resolved =
                    pin!(shared.resolve_external(task, &query, Transport::Udp, &decision));
                let Some(reply) = slot.run(resolved).await else {
                    shared.counts.lock().crowded += 1;
                    return;
                };
                if let Some(reply) = reply {
                    shared.buffers.lock().missed.note(task, &reply);
                    shared.status_changed.notify_one();
                    let _ = open.udp.send_to(&reply, from).await;
                }
            });
        }
        account.spend(cost).await;

        let mut handled = BatchCounts::default();
        let received = match socket.readable().await {
            Ok(()) => socket.try_io(Interest::READABLE, || {
                let (serving, mut buffers) = (shared.serving(), shared.buffers.lock());
                handled =
                    buffers.answer_waiting(&serving, task, socket, &mut bucket, &mut to_forward)?;
                // If the batch was not full, the socket's queue is empty. Report `WouldBlock` to
                // tokio now, which saves another `recvmmsg` call.
                if handled.queries < BATCH { Err(io::ErrorKind::WouldBlock.into()) } else { Ok(()) }
            }),
            Err(error) => Err(error),
        };
        shared.count(task, &handled);
        cost = handled.queries;
        match received {
            Ok(()) => {}
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(error) => {
                tracing::debug!(%task, %error, "resolver socket: receive failed");
                sleep(RETRY).await;
            }
        }
    }
}

async fn serve_tcp(shared: Arc<Shared>, task: TaskId, open: Arc<OpenSockets>) {
    let account = shared.account(task);
    let mut connections = JoinSet::new();
    let mut oldest_first: VecDeque<AbortHandle> = VecDeque::new();
    loop {
        while connections.try_join_next().is_some() {}
        oldest_first.retain(|connection| !connection.is_finished());
        if connections.len() >= MAX_CONNECTIONS {
            // At the limit, close the oldest connection, so that idle connections cannot lock out
            // new ones.
            if let Some(oldest) = oldest_first.pop_front() {
                oldest.abort();
            }
            connections.join_next().await;
            continue;
        }
        match open.tcp.accept().await {
            Ok((stream, _)) => {
                if let Some(slot) =
                    shared.connections.take(account.workload, AtShare::ReplaceOldest)
                {
                    let served = Box::pin(serve_stream(Arc::clone(&shared), task, stream));
                    oldest_first.push_back(connections.spawn(slot.run(served)));
                }
                shared.status_changed.notify_one();
                account.spend(UNBATCHED_COST).await;
            }
            Err(error) => {
                tracing::debug!(%task, %error, "resolver socket: accept failed");
                sleep(RETRY).await;
            }
        }
    }
}

async fn serve_stream(shared: Arc<Shared>, task: TaskId, mut stream: TcpStream) {
    let account = shared.account(task);
    while let Ok(Ok(Some(query))) = timeout(IDLE_TIMEOUT, read_message(&mut stream)).await {
        // Parsing takes longer for a long message.
        account.spend(UNBATCHED_COST + query.len() / 64).await;
        shared.count(task, &BatchCounts { queries: 1, ..BatchCounts::default() });
        let decision = {
            let serving = shared.serving();
            answer(&serving.index, task, &query, Transport::Tcp, shared.rotation())
        };
        let reply = match decision {
            Decision::Reply(reply) => reply,
            Decision::Drop => return,
            outside @ (Decision::Forward | Decision::Search) => {
                let slot = loop {
                    if let Some(slot) = shared.forwards.take(account.workload, AtShare::Refuse) {
                        break slot;
                    }
                    sleep(RETRY_AFTER).await;
                };

                let resolved =
                    pin!(shared.resolve_external(task, &query, Transport::Tcp, &outside));
                let Some(Some(reply)) = slot.run(resolved).await else { return };
                reply
            }
        };
        shared.buffers.lock().missed.note(task, &reply);
        if !matches!(timeout(IDLE_TIMEOUT, write_message(&mut stream, &reply)).await, Ok(Ok(()))) {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::answer::tests as sample;

    /// Replies rotate their addresses to spread the load. A client that alternates A and AAAA
    /// queries sees only every second rotation in its A replies. Each of four addresses must still
    /// come first in some of them.
    #[test]
    fn every_address_comes_first_at_some_time() {
        let shared = Shared::new(None).unwrap();
        let pairs = (0..300).map(|_| [shared.rotation() % 4, shared.rotation() % 4]);
        let first: std::collections::BTreeSet<_> = pairs.map(|[a, _]| a).collect();
        assert_eq!(first.len(), 4);
    }

    #[tokio::test]
    async fn shutdown_waits_for_forwarded_queries() {
        let shared = Shared::new(None).unwrap();
        let in_flight = shared.forwards.take(Default::default(), AtShare::Refuse).unwrap();
        assert!(timeout(Duration::from_millis(20), shared.wait_for_forwards()).await.is_err());
        drop(in_flight);
        timeout(IDLE_TIMEOUT, shared.wait_for_forwards()).await.unwrap();
    }

    /// After NXDOMAIN, glibc tries the same search domains that the resolver just tried. The cache
    /// must answer those queries, even though the upstream reply was REFUSED and so had no TTL.
    #[tokio::test]
    async fn a_client_that_repeats_the_search_causes_no_second_query() {
        let server = UdpSocket::bind("127.0.0.1:0").await.unwrap();
        let upstreams = vec![server.local_addr().unwrap()];
        tokio::spawn(async move {
            let mut buffer = [0; 512];
            while let Ok((length, from)) = server.recv_from(&mut buffer).await {
                (buffer[2], buffer[3]) = (0x81, 5);
                server.send_to(&buffer[..length], from).await.unwrap();
            }
        });
        let (mut snapshot, task) = (sample::snapshot(), sample::client());
        snapshot.tasks[0].search = vec!["a.test".to_owned()];
        let shared = Arc::new(Shared::new(None).unwrap());
        snapshot.upstreams = upstreams;
        shared.update(|index| *index = Index::new(&snapshot));
        for (name, decision, code) in
            [("db01", Decision::Search, 3), ("db01.a.test", Decision::Forward, 5)]
        {
            let query = crate::ask::question(7, Some(name)).unwrap();
            let reply =
                shared.resolve_external(task, &query, Transport::Udp, &decision).await.unwrap();
            assert_eq!(reply[3] & 0xf, code, "{name}");
        }
        let (counts, _) = shared.counts();
        assert_eq!((counts.forwarded, counts.cached), (1, 1));
    }

    #[test]
    fn the_token_bucket_enforces_the_rate_limit() {
        let start = Instant::now();
        let after = |millis| start + Duration::from_millis(millis);
        let mut bucket = TokenBucket::new(start);
        assert_eq!(bucket.take(500, 0, start), 500, "no limit");
        assert_eq!(bucket.take(80, 100, start), 80);
        assert_eq!(bucket.take(80, 100, start), 20, "a second's worth at once");
        assert_eq!(bucket.take(80, 100, after(5)), 0);
        assert_eq!(bucket.take(80, 100, after(500)), 50);
        assert_eq!(bucket.take(1000, 100, after(60_000)), 100, "nothing is saved up");
        assert_eq!(bucket.take(1, 100, start), 0, "a clock that goes back gives nothing");
    }
}
