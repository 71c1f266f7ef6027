//! The networks of one node, and the addresses and ports that its running containers hold.
//!
//! Only the networks that users create need to be stored. Each container stores its own [`Leased`].
//! The predefined networks (`bridge`, `host` and `none`) are derived from these leases and from the
//! host's routes.

mod error;
mod leases;
mod network;
mod pools;
mod ports;
mod request;
#[cfg(test)]
mod tests;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    EndpointId, NetworkId, NodeId, NodeNumber, Protocol, TaskId,
    record::{EndpointRecord, EndpointState, NO_SERVICE, Record, RecordSet},
};

pub use self::{
    error::NetworkError,
    leases::Plan,
    network::{BRIDGE, BRIDGE_NAME_OPTION, HOST, NONE, Network, Spec, display_id, is_local},
    pools::Pools,
    request::{Holder, Join, Leased, NetworkRequest, PortRequest, Published},
};

/// The maximum number of networks that users create on one node.
pub const NETWORKS_MAX: u16 = 1024;

/// Describes the subnets and ports that the host and the cluster already use. Local networks and
/// their ports must avoid those.
pub trait Surroundings {
    /// The cluster's records, which are empty outside a cluster.
    fn cluster(&self) -> &RecordSet;
    /// This node's id in its cluster.
    fn node(&self) -> Option<NodeId>;
    /// The host's own routes and addresses. Reading them is slow, so this is called rarely.
    fn routes(&self) -> Vec<IpNetwork>;
    /// Whether the host has a link with this name.
    fn has_link(&self, name: &str) -> bool;
    /// Whether a program of the host has bound this port at this address.
    fn is_bound(&self, protocol: Protocol, address: SocketAddr) -> bool;
}

/// The local networks and their leases.
#[derive(Debug)]
pub struct Networks {
    /// Whether ports answer on IPv6 even if their container's network has only IPv4.
    pub publish_ipv6: bool,
    pools: Pools,
    networks: BTreeMap<NetworkId, Network>,
    held: BTreeMap<TaskId, Leased>,
    /// The local addresses and ports of containers that still wait for overlay addresses from the
    /// managers. No other container gets them meanwhile.
    reserved: BTreeMap<TaskId, Leased>,
    last_endpoint: EndpointId,
    last_port: u16,
}

impl Networks {
    /// Restores the stored networks and leases. New endpoint ids count up from `random`, so that no
    /// counter has to be persisted at each start of a container.
    pub fn restore(
        pools: Pools,
        stored: impl IntoIterator<Item = Network>,
        held: impl IntoIterator<Item = (TaskId, Leased)>,
        random: u64,
        node_state: &impl Surroundings,
    ) -> Self {
        let networks = stored.into_iter().chain(Network::predefined());
        let mut store = Self {
            publish_ipv6: false,
            pools,
            networks: networks.map(|network| (network.id, network)).collect(),
            held: held.into_iter().filter(|(_, leased)| !leased.joins.is_empty()).collect(),
            reserved: BTreeMap::new(),
            last_endpoint: EndpointId::local(random),
            last_port: 0,
        };
        store.assign_bridge_subnet(node_state);
        store
    }

    /// All local networks.
    pub fn all(&self) -> impl Iterator<Item = &Network> {
        self.networks.values()
    }

    /// The name of the driver of a local network or an overlay.
    #[must_use]
    pub fn driver(&self, id: NetworkId) -> &'static str {
        let unknown = if is_local(id) { "bridge" } else { "overlay" };
        self.networks.get(&id).map_or(unknown, Network::driver)
    }

    /// The leases and ports of each running container.
    #[must_use]
    pub fn held(&self) -> &BTreeMap<TaskId, Leased> {
        &self.held
    }

    /// The containers that are on a network, or are about to be.
    pub fn users(&self, network: NetworkId) -> impl Iterator<Item = (TaskId, &Leased)> {
        self.taken().filter(move |(_, leased)| leased.is_on(network))
    }

    /// Whether a container is on an overlay, or is about to be.
    #[must_use]
    pub fn uses_overlays(&self, task: TaskId) -> bool {
        let leased = self.held.get(&task).into_iter().chain(self.reserved.get(&task));
        leased.flat_map(|leased| &leased.joins).any(Join::is_overlay)
    }

    fn taken(&self) -> impl Iterator<Item = (TaskId, &Leased)> {
        self.held.iter().chain(&self.reserved).map(|(task, leased)| (*task, leased))
    }

    /// Builds a new network without adding it. The caller persists it, and then calls
    /// [`Self::insert`].
    ///
    /// # Errors
    /// The name or a subnet is invalid or taken, or nothing is free.
    pub fn prepare(
        &self,
        spec: Spec,
        random: u128,
        now_ms: u64,
        node_state: &impl Surroundings,
    ) -> Result<Network, NetworkError> {
        let name = &spec.common.name;
        network::check_name(name)?;
        let overlays = node_state.cluster().networks.values().map(|overlay| overlay.name.as_str());
        if self.all().map(Network::name).chain(overlays).any(|other| other == name) {
            return Err(NetworkError::Taken(format!("network with name {name} already exists")));
        }
        let numbers: BTreeSet<u16> = self.all().map(|network| network.number).collect();
        let number = (1..=NETWORKS_MAX).find(|n| !numbers.contains(n)).ok_or_else(|| {
            NetworkError::Exhausted(format!(
                "this node has {NETWORKS_MAX} networks, which is the limit: remove some \
                 with `network prune`"
            ))
        })?;
        if let Some(link) = spec.bridge_name().filter(|link| node_state.has_link(link)) {
            return Err(NetworkError::Invalid(format!(
                "option {BRIDGE_NAME_OPTION}: the host has a link {link}, which containers would \
                 not join: use `--driver macvlan --opt parent={link}` for that, or another name"
            )));
        }
        let id = network::local_id(random);
        let mut used = self.used_ranges(id, node_state);
        if let Some(parent) = &spec.local.parent {
            parent.check(|name| node_state.has_link(name)).map_err(NetworkError::Invalid)?;
            // The subnet is that of a LAN, which the host may be on too.
            used.routes.clear();
        }
        let subnets = used.subnets_for(id, &spec.common)?;
        Ok(Network { id, number, created_ms: now_ms, spec, subnets })
    }

    /// Adds a network.
    pub fn insert(&mut self, network: Network) {
        self.networks.insert(network.id, network);
    }

    /// Removes a network. As in Docker, stopped containers on the network do not prevent that.
    ///
    /// # Errors
    /// The network is unknown, predefined or in use.
    pub fn remove(&mut self, id: NetworkId) -> Result<Network, NetworkError> {
        let missing = || NetworkError::NotFound(display_id(id));
        let network = self.networks.get(&id).ok_or_else(missing)?;
        let name = network.name();
        if network.is_predefined() {
            let message = format!("{name} is a pre-defined network and cannot be removed");
            return Err(NetworkError::Forbidden(message));
        }
        if let Some((_, user)) = self.users(id).next() {
            return Err(NetworkError::Forbidden(format!(
                "error while removing network: network {name} has active endpoints, such as \
                 container {}: stop or disconnect them first",
                user.name
            )));
        }
        self.networks.remove(&id).ok_or_else(missing)
    }

    /// The subnets of a container's local networks from which it can reach the outside.
    #[must_use]
    pub fn open_subnets(&self, wanted: &NetworkRequest) -> Vec<IpNetwork> {
        let is_open = |it: &&Network| !it.spec.common.internal && it.spec.local.parent.is_none();
        let open = self.joined(wanted).filter(is_open);
        open.flat_map(|network| &network.subnets).map(|subnet| subnet.range).collect()
    }

    /// A warning for each of a container's networks that has the option [`BRIDGE_NAME_OPTION`].
    #[must_use]
    pub fn bridge_name_warnings(&self, wanted: &NetworkRequest) -> Vec<String> {
        self.joined(wanted).filter_map(Network::bridge_name_warning).collect()
    }

    fn joined(&self, wanted: &NetworkRequest) -> impl Iterator<Item = &Network> {
        wanted.joins.iter().filter_map(|join| {
            let (id, _) = self.find(&join.network, &RecordSet::default()).ok()?;
            self.networks.get(&id)
        })
    }

    /// The records of the local networks and their endpoints. The endpoints' node number is a
    /// placeholder, which the daemon replaces with this node's number.
    #[must_use]
    pub fn records(&self) -> RecordSet {
        let mut records = RecordSet::default();
        records
            .networks
            .extend(self.all().filter_map(|network| Some((network.id, network.record()?))));
        records.networks.values_mut().for_each(|it| it.publish_ipv6 = self.publish_ipv6);
        for (task, leased) in &self.held {
            // Published ports belong to the interface with the default route: `gw0` if the
            // container has one, or else the interface of its first lease.
            let has_gateway = leased.leases.iter().any(|lease| lease.kind.is_gateway());
            let mut ports = (!has_gateway).then(|| leased.host_ports());
            for lease in &leased.leases {
                let network = lease.kind.network().filter(|id| self.networks.contains_key(id));
                let Some(network) = network else { continue };
                let (host_ports, bindings) = ports.take().unwrap_or_default();
                let join = leased.joins.iter().find(|join| join.id == Some(network));
                records.insert(Record::Endpoint(EndpointRecord {
                    id: lease.endpoint,
                    network,
                    node: NodeNumber::MIN,
                    address: lease.address.ip(),
                    address6: lease.address6.map(|address| address.ip()),
                    task: *task,
                    task_name: leased.name.clone(),
                    service: NO_SERVICE,
                    state: EndpointState::Ready,
                    host_ports,
                    bindings,
                    aliases: join.map(|join| join.aliases.clone()).unwrap_or_default(),
                    hostname: None,
                    dotted_hostname: None,
                    last_resort: false,
                }));
            }
        }
        records
    }
}
