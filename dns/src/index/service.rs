//! A service's record in the form that the index keeps, which takes half the memory.

use std::net::{IpAddr, Ipv6Addr};

use mesh_net_types::{
    NetworkId, ServiceId,
    balance::Balancing,
    binding::Bindings,
    record::{PrivateAliases, ServiceRecord},
    spec::{EndpointMode, PortSpec},
};

use super::slab::Identified;

/// The members of a [`ServiceRecord`].
#[derive(Debug, Clone)]
pub(super) struct Service {
    network: NetworkId,
    pub(super) id: ServiceId,
    pub(super) name: Box<str>,
    pub(super) stack: Option<Box<str>>,
    aliases: Box<[String]>,
    pub(super) ports: Box<[PortSpec]>,
    pub(super) mode: EndpointMode,
    vip: Option<IpAddr>,
    vip6: Option<Ipv6Addr>,
    idle: bool,
    options: Option<Box<Options>>,
}

/// What most services leave at its default.
#[derive(Debug, Clone, Default, PartialEq)]
struct Options {
    bindings: Bindings,
    balancing: Balancing,
    private_aliases: Option<Box<PrivateAliases>>,
}

impl Service {
    pub(super) fn new(record: ServiceRecord) -> Self {
        let options = Options {
            bindings: record.bindings,
            balancing: record.balancing,
            private_aliases: record.private_aliases,
        };
        Self {
            network: record.network,
            id: record.id,
            name: record.name.into(),
            stack: record.stack.map(String::into_boxed_str),
            aliases: record.aliases.into(),
            ports: record.ports.into(),
            mode: record.mode,
            vip: record.vip,
            vip6: record.vip6,
            idle: record.idle,
            options: if options == Options::default() { None } else { Some(Box::new(options)) },
        }
    }

    pub(super) fn record(&self) -> ServiceRecord {
        let options = self.options.as_deref().cloned().unwrap_or_default();
        ServiceRecord {
            network: self.network,
            id: self.id,
            name: self.name.to_string(),
            stack: self.stack.as_deref().map(str::to_owned),
            aliases: self.aliases.to_vec(),
            ports: self.ports.to_vec(),
            mode: self.mode,
            vip: self.vip,
            vip6: self.vip6,
            idle: self.idle,
            bindings: options.bindings,
            balancing: options.balancing,
            private_aliases: options.private_aliases,
        }
    }

    pub(super) fn vips(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.vip.into_iter().chain(self.vip6.map(IpAddr::V6))
    }
}

impl Identified for Service {
    type Id = ServiceId;

    fn id(&self) -> ServiceId {
        self.id
    }
}
