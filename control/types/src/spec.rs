//! The network and service specs that users submit, after the API has parsed and validated them.

use core::time::Duration;
use std::{collections::BTreeMap, net::IpAddr};

use ipnetwork::IpNetwork;
pub use mesh_net_types::spec::{EndpointMode, Labels, PortSpec};
use serde::{Deserialize, Serialize};

use crate::{
    container::Container, ids::NetworkId, ipv6::Ipv6Spec, net::Mtu, resources::Resources,
    task_state::TaskState,
};

/// The label that chooses a service's VIPs: addresses of its networks, with commas between them.
pub const VIP_LABEL: &str = "mesh.vip";

/// The label of a service whose `node.hostname` constraints were added by an import.
pub const PINNED_LABEL: &str = "mesh.import-pinned";

/// The cluster's label that holds the level, unless it is `false`.
pub const HOLD_LABEL: &str = "mesh.hold-level";

/// Whether a cluster with these labels holds its level.
#[must_use]
pub fn holds_level(labels: &Labels) -> bool {
    labels.get(HOLD_LABEL).is_some_and(|value| value != "false")
}

/// The user's settings for a network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkSpec {
    /// The network's name, which is unique in the cluster.
    pub name: String,
    /// User labels.
    pub labels: Labels,
    /// The IPv4 subnet, or `None` to lease one from the cluster's pool.
    pub subnet: Option<IpNetwork>,
    /// The gateway address inside the subnet, or `None` for the first host.
    pub gateway: Option<IpAddr>,
    /// Addresses are leased from this part of the subnet only.
    pub ip_range: Option<IpNetwork>,
    /// The IPv6 settings, if the network has IPv6 addresses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ipv6: Option<Ipv6Spec>,
    /// Reserved addresses in the network's subnets, which are never leased. The keys are names that
    /// the user chose.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub aux_addresses: BTreeMap<String, IpAddr>,
    /// MTU of the tasks' interfaces, or `None` to derive it from the underlay.
    pub mtu: Option<Mtu>,
    /// Whether standalone containers and CNI pods may attach.
    pub attachable: bool,
    /// Whether the network is internal. A task that is only on internal networks has no external
    /// connectivity.
    pub internal: bool,
    /// Whether this is the network that carries published ports. A cluster has one.
    pub ingress: bool,
    /// Whether packets between nodes are encrypted. A packet that cannot be encrypted is not sent.
    #[serde(default)]
    pub encrypted: bool,
    /// Driver options as the user gave them, echoed by `inspect`.
    pub options: Labels,
}

/// The user's settings for a service.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ServiceSpec {
    /// The service's name, which is unique in the cluster.
    pub name: String,
    /// Labels of the service object.
    pub labels: Labels,
    /// How many tasks the service has.
    pub mode: ServiceMode,
    /// What each task runs.
    pub task: TaskSpec,
    /// Networks that the tasks join, in the order of their interfaces.
    pub networks: Vec<NetworkAttachment>,
    /// How the service is reached by name.
    pub endpoint_mode: EndpointMode,
    /// Published ports.
    pub ports: Vec<PortSpec>,
    /// How tasks are replaced when the spec changes.
    pub update: UpdatePolicy,
    /// How tasks are replaced during a rollback to the previous spec.
    pub rollback: UpdatePolicy,
    /// The spec as JSON in the Docker API's format, which `inspect` returns byte for byte. Only the
    /// API server interprets it.
    pub raw: Option<String>,
}

impl ServiceSpec {
    /// The stack that the service belongs to, according to the label that `stack deploy` sets.
    #[must_use]
    pub fn stack(&self) -> Option<&str> {
        // A stack's name is a prefix of its services' names, which are DNS labels. So it cannot be
        // longer than a DNS label.
        const STACK_MAX: usize = 63;
        let stack = self.labels.get("com.docker.stack.namespace")?;
        (1..=STACK_MAX).contains(&stack.len()).then_some(stack.as_str())
    }
}

/// How many tasks a service has.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceMode {
    /// A fixed number of replicas, on any eligible nodes.
    Replicated {
        /// The number of replicas.
        replicas: u64,
    },
    /// One task on each eligible node.
    Global,
    /// A fixed number of replicas, each of which runs a task to completion.
    ReplicatedJob {
        /// How many tasks run at a time. Zero means all at once.
        max_concurrent: u64,
        /// How many tasks must complete in total.
        completions: u64,
    },
    /// Each eligible node runs one task to completion.
    GlobalJob,
}

impl ServiceMode {
    /// The name that users write.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Replicated { .. } => "replicated",
            Self::Global => "global",
            Self::ReplicatedJob { .. } => "replicated-job",
            Self::GlobalJob => "global-job",
        }
    }

    /// Whether the service's tasks are meant to run to completion.
    #[must_use]
    pub fn is_job(self) -> bool {
        matches!(self, Self::ReplicatedJob { .. } | Self::GlobalJob)
    }
}

/// One network that a service's tasks join.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkAttachment {
    /// The network's id.
    pub network: NetworkId,
    /// Additional names of the service on that network.
    pub aliases: Vec<String>,
}

/// The settings of a task. `mesh_control::level` explains how to add a field.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct TaskSpec {
    /// The image's name. For a host program ([`Runtime::Process`]) it is only descriptive.
    pub image: String,
    /// The executor that runs the task.
    pub runtime: Runtime,
    /// Overrides the image's entry point (Docker's `Command`).
    pub command: Vec<String>,
    /// The command's arguments. For a host program, `command` followed by `args` is the whole
    /// argument vector.
    pub args: Vec<String>,
    /// Environment variables, as `KEY=value`.
    pub env: Vec<String>,
    /// Working directory.
    pub dir: Option<String>,
    /// The host name. The default is [`TaskId::hostname`](crate::TaskId::hostname).
    pub hostname: Option<String>,
    /// Labels of the container.
    pub labels: Labels,
    /// The signal that asks the task to stop. The default is SIGTERM.
    pub stop_signal: Option<String>,
    /// The time between the stop signal and SIGKILL. The default is 10 s.
    pub stop_grace_period: Option<Duration>,
    /// What happens when a task ends.
    pub restart: RestartPolicy,
    /// A node may run the task only if it meets all of these constraints.
    pub constraints: Vec<Constraint>,
    /// `--force` increments this, to replace tasks whose spec is otherwise unchanged.
    pub force_update: u64,
    /// The task's DNS settings.
    #[serde(default)]
    pub dns: DnsSpec,
    /// The task's resource limits and reservations.
    #[serde(default)]
    pub resources: Resources,
    /// The service's tasks are spread over the values of these labels, in order of priority.
    #[serde(default)]
    pub spread: Vec<Spread>,
    /// How many of the service's tasks one node may run. Zero means no limit.
    #[serde(default)]
    pub max_per_node: u64,
    /// The platforms that the image supports. A node must match one of them. If the list is empty,
    /// any node matches.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub platforms: Vec<Platform>,
    /// The container settings, if the task runs in a container.
    #[serde(default, skip_serializing_if = "Container::is_default")]
    pub container: Container,
    /// Ports that are published only on the task's own node (`mode=host`). If the cluster chooses a
    /// port number, it is filled in before the spec is sent to the node.
    #[serde(default, skip_serializing_if = "Vec::is_empty", with = "crate::port_ranges")]
    pub host_ports: Vec<PortSpec>,
    /// Whether the task runs in its node's network namespace (`--network host`).
    #[serde(default, skip_serializing_if = "core::ops::Not::not")]
    pub host_network: bool,
}

/// A task's DNS settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct DnsSpec {
    /// Servers for names outside the cluster, instead of the node's.
    pub servers: Vec<IpAddr>,
    /// Search domains for a name that does not resolve as it is. An empty list means the node's
    /// domains, and `.` alone means no domains.
    pub search: Vec<String>,
    /// Options of resolv.conf(5).
    pub options: Vec<String>,
}

/// How the tasks of a service are replaced, one batch after the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdatePolicy {
    /// How many tasks are replaced at a time. Zero means all at once.
    pub parallelism: u64,
    /// Pause between a batch and the next.
    pub delay: Duration,
    /// What happens when too many of the new tasks fail.
    pub on_failure: FailureAction,
    /// How long a new task is watched once it runs. If it ends by itself within this time, that
    /// counts as a failure of the update.
    pub monitor: Duration,
    /// The fraction of new tasks that may fail before `on_failure` applies, in parts per million.
    pub max_failure_ppm: u32,
    /// Whether the old task ends before or after the new one takes traffic.
    pub order: UpdateOrder,
    /// A new task that is not running within this time counts as failed. `None` means no deadline.
    #[serde(default)]
    pub deadline: Option<Duration>,
}

impl Default for UpdatePolicy {
    /// Swarm's defaults.
    fn default() -> Self {
        Self {
            parallelism: 1,
            delay: Duration::ZERO,
            on_failure: FailureAction::Pause,
            monitor: Duration::from_secs(5),
            max_failure_ppm: 0,
            order: UpdateOrder::StopFirst,
            deadline: None,
        }
    }
}

/// What happens to an update whose tasks fail.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum FailureAction {
    /// The update pauses until the user updates the service again.
    #[default]
    Pause,
    /// The update continues.
    Continue,
    /// The service rolls back to its previous spec. If a rollback fails, this acts like `Pause`.
    Rollback,
}

/// Whether the old task ends before or after the new one takes traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum UpdateOrder {
    /// The old task ends first.
    #[default]
    StopFirst,
    /// The new task takes traffic first.
    StartFirst,
}

/// A condition on nodes, as `--constraint` gives it: `node.labels.zone==a`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Constraint {
    /// The node attribute to compare.
    pub key: ConstraintKey,
    /// True for `==`, false for `!=`.
    pub equal: bool,
    /// The value to compare with. Ids and labels are case-sensitive; names and roles are not.
    pub value: String,
}

/// The node attribute that a [`Constraint`] compares.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ConstraintKey {
    /// `node.id`
    Id,
    /// `node.hostname`
    Hostname,
    /// `node.role`
    Role,
    /// `node.labels.KEY`; a node without the label has the empty value.
    Label(String),
    /// `node.ip`, compared with an address or with a subnet that contains the node's address.
    Ip,
    /// `node.platform.os`
    Os,
    /// `node.platform.arch`. Both the OCI name and the kernel's name work: `amd64` equals `x86_64`.
    Architecture,
    /// `engine.labels.KEY`, from the node's own configuration. Otherwise it works like a node
    /// label.
    EngineLabel(String),
}

/// Spreads tasks evenly over the values of a node label (`--placement-pref
/// spread=node.labels.zone`). Nodes without the label form one group.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spread {
    /// The label's key.
    pub label: String,
}

/// A platform that an image supports. An empty field matches anything.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Platform {
    /// The CPU architecture. Both the OCI name and the kernel's name work: `amd64` equals `x86_64`.
    pub architecture: String,
    /// The operating system, such as `linux`.
    pub os: String,
}

/// Which executor runs a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Runtime {
    /// A host binary in the task's namespaces.
    Process,
    /// An image, through an OCI runtime.
    #[default]
    Oci,
}

impl Runtime {
    /// The name that users write.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Process => "process",
            Self::Oci => "oci",
        }
    }
}

/// What happens when a task ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RestartPolicy {
    /// When to replace the task.
    pub condition: RestartCondition,
    /// Pause before the replacement starts.
    pub delay: Duration,
    /// The maximum number of restart attempts. `None` means no limit.
    pub max_attempts: Option<u64>,
    /// The period over which attempts are counted. Zero counts all attempts since the replica was
    /// created.
    pub window: Duration,
}

impl Default for RestartPolicy {
    fn default() -> Self {
        Self {
            condition: RestartCondition::Any,
            delay: Duration::from_secs(5),
            max_attempts: None,
            window: Duration::ZERO,
        }
    }
}

impl RestartPolicy {
    /// Whether a task that ended in the state `end` should restart, ignoring the attempt limit.
    #[must_use]
    pub fn should_restart(&self, end: TaskState) -> bool {
        match self.condition {
            RestartCondition::None => false,
            RestartCondition::OnFailure => end != TaskState::Complete,
            RestartCondition::Any => true,
        }
    }

    /// The maximum number of attempts, or `None` for no limit. As in Swarm, a configured limit of
    /// zero also means no limit.
    #[must_use]
    pub fn limit(&self) -> Option<u64> {
        self.max_attempts.filter(|limit| *limit > 0)
    }

    /// Whether `attempts` has reached the limit.
    #[must_use]
    pub fn is_spent(&self, attempts: u64) -> bool {
        self.limit().is_some_and(|limit| attempts >= limit)
    }

    /// How long an attempt counts towards the limit, in milliseconds. `None` means for ever.
    #[must_use]
    pub fn window_ms(&self) -> Option<u64> {
        let window = u64::try_from(self.window.as_millis()).unwrap_or(u64::MAX);
        (window > 0).then_some(window)
    }
}

/// When an ended task is replaced.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RestartCondition {
    /// Never.
    None,
    /// After a failure.
    OnFailure,
    /// Always.
    Any,
}
