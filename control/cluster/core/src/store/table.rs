//! A table of the store: objects by id, plus a sorted index that finds related objects without a
//! full scan.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::{Deref, RangeInclusive},
};

use mesh_types::{
    NetworkId, NodeId, Protocol, Revision, SecretId, ServiceId, TaskId, secret::SecretKind,
    spec::PortSpec, task::TaskState,
};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::{Attachment, Network, Node, Place, RemovedService, Secret, Service, Task};

/// A published port.
pub(super) type PortKey = (Protocol, u16);

/// An object of a table.
pub trait Row {
    /// The primary key.
    type Id: Copy + Ord;
    /// The row's key in the sorted index. It must be unique and must never change.
    type Rank: Ord;

    /// See [`Row::Rank`].
    fn rank(&self) -> Self::Rank;

    /// The ports under which the row is indexed. To change them, remove the row and insert it
    /// again.
    fn ports(&self) -> impl Iterator<Item = PortKey> {
        std::iter::empty()
    }
}

/// Objects by id. The table dereferences to a map for reading. Every write is reported by
/// [`super::Store::changes`].
#[derive(Debug, Clone)]
pub struct Table<R: Row> {
    rows: BTreeMap<R::Id, R>,
    /// The rows' ids, sorted by [`Row::Rank`]. This index is not replicated, but rebuilt on
    /// deserialisation.
    ranks: BTreeMap<R::Rank, R::Id>,
    /// The rows by port. This index is rebuilt on deserialisation. The id is always `Some`: it is
    /// an `Option` only so that a range search can start at `(port, None)`.
    ports: BTreeSet<(PortKey, Option<R::Id>)>,
    touched: BTreeSet<R::Id>,
}

impl<R: Row> Table<R> {
    pub(super) fn insert(&mut self, id: R::Id, row: R) {
        self.touched.insert(id);
        self.ranks.insert(row.rank(), id);
        self.ports.extend(row.ports().map(|port| (port, Some(id))));
        self.rows.insert(id, row);
    }

    pub(super) fn get_mut(&mut self, id: &R::Id) -> Option<&mut R> {
        let row = self.rows.get_mut(id)?;
        self.touched.insert(*id);
        Some(row)
    }

    pub(super) fn remove(&mut self, id: &R::Id) -> Option<R> {
        let row = self.rows.remove(id)?;
        self.touched.insert(*id);
        self.ranks.remove(&row.rank());
        for port in row.ports() {
            self.ports.remove(&(port, Some(*id)));
        }
        Some(row)
    }

    /// The rows that were written since the last call.
    pub(super) fn take_touched(&mut self) -> BTreeSet<R::Id> {
        std::mem::take(&mut self.touched)
    }

    /// The rows that have this port.
    pub(crate) fn with_port(&self, port: PortKey) -> impl Iterator<Item = &R> {
        let entries = self.ports.range((port, None)..).take_while(move |(other, _)| *other == port);
        entries.filter_map(|(_, id)| self.rows.get(id.as_ref()?))
    }

    /// The port numbers in `range` that no row uses, in ascending order. The ports of the row
    /// `except` count as unused. One walk through the index is much cheaper than a look-up for each
    /// number.
    pub(super) fn unused_ports(
        &self,
        protocol: Protocol,
        range: RangeInclusive<u16>,
        except: R::Id,
    ) -> impl Iterator<Item = u16> {
        let entries = self.ports.range(((protocol, *range.start()), None)..);
        let entries = entries.take_while(move |((key, _), _)| *key == protocol);
        let others = entries.filter(move |(_, id)| *id != Some(except));
        let mut used = others.map(|((_, number), _)| *number).peekable();
        range.filter(move |number| {
            while used.next_if(|lower| lower < number).is_some() {}
            used.peek() != Some(number)
        })
    }

    /// The rows in the order of the sorted index, starting at the key `from`.
    fn ranked(&self, from: R::Rank) -> impl Iterator<Item = (&R::Rank, &R)> {
        self.ranks.range(from..).filter_map(|(rank, id)| Some((rank, self.rows.get(id)?)))
    }
}

impl<R: Row> Deref for Table<R> {
    type Target = BTreeMap<R::Id, R>;

    fn deref(&self) -> &Self::Target {
        &self.rows
    }
}

impl<R: Row> From<BTreeMap<R::Id, R>> for Table<R> {
    fn from(rows: BTreeMap<R::Id, R>) -> Self {
        let ranks = rows.iter().map(|(id, row)| (row.rank(), *id)).collect();
        let ports = rows.iter().flat_map(|(id, row)| row.ports().map(|port| (port, Some(*id))));
        Self { ports: ports.collect(), rows, ranks, touched: BTreeSet::new() }
    }
}

impl<R: Row> Default for Table<R> {
    fn default() -> Self {
        BTreeMap::new().into()
    }
}

impl<R: Row + PartialEq> PartialEq for Table<R> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows
    }
}

impl<R: Row + Eq> Eq for Table<R> {}

impl<R: Row<Id: Serialize> + Serialize> Serialize for Table<R> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        self.rows.serialize(serializer)
    }
}

impl<'de, R: Row<Id: Deserialize<'de>> + Deserialize<'de>> Deserialize<'de> for Table<R> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        BTreeMap::deserialize(deserializer).map(Self::from)
    }
}

impl Row for Node {
    type Id = NodeId;
    type Rank = NodeId;

    fn rank(&self) -> NodeId {
        self.id
    }
}

/// Sorted by name. Names are case-insensitive, because DNS is (RFC 4343).
impl Row for Network {
    type Id = NetworkId;
    type Rank = (String, u128);

    fn rank(&self) -> Self::Rank {
        (self.spec.name.to_ascii_lowercase(), self.id.bits())
    }
}

/// Sorted by name, ignoring case.
impl Row for Service {
    type Id = ServiceId;
    type Rank = (String, u128);

    fn rank(&self) -> Self::Rank {
        (self.spec.name.to_ascii_lowercase(), self.id.bits())
    }

    fn ports(&self) -> impl Iterator<Item = PortKey> {
        self.ports.iter().chain(&self.spec.task.host_ports).map(PortSpec::key)
    }
}

impl Row for RemovedService {
    type Id = ServiceId;
    type Rank = ServiceId;

    fn rank(&self) -> ServiceId {
        self.id
    }
}

impl<R: Row<Rank = (String, u128)>> Table<R> {
    /// The first row with this name, ignoring case.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<&R> {
        let name = name.to_ascii_lowercase();
        let ((other, _), row) = self.ranked((name.clone(), 0)).next()?;
        (*other == name).then_some(row)
    }
}

/// Sorted by kind, then by name, ignoring case.
impl Row for Secret {
    type Id = SecretId;
    type Rank = (SecretKind, String, u128);

    fn rank(&self) -> Self::Rank {
        (self.kind, self.spec.name.to_ascii_lowercase(), self.id.bits())
    }
}

impl Table<Secret> {
    /// All secrets or all configs, sorted by name.
    pub fn of_kind(&self, kind: SecretKind) -> impl Iterator<Item = &Secret> {
        let secrets = self.ranked((kind, String::new(), 0));
        secrets.take_while(move |((key, ..), _)| *key == kind).map(|(_, secret)| secret)
    }

    /// The secret or config with this name, ignoring case.
    #[must_use]
    pub fn called(&self, kind: SecretKind, name: &str) -> Option<&Secret> {
        let name = name.to_ascii_lowercase();
        let ((key, other, _), secret) = self.ranked((kind, name.clone(), 0)).next()?;
        (*key == kind && *other == name).then_some(secret)
    }
}

/// Sorted by node.
impl Row for Attachment {
    type Id = TaskId;
    type Rank = (NodeId, TaskId);

    fn rank(&self) -> Self::Rank {
        (self.node, self.id)
    }

    fn ports(&self) -> impl Iterator<Item = PortKey> {
        self.spec.interfaces.iter().flat_map(|interface| &interface.ports).map(PortSpec::key)
    }
}

impl Table<Attachment> {
    /// The attachments of a node.
    pub fn on(&self, node: NodeId) -> impl Iterator<Item = &Attachment> {
        let all = self.ranked((node, TaskId::from_bits(0)));
        all.take_while(move |((key, _), _)| *key == node).map(|(_, attachment)| attachment)
    }
}

/// Sorted by service, then by slot or node, oldest first.
impl Row for Task {
    type Id = TaskId;
    type Rank = (ServiceId, Option<Place>, Revision, TaskId);

    fn rank(&self) -> Self::Rank {
        (self.service, self.place(), self.made, self.id)
    }

    fn ports(&self) -> impl Iterator<Item = PortKey> {
        self.host_ports.iter().map(PortSpec::key)
    }
}

impl Table<Task> {
    /// The tasks of a service, grouped by slot or node, oldest first within each group.
    pub fn of(&self, service: ServiceId) -> impl Iterator<Item = &Task> {
        let tasks = self.ranked((service, None, Revision::MIN, TaskId::from_bits(0)));
        tasks.take_while(move |((key, ..), _)| *key == service).map(|(_, task)| task)
    }

    /// A service's tasks in one slot or on one node, the oldest first.
    pub(crate) fn at(
        &self,
        service: ServiceId,
        place: Option<Place>,
    ) -> impl Iterator<Item = &Task> {
        let tasks = self.ranked((service, place, Revision::MIN, TaskId::from_bits(0)));
        tasks
            .take_while(move |((key, at, ..), _)| (*key, *at) == (service, place))
            .map(|(_, task)| task)
    }

    /// Whether a task is waiting for a predecessor to stop. A predecessor is an earlier task of the
    /// same slot (or node, in a global service).
    #[must_use]
    pub fn waits(&self, task: &Task) -> bool {
        let is_stopping = |other: &Task| {
            let is_assigned = other.status.state >= TaskState::Assigned;
            is_assigned && other.desired > TaskState::Running && !other.status.state.is_final()
        };
        let mut before =
            self.at(task.service, task.place()).take_while(|other| other.id != task.id);
        task.desired < TaskState::Running
            && before.any(|other| task.replaces != Some(other.id) && is_stopping(other))
    }
}

#[cfg(test)]
mod tests {
    use crate::{
        command::{Command, Rejection},
        fixtures::{Bench, network, port, service, service_id},
    };

    #[test]
    fn names_are_case_insensitive() {
        let mut bench = Bench::with_nodes(1);
        for (number, name) in (1..).zip(["web", "webb", "we"]) {
            bench.create_network(number, network(name, None));
            bench.create_service(number, service(name, 0, &[]));
        }
        let store = &bench.store;
        assert_eq!(store.services.named("WEB").map(|web| web.id), Some(service_id(1)));
        assert_eq!(store.networks.named("wEbB").map(|net| net.spec.name.as_str()), Some("webb"));
        assert!(store.services.named("w").is_none() && store.services.named("x").is_none());
        let spec = Box::new(service("Web", 0, &[]));
        let again = bench.apply(Command::CreateService { id: service_id(9), spec });
        assert!(matches!(again, Err(Rejection::Exists(_))), "{again:?}");
        bench.apply(Command::RemoveService { id: service_id(1) }).unwrap();
        assert!(bench.store.services.named("web").is_none());
    }

    #[test]
    fn services_are_found_by_their_ports_also_after_a_snapshot() {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("web", 0, &[]);
        spec.ports = vec![port(80), port(81)];
        let web = bench.create_service(1, spec.clone());
        spec.ports = vec![port(81), port(82)];
        let (version, spec) = (bench.version(web), Box::new(spec));
        bench.apply(Command::UpdateService { id: web, version, spec }).unwrap();
        let read = rmp_serde::from_slice(&rmp_serde::to_vec_named(&bench.store.services).unwrap());
        for table in [&bench.store.services, &read.unwrap()] {
            assert_eq!([80, 81, 82].map(|n| table.with_port(port(n).key()).count()), [0, 1, 1]);
        }
    }

    #[test]
    fn a_services_tasks_are_sorted_by_place_then_by_age() {
        let mut bench = Bench::with_nodes(2);
        let webs: Vec<_> =
            (1..4).map(|n| bench.create_service(n, service(&format!("s{n}"), 3, &[]))).collect();
        for round in 0..4_u32 {
            bench.run();
            let failed = bench.live(webs[1])[round as usize % 3].id;
            bench.report(failed, mesh_types::task::TaskState::Failed);
            bench.now_ms += 10_000;
        }
        bench.run();
        for web in webs {
            let found: Vec<_> = bench.store.tasks.of(web).collect();
            let mut all: Vec<_> =
                bench.store.tasks.values().filter(|task| task.service == web).collect();
            all.sort_by_key(|task| (task.place(), task.age()));
            assert_eq!(found, all);
        }
    }
}
