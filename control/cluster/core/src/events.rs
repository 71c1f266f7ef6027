//! Cluster events: the differences between successive polls of the store, in a bounded history.
//!
//! Every manager derives its own history from its own store. So the history begins when the manager
//! starts, and an object that is created and removed between two polls produces no event. Events
//! only inform users and tools. Nothing in this crate depends on them.

use std::{
    collections::{BTreeMap, VecDeque},
    sync::Arc,
};

use mesh_types::{
    Revision,
    secret::SecretKind,
    spec::{Labels, ServiceMode},
};

use crate::{
    model::{Meta, Network, Node, Secret, Service, Task},
    store::{ObjectId, Store},
};

/// The type of object that an event is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum EventKind {
    /// A node.
    Node,
    /// A network.
    Network,
    /// A service.
    Service,
    /// A task.
    Task,
    /// A secret.
    Secret,
    /// A config.
    Config,
    /// A warning. The event's id is the warning's kind.
    Warning,
}

impl EventKind {
    /// The name that clients use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Network => "network",
            Self::Service => "service",
            Self::Task => "task",
            Self::Secret => "secret",
            Self::Config => "config",
            Self::Warning => "warning",
        }
    }
}

/// What happened to the object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Action {
    /// The object was created.
    Create,
    /// The object was changed.
    Update,
    /// The object was removed.
    Remove,
}

impl Action {
    /// The name that clients use.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Create => "create",
            Self::Update => "update",
            Self::Remove => "remove",
        }
    }
}

/// One change to one object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// When the change was proposed, in ms since the epoch, by the proposing manager's clock. For a
    /// removal that [`Store::changes`] does not have, as after a snapshot, it is the time at which
    /// this manager noticed it.
    pub at_ms: u64,
    pub kind: EventKind,
    pub action: Action,
    /// The object's id.
    pub id: String,
    /// The event's details. They include the object's `name`, and for a task its `service` and
    /// `node`. Each changed field adds `FIELD.old` and `FIELD.new`. A change by the autoscaler adds
    /// a `reason`.
    pub attributes: Labels,
}

/// An event's sequence number. The numbers are consecutive.
pub type Number = u64;

/// The last observed state of an object.
#[derive(Debug, Clone, PartialEq, Eq)]
struct ObjectState {
    kind: EventKind,
    version: Revision,
    /// The attributes that identify the object.
    identity: Labels,
    /// The attributes whose changes are reported.
    fields: BTreeMap<&'static str, String>,
}

/// The number of requested events that have already been dropped from the history.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Forgotten(pub u64);

/// A bounded history of the cluster's latest events.
#[derive(Debug)]
pub struct EventLog {
    /// The store's revision at the last poll.
    polled: Option<Revision>,
    seen: BTreeMap<ObjectId, ObjectState>,
    events: VecDeque<Arc<Event>>,
    /// The number of the next event.
    next: Number,
    capacity: usize,
}

impl EventLog {
    /// A history that keeps at most `capacity` events.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self { polled: None, seen: BTreeMap::new(), events: VecDeque::new(), next: 0, capacity }
    }

    /// Polls the store and records what changed since the last poll. Returns the number of the next
    /// event.
    pub fn poll(&mut self, store: &Store, now_ms: u64) -> Number {
        let polled = self.polled.replace(store.revision);
        let changes =
            polled.and_then(|revision| store.change_times(revision)).unwrap_or_else(|| {
                let all = store.objects().chain(self.seen.keys().copied());
                all.map(|id| (id, now_ms)).collect()
            });

        let compare = |(id, changed_ms)| self.compare(store, id, changed_ms);
        let mut events: Vec<Event> = changes.into_iter().filter_map(compare).collect();

        // The first poll only establishes the baseline.
        if polled.is_some() {
            events.sort_by_key(|event| event.at_ms);
            self.append(events);
        }
        self.next
    }

    /// Whether the last poll found any object. A new manager's store is empty at first.
    #[must_use]
    pub fn has_objects(&self) -> bool {
        !self.seen.is_empty()
    }

    /// Appends events. Returns the number of the next event.
    pub fn append(&mut self, events: Vec<Event>) -> Number {
        self.next += events.len() as u64;
        self.events.extend(events.into_iter().map(Arc::new));
        let excess = self.events.len().saturating_sub(self.capacity);
        self.events.drain(..excess);
        self.next
    }

    /// The event for an object's change since it was last seen, if any. `changed_ms` dates a
    /// removal, which leaves no object that could tell its time.
    fn compare(&mut self, store: &Store, id: ObjectId, changed_ms: u64) -> Option<Event> {
        let object: Option<&dyn EventSource> = match id {
            ObjectId::Node(id) => store.nodes.get(&id).map(|n| n as _),
            ObjectId::Network(id) => store.networks.get(&id).map(|n| n as _),
            ObjectId::Service(id) => store.services.get(&id).map(|s| s as _),
            ObjectId::Task(id) => store.tasks.get(&id).map(|t| t as _),
            ObjectId::Secret(id) => store.secrets.get(&id).map(|p| p as _),
            ObjectId::Attachment(_) => None,
        };
        let Some(object) = object else {
            let ObjectState { kind, identity: attributes, .. } = self.seen.remove(&id)?;
            let (action, id) = (Action::Remove, id.to_string());
            return Some(Event { at_ms: changed_ms, kind, action, id, attributes });
        };
        let kind = object.kind();
        let event = |at_ms, action, attributes| {
            Some(Event { at_ms, kind, action, id: id.to_string(), attributes })
        };
        let meta = object.meta();
        if self.seen.get(&id).is_some_and(|before| before.version == meta.version) {
            return None;
        }
        let (identity, fields) = (object.identity(), object.fields());
        let after = ObjectState { kind, version: meta.version, identity, fields };
        let mut attributes = after.identity.clone();
        let Some(before) = self.seen.insert(id, after.clone()) else {
            return event(meta.created_ms, Action::Create, attributes);
        };
        // Emit no event for a task if none of its reported fields changed. Many writes touch only
        // other fields.
        if kind == EventKind::Task && before.fields == after.fields {
            return None;
        }
        for (field, new) in after.fields {
            let old = before.fields.get(field).cloned().unwrap_or_default();
            if old != new {
                attributes.insert(format!("{field}.old"), old);
                attributes.insert(format!("{field}.new"), new);
            }
        }
        attributes.extend(object.reason(before.version).map(|it| ("reason".to_owned(), it)));
        event(meta.updated_ms, Action::Update, attributes)
    }

    /// The number of the next event.
    #[must_use]
    pub fn next(&self) -> Number {
        self.next
    }

    /// The number of the oldest event that is kept.
    #[must_use]
    pub fn oldest(&self) -> Number {
        self.next - self.events.len() as u64
    }

    /// Returns all events whose sequence number is at least `number`.
    ///
    /// # Errors
    /// Some of those events have already been dropped.
    pub fn from(&self, number: Number) -> Result<Vec<Arc<Event>>, Forgotten> {
        match number.checked_sub(self.oldest()) {
            None => Err(Forgotten(self.oldest() - number)),
            Some(skip) => {
                let skip = usize::try_from(skip).unwrap_or(usize::MAX);
                Ok(self.events.iter().skip(skip).cloned().collect())
            }
        }
    }
}

/// The attributes of an object that events report.
trait EventSource {
    fn kind(&self) -> EventKind;
    fn meta(&self) -> &Meta;
    fn identity(&self) -> Labels;
    fn fields(&self) -> BTreeMap<&'static str, String>;

    /// The reason for an automatic change to the object, such as autoscaling, if one was made after
    /// the given version.
    fn reason(&self, _after: Revision) -> Option<String> {
        None
    }
}

fn named(name: &str) -> Labels {
    Labels::from([("name".to_owned(), name.to_owned())])
}

impl EventSource for Node {
    fn kind(&self) -> EventKind {
        EventKind::Node
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn identity(&self) -> Labels {
        named(self.name())
    }

    fn fields(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::from([
            ("state", self.status.state.name().to_owned()),
            ("availability", self.spec.availability.name().to_owned()),
            ("role", self.spec.role.name().to_owned()),
        ])
    }
}

impl EventSource for Network {
    fn kind(&self) -> EventKind {
        EventKind::Network
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn identity(&self) -> Labels {
        named(&self.spec.name)
    }

    fn fields(&self) -> BTreeMap<&'static str, String> {
        let subnets: Vec<String> = self.subnets().map(|subnet| subnet.range.to_string()).collect();
        let rotated = self.rotated.map(|revision| ("rotated", revision.to_string()));
        rotated.into_iter().chain([("subnets", subnets.join(","))]).collect()
    }
}

impl EventSource for Service {
    fn kind(&self) -> EventKind {
        EventKind::Service
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn identity(&self) -> Labels {
        named(&self.spec.name)
    }

    fn fields(&self) -> BTreeMap<&'static str, String> {
        let mut fields = BTreeMap::from([("image", self.spec.task.image.clone())]);
        if let ServiceMode::Replicated { replicas } = self.spec.mode {
            fields.insert("replicas", replicas.to_string());
        }
        if let Some(update) = &self.update {
            fields.insert("updatestate", update.state.name().to_owned());
        }
        if let Some(share) = self.spec.labels.get(mesh_types::canary::CANARY_LABEL) {
            fields.insert("canary", self.canary.map_or("none", |_| share).to_owned());
        }
        fields
    }

    fn reason(&self, after: Revision) -> Option<String> {
        let scaled = self.last_scaled().filter(|it| *it.versions.end() > after)?;
        Some(format!("autoscaled: {}", scaled.reason))
    }
}

impl EventSource for Secret {
    fn kind(&self) -> EventKind {
        match self.kind {
            SecretKind::Secret => EventKind::Secret,
            SecretKind::Config => EventKind::Config,
        }
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn identity(&self) -> Labels {
        named(&self.spec.name)
    }

    fn fields(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::new()
    }
}

impl EventSource for Task {
    fn kind(&self) -> EventKind {
        EventKind::Task
    }

    fn meta(&self) -> &Meta {
        &self.meta
    }

    fn identity(&self) -> Labels {
        let mut identity = named(&self.name());
        identity.insert("service".to_owned(), self.service_name.clone());
        identity.extend(self.node.map(|node| ("node".to_owned(), node.to_string())));
        let exit_code = self.status.exit_code.map(|code| ("exitCode".to_owned(), code.to_string()));
        identity.extend(exit_code);
        identity
    }

    fn fields(&self) -> BTreeMap<&'static str, String> {
        BTreeMap::from([
            ("state", self.status.state.name().to_owned()),
            ("desired", self.desired.name().to_owned()),
            ("error", self.status.err.clone()),
        ])
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskState;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, network, service},
        model::NodeState,
    };

    fn lines(log: &EventLog, from: Number) -> Vec<String> {
        let events = log.from(from).unwrap();
        let line = |event: &Arc<Event>| {
            let changed: Vec<String> = (event.attributes.iter())
                .filter(|(key, _)| key.ends_with(".new") || *key == "name")
                .map(|(key, value)| format!("{key}={value}"))
                .collect();
            let (kind, action) = (event.kind.name(), event.action.name());
            format!("{kind} {action} {}", changed.join(" "))
        };
        events.iter().map(line).collect()
    }

    #[test]
    fn only_changes_after_the_first_poll_are_events() {
        let mut bench = Bench::with_nodes(2);
        let mut log = EventLog::with_capacity(100);
        assert_eq!(log.poll(&bench.store, 0), 0, "the first poll");
        let net = bench.create_network(1, network("app", None));
        let web = bench.create_service(1, service("web", 1, &[net]));
        let next = log.poll(&bench.store, 0);
        assert_eq!(lines(&log, 0), ["network create name=app", "service create name=web"]);
        assert_eq!(log.poll(&bench.store, 0), next, "nothing changed");

        bench.node_state(2, NodeState::Down);
        log.poll(&bench.store, 0);
        assert_eq!(lines(&log, next), ["node update name=n2 state.new=down"]);
        let next = log.next();
        bench
            .update_service(web, |spec| {
                spec.mode = ServiceMode::Replicated { replicas: 3 };
            })
            .unwrap();
        bench.apply(Command::RemoveService { id: web }).unwrap();
        log.poll(&bench.store, 7);
        assert_eq!(lines(&log, next), ["service remove name=web"], "the update was never observed");
    }

    /// A new manager applies old entries, and must not report their removals as new.
    #[test]
    fn a_removal_has_the_time_of_its_proposal() {
        let mut bench = Bench::with_nodes(1);
        let id = bench.create_network(1, network("app", None));
        let mut log = EventLog::with_capacity(100);
        log.poll(&bench.store, 0);

        let removed_ms = bench.now_ms;
        bench.apply(Command::RemoveNetwork { id }).unwrap();
        bench.now_ms += 60_000;
        bench.create_network(2, network("later", None));
        log.poll(&bench.store, bench.now_ms + 1);

        assert_eq!(lines(&log, 0), ["network remove name=app", "network create name=later"]);
        assert_eq!(log.from(0).unwrap()[0].at_ms, removed_ms);
    }

    #[test]
    fn a_key_rotation_is_an_event() {
        let mut bench = Bench::with_nodes(1);
        let with_encryption =
            mesh_types::spec::NetworkSpec { encrypted: true, ..network("app", None) };
        bench.create_network(1, with_encryption);
        let mut log = EventLog::with_capacity(100);
        let next = log.poll(&bench.store, 0);
        bench.apply(Command::RotateKeys { network: None }).unwrap();
        log.poll(&bench.store, 0);
        let expected = format!("network update name=app rotated.new={}", bench.store.revision);
        assert_eq!(lines(&log, next), [expected]);
    }

    #[test]
    fn events_of_secrets_omit_the_data() {
        let mut bench = Bench::with_nodes(1);
        let mut log = EventLog::with_capacity(100);
        log.poll(&bench.store, 0);
        let (id, kind) = (mesh_types::SecretId::from_bits(1), SecretKind::Secret);
        let (labels, data) = (Labels::new(), b"hunter2".to_vec().into());
        let spec = crate::model::SecretSpec {
            name: "key".into(),
            labels,
            data,
            template: false,
            driver: None,
            template_options: Labels::new(),
        };
        bench.apply(Command::CreateSecret { id, kind, spec }).unwrap();
        log.poll(&bench.store, 0);
        bench.apply(Command::RemoveSecret { id }).unwrap();
        log.poll(&bench.store, 0);
        assert_eq!(lines(&log, 0), ["secret create name=key", "secret remove name=key"]);
        assert!(!format!("{:?}", log.from(0)).contains("hunter2"));
    }

    #[test]
    fn task_state_changes_are_events() {
        let mut bench = Bench::with_nodes(1);
        let mut log = EventLog::with_capacity(100);
        log.poll(&bench.store, 0);
        let web = bench.create_service(1, service("web", 1, &[]));
        bench.settle();
        let next = log.poll(&bench.store, 0);
        bench.report(bench.live(web)[0].id, TaskState::Failed);
        log.poll(&bench.store, 0);
        let event = log.from(next).unwrap()[0].clone();
        assert_eq!((event.kind, event.action), (EventKind::Task, Action::Update));
        assert_eq!(event.attributes["state.old"], "assigned");
        assert_eq!(event.attributes["state.new"], "failed");
        assert_eq!(event.attributes["service"], "web");
    }

    #[test]
    fn an_unchanged_task_state_produces_no_event() {
        let mut bench = Bench::with_nodes(1);
        let web = bench.create_service(1, service("web", 1, &[]));
        bench.run();
        let task = bench.live(web)[0].clone();
        let mut log = EventLog::with_capacity(100);
        let next = log.poll(&bench.store, 0);
        bench.now_ms += 1;
        bench.report(task.id, task.status.state);
        assert_ne!(bench.store.tasks[&task.id].meta.version, task.meta.version, "it was written");
        assert_eq!(log.poll(&bench.store, 0), next);
    }

    #[test]
    fn the_history_is_bounded_and_reports_dropped_events() {
        let mut bench = Bench::with_nodes(1);
        let mut log = EventLog::with_capacity(3);
        log.poll(&bench.store, 0);
        for number in 0..5 {
            bench.create_network(number + 1, network(&format!("n{number}"), None));
            log.poll(&bench.store, 0);
        }
        assert_eq!((log.oldest(), log.next()), (2, 5));
        assert_eq!(log.from(0), Err(Forgotten(2)));
        assert_eq!(lines(&log, 2).len(), 3);
        assert_eq!(lines(&log, 4), ["network create name=n4"]);
        assert!(lines(&log, 5).is_empty() && lines(&log, 9).is_empty());
    }
}
