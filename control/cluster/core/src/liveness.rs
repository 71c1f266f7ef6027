//! The leader's failure detector: a pure function of each node's last heartbeat, and of which peers
//! answer the nodes' probes.
//!
//! Nodes report at least once a second to the manager that serves their session. Other managers
//! forward those reports to the leader. A new leader resets every node's timers, so that the
//! election itself makes no node look dead.
//!
//! A node with a long round-trip time gets longer timeouts, because TCP takes seconds to recover
//! from a few losses on a long path. Nodes that accept no connections (outbound-only nodes) are
//! checked only by encrypted probes.

mod reachability;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{NodeId, record::NodeRecord};

pub use self::reachability::for_report;
use self::reachability::{Coverage, Missed};
use crate::{
    command::NodeReport,
    model::{Holder, Node, NodeState, NodeStatus, Silent},
    store::Store,
    timing::HEARTBEAT,
};

/// A node counts as disconnected after this long without a heartbeat.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(3);
/// A node counts as disconnected once most other nodes' probes of its tunnels have gone unanswered
/// for this long.
const DATA_PATH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new node may take to send its first heartbeat.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a node must be unreachable before its tasks are replaced. This is the fallback for a
/// store without cluster settings.
const LOST_AFTER: Duration = Duration::from_secs(15);

/// The leader stops waiting for a node's acknowledgements after this long without a heartbeat.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// How timeouts grow with a node's distance. The round-trip time in excess of a LAN's is multiplied
/// by this factor and added to the timeouts. That is enough for TCP to retransmit a segment that is
/// lost three times in a row.
const DISTANCE_FACTOR: u32 = 10;
/// The most that a long round-trip time can add to a node's timeout.
const EXTENSION_MAX: Duration = Duration::from_secs(5);

/// A manager's queues may take this long without any effect on the timeouts.
const BACKLOG_ORDINARY: Duration = Duration::from_millis(250);
/// For how long a longer backlog extends the timeouts.
const BACKLOG_MEMORY: Duration = Duration::from_secs(5);

/// A node that has sent no heartbeat yet is treated as if its last one were this old. That is too
/// old for the node to become ready, and too recent for it to become disconnected.
const INITIAL_SILENCE: Duration = Duration::from_millis(2100);

/// A gap this long between polls means that this manager itself was stalled. Heartbeats missed
/// during the gap are then not held against the nodes.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// The heartbeats and probe results of all nodes.
///
/// Times are [`Duration`]s on the daemon's monotonic clock. That clock starts at one hour, so that
/// timeouts can be subtracted from it without underflow.
#[derive(Debug, Default)]
pub struct Liveness {
    last_heartbeat: BTreeMap<NodeId, Duration>,
    /// For each distant node, how much longer its heartbeats' round trip takes than it would on a
    /// LAN.
    distances: BTreeMap<NodeId, Duration>,
    /// When each node's data path last answered a probe.
    reached: BTreeMap<NodeId, Duration>,
    /// For each reporting node, the peers that do not answer it.
    missed: Missed,
    /// For each reporting node, the peers that answer only encrypted probes.
    encrypted_only: Missed,
    /// For each reporting node, the peers that answer its unencrypted probes but not its encrypted
    /// ones.
    clear_only: Missed,
    /// The nodes that most other nodes cannot reach, and since when.
    cut_off_since: BTreeMap<NodeId, Duration>,
    /// The start of the current outage, in which most nodes are unreachable. `None` if there is no
    /// such outage.
    outage_since: Option<Duration>,
    last_pulse: Option<Duration>,
    /// By how much this manager's longest recent backlog exceeded an ordinary one.
    backlog: Duration,
    backlog_at: Duration,
    /// When a heartbeat of any node last arrived.
    last_received: Option<Duration>,
    /// When the nodes' timeouts last restarted, because this manager became the leader or resumed
    /// after a stall. Heartbeats missed before then do not count.
    reset_at: Option<Duration>,
}

impl Liveness {
    /// Records that this manager is running, and must be called at least twice a second. A long gap
    /// between calls means that the machine or the process was paused and could not receive
    /// heartbeats, so all nodes' timeouts restart.
    pub fn pulse(&mut self, now: Duration) {
        if now.saturating_sub(self.backlog_at) > BACKLOG_MEMORY {
            self.backlog = Duration::ZERO;
        }

        let before = self.last_pulse.replace(now);
        if before.is_some_and(|before| now.saturating_sub(before) > STALL_THRESHOLD) {
            self.reset_at = Some(now);
            self.cut_off_since.clear();
            let at = now.saturating_sub(INITIAL_SILENCE);
            for last_seen in self.last_heartbeat.values_mut().chain(self.reached.values_mut()) {
                *last_seen = (*last_seen).max(at);
            }
        }
    }

    /// Whether it is too early to judge nodes by missing heartbeats, because this manager has just
    /// been elected or has resumed after a stall. Other managers forward heartbeats to a leader
    /// only after its election.
    pub fn listening(&self, now: Duration) -> bool {
        self.reset_at.is_some_and(|at| now.saturating_sub(at) < SILENT_AFTER)
    }

    /// Records a heartbeat that this or another manager received.
    pub fn record_heartbeat(&mut self, node: NodeId, now: Duration) {
        self.pulse(now);
        self.last_received = Some(now);
        let at = self.last_heartbeat.entry(node).or_default();
        *at = (*at).max(now);
    }

    /// Acts as if a node repeated its report, in which it `reached` these peers, `until` that time.
    /// A follower keeps forwarding it, so the leader need not know which nodes report slowly.
    pub fn prolong(&mut self, node: NodeId, reached: &[NodeId], until: Duration) {
        let at = self.last_heartbeat.entry(node).or_default();
        *at = (*at).max(until);

        for peer in reached {
            self.reached(*peer, until);
        }
    }

    /// Restarts all timeouts if no node sends heartbeats, not even the leader's own. The fault is
    /// then the leader's: it is still starting, or its clock makes it reject every certificate.
    /// Probe results arrive with heartbeats, so it knows nothing of the data paths either.
    pub fn wait_for_heartbeats(&mut self, store: &Store, now: Duration) {
        if self.last_received.is_none_or(|at| now.saturating_sub(at) > SILENT_AFTER) {
            self.lead(store, now);
        }
    }

    /// Records a node's distance from this manager: the round-trip time of its heartbeats, in
    /// excess of a LAN's.
    pub fn set_distance(&mut self, node: NodeId, distance: Duration) {
        if distance.is_zero() {
            self.distances.remove(&node);
        } else {
            self.distances.insert(node, distance);
        }
    }

    /// Records how long some work has `waited` in this manager's queues. Heartbeats wait there too,
    /// so a backlog counts like a longer path to every node, and is not held against the nodes.
    pub fn record_backlog(&mut self, waited: Duration, now: Duration) {
        let excess = waited.saturating_sub(BACKLOG_ORDINARY);
        if 2 * excess > self.backlog {
            self.backlog = self.backlog.max(excess);
            self.backlog_at = now;
        }
    }

    /// The value last passed to [`Self::set_distance`], plus this manager's backlog.
    #[must_use]
    pub fn distance(&self, node: &NodeId) -> Duration {
        self.distances.get(node).copied().unwrap_or_default().saturating_add(self.backlog)
    }

    /// The extra time that a node's heartbeat timeouts get because of its long round-trip time.
    fn extension(&self, node: &NodeId) -> Duration {
        self.distance(node).saturating_mul(DISTANCE_FACTOR).min(EXTENSION_MAX)
    }

    /// Records that a node answered a data-path probe, according to a recent report.
    pub fn reached(&mut self, node: NodeId, now: Duration) {
        let at = self.reached.entry(node).or_default();
        *at = (*at).max(now);
    }

    /// Records which peers do not answer node `reporter`, and which answer only encrypted probes.
    /// Returns whether the report changed.
    pub fn misses(
        &mut self,
        reporter: NodeId,
        peers: BTreeSet<NodeId>,
        encrypted_only: BTreeSet<NodeId>,
    ) -> bool {
        // `|` does not short-circuit, so both sets are recorded.
        record_report(&mut self.missed, reporter, peers)
            | record_report(&mut self.encrypted_only, reporter, encrypted_only)
    }

    /// The probe reports of the nodes that sent a heartbeat within the last `window`. The first
    /// list has the peers that do not answer each node. The second has the peers that answer only
    /// encrypted probes. See [`Self::misses`].
    pub fn missed(&self, now: Duration, window: Duration) -> (PeerReports, PeerReports) {
        let recent = self.recent(now, window);
        let collect = |missed: &Missed| {
            let report_of =
                |node: &NodeId| Some((*node, missed.get(node)?.iter().copied().collect()));
            recent.iter().filter_map(report_of).collect()
        };
        (collect(&self.missed), collect(&self.encrypted_only))
    }

    /// The nodes whose data path answered a probe within the last `window`.
    pub fn recently_reached(&self, now: Duration, window: Duration) -> Vec<NodeId> {
        recent(&self.reached, now, window)
    }

    /// The nodes that have sent no heartbeat for two seconds. The limit is higher for a node with a
    /// long round-trip time.
    ///
    /// The scheduler avoids these nodes, and the leader normally does not wait for their
    /// acknowledgements. It does wait just after its election or a stall, when heartbeats may not
    /// have reached it yet (see [`Self::listening`]).
    pub fn silent(&self, store: &Store, now: Duration) -> BTreeSet<NodeId> {
        let is_silent = |node: &NodeId| {
            let limit = SILENT_AFTER + self.extension(node);
            self.last_heartbeat.get(node).is_none_or(|at| now.saturating_sub(*at) > limit)
        };
        store.nodes.keys().copied().filter(is_silent).collect()
    }

    /// The nodes with a heartbeat within the last `window`. A manager forwards these to the leader.
    pub fn recent(&self, now: Duration, window: Duration) -> Vec<NodeId> {
        recent(&self.last_heartbeat, now, window)
    }

    /// Resets all timers, because this manager has become the leader.
    pub fn lead(&mut self, store: &Store, now: Duration) {
        self.reset_at = Some(now);
        self.cut_off_since.clear();
        let at = now.saturating_sub(INITIAL_SILENCE);
        for node in store.nodes.keys() {
            for seen in [&mut self.last_heartbeat, &mut self.reached] {
                let entry = seen.entry(*node).or_default();
                *entry = (*entry).max(at);
            }
        }
    }

    /// Records the peers that answer `reporter`'s unencrypted probes but not its encrypted ones.
    /// They still count as unreachable. This only decides which UDP port their status message
    /// names.
    pub fn reaches_clear_only(&mut self, reporter: NodeId, peers: BTreeSet<NodeId>) {
        record_report(&mut self.clear_only, reporter, peers);
    }

    /// For each of the `reporters`, the peers that answer only its unencrypted probes, as recorded
    /// by [`Self::reaches_clear_only`].
    #[must_use]
    pub fn clear_only(&self, reporters: &[NodeId]) -> Vec<(NodeId, Vec<NodeId>)> {
        let report_of = |reporter: &NodeId| {
            Some((*reporter, self.clear_only.get(reporter)?.iter().copied().collect()))
        };
        reporters.iter().filter_map(report_of).collect()
    }

    /// Which of a node's tunnel ports do not answer, according to most of the nodes that cannot
    /// reach it. Reports from outbound-only nodes are ignored, because they have no unencrypted
    /// tunnels.
    fn silent_ports(&self, store: &Store, node: &NodeId, paths: &Paths) -> SilentPorts {
        let has_clear =
            |reporter: &NodeId| !store.nodes.get(reporter).is_some_and(|it| it.is_outbound_only());
        let count = |reports: &Missed| {
            reports
                .iter()
                .filter(|(reporter, peers)| has_clear(reporter) && peers.contains(node))
                .count()
        };
        if paths.encrypted_only.contains(node) {
            SilentPorts::Clear
        } else if 2 * count(&self.clear_only) > count(&self.missed) {
            SilentPorts::Encrypted
        } else {
            SilentPorts::Both
        }
    }

    /// Judges from heartbeats and peers' probe reports whether each node is alive. Returns a report
    /// for each node whose status in the store must change.
    pub fn verdicts(&mut self, store: &Store, now: Duration, now_ms: u64) -> Vec<NodeReport> {
        self.pulse(now);
        if store.is_below_oldest() {
            // Such a store serves no sessions, so the nodes' silence says nothing about them.
            self.lead(store, now);
            return Vec::new();
        }

        self.last_heartbeat.retain(|node, _| store.nodes.contains_key(node));
        self.distances.retain(|node, _| store.nodes.contains_key(node));
        self.reached.retain(|node, _| store.nodes.contains_key(node));
        self.missed.retain(|node, _| store.nodes.contains_key(node));
        self.encrypted_only.retain(|node, _| store.nodes.contains_key(node));
        self.clear_only.retain(|node, _| store.nodes.contains_key(node));
        let paths = self.evaluate_paths(store, now);
        let lost_after = store.cluster.as_ref().map(|cluster| cluster.spec.reschedule_after_secs);
        let lost_after = lost_after.map_or(LOST_AFTER, Duration::from_secs);
        let listening = self.listening(now);
        let initial = now.saturating_sub(INITIAL_SILENCE);
        let mut reports = Vec::new();
        for (id, node) in store.nodes.iter() {
            let last_seen = *self.last_heartbeat.entry(*id).or_insert(initial);
            let reached = *self.reached.entry(*id).or_insert(initial);
            let observed = Observations {
                silent: now.saturating_sub(last_seen),
                silent_since_reset: now
                    .saturating_sub(last_seen.max(self.reset_at.unwrap_or_default())),
                timeout: DAEMON_TIMEOUT + self.extension(id),
                unreached: now.saturating_sub(reached),
                missed: self.cut_off_since.get(id).map(|since| now.saturating_sub(*since)),
                is_inconclusive: listening || paths.is_inconclusive_for(id),
                in_outage: paths.dead.contains(id),
            };
            let Some(verdict) = observed.evaluate(&node.status, lost_after) else { continue };
            let ports = || self.silent_ports(store, id, &paths);
            let mut status = verdict.status(store, node, ports, now_ms);
            // The status message of an unreachable node names the UDP ports that do not answer. A
            // new leader does not know those ports until the other nodes have reported their
            // probes, so it keeps the previous message.
            let still_cut = [status.silent, node.status.silent] == [Silent::DataPath; 2];
            if still_cut && observed.missed.is_none() {
                status.message.clone_from(&node.status.message);
            }
            if status != node.status {
                reports.push(NodeReport { id: *id, status: Some(status), description: None });
            }
        }
        reports
    }

    /// The `encrypted_only` reports that can be trusted. A node's report is dropped if no `live`
    /// peer answers its unencrypted probes. That node's own firewall most likely drops its outgoing
    /// packets, so its peers are not to blame.
    fn credible_encrypted_only(&self, live: &BTreeSet<NodeId>) -> Missed {
        let coverage = Coverage::of(&[&self.missed, &self.encrypted_only]);
        let answered = |reporter: &NodeId, encrypted_only: &BTreeSet<NodeId>| {
            let missed = self.missed.get(reporter);
            let is_missed = |peer| missed.is_some_and(|missed| missed.contains(peer));
            live.iter()
                .filter(|peer| coverage.includes(*reporter, **peer))
                .any(|peer| peer != reporter && !encrypted_only.contains(peer) && !is_missed(peer))
        };
        let credible =
            self.encrypted_only.iter().filter(|(reporter, peers)| answered(reporter, peers));
        credible.map(|(reporter, peers)| (*reporter, peers.clone())).collect()
    }

    /// Decides which nodes are unreachable when unencrypted probes count too. `encrypted` is the
    /// verdict from encrypted probes alone.
    ///
    /// Returns two verdicts. The first uses all reports, and the second only those that
    /// [`Self::credible_encrypted_only`] trusts. Outbound-only nodes have no unencrypted tunnels,
    /// so reports from and about them are ignored.
    fn evaluate_with_clear(
        &self,
        store: &Store,
        live: &BTreeSet<NodeId>,
        encrypted: &reachability::Verdict,
    ) -> (reachability::Verdict, reachability::Verdict) {
        let has_clear =
            |node: &NodeId| !store.nodes.get(node).is_some_and(|it| it.is_outbound_only());
        let voters: BTreeSet<_> = live.iter().copied().filter(has_clear).collect();
        let evaluate_with = |more: &Missed| {
            let mut missed = merge_reports(&self.missed, more);
            missed.values_mut().for_each(|peers| peers.retain(has_clear));
            let mut verdict =
                reachability::evaluate(&voters, &missed, &Coverage::of(&[&self.missed, more]));
            verdict.missed.extend(&encrypted.missed);
            verdict.is_outage |= encrypted.is_outage;
            verdict
        };
        (evaluate_with(&self.encrypted_only), evaluate_with(&self.credible_encrypted_only(&voters)))
    }

    /// Evaluates the nodes' probe reports. Records which nodes most other nodes cannot reach, and
    /// since when.
    fn evaluate_paths(&mut self, store: &Store, now: Duration) -> Paths {
        let live: BTreeSet<_> = self.recent(now, SILENT_AFTER).into_iter().collect();
        let encrypted = reachability::evaluate(&live, &self.missed, &Coverage::of(&[&self.missed]));
        let (all, blamed) = match !self.encrypted_only.is_empty() && clear_networks_are_used(store)
        {
            true => self.evaluate_with_clear(store, &live, &encrypted),
            false => (encrypted.clone(), encrypted.clone()),
        };
        let mut paths = Paths {
            most_dead: encrypted.is_outage,
            most_encrypted_only: all.is_outage,
            dead: BTreeSet::new(),
            encrypted_only: &all.missed - &encrypted.missed,
        };
        if all.is_outage {
            let since = *self.outage_since.get_or_insert(now);
            if now.saturating_sub(since) >= DATA_PATH_TIMEOUT {
                paths.dead.clone_from(&all.missed);
            }
        } else {
            self.outage_since = None;
        }
        if encrypted.is_outage {
            if !paths.dead.is_empty() {
                self.cut_off_since.clear();
            }
            return paths;
        }
        // If unencrypted packets are dropped almost everywhere, judge by the encrypted probes
        // alone. A node that does not answer those either still counts as unreachable.
        let missed = if all.is_outage { encrypted.missed } else { blamed.missed };
        self.cut_off_since.retain(|node, _| missed.contains(node));
        for node in missed {
            // Peers probe a joining node before it is up. That time must not count as being
            // unreachable, so keep resetting the node's timer.
            let state = store.nodes.get(&node).map(|node| node.status.state);
            let joining = state == Some(NodeState::Unknown) && !live.contains(&node);
            let since = self.cut_off_since.entry(node).or_insert(now);
            *since = if joining { now } else { *since };
        }
        paths
    }
}

/// Pairs of a reporting node and the peers that left its probes unanswered.
type PeerReports = Vec<(NodeId, Vec<NodeId>)>;

/// Stores a node's report. Returns whether the report changed.
fn record_report(missed: &mut Missed, reporter: NodeId, peers: BTreeSet<NodeId>) -> bool {
    if peers.is_empty() {
        return missed.remove(&reporter).is_some();
    }
    let is_unchanged = missed.get(&reporter) == Some(&peers);
    missed.insert(reporter, peers);
    !is_unchanged
}

fn merge_reports(a: &Missed, b: &Missed) -> Missed {
    let mut all = a.clone();
    for (reporter, peers) in b {
        all.entry(*reporter).or_default().extend(peers);
    }
    all
}

/// Whether any task in the cluster is on an unencrypted network. Only then does a node count as
/// unreachable for dropping unencrypted packets.
///
/// The check covers the whole cluster on purpose. If it were made per node, such a node would count
/// as healthy once its tasks had moved away, and would receive new tasks.
///
/// A benchmark's network does not count, or a measurement could move the tasks of a node whose
/// VXLAN port is closed on purpose.
fn clear_networks_are_used(store: &Store) -> bool {
    let mut clear = store.networks.values().filter(|it| !it.spec.encrypted && !it.is_for_bench());
    clear
        .any(|network| network.leases.values().any(|holder| matches!(holder, Holder::Endpoint(..))))
}

/// The conclusions from all probe reports.
#[derive(Debug)]
struct Paths {
    /// Most nodes are unreachable.
    most_dead: bool,
    /// Like `most_dead`, but a node that answers only encrypted probes also counts as unreachable.
    most_encrypted_only: bool,
    /// The nodes that are unreachable in a cluster-wide outage. Empty unless most nodes have been
    /// unreachable for at least `DATA_PATH_TIMEOUT`.
    dead: BTreeSet<NodeId>,
    /// The nodes that are unreachable only for unencrypted packets.
    encrypted_only: BTreeSet<NodeId>,
}

impl Paths {
    /// Whether the peers' reports about a node are inconclusive.
    fn is_inconclusive_for(&self, node: &NodeId) -> bool {
        self.most_dead || self.most_encrypted_only && self.encrypted_only.contains(node)
    }
}

/// The tunnel ports of a node that give no answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SilentPorts {
    Clear,
    Encrypted,
    Both,
}

/// What heartbeats and probes say about one node.
#[derive(Debug, Clone, Copy)]
struct Observations {
    /// The time since the daemon's last heartbeat.
    silent: Duration,
    /// Like `silent`, but it excludes any time before this manager became the leader or resumed
    /// after a stall.
    silent_since_reset: Duration,
    /// The node's heartbeat timeout. Its daemon counts as down once `silent_since_reset` reaches
    /// this value.
    timeout: Duration,
    /// The time since the node's data path last answered a probe.
    unreached: Duration,
    /// For how long the node has been unreachable for most other nodes.
    missed: Option<Duration>,
    /// The probe reports cannot show whether the node is reachable: too few nodes have reported, or
    /// most of the cluster is unreachable.
    is_inconclusive: bool,
    /// Most nodes are unreachable, and this node is one of them.
    in_outage: bool,
}

/// The failure detector's conclusion about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Verdict {
    state: NodeState,
    lost: bool,
    silent: Silent,
    /// How long the node's daemon or data path has not responded.
    duration: Duration,
    in_outage: bool,
}

impl Observations {
    /// Judges whether the node is alive, given its stored status `before`. Returns `None` if that
    /// status must stay, for example because the node has left or is still joining.
    fn evaluate(self, before: &NodeStatus, lost_after: Duration) -> Option<Verdict> {
        let Self {
            silent,
            silent_since_reset,
            timeout,
            unreached,
            missed,
            is_inconclusive,
            in_outage,
        } = self;
        let is_joining = before.state == NodeState::Unknown;
        // Late heartbeats from a node that has left must not make it ready again.
        if before.has_left() || is_joining && silent >= HEARTBEAT * 2 && silent < JOIN_TIMEOUT {
            return None;
        }
        // If the last heartbeat is neither recent nor timed out, the node keeps its status. So one
        // late heartbeat changes nothing.
        let has_heartbeat = silent < HEARTBEAT * 2;
        let was_silent = matches!(before.silent, Silent::Daemon | Silent::Both);
        let was_missed = matches!(before.silent, Silent::DataPath | Silent::Both);
        let is_cut_off = missed.is_some_and(|duration| duration >= DATA_PATH_TIMEOUT);
        let daemon_down =
            !has_heartbeat && (silent_since_reset >= timeout || was_silent || is_cut_off);
        let path_down = match missed {
            Some(_) if is_cut_off => true,
            Some(_) if is_joining && !daemon_down => return None,
            Some(_) if was_missed => true,
            // The node's heartbeats have just timed out and its tunnels do not answer probes
            // either, so assume that it crashed. Any recent report of a successful probe dates from
            // before the crash.
            Some(_) if daemon_down && !was_silent => true,
            None if is_inconclusive && was_missed => true,
            _ => daemon_down && unreached >= DAEMON_TIMEOUT,
        };
        let fully_silent = silent.min(unreached);
        let silent_part = match (daemon_down, path_down) {
            (false, false) if has_heartbeat => {
                let (state, lost, silent) = (NodeState::Ready, false, Silent::Nothing);
                return Some(Verdict { state, lost, silent, duration: Duration::ZERO, in_outage });
            }
            (false, false) => return None,
            (true, false) => Silent::Daemon,
            (false, true) => Silent::DataPath,
            (true, true) => Silent::Both,
        };
        let duration = if daemon_down { silent } else { missed.unwrap_or_default() };
        let is_overdue =
            fully_silent >= lost_after || missed.is_some_and(|duration| duration >= lost_after);
        // A node that is marked lost while its daemon is silent is presumed dead, so even its tasks
        // that write files are restarted elsewhere. That is safe only after the daemon has been
        // silent for all of `lost_after`. Wait that long even if the node was already lost because
        // its tunnels stopped answering, since such a node still runs its tasks.
        let lost = match daemon_down {
            true => {
                before.lost && before.silent != Silent::DataPath
                    || is_overdue && silent >= lost_after
            }
            false => before.lost || is_overdue,
        };
        let state = if lost { NodeState::Down } else { NodeState::Disconnected };
        Some(Verdict { state, lost, silent: silent_part, duration, in_outage: false })
    }
}

impl Verdict {
    /// Converts the verdict to a node status with a message for users. If the node was already
    /// unreachable, the status keeps the time at which that began (`since_ms`).
    fn status(
        self,
        store: &Store,
        node: &Node,
        ports: impl FnOnce() -> SilentPorts,
        now_ms: u64,
    ) -> NodeStatus {
        let Self { state, lost, silent, duration, in_outage } = self;
        let clear = store.cluster.as_ref().map_or(4789, |cluster| cluster.spec.data_path_port);
        let encrypted = node.description.esp_port.unwrap_or(NodeRecord::ESP_PORT);
        // `ports` scans all reports, so call it only if the message names a port.
        let silent_ports =
            if in_outage || silent == Silent::DataPath { ports() } else { SilentPorts::Both };
        let ports = match silent_ports {
            SilentPorts::Clear => {
                format!("UDP port {clear} of {}, which clear networks need", node.vtep)
            }
            SilentPorts::Encrypted => {
                format!("UDP port {encrypted} of {}, which encrypted networks need", node.vtep)
            }
            SilentPorts::Both => format!("UDP ports {clear} and {encrypted} of {}", node.vtep),
        };
        let outbound_only = node.is_outbound_only();
        let message = match silent {
            // An outbound-only node accepts no connections anyway, so the message must not blame
            // its UDP ports.
            Silent::Nothing if in_outage && outbound_only => {
                "most nodes get no answer to encrypted probes of this outbound-only node, and no \
                 answer from one another either: nothing is moved"
                    .to_owned()
            }
            Silent::DataPath if outbound_only => {
                let reason: &str = match &node.description.encryption_error {
                    Some(reason) => &format!("it cannot encrypt packets: {reason}"),
                    None => "check that it can send UDP to the other nodes",
                };
                format!(
                    "most nodes get no answer to encrypted probes of this outbound-only node: \
                     {reason}"
                )
            }
            Silent::Nothing if in_outage => format!(
                "most nodes get no answer from {ports}, and no answer from one another either: \
                 nothing is moved. Does a firewall drop such packets?"
            ),
            Silent::Nothing => String::new(),
            Silent::Daemon => "its daemon sends no heartbeats; its data path answers".to_owned(),
            Silent::DataPath => {
                let reason = match &node.description.encryption_error {
                    _ if node.description.copied => "two machines run as this node",
                    _ if store.running_conflict(node).is_some() => {
                        "another node has the same address"
                    }
                    _ if silent_ports == SilentPorts::Clear => "a firewall may drop its packets",
                    Some(reason) => &format!("it cannot encrypt packets: {reason}"),
                    None if silent_ports == SilentPorts::Encrypted => {
                        "a firewall may drop its packets"
                    }
                    None => "a firewall may drop them, or its address has changed",
                };
                format!("most nodes get no answer from {ports}: {reason}")
            }
            Silent::Both => "neither its daemon nor its data path answers".to_owned(),
        };
        let duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let since_ms = match silent {
            Silent::Nothing => None,
            _ => node.status.since_ms.or(Some(now_ms.saturating_sub(duration_ms))),
        };
        NodeStatus { state, message, lost, silent, since_ms }
    }
}

fn recent(seen: &BTreeMap<NodeId, Duration>, now: Duration, window: Duration) -> Vec<NodeId> {
    let fresh = |at: Duration| now.saturating_sub(at) <= window;
    seen.iter().filter(|(_, at)| fresh(**at)).map(|(node, _)| *node).collect()
}

#[cfg(test)]
#[path = "liveness_tests.rs"]
mod tests;
