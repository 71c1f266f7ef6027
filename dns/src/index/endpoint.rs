//! An endpoint's record in the form that the index keeps, which takes half the memory.

use std::net::{IpAddr, Ipv6Addr};

use mesh_net_types::{
    EndpointId, NetworkId, NodeNumber, ServiceId, TaskId,
    binding::Bindings,
    record::{DottedHostname, EndpointRecord, EndpointState},
    spec::PortSpec,
};

use super::slab::Identified;

/// The members of an [`EndpointRecord`].
#[derive(Debug, Clone)]
pub(super) struct Endpoint {
    pub(super) id: EndpointId,
    network: NetworkId,
    node: NodeNumber,
    address: IpAddr,
    address6: Option<Ipv6Addr>,
    pub(super) task: TaskId,
    pub(super) task_name: Box<str>,
    pub(super) service: ServiceId,
    pub(super) state: EndpointState,
    pub(super) last_resort: bool,
    options: Option<Box<Options>>,
}

/// What most endpoints leave at its default.
#[derive(Debug, Clone, Default, PartialEq)]
struct Options {
    host_ports: Vec<PortSpec>,
    bindings: Bindings,
    aliases: Vec<String>,
    hostname: Option<String>,
    dotted_hostname: Option<Box<DottedHostname>>,
}

impl Endpoint {
    pub(super) fn new(record: EndpointRecord) -> Self {
        let options = Options {
            host_ports: record.host_ports,
            bindings: record.bindings,
            aliases: record.aliases,
            hostname: record.hostname,
            dotted_hostname: record.dotted_hostname,
        };
        Self {
            id: record.id,
            network: record.network,
            node: record.node,
            address: record.address,
            address6: record.address6,
            task: record.task,
            task_name: record.task_name.into(),
            service: record.service,
            state: record.state,
            last_resort: record.last_resort,
            options: if options == Options::default() { None } else { Some(Box::new(options)) },
        }
    }

    pub(super) fn record(&self) -> EndpointRecord {
        let options = self.options.as_deref().cloned().unwrap_or_default();
        EndpointRecord {
            id: self.id,
            network: self.network,
            node: self.node,
            address: self.address,
            address6: self.address6,
            task: self.task,
            task_name: self.task_name.to_string(),
            service: self.service,
            state: self.state,
            last_resort: self.last_resort,
            host_ports: options.host_ports,
            bindings: options.bindings,
            aliases: options.aliases,
            hostname: options.hostname,
            dotted_hostname: options.dotted_hostname,
        }
    }

    pub(super) fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        std::iter::once(self.address).chain(self.address6.map(IpAddr::V6))
    }

    pub(super) fn aliases(&self) -> &[String] {
        self.options.as_ref().map(|options| options.aliases.as_slice()).unwrap_or_default()
    }

    pub(super) fn hostname(&self) -> Option<&str> {
        self.options.as_ref()?.hostname.as_deref()
    }

    pub(super) fn dotted_hostname(&self) -> Option<&DottedHostname> {
        self.options.as_ref()?.dotted_hostname.as_deref()
    }
}

impl Identified for Endpoint {
    type Id = EndpointId;

    fn id(&self) -> EndpointId {
        self.id
    }
}
