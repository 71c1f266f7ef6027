//! Tracks recently changed objects, so that consumers of the store need to examine only those.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    fmt,
};

use mesh_types::{NetworkId, NodeId, Revision, SecretId, ServiceId, TaskId};

use super::Store;

/// How many changes are remembered. A consumer that is further behind must scan everything.
const HISTORY_MAX: usize = 1 << 14;

/// Any object of the store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ObjectId {
    /// A node.
    Node(NodeId),
    /// A network.
    Network(NetworkId),
    /// A service.
    Service(ServiceId),
    /// A task.
    Task(TaskId),
    /// A secret or a config.
    Secret(SecretId),
    /// An attachment.
    Attachment(TaskId),
}

impl fmt::Display for ObjectId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Node(id) => id.fmt(f),
            Self::Network(id) => id.fmt(f),
            Self::Service(id) => id.fmt(f),
            Self::Task(id) | Self::Attachment(id) => id.fmt(f),
            Self::Secret(id) => id.fmt(f),
        }
    }
}

/// The latest changes of a store, oldest first. This history is not replicated: each manager keeps
/// its own.
#[derive(Debug, Clone, Default)]
pub(super) struct Changes {
    /// All changes after this revision are known. `None` if no entry has been applied since the
    /// store was loaded.
    after: Option<Revision>,
    all: VecDeque<Change>,
}

#[derive(Debug, Clone, Copy)]
struct Change {
    revision: Revision,
    /// When the change was proposed, by the proposing manager's clock.
    at_ms: u64,
    object: ObjectId,
    /// The node of a task, unless the task has none or was removed.
    node: Option<NodeId>,
}

/// The change history is not part of the replicated state, so comparisons ignore it.
impl PartialEq for Changes {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Changes {}

impl Store {
    /// Records which objects the log entry that was just applied has written. `before` is the
    /// store's revision before that entry, and `at_ms` is when the entry was proposed.
    pub(super) fn record_changes(&mut self, before: Revision, at_ms: u64) {
        let removed_services = self.removed_services.take_touched();
        let Self {
            nodes, networks, services, tasks, secrets, attachments, changes, revision, ..
        } = self;
        changes.after.get_or_insert(before);

        let touched = (nodes.take_touched().into_iter().map(ObjectId::Node))
            .chain(networks.take_touched().into_iter().map(ObjectId::Network))
            .chain(services.take_touched().into_iter().map(ObjectId::Service))
            .chain(removed_services.into_iter().map(ObjectId::Service))
            .chain(tasks.take_touched().into_iter().map(ObjectId::Task))
            .chain(secrets.take_touched().into_iter().map(ObjectId::Secret))
            .chain(attachments.take_touched().into_iter().map(ObjectId::Attachment));
        let node = |id| if let ObjectId::Task(id) = id { tasks.get(&id)?.node } else { None };
        let change = |object| Change { revision: *revision, at_ms, object, node: node(object) };
        changes.all.extend(touched.map(change));

        let excess = changes.all.len().saturating_sub(HISTORY_MAX);
        let forgotten = changes.all.drain(..excess).next_back();
        changes.after = forgotten.map(|change| change.revision).or(changes.after);
    }

    /// The objects that were created, changed or removed after a revision, possibly with some
    /// unchanged ones. Returns `None` if the revision is too old, in which case anything may have
    /// changed.
    #[must_use]
    pub fn changes(&self, after: Revision) -> Option<BTreeSet<ObjectId>> {
        Some(self.history(after)?.map(|(id, _)| id).collect())
    }

    /// Like [`Self::changes`], but in the order of the log, and with the node of each task that has
    /// one. A reader who wants few of the changes skips the others at almost no cost.
    #[must_use]
    pub fn history(
        &self,
        after: Revision,
    ) -> Option<impl Iterator<Item = (ObjectId, Option<NodeId>)>> {
        Some(self.changes_after(after)?.map(|change| (change.object, change.node)))
    }

    /// Like [`Self::changes`], but with the time at which each object's last change was proposed.
    pub(crate) fn change_times(&self, after: Revision) -> Option<BTreeMap<ObjectId, u64>> {
        let mut times = BTreeMap::new();
        for change in self.changes_after(after)? {
            times.insert(change.object, change.at_ms);
        }
        Some(times)
    }

    fn changes_after(&self, after: Revision) -> Option<impl Iterator<Item = &Change>> {
        if after < self.revision {
            self.changes.after.filter(|known| *known <= after)?;
        }

        let first = self.changes.all.partition_point(|change| change.revision <= after);
        Some(self.changes.all.range(first..))
    }

    /// The ids of all objects.
    pub fn objects(&self) -> impl Iterator<Item = ObjectId> {
        (self.nodes.keys().copied().map(ObjectId::Node))
            .chain(self.networks.keys().copied().map(ObjectId::Network))
            .chain(self.services.keys().copied().map(ObjectId::Service))
            .chain(self.tasks.keys().copied().map(ObjectId::Task))
            .chain(self.secrets.keys().copied().map(ObjectId::Secret))
            .chain(self.attachments.keys().copied().map(ObjectId::Attachment))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, network, service},
    };

    #[test]
    fn changes_lists_only_changed_objects() {
        let mut bench = Bench::with_nodes(2);
        for number in 0..50 {
            bench.create_service(number, service(&format!("s{number}"), 1, &[]));
        }
        bench.run();
        let before = bench.store.revision;
        assert_eq!(bench.store.changes(before), Some(BTreeSet::new()));
        let app = bench.create_network(1, network("app", None));
        let web = bench.create_service(100, service("web", 0, &[app]));
        let changed = BTreeSet::from([ObjectId::Network(app), ObjectId::Service(web)]);
        assert_eq!(bench.store.changes(before), Some(changed.clone()));
        // Removing the service frees its VIP, so the network must be listed as changed too.
        let last = bench.store.revision;
        bench.apply(Command::RemoveService { id: web }).unwrap();
        assert_eq!(bench.store.changes(last), Some(changed));
    }

    #[test]
    fn changes_are_unknown_when_too_old_or_after_a_snapshot() {
        let mut bench = Bench::with_nodes(1);
        let begin = bench.store.revision;
        let read: Store =
            rmp_serde::from_slice(&rmp_serde::to_vec_named(&bench.store).unwrap()).unwrap();
        assert_eq!(read.changes(Revision::MIN), None, "a snapshot has no history");
        assert_eq!(read.changes(begin), Some(BTreeSet::new()));
        let huge = u64::try_from(HISTORY_MAX / 2).unwrap();
        bench.create_service(1, service("huge", huge, &[]));
        assert!(bench.store.changes(begin).is_some());
        // Creating and assigning the tasks makes more than `HISTORY_MAX` changes, so the store can
        // no longer list all changes since `begin`.
        bench.settle();
        assert_eq!(bench.store.changes(begin), None);
        assert!(bench.store.changes.all.len() <= HISTORY_MAX);
        let last = bench.store.revision;
        bench.create_service(2, service("web", 0, &[]));
        assert_eq!(bench.store.changes(last).map(|changes| changes.len()), Some(1));
    }
}
