//! Lists the copies that services have used, and those that a node must keep.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
};

use mesh_types::{NodeId, spec::ServiceMode, task::TaskState};

use crate::{
    model::{Home, HomeKey, LockPurpose, Place, Service, Source, Task, VolumeLock, local_data},
    store::Store,
};

/// For how many slots a prune keeps volumes such as `data-{{.Task.Slot}}` that have no record.
const UNRECORDED_SLOTS: u64 = 100;

/// One node's copy of a volume or host directory.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct VolumeCopy {
    /// The existing services whose tasks start with this copy.
    pub services: BTreeSet<String>,
    /// The existing services whose tasks wait for this copy, and never start without it.
    pub held_services: BTreeSet<String>,
    /// Those of them that have a task now, which runs with it or waits.
    pub active_services: BTreeSet<String>,
    /// Whether it may have more than the files of an image.
    pub has_data: bool,
    /// Whether it is a home, if only of a removed service.
    pub is_home: bool,
    /// Whether it is one of several copies, of which the operator must choose one.
    pub is_undecided: bool,
    /// Whether a task runs with it now.
    pub is_in_use: bool,
    /// When a task last started or stopped with it, in ms since the epoch, or 0 if unknown.
    pub used_ms: u64,
}

/// All recorded copies, under the names that they have on their nodes.
#[must_use]
pub fn copies(store: &Store) -> BTreeMap<(Source, NodeId), VolumeCopy> {
    let mut copies: BTreeMap<_, VolumeCopy> = BTreeMap::new();
    for (key, home) in store.homes.iter() {
        for (node, used_ms) in home.others.iter().chain([(&home.node, &home.used_ms)]) {
            let Some(node) = store.nodes.get(node) else { continue };
            let copy = copies.entry((key.source.on(node), node.id)).or_default();
            copy.is_undecided |= home.is_undecided();
            copy.has_data |= home.has_data();
            copy.used_ms = copy.used_ms.max(*used_ms);

            if node.id == home.node {
                let service = store.services.named(&key.service).filter(|it| it.writes(key));
                copy.services.extend(service.map(|service| service.spec.name.clone()));
                if let Some(service) = service
                    && home.has_data()
                    && store.keeps_with_data(&service.spec)
                {
                    copy.held_services.insert(service.spec.name.clone());
                }
                copy.is_home = true;
                copy.is_in_use |= store.runs_at_home(key, home);
            }
        }
    }

    let is_live =
        |task: &&Task| task.desired <= TaskState::Running && !task.status.state.is_final();
    for task in store.tasks.values().filter(is_live) {
        let Some(hold) = store.hold_of(task) else { continue };
        let Some(node) = store.nodes.get(&hold.node) else { continue };

        if let Some(copy) = copies.get_mut(&(hold.source.on(node), node.id)) {
            copy.held_services.insert(task.service_name.clone());
            copy.active_services.insert(task.service_name.clone());
        }
    }
    copies
}

impl Store {
    /// Whether a task runs with a home's copy now.
    pub(crate) fn runs_at_home(&self, key: &HomeKey, home: &Home) -> bool {
        let Some(service) = self.services.named(&key.service) else { return false };

        self.tasks.at(service.id, Some(Place::Slot(key.slot))).any(|task| {
            task.node == Some(home.node)
                && task.status.state == TaskState::Running
                && task.desired <= TaskState::Running
                && self.home_keys(task).contains(key)
        })
    }
}

/// A service that may have its own copy of a volume on a move's target, although no home says so:
/// a global service, or a reader that the move does not take along.
#[must_use]
pub fn unrecorded_user<'a>(
    store: &'a Store,
    lock: &VolumeLock,
    volume: &str,
) -> Option<&'a Service> {
    let node = store.nodes.get(&lock.node)?;
    let volume = Source::new(volume);
    let is_stale = store.homes.of_source(&volume).any(|(_, home)| home.given_up.contains(&node.id));

    store.services.values().find(|service| {
        let is_global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
        let facts = service.slot_facts(if is_global { None } else { Some(1) });
        let is_volume = |source: Source| source.on(node) == volume;

        let mut specs = service.specs().filter(|spec| node.satisfies(&spec.task.constraints));
        let mut tasks = store.tasks.of(service.id).filter(|task| task.node == Some(node.id));
        let writes =
            is_global && specs.any(|spec| local_data::sources(&spec.task, facts).any(is_volume));
        let reads = tasks.any(|task| {
            task.desired <= TaskState::Running
                && local_data::read_volumes(&task.spec, store.slot_facts(task)).any(is_volume)
        });

        // No task says where a reader at 0 replicas has its files, or a job between its runs.
        let moves_along = lock.readers.contains(&service.id)
            || lock.homes.iter().any(|key| key.service == service.spec.name);
        let may_read = !moves_along
            && node.satisfies(&service.spec.task.constraints)
            && local_data::read_volumes(&service.spec.task, facts).any(is_volume);

        // A reader of a copy that was given up only gains from the current files.
        writes || (reads || may_read) && !is_stale
    })
}

/// Why a prune must keep a volume that no task uses. The strongest reason is the last.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub enum Keep {
    /// This service, or its rollback, names the volume, and this copy has not been given up.
    Service(String),
    /// The operator has not chosen between this copy and another.
    Undecided,
    /// An operation is running, with this [participle](LockPurpose::participle). Even `volume rm`
    /// must keep the volume.
    Locked(&'static str),
}

impl fmt::Display for Keep {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Service(name) => write!(f, "service {name} may need its data"),
            Self::Undecided => {
                f.write_str("it is one of several copies, and `meshctl volume use` has chosen none")
            }
            Self::Locked(participle) => write!(f, "it is being {participle}"),
        }
    }
}

/// The volumes of a node that a prune must keep, by name.
#[must_use]
pub fn kept_volumes(store: &Store, node: NodeId) -> BTreeMap<String, Keep> {
    let Some(node) = store.nodes.get(&node) else { return BTreeMap::new() };
    let mut kept: Vec<(Keep, Source)> = Vec::new();

    let mut homes = BTreeSet::new();
    let mut slots: BTreeMap<&str, BTreeSet<u64>> = BTreeMap::new();
    for (key, home) in store.homes.iter().filter(|(_, home)| home.has_copy_on(node.id)) {
        homes.insert(&key.source);
        slots.entry(&key.service).or_default().insert(key.slot);
        if home.is_undecided() {
            kept.push((Keep::Undecided, key.source.clone()));
        }
    }

    let given_up = store.homes.iter().filter(|(_, home)| home.given_up.contains(&node.id));
    let given_up: BTreeSet<_> = given_up.map(|(key, _)| &key.source).collect();

    for service in store.services.values() {
        let name = &service.spec.name;
        let is_global = matches!(service.spec.mode, ServiceMode::Global | ServiceMode::GlobalJob);
        let recorded = slots.get(name.as_str()).into_iter().flatten().copied().map(Some);

        let last = if local_data::is_per_slot(&service.spec.task) { UNRECORDED_SLOTS } else { 1 };
        let unrecorded = (1..=last).map(|slot| (!is_global).then_some(slot));
        let is_allowed = node.satisfies(&service.spec.task.constraints);

        for slot in recorded.chain(unrecorded) {
            let sources = service.specs().flat_map(|spec| {
                let mounts = spec.task.container.mounts.iter();
                mounts.filter_map(|it| local_data::source(&spec.task, it, service.slot_facts(slot)))
            });

            // A copy without a record may have data too: it is from before the upgrade, or its node
            // has joined again.
            let is_needed = |source: &Source| {
                homes.contains(source) || is_allowed && (is_global || !given_up.contains(source))
            };
            kept.extend(sources.filter(is_needed).map(|it| (Keep::Service(name.clone()), it)));
        }
    }

    for lock in store.volume_locks.values().filter(|lock| lock.covers(node.id)) {
        let reason = Keep::Locked(LockPurpose::participle(lock.purpose));
        kept.extend(lock.sources.iter().map(|source| (reason.clone(), source.clone())));
    }

    kept.sort_unstable();
    let volumes = kept.into_iter().filter(|(_, source)| source.is_volume());
    volumes.map(|(reason, source)| (source.on(node).as_str().to_owned(), reason)).collect()
}
