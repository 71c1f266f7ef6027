//! The tasks' host names in endpoint records. Managers expand `--hostname` templates themselves, so
//! a task's name resolves before the task starts, whichever release its node runs.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{
    NodeId, TaskId,
    record::DottedHostname,
    spec::Labels,
    template::{self, NodeFacts, TaskFacts},
};

use crate::{
    model::{Interface, Node, Task},
    store::{ObjectId, Store},
};

/// Returns a task's `--hostname` for DNS, with its template expanded.
///
/// Returns `None` if the task has none, or if it equals the node's name. Tasks such as metrics
/// exporters often take their node's name, which must still resolve to the node and not to the
/// task.
pub(crate) fn hostname(store: &Store, task: &Task, node: &Node) -> Option<String> {
    task.spec.hostname.as_ref()?;
    let (service, no_labels) = (store.services.get(&task.service), Labels::new());
    let facts = TaskFacts {
        id: task.id,
        name: &task.name(),
        slot: task.slot,
        node: node.id,
        service: task.service,
        service_name: &task.service_name,
        service_labels: service.map_or(&no_labels, |service| &service.spec.labels),
    };
    let (hostname, architecture) = (&node.description.hostname, &node.description.architecture);
    let name = template::hostname(&task.spec, facts, NodeFacts { hostname, architecture })?;
    let short = hostname.split('.').next().unwrap_or_default();
    (!name.eq_ignore_ascii_case(hostname) && !name.eq_ignore_ascii_case(short)).then_some(name)
}

/// The record of a task's [`hostname`], if that has a dot and is to resolve.
pub(crate) fn dotted_of_task(
    store: &Store,
    task: &Task,
    name: &str,
) -> Option<Box<DottedHostname>> {
    let name = name.trim_end_matches('.');
    if !name.contains('.') {
        return None;
    }

    let scope = store.services.get(&task.service)?.hostname_scope.as_ref()?;
    let stacks = scope.limit(task.spec.hostname.as_ref()?).cloned();
    Some(Box::new(DottedHostname { name: name.to_owned(), stacks }))
}

/// The same for a standalone container, which does not take its node's name either.
pub(crate) fn dotted_of_container(
    interface: &Interface,
    node: &Node,
) -> Option<Box<DottedHostname>> {
    let name = interface.dotted_hostname.clone()?;
    if name.eq_ignore_ascii_case(&node.description.hostname) {
        return None;
    }

    Some(Box::new(DottedHostname { name, stacks: None }))
}

/// The last seen host name and architecture of each node, which `--hostname` templates can use.
///
/// When either changes, the host names of the node's tasks must be expanded again, and finding
/// those tasks takes a scan of all tasks. Most changes to a node leave both values alone, so
/// comparing them avoids most scans.
#[derive(Debug, Default)]
pub(super) struct HostnameInputs(BTreeMap<NodeId, (String, String)>);

impl HostnameInputs {
    /// The tasks whose host name may differ because their service or their node changed.
    pub(super) fn affected_tasks(
        &mut self,
        store: &Store,
        changes: &BTreeSet<ObjectId>,
    ) -> Vec<TaskId> {
        // A service's change affects only the host names with a template or a dot. A node's change
        // affects fixed names too, because a task's endpoint record omits a host name that equals
        // its node's name.
        let follows_service = |task: &&Task| {
            task.spec.container.templates
                || task.spec.hostname.as_ref().is_some_and(|name| name.contains('.'))
        };
        let mut tasks: Vec<&Task> = Vec::new();
        for change in changes {
            match *change {
                ObjectId::Service(id) => tasks.extend(store.tasks.of(id).filter(follows_service)),
                ObjectId::Node(id) if self.update(store, id) => {
                    tasks.extend(store.tasks.values().filter(|task| task.node == Some(id)));
                }
                _ => {}
            }
        }
        let named = tasks.iter().filter(|task| task.spec.hostname.is_some());
        named.map(|task| task.id).collect()
    }

    /// Remembers a node's host name and architecture. Returns whether the node was already known
    /// with different values.
    fn update(&mut self, store: &Store, id: NodeId) -> bool {
        let Some(node) = store.nodes.get(&id) else {
            self.0.remove(&id);
            return false;
        };
        let current = (node.description.hostname.clone(), node.description.architecture.clone());
        self.0.insert(id, current.clone()).is_some_and(|before| before != current)
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::record::{RecordSet, Scope};

    use super::*;
    use crate::{
        command::{Command, NodeReport},
        fixtures::{Bench, network, node_id, port, service},
        level::Level,
        stream::RecordLog,
    };

    /// Brings a node's records up to date on all networks, and returns the host names in its
    /// endpoint records.
    fn follow(store: &Store, log: &mut RecordLog, set: &mut RecordSet) -> Vec<String> {
        log.update(store);
        let scopes = store.networks.keys().copied().map(Scope::Network).collect();
        set.apply(log.delta(set.revision, &set.scopes, &scopes));
        let mut names: Vec<_> = set.endpoints.values().flat_map(|it| it.hostname.clone()).collect();
        names.sort();
        names
    }

    #[test]
    fn records_have_the_stack_and_follow_the_inputs_of_host_names() {
        let mut bench = Bench::at_level(1, Level::FIRST);
        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        let mut description = bench.store.nodes[&node_id(1)].description.clone();
        description.level = Level::OWN;
        let mut describe = |bench: &mut Bench, hostname: &str| {
            description.hostname = hostname.to_owned();
            let description = Some(description.clone());
            let report = NodeReport { id: node_id(1), status: None, description };
            bench.apply(Command::ReportNodes(vec![report])).unwrap();
        };
        describe(&mut bench, "n1");
        let app = bench.create_network(1, network("app", None));
        let mut spec = service("db", 2, &[app]);
        spec.ports = vec![port(8080)];
        spec.labels.insert("com.docker.stack.namespace".into(), "shop".into());
        spec.labels.insert("role".into(), "db".into());
        spec.task.container.templates = true;
        spec.task.hostname =
            Some(r#"{{index .Service.Labels "role"}}-{{.Task.Slot}}.{{.Node.Hostname}}"#.into());
        let db = bench.create_service(1, spec);
        bench.settle();
        let (mut log, mut set) = (RecordLog::default(), RecordSet::default());
        assert_eq!(follow(&bench.store, &mut log, &mut set), ["db-1.n1", "db-2.n1"]);
        assert_eq!(set.services[&(app, db)].stack.as_deref(), Some("shop"));

        // Rename the node, then change the service's label. The incrementally updated host names
        // must follow both changes. Otherwise this manager would disagree with a restarted one,
        // which derives all records afresh.
        describe(&mut bench, "n9");
        assert_eq!(follow(&bench.store, &mut log, &mut set), ["db-1.n9", "db-2.n9"]);
        bench
            .update_service(db, |spec| drop(spec.labels.insert("role".into(), "pg".into())))
            .unwrap();
        assert_eq!(follow(&bench.store, &mut log, &mut set), ["pg-1.n9", "pg-2.n9"]);

        let mut fixed = service("fixed", 1, &[app]);
        fixed.task.hostname = Some("box".into());
        let fixed = bench.create_service(2, fixed);
        bench.settle();
        let affected = |id| {
            HostnameInputs::default().affected_tasks(&bench.store, &[ObjectId::Service(id)].into())
        };
        assert!(affected(fixed).is_empty() && !affected(db).is_empty());

        let mut exporter = Task::clone(bench.store.tasks.of(db).next().unwrap());
        exporter.spec.hostname = Some("{{.Node.Hostname}}".to_owned());
        assert_eq!(hostname(&bench.store, &exporter, &bench.store.nodes[&node_id(1)]), None);
    }
}
