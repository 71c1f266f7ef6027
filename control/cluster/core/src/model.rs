//! The objects of the store.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    EndpointId, NetworkId, NodeId, Revision, ServiceId, TaskId, Vni,
    bandwidth::Bandwidth,
    binding::Bindings,
    egress::Egress,
    generic::Generic,
    policy::Direction,
    record::Subnet,
    spec::{NetworkAttachment, NetworkSpec, PortSpec, ServiceSpec, TaskSpec, UpdatePolicy},
    task::{EndpointLease, TaskState, TaskStatus},
};
use serde::{Deserialize, Serialize};

mod attachment;
mod autoscaling;
mod canary;
mod cluster;
mod confinement;
mod constraints;
mod gateway_range;
mod grant;
mod home;
pub(crate) mod import_pin;
mod job;
mod job_run;
pub(crate) mod local_data;
mod login;
mod managers;
mod meta;
mod node;
pub(crate) mod overlap;
mod rebalance;
mod removed_service;
mod retired_root;
mod secret;
mod shared_image;
mod temporary_token;
mod update;
mod user;
mod volume_lock;

pub use attachment::{Attachment, AttachmentSpec, Interface};
pub(crate) use autoscaling::full_cpu;
pub use autoscaling::{Autoscaling, Scaled, ScalingStep};
pub use canary::{Canary, CanaryDecision, Promotion};
pub use cluster::{CaRotation, Cluster, ClusterSpec, GossipKeys, NextGossipKey, RootId};
pub use confinement::{Amount, Confinement, Confinements};
pub use gateway_range::GatewayRange;
pub use grant::{Grant, GrantKind};
pub use home::{Home, HomeKey, HomeRow, Homes};
pub use job_run::JobRun;
pub use local_data::{Source, VOLUMES_LABEL};
pub use login::{Login, LoginProvider, Logins, UsedToken};
pub use managers::{ExternalCa, InertSettings, Recovered, UnlockKey};
pub use meta::Meta;
pub use node::{
    Availability, Node, NodeDescription, NodeKeys, NodeSpec, NodeState, NodeStatus, Role, Silent,
};
pub use rebalance::{Move, Moves, REBALANCE_LABEL, Rebalance};
pub use removed_service::RemovedService;
pub use retired_root::RetiredRoot;
pub use secret::{Secret, SecretSpec};
pub use shared_image::{ImageFacts, SharedImage};
pub use temporary_token::{Lapsed, TemporaryToken};
pub use user::{Rights, User, UserCertificate, UserRole};
pub use volume_lock::{LockPurpose, VolumeLock};

/// A network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    pub id: NetworkId,
    pub meta: Meta,
    pub spec: NetworkSpec,
    /// Leased when the network is created.
    pub vni: Vni,
    /// The network's first subnet. It is leased from the cluster's address pools unless the user
    /// chose it.
    pub subnet: IpNetwork,
    /// The gateway address of `subnet`. It is the subnet's first host address unless the user chose
    /// another.
    pub gateway: IpAddr,
    /// The subnets besides `subnet`: the IPv6 subnet of a dual-stack network, and any IPv4 subnets
    /// that were added when the network was nearly full.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub more_subnets: Vec<Subnet>,
    /// The holder of each leased address. The map guarantees that an address has only one.
    pub leases: BTreeMap<IpAddr, Holder>,
    /// Where the next search for a free address begins, so that a released address is not reused
    /// soon. A dual-stack network uses this cursor for IPv4.
    pub cursor: u128,
    /// Where the next search for a free IPv6 address begins, in a dual-stack network.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cursor6: Option<u128>,
    /// The revision at which a rotation of this network's encryption keys was last requested.
    #[serde(default)]
    pub rotated: Option<Revision>,
    /// Whether the label `mesh.policy=deny` is in effect. It is ignored if it was set under a
    /// release without network policy, so that an upgrade does not suddenly block the network's
    /// traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub denies: bool,
    /// The service that has leased each floating address. Only the ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub floating: BTreeMap<IpAddr, ServiceId>,
    /// The service that has leased each name in the zone. Only the ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dns_names: mesh_types::zone::Names,
    /// The service that is the gateway for each range.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub routes: BTreeMap<IpNetwork, ServiceId>,
    /// The outgoing addresses of each service, also while tasks outlive it or its label. Only the
    /// ingress network has any.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub egress: BTreeMap<ServiceId, Egress>,
}

impl Network {
    /// All subnets of the network, beginning with [`Self::subnet`].
    pub fn subnets(&self) -> impl Iterator<Item = Subnet> + '_ {
        let first = Subnet { range: self.subnet, gateway: self.gateway };
        std::iter::once(first).chain(self.more_subnets.iter().copied())
    }
}

/// The holder of an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Holder {
    /// The gateway of one of the network's subnets.
    Gateway,
    /// A service's VIP.
    Vip(ServiceId),
    /// An interface of a task, or of an attachment.
    Endpoint(TaskId, EndpointId),
    /// Reserved by the user (`--aux-address`).
    Auxiliary,
}

/// A service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Service {
    pub id: ServiceId,
    pub meta: Meta,
    pub spec: ServiceSpec,
    /// The revision at which `spec.task` or `spec.networks` last changed. Tasks created from an
    /// older version may be out of date: see [`Service::outdates`].
    pub spec_version: Revision,
    /// The spec before the last update.
    pub previous_spec: Option<Box<ServiceSpec>>,
    /// The spec before a series of updates of which none is known to work. No prune takes the
    /// shared image or the volumes that it names.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_good_spec: Option<Box<ServiceSpec>>,
    /// VIPs, in the order of `spec.networks` (and the ingress network when ports are published). A
    /// dual-stack network has two entries, of which the first is IPv4.
    pub vips: Vec<(NetworkId, IpAddr)>,
    /// The published ports, including the port numbers that the cluster chose.
    pub ports: Vec<PortSpec>,
    /// The floating addresses at which `ports` answer. A label `mesh.address` that was set under a
    /// release without them leases none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub floating: BTreeSet<IpAddr>,
    /// The floating addresses that the service had with `previous_spec`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub previous_floating: BTreeSet<IpAddr>,
    /// Whether the label `mesh.dns-name` of `previous_spec` was in effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub previous_has_dns_names: bool,
    /// The same for `mesh.routes`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub previous_has_routes: bool,
    /// The same for all labels of later releases, by key. A new label needs no field of its own.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub previous_labels: BTreeSet<String>,
    /// The `spec_version` since which the spec has its outgoing addresses and ranges, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_since: Option<Revision>,
    /// The last `spec_version` that removed the outgoing addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub egress_until: Option<Revision>,
    /// Marks a service that is being removed. This version never sets it: a removed service leaves
    /// the store at once.
    pub removing: bool,
    /// The status of the last update or rollback.
    pub update: Option<UpdateStatus>,
    /// The task failures of the last update or rollback, at most one for each slot or node.
    pub update_failures: Vec<UpdateFailure>,
    /// The current run, if the service is a job.
    #[serde(default)]
    pub job: Option<JobRun>,
    /// Whether tasks that join no network name their gateway interface `eth0`. A service created by
    /// an earlier release always keeps `gw0`, because its programs may refer to that name.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gateway_as_eth0: bool,
    /// The same for tasks with networks and `NET_ADMIN`. Their name for it is the next `ethN`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub gateway_as_ethn: bool,
    /// The limit of each task, if the label `mesh.bandwidth` is in effect.
    #[serde(default, skip_serializing_if = "Bandwidth::is_unlimited")]
    pub bandwidth: Bandwidth,
    /// Whether the label `mesh.publish-on` of `spec` is in effect. It is ignored if it was set
    /// under a release that did not know it. Any word parses as an interface name, so an upgrade
    /// could otherwise bind the service's ports to an interface that does not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub binds: bool,
    /// Whether the label `mesh.publish-on` of `previous_spec` was in effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub previous_binds: bool,
    /// Whether `spec` has network policy labels that are in effect. Labels that were set under a
    /// release without network policy are ignored until the user adds or changes one, so that an
    /// upgrade alone blocks no traffic.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_policy: bool,
    /// Whether `previous_spec` has network policy labels that were in effect.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub previous_has_policy: bool,
    /// The directions (inbound, outbound) that an automatic rollback left unrestricted, because the
    /// previous spec had no network policy for them. Such a rollback has no API response that could
    /// warn the user, so `meshctl status` warns until the next update.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub opened_by_rollback: Vec<Direction>,
    /// Set while the label `mesh.autoscale` is in effect. A label that was set under a release
    /// without autoscaling is ignored until the service is updated, so that an upgrade alone
    /// removes no tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub autoscaling: Option<Autoscaling>,
    /// The aliases that could hide an outside name, and that the stack's deployers have no grant
    /// for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private_aliases: Option<Box<mesh_types::record::PrivateAliases>>,
    /// Who resolves the tasks' host names that have a dot. Nobody does for a service of an earlier
    /// release, whose neighbours may rely on the outside host of that name.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hostname_scope: Option<HostnameScope>,
    /// The revision at which a deployer lost the service. Tasks of the specs up to then get only a
    /// limited time to stop, whatever their grace period is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub abandoned: Option<Revision>,
    /// The labels that the rules of other deployers' stacks do not select, because the service got
    /// them after those rules. Each entry is a stack and a label's key.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub unselected: BTreeSet<(String, String)>,
    /// The confinements of the stack's deployers. They outlast the last deployer, until an update
    /// does more than scale or restart the service.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub confinements: Confinements,
    /// Set while `spec` runs as a canary beside `previous_spec`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<Canary>,
    /// Why the last update was rolled back, if it failed as a canary.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_canary: Option<String>,
    /// Why the leader has rolled the last update back. Unlike the update's status, it outlasts a
    /// change of scale. Read it through [`Self::update_failure`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failed_update: Option<String>,
    /// When a task's stop last cut connections, if one has since the spec was written. The task
    /// itself may be deleted at once, as after a scale-down.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cut_connections_ms: Option<u64>,
}

/// Who resolves a service's host names that have a dot.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct HostnameScope {
    /// The stacks whose tasks do. `None` means all, for a service that never had a deployer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub stacks: Option<BTreeSet<String>>,
    /// The host names that all resolve nevertheless, as the specs write them. The private ones are
    /// not listed instead, because a task may outlive its spec.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    pub public: BTreeSet<String>,
}

impl HostnameScope {
    /// The stacks to which a spec's host name is limited, if it is.
    pub(crate) fn limit(&self, hostname: &str) -> Option<&BTreeSet<String>> {
        if self.public.contains(hostname) { None } else { self.stacks.as_ref() }
    }
}

impl Service {
    /// The current spec, and the earlier ones to which a user may return.
    pub fn specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let earlier = [self.last_good_spec.as_deref(), self.previous_spec.as_deref()];
        earlier.into_iter().flatten().chain([&self.spec])
    }

    /// Whether a task differs from one that the service would create now. A task is not out of date
    /// if the spec changed and then changed back.
    #[must_use]
    pub fn outdates(&self, task: &Task) -> bool {
        if let Some(run) = self.job {
            return task.iteration != Some(run.iteration);
        }
        let is_current = |task_spec: &TaskSpec| {
            let mut wanted = self.spec.task.clone();
            // Ignore changed registry credentials if the task already has its image.
            if (TaskState::Ready..=TaskState::Running).contains(&task.status.state) {
                wanted.container.registry_auth.clone_from(&task_spec.container.registry_auth);
            }
            // Ignore a change to the image's list of platforms if the task already has a node. The
            // list only restricts scheduling, and a client may fill it in later without changing
            // the image.
            if task.status.state > TaskState::Pending {
                wanted.platforms.clone_from(&task_spec.platforms);
            }
            *task_spec == wanted
        };
        task.spec_version != self.spec_version
            && (!is_current(&task.spec)
                || task.networks != self.spec.networks
                || task.published != self.needs_ingress()
                || (task.is_on_ingress() && Some(task.spec_version) < self.egress_until)
                || self.egress_since.is_some_and(|since| task.spec_version < since))
    }

    /// Whether the tasks must be on the ingress network, whatever their own spec says.
    pub(crate) fn needs_ingress(&self) -> bool {
        !self.ports.is_empty() || self.egress_since.is_some()
    }

    /// Why the last update has failed, if the leader has begun to roll it back.
    #[must_use]
    pub fn update_failure(&self) -> Option<&str> {
        if let Some(reason) = &self.failed_update {
            return Some(reason);
        }

        // Below level 5, the only trace of an automatic rollback is the lack of a previous spec.
        let update = self.update.as_ref()?;
        let is_rollback = matches!(
            update.state,
            UpdateState::RollbackStarted
                | UpdateState::RollbackPaused
                | UpdateState::RollbackCompleted
        );
        (is_rollback && self.previous_spec.is_none()).then_some(update.message.as_str())
    }

    /// The state and policy of the update or rollback in progress, if there is one.
    #[must_use]
    pub fn active_rollout(&self) -> Option<(UpdateState, &UpdatePolicy)> {
        match self.update.as_ref()?.state {
            state @ UpdateState::Updating => Some((state, &self.spec.update)),
            state @ UpdateState::RollbackStarted => Some((state, &self.spec.rollback)),
            UpdateState::Paused
            | UpdateState::Completed
            | UpdateState::RollbackPaused
            | UpdateState::RollbackCompleted => None,
        }
    }
}

/// A new task that ended within its update's monitoring period, or did not start running in time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateFailure {
    pub task: TaskId,
    /// The task's slot. `None` for a global service.
    pub slot: Option<u64>,
    /// The task's node, for a global service.
    pub node: Option<NodeId>,
    /// The task missed the progress deadline.
    #[serde(default)]
    pub overdue: bool,
}

/// The status of an update or rollback.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    pub state: UpdateState,
    /// When the update began, in ms since the epoch.
    pub started_ms: u64,
    /// When the update completed, if it has.
    pub completed_ms: Option<u64>,
    /// A human-readable description.
    pub message: String,
}

/// The state of an update. The names are Docker's.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum UpdateState {
    /// Tasks are being replaced.
    Updating,
    /// Too many new tasks failed. The update waits for the user.
    Paused,
    /// All tasks have the new spec.
    Completed,
    /// Tasks are being rolled back to the previous spec.
    RollbackStarted,
    /// Too many tasks failed during the rollback.
    RollbackPaused,
    /// All tasks have the previous spec again.
    RollbackCompleted,
}

impl UpdateState {
    /// The state's name in the API and the CLI.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Updating => "updating",
            Self::Paused => "paused",
            Self::Completed => "completed",
            Self::RollbackStarted => "rollback_started",
            Self::RollbackPaused => "rollback_paused",
            Self::RollbackCompleted => "rollback_completed",
        }
    }
}

/// A task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Task {
    pub id: TaskId,
    pub meta: Meta,
    pub service: ServiceId,
    /// The service's name when the task was created.
    pub service_name: String,
    /// `None` for global services.
    pub slot: Option<u64>,
    /// The task's node. It is `None` until the task is scheduled, except that a global service's
    /// task has its node from the start.
    pub node: Option<NodeId>,
    /// The [`Service::spec_version`] that the task was created from.
    pub spec_version: Revision,
    pub spec: TaskSpec,
    /// The networks that the task joins.
    pub networks: Vec<NetworkAttachment>,
    /// Whether the task's service publishes ports, or has another need of the ingress network.
    pub published: bool,
    /// The leases of the task's interfaces. Empty while the task is `New`, and after they are
    /// released.
    pub leases: Vec<EndpointLease>,
    /// The desired state. Only managers write it.
    pub desired: TaskState,
    /// The observed state. It comes from the node's reports, or from managers until the task has a
    /// node.
    #[serde(deserialize_with = "crate::store::migrate::legacy_causes::deserialize")]
    pub status: TaskStatus,
    /// When the task's restart delay ends, in ms since the epoch. Its desired state may then
    /// advance from `Ready` or `Pending` to `Running`. The delay begins at the task's creation. If
    /// the task fails, the length of this delay is the basis for its replacement's backoff.
    pub start_at_ms: Option<u64>,
    /// The states that the task went through and their times (ms), newest last. Shown by `service
    /// ps` and `doctor`.
    pub history: Vec<(TaskState, u64)>,
    /// The index of the raft entry that created the task. The tasks of one slot or node are ordered
    /// by this index rather than by time, because managers' clocks may disagree.
    pub made: Revision,
    /// How many restarts in this slot or on this node led to this task. Only restarts within the
    /// restart policy's window count.
    pub attempts: u64,
    /// When counting `attempts` began, in ms since the epoch.
    pub attempts_since_ms: u64,
    /// How far a request to stop the task has progressed.
    pub stop: Stop,
    /// The revision and time (ms since the epoch) at which the task was first known to run.
    pub running: Option<(Revision, u64)>,
    /// In a start-first replacement, the running task that this task will take over from.
    pub replaces: Option<TaskId>,
    /// The job run that the task belongs to.
    #[serde(default)]
    pub iteration: Option<u64>,
    /// The ports that the task holds on its node, from its assignment until it has ended.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "mesh_types::port_ranges")]
    pub host_ports: Vec<PortSpec>,
    /// A copy of the host addresses and interfaces that `host_ports` are bound to.
    ///
    /// Normally the bindings are read from the service's label `mesh.publish-on`. They are copied
    /// here when the service changes its host ports or is removed. Otherwise this task would lose
    /// them, and its ports would answer on all addresses until it has ended.
    #[serde(default, skip_serializing_if = "Bindings::is_empty")]
    pub bindings: Bindings,
    /// The task's share of its node's generic resources.
    #[serde(default)]
    pub generic: Generic,
}

/// The steps that stop a task without losing a connection. First all nodes stop sending it new
/// connections, and only then is its node told to stop it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub enum Stop {
    /// The task should run.
    #[default]
    No,
    /// Nodes are being told to send the task no new connections. Some may not know yet, so its
    /// process keeps running.
    Draining {
        /// The revision at which draining began.
        at: Revision,
        /// When draining began, in ms since the epoch.
        since_ms: u64,
    },
    /// The task's node is told to stop it.
    Released,
}

/// A position that a service fills with one task: a slot or a node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Place {
    /// A slot of a replicated service.
    Slot(u64),
    /// A node, for a global service.
    Node(NodeId),
}

impl Place {
    /// Returns `None` if both `slot` and `node` are `None`. That never happens for a service's
    /// task.
    #[must_use]
    pub fn new(slot: Option<u64>, node: Option<NodeId>) -> Option<Self> {
        slot.map(Self::Slot).or_else(|| node.map(Self::Node))
    }
}

impl Task {
    /// Whether the task's program was started. A short-lived program may exit before it is reported
    /// as running.
    pub(crate) fn has_run(&self) -> bool {
        let status = &self.status;
        self.running.is_some() || status.exit_code.is_some() || status.state == TaskState::Complete
    }

    /// Like [`Self::has_run`], but also while the program runs and is not healthy yet.
    pub(crate) fn has_started(&self) -> bool {
        self.has_run() || self.status.pid.is_some()
    }

    /// The slot or node that the task fills. It never changes.
    #[must_use]
    pub fn place(&self) -> Option<Place> {
        Place::new(self.slot, self.node)
    }

    /// The task's name, `<service>.<slot>.<task id>`. For a global service, the node id replaces
    /// the slot.
    #[must_use]
    pub fn name(&self) -> String {
        match (self.slot, self.node) {
            (Some(slot), _) => format!("{}.{}.{}", self.service_name, slot, self.id),
            (None, Some(node)) => format!("{}.{}.{}", self.service_name, node, self.id),
            (None, None) => format!("{}.{}", self.service_name, self.id),
        }
    }
}
