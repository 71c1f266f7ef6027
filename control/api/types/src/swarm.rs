//! `/swarm`.

use serde::{Deserialize, Serialize};

use crate::{Map, TlsInfo, Version, is_default};

/// `GET /swarm`.
#[derive(Debug, Clone, PartialEq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Swarm {
    #[serde(rename = "ID")]
    pub id: String,
    pub version: Version,
    pub created_at: String,
    pub updated_at: String,
    pub spec: ClusterSpec,
    #[serde(rename = "TLSInfo")]
    pub tls_info: TlsInfo,
    pub root_rotation_in_progress: bool,
    pub default_addr_pool: Option<Vec<String>>,
    pub subnet_size: u8,
    pub data_path_port: u16,
    /// A mesh extension: the address range that joining nodes use for their tasks' default-route
    /// interfaces (`gw0`).
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway_range: String,
    /// Omitted in `GET /info`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub join_tokens: Option<JoinTokens>,
}

/// The tokens that admit nodes.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct JoinTokens {
    pub worker: String,
    pub manager: String,
}

/// The cluster settings that an operator can change. In `POST /swarm/init`, a field that is zero
/// gets its default.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ClusterSpec {
    pub name: String,
    pub labels: Map,
    pub orchestration: Orchestration,
    pub raft: RaftConfig,
    pub dispatcher: Dispatcher,
    #[serde(rename = "CAConfig")]
    pub ca_config: CaConfig,
    pub task_defaults: Map,
    pub encryption_config: EncryptionConfig,
    /// A mesh extension: whether published ports answer on the nodes' IPv6 addresses. It defaults
    /// to true for a new cluster. An update that omits it keeps the current value.
    #[serde(rename = "PublishIPv6", skip_serializing_if = "Option::is_none")]
    pub publish_ipv6: Option<bool>,
}

/// The settings for task history and rescheduling in a [`ClusterSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Orchestration {
    pub task_history_retention_limit: Option<i64>,
    /// A mesh extension: how long a node must be unresponsive before its tasks are replaced, in
    /// nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reschedule_after: Option<u64>,
}

/// The raft settings in a [`ClusterSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct RaftConfig {
    pub snapshot_interval: u64,
    pub keep_old_snapshots: u64,
    pub log_entries_for_slow_followers: u64,
    pub election_tick: u64,
    pub heartbeat_tick: u64,
}

/// The settings for node heartbeats in a [`ClusterSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Dispatcher {
    /// Nanoseconds.
    pub heartbeat_period: u64,
}

/// The certificate authority's settings in a [`ClusterSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct CaConfig {
    /// Nanoseconds.
    pub node_cert_expiry: u64,
    #[serde(rename = "ExternalCAs", skip_serializing_if = "Vec::is_empty")]
    pub external_cas: Vec<ExternalCa>,
    #[serde(rename = "SigningCACert", skip_serializing_if = "String::is_empty")]
    pub signing_ca_cert: String,
    #[serde(rename = "SigningCAKey", skip_serializing_if = "String::is_empty")]
    pub signing_ca_key: String,
    /// Incrementing this field rotates the root certificate.
    #[serde(skip_serializing_if = "is_default")]
    pub force_rotate: u64,
}

/// An external certificate authority in a [`CaConfig`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ExternalCa {
    pub protocol: String,
    #[serde(rename = "URL")]
    pub url: String,
    #[serde(skip_serializing_if = "Map::is_empty")]
    pub options: Map,
    #[serde(rename = "CACert")]
    pub ca_cert: String,
}

/// The settings for autolock and for encrypted networks in a [`ClusterSpec`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct EncryptionConfig {
    pub auto_lock_managers: bool,
    /// A mesh extension: how often each pair of nodes rotates its keys for encrypted networks, in
    /// nanoseconds.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub key_rotation: Option<u64>,
    /// A mesh extension: the cipher of encrypted networks, or `auto`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_cipher: Option<String>,
}

/// `POST /swarm/init`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SwarmInit {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub data_path_port: u32,
    pub force_new_cluster: bool,
    pub spec: ClusterSpec,
    pub auto_lock_managers: bool,
    pub availability: String,
    pub default_addr_pool: Vec<String>,
    pub subnet_size: u32,
    /// A mesh extension: see [`Swarm::gateway_range`].
    #[serde(skip_serializing_if = "String::is_empty")]
    pub gateway_range: String,
}

/// `POST /swarm/join`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct SwarmJoin {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub remote_addrs: Vec<String>,
    pub join_token: String,
    pub availability: String,
}

/// `POST /swarm/unlock`, and the response to `GET /swarm/unlockkey`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_debug_implementations, reason = "the key is never printed")]
pub struct SwarmUnlock {
    /// `SWMKEY-1-…`; empty without autolock.
    pub unlock_key: String,
}

/// The first line of the body of `POST /mesh/swarm/restore`. The backup follows it.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "as in `SwarmInit` and `SwarmUnlock`")]
#[allow(missing_debug_implementations, reason = "the key is never printed")]
pub struct SwarmRestore {
    pub listen_addr: String,
    pub advertise_addr: String,
    pub data_path_addr: String,
    pub availability: String,
    pub unlock_key: String,
}
