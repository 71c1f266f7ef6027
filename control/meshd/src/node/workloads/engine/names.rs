//! The tasks that the resolver serves, and the snapshots that list them.

use std::{
    collections::BTreeMap,
    mem,
    net::SocketAddr,
    path::{self, Path, PathBuf},
    sync::Arc,
};

use mesh_dns::snapshot::{NameRules, Policy, Snapshot, TaskView};
use mesh_types::{
    TaskId,
    record::RecordSet,
    task::{EndpointLease, InterfaceKind, TaskAssignment},
    traffic::Identity,
};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::network::Running;
use crate::{
    node::{
        network::host_networks,
        workloads::{plumbing::has_interfaces, search_list},
    },
    options::Options,
};

/// The tasks that have network interfaces, and so must be served by the DNS resolver.
pub(in crate::node) struct Names {
    policy: Policy,
    forward_domains: Vec<String>,
    tasks_dir: PathBuf,
    /// The directory of the pinned BPF maps. The path is absolute, because the resolver process has
    /// a different working directory.
    pin_dir: PathBuf,
    plugged: Mutex<BTreeMap<TaskId, Plugged>>,
    /// The host's DNS servers, to which the resolver forwards external queries.
    pub(in crate::node) upstreams: watch::Sender<Vec<SocketAddr>>,
}

struct Plugged {
    view: TaskView,
    is_standalone: bool,
    /// Whether the task is on a network of the cluster.
    needs_cluster: bool,
}

impl Plugged {
    fn view(&self, records: &RecordSet) -> TaskView {
        let mut networks = self.view.networks.iter().filter_map(|id| records.networks.get(id));
        // DNS queries for external names are forwarded upstream only for tasks that can reach
        // external hosts. A local network that is not `internal` provides that access, even if the
        // task has no gateway interface (`gw0`).
        let forward = self.view.forward || networks.any(|it| it.is_local() && !it.internal);
        TaskView { forward, ..self.view.clone() }
    }
}

impl Names {
    pub(super) fn new(options: &Options) -> Self {
        Self {
            policy: Policy { ttl: options.dns_ttl, rate_limit: options.dns_rate_limit },
            forward_domains: options.dns_forward_domains.0.clone(),
            tasks_dir: options.tasks_dir(),
            pin_dir: path::absolute(&options.pin_dir).unwrap_or_else(|_| options.pin_dir.clone()),
            plugged: Mutex::default(),
            upstreams: watch::Sender::new(host_networks::upstreams().unwrap_or_default()),
        }
    }

    /// Reads the host's DNS servers again, and returns whether they have changed.
    pub(super) fn read_upstreams(&self) -> bool {
        let Some(new) = host_networks::upstreams() else { return false };
        self.upstreams.send_if_modified(|known| mem::replace(known, new) != *known)
    }

    /// Includes a task in future snapshots for the resolver, if the task has network interfaces.
    pub(in crate::node) fn add(&self, task: &TaskAssignment, netns: &Path) {
        if !has_interfaces(task) {
            return;
        }
        // As in Docker, a new container's first query goes to the host's current servers.
        self.read_upstreams();
        let network_of = |lease: &EndpointLease| match lease.kind {
            InterfaceKind::Overlay { network, .. } | InterfaceKind::Local { network, .. } => {
                Some(network)
            }
            InterfaceKind::IngressGateway { .. } | InterfaceKind::LocalGateway => None,
        };
        let view = TaskView {
            task: task.id,
            netns: netns.to_owned(),
            networks: task.leases.iter().filter_map(network_of).collect(),
            // Forward queries to upstream servers if the task has a gateway interface. A task that
            // is only on internal networks has none, and must not reach external hosts through DNS.
            forward: task.leases.iter().any(|lease| network_of(lease).is_none()),
            servers: task.spec.dns.servers.clone(),
            search: search_list::of_task(&self.tasks_dir, task.id),
            links: task.standalone.as_ref().map(|own| own.links.clone()).unwrap_or_default(),
            workload: Identity::of_task(task.service, task.id),
        };
        let is_standalone = task.standalone.is_some();
        let needs_cluster = task.leases.iter().any(|lease| !lease.endpoint.is_local());
        self.plugged.lock().insert(task.id, Plugged { view, is_standalone, needs_cluster });
    }

    /// Takes a container's current links, if it is included.
    pub(in crate::node) fn update_links(&self, task: &TaskAssignment) {
        if let Some(own) = &task.standalone
            && let Some(plugged) = self.plugged.lock().get_mut(&task.id)
        {
            plugged.view.links.clone_from(&own.links);
        }
    }

    /// Leaves a task out of the resolver's snapshots from now on. Returns whether it was included.
    pub(super) fn remove(&self, task: TaskId) -> bool {
        self.plugged.lock().remove(&task).is_some()
    }

    pub(in crate::node) fn has(&self, task: TaskId) -> bool {
        self.plugged.lock().contains_key(&task)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.plugged.lock().is_empty()
    }

    /// Keeps only standalone containers in future snapshots for the resolver.
    pub(super) fn retain_standalone(&self) {
        self.plugged.lock().retain(|_, task| task.is_standalone);
    }

    /// Pushes the current state to the resolver. A push makes up for any that was missed.
    pub(super) fn push(&self, running: impl FnOnce() -> Option<Arc<Running>>) {
        // Build and send the snapshot under the lock, so that snapshots cannot overtake each other.
        // A stale snapshot would make the resolver close a new task's sockets.
        let plugged = self.plugged.lock();
        let Some(running) = running() else { return };
        // If the cluster's records could not be read from disk, send nothing, so that the resolver
        // keeps serving its last snapshot.
        if running.records.lack_cluster() && plugged.values().any(|task| task.needs_cluster) {
            return;
        }
        let version = running.records.version();
        let records = Arc::clone(&version.records);
        let upstreams = self.upstreams.borrow().clone();
        let tasks: Vec<TaskView> = plugged.values().map(|task| task.view(&records)).collect();
        let name_rules = NameRules::new(&records, &tasks, &self.pin_dir);
        let node = Snapshot {
            tasks,
            upstreams,
            forward_domains: self.forward_domains.clone(),
            gateway_range: running.cluster.as_ref().map(|own| own.facts.gateway_range.subnet()),
            policy: self.policy,
            name_rules,
            ..Snapshot::default()
        };
        let mut pushed = running.pushed.lock();
        let changed = pushed.as_ref().and_then(|old| running.records.difference(old, &version));
        *pushed = Some(version);
        running.resolver.push_records(node, records, changed);
    }
}
