//! The leader's failure detector: a pure function of each node's last heartbeat, and of which peers
//! answer the nodes' probes.
//!
//! Nodes report at least once a second to the manager that serves their session. Other managers
//! forward those reports to the leader. A new leader resets every node's timers, so that a change
//! of leader declares no node dead.
//!
//! A far node may be silent for longer, because TCP takes seconds to repair a few losses on a long
//! path. Outbound-only nodes are checked by encrypted probes alone.

mod reach;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_types::{NodeId, record::NodeRecord};

use self::reach::Missed;
use crate::{
    command::NodeReport,
    model::{Holder, Node, NodeState, NodeStatus, Silent},
    pace::HEARTBEAT,
    store::Store,
};

/// A node whose daemon is silent for this long is disconnected.
const DAEMON_TIMEOUT: Duration = Duration::from_secs(3);
/// A node whose data path does not answer most other nodes for this long is disconnected.
const DATA_PATH_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a new node may take to send its first heartbeat.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);
/// How long an unreachable node takes to be lost, if the store has no cluster settings.
const LOST_AFTER: Duration = Duration::from_secs(15);

/// The acknowledgements of a node that is silent for this long are not waited for.
const SILENT_AFTER: Duration = Duration::from_secs(2);

/// A daemon may be silent for longer by this multiple of its distance. That covers a segment that
/// is lost three times in a row.
const DISTANCES: u32 = 10;
/// The maximum that a node's distance adds to its timeout.
const EXTENSION_MAX: Duration = Duration::from_secs(5);

/// A node without any heartbeat counts as last seen this long ago: neither ready nor disconnected.
const INITIAL_SILENCE: Duration = Duration::from_millis(2100);

/// A gap this long between polls means that this manager was stalled, which alone explains the
/// missing heartbeats.
const STALL_THRESHOLD: Duration = Duration::from_secs(3);

/// The heartbeats and probe results of all nodes. Times are [`Duration`]s since a moment an hour
/// before the daemon's start.
#[derive(Debug, Default)]
pub struct Liveness {
    heard: BTreeMap<NodeId, Duration>,
    /// The round-trip time of each far node's heartbeats, beyond that of a LAN.
    distances: BTreeMap<NodeId, Duration>,
    /// When each node's data path last answered a probe.
    reached: BTreeMap<NodeId, Duration>,
    /// For each reporting node, the peers that do not answer it.
    missed: Missed,
    /// For each reporting node, the peers that answer only encrypted probes.
    encrypted_only: Missed,
    /// For each reporting node, those of its `missed` peers that do answer clear probes.
    clear_only: Missed,
    /// Since when each node has been unreachable for most other nodes.
    cut: BTreeMap<NodeId, Duration>,
    /// Since when most nodes have been unreachable, if they are.
    dead: Option<Duration>,
    pulse: Option<Duration>,
    /// When the timers were last reset. Silence before that time does not count.
    since: Option<Duration>,
}

impl Liveness {
    /// Advances time, and must be called at least twice a second. After a gap (a paused machine or
    /// a stopped process) all timers are reset, because the silence was this manager's own.
    pub fn pulse(&mut self, now: Duration) {
        let before = self.pulse.replace(now);
        if before.is_some_and(|before| now.saturating_sub(before) > STALL_THRESHOLD) {
            self.since = Some(now);
            self.cut.clear();
            let at = now.saturating_sub(INITIAL_SILENCE);
            for heard in self.heard.values_mut().chain(self.reached.values_mut()) {
                *heard = (*heard).max(at);
            }
        }
    }

    /// Whether the timers were reset a moment ago. A new leader receives most heartbeats through
    /// other managers, and only from the time it is elected.
    pub fn listening(&self, now: Duration) -> bool {
        self.since.is_some_and(|at| now.saturating_sub(at) < SILENT_AFTER)
    }

    /// Records a heartbeat that this or another manager received.
    pub fn heard(&mut self, node: NodeId, now: Duration) {
        self.pulse(now);
        let at = self.heard.entry(node).or_default();
        *at = (*at).max(now);
    }

    /// Records the round-trip time of a node's heartbeats to this manager, beyond that of a LAN.
    pub fn set_distance(&mut self, node: NodeId, distance: Duration) {
        if distance.is_zero() {
            self.distances.remove(&node);
        } else {
            self.distances.insert(node, distance);
        }
    }

    /// The value last passed to [`Self::set_distance`].
    #[must_use]
    pub fn distance(&self, node: &NodeId) -> Duration {
        self.distances.get(node).copied().unwrap_or_default()
    }

    /// How much longer than on a LAN a node's daemon may be silent.
    fn extension(&self, node: &NodeId) -> Duration {
        self.distance(node).saturating_mul(DISTANCES).min(EXTENSION_MAX)
    }

    /// Records that a node answered a data-path probe, according to a recent report.
    pub fn reached(&mut self, node: NodeId, now: Duration) {
        let at = self.reached.entry(node).or_default();
        *at = (*at).max(now);
    }

    /// Records which peers do not answer node `by`, and which answer only encrypted probes. Returns
    /// whether the report changed.
    pub fn misses(
        &mut self,
        by: NodeId,
        peers: BTreeSet<NodeId>,
        encrypted_only: BTreeSet<NodeId>,
    ) -> bool {
        // `|` does not short-circuit, so both sets are recorded.
        record_report(&mut self.missed, by, peers)
            | record_report(&mut self.encrypted_only, by, encrypted_only)
    }

    /// The two sets given to [`Self::misses`], for each node with a heartbeat within the last
    /// `window`.
    pub fn missed(&self, now: Duration, window: Duration) -> (PeerReports, PeerReports) {
        let recent = self.recent(now, window);
        let by = |missed: &Missed| {
            let said = |node: &NodeId| Some((*node, missed.get(node)?.iter().copied().collect()));
            recent.iter().filter_map(said).collect()
        };
        (by(&self.missed), by(&self.encrypted_only))
    }

    /// Nodes reached within the last `window`.
    pub fn recently_reached(&self, now: Duration, window: Duration) -> Vec<NodeId> {
        recent(&self.reached, now, window)
    }

    /// The nodes without a heartbeat for two seconds, or longer if they are far. Other nodes are
    /// preferred for new tasks, and these nodes' acknowledgements are not waited for unless this
    /// manager is [listening](Self::listening).
    pub fn silent(&self, store: &Store, now: Duration) -> BTreeSet<NodeId> {
        let is_silent = |node: &NodeId| {
            let limit = SILENT_AFTER + self.extension(node);
            self.heard.get(node).is_none_or(|at| now.saturating_sub(*at) > limit)
        };
        store.nodes.keys().copied().filter(is_silent).collect()
    }

    /// The nodes with a heartbeat within the last `window`. A manager forwards these to the leader.
    pub fn recent(&self, now: Duration, window: Duration) -> Vec<NodeId> {
        recent(&self.heard, now, window)
    }

    /// Resets all timers, because this manager has become the leader.
    pub fn lead(&mut self, store: &Store, now: Duration) {
        self.since = Some(now);
        self.cut.clear();
        let at = now.saturating_sub(INITIAL_SILENCE);
        for node in store.nodes.keys() {
            for seen in [&mut self.heard, &mut self.reached] {
                let entry = seen.entry(*node).or_default();
                *entry = (*entry).max(at);
            }
        }
    }

    /// Records which of a node's unreachable peers do answer clear probes. That changes no verdict,
    /// only the port that the verdict's message names.
    pub fn reaches_clear_only(&mut self, by: NodeId, peers: BTreeSet<NodeId>) {
        record_report(&mut self.clear_only, by, peers);
    }

    /// What these nodes reported to [`Self::reaches_clear_only`].
    #[must_use]
    pub fn clear_only(&self, reporters: &[NodeId]) -> Vec<(NodeId, Vec<NodeId>)> {
        let of = |by: &NodeId| Some((*by, self.clear_only.get(by)?.iter().copied().collect()));
        reporters.iter().filter_map(of).collect()
    }

    /// Which ports of a node are silent, according to most of the nodes that cannot reach it.
    /// Outbound-only nodes have no clear paths, so they cannot tell.
    fn silent_ports(&self, store: &Store, node: &NodeId, paths: &Paths) -> SilentPorts {
        let has_clear = |by: &NodeId| !store.nodes.get(by).is_some_and(|it| it.is_outbound_only());
        let count = |reports: &Missed| {
            reports.iter().filter(|(by, peers)| has_clear(by) && peers.contains(node)).count()
        };
        if paths.encrypted_only.contains(node) {
            SilentPorts::Clear
        } else if 2 * count(&self.clear_only) > count(&self.missed) {
            SilentPorts::Encrypted
        } else {
            SilentPorts::Both
        }
    }

    /// The verdicts that differ from the store's.
    pub fn verdicts(&mut self, store: &Store, now: Duration, now_ms: u64) -> Vec<NodeReport> {
        self.pulse(now);
        self.heard.retain(|node, _| store.nodes.contains_key(node));
        self.distances.retain(|node, _| store.nodes.contains_key(node));
        self.reached.retain(|node, _| store.nodes.contains_key(node));
        self.missed.retain(|node, _| store.nodes.contains_key(node));
        self.encrypted_only.retain(|node, _| store.nodes.contains_key(node));
        self.clear_only.retain(|node, _| store.nodes.contains_key(node));
        let paths = self.evaluate_paths(store, now);
        let lost_after = store.cluster.as_ref().map(|cluster| cluster.spec.reschedule_after_secs);
        let lost_after = lost_after.map_or(LOST_AFTER, Duration::from_secs);
        let listening = self.listening(now);
        let unheard = now.saturating_sub(INITIAL_SILENCE);
        let mut reports = Vec::new();
        for (id, node) in store.nodes.iter() {
            let heard = *self.heard.entry(*id).or_insert(unheard);
            let reached = *self.reached.entry(*id).or_insert(unheard);
            let seen = Seen {
                silent: now.saturating_sub(heard),
                away: now.saturating_sub(heard.max(self.since.unwrap_or_default())),
                timeout: DAEMON_TIMEOUT + self.extension(id),
                unreached: now.saturating_sub(reached),
                missed: self.cut.get(id).map(|since| now.saturating_sub(*since)),
                undecided: listening || paths.is_inconclusive_for(id),
                among_most: paths.dead.contains(id),
            };
            let Some(verdict) = seen.evaluate(&node.status, lost_after) else { continue };
            let ports = || self.silent_ports(store, id, &paths);
            let mut status = verdict.status(store, node, ports, now_ms).at(store.level);
            // A new leader cannot tell which ports are silent until the nodes have reported.
            let still_cut = [status.silent, node.status.silent] == [Silent::DataPath; 2];
            if still_cut && seen.missed.is_none() {
                status.message.clone_from(&node.status.message);
            }
            if status != node.status {
                reports.push(NodeReport { id: *id, status: Some(status), description: None });
            }
        }
        reports
    }

    /// The `encrypted_only` reports of nodes that get clear answers from at least one of the peers
    /// in `heard`. A node that gets none most likely has a firewall that drops its own outgoing
    /// packets.
    fn credible_encrypted_only(&self, heard: &BTreeSet<NodeId>) -> Missed {
        let answered = |by: &NodeId, encrypted_only: &BTreeSet<NodeId>| {
            let missed = self.missed.get(by);
            let is_missed = |peer| missed.is_some_and(|missed| missed.contains(peer));
            heard
                .iter()
                .any(|peer| peer != by && !encrypted_only.contains(peer) && !is_missed(peer))
        };
        let told = self.encrypted_only.iter().filter(|(by, peers)| answered(by, peers));
        told.map(|(by, peers)| (*by, peers.clone())).collect()
    }

    /// Adds the clear paths to the `encrypted` verdict: once by all reports, and once by the
    /// credible ones. Outbound-only nodes have no clear paths: they neither vote nor are voted on.
    fn evaluate_with_clear(
        &self,
        store: &Store,
        heard: &BTreeSet<NodeId>,
        encrypted: &reach::Verdict,
    ) -> (reach::Verdict, reach::Verdict) {
        let has_clear =
            |node: &NodeId| !store.nodes.get(node).is_some_and(|it| it.is_outbound_only());
        let voters: BTreeSet<_> = heard.iter().copied().filter(has_clear).collect();
        let with = |more: &Missed| {
            let mut missed = joined(&self.missed, more);
            missed.values_mut().for_each(|peers| peers.retain(has_clear));
            let mut verdict = reach::evaluate(&voters, &missed);
            verdict.missed.extend(&encrypted.missed);
            verdict.most |= encrypted.most;
            verdict
        };
        (with(&self.encrypted_only), with(&self.credible_encrypted_only(&voters)))
    }

    /// Records which nodes are unreachable for most others, and since when.
    fn evaluate_paths(&mut self, store: &Store, now: Duration) -> Paths {
        let heard: BTreeSet<_> = self.recent(now, SILENT_AFTER).into_iter().collect();
        let encrypted = reach::evaluate(&heard, &self.missed);
        let (all, blamed) = match !self.encrypted_only.is_empty() && clear_networks_are_used(store)
        {
            true => self.evaluate_with_clear(store, &heard, &encrypted),
            false => (encrypted.clone(), encrypted.clone()),
        };
        let mut paths = Paths {
            most_dead: encrypted.most,
            most_encrypted_only: all.most,
            dead: BTreeSet::new(),
            encrypted_only: &all.missed - &encrypted.missed,
        };
        if all.most {
            let since = *self.dead.get_or_insert(now);
            if now.saturating_sub(since) >= DATA_PATH_TIMEOUT {
                paths.dead.clone_from(&all.missed);
            }
        } else {
            self.dead = None;
        }
        if encrypted.most {
            if !paths.dead.is_empty() {
                self.cut.clear();
            }
            return paths;
        }
        // Even if clear packets are dropped almost everywhere, a node that answers no probes at all
        // is cut off.
        let missed = if all.most { encrypted.missed } else { blamed.missed };
        self.cut.retain(|node, _| missed.contains(node));
        for node in missed {
            // Peers learn of a joining node, and probe it, before it is up.
            let state = store.nodes.get(&node).map(|node| node.status.state);
            let joining = state == Some(NodeState::Unknown) && !heard.contains(&node);
            let since = self.cut.entry(node).or_insert(now);
            *since = if joining { now } else { *since };
        }
        paths
    }
}

/// Lists of peers, by reporting node.
type PeerReports = Vec<(NodeId, Vec<NodeId>)>;

/// Stores a node's report. Returns whether the report changed.
fn record_report(missed: &mut Missed, by: NodeId, peers: BTreeSet<NodeId>) -> bool {
    if peers.is_empty() {
        return missed.remove(&by).is_some();
    }
    let before = missed.get(&by) == Some(&peers);
    missed.insert(by, peers);
    !before
}

fn joined(a: &Missed, b: &Missed) -> Missed {
    let mut all = a.clone();
    for (by, peers) in b {
        all.entry(*by).or_default().extend(peers);
    }
    all
}

/// Whether any task is on a clear network. The task's node does not matter. Otherwise a cut-off
/// node would count as healthy once its tasks had moved, and would receive new tasks.
fn clear_networks_are_used(store: &Store) -> bool {
    let mut clear = store.networks.values().filter(|network| !network.spec.encrypted);
    clear.any(|network| network.leases.values().any(|by| matches!(by, Holder::Endpoint(..))))
}

/// The conclusions from all probe reports.
#[derive(Debug)]
struct Paths {
    /// Most nodes are unreachable.
    most_dead: bool,
    /// Most nodes are unreachable if clear probes count too.
    most_encrypted_only: bool,
    /// The unreachable nodes, once most nodes have been unreachable for long enough to report it.
    dead: BTreeSet<NodeId>,
    /// The nodes that are unreachable only for clear packets.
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

/// The observations about one node.
#[derive(Debug, Clone, Copy)]
struct Seen {
    /// The time since the daemon's last heartbeat.
    silent: Duration,
    /// Like `silent`, but counted from the last reset of the timers at the earliest.
    away: Duration,
    /// How long the daemon may be away.
    timeout: Duration,
    /// The time since the node's data path last answered a probe.
    unreached: Duration,
    /// For how long the node has been unreachable for most other nodes.
    missed: Option<Duration>,
    /// The absence of complaints proves nothing: too few nodes have reported, or most paths are
    /// dead.
    undecided: bool,
    /// Most nodes are unreachable, and this node is one of them.
    among_most: bool,
}

/// The failure detector's conclusion about a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Verdict {
    state: NodeState,
    lost: bool,
    silent: Silent,
    /// For how long the node has been silent.
    lasts: Duration,
    among_most: bool,
}

impl Seen {
    /// The verdict for a node whose stored status is `before`. `None` if there is no verdict yet.
    fn evaluate(self, before: &NodeStatus, lost_after: Duration) -> Option<Verdict> {
        let Self { silent, away, timeout, unreached, missed, undecided, among_most } = self;
        let joins = before.state == NodeState::Unknown;
        // Late heartbeats from a node that has left must not make it ready again.
        if before.has_left() || joins && silent >= HEARTBEAT * 2 && silent < JOIN_TIMEOUT {
            return None;
        }
        // Between healthy and timed out, the node keeps its status: one late heartbeat changes
        // nothing.
        let heard = silent < HEARTBEAT * 2;
        let was_silent = matches!(before.silent, Silent::Daemon | Silent::Both);
        let was_missed = matches!(before.silent, Silent::DataPath | Silent::Both);
        let cut = missed.is_some_and(|lasts| lasts >= DATA_PATH_TIMEOUT);
        let daemon = !heard && (away >= timeout || was_silent || cut);
        let path = match missed {
            Some(_) if cut => true,
            Some(_) if joins && !daemon => return None,
            Some(_) if was_missed => true,
            // The node crashed. Reports that its data path answered date from before the crash.
            Some(_) if daemon && !was_silent => true,
            None if undecided && was_missed => true,
            _ => daemon && unreached >= DAEMON_TIMEOUT,
        };
        let silent_at_all = silent.min(unreached);
        let said = match (daemon, path) {
            (false, false) if heard => {
                let (state, lost, silent) = (NodeState::Ready, false, Silent::Nothing);
                return Some(Verdict { state, lost, silent, lasts: Duration::ZERO, among_most });
            }
            (false, false) => return None,
            (true, false) => Silent::Daemon,
            (false, true) => Silent::DataPath,
            (true, true) => Silent::Both,
        };
        let lasts = if daemon { silent } else { missed.unwrap_or_default() };
        let long = silent_at_all >= lost_after || missed.is_some_and(|lasts| lasts >= lost_after);
        // A lost node with a silent daemon is given up, and even its tasks that write files are
        // replaced. A node that was only cut off still runs its tasks, so its daemon gets the full
        // time too.
        let lost = match daemon {
            true => {
                before.lost && before.silent != Silent::DataPath || long && silent >= lost_after
            }
            false => before.lost || long,
        };
        let state = if lost { NodeState::Down } else { NodeState::Disconnected };
        Some(Verdict { state, lost, silent: said, lasts, among_most: false })
    }
}

impl Verdict {
    /// Converts the verdict to a status with a message. An existing `since_ms` is kept while the
    /// node stays unreachable.
    fn status(
        self,
        store: &Store,
        node: &Node,
        ports: impl FnOnce() -> SilentPorts,
        now_ms: u64,
    ) -> NodeStatus {
        let Self { state, lost, silent, lasts, among_most } = self;
        let clear = store.cluster.as_ref().map_or(4789, |cluster| cluster.spec.data_path_port);
        let encrypted = node.description.esp_port.unwrap_or(NodeRecord::ESP_PORT);
        // Counting takes a walk over all reports, and few messages name a port.
        let which =
            if among_most || silent == Silent::DataPath { ports() } else { SilentPorts::Both };
        let ports = match which {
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
            // An outbound-only node accepts no connections, so its ports are not the cause.
            Silent::Nothing if among_most && outbound_only => {
                "most nodes get no answer to encrypted probes of this outbound-only node, and no \
                 answer from one another either: nothing is moved"
                    .to_owned()
            }
            Silent::DataPath if outbound_only => {
                let why: &str = match &node.description.unsealed {
                    Some(why) => &format!("it cannot encrypt packets: {why}"),
                    None => "check that it can send UDP to the other nodes",
                };
                format!(
                    "most nodes get no answer to encrypted probes of this outbound-only node: {why}"
                )
            }
            Silent::Nothing if among_most => format!(
                "most nodes get no answer from {ports}, and no answer from one another either: \
                 nothing is moved. Does a firewall drop such packets?"
            ),
            Silent::Nothing => String::new(),
            Silent::Daemon => "its daemon sends no heartbeats; its data path answers".to_owned(),
            Silent::DataPath => {
                let why = match &node.description.unsealed {
                    _ if node.description.copied => "two machines run as this node",
                    _ if store.running_rival(node).is_some() => "another node has the same address",
                    _ if which == SilentPorts::Clear => "a firewall may drop its packets",
                    Some(why) => &format!("it cannot encrypt packets: {why}"),
                    None if which == SilentPorts::Encrypted => "a firewall may drop its packets",
                    None => "a firewall may drop them, or its address has changed",
                };
                format!("most nodes get no answer from {ports}: {why}")
            }
            Silent::Both => "neither its daemon nor its data path answers".to_owned(),
        };
        let lasts_ms = u64::try_from(lasts.as_millis()).unwrap_or(u64::MAX);
        let since_ms = match silent {
            Silent::Nothing => None,
            _ => node.status.since_ms.or(Some(now_ms.saturating_sub(lasts_ms))),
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
