//! Simulates managers of several versions that share one log. Managers are upgraded, downgraded and
//! added, and the leader changes. No manager may meet an entry that it cannot read, and all stores
//! must stay equal.

use std::collections::BTreeMap;

use mesh_history::SeededRng;
use mesh_types::{
    NodeNumber, Revision,
    spec::{ConstraintKey, Labels, Platform, ServiceSpec},
};

use super::{Replay, SEEDS, seeds};
use crate::{
    command::{Command, NodeReport, Proposal},
    fixtures::{init, new_node, node_id, service, service_id},
    level::{Level, next},
    model::{NodeDescription, Role},
    store::Store,
};

/// Simulates how release 1 reads a log entry: it drops the fields that it does not know. Returns
/// `None` if the entry has a command or enum value that release 1 cannot decode.
fn as_first_release(mut command: Command) -> Option<Command> {
    let drop_new = |description: &mut NodeDescription| {
        description.level = Level::default();
        description.runtimes.clear();
        description.engine_labels.clear();
        description.held_ports.clear();
        description.unsealed = None;
        description.advice.clear();
        description.ipvs_netns = None;
        description.warnings.clear();
    };
    let knows = |spec: &ServiceSpec| {
        let mut keys = spec.task.constraints.iter().map(|constraint| &constraint.key);
        keys.all(|key| matches!(key, ConstraintKey::Role | ConstraintKey::Label(_)))
    };
    match &mut command {
        Command::RaiseLevel(_) => return None,
        Command::AddNode(new) => drop_new(&mut new.description),
        Command::ReportNodes(all) => {
            all.iter_mut().filter_map(|report| report.description.as_mut()).for_each(drop_new);
        }
        Command::CreateService { spec, .. } if !knows(spec) => return None,
        Command::CreateService { spec, .. } => spec.task.platforms.clear(),
        _ => {}
    }
    Some(command)
}

struct Manager {
    version: Level,
    store: Store,
}

struct Sim {
    rng: SeededRng,
    log: Vec<Command>,
    /// The expected store after each log entry, as the current release computes it. Index 0 is the
    /// empty store.
    truth: Vec<Store>,
    /// The members of raft.
    managers: BTreeMap<u8, Manager>,
    leader: u8,
    /// The feature levels that raft's members reported to the leader.
    reported: BTreeMap<u8, Level>,
    objects: u128,
}

fn apply(store: &mut Store, index: usize, command: Command) {
    let revision = Revision::new(index as u64 + 1).unwrap();
    let _ = store.apply(revision, &Proposal { now_ms: 1, command });
}

impl Sim {
    fn new(seed: u64) -> Self {
        let first = Manager { version: Level::FIRST, store: Store::default() };
        let mut sim = Self {
            rng: SeededRng::new(seed),
            log: Vec::new(),
            truth: vec![Store::default()],
            managers: BTreeMap::from([(1, first)]),
            leader: 1,
            reported: BTreeMap::new(),
            objects: 0,
        };
        sim.append(Command::Init(Box::new(init())));
        sim
    }

    fn append(&mut self, command: Command) {
        let mut store = self.truth[self.log.len()].clone();
        apply(&mut store, self.log.len(), command.clone());
        self.log.push(command);
        self.truth.push(store);
    }

    /// Proposes a command on a manager, whose store may lag.
    fn propose(&mut self, on: u8, command: Command) {
        let Manager { version, store } = &self.managers[&on];
        let written = match *version {
            Level::FIRST => as_first_release(command),
            _ => command.fit(store.level).ok(),
        };
        written.into_iter().for_each(|command| self.append(command));
    }

    fn catch_up(&mut self, number: u8, entries: usize) {
        let Some(Manager { version, store }) = self.managers.get_mut(&number) else { return };
        let from = usize::try_from(store.revision.get()).unwrap();
        for (index, entry) in self.log.iter().enumerate().skip(from).take(entries) {
            let read = match *version {
                Level::FIRST => as_first_release(entry.clone()),
                _ => Some(entry.clone()),
            };
            let read = read.unwrap_or_else(|| panic!("{number} cannot read {entry:?}"));
            apply(store, index, read);
            assert!(store.level <= *version, "{number} is too old for {entry:?}");
            assert_eq!(*store, self.truth[index + 1], "the stores differ after {entry:?}");
        }
    }

    fn any(&mut self) -> u8 {
        let all: Vec<u8> = self.managers.keys().copied().collect();
        self.rng.pick(&all).unwrap()
    }

    fn any_version(&mut self) -> Level {
        Level::from(1 + self.rng.below(Level::OWN.get().into()) as u8)
    }

    fn lead(&mut self, number: u8) {
        self.leader = number;
        self.reported.clear();
        self.catch_up(number, usize::MAX);
    }

    /// Sends a node's description to a random manager.
    fn describe(&mut self, number: u8, version: Level) {
        let to = self.any();
        let description = described(number, version);
        let report = NodeReport { id: node_id(number.into()), status: None, description };
        self.propose(to, Command::ReportNodes(vec![report]));
    }

    fn step(&mut self) {
        let (number, version) = (self.any(), self.any_version());
        match self.rng.below(10) {
            0 | 1 => {
                self.objects += 1;
                let mut spec = service(&format!("s{}", self.objects), 1, &[]);
                let constraint = self.rng.pick(&["node.role==worker", "engine.labels.disk==ssd"]);
                spec.task.constraints.extend(constraint.map(|text| text.parse().unwrap()));
                if self.rng.chance(20) {
                    spec.task.platforms.push(Platform::default());
                }
                let id = service_id(self.objects);
                self.propose(number, Command::CreateService { id, spec: Box::new(spec) });
            }
            2 => self.describe(number, self.managers[&number].version),
            // The manager restarts with another version. That version must support the log's
            // current feature level, because a real daemon refuses a store or a log whose level is
            // above its own.
            3 | 4 if version >= self.truth[self.log.len()].level => {
                self.managers.get_mut(&number).unwrap().version = version;
                self.reported.remove(&number);
            }
            5 => self.join(version),
            6 => self.lead(number),
            7 => {
                let version = self.managers[&number].version;
                self.reported.insert(number, version);
            }
            8 => self.decide(),
            _ => {
                let entries = self.rng.below(5) as usize;
                self.catch_up(number, entries);
            }
        }
    }

    /// Lets the leader raise the cluster's feature level, if it can.
    fn decide(&mut self) {
        self.catch_up(self.leader, usize::MAX);
        let Manager { version, store } = &self.managers[&self.leader];
        let reported = |number| self.reported.get(number).copied().unwrap_or_default();
        let members = self.managers.keys();
        let members =
            members.map(|n| (NodeNumber::new(u64::from(*n)).unwrap(), reported(n))).collect();
        if let Some(level) = next(store, &members).filter(|_| *version > Level::FIRST) {
            self.append(Command::RaiseLevel(level));
        }
    }

    /// Proposes a new manager, and adds it to raft if the leader's store admitted it.
    fn join(&mut self, version: Level) {
        let number = self.managers.len() as u8 + 1;
        if number > 5 {
            return;
        }
        let mut new = new_node(number, Role::Manager);
        new.description = described(number, version).unwrap();
        let by = self.any();
        self.propose(by, Command::AddNode(Box::new(new)));
        self.catch_up(self.leader, usize::MAX);
        if self.managers[&self.leader].store.nodes.contains_key(&node_id(number.into())) {
            self.managers.insert(number, Manager { version, store: Store::default() });
        }
    }

    /// Upgrades all managers. The cluster must then reach `Level::OWN`, and store the nodes'
    /// descriptions with all their fields.
    fn finish(&mut self) {
        let all: Vec<u8> = self.managers.keys().copied().collect();
        self.lead(1);
        for number in &all {
            self.managers.get_mut(number).unwrap().version = Level::OWN;
            self.reported.insert(*number, Level::OWN);
        }
        self.decide();
        for number in &all {
            self.catch_up(*number, usize::MAX);
            assert_eq!(self.managers[number].store.level, Level::OWN);
        }
        for number in all {
            self.describe(number, Level::OWN);
            let known = &self.truth[self.log.len()].nodes[&node_id(number.into())].description;
            assert_eq!(Some(known), described(number, Level::OWN).as_ref());
        }
    }
}

/// The description that a node of this version reports.
fn described(number: u8, version: Level) -> Option<NodeDescription> {
    let old = new_node(number, Role::Manager).description;
    Some(match version {
        Level::FIRST => old,
        _ => NodeDescription {
            level: version,
            runtimes: ["process".to_owned()].into(),
            engine_labels: Labels::from([("disk".to_owned(), "ssd".to_owned())]),
            held_ports: [("22/tcp".to_owned(), "sshd".to_owned())].into(),
            unsealed: Some("a program has its port".to_owned()),
            advice: vec!["a firewall drops it: let it pass".to_owned()],
            ipvs_netns: Some("mesh-lb".to_owned()),
            ..old
        },
    })
}

#[test]
fn managers_of_several_versions_hold_one_store() {
    for seed in seeds(SEEDS) {
        let _replay = Replay(seed);
        let mut sim = Sim::new(seed);
        for _ in 0..80 {
            sim.step();
        }
        sim.finish();
    }
}
