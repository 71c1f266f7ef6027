//! `/version` and `/info`.

use serde::{Deserialize, Serialize};

use crate::{EncryptionInfo, Map, Swarm};

/// `GET /version`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct VersionInfo {
    pub platform: Map,
    pub components: Vec<ComponentVersion>,
    pub version: String,
    pub api_version: String,
    #[serde(rename = "MinAPIVersion")]
    pub min_api_version: String,
    pub git_commit: String,
    pub go_version: String,
    pub os: String,
    pub arch: String,
    pub kernel_version: String,
    /// Omitted if the build time is unknown.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub build_time: String,
}

/// The version of one component, in the response to `GET /version`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ComponentVersion {
    pub name: String,
    pub version: String,
    pub details: Map,
}

/// The response to `GET /info`. This type has only the fields that Swarm clients read. The daemon's
/// JSON also has some fields with constant values, which other Docker clients expect.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Info {
    #[serde(rename = "ID")]
    pub id: String,
    pub name: String,
    pub server_version: String,
    pub containers: usize,
    pub containers_running: usize,
    pub kernel_version: String,
    pub operating_system: String,
    #[serde(rename = "OSType")]
    pub os_type: String,
    pub architecture: String,
    #[serde(rename = "NCPU")]
    pub ncpu: usize,
    pub mem_total: u64,
    pub docker_root_dir: String,
    pub system_time: String,
    /// The proxies for registries, with user names and passwords masked.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub http_proxy: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub https_proxy: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub no_proxy: String,
    /// A mesh extension: how the node encrypts overlay traffic. Set only if the node is in a
    /// cluster.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub encryption: Option<EncryptionInfo>,
    /// A mesh extension: problems on this machine that its operator should check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// A mesh extension: the node's load balancer for published ports. Absent if the node uses the
    /// eBPF balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancer: Option<crate::BalancerInfo>,
    pub swarm: SwarmInfo,
}

/// The membership of a node, in `GET /info`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SwarmInfo {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub node_addr: String,
    /// A mesh extension: set if the node is behind NAT, or accepts no inbound connections.
    #[serde(rename = "NAT", skip_serializing_if = "Option::is_none")]
    pub nat: Option<crate::NatInfo>,
    /// `inactive`, `pending`, `active`, `error` or `locked`.
    pub local_node_state: String,
    pub control_available: bool,
    pub error: String,
    /// A mesh extension: the machine-readable cause of `Error`. Read it with
    /// [`Self::error_cause()`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error_cause: Option<crate::ErrorCause>,
    pub remote_managers: Option<Vec<RemoteManager>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub nodes: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers: Option<usize>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster: Option<Swarm>,
}

impl SwarmInfo {
    /// Returns the error's cause.
    #[must_use]
    pub fn error_cause(&self) -> Option<crate::ErrorCause> {
        self.error_cause
    }
}

/// The id and address of a manager that the responding node knows.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct RemoteManager {
    #[serde(rename = "NodeID")]
    pub node_id: String,
    pub addr: String,
}
