//! Attachments: network namespaces on the cluster's networks that are no tasks of services.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_types::{NodeId, ServiceId, TaskId, mac::Mac, spec::PortSpec, task::EndpointLease};
use serde::{Deserialize, Serialize};

/// A namespace that its node has asked leases for. The node alone makes, changes and ends it: no
/// loop of the leader looks at it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Attachment {
    /// To records, the data plane and the resolver it is a task, and this is its id.
    pub id: TaskId,
    /// Its node.
    pub node: NodeId,
    /// What was asked for, with all addresses filled in.
    pub spec: AttachmentSpec,
    /// One for each interface, in their order, then `gw0`.
    pub leases: Vec<EndpointLease>,
    /// The services that interfaces serve for, by the interfaces' names.
    pub services: BTreeMap<String, ServiceId>,
}

/// All that a node wants for one namespace.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct AttachmentSpec {
    /// What its runtime calls it.
    pub container: String,
    /// Its name in DNS.
    pub name: String,
    /// Whether it takes `gw0` and the default route, unless all its networks are internal.
    pub way_out: bool,
    /// One for each network.
    pub interfaces: Vec<Interface>,
}

/// An attachment's interface on one network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Interface {
    /// Its name inside the namespace.
    pub ifname: String,
    /// The network's name.
    pub network: String,
    /// `None`: any that is free.
    pub address: Option<IpAddr>,
    /// `None`: its endpoint's.
    #[serde(default)]
    pub mac: Option<Mac>,
    /// More names on this network.
    pub aliases: Vec<String>,
    /// The name of the service behind whose VIP it serves.
    pub service: Option<String>,
    /// Ports of its node that lead to the namespace.
    pub ports: Vec<PortSpec>,
    /// It is not plugged in yet: its service sends it nothing.
    pub starting: bool,
}

impl Attachment {
    /// Of one node.
    pub const PER_NODE_MAX: usize = 1024;
    /// Networks of one.
    pub const INTERFACES_MAX: usize = 16;
    /// Aliases on one network.
    pub const ALIASES_MAX: usize = 32;
    /// Ports that one interface asks for.
    pub const PORTS_MAX: usize = 256;

    /// Each interface with its lease.
    pub fn interfaces(&self) -> impl Iterator<Item = (&Interface, &EndpointLease)> {
        self.spec.interfaces.iter().zip(&self.leases)
    }
}

impl AttachmentSpec {
    /// Its ports, each once: runtimes tell every network of all of them.
    #[must_use]
    pub fn ports(&self) -> Vec<PortSpec> {
        let mut ports: Vec<PortSpec> =
            self.interfaces.iter().flat_map(|interface| &interface.ports).copied().collect();
        ports.sort_unstable();
        ports.dedup();
        ports
    }
}
