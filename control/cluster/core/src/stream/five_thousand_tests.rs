//! Simulates a manager with the sessions of 5,000 nodes, and counts what each write costs them.

use std::{collections::BTreeMap, net::Ipv4Addr};

use mesh_types::{
    NodeId, TaskId,
    task::{TaskState, TaskStatus},
};

use super::{NodeTasks, SessionId, Sessions};
use crate::{
    command::{Command, NewNode, NodeReport, Proposal},
    fixtures::{Bench, network, network_id, node_id, service, service_id},
    leader::{LeaderMemory, decide},
    level::Level,
    model::{NodeState, NodeStatus, Role},
    store::Store,
};

const NODES: usize = 5000;
const SERVICES: usize = 1000;
const REPLICAS: usize = 30;
const SERVICES_PER_NETWORK: usize = 5;
/// So many services are created between two rounds of the leader.
const AT_ONCE: usize = 25;

#[derive(Default)]
struct Manager {
    store: Store,
    memory: LeaderMemory,
    sessions: Sessions,
    ids: u128,
    /// The tasks that the sessions have delivered.
    delivered: BTreeMap<TaskId, NodeId>,
    /// Those of them that have not been reported as running.
    starting: Vec<TaskId>,
    /// How many sessions each write has woken.
    woken: Vec<usize>,
}

impl Manager {
    /// A cluster without services, whose nodes have all its records.
    fn new() -> Self {
        let mut manager = Self { store: Bench::with_nodes(1).store, ..Self::default() };
        for number in 2..=NODES as u32 {
            let address = Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 0).to_bits() + number);
            let mut node =
                NewNode::example(node_id(number.into()), Role::Worker, (address, 2377).into());
            node.description.hostname = format!("n{number}");
            node.description.level = Level::OWN;
            manager.apply(Command::AddNode(Box::new(node)));
        }

        let nodes = Vec::from_iter(manager.store.nodes.keys().copied());
        let ready = |id: &NodeId| {
            let status = NodeStatus { state: NodeState::Ready, ..NodeStatus::default() };
            NodeReport { id: *id, status: Some(status), description: None }
        };
        manager.apply(Command::ReportNodes(nodes.iter().map(ready).collect()));
        for number in 1..=SERVICES / SERVICES_PER_NETWORK {
            manager.apply(create_network(number));
        }

        manager.sessions.advance(&manager.store);
        for node in nodes {
            let held = NodeTasks::new(node).scopes(&manager.store);
            let id = manager.sessions.open(node, manager.store.revision, held);
            manager.serve(id);
        }
        manager
    }

    fn apply(&mut self, command: Command) {
        let revision = self.store.revision.next().unwrap();
        self.store.apply(revision, &Proposal { now_ms: 1_000_000, command }).unwrap();
    }

    /// Applies a command, serves the sessions that it wakes, and returns their number.
    fn write(&mut self, command: Command) -> usize {
        self.apply(command);
        let woken = self.sessions.advance(&self.store);
        for id in &woken {
            self.serve(*id);
        }

        self.woken.push(woken.len());
        woken.len()
    }

    fn serve(&mut self, id: SessionId) {
        let update = self.sessions.next_update(id, &self.store).unwrap();
        if update.is_awaited {
            self.sessions.acknowledge(id.node, update.delta.to);
        }

        for task in update.tasks.into_iter().flat_map(|tasks| tasks.assigned) {
            if self.delivered.insert(task.id, id.node).is_none() {
                self.starting.push(task.id);
            }
        }
    }

    /// Runs the leader until all tasks run.
    fn settle(&mut self) {
        for _ in 0..20 {
            self.memory.acked = self.sessions.applied().collect();
            let ids = &mut self.ids;
            let mut fresh = || {
                *ids += 1;
                *ids
            };
            let mut commands =
                decide(&self.store, &mut self.memory, 1_000_000, &mut fresh).commands;

            let starting = std::mem::take(&mut self.starting);
            if !starting.is_empty() {
                commands.push(self.report(&starting, TaskState::Running));
            }
            if commands.is_empty() {
                return;
            }

            for command in commands {
                self.write(command);
            }
        }
        panic!("the leader does not converge");
    }

    fn report(&self, tasks: &[TaskId], state: TaskState) -> Command {
        let status = TaskStatus { state, ..TaskStatus::default() };
        let report = |task: &TaskId| (self.delivered[task], vec![(*task, status.clone())]);
        Command::ReportManyTasks(tasks.iter().map(report).collect())
    }
}

fn create_network(number: usize) -> Command {
    let spec = network(&format!("n{number}"), None);
    Command::CreateNetwork { id: network_id(number as u128), spec }
}

#[test]
fn tasks_spread_evenly_and_a_write_wakes_only_the_nodes_that_it_concerns() {
    const TASKS: usize = SERVICES * REPLICAS;
    let mut manager = Manager::new();

    for number in 0..SERVICES {
        let network = network_id((1 + number / SERVICES_PER_NETWORK) as u128);
        let spec = Box::new(service(&format!("s{number}"), REPLICAS as u64, &[network]));
        manager.write(Command::CreateService { id: service_id(number as u128), spec });
        if (number + 1).is_multiple_of(AT_ONCE) {
            manager.settle();
        }
    }

    let mut loads = BTreeMap::<NodeId, usize>::new();
    for (task, node) in &manager.delivered {
        assert_eq!(manager.store.tasks[task].status.state, TaskState::Running);
        *loads.entry(*node).or_default() += 1;
    }
    assert_eq!(loads.len(), NODES);
    assert!(loads.values().all(|load| *load == TASKS / NODES));

    let writes = manager.woken.len();
    let woken: usize = manager.woken.iter().sum();
    println!("{TASKS} tasks: {writes} writes, which wake {} sessions each", woken / writes);
    assert!(woken <= 4 * TASKS, "{woken} wake-ups");

    let task = *manager.delivered.keys().next().unwrap();
    let woken = manager.write(manager.report(&[task], TaskState::Failed));
    println!("a failed task wakes {woken} sessions");
    assert_eq!(woken, SERVICES_PER_NETWORK * REPLICAS);

    // The nodes that were left asleep must not hold up a drain.
    let revision = manager.store.revision;
    let current = manager.sessions.applied().filter(|(_, applied)| *applied == revision);
    assert_eq!(current.count(), NODES);

    assert_eq!(manager.write(create_network(SERVICES)), NODES);
}
