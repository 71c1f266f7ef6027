//! The state that meshd sends to the resolver. It is sent whole at first, and then as changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    NetworkId, Protocol, Revision, ServiceId, TaskId,
    policy::{NamePattern, RulePeer},
    record::{EndpointRecord, NetworkRecord, Record, RecordKey, RecordSet, ServiceRecord},
    standalone::Link,
    traffic::Identity,
};
use serde::{Deserialize, Serialize};

/// The default of [`Policy::ttl`].
pub const TTL_DEFAULT: u32 = 5;
/// The default of [`Policy::rate_limit`]. It is a third of the queries per second that one CPU core
/// can answer.
pub const RATE_LIMIT_DEFAULT: u32 = 100_000;

/// All input of the resolver. It is encoded as JSON because the resolver may be older or newer than
/// meshd: unknown fields are ignored, and missing fields get their defaults.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Snapshot {
    /// The revision of the records.
    pub revision: Revision,
    /// Networks.
    pub networks: Vec<NetworkRecord>,
    /// Services, once for each network.
    pub services: Vec<ServiceRecord>,
    /// Endpoints.
    pub endpoints: Vec<EndpointRecord>,
    /// The names of all services of the cluster, including those on none of this node's networks.
    pub all_services: Vec<String>,
    /// The target ports of the services' published SCTP ports. The stored and sent form has them
    /// apart from `services`.
    pub sctp_ports: Vec<(ServiceId, u16)>,
    /// The tasks on this node, which are the resolver's clients.
    pub tasks: Vec<TaskView>,
    /// The node's upstream DNS servers, in the order in which they are tried.
    pub upstreams: Vec<SocketAddr>,
    /// The domains in which names that the cluster lacks are forwarded, even if they have the form
    /// of cluster names.
    pub forward_domains: Vec<String>,
    /// The IPv4 range of the tasks' gateway interfaces, whose reverse lookups are not forwarded.
    pub gateway_range: Option<IpNetwork>,
    /// The TTL and the rate limit.
    pub policy: Policy,
    /// The DNS names in the tasks' outbound rules.
    pub name_rules: NameRules,
}

/// The DNS names in outbound network policy rules. When a task resolves such a name, the resolver
/// [records](crate::learn) the addresses, so that the BPF programs allow connections to them.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NameRules {
    /// The directory of the node's pinned maps.
    pub pin_dir: PathBuf,
    /// Maps each workload on this node (a service or an attached container) to the DNS name
    /// patterns in its outbound rules. Workloads without patterns are left out.
    pub patterns: BTreeMap<Identity, Vec<NamePattern>>,
}

impl NameRules {
    /// Collects the DNS names in the outbound network policy rules of these tasks.
    #[must_use]
    pub fn new(records: &RecordSet, tasks: &[TaskView], pin_dir: &Path) -> Self {
        let workloads: BTreeSet<_> = tasks.iter().map(|view| view.workload).collect();
        let patterns = workloads.into_iter().filter_map(|workload| {
            let distinct: BTreeSet<_> = patterns_of(records, workload).cloned().collect();
            (!distinct.is_empty()).then(|| (workload, Vec::from_iter(distinct)))
        });
        Self { pin_dir: pin_dir.to_owned(), patterns: patterns.collect() }
    }
}

/// Lists the DNS names in a workload's outbound rules.
pub fn patterns_of(records: &RecordSet, workload: Identity) -> impl Iterator<Item = &NamePattern> {
    let rules = records.policies.get(&workload).and_then(|policy| policy.outbound.as_ref());
    rules.into_iter().flatten().filter_map(|resolved| match &resolved.rule.peer {
        RulePeer::Name(pattern) => Some(pattern),
        _ => None,
    })
}

/// The settings that the node's operator chooses.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// How many seconds a client may cache an answer for an internal name. It also applies to
    /// negative answers (RFC 2308 section 5).
    pub ttl: u32,
    /// The maximum number of queries per second that are answered for one task; 0 means no limit.
    pub rate_limit: u32,
}

impl Default for Policy {
    fn default() -> Self {
        Self { ttl: TTL_DEFAULT, rate_limit: RATE_LIMIT_DEFAULT }
    }
}

/// A task of this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskView {
    /// The task's id.
    pub task: TaskId,
    /// The task's network namespace.
    pub netns: PathBuf,
    /// The task's overlay and local networks, in the order of its interfaces.
    pub networks: Vec<NetworkId>,
    /// Whether the task may resolve external names, which requires a default route (through `gw0`).
    /// Without this restriction, a task with only internal networks could use DNS queries to reach
    /// hosts outside the cluster (CVE-2024-29018).
    pub forward: bool,
    /// The task's own servers (`--dns`), which replace the node's. They are queried from the task's
    /// namespace, so they receive only what the task could send itself. That makes them safe even
    /// for a task with only internal networks.
    #[serde(default)]
    pub servers: Vec<IpAddr>,
    /// The task's DNS search domains. The resolver tries them for a single-label name that does not
    /// exist in the cluster.
    #[serde(default)]
    pub search: Vec<String>,
    /// The service or attached container whose network policy rules apply to the task.
    #[serde(default)]
    pub workload: Identity,
    /// The task's `--link` aliases for other containers, each with its network.
    #[serde(default)]
    pub links: Vec<(NetworkId, Link)>,
}

impl Snapshot {
    /// A snapshot of the records that the node holds.
    #[must_use]
    pub fn new(
        records: &RecordSet,
        tasks: Vec<TaskView>,
        upstreams: Vec<SocketAddr>,
        policy: Policy,
    ) -> Self {
        Self { tasks, upstreams, policy, ..Self::default() }.with_records(records)
    }

    /// Replaces the snapshot's records.
    #[must_use]
    pub fn with_records(self, records: &RecordSet) -> Self {
        let networks = records.networks.values().cloned().collect();
        let mut services: Vec<ServiceRecord> = records.services.values().cloned().collect();
        let sctp_ports = services.iter_mut().flat_map(take_sctp_ports).collect();
        let endpoints = records.endpoints.values().cloned().map(without_sctp_ports).collect();
        Self { revision: records.revision, networks, services, endpoints, sctp_ports, ..self }
    }

    /// Copies this node's tasks and settings.
    pub(crate) fn without_records(&self) -> Self {
        Self {
            tasks: self.tasks.clone(),
            upstreams: self.upstreams.clone(),
            forward_domains: self.forward_domains.clone(),
            gateway_range: self.gateway_range,
            policy: self.policy,
            name_rules: self.name_rules.clone(),
            ..Self::default()
        }
    }
}

/// Removes a service's SCTP ports, and returns them for [`Snapshot::sctp_ports`].
pub(crate) fn take_sctp_ports(service: &mut ServiceRecord) -> Vec<(ServiceId, u16)> {
    let id = service.id;
    let sctp = service.ports.extract_if(.., |port| port.protocol == Protocol::Sctp);
    sctp.map(|port| (id, port.target)).collect()
}

pub(crate) fn without_sctp_ports(mut endpoint: EndpointRecord) -> EndpointRecord {
    endpoint.host_ports.retain(|port| port.protocol != Protocol::Sctp);
    endpoint
}

/// What has changed since the last snapshot or changes on the same connection.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Changes {
    /// The revision of the records.
    pub revision: Revision,
    /// New and changed networks, services and endpoints.
    pub upserts: Vec<Record>,
    /// The keys of those that were removed.
    pub removals: Vec<RecordKey>,
    /// This node's tasks and settings if they have changed, in a snapshot without records. Its TTL
    /// must be the same as before.
    pub node: Option<Snapshot>,
    /// [`Snapshot::all_services`], if it has changed.
    pub all_services: Option<Vec<String>>,
}

impl Changes {
    /// The changes that set each of `keys` to its state in `records`.
    #[must_use]
    pub fn new(records: &RecordSet, keys: impl IntoIterator<Item = RecordKey>) -> Self {
        let mut changes = Self { revision: records.revision, ..Self::default() };
        for key in keys {
            match (key, records.get(key)) {
                (RecordKey::Node(_) | RecordKey::Policy(_), _) => {}
                (_, Some(record)) => changes.upserts.push(record),
                (_, None) => changes.removals.push(key),
            }
        }
        changes
    }

    /// Whether only the revision has changed.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self { revision: self.revision, ..Self::default() }
    }
}
