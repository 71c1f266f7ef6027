//! `/tasks`.

use serde::{Deserialize, Serialize};

use crate::{GenericResource, IpamConfig, Map, Port, TaskTemplate, Version, is_default};

/// A task.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Task {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub labels: Map,
    pub spec: TaskTemplate,
    #[serde(rename = "ServiceID")]
    pub service_id: String,
    /// Absent for global services.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub slot: Option<u64>,
    /// Absent while no node is chosen.
    #[serde(rename = "NodeID", skip_serializing_if = "is_default")]
    pub node_id: String,
    pub status: TaskStatus,
    pub desired_state: String,
    /// The job run that the task belongs to.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub job_iteration: Option<Version>,
    /// The task's interfaces. The odd plural in `NetworksAttachments` is Docker's.
    #[serde(rename = "NetworksAttachments")]
    pub networks_attachments: Vec<NetworkAttachment>,
    /// The generic resources, such as GPUs, that are assigned to the task.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub generic_resources: Vec<GenericResource>,
}

/// The observed state of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct TaskStatus {
    pub timestamp: String,
    pub state: String,
    pub message: String,
    #[serde(skip_serializing_if = "is_default")]
    pub err: String,
    /// A mesh extension: a machine-readable cause, so that clients need not parse `Err` and
    /// `Message`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cause: Option<mesh_types::Cause>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub container_status: Option<ContainerStatus>,
    pub port_status: PortStatus,
    /// A mesh extension: the task ended, and its restart policy has no attempts left.
    #[serde(skip_serializing_if = "is_default")]
    pub attempts_spent: bool,
}

/// The ports that a task publishes on its own node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct PortStatus {
    /// The published ports, including the port numbers that the cluster chose.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub ports: Vec<Port>,
}

/// The container id, process id and exit code of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ContainerStatus {
    #[serde(rename = "ContainerID")]
    pub container_id: String,
    #[serde(rename = "PID")]
    pub pid: u32,
    pub exit_code: i32,
}

/// An interface of a task.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NetworkAttachment {
    /// The network.
    pub network: NetworkRef,
    /// The addresses with their prefix lengths.
    pub addresses: Vec<String>,
}

/// A network, in the form in which it appears inside a task's JSON.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NetworkRef {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: NetworkRefSpec,
    #[serde(rename = "IPAMOptions")]
    pub ipam_options: IpamOptions,
}

/// The network's spec in a [`NetworkRef`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NetworkRefSpec {
    pub name: String,
    pub labels: Map,
    /// `{"Name":"overlay"}`.
    pub driver_configuration: Map,
    #[serde(rename = "IPv6Enabled", skip_serializing_if = "is_default")]
    pub ipv6_enabled: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub internal: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub attachable: bool,
    #[serde(skip_serializing_if = "is_default")]
    pub ingress: bool,
    pub scope: String,
}

/// The network's subnets in a [`NetworkRef`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct IpamOptions {
    pub configs: Vec<IpamConfig>,
}
