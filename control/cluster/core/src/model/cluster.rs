//! The cluster's own object: its settings, its CA and its gossip keys.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use mesh_types::{ClusterId, Encryption, EndpointId, Epoch, NodeId, NodeNumber, Vni, spec::Labels};
use serde::{Deserialize, Serialize};

use super::{
    gateway_range::GatewayRange,
    managers::{ExternalCa, InertSettings, Recovered, UnlockKey},
    meta::Meta,
};

/// The cluster object. There is exactly one, created by `swarm init`.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cluster {
    pub id: ClusterId,
    pub meta: Meta,
    pub spec: ClusterSpec,
    /// The root certificate, PEM.
    pub ca_cert_pem: String,
    /// The root CA's private key, PEM (PKCS #8). Empty if only an external CA has the key. The PEM
    /// itself is not encrypted, but the raft log that holds it is encrypted at rest.
    pub ca_key_pem: String,
    /// The secret of the worker token.
    pub worker_secret: [u8; 16],
    /// The secret of the manager token.
    pub manager_secret: [u8; 16],
    /// The digest of the current root certificate. `None` until the root is first rotated.
    #[serde(default)]
    pub ca_id: Option<RootId>,
    /// The rotation of the root certificate that is in progress.
    #[serde(default)]
    pub ca_rotation: Option<Box<CaRotation>>,
    /// How many rotations of the root certificate have been requested.
    #[serde(default)]
    pub ca_forced: u64,
    /// Encrypts gossip datagrams.
    pub gossip_key: [u8; 32],
    /// The generation of `gossip_key`.
    #[serde(default = "GossipKeys::first")]
    pub gossip_epoch: Epoch,
    /// The key that will replace `gossip_key`, during a rotation.
    #[serde(default)]
    pub gossip_next: Option<NextGossipKey>,
    /// The next endpoint id to lease. It never decreases.
    pub next_endpoint: EndpointId,
    /// The next node number to lease. It never decreases.
    pub next_node: NodeNumber,
    /// The next VNI to lease. The counter wraps around, and skips VNIs that are in use.
    pub next_vni: Vni,
    /// Managers that were removed or demoted, oldest first. Their certificates stay valid for a
    /// while, but their raft messages must be rejected.
    #[serde(default)]
    pub removed_managers: Vec<NodeId>,
    /// With autolock, the key that encrypts the managers' own keys on disk.
    #[serde(default)]
    pub unlock_key: Option<UnlockKey>,
    /// The last recovery from a lost quorum or a backup.
    #[serde(default)]
    pub recovered: Option<Recovered>,
}

impl Cluster {
    /// The root certificates that nodes trust, PEM. The last root signs the nodes' certificates.
    #[must_use]
    pub fn roots(&self) -> Vec<&str> {
        let next = self.ca_rotation.iter().map(|rotation| rotation.cert_pem.as_str());
        std::iter::once(self.ca_cert_pem.as_str()).chain(next).collect()
    }

    /// The current gossip key and its successor.
    #[must_use]
    pub fn gossip_keys(&self) -> GossipKeys {
        GossipKeys { key: self.gossip_key, epoch: self.gossip_epoch, next: self.gossip_next }
    }
}

/// SHA-256 of a root certificate (DER).
pub type RootId = [u8; 32];

/// A rotation of the root certificate. Both roots are trusted until every node has a certificate
/// from the new root. Those certificates come with a cross-signed certificate (the new root's key,
/// signed by the old root), so nodes that do not know the new root yet accept them too.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRotation {
    /// The digest of the new root.
    pub id: RootId,
    /// The new root certificate, PEM.
    pub cert_pem: String,
    /// The new root key, PEM (PKCS #8).
    pub key_pem: String,
    /// The new root's public key, cross-signed by the old root, PEM.
    pub cross_pem: String,
    /// The old root certificate, PEM.
    pub replaces: String,
    /// When the rotation began, by the proposer's clock.
    pub started_ms: u64,
}

/// The gossip key of the current epoch and, during a rotation, the key of the next epoch.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct GossipKeys {
    /// The current key.
    #[serde(rename = "gossip_key")]
    pub key: [u8; 32],
    /// The generation of the current key.
    #[serde(rename = "gossip_epoch", default = "GossipKeys::first")]
    pub epoch: Epoch,
    /// The key that will replace the current key.
    #[serde(rename = "gossip_next", default)]
    pub next: Option<NextGossipKey>,
}

/// A gossip key that is being rolled out. Every node can decrypt with it before any node encrypts
/// with it, and every node encrypts with it before the old key is dropped.
#[derive(Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NextGossipKey {
    pub key: [u8; 32],
    /// Whether nodes should now encrypt with this key. Set once all nodes have received it.
    pub in_use: bool,
}

impl GossipKeys {
    /// The first generation.
    #[must_use]
    pub fn first() -> Epoch {
        Epoch::MIN
    }

    /// The generation of the next key.
    #[must_use]
    pub fn next_epoch(&self) -> Epoch {
        self.epoch.next().unwrap_or(Epoch::MIN)
    }

    /// The generation of the key that is used for encryption.
    #[must_use]
    pub fn encryption_epoch(&self) -> Epoch {
        if self.next.is_some_and(|next| next.in_use) { self.next_epoch() } else { self.epoch }
    }
}

// Keys and the secrets of tokens must not appear in logs, so these types do not derive `Debug`.

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Cluster")
            .field("id", &self.id)
            .field("meta", &self.meta)
            .field("spec", &self.spec)
            .field("ca_rotation", &self.ca_rotation)
            .field("gossip", &self.gossip_keys())
            .field("next_endpoint", &self.next_endpoint)
            .field("next_node", &self.next_node)
            .field("next_vni", &self.next_vni)
            .field("removed_managers", &self.removed_managers)
            .field("recovered", &self.recovered)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for CaRotation {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CaRotation")
            .field("id", &self.id)
            .field("started_ms", &self.started_ms)
            .finish_non_exhaustive()
    }
}

impl std::fmt::Debug for GossipKeys {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("GossipKeys").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

impl std::fmt::Debug for NextGossipKey {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NextGossipKey").field("in_use", &self.in_use).finish_non_exhaustive()
    }
}

/// The cluster's settings, as set by the operator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// User labels.
    pub labels: Labels,
    /// The pools from which networks' subnets are leased.
    pub address_pools: Vec<IpNetwork>,
    /// The prefix length of a leased subnet.
    pub subnet_len: u8,
    /// VXLAN's UDP port, 1024–49151.
    pub data_path_port: u16,
    /// How many ended tasks are kept per slot.
    pub task_history: u32,
    /// The lifetime of a node certificate, in seconds.
    pub certificate_secs: u64,
    /// How long a node's daemon and data path must be silent before its tasks are replaced, in
    /// seconds.
    pub reschedule_after_secs: u64,
    /// The settings of encrypted networks.
    #[serde(default)]
    pub encryption: Encryption,
    /// Servers that sign the nodes' certificates in place of the managers.
    #[serde(default)]
    pub external_cas: Vec<ExternalCa>,
    /// Swarm settings that have no effect in mesh. They are only stored and shown.
    #[serde(default)]
    pub inert: InertSettings,
    /// The address range that joining nodes use for their tasks' gateway interfaces (`gw0`). A
    /// cluster created by an earlier release has none, and uses the default.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway_range: Option<GatewayRange>,
    /// Whether published ports answer on the nodes' IPv6 addresses. A cluster of an earlier release
    /// has this off, so that an upgrade exposes nothing new.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub publish_ipv6: bool,
}

impl ClusterSpec {
    /// Parses an address pool.
    ///
    /// # Errors
    /// The text is not an IPv4 network address with a prefix length. The message quotes it.
    pub fn pool(text: &str) -> Result<IpNetwork, String> {
        let pool: IpNetwork = text.parse().map_err(|error| format!("`{text}`: {error}"))?;
        if !pool.is_ipv4() {
            return Err(format!("{pool}: an address pool must be IPv4"));
        }
        if pool.ip() != pool.network() {
            return Err(format!("{pool}: it should be {}/{}", pool.network(), pool.prefix()));
        }
        Ok(pool)
    }

    /// Checks that each address pool has room for a subnet.
    ///
    /// # Errors
    /// The message names a pool that is too small.
    pub fn check_pools(&self) -> Result<(), String> {
        match self.address_pools.iter().find(|pool| pool.prefix() > self.subnet_len) {
            Some(pool) => Err(format!("{pool} is smaller than one subnet of /{}", self.subnet_len)),
            None => Ok(()),
        }
    }
}

impl Default for ClusterSpec {
    fn default() -> Self {
        Self {
            labels: Labels::new(),
            // Swarm's default pool. As in Swarm, 10.0.0.0/24 becomes the ingress network.
            address_pools: vec![
                IpNetwork::new(IpAddr::from([10, 0, 0, 0]), 8)
                    .unwrap_or_else(|_| unreachable!("10.0.0.0/8 is a network")),
            ],
            subnet_len: 24,
            data_path_port: 4789,
            task_history: 5,
            certificate_secs: 90 * 24 * 3600,
            reschedule_after_secs: 15,
            encryption: Encryption::default(),
            external_cas: Vec::new(),
            inert: InertSettings::default(),
            gateway_range: None,
            publish_ipv6: false,
        }
    }
}
