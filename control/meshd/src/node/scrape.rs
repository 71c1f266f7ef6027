//! Collects the node's current state for the metrics: see [`mesh_metrics`].

use std::{collections::BTreeMap, time::UNIX_EPOCH};

use mesh_agent::AgentHandle;
use mesh_control::{
    model::NodeState,
    store::Store,
    warnings::{self, Kind},
};
use mesh_metrics::{Metric, list};
use mesh_server::{node_api::EngineFacts, usage};
use mesh_types::{path::PathRoute, task::TaskState};

use super::{
    base::clock,
    manager::Manager,
    membership::member::Member,
    network::metrics::collect_backends,
    state::{Node, State},
};
use crate::{
    pki,
    rpc::messages::{CounterValue, PathReport, PathState, PathsRequest},
};

/// The metrics that each scrape collects. They are cleared first, so a metric whose source is gone
/// is absent instead of stale.
const COLLECTED: &[&Metric] = &[
    &list::WARNINGS,
    &list::CLUSTER_WARNINGS,
    &list::OVERLAY_PACKETS,
    &list::OVERLAY_DROPS,
    &list::OVERLAY_EVENTS,
    &list::OVERLAY_REVISION,
    &list::OVERLAY_RECORDS,
    &list::ENCRYPTION_PACKETS,
    &list::ENCRYPTION_BYTES,
    &list::ENCRYPTION_DROPS,
    &list::ENCRYPTION_UP,
    &list::ENCRYPTION_EPOCH,
    &list::ENCRYPTION_KEYS_AGE,
    &list::ENCRYPTION_MTU,
    &list::ENCRYPTION_ROUND_TRIP,
    &list::BPF_PATH,
    &list::BPF_PACKETS,
    &list::RELAY,
    &list::RELAY_PACKETS,
    &list::RELAY_BYTES,
    &list::LB_FLOWS_NEW,
    &list::LB_REBALANCED,
    &list::LB_TABLE_FULL,
    &list::LB_FLOWS,
    &list::LB_FLOWS_MAX,
    &list::BACKEND_CONNECTIONS,
    &list::BACKEND_OUTCOMES,
    &list::BACKEND_HANDSHAKES,
    &list::BACKEND_REQUESTS,
    &list::BACKEND_ANSWERS,
    &list::BACKEND_ERRORS,
    &list::BACKEND_DELAYS,
    &list::BACKEND_EJECTED,
    &list::FLOW_CONNECTIONS,
    &list::FLOW_REFUSED,
    &list::FLOW_DENIED,
    &list::FLOW_AUDITED,
    &list::DNS_UP,
    &list::DNS_QUERIES,
    &list::DNS_ANSWERS,
    &list::DNS_DROPS,
    &list::GOSSIP_MEMBERS,
    &list::GOSSIP_SYNCS,
    &list::PROBE_PEERS,
    &list::RECONCILER_HEALED,
    &list::RAFT_TERM,
    &list::RAFT_LEADER,
    &list::RAFT_QUORUM,
    &list::RAFT_LEADER_NUMBER,
    &list::RAFT_MEMBERS,
    &list::RAFT_INDEX,
    &list::RAFT_LAG,
    &list::RAFT_STORE_BYTES,
    &list::REFUSED,
    &list::TASKS,
    &list::CERTIFICATE_EXPIRY,
    &list::ENGINE_CONTAINERS,
    &list::SWARM_NODE_INFO,
    &list::SWARM_LEADER,
    &list::SWARM_NODES,
    &list::SWARM_TASKS,
    &list::SWARM_SERVICES,
    &list::SWARM_NETWORKS,
];

/// All states that a task can be in.
const TASK_STATES: [TaskState; 14] = [
    TaskState::New,
    TaskState::Pending,
    TaskState::Assigned,
    TaskState::Accepted,
    TaskState::Preparing,
    TaskState::Ready,
    TaskState::Starting,
    TaskState::Running,
    TaskState::Complete,
    TaskState::Shutdown,
    TaskState::Failed,
    TaskState::Rejected,
    TaskState::Remove,
    TaskState::Orphaned,
];

impl Node {
    /// Collects the current values, and returns all metrics as text.
    pub(super) async fn scrape(&self) -> String {
        // Run one scrape at a time, since each begins by clearing the collected values.
        let _scraping = self.scraping.lock().await;
        COLLECTED.iter().for_each(|metric| metric.clear());
        list::BUILD.set(&[self.machine.facts.version.as_str()], 1);
        mesh_metrics::update_process_metrics();
        let (member, manager) = match self.state() {
            State::Active(member) => (Some(member.clone()), member.manager()),
            State::Inactive | State::Pending | State::Error(_) => (None, None),
        };
        let id = member.as_ref().map(|member| member.identity().node.to_string());
        engine(&self.machine.facts, id.as_deref().unwrap_or_default());
        list::SWARM_NODE_MANAGER.set(&[], u64::from(manager.is_some()));
        if let Some(engine) = self.machine.engine.get() {
            collect_tasks(engine.agent());
        }
        if let Some(member) = member {
            collect_member(&member).await;
        }
        if let Some(manager) = manager {
            collect_manager(&manager);
            let bytes = usage::bytes(&self.machine.options.raft_dir()).unwrap_or_default();
            list::RAFT_STORE_BYTES.set(&[], bytes);
        }
        mesh_metrics::text()
    }
}

fn engine(facts: &EngineFacts, id: &str) {
    let EngineFacts { kernel, operating_system, architecture, cpus, memory_bytes, .. } = facts;
    let version = facts.version.as_str();
    let info = [architecture, "", id, "", kernel, operating_system, "linux", "", version];
    list::ENGINE_INFO.clear();
    list::ENGINE_INFO.set(&info, 1);
    list::ENGINE_CPUS.set(&[], *cpus as u64);
    list::ENGINE_MEMORY.set(&[], *memory_bytes);
}

async fn collect_member(member: &Member) {
    let identity = member.identity();
    let (cluster, node) = (identity.cluster.to_string(), identity.node.to_string());
    list::SWARM_NODE_INFO.set(&[&cluster, &node], 1);
    let validity = pki::parse_pem(&identity.cert_pem).and_then(|cert| pki::validity(&cert));
    if let Some(end) = validity.ok().and_then(|(_, end)| end.duration_since(UNIX_EPOCH).ok()) {
        list::CERTIFICATE_EXPIRY.set(&[], end.as_secs());
    }
    member.collect_metrics();
    // A driver that has stopped watches no backends.
    let _ = member.dataplane.read(collect_backends).await;
    member.handler.traffic.collect_metrics().await;
    // A node that is starting has no counters yet.
    for CounterValue { name, value, is_drop } in member.handler.counters().await.unwrap_or_default()
    {
        let (metric, label) = metric_for(&name, is_drop);
        let labels: &[&str] = if metric.labels().is_empty() { &[] } else { &[label] };
        metric.set(labels, value);
    }
    if let Ok(answer) = member.handler.encrypted_paths(PathsRequest::default()).await {
        answer.paths.iter().for_each(collect_path);
    }
}

fn collect_tasks(agent: &AgentHandle) {
    let view = agent.snapshot();
    let (containers, tasks): (Vec<_>, Vec<_>) =
        view.tasks.values().partition(|task| task.assignment.standalone.is_some());
    let states = tally(tasks.iter().map(|task| task.status.state));
    for (state, count) in &states {
        list::TASKS.set(&[state.name()], *count);
    }
    let mut stopped: u64 =
        states.iter().filter(|(state, _)| state.is_final()).map(|(_, count)| count).sum();
    let mut running = states.get(&TaskState::Running).copied().unwrap_or_default();
    let mut paused = 0;
    for container in containers {
        match container.status.state {
            TaskState::Running if agent.executor().is_paused(container.assignment.id) => {
                paused += 1
            }
            TaskState::Running => running += 1,
            _ => stopped += 1,
        }
    }
    for (state, count) in [("running", running), ("paused", paused), ("stopped", stopped)] {
        list::ENGINE_CONTAINERS.set(&[state], count);
    }
}

fn collect_path(path: &PathReport) {
    let peer = &path.number.to_string();
    for (metric, label, value) in [
        (&list::ENCRYPTION_PACKETS, "out", path.tx_packets),
        (&list::ENCRYPTION_PACKETS, "in", path.rx_packets),
        (&list::BPF_PACKETS, "out", path.bpf.tx_packets),
        (&list::BPF_PACKETS, "in", path.bpf.rx_packets),
        (&list::BPF_PATH, path.bpf.state.name(), 1),
        (&list::ENCRYPTION_BYTES, "out", path.tx_bytes),
        (&list::ENCRYPTION_BYTES, "in", path.rx_bytes),
        (&list::ENCRYPTION_DROPS, "replay", path.replay_drops),
        (&list::ENCRYPTION_DROPS, "auth", path.auth_drops),
    ] {
        metric.set(&[peer, label], value);
    }
    list::ENCRYPTION_UP.set(&[peer], u64::from(path.state == PathState::Up));
    for (metric, value) in [
        (&list::ENCRYPTION_EPOCH, path.epoch.map(|epoch| epoch.get())),
        (&list::ENCRYPTION_KEYS_AGE, path.keys_age_secs),
        (&list::ENCRYPTION_MTU, path.mtu.map(|mtu| u64::from(mtu.get()))),
    ] {
        if let Some(value) = value {
            metric.set(&[peer], value);
        }
    }
    match path.route {
        PathRoute::Direct => {}
        PathRoute::Relayed { number, .. } => list::RELAY.set(&[peer], number.get()),
        PathRoute::NoRelay => list::RELAY.set(&[peer], 0),
    }
    if path.forwarded_packets > 0 {
        list::RELAY_PACKETS.set(&[peer], path.forwarded_packets);
        list::RELAY_BYTES.set(&[peer], path.forwarded_bytes);
    }
    if let Some(micros) = path.rtt_us {
        let seconds = std::time::Duration::from_micros(micros).as_secs_f64();
        list::ENCRYPTION_ROUND_TRIP.set_float(&[peer], seconds);
    }
}

impl Member {
    /// Collects the metrics that only a cluster member has, such as those of its warnings, probes
    /// and data plane.
    fn collect_metrics(&self) {
        list::DNS_UP.set(&[], u64::from(self.resolver.status().borrow().is_some()));
        let own = self.warnings.borrow().clone();
        let mtu_advice = self.mtu_discovery.advice.borrow().len();
        let advice = self.dataplane.advice().borrow().len() + mtu_advice;
        let kinds = own.iter().map(|warning| warning.kind.as_str());
        count_warnings(
            &list::WARNINGS,
            kinds.chain(std::iter::repeat_n(Kind::Host.name(), advice)),
        );
        let probes = &self.probes;
        for (state, peers) in [
            ("reached", &probes.reached),
            ("silent", &probes.silent),
            ("withdrawn", &probes.withdrawn),
        ] {
            list::PROBE_PEERS.set(&[state], peers.borrow().len() as u64);
        }
        let (flows, flows_max) = *self.dataplane.flows().borrow();
        list::LB_FLOWS.set(&[], flows);
        list::LB_FLOWS_MAX.set(&[], flows_max);
        list::OVERLAY_REVISION.set(&["kernel"], self.dataplane.applied().borrow().get());
        let records = self.records();
        list::OVERLAY_REVISION.set(&["told"], records.revision.get());
        for (kind, count) in [
            ("nodes", records.nodes.len()),
            ("networks", records.networks.len()),
            ("services", records.services.len()),
            ("endpoints", records.endpoints.len()),
        ] {
            list::OVERLAY_RECORDS.set(&[kind], count as u64);
        }
    }
}

fn collect_manager(manager: &Manager) {
    let leadership = manager.raft.leadership().borrow().clone();
    let leader = leadership.leader.map_or(0, |(number, _)| number.get());
    list::RAFT_TERM.set(&[], leadership.term);
    list::RAFT_LEADER.set(&[], u64::from(leadership.me_leader));
    list::SWARM_LEADER.set(&[], u64::from(leadership.me_leader));
    list::RAFT_QUORUM.set(&[], u64::from(leadership.has_quorum));
    list::RAFT_LEADER_NUMBER.set(&[], leader);
    list::RAFT_MEMBERS.set(&["voter"], leadership.voters.len() as u64);
    list::RAFT_MEMBERS.set(&["learner"], leadership.learners.len() as u64);
    let progress = manager.raft.progress();
    for (label, index) in
        [("last", progress.last), ("applied", progress.applied), ("snapshot", progress.snapshot)]
    {
        list::RAFT_INDEX.set(&[label], index);
    }
    for (number, known) in &progress.others {
        let lag = progress.last.saturating_sub(*known);
        list::RAFT_LAG.set(&[&number.to_string()], lag);
    }
    manager.raft.read(collect_store);
}

/// Counts warnings by kind. Only the kinds that this version knows get a series.
fn count_warnings<'a>(metric: &Metric, kinds: impl Iterator<Item = &'a str>) {
    let kinds: Vec<&str> = kinds.collect();
    for kind in Kind::ALL.iter().map(|kind| kind.name()) {
        metric.set(&[kind], kinds.iter().filter(|found| **found == kind).count() as u64);
    }
}

fn collect_store(store: &Store) {
    let found = warnings::all(store, None, clock::wall_ms());
    count_warnings(&list::CLUSTER_WARNINGS, found.iter().map(|warning| warning.kind.as_str()));
    let states = [NodeState::Unknown, NodeState::Down, NodeState::Ready, NodeState::Disconnected];
    for state in states {
        let count = store.nodes.values().filter(|node| node.status.state == state).count();
        list::SWARM_NODES.set(&[state.name()], count as u64);
    }
    for (state, count) in tally(store.tasks.values().map(|task| task.status.state)) {
        list::SWARM_TASKS.set(&[state.name()], count);
    }
    list::SWARM_SERVICES.set(&[], store.services.len() as u64);
    list::SWARM_NETWORKS.set(&[], store.networks.len() as u64);
}

/// Counts the tasks in each state.
fn tally(states: impl Iterator<Item = TaskState>) -> BTreeMap<TaskState, u64> {
    let mut tally: BTreeMap<_, _> = TASK_STATES.iter().map(|state| (*state, 0)).collect();
    states.for_each(|state| *tally.entry(state).or_default() += 1);
    tally
}

/// Maps one of the node's counters to its metric and label.
fn metric_for(name: &str, is_drop: bool) -> (&'static Metric, &str) {
    match name {
        "to_local" | "to_tunnel" | "from_tunnel" | "mesh_in" | "mesh_out" | "to_host" => {
            (&list::OVERLAY_PACKETS, name)
        }
        "flow_new" => (&list::LB_FLOWS_NEW, name),
        "flow_table_full" => (&list::LB_TABLE_FULL, name),
        "mesh_rebalanced" => (&list::LB_REBALANCED, name),
        "healed" => (&list::RECONCILER_HEALED, name),
        "anti_entropy_calls" => (&list::GOSSIP_SYNCS, "called"),
        "anti_entropy_failures" => (&list::GOSSIP_SYNCS, "failed"),
        "anti_entropy_answers" => (&list::GOSSIP_SYNCS, "answered"),
        "gossip_datagrams_dropped" => (&list::GOSSIP_DATAGRAMS, "rejected"),
        "gossip_members" => (&list::GOSSIP_MEMBERS, name),
        "rpc_connections_refused" => (&list::REFUSED, "connections"),
        "rpc_handshakes_refused" => (&list::REFUSED, "handshakes"),
        "rpc_calls_refused" => (&list::REFUSED, "calls"),
        "join_tokens_refused" => (&list::REFUSED, "join_tokens"),
        "join_tries_limited" => (&list::REFUSED, "join_tries"),
        "dns_queries" => (&list::DNS_QUERIES, name),
        "dns_answered_fast" => (&list::DNS_ANSWERS, "fast"),
        "dns_forwarded" => (&list::DNS_ANSWERS, "forwarded"),
        "dns_answered_from_cache" => (&list::DNS_ANSWERS, "cache"),
        "dns_too_many_forwarded" => (&list::DNS_DROPS, "too_many_forwarded"),
        "dns_rate_limited" => (&list::DNS_DROPS, "rate_limited"),
        _ if is_drop => (&list::OVERLAY_DROPS, name),
        _ => (&list::OVERLAY_EVENTS, name),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_counter_maps_to_a_metric_and_a_label() {
        for (name, is_drop, metric, label) in [
            ("malformed", true, &list::OVERLAY_DROPS, "malformed"),
            ("to_tunnel", false, &list::OVERLAY_PACKETS, "to_tunnel"),
            ("arp_answered", false, &list::OVERLAY_EVENTS, "arp_answered"),
            ("dns_rate_limited", true, &list::DNS_DROPS, "rate_limited"),
        ] {
            let (found, as_label) = metric_for(name, is_drop);
            assert_eq!((found.name(), as_label), (metric.name(), label));
        }
    }

    #[test]
    fn states_without_tasks_are_counted_too() {
        let tally = tally([TaskState::Failed, TaskState::Failed].into_iter());
        assert_eq!(tally[&TaskState::Failed], 2);
        assert_eq!(tally.values().sum::<u64>(), 2);
        assert_eq!(tally.len(), TASK_STATES.len());
    }
}
