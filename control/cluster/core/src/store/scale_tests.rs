//! The cost of adding a service does not depend on the number of existing services.

use std::time::{Duration, Instant};

use mesh_types::{
    TaskId,
    spec::ServiceSpec,
    task::{TaskState, TaskStatus},
};

use super::Store;
use crate::{
    command::{Command, Proposal},
    fixtures::{Bench, network, node_id, port, service, service_id},
    leader::{LeaderMemory, decide},
    model::ClusterSpec,
    stream::{SessionId, Sessions},
};

const REPLICAS: u64 = 10;

/// A store, and the state that a manager derives from it after each write. The tests do not use
/// [`Bench`] for this, because it copies the whole store for each command.
struct Manager {
    store: Store,
    memory: LeaderMemory,
    sessions: Sessions,
    session: SessionId,
    ids: u128,
}

impl Manager {
    fn apply(&mut self, command: Command) {
        let revision = self.store.revision.next().unwrap();
        self.store.apply(revision, &Proposal { now_ms: 0, command }).unwrap();
        self.sessions.advance(&self.store);
        self.sessions.next_update(self.session, &self.store).unwrap();
    }

    fn settle(&mut self) {
        for _ in 0..8 {
            let ids = &mut self.ids;
            let mut fresh = || {
                *ids += 1;
                *ids
            };
            let commands = decide(&self.store, &mut self.memory, 0, &mut fresh).commands;
            if commands.is_empty() {
                return;
            }
            commands.into_iter().for_each(|command| self.apply(command));
        }
        panic!("the leader does not converge");
    }

    /// Creates a service, and has its tasks scheduled and reported as running.
    fn start(&mut self, number: u128, spec: ServiceSpec) -> Duration {
        let (began, id) = (Instant::now(), service_id(number));
        self.apply(Command::CreateService { id, spec: Box::new(spec) });
        self.settle();
        let tasks: Vec<(TaskId, _)> =
            self.store.tasks.of(id).map(|task| (task.id, task.node.unwrap())).collect();
        for (task, node) in tasks {
            let status = TaskStatus { state: TaskState::Running, ..TaskStatus::default() };
            self.apply(Command::ReportTasks { node, statuses: vec![(task, status)] });
        }
        let revision = self.store.revision;
        self.memory.acked = self.store.nodes.keys().map(|node| (*node, revision)).collect();
        self.settle();
        began.elapsed()
    }
}

/// Starts services that each have a VIP and a port. Returns how long each start took.
fn start_services(count: u16) -> Vec<Duration> {
    let mut bench = Bench::with_ipv6_nodes(10, ClusterSpec::default());
    let app = bench.create_network(1, network("app", None));
    let memory = LeaderMemory::default();
    let mut sessions = Sessions::default();
    let session = sessions.open(node_id(1), bench.store.revision, Default::default());
    let mut manager = Manager { store: bench.store, memory, sessions, session, ids: 0 };
    let start = |number: u16| {
        let mut spec = service(&format!("s{number}"), REPLICAS, &[app]);
        spec.ports = vec![port(10_000 + number)];
        manager.start(number.into(), spec)
    };
    let times = (0..count).map(start).collect();
    assert_eq!(manager.store.tasks.len() as u64, u64::from(count) * REPLICAS);
    times
}

/// Starting a service must not get much slower as the store grows. The test compares the first 50
/// starts with the last 50, and takes the fastest of each group to filter out noise from other
/// processes. `cargo xtask nightly scale` runs it with 10,000 services.
#[test]
fn the_last_service_costs_about_as_much_as_the_first() {
    let count = std::env::var("MESH_SCALE_SERVICES").map_or(200, |count| count.parse().unwrap());
    let times = start_services(count);
    let [first, last] = [0, times.len() - 50].map(|at| *times[at..at + 50].iter().min().unwrap());
    println!("one service with its tasks: {first:?} at first, {last:?} at last");
    assert!(last < first * 4);
}
