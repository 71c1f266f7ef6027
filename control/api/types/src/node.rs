//! `/nodes`.

use serde::{Deserialize, Serialize};

use crate::{GenericResource, Map, Version, is_default};

/// A node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Node {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: NodeSpec,
    pub description: NodeDescription,
    pub status: NodeStatus,
    /// Absent for workers. Clients recognise managers by this field.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub manager_status: Option<ManagerStatus>,
    /// A mesh extension: problems on the machine that its operator should check.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub advice: Vec<String>,
    /// A mesh extension: the node's load balancer for published ports. Absent if the node uses the
    /// eBPF balancer.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub balancer: Option<BalancerInfo>,
    /// A mesh extension: set if the node is behind NAT, or accepts no inbound connections.
    #[serde(rename = "NAT", skip_serializing_if = "Option::is_none")]
    pub nat: Option<NatInfo>,
}

/// A mesh extension: the private address and the reachability of a node behind NAT.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NatInfo {
    /// The address of the node's own network interface, before NAT.
    pub private_addr: String,
    /// Whether the node accepts no inbound connections. If false, it is behind 1:1 NAT.
    pub outbound_only: bool,
}

impl NatInfo {
    /// The node's kind of NAT as it is shown to users: `outbound-only` or `1:1`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.outbound_only { "outbound-only" } else { "1:1" }
    }
}

/// A mesh extension: the load balancer for a node's published ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct BalancerInfo {
    /// The balancer's name, as in `meshd --balancer`.
    pub name: String,
    /// A shell command that lists the balancer's services and backends when it is run on the node.
    pub command: String,
}

impl BalancerInfo {
    /// Describes IPVS running in the named network namespace.
    #[must_use]
    pub fn ipvs(netns: &str) -> Self {
        Self { name: "ipvs".to_owned(), command: format!("ip netns exec {netns} ipvsadm -Ln") }
    }
}

/// The node's settings that an operator chooses.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NodeSpec {
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    pub labels: Map,
    /// `worker` or `manager`.
    pub role: String,
    /// `active`, `pause` or `drain`.
    pub availability: String,
}

/// The properties that a node reports about itself.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct NodeDescription {
    pub hostname: String,
    pub platform: Platform,
    pub resources: Resources,
    pub engine: EngineDescription,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    /// A mesh extension: the address range for tasks' default-route interfaces (`gw0`). Set only if
    /// the node's range differs from the cluster's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub gateway_range: Option<String>,
    /// A mesh extension: whether the node allows privileged tasks.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub allow_privileged: bool,
    /// A mesh extension: the paths and CDI names of the devices that tasks may ask for.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub allow_devices: Vec<String>,
}

/// The platform of a machine or of an image. For an image, an empty field matches any value.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Platform {
    #[serde(skip_serializing_if = "String::is_empty")]
    pub architecture: String,
    #[serde(rename = "OS", skip_serializing_if = "String::is_empty")]
    pub os: String,
}

/// A node's CPUs, memory and generic resources, in [`NodeDescription`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Resources {
    #[serde(rename = "NanoCPUs")]
    pub nano_cpus: u64,
    pub memory_bytes: u64,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub generic_resources: Vec<GenericResource>,
}

/// The version, labels and plugins of a node's daemon, in [`NodeDescription`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct EngineDescription {
    pub engine_version: String,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Map,
    /// The node's drivers, listed as Docker plugins, such as `{"Type":"Network","Name":"overlay"}`.
    pub plugins: Vec<Map>,
}

/// The cluster's root of trust.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct TlsInfo {
    /// The root certificate, PEM.
    pub trust_root: String,
    /// The root certificate's subject, as base64 of DER.
    pub cert_issuer_subject: String,
    /// The root certificate's public key, as base64 of DER.
    pub cert_issuer_public_key: String,
}

/// Whether a node is alive.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct NodeStatus {
    /// `unknown`, `down`, `ready` or `disconnected`.
    pub state: String,
    /// Why the node is not ready.
    #[serde(skip_serializing_if = "is_default")]
    pub message: String,
    /// The advertised address without its port.
    pub addr: String,
}

/// A manager's raft status.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct ManagerStatus {
    /// Whether this manager is the leader. It is sent even if false, because mesh's output
    /// templates read it.
    pub leader: bool,
    /// `unknown`, `unreachable` or `reachable`.
    pub reachability: String,
    /// The address and port at which other managers reach this manager.
    pub addr: String,
    /// A mesh extension: the manager is not a voter, because it has left or has only just joined.
    #[serde(skip_serializing_if = "is_default")]
    pub no_vote: bool,
}
