//! Tests the failure detector with nodes whose heartbeats or probe answers stop and resume.

use mesh_types::{
    NetworkId, ServiceId, TaskId,
    nat::Nat,
    spec::{NetworkAttachment, NetworkSpec, ServiceSpec},
    task::TaskState,
};

use super::*;
use crate::{
    command::{Command, InitCluster, NewNode, Proposal, TaskChange},
    fixtures,
    level::Level,
    model::{NodeDescription, Role},
};

const NODE: NodeId = NodeId::from_bits(7);
const OTHERS: [NodeId; 2] = [NodeId::from_bits(8), NodeId::from_bits(9)];

fn at(secs: u64) -> Duration {
    Duration::from_secs(3600 + secs)
}

fn new_node(id: NodeId, role: Role) -> NewNode {
    let address = [192, 0, 2, u8::try_from(id.bits()).unwrap()];
    let description = NodeDescription { level: Level::OWN, ..NodeDescription::default() };
    NewNode { description, ..NewNode::example(id, role, (address, 2377).into()) }
}

fn store() -> Store {
    let init = InitCluster::example(new_node(NODE, Role::Manager));
    let mut store = Store::default();
    apply(&mut store, Command::RaiseLevel(Level::OWN));
    apply(&mut store, Command::Init(Box::new(init)));
    store
}

fn apply(store: &mut Store, command: Command) {
    let revision = store.revision.next().unwrap();
    store.apply(revision, &Proposal { now_ms: 0, command }).unwrap();
}

type State = (NodeId, NodeState, Silent);

/// Polls twice a second, as the daemon does, while the nodes in `live` send heartbeats. Returns
/// the changes of status.
fn watch(
    liveness: &mut Liveness,
    store: &mut Store,
    live: &[NodeId],
    secs: std::ops::Range<u64>,
) -> Vec<State> {
    let mut changes = Vec::new();
    for half in secs.start * 2..secs.end * 2 {
        let now = at(0) + Duration::from_millis(500 * half);
        live.iter().for_each(|node| liveness.record_heartbeat(*node, now));
        let reports = liveness.verdicts(store, now, 500 * half);
        let statuses = reports.iter().filter_map(|r| Some((r.id, r.status.as_ref()?)));
        changes.extend(statuses.map(|(node, status)| (node, status.state, status.silent)));
        apply(store, Command::ReportNodes(reports));
    }
    changes
}

const READY: State = (NODE, NodeState::Ready, Silent::Nothing);

#[test]
fn a_silent_node_is_disconnected_then_down() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    liveness.reached(NODE, at(1));
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 0..2), [READY]);
    let both = |state| (NODE, state, Silent::Both);
    assert_eq!(
        watch(&mut liveness, &mut store, &[], 2..16),
        [both(NodeState::Disconnected)],
        "the last heartbeat was at 1.5 s"
    );
    let status = store.nodes[&NODE].status.clone();
    assert!((1_000..=2_000).contains(&status.since_ms.unwrap()), "{status:?}");
    assert_eq!(watch(&mut liveness, &mut store, &[], 16..30), [both(NodeState::Down)]);
    assert!(store.nodes[&NODE].status.lost);
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 30..32), [READY]);
    let ready = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
    assert_eq!(store.nodes[&NODE].status, ready);
}

#[test]
fn a_node_whose_daemon_alone_is_silent_is_not_lost() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    watch(&mut liveness, &mut store, &[NODE], 0..2);
    let mut changes = Vec::new();
    for second in 2..40 {
        liveness.reached(NODE, at(second));
        changes.extend(watch(&mut liveness, &mut store, &[], second..second + 1));
    }
    assert_eq!(changes, [(NODE, NodeState::Disconnected, Silent::Daemon)]);
    let both = |state| (NODE, state, Silent::Both);
    let changes = watch(&mut liveness, &mut store, &[], 40..56);
    assert_eq!(changes, [both(NodeState::Disconnected), both(NodeState::Down)]);
}

#[test]
fn a_leader_that_receives_nothing_judges_nobody() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    let worker = OTHERS[0];
    apply(&mut store, Command::AddNode(new_node(worker, Role::Worker).into()));
    watch(&mut liveness, &mut store, &[NODE, worker], 0..2);
    let mut restarted = Liveness::default();
    let mut run = |live: &[NodeId], seconds: std::ops::Range<u64>| -> Vec<State> {
        let second = |second| {
            restarted.wait_for_heartbeats(&store, at(second));
            watch(&mut restarted, &mut store, live, second..second + 1)
        };
        seconds.flat_map(second).collect()
    };
    assert_eq!(run(&[], 2..60), []);
    let both = |state| (worker, state, Silent::Both);
    assert_eq!(run(&[NODE], 60..70), [both(NodeState::Disconnected)]);
    assert_eq!(run(&[NODE], 70..80), [both(NodeState::Down)]);
}

/// A node crashes. Before its heartbeat times out, a delayed report claims that it answered a
/// probe. Its status must still say that both the daemon and the data path are silent.
#[test]
fn a_crashed_node_is_never_reported_as_answering() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    let other = NodeId::from_bits(2);
    apply(&mut store, Command::AddNode(new_node(other, Role::Worker).into()));
    watch(&mut liveness, &mut store, &[NODE, other], 0..2);
    liveness.reached(other, at(3));
    liveness.misses(NODE, [other].into(), BTreeSet::new());
    let changes = watch(&mut liveness, &mut store, &[NODE], 2..8);
    assert_eq!(changes, [(other, NodeState::Disconnected, Silent::Both)]);
}

#[test]
fn a_stalled_manager_disconnects_no_node() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 0..2), [READY]);
    // The manager was paused for half a minute, and checks the nodes before any new heartbeat
    // arrives. The gap is its own fault, so it must not mark the node as disconnected.
    assert_eq!(watch(&mut liveness, &mut store, &[], 32..35), []);
    // If heartbeats are still missing after the manager has resumed, the node must become
    // disconnected.
    let changes = watch(&mut liveness, &mut store, &[], 35..37);
    assert_eq!(changes, [(NODE, NodeState::Disconnected, Silent::Both)]);
}

#[test]
fn a_new_leader_briefly_waits_for_silent_nodes() {
    let (mut liveness, store) = (Liveness::default(), store());
    assert!(!liveness.listening(at(9)));
    liveness.lead(&store, at(10));
    // The new leader has no heartbeat from the node yet, so the node counts as silent and the
    // scheduler avoids it. But `listening` must be true for a short time after the election, so
    // that the leader still waits for the node to acknowledge revisions.
    assert!(liveness.silent(&store, at(11)).contains(&NODE) && liveness.listening(at(11)));
    assert!(!liveness.listening(at(12)));
}

#[test]
fn a_node_that_left_is_not_ready_again() {
    let (mut liveness, mut store) = (Liveness::default(), store());
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 0..1), [READY]);
    let left = NodeReport { id: NODE, status: Some(NodeStatus::left()), description: None };
    apply(&mut store, Command::ReportNodes(vec![left]));
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 1..20), []);
}

fn three_nodes() -> (Store, [NodeId; 3]) {
    let mut store = store();
    for node in OTHERS {
        apply(&mut store, Command::AddNode(Box::new(new_node(node, Role::Worker))));
    }
    (store, [NODE, OTHERS[0], OTHERS[1]])
}

/// A node can send heartbeats while its data path is unreachable, for example if a firewall drops
/// its tunnel packets or its address has changed.
#[test]
fn a_node_that_most_cannot_reach_is_cut_off_despite_heartbeats() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    assert_eq!(watch(&mut liveness, &mut store, &all, 0..2).len(), 3);
    let report_missed = |liveness: &mut Liveness| {
        OTHERS.map(|reporter| liveness.misses(reporter, [NODE].into(), BTreeSet::new()))
            == [true, true]
    };
    assert!(
        report_missed(&mut liveness) && !report_missed(&mut liveness),
        "only the first report is a change"
    );
    let cut_off = |state| (NODE, state, Silent::DataPath);
    let disconnected = [cut_off(NodeState::Disconnected)];
    assert_eq!(watch(&mut liveness, &mut store, &all, 2..8), disconnected);
    let message = &store.nodes[&NODE].status.message;
    assert!(message.contains("UDP ports 4789 and 4500 of 192.0.2.7"), "{message}");
    OTHERS.into_iter().for_each(|reporter| liveness.reaches_clear_only(reporter, [NODE].into()));
    assert_eq!(watch(&mut liveness, &mut store, &all, 8..9), disconnected);
    let message = &store.nodes[&NODE].status.message;
    assert!(message.contains("UDP port 4500 of 192.0.2.7, which encrypted"), "{message}");
    let encryption_error = Some("UDP port 4500 is in use".to_owned());
    let description =
        NodeDescription { encryption_error, ..store.nodes[&NODE].description.clone() };
    let report = NodeReport { id: NODE, status: None, description: Some(description) };
    apply(&mut store, Command::ReportNodes(vec![report]));
    assert_eq!(watch(&mut liveness, &mut store, &all, 9..10), disconnected);
    let message = &store.nodes[&NODE].status.message;
    assert!(message.ends_with("it cannot encrypt packets: UDP port 4500 is in use"), "{message}");

    // A new leader takes over, and has no reports yet that peers cannot reach the node. It must
    // keep the node disconnected all the same.
    let mut liveness = Liveness::default();
    liveness.lead(&store, at(8));
    assert_eq!(watch(&mut liveness, &mut store, &all, 8..10), []);
    report_missed(&mut liveness);
    OTHERS.into_iter().for_each(|reporter| liveness.reaches_clear_only(reporter, [NODE].into()));
    assert_eq!(watch(&mut liveness, &mut store, &all, 10..24), []);
    assert_eq!(watch(&mut liveness, &mut store, &all, 24..27), [cut_off(NodeState::Down)]);
    assert!(store.nodes[&NODE].status.lost && store.nodes[&NODE].is_cut_off());
    for reporter in OTHERS {
        liveness.misses(reporter, BTreeSet::new(), BTreeSet::new());
    }
    assert_eq!(watch(&mut liveness, &mut store, &all, 27..28), [READY]);
}

/// A node's data path is unreachable, and its daemon restarts. The node is then completely silent,
/// but its tasks still run. If the leader presumed it dead and replaced the tasks, two copies of a
/// task could write to the same files.
#[test]
fn a_node_that_is_cut_off_is_not_presumed_dead_while_its_daemon_restarts() {
    // Stop the daemon either just before the leader declares the node lost (at 14 s), or long after
    // (at 40 s).
    for stop in [14, 40] {
        let mut liveness = Liveness::default();
        let (mut store, all) = three_nodes();
        watch(&mut liveness, &mut store, &all, 0..2);
        for reporter in OTHERS {
            liveness.misses(reporter, [NODE].into(), BTreeSet::new());
        }
        watch(&mut liveness, &mut store, &all, 2..stop);
        let both = |state| (NODE, state, Silent::Both);
        let changes = watch(&mut liveness, &mut store, &OTHERS, stop..stop + 10);
        assert_eq!(changes, [both(NodeState::Disconnected)], "stopped at {stop} s");
        let changes = watch(&mut liveness, &mut store, &all, stop + 10..60);
        assert_eq!(changes, [(NODE, NodeState::Down, Silent::DataPath)]);
        // If the daemon does not return, the node is presumed dead after the usual timeout.
        let changes = watch(&mut liveness, &mut store, &OTHERS, 60..74);
        assert_eq!(changes, [both(NodeState::Disconnected)]);
        assert_eq!(watch(&mut liveness, &mut store, &OTHERS, 74..90), [both(NodeState::Down)]);
    }
}

fn others(all: &[NodeId], node: NodeId) -> BTreeSet<NodeId> {
    all.iter().copied().filter(|other| *other != node).collect()
}

/// Creates an unencrypted network with a task on it.
fn use_a_clear_network(store: &mut Store) {
    use_network(store, NetworkSpec { encrypted: false, ..fixtures::network("clear", None) });
}

fn use_network(store: &mut Store, spec: NetworkSpec) {
    let network = NetworkId::from_bits(5);
    apply(store, Command::CreateNetwork { id: network, spec });
    let networks = vec![NetworkAttachment { network, aliases: Vec::new() }];
    let (service, task) = (ServiceId::from_bits(1), TaskId::from_bits(1));
    let spec = Box::new(ServiceSpec { networks, ..fixtures::service("program", 3, &[]) });
    apply(store, Command::CreateService { id: service, spec });
    assert!(!clear_networks_are_used(store), "no task is on it yet");
    let create = TaskChange::Create {
        id: task,
        service,
        slot: Some(1),
        node: None,
        desired: TaskState::Running,
        start_at_ms: None,
        replaces: None,
        spec_version: None,
    };
    apply(store, Command::ChangeTasks(vec![create, TaskChange::Allocate { id: task }]));
}

#[test]
fn a_benchmark_does_not_put_clear_networks_in_use() {
    let (mut store, _) = three_nodes();
    use_network(&mut store, crate::store::bench_network(NetworkId::from_bits(1), false));
    assert!(!clear_networks_are_used(&store));
}

/// A node answers only encrypted probes, for example because a firewall drops VXLAN's UDP port
/// 4789. That matters only if some task is on an unencrypted network.
#[test]
fn a_node_that_drops_clear_probes_is_cut_off_if_clear_networks_are_used() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    watch(&mut liveness, &mut store, &all, 0..2);
    for reporter in OTHERS {
        liveness.misses(reporter, BTreeSet::new(), [NODE].into());
    }
    assert_eq!(watch(&mut liveness, &mut store, &all, 2..8), []);
    use_a_clear_network(&mut store);
    let cut_off = |state| (NODE, state, Silent::DataPath);
    let lost = [cut_off(NodeState::Disconnected), cut_off(NodeState::Down)];
    assert_eq!(watch(&mut liveness, &mut store, &all, 8..30), lost);
    let message = &store.nodes[&NODE].status.message;
    assert!(message.contains("UDP port 4789 of 192.0.2.7, which clear networks"), "{message}");

    // Now unencrypted probes fail between all nodes, so they cannot identify a faulty node. Only
    // `OTHERS[1]`, which fails encrypted probes too, may become disconnected. `NODE` was already
    // lost, and must stay lost.
    for reporter in all {
        let missed =
            if reporter == OTHERS[1] { others(&all, reporter) } else { [OTHERS[1]].into() };
        liveness.misses(reporter, missed, others(&all, reporter));
    }
    let changes = watch(&mut liveness, &mut store, &all, 30..34);
    let cut = (OTHERS[1], NodeState::Disconnected, Silent::DataPath);
    assert!(!changes.contains(&READY) && changes.contains(&cut), "{changes:?}");
    let message = &store.nodes[&OTHERS[0]].status.message;
    assert!(message.contains("UDP port 4789") && message.contains("nothing is moved"), "{message}");
}

/// Two of three hosts drop their own outgoing unencrypted packets, so they report that no peer
/// answers. The third host is healthy and must not be blamed.
#[test]
fn reports_of_a_node_without_clear_answers_are_ignored() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    use_a_clear_network(&mut store);
    watch(&mut liveness, &mut store, &all, 0..2);
    for reporter in OTHERS {
        liveness.misses(reporter, BTreeSet::new(), others(&all, reporter));
    }
    assert_eq!(watch(&mut liveness, &mut store, &all, 2..30), []);
}

#[test]
fn mostly_dead_paths_are_reported_but_move_no_tasks() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    watch(&mut liveness, &mut store, &all, 0..2);
    for reporter in all {
        liveness.misses(reporter, others(&all, reporter), BTreeSet::new());
    }
    let changes = watch(&mut liveness, &mut store, &all, 2..30);
    let ready = all.map(|node| (node, NodeState::Ready, Silent::Nothing));
    assert_eq!(changes, ready);
    assert!(store.nodes.values().all(|node| node.status.message.contains("nothing is moved")));
}

/// Peers probe a joining node before it is up. Those failed probes must not mark it as
/// disconnected.
#[test]
fn a_node_that_joins_is_ready_once_it_answers() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    let new = NodeId::from_bits(5);
    watch(&mut liveness, &mut store, &all, 0..2);
    apply(&mut store, Command::AddNode(Box::new(new_node(new, Role::Worker))));
    for reporter in all {
        liveness.misses(reporter, [new].into(), BTreeSet::new());
    }
    assert_eq!(watch(&mut liveness, &mut store, &all, 2..7), []);
    let four = [&all[..], &[new]].concat();
    assert_eq!(watch(&mut liveness, &mut store, &four, 7..8), []);
    for reporter in all {
        liveness.misses(reporter, BTreeSet::new(), BTreeSet::new());
    }
    let changes = watch(&mut liveness, &mut store, &four, 8..9);
    assert_eq!(changes, [(new, NodeState::Ready, Silent::Nothing)]);
}

#[test]
fn a_far_node_may_be_silent_for_longer_and_a_near_one_may_not() {
    let mut liveness = Liveness::default();
    let (mut store, all) = three_nodes();
    let [far, near] = OTHERS;
    liveness.set_distance(far, Duration::from_millis(300));
    watch(&mut liveness, &mut store, &all, 0..2);
    let disconnected = |node| [(node, NodeState::Disconnected, Silent::Both)];
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 2..6), disconnected(near));
    assert_eq!(liveness.silent(&store, at(6)), [near].into());
    assert_eq!(watch(&mut liveness, &mut store, &[NODE], 6..8), disconnected(far));
}

/// Three ordinary nodes and three outbound-only ones, all ready, with a task on an unencrypted
/// network.
fn with_outbound_only_nodes(liveness: &mut Liveness) -> (Store, Vec<NodeId>) {
    let (mut store, ordinary) = three_nodes();
    use_a_clear_network(&mut store);
    let outbound_only = [20, 21, 22].map(NodeId::from_bits);
    for id in outbound_only {
        let mut node = new_node(id, Role::Worker);
        let private = [192, 168, 1, 5].into();
        node.description.nat = Some(Nat { address: private, vtep: private, outbound_only: true });
        apply(&mut store, Command::AddNode(Box::new(node)));
        assert!(store.nodes[&id].is_outbound_only());
    }
    let all = [ordinary, outbound_only].concat();
    assert_eq!(watch(liveness, &mut store, &all, 0..2).len(), 6);
    (store, all)
}

/// An outbound-only node, such as one behind a home router, can answer only encrypted probes. A
/// peer may mistake it for an ordinary node and send it unencrypted probes. Their failure must not
/// count against the node.
#[test]
fn only_encrypted_probes_count_for_an_outbound_only_node() {
    let mut liveness = Liveness::default();
    let (mut store, all) = with_outbound_only_nodes(&mut liveness);
    let (ordinary, outbound_only) = all.split_at(3);
    for reporter in &all {
        let silent = if outbound_only.contains(reporter) { &all[..] } else { outbound_only };
        liveness.misses(*reporter, BTreeSet::new(), others(silent, *reporter));
    }
    assert_eq!(watch(&mut liveness, &mut store, &all, 2..30), []);
    for reporter in ordinary.iter().chain(&outbound_only[1..]) {
        liveness.misses(*reporter, [outbound_only[0]].into(), BTreeSet::new());
    }
    let changes = watch(&mut liveness, &mut store, &all, 30..35);
    assert_eq!(changes, [(outbound_only[0], NodeState::Disconnected, Silent::DataPath)]);
    let message = &store.nodes[&outbound_only[0]].status.message;
    assert!(message.contains("outbound-only") && !message.contains("firewall"), "{message}");
}

#[test]
fn outbound_only_nodes_do_not_vote_on_which_port_is_silent() {
    let mut liveness = Liveness::default();
    let (mut store, all) = with_outbound_only_nodes(&mut liveness);
    for reporter in &all[1..] {
        liveness.misses(*reporter, [NODE].into(), BTreeSet::new());
    }
    for reporter in OTHERS {
        liveness.reaches_clear_only(reporter, [NODE].into());
    }
    let changes = watch(&mut liveness, &mut store, &all, 2..8);
    assert_eq!(changes, [(NODE, NodeState::Disconnected, Silent::DataPath)]);
    let message = &store.nodes[&NODE].status.message;
    assert!(message.contains("UDP port 4500 of 192.0.2.7, which encrypted"), "{message}");
}

#[test]
fn outbound_only_nodes_do_not_outvote_those_that_miss_a_clear_path() {
    let mut liveness = Liveness::default();
    let (mut store, all) = with_outbound_only_nodes(&mut liveness);
    for reporter in OTHERS {
        liveness.misses(reporter, BTreeSet::new(), [NODE].into());
    }
    let changes = watch(&mut liveness, &mut store, &all, 2..8);
    assert_eq!(changes, [(NODE, NodeState::Disconnected, Silent::DataPath)]);
}

#[test]
fn a_slow_node_is_forwarded_until_its_next_heartbeat_is_late() {
    let mut follower = Liveness::default();
    follower.record_heartbeat(NODE, at(0));
    follower.prolong(NODE, &OTHERS, at(4));
    follower.record_heartbeat(NODE, at(1));

    for second in 1..=6 {
        assert_eq!(follower.recent(at(second), SILENT_AFTER), [NODE]);
        assert_eq!(follower.recently_reached(at(second), SILENT_AFTER), OTHERS);
    }
    assert!(follower.recent(at(7), SILENT_AFTER).is_empty());
}

#[test]
fn a_backlog_of_the_manager_delays_a_verdict_but_does_not_prevent_it() {
    let seconds_until_disconnected = |backlog_ms| {
        let store = fixtures::Bench::with_nodes(1).store;
        let start = Duration::from_secs(3600);
        let mut liveness = Liveness::default();
        liveness.record_heartbeat(fixtures::node_id(1), start);

        (2..20).find(|second| {
            let now = start + Duration::from_secs(*second);
            liveness.record_backlog(Duration::from_millis(backlog_ms), now);
            !liveness.verdicts(&store, now, 0).is_empty()
        })
    };

    assert_eq!([0, 250, 450, 5000].map(seconds_until_disconnected), [3, 3, 5, 8].map(Some));
}
