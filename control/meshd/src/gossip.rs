//! Drives [`mesh_gossip`] with a UDP socket, RPCs and the clock.

mod mailbox;

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_driver::timer::Alarm;
use mesh_gossip::{
    Config, Event, Expected, Gossip, Health, Keyring, MAX_SYNC, Member, MemberView, SyncCall,
    Timings, Topology,
};
use mesh_metrics::list;
use mesh_paths::distance::Distances;
use mesh_types::{ClusterId, NodeId, NodeNumber};
use rand::RngExt;
use tokio::{
    net::UdpSocket,
    sync::{Semaphore, broadcast, oneshot, watch},
    task::{JoinHandle, JoinSet},
    time::Instant,
};

use crate::threads;

/// The default gossip port.
pub const GOSSIP_PORT: u16 = mesh_types::record::NodeRecord::GOSSIP_PORT;

/// How many events are buffered for a slow subscriber. Beyond that it loses the oldest events, but
/// [`GossipHandle::members`] stays correct.
const EVENT_CAPACITY: usize = 256;

/// The limit on concurrent anti-entropy calls in each direction. It is low because a single call
/// may carry the whole membership of a large cluster.
const SYNC_CALLS_MAX: usize = 8;

/// Reports of unanswered data-path probes. Maps each unresponsive node to the members that reported
/// it.
pub type Accusations = BTreeMap<NodeNumber, BTreeSet<NodeNumber>>;

/// Makes anti-entropy calls to other members.
#[async_trait]
pub trait Compare: Send + Sync + 'static {
    /// Sends an anti-entropy request to `member`, over a connection that authenticates it, and
    /// returns its response.
    ///
    /// # Errors
    /// The reason why there is no response, for the log.
    async fn compare(&self, member: &Member, request: Bytes) -> Result<Bytes, String>;
}

/// The gossip configuration of this node.
#[derive(Debug, Clone)]
pub struct GossipConfig {
    /// This node's number.
    pub number: NodeNumber,
    /// This node's id.
    pub id: NodeId,
    /// This node's cluster.
    pub cluster: ClusterId,
    /// The address that other nodes reach this one at, with the gossip port.
    pub address: SocketAddr,
    /// The cluster's gossip key or keys.
    pub keys: Keyring,
    /// The protocol's intervals and timeouts.
    pub timings: Timings,
}

/// A handle to this node's running gossip.
///
/// Dropping it stops gossip without telling the other members, which is right for a daemon restart.
/// To announce a departure, call [`leave`](Self::leave).
#[derive(Debug)]
pub struct GossipHandle {
    commands: mailbox::Sender<Command>,
    members: watch::Receiver<BTreeMap<NodeNumber, MemberView>>,
    accusations: watch::Receiver<Accusations>,
    events: broadcast::Sender<Event>,
    answers: Answers,
    driver: JoinHandle<()>,
}

#[derive(Debug)]
enum Command {
    Members(BTreeMap<NodeNumber, Expected>),
    Topology(Topology),
    Silent(BTreeSet<NodeNumber>),
    Metered(BTreeSet<NodeNumber>),
    Distances(Distances),
    Announce(SocketAddr),
    Keys(Keyring),
    Sync { from: NodeId, request: Bytes, done: oneshot::Sender<Result<Vec<u8>, String>> },
    Leave,
}

impl mailbox::Message for Command {
    fn replaces(&self, older: &Self) -> bool {
        match (self, older) {
            // At most `SYNC_CALLS_MAX` callers still wait.
            (_, Self::Sync { done, .. }) => done.is_closed(),
            (Self::Announce(new), Self::Announce(old)) => new == old,
            // Each of the other commands carries a whole value.
            _ => std::mem::discriminant(self) == std::mem::discriminant(older),
        }
    }

    fn goes_first(&self) -> bool {
        matches!(self, Self::Topology(_))
    }
}

/// Answers the anti-entropy calls of other members.
#[derive(Debug, Clone)]
pub struct Answers {
    commands: mailbox::Sender<Command>,
    permits: Arc<Semaphore>,
    sync_counters: Arc<SyncCounters>,
    members: watch::Receiver<BTreeMap<NodeNumber, MemberView>>,
}

/// Counters of anti-entropy calls and of dropped datagrams.
#[derive(Debug, Default)]
struct SyncCounters {
    calls: AtomicU64,
    failures: AtomicU64,
    answers: AtomicU64,
    /// The number of datagrams that were dropped, for example because they came from a non-member
    /// or were replayed.
    dropped: AtomicU64,
}

/// Why an anti-entropy call was not answered.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unanswered {
    /// The caller may retry later.
    #[error("{0}")]
    Busy(&'static str),
    /// The request is invalid, or its sender is not a member.
    #[error("anti-entropy: {0}")]
    Refused(String),
}

impl Answers {
    /// Answers another member's anti-entropy request. `from` must be the node that the caller's
    /// certificate names.
    ///
    /// # Errors
    /// [`Unanswered`].
    pub async fn answer(&self, from: NodeId, request: Bytes) -> Result<Bytes, Unanswered> {
        if request.len() > MAX_SYNC {
            return Err(Unanswered::Refused(format!("more than {MAX_SYNC} bytes")));
        }
        let full =
            |_| Unanswered::Busy("this node has too many anti-entropy exchanges in progress");
        let _permit = self.permits.try_acquire().map_err(full)?;
        let (done, answer) = oneshot::channel();
        let stopped = Unanswered::Busy("gossip has ended on this node");
        self.commands.send(Command::Sync { from, request, done });
        let answer = answer.await.map_err(|_| stopped)?.map_err(Unanswered::Refused)?;
        self.sync_counters.answers.fetch_add(1, Ordering::Relaxed);
        Ok(answer.into())
    }

    /// Returns gossip's statistics, each with its name:
    ///
    /// - the anti-entropy calls that this node made successfully, made without success, and
    ///   answered;
    /// - the current number of other members;
    /// - the datagrams that were dropped, for example because they came from non-members, used a
    ///   retired key or were replayed.
    #[must_use]
    pub fn counters(&self) -> [(&'static str, u64); 5] {
        let SyncCounters { calls, failures, answers, dropped } = &*self.sync_counters;
        let members = u64::try_from(self.members.borrow().len()).unwrap_or(u64::MAX);
        [
            ("anti_entropy_calls", calls.load(Ordering::Relaxed)),
            ("anti_entropy_failures", failures.load(Ordering::Relaxed)),
            ("anti_entropy_answers", answers.load(Ordering::Relaxed)),
            ("gossip_members", members),
            ("gossip_datagrams_dropped", dropped.load(Ordering::Relaxed)),
        ]
    }
}

impl GossipHandle {
    /// Opens the socket and starts gossiping; needs a tokio runtime.
    ///
    /// # Errors
    /// If the socket cannot be opened. The error names the address.
    pub fn start(config: GossipConfig, caller: impl Compare) -> io::Result<Self> {
        Self::start_on(config.address.ip(), config, caller)
    }

    /// Like [`Self::start`], but listens on `local`. Behind NAT, that differs from the address that
    /// is announced to other members.
    ///
    /// # Errors
    /// If the socket cannot be opened. The error names the address.
    pub fn start_on(local: IpAddr, config: GossipConfig, caller: impl Compare) -> io::Result<Self> {
        let address = SocketAddr::new(local, config.address.port());
        let with_address = |error: io::Error| {
            io::Error::new(
                error.kind(),
                format!("cannot open gossip socket udp {address}: {error}"),
            )
        };
        let socket = std::net::UdpSocket::bind(address).map_err(with_address)?;
        socket.set_nonblocking(true).map_err(with_address)?;

        let runtime = threads::probes();
        let _entered = runtime.enter();
        let socket = UdpSocket::from_std(socket).map_err(with_address)?;

        // `bump` lets other members tell a restarted daemon from its predecessor, so it must grow
        // with each start. The wall clock provides that. If the clock was set back, the first sync
        // with a member raises `bump` above the value that the members know.
        let millis = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis();
        let identity = Member {
            number: config.number,
            id: config.id,
            address: config.address,
            bump: u64::try_from(millis).unwrap_or(u64::MAX),
        };
        let start = Instant::now();
        let core = Config {
            identity,
            cluster: config.cluster,
            keys: config.keys,
            timings: config.timings,
        };
        let gossip = Gossip::new(core, Duration::ZERO, rand::rng().random());
        let (commands, inbox) = mailbox::channel();
        let (publish, members) = watch::channel(BTreeMap::new());
        let (accuse, accusations) = watch::channel(Accusations::new());
        let events = broadcast::Sender::new(EVENT_CAPACITY);
        let answers = Answers {
            commands: commands.clone(),
            permits: Arc::new(Semaphore::new(SYNC_CALLS_MAX)),
            sync_counters: Arc::default(),
            members: members.clone(),
        };
        let driver = Driver {
            gossip,
            socket,
            start,
            inbox,
            publish,
            accuse,
            suspects: BTreeSet::new(),
            events: events.clone(),
            caller: Arc::new(caller),
            calls: JoinSet::new(),
            sync_counters: Arc::clone(&answers.sync_counters),
        };
        let driver = tokio::spawn(driver.run());
        Ok(Self { commands, members, accusations, events, answers, driver })
    }

    /// Watches the active members, excluding this node.
    #[must_use]
    pub fn members(&self) -> watch::Receiver<BTreeMap<NodeNumber, MemberView>> {
        self.members.clone()
    }

    /// Watches which nodes reportedly fail to answer data-path probes, and which members report
    /// each.
    #[must_use]
    pub fn accusations(&self) -> watch::Receiver<Accusations> {
        self.accusations.clone()
    }

    /// Returns a handle that answers other members' anti-entropy calls.
    #[must_use]
    pub fn answers(&self) -> Answers {
        self.answers.clone()
    }

    /// Subscribes to future events.
    #[must_use]
    pub fn events(&self) -> broadcast::Receiver<Event> {
        self.events.subscribe()
    }

    /// Restricts membership to the nodes that the store knows. Before the first call, any holder of
    /// the key can be a member.
    pub fn update_members(&self, expected: BTreeMap<NodeNumber, Expected>) {
        self.command(Command::Members(expected));
    }

    /// Sets which nodes are outbound-only (accept no connections), and which are neighbours
    /// (reached at their private address). Call it before [`Self::update_members`] lists such a
    /// node.
    pub fn set_topology(&self, topology: Topology) {
        self.command(Command::Topology(topology));
    }

    /// Reports to the other members that the nodes in `silent` do not answer this node's data-path
    /// probes.
    pub fn set_silent(&self, silent: BTreeSet<NodeNumber>) {
        self.command(Command::Silent(silent));
    }

    /// Sets the nodes whose links are metered.
    pub fn set_metered(&self, metered: BTreeSet<NodeNumber>) {
        self.command(Command::Metered(metered));
    }

    /// Sets the distance (the network's round-trip time without load) of each node that has been
    /// measured. Other nodes are assumed to be far.
    pub fn set_distances(&self, distances: Distances) {
        self.command(Command::Distances(distances));
    }

    /// Announces this node to an address, and repeats that until this node knows another member.
    pub fn announce(&self, address: SocketAddr) {
        self.command(Command::Announce(address));
    }

    /// Replaces the keys that encrypt and decrypt gossip datagrams.
    pub fn set_keys(&self, keys: Keyring) {
        self.command(Command::Keys(keys));
    }

    /// Notifies the members that this node is leaving, and stops.
    pub async fn leave(mut self) {
        self.command(Command::Leave);
        // The driver exits after `Leave`. Joining it fails only if it had already died.
        let _ = (&mut self.driver).await;
    }

    fn command(&self, command: Command) {
        self.commands.send(command);
    }
}

impl Drop for GossipHandle {
    fn drop(&mut self) {
        self.driver.abort();
    }
}

struct Driver {
    gossip: Gossip,
    socket: UdpSocket,
    start: Instant,
    inbox: mailbox::Receiver<Command>,
    publish: watch::Sender<BTreeMap<NodeNumber, MemberView>>,
    accuse: watch::Sender<Accusations>,
    /// The members that were last published as suspect.
    suspects: BTreeSet<NodeNumber>,
    events: broadcast::Sender<Event>,
    caller: Arc<dyn Compare>,
    calls: JoinSet<(Member, Result<Bytes, String>)>,
    sync_counters: Arc<SyncCounters>,
}

enum Input {
    Datagram(io::Result<(usize, SocketAddr)>),
    Timer,
    Command(Option<Command>),
    Called(Member, Result<Bytes, String>),
}

impl Driver {
    async fn run(mut self) {
        let mut buffer = [0; 2048];
        let mut alarm = Alarm::default();
        loop {
            let timer = self.gossip.next_timer().map(|due| self.start + due);
            let input = tokio::select! {
                // Handle received datagrams before overdue timers, so that a reply waiting in the
                // socket does not count as a timeout.
                biased;
                received = self.socket.recv_from(&mut buffer) => Input::Datagram(received),
                command = self.inbox.recv() => Input::Command(command),
                // A call that panicked is ignored.
                Some(Ok((peer, answer))) = self.calls.join_next() => Input::Called(peer, answer),
                () = async {
                    match timer {
                        Some(due) => alarm.sleep(due - Instant::now()).await,
                        None => std::future::pending().await,
                    }
                } => Input::Timer,
            };
            let now = self.start.elapsed();
            match input {
                Input::Datagram(Ok((length, from))) => {
                    list::GOSSIP_DATAGRAMS.count(&["in"]);
                    let handled = self.gossip.handle_datagram_from(now, from, &buffer[..length]);
                    if let Err(reason) = handled {
                        self.sync_counters.dropped.fetch_add(1, Ordering::Relaxed);
                        tracing::debug!(address = %from, %reason, "gossip datagram dropped");
                    }
                    // The timers must run even under a flood of datagrams.
                    if timer.is_some_and(|due| due <= Instant::now()) {
                        self.gossip.handle_timer(now);
                    }
                }
                // This is an ICMP error for an earlier send. The protocol detects the loss itself.
                Input::Datagram(Err(error)) => tracing::debug!(%error, "gossip receive failed"),
                Input::Timer => self.gossip.handle_timer(now),
                Input::Command(Some(Command::Members(expected))) => {
                    self.gossip.set_members(now, expected);
                }
                Input::Command(Some(Command::Topology(topology))) => {
                    self.gossip.set_topology(now, topology);
                }
                Input::Command(Some(Command::Metered(nodes))) => self.gossip.set_metered(nodes),
                Input::Command(Some(Command::Silent(silent))) => {
                    self.gossip.set_silent(now, silent);
                }
                Input::Command(Some(Command::Distances(distances))) => {
                    self.gossip.set_distances(distances);
                }
                Input::Command(Some(Command::Sync { from, request, done })) => {
                    let answer = self.gossip.handle_sync(now, from, &request);
                    // The caller may have gone away meanwhile.
                    let _ = done.send(answer.map_err(|reason| reason.to_string()));
                }
                Input::Called(peer, answer) => self.handle_sync_result(now, &peer, answer),
                Input::Command(Some(Command::Announce(address))) => {
                    self.gossip.announce(now, address);
                }
                Input::Command(Some(Command::Keys(keys))) => self.gossip.set_keys(keys),
                Input::Command(Some(Command::Leave)) => {
                    self.gossip.leave();
                    self.flush().await;
                    return;
                }
                Input::Command(None) => return,
            }
            self.flush().await;
        }
    }

    fn handle_sync_result(&mut self, now: Duration, peer: &Member, answer: Result<Bytes, String>) {
        let result = answer.and_then(|answer| {
            let result = self.gossip.handle_sync_response(now, peer, &answer);
            result.map_err(|reason| reason.to_string())
        });
        let count = match &result {
            Ok(()) => &self.sync_counters.calls,
            Err(_) => &self.sync_counters.failures,
        };
        count.fetch_add(1, Ordering::Relaxed);
        if let Err(reason) = result {
            tracing::debug!(number = %peer.number, %reason, "an anti-entropy exchange failed");
        }
    }

    async fn flush(&mut self) {
        while let Some((to, datagram)) = self.gossip.poll_transmit() {
            list::GOSSIP_DATAGRAMS.count(&["out"]);
            if let Err(error) = self.socket.send_to(&datagram, to).await {
                tracing::debug!(address = %to, %error, "gossip send failed");
            }
        }
        while let Some(SyncCall { peer, request }) = self.gossip.poll_sync() {
            if self.calls.len() < SYNC_CALLS_MAX {
                let caller = Arc::clone(&self.caller);
                let call = async move {
                    let answer = caller.compare(&peer, request.into()).await;
                    (peer, answer)
                };
                self.calls.spawn_on(call, &threads::workers());
            }
        }
        let (mut had_events, mut changed) = (false, BTreeSet::new());
        while let Some(event) = self.gossip.poll_event() {
            had_events = true;
            let (name, number) = describe_event(&event);
            list::GOSSIP_EVENTS.count(&[name]);
            changed.extend(number);
            match number {
                Some(number) => tracing::info!(%number, event = name, "membership"),
                // Log reports of unresponsive nodes only at debug level. In a large cluster, one
                // dead node causes a report from every node that monitors it.
                None => tracing::debug!(?event, "gossip"),
            }
            // There may be no subscriber.
            let _ = self.events.send(event);
        }
        if had_events {
            update(&self.accuse, self.gossip.accusations());
        }
        // Only the members that have changed are published anew, since there may be a thousand.
        let suspects = self.gossip.members().filter(|view| view.health == Health::Suspect);
        let suspects: BTreeSet<_> = suspects.map(|view| view.member.number).collect();
        for number in suspects.difference(&self.suspects) {
            tracing::info!(%number, event = "suspect", "membership");
        }
        changed.extend(suspects.symmetric_difference(&self.suspects));
        self.suspects = suspects;
        if !changed.is_empty() {
            let now = self.gossip.members().filter(|view| changed.contains(&view.member.number));
            self.publish.send_modify(|members| {
                changed.iter().for_each(|number| _ = members.remove(number));
                members.extend(now.map(|view| (view.member.number, view)));
            });
        }
    }
}

/// Returns an event's name, and the node whose membership changed.
fn describe_event(event: &Event) -> (&'static str, Option<NodeNumber>) {
    match event {
        Event::Up(number) => ("up", Some(*number)),
        Event::Down(number) => ("down", Some(*number)),
        Event::Left(number) => ("left", Some(*number)),
        Event::Restarted(number) => ("restarted", Some(*number)),
        Event::Hint(_) => ("hint", None),
    }
}

/// Publishes a value, and notifies the receivers only if it changed. Returns whether it did.
pub(crate) fn update<T: PartialEq>(channel: &watch::Sender<T>, new: T) -> bool {
    channel.send_if_modified(|old| {
        let changed = *old != new;
        *old = new;
        changed
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use mesh_gossip::{GossipKey, encryption::DatagramCipher};
    use mesh_types::Epoch;
    use tokio::time::timeout;

    use super::*;

    fn config(n: u64, port: u16) -> GossipConfig {
        GossipConfig {
            number: NodeNumber::new(n).unwrap(),
            id: NodeId::from_bits(u128::from(n)),
            cluster: ClusterId::from_bits(1),
            address: (Ipv4Addr::LOCALHOST, port).into(),
            keys: Keyring::new(GossipKey { epoch: Epoch::MIN, secret: [1; 32] }),
            timings: Timings::LAN,
        }
    }

    /// Calls the peer through a channel instead of TLS.
    #[derive(Default, Clone)]
    struct Direct(Arc<std::sync::OnceLock<(NodeId, Answers)>>);

    #[async_trait]
    impl Compare for Direct {
        async fn compare(&self, _: &Member, request: Bytes) -> Result<Bytes, String> {
            let (own, peer) = self.0.get().ok_or("the peer has not started")?;
            peer.answer(*own, request).await.map_err(|error| error.to_string())
        }
    }

    fn free_port() -> u16 {
        std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap().local_addr().unwrap().port()
    }

    #[tokio::test]
    async fn two_nodes_meet_and_one_leaves() {
        let (a, b) = (config(1, free_port()), config(2, free_port()));
        let to_b = b.address;
        let a = GossipHandle::start(a, Direct::default()).unwrap();
        let b = GossipHandle::start(b, Direct::default()).unwrap();
        a.announce(to_b);
        let mut seen = a.members();
        let limit = Duration::from_secs(10);
        timeout(limit, seen.wait_for(|m| m.len() == 1)).await.unwrap().unwrap();
        timeout(limit, b.members().wait_for(|m| m.len() == 1)).await.unwrap().unwrap();
        let mut events = a.events();
        b.leave().await;
        timeout(limit, seen.wait_for(BTreeMap::is_empty)).await.unwrap().unwrap();
        let left = timeout(limit, events.recv()).await.unwrap().unwrap();
        assert_eq!(left, Event::Left(NodeNumber::new(2).unwrap()));
    }

    /// Waits until `count` datagrams have been dropped.
    async fn dropped(gossip: &GossipHandle, count: u64) {
        let all = async {
            while gossip.answers().counters()[4].1 < count {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let counted = || gossip.answers().counters()[4].1;
        assert!(timeout(Duration::from_secs(10), all).await.is_ok(), "only {}", counted());
    }

    #[tokio::test]
    async fn datagrams_of_non_members_are_dropped_and_counted() {
        let (a, b) = (config(1, free_port()), config(2, free_port()));
        let (to_a, to_b, cluster) = (a.address, b.address, a.cluster);
        let (old, new) =
            (a.keys.clone(), GossipKey { epoch: Epoch::MIN.next().unwrap(), secret: [2; 32] });
        let a = GossipHandle::start(a, Direct::default()).unwrap();
        let b = GossipHandle::start(b, Direct::default()).unwrap();
        a.announce(to_b);
        let limit = Duration::from_secs(10);
        let mut members = a.members();
        timeout(limit, members.wait_for(|m| m.len() == 1)).await.unwrap().unwrap();
        let before = members.borrow_and_update().clone();
        let stranger = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).await.unwrap();
        // All five must be dropped: unencrypted garbage, an empty datagram, the largest UDP
        // datagram, correctly encrypted garbage, and a replay of it.
        let mut cipher = DatagramCipher::new(cluster, old.clone(), [9; 16]);
        let garbage = cipher.seal(b"no message at all").unwrap();
        for datagram in [&[7; 100][..], &[], &[1; 65_507], &garbage, &garbage] {
            stranger.send_to(datagram, to_a).await.unwrap();
        }
        dropped(&a, 5).await;
        // A datagram must be dropped if it uses the wrong key, or the right key with the wrong
        // cluster id.
        let other = Keyring::new(GossipKey { epoch: Epoch::MIN, secret: [3; 32] });
        for mut cipher in [
            DatagramCipher::new(cluster, other, [9; 16]),
            DatagramCipher::new(ClusterId::from_bits(2), old.clone(), [9; 16]),
        ] {
            stranger.send_to(&cipher.seal(b"x").unwrap(), to_a).await.unwrap();
        }
        dropped(&a, 7).await;
        // After both nodes rotate their keys, a datagram under the old key is dropped.
        let both = Keyring { primary: old.primary.clone(), others: vec![new.clone()] };
        let used = Keyring { primary: new.clone(), others: vec![old.primary] };
        for keys in [both, used, Keyring::new(new)] {
            [&a, &b].into_iter().for_each(|gossip| gossip.set_keys(keys.clone()));
        }
        let counted = a.answers().counters()[4].1;
        stranger.send_to(&cipher.seal(b"late").unwrap(), to_a).await.unwrap();
        dropped(&a, counted + 1).await;
        // The bad datagrams must not have changed the membership. Gossip must still work, so `a`
        // must see `b` leave.
        let after = members.borrow_and_update().clone();
        assert_eq!(after.keys().collect::<Vec<_>>(), before.keys().collect::<Vec<_>>());
        b.leave().await;
        timeout(limit, members.wait_for(BTreeMap::is_empty)).await.unwrap().unwrap();
    }

    #[tokio::test]
    async fn a_taken_port_is_named() {
        let occupied = std::net::UdpSocket::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        let config = config(1, occupied.local_addr().unwrap().port());
        let error = GossipHandle::start(config.clone(), Direct::default()).unwrap_err().to_string();
        assert!(error.contains(&config.address.to_string()), "{error}");
    }

    #[tokio::test]
    async fn members_run_anti_entropy_and_strangers_are_refused() {
        let (a, mut b) = (config(1, free_port()), config(2, free_port()));
        b.timings.sync = Duration::from_millis(50);
        let (to_b, a_id, b_id) = (b.address, a.id, b.id);
        let to_a = Direct::default();
        let a = GossipHandle::start(a, Direct::default()).unwrap();
        let answers = a.answers();
        assert!(to_a.0.set((b_id, answers.clone())).is_ok());
        let b = GossipHandle::start(b, to_a).unwrap();
        a.announce(to_b);
        let limit = Duration::from_secs(10);
        let sync_counters = async {
            let counts = || (b.answers().counters(), answers.counters());
            while counts().0[0].1 < 2 || counts().1[2].1 < 2 {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        timeout(limit, sync_counters).await.unwrap();
        // Node a also learns of b's report about a third node's data path.
        let third = NodeNumber::new(3).unwrap();
        b.set_silent(BTreeSet::from([third]));
        let mut accusations = a.accusations();
        let received = accusations.wait_for(|all| all.contains_key(&third));
        timeout(limit, received).await.unwrap().unwrap();

        let refused = answers.answer(a_id, Bytes::from_static(b"garbage")).await;
        assert!(matches!(refused, Err(Unanswered::Refused(_))), "{refused:?}");
        let long = answers.answer(b_id, vec![1; MAX_SYNC + 1].into()).await;
        assert!(matches!(long, Err(Unanswered::Refused(_))), "{long:?}");
        drop(a);
        let stopped = answers.answer(b_id, Bytes::from_static(b"garbage")).await;
        assert!(matches!(stopped, Err(Unanswered::Busy(_))), "{stopped:?}");
    }
}
