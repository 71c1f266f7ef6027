//! One local network, its id, and the three networks that every node has.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use mesh_types::{
    NetworkId, Vni,
    record::{LocalOptions, NetworkRecord, Subnet},
    spec::NetworkSpec,
};
use serde::{Deserialize, Serialize};

use super::NetworkError;

/// The default network. Its containers have no DNS names.
pub const BRIDGE: NetworkId = local_id(0xb41d_6e52_7c03 << 80);
/// The `host` network: its containers share the node's network namespace.
pub const HOST: NetworkId = local_id(0x4057_a9c1_e836 << 80);
/// The `none` network: its containers have only a loopback interface.
pub const NONE: NetworkId = local_id(0x909e_35fb_d148 << 80);

/// The driver option that names Docker's bridge device. mesh has no such device.
pub const BRIDGE_NAME_OPTION: &str = "com.docker.network.bridge.name";

/// The low 48 bits of every local network's id. So an id alone shows whether it names a local
/// network or an overlay, even after the network is gone.
const MARK: u128 = 0x10ca_17e3_9d5b;
const MARK_MASK: u128 = (1 << 48) - 1;
const NAME_MAX: usize = 255;

pub(super) const fn local_id(random: u128) -> NetworkId {
    NetworkId::from_bits((random & !MARK_MASK) | MARK)
}

/// Whether this is the id of a local network.
#[must_use]
pub fn is_local(id: NetworkId) -> bool {
    id.bits() & MARK_MASK == MARK
}

/// A network's id as clients see it. As in Docker, a local network's id has 64 hexadecimal digits.
#[must_use]
pub fn display_id(id: NetworkId) -> String {
    if is_local(id) { format!("{0:032x}{0:032x}", id.bits()) } else { id.to_string() }
}

/// The user's settings for a local network.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spec {
    /// The settings that overlays have too.
    pub common: NetworkSpec,
    /// The settings for the data plane.
    pub local: LocalOptions,
    /// The host address for ports that are published without an address.
    pub host_ip: Option<IpAddr>,
}

impl Spec {
    pub(super) fn bridge_name(&self) -> Option<&String> {
        self.common.options.get(BRIDGE_NAME_OPTION).filter(|name| !name.is_empty())
    }

    /// The default settings.
    #[must_use]
    pub fn named(name: &str) -> Self {
        let common = NetworkSpec {
            name: name.to_owned(),
            labels: Default::default(),
            subnet: None,
            gateway: None,
            ip_range: None,
            ipv6: None,
            aux_addresses: Default::default(),
            mtu: None,
            attachable: false,
            internal: false,
            ingress: false,
            encrypted: false,
            options: Default::default(),
        };
        Self { common, local: LocalOptions::default(), host_ip: None }
    }
}

/// A network of one node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Network {
    /// The network's id.
    pub id: NetworkId,
    /// The network's number on this node, from which [`Vni::local`] derives its VNI.
    pub number: u16,
    /// When it was created, in milliseconds since the Unix epoch.
    pub created_ms: u64,
    /// The user's settings.
    pub spec: Spec,
    /// At most one subnet of each family, IPv4 first. `host` and `none` have no subnet.
    pub subnets: Vec<Subnet>,
}

impl Network {
    pub(super) fn predefined() -> [Self; 3] {
        [(BRIDGE, "bridge"), (HOST, "host"), (NONE, "none")].map(|(id, name)| Self {
            id,
            number: 0,
            created_ms: 0,
            spec: Spec::named(name),
            subnets: Vec::new(),
        })
    }

    /// The network's name.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.spec.common.name
    }

    /// Tells the user who named this network's bridge what to use in place of that name.
    pub(super) fn bridge_name_warning(&self) -> Option<String> {
        let (name, link, subnet) = (self.name(), self.spec.bridge_name()?, self.subnets.first()?);
        Some(format!(
            "network {name} needs no bridge, so the host has no link {link}, and firewall rules \
             for that name match nothing: write `-i mv+ -s {0}` and `-o mv+ -d {0}` instead",
            subnet.range
        ))
    }

    /// Docker's name for the network's driver.
    #[must_use]
    pub fn driver(&self) -> &'static str {
        match self.id {
            HOST => "host",
            NONE => "null",
            _ => self.spec.local.parent.as_ref().map_or("bridge", |parent| parent.mode.driver()),
        }
    }

    /// Whether this is `bridge`, `host` or `none`, which every node has.
    #[must_use]
    pub fn is_predefined(&self) -> bool {
        is_predefined(self.id)
    }

    /// The part of a subnet that addresses are leased from, if the user named one.
    pub(super) fn ip_range(&self, subnet: IpNetwork) -> Option<IpNetwork> {
        match subnet {
            IpNetwork::V4(_) => self.spec.common.ip_range,
            IpNetwork::V6(_) => self.spec.common.ipv6?.ip_range.map(IpNetwork::V6),
        }
    }

    pub(super) fn record(&self) -> Option<NetworkRecord> {
        let (first, more) = self.subnets.split_first()?;
        Some(NetworkRecord {
            id: self.id,
            name: self.name().to_owned(),
            vni: Vni::local(self.number),
            subnet: first.range,
            gateway: first.gateway,
            more_subnets: more.to_vec(),
            publish_ipv6: false,
            floating: Default::default(),
            routed: Default::default(),
            dns_names: Default::default(),
            egress: Default::default(),
            routes: Default::default(),
            multicast: None,
            mtu: self.spec.common.mtu,
            internal: self.spec.common.internal,
            ingress: false,
            encrypted: false,
            rotated: None,
            local: Some(self.spec.local.clone()),
        })
    }
}

pub(super) fn is_predefined(id: NetworkId) -> bool {
    [BRIDGE, HOST, NONE].contains(&id)
}

pub(super) fn check_name(name: &str) -> Result<(), NetworkError> {
    let is_valid = !name.trim().is_empty()
        && name.len() <= NAME_MAX
        && !name.contains(char::is_control)
        && !name.starts_with("container:");
    is_valid.then_some(()).ok_or_else(|| {
        NetworkError::Invalid(format!(
            "invalid network name {name:?}: use 1 to {NAME_MAX} printable characters that do not \
             begin with `container:`"
        ))
    })
}
