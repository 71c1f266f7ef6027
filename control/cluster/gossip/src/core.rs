//! The gossip state machine. It combines SWIM (the foca crate) with extra checks of suspected
//! members, reports about endpoints and data paths (hints), and full-state syncs.

mod anti_entropy;
mod delivery;
mod dissemination;
mod pacing;

use std::{
    cmp::Reverse,
    collections::{BTreeMap, BTreeSet, BinaryHeap, VecDeque},
    fmt,
    net::SocketAddr,
    time::Duration,
};

use foca::{AccumulatingRuntime, Codec, Foca, OwnedNotification, State, Timer};
use mesh_paths::distance::Distances;
use mesh_types::{NodeId, NodeNumber};
use rand::{Rng, RngExt, SeedableRng, rngs::StdRng, seq::IteratorRandom};
use thiserror::Error;

use crate::{
    config::{Config, Timings, swim_config},
    encryption::{DatagramCipher, Keyring, OpenError},
    extended_probe::ExtendedProbe,
    hint::{Hint, Hints},
    member::{Expected, Health, Member, MemberView},
    nat::Routes,
    pace::Pace,
    suspicion::{Evidence, Suspicions, Verdict},
    sync::SyncCall,
    wire::{DecodeError, Message, Packet, WireCodec},
};

/// What happened to another member.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Event {
    /// The node became a member.
    Up(NodeNumber),
    /// The node no longer answers any member, and was declared dead.
    Down(NodeNumber),
    /// The node announced that it leaves, or was removed from the store. If the announcement is
    /// lost, the event is `Down` instead.
    Left(NodeNumber),
    /// The node's daemon restarted or rejoined. If the node was down, `Up` follows.
    Restarted(NodeNumber),
    /// A node sent a new hint about one of its endpoints, or about another node's data path.
    Hint(Hint),
}

/// Why a datagram was dropped.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum Reject {
    /// The datagram could not be authenticated and decrypted.
    #[error("cannot decrypt: {0}")]
    Undecryptable(#[from] OpenError),
    /// The message is authentic, but malformed.
    #[error("cannot decode: {0}")]
    Malformed(#[from] DecodeError),
    /// The sender is not in the store's list of nodes, perhaps because it has only just joined.
    #[error("node {0} is not known to the store")]
    UnknownNode(NodeNumber),
    /// The sender has this node's own number.
    #[error("the sender claims to be this node")]
    OwnNumber,
    /// The sender named in a sync request differs from the node that the connection authenticated.
    #[error("node {0} sent a datagram in the name of another node")]
    Name(NodeId),
    /// foca rejected the message.
    #[error("refused: {0}")]
    Refused(String),
}

/// The maximum number of nodes that are sent `Hello` in each `Timings::hello` interval.
const HELLO_FANOUT: usize = 3;
/// The round-trip time that is assumed for a member until it has been measured.
const UNKNOWN_DISTANCE: Duration = Duration::from_millis(300);

/// One member's view of the membership.
///
/// Input comes in through [`handle_datagram`](Self::handle_datagram),
/// [`handle_timer`](Self::handle_timer) and the commands (`announce`, `set_members`, `leave`…).
/// After each of these calls, drain [`poll_transmit`](Self::poll_transmit) and
/// [`poll_event`](Self::poll_event), then call `handle_timer` again at
/// [`next_timer`](Self::next_timer). `now` is the time since any fixed point, and must never
/// decrease.
pub struct Gossip {
    swim: Foca<Member, WireCodec, StdRng, foca::NoCustomBroadcast>,
    effects: AccumulatingRuntime<Member>,
    cipher: DatagramCipher,
    routes: Routes,
    rng: StdRng,
    timings: Timings,
    pace: Pace,
    timers: BinaryHeap<Reverse<Scheduled>>,
    scheduled: u64,
    suspicions: Suspicions,
    /// The network round-trip time to each member. `None` if the caller does not measure it; all
    /// members then get the timeouts of a LAN.
    distances: Option<Distances>,
    extended_probe: Option<ExtendedProbe>,
    /// When the last authentic message came from each member.
    last_received: BTreeMap<NodeNumber, Duration>,
    /// The nodes that may be members. `None` until the store's list arrives; until then every node
    /// that holds the key is accepted.
    expected: Option<BTreeMap<NodeNumber, Expected>>,
    /// Addresses to which `Hello` is sent while no other member is known.
    seeds: Vec<SocketAddr>,
    next_hello: Duration,
    hints: Hints,
    /// The nodes whose data paths do not answer this node's probes. This node reports them to all
    /// members.
    silent: BTreeSet<NodeNumber>,
    next_sync: Duration,
    /// The preferred peer for the next sync, if it is still active: a member that has just come up.
    sync_with: Option<NodeNumber>,
    has_outranked: bool,
    left: bool,
    transmits: VecDeque<(SocketAddr, Vec<u8>)>,
    syncs: VecDeque<SyncCall>,
    events: VecDeque<Event>,
}

/// A timer that foca has scheduled. Timers are sorted by due time. Timers that are due together
/// fire in the order that foca requires, which is the `Ord` of its `Timer`.
#[derive(Debug, PartialEq, Eq)]
struct Scheduled {
    at: Duration,
    timer: Timer<Member>,
    order: u64,
}

impl Ord for Scheduled {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        self.at
            .cmp(&other.at)
            .then_with(|| self.timer.cmp(&other.timer))
            .then_with(|| self.order.cmp(&other.order))
    }
}

impl PartialOrd for Scheduled {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl fmt::Debug for Gossip {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Gossip")
            .field("identity", self.swim.identity())
            .field("members", &self.swim.num_members())
            .field("suspicions", &self.suspicions)
            .finish_non_exhaustive()
    }
}

impl Gossip {
    /// Starts a member that knows no other members. `seed` must come fresh from the system's random
    /// source at each start, because the salt of the datagram key is derived from it.
    #[must_use]
    pub fn new(config: Config, now: Duration, seed: [u8; 32]) -> Self {
        let Config { identity, cluster, keys, timings } = config;
        let mut rng = StdRng::from_seed(seed);
        let mut salt = [0; 16];
        rng.fill_bytes(&mut salt);
        let swim_rng = StdRng::from_rng(&mut rng);
        Self {
            swim: Foca::new(identity, swim_config(&timings, 1), swim_rng, WireCodec),
            effects: AccumulatingRuntime::new(),
            cipher: DatagramCipher::new(cluster, keys, salt),
            routes: Routes::default(),
            rng,
            timings,
            pace: Pace::new(identity.number, now),
            timers: BinaryHeap::new(),
            scheduled: 0,
            suspicions: Suspicions::new(timings.suspicion, timings.ask_every),
            distances: None,
            extended_probe: None,
            last_received: BTreeMap::new(),
            expected: None,
            seeds: Vec::new(),
            next_hello: now,
            hints: Hints::default(),
            silent: BTreeSet::new(),
            next_sync: now + timings.sync,
            sync_with: None,
            has_outranked: false,
            left: false,
            transmits: VecDeque::new(),
            syncs: VecDeque::new(),
            events: VecDeque::new(),
        }
    }

    /// Returns this member's identity, as other members know it.
    #[must_use]
    pub fn identity(&self) -> &Member {
        self.swim.identity()
    }

    /// Lists the active members, except this member.
    pub fn members(&self) -> impl Iterator<Item = MemberView> {
        self.swim.iter_members().map(|member| MemberView {
            member: *member.id(),
            health: match member.state() {
                State::Suspect => Health::Suspect,
                State::Alive | State::Down => Health::Alive,
            },
        })
    }

    /// Returns the next datagram to send.
    pub fn poll_transmit(&mut self) -> Option<(SocketAddr, Vec<u8>)> {
        self.transmits.pop_front()
    }

    /// Returns the next event.
    pub fn poll_event(&mut self) -> Option<Event> {
        self.events.pop_front()
    }

    /// When to call [`handle_timer`](Self::handle_timer) next.
    #[must_use]
    pub fn next_timer(&self) -> Option<Duration> {
        if self.left {
            return None;
        }
        let swim = self.timers.peek().map(|Reverse(scheduled)| scheduled.at);
        let fixed = [Some(self.next_hello), Some(self.next_sync), self.routes.next_keepalive];
        let extended = self.extended_probe.as_ref().map(ExtendedProbe::next_timer);
        let pending = [swim, extended, self.suspicions.next_timer(), self.hints.next_timer()];
        pending.into_iter().chain(fixed).chain([self.pace.next_timer()]).flatten().min()
    }

    /// Adds a seed address. It is sent `Hello` for as long as this node knows no other member.
    pub fn announce(&mut self, now: Duration, address: SocketAddr) {
        if !self.seeds.contains(&address) {
            self.seeds.push(address);
        }
        self.next_hello = now;
    }

    /// Sets the nodes that may be members, which are the nodes in the store. All other members are
    /// removed. Listed nodes that are not members are sent `Hello` until they join.
    pub fn set_members(&mut self, now: Duration, expected: BTreeMap<NodeNumber, Expected>) {
        let config = swim_config(&self.timings, expected.len());
        // This cannot fail: only `max_transmissions` changes, which foca allows at any time.
        let _ = self.swim.set_config(config);
        self.expected = Some(expected);
        let expected = &self.expected;
        self.hints.retain(|owner| expected.as_ref().is_none_or(|e| e.contains_key(&owner)));
        let removed: Vec<_> = self
            .swim
            .iter_members()
            .filter(|member| !self.is_expected(member.id().number, member.id().id))
            .map(|member| foca::Member::new(*member.id(), member.incarnation(), State::Down))
            .collect();
        if !removed.is_empty() {
            // Every node learns of the removal from the store, so it is not broadcast.
            let _ = self.swim.apply_many(removed.into_iter(), false, &mut self.effects);
            self.drain(now, Some(Event::Left));
        }
        self.next_hello = now;
    }

    /// Sets each member's distance (network round-trip time), which lengthens the timeouts for
    /// probing and suspecting that member. A member that is not listed is assumed to be distant.
    /// Before the first call, all members count as near.
    pub fn set_distances(&mut self, distances: Distances) {
        self.distances = Some(distances);
    }

    /// Replaces the gossip keys.
    pub fn set_keys(&mut self, keys: Keyring) {
        self.cipher.set_keys(keys);
    }

    /// Tells all members that this member is leaving. The state machine then stops: drain
    /// [`poll_transmit`](Self::poll_transmit) and drop it.
    ///
    /// This does not use foca's own leave message, because members that hear it second-hand cannot
    /// tell it from a failure.
    pub fn leave(&mut self) {
        let own = *self.swim.identity();
        let members: Vec<_> = self.members().map(|view| view.member.target()).collect();
        for to in members {
            self.send(to, &Message::Leaving(own).encode());
        }
        self.left = true;
    }

    /// Handles a message whose sender was [accepted](Self::accept).
    fn handle_message(&mut self, now: Duration, message: Message) -> Result<(), Reject> {
        match message {
            Message::Swim(packet) => self.handle_swim(now, packet),
            Message::Hello(from) => {
                self.apply(foca::Member::alive(from))?;
                self.announce_to(now, from)
            }
            Message::Ask { from, suspect, incarnation } => {
                self.alert(now);
                if suspect == *self.swim.identity() {
                    self.apply(foca::Member::new(suspect, incarnation, State::Suspect))?;
                }
                self.announce_to(now, from)
            }
            Message::Leaving(from) => {
                self.apply(foca::Member::down(from))?;
                self.drain(now, Some(Event::Left));
                Ok(())
            }
            Message::Keepalive { from, to } => {
                self.send_reports_about(from);

                // If the keep-alive is addressed to an identity that this node no longer has, the
                // sender has missed a restart. Announce the current identity to it.
                let own = *self.swim.identity();
                if to.number == own.number && to != own {
                    self.announce_to(now, from)
                } else {
                    Ok(())
                }
            }
            Message::Hints { hints, .. } => {
                self.merge_hints(now, hints);
                Ok(())
            }
        }
    }

    /// Runs the timers that are due at `now`.
    pub fn handle_timer(&mut self, now: Duration) {
        if self.left {
            return;
        }
        self.routes.now = now;
        if self.next_timer().is_some_and(|due| now.saturating_sub(due) > self.timings.probe_period)
        {
            // This process was stalled, so the suspects' replies may still be unread in the socket.
            // Restart their timeouts instead of declaring them dead.
            self.suspicions.restart(now);
        }
        while self.timers.peek().is_some_and(|Reverse(next)| next.at <= now) {
            let Some(Reverse(next)) = self.timers.pop() else { break };
            let timer = match &mut self.extended_probe {
                Some(probe) => probe.hold(next.timer),
                None => Some(next.timer),
            };
            self.run_swim_timers(now, timer);
        }
        let rested = self.pace.take_rested(now);
        self.run_swim_timers(now, rested);
        self.check_extended_probe(now);
        self.check_suspicions(now);
        self.send_keepalives(now);
        if now >= self.next_hello {
            self.send_hellos();
            // Jitter keeps nodes that started together from staying synchronized.
            let jitter = self.rng.random_range(0.8..1.2);
            self.next_hello = now + self.pace.hello(now, &self.timings).mul_f64(jitter);
        }
        if now >= self.next_sync {
            self.start_sync();
            let jitter = self.rng.random_range(0.8..1.2);
            self.next_sync = now + self.pace.sync(now, &self.timings).mul_f64(jitter);
        }
        self.send_due_hints(now);
    }

    fn run_swim_timers(&mut self, now: Duration, timers: impl IntoIterator<Item = Timer<Member>>) {
        for timer in timers {
            let has_updates = self.swim.updates_backlog() > 0;
            let Some(timer) = self.pace.hold(now, timer, has_updates) else { continue };

            // Ignore the error. It only means that a SWIM probe cycle was interrupted, and foca
            // starts the next cycle by itself.
            let _ = self.swim.handle_timer(timer, &mut self.effects);
            self.drain(now, None);
        }
    }

    fn schedule(&mut self, at: Duration, timer: Timer<Member>) {
        self.scheduled += 1;
        self.timers.push(Reverse(Scheduled { at, timer, order: self.scheduled }));
    }

    fn direct_distance(&self, member: NodeNumber) -> Duration {
        let Some(known) = &self.distances else { return Duration::ZERO };
        let direct = known.get(&member).copied().unwrap_or(UNKNOWN_DISTANCE);
        if !self.routes.needs_mapping(member) {
            return direct;
        }
        // A member behind NAT that accepts no connections gets its datagrams through other members,
        // which may be far away. So assume the longest known round-trip time.
        known.values().copied().fold(direct, Duration::max)
    }

    /// Sends one of foca's packets. A ping to a distant member gets more time for its answer.
    fn send_swim(&mut self, now: Duration, to: Member, packet: &[u8]) {
        let message = Message::swim(packet);
        if let Ok(header) = WireCodec.decode_header(packet)
            && let foca::Message::Ping(number) = header.message
        {
            self.extended_probe = None;
            self.pace.pinged(now, to.number);
            if self.saves_ping(&header) {
                return self.pace.answered(to.number);
            }

            let distance = self.distance(to.number);
            if !distance.is_zero() {
                let ping = message.clone();
                let probe = ExtendedProbe::new(now, (to, number), ping, distance, &self.timings);
                self.extended_probe = Some(probe);
            }
        }
        self.send(to.target(), &message);
    }

    fn check_extended_probe(&mut self, now: Duration) {
        if let Some(probe) = self.extended_probe.take_if(|probe| probe.has_timed_out(now)) {
            self.run_swim_timers(now, probe.finish());
        } else if let Some(probe) = &mut self.extended_probe
            && probe.repeat(now)
        {
            let (target, ping, indirect) =
                (probe.target, probe.ping.clone(), probe.take_indirect());
            self.send(target.target(), &ping);
            self.run_swim_timers(now, indirect);
        }
    }

    fn handle_swim(&mut self, now: Duration, mut packet: Packet) -> Result<(), Reject> {
        let own = self.swim.identity().number;
        packet.updates.retain(|update| {
            let member = update.id();
            member.number == own || self.is_expected(member.number, member.id)
        });
        if matches!(packet.header.message, foca::Message::Ack(_)) {
            self.pace.answered(packet.header.src.number);
        }
        let outcome = self.swim.handle_data(&packet.encode(), &mut self.effects);
        self.drain(now, None);
        if let Some(probe) =
            self.extended_probe.take_if(|probe| probe.is_answered_by(&packet.header))
        {
            self.run_swim_timers(now, probe.finish());
        }
        outcome.map_err(|error| Reject::Refused(error.to_string()))
    }

    /// Checks that the sender may be a member, and if so records that it is alive.
    fn accept(&mut self, now: Duration, from: &Member) -> Result<(), Reject> {
        if from.number == self.swim.identity().number {
            return Err(Reject::OwnNumber);
        }
        if !self.is_expected(from.number, from.id) {
            return Err(Reject::UnknownNode(from.number));
        }
        self.last_received.insert(from.number, now);
        Ok(())
    }

    fn is_expected(&self, number: NodeNumber, id: NodeId) -> bool {
        self.expected
            .as_ref()
            .is_none_or(|expected| expected.get(&number).is_some_and(|node| node.id == id))
    }

    fn apply(&mut self, update: foca::Member<Member>) -> Result<(), Reject> {
        self.swim
            .apply_many(std::iter::once(update), true, &mut self.effects)
            .map_err(|error| Reject::Refused(error.to_string()))
    }

    /// Sends a SWIM announcement to `to`, which tells it this node's current identity and
    /// incarnation. The peer answers with its list of members.
    fn announce_to(&mut self, now: Duration, to: Member) -> Result<(), Reject> {
        let outcome = self.swim.announce(to, &mut self.effects);
        self.drain(now, None);
        outcome.map_err(|error| Reject::Refused(error.to_string()))
    }

    fn check_suspicions(&mut self, now: Duration) {
        if self.suspicions.is_empty() {
            return;
        }
        let swim = &self.swim;
        self.suspicions.retain(|suspicion| {
            swim.iter_members().any(|member| {
                *member.id() == suspicion.member
                    && member.state() == State::Suspect
                    && member.incarnation() == suspicion.incarnation
            })
        });
        let active: Vec<_> = self.swim.iter_members().map(|member| member.id().number).collect();
        let evidence = Evidence { last_received: &self.last_received, active: &active };
        for verdict in self.suspicions.evaluate(now, &evidence) {
            match verdict {
                Verdict::Ask { suspect, incarnation } => {
                    let from = *self.swim.identity();
                    let ask = Message::Ask { from, suspect, incarnation };
                    self.send(suspect.target(), &ask.encode());
                }
                Verdict::Dead(timer) => {
                    let _ = self.swim.handle_timer(timer, &mut self.effects);
                    self.drain(now, None);
                }
            }
        }
    }

    /// Sends `Hello` to some of the nodes that should be members but are not.
    fn send_hellos(&mut self) {
        let own = *self.swim.identity();
        // Only expected nodes are members, so a count shows that none is missing.
        let others = |all: &BTreeMap<_, _>| all.len() - usize::from(all.contains_key(&own.number));
        let members = self.swim.num_members();
        if members > 0 && self.expected.as_ref().is_some_and(|all| others(all) == members) {
            return;
        }
        let active: BTreeSet<_> =
            self.swim.iter_members().map(|member| member.id().number).collect();
        let mut missing: Vec<_> = self
            .expected
            .iter()
            .flatten()
            .filter(|(number, _)| **number != own.number && !active.contains(number))
            .map(|(number, node)| (Some(*number), node.address))
            .collect();
        if active.is_empty() {
            missing.extend(self.seeds.iter().map(|address| (None, *address)));
        }
        let hello = Message::Hello(own).encode();
        for (number, address) in missing.into_iter().sample(&mut self.rng, HELLO_FANOUT) {
            match number {
                Some(number) => self.send((number, address), &hello),
                None => self.transmit(address, &hello),
            }
        }
    }

    /// Handles the notifications, packets and timers that foca has queued. `down_event` creates the
    /// event for each member that foca reports as down; the default is `Event::Down`.
    fn drain(&mut self, now: Duration, down_event: Option<fn(NodeNumber) -> Event>) {
        let mut rejoined = false;
        while let Some(notification) = self.effects.to_notify() {
            self.alert_unless_metered(now);
            match notification {
                OwnedNotification::MemberUp(member) => {
                    self.events.push_back(Event::Up(member.number));
                    self.schedule_join_sync(now, member.number);
                }
                OwnedNotification::MemberDown(member) => {
                    self.last_received.remove(&member.number);
                    let event = down_event.unwrap_or(Event::Down);
                    self.events.push_back(event(member.number));
                }
                OwnedNotification::Rename(_, member) => {
                    self.events.push_back(Event::Restarted(member.number));
                }
                OwnedNotification::Rejoin(_) => rejoined = true,
                OwnedNotification::Active
                | OwnedNotification::Idle
                | OwnedNotification::Defunct => {}
            }
        }
        while let Some((to, packet)) = self.effects.to_send() {
            self.send_swim(now, to, &packet);
        }
        if self.swim.updates_backlog() > 0 {
            for timer in self.pace.take_parked() {
                self.schedule(now + self.timings.gossip / 2, timer);
            }
        }
        while let Some((after, timer)) = self.effects.to_schedule() {
            if let Timer::ChangeSuspectToDown { member_id, .. } = &timer {
                let grace = self.grace(member_id.number);
                self.suspicions.open(now, timer, grace);
                self.alert(now);
            } else {
                // The probe period depends on the cluster's size, but foca does not allow changing
                // it after the start. So override the delay of foca's probe timer here.
                let after = match timer {
                    Timer::ProbeRandomMember(_) => {
                        self.timings.probe_period_of(self.swim.num_members() + 1)
                    }
                    _ => after,
                };
                self.schedule(now + after, timer);
            }
        }
        if rejoined {
            // After this node rejoins under a new identity, foca considers itself disconnected.
            // Applying updates reconnects it, even if the list is empty.
            let _ = self.swim.apply_many(std::iter::empty(), false, &mut self.effects);
            self.drain(now, down_event);
        }
    }
}
