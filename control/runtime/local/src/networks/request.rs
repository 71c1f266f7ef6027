//! The networks and ports that a container requests, and the leases that it holds while it runs.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
};

use mesh_types::{
    Mac, NetworkId, Protocol, TaskId,
    binding::{Binding, Bindings, Place},
    spec::PortSpec,
    standalone::Link,
    task::EndpointLease,
};
use serde::{Deserialize, Serialize};

use super::{HOST, NONE, NetworkError, is_local};

/// The maximum number of networks of a container.
const JOINS_MAX: usize = 32;
/// The maximum number of a container's aliases on one network.
const ALIASES_MAX: usize = 256;
/// The maximum length of a DNS name (RFC 1035 section 2.3.4).
const ALIAS_MAX: usize = 253;

/// A container's networks and ports.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkRequest {
    /// The networks, in the order in which they were joined. `host` and `none` cannot be combined
    /// with other networks. A container in another container's namespace has no networks.
    pub joins: Vec<Join>,
    /// The ports to publish.
    pub ports: Vec<PortRequest>,
}

impl NetworkRequest {
    /// Adds a network. `running` is the container's name if it is running. Connecting a stopped
    /// container to the same network again replaces its settings for that network.
    ///
    /// # Errors
    /// The network is `host`, or the running container is on it already.
    pub fn connect(&mut self, join: Join, running: Option<&str>) -> Result<(), NetworkError> {
        join.check_not_host()?;
        match (self.joins.iter_mut().find(|other| other.is_same(&join)), running) {
            (None, _) => self.joins.push(join),
            (Some(other), None) => *other = join,
            (Some(_), Some(name)) => {
                return Err(NetworkError::Forbidden(format!(
                    "endpoint with name {name} already exists in network {}",
                    join.network
                )));
            }
        }
        Ok(())
    }

    /// Removes a network.
    ///
    /// # Errors
    /// The network is `host`, or the container is not on it.
    pub fn disconnect(&mut self, task: TaskId, join: &Join) -> Result<(), NetworkError> {
        join.check_not_host()?;
        match self.joins.extract_if(.., |other| other.is_same(join)).count() {
            0 if join.id.is_none() => Err(NetworkError::NotFound(join.network.clone())),
            0 => Err(NetworkError::Invalid(format!(
                "container {} is not connected to network {}",
                task.container_id(),
                join.network
            ))),
            _ => Ok(()),
        }
    }

    pub(super) fn check_size(&self) -> Result<(), NetworkError> {
        let within = |count: usize, max: usize, kind: &str| {
            let refusal = || format!("{count} {kind} are too many: at most {max}");
            if count <= max { Ok(()) } else { Err(NetworkError::Invalid(refusal())) }
        };
        within(self.joins.len(), JOINS_MAX, "networks of a container")?;
        self.joins.iter().try_for_each(|Join { aliases, links, .. }| {
            within(aliases.len(), ALIASES_MAX, "aliases")?;
            within(links.len(), ALIASES_MAX, "links")?;
            let mut names =
                links.iter().flat_map(|link| [&link.container, &link.alias]).chain(aliases);
            names.try_for_each(|name| within(name.len(), ALIAS_MAX, "characters of an alias"))
        })
    }

    /// Merges the entries for the same network, keeping the one with settings. A client may list a
    /// network twice: by id in `NetworkMode`, and by name with its endpoint settings.
    pub(super) fn merge_duplicates(&mut self) {
        for join in std::mem::take(&mut self.joins) {
            let plain = Join { id: join.id, ..Join::to(&join.network) };
            match self.joins.iter_mut().find(|other| other.is_same(&join)) {
                None => self.joins.push(join),
                Some(other) if join != plain => *other = join,
                Some(_) => {}
            }
        }
    }

    pub(super) fn check_joins(&self) -> Result<(), NetworkError> {
        match self.joins.iter().find(|join| matches!(join.id, Some(HOST | NONE))) {
            Some(alone) if self.joins.len() > 1 => Err(NetworkError::Invalid(format!(
                "container cannot be connected to multiple networks if one of them is {}",
                alone.network
            ))),
            _ => Ok(()),
        }
    }
}

/// A container's membership of one network.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Join {
    /// The network's name. A request may also give its id, or a prefix of the id.
    pub network: String,
    /// The network's id when the container joined it. If that network is removed and another is
    /// created under the same name, the container uses the new one.
    pub id: Option<NetworkId>,
    /// Additional DNS names of the container on this network.
    pub aliases: Vec<String>,
    /// Aliases for other containers on this network that only this container resolves (`--link`).
    pub links: Vec<Link>,
    /// A fixed IPv4 address.
    pub address: Option<Ipv4Addr>,
    /// A fixed IPv6 address.
    pub address6: Option<Ipv6Addr>,
    /// A fixed MAC.
    pub mac: Option<Mac>,
    /// The interface's name, instead of the first free `ethN`.
    pub ifname: Option<String>,
    /// The network with the highest priority carries the default route and the published ports.
    pub priority: i64,
}

impl Join {
    /// A request to join `network` with the default settings.
    pub fn to(network: impl Into<String>) -> Self {
        Self { network: network.into(), ..Self::default() }
    }

    /// Whether the network is known to be an overlay.
    #[must_use]
    pub fn is_overlay(&self) -> bool {
        self.id.is_some_and(|id| !is_local(id))
    }

    /// Whether both values refer to the same network. Names are compared rather than ids, because
    /// clients list a container's networks by name.
    #[must_use]
    pub fn is_same(&self, other: &Self) -> bool {
        self.network == other.network
    }

    fn check_not_host(&self) -> Result<(), NetworkError> {
        let message =
            "container cannot be disconnected from host network or connected to host network";
        if self.id == Some(HOST) { Err(NetworkError::Forbidden(message.into())) } else { Ok(()) }
    }

    /// The fixed addresses.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.address.map(IpAddr::V4).into_iter().chain(self.address6.map(IpAddr::V6))
    }
}

/// One `--publish`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortRequest {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The container's port.
    pub target: u16,
    /// The host address to publish the port at, or `None` for all addresses.
    pub host_ip: Option<IpAddr>,
    /// The host's ports to choose one from, or `None` for any free port.
    pub host_ports: Option<RangeInclusive<u16>>,
}

/// A port of the host that leads to a container.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Published {
    /// The host's port and the container's.
    pub port: PortSpec,
    /// The host address at which the port is published, or `None` for all addresses.
    pub host_ip: Option<IpAddr>,
}

/// The addresses, ports and names that a running container holds. Its endpoint records are derived
/// from this value alone.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Leased {
    /// The container's address leases on local and overlay networks, in the form that is passed to
    /// the agent.
    pub leases: Vec<EndpointLease>,
    /// Its published ports.
    pub ports: Vec<Published>,
    /// Its name.
    pub name: String,
    /// The networks that the container is on. Unlike in a request, `id` is always set, and
    /// `aliases` lists all of the container's DNS names.
    pub joins: Vec<Join>,
}

impl Leased {
    /// Whether the container is on a network, which may be `host` or `none`.
    #[must_use]
    pub fn is_on(&self, network: NetworkId) -> bool {
        self.joins.iter().any(|join| join.id == Some(network))
    }

    /// The lease on a network.
    #[must_use]
    pub fn on(&self, network: NetworkId) -> Option<&EndpointLease> {
        self.leases.iter().find(|lease| lease.kind.network() == Some(network))
    }

    /// The aliases that this container has for other containers (`--link`), each with its network.
    pub fn links(&self) -> impl Iterator<Item = (NetworkId, Link)> {
        let joins = self.joins.iter();
        joins.flat_map(|join| join.links.iter().filter_map(|link| Some((join.id?, link.clone()))))
    }

    /// Converts the published ports for an endpoint record. Returns the ports without duplicates,
    /// and the bindings that restrict some of them to certain host addresses.
    #[must_use]
    pub fn host_ports(&self) -> (Vec<PortSpec>, Bindings) {
        let mut ports: Vec<PortSpec> = self.ports.iter().map(|entry| entry.port).collect();
        ports.sort_unstable();
        ports.dedup();
        let unbound = self.ports.iter().filter(|entry| entry.host_ip.is_none());
        let everywhere = BTreeSet::from_iter(unbound.map(|entry| entry.port));
        let bound = self.ports.iter().filter(|entry| !everywhere.contains(&entry.port));
        let bound = bound.filter_map(|it| Some((it.host_ip?, it.port.protocol, it.port.published)));
        // Each port is compared with every binding, so a range of ports must be one binding.
        let bound = Vec::from_iter(BTreeSet::from_iter(bound));
        let ranges = bound.chunk_by(|a, b| (a.0, a.1) == (b.0, b.1) && b.2 - a.2 == 1);
        let bindings = ranges.filter_map(|range| {
            let (&(address, protocol, first), &(.., last)) = (range.first()?, range.last()?);
            let (place, published) = (Place::Address(address), Some(first..=last));
            Some(Binding { place, published, target: None, protocol: Some(protocol) })
        });
        (ports, Bindings(bindings.collect()))
    }
}

/// The container that asks for leases.
#[derive(Debug, Clone, Copy)]
pub struct Holder<'a> {
    /// The container's task.
    pub task: TaskId,
    /// The container's name, without a leading slash.
    pub name: &'a str,
    /// The container's `--hostname`.
    pub hostname: Option<&'a str>,
}
