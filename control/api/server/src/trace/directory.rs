//! A snapshot of the nodes, tasks, services and networks in the store, as far as a trace needs
//! them.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::IpNetwork;
use mesh_control::{model::Task, store::Store};
use mesh_types::{
    EndpointId, Mac, MacKind, NetworkId, NodeId, NodeNumber, ServiceId,
    path::PathRoute,
    spec::PortSpec,
    task::{EndpointLease, InterfaceKind, TaskState},
};

/// How many characters of an id tables show.
const SHORT_ID: usize = 12;

#[derive(Debug, Default)]
pub(super) struct Directory {
    /// Nodes that are up come first.
    pub(super) hosts: Vec<Host>,
    /// Running tasks come first.
    pub(super) parties: Vec<Party>,
    pub(super) services: Vec<ServiceEntry>,
    /// All networks except the ingress network.
    pub(super) networks: Vec<(NetworkId, IpNetwork)>,
    /// The encrypted routes from one node to another, as far as the senders have been asked.
    pub(super) routes: BTreeMap<(NodeId, NodeId), PathRoute>,
}

/// A node.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) id: NodeId,
    pub(super) number: NodeNumber,
    pub(super) name: String,
    pub(super) addresses: Vec<Ipv4Addr>,
    /// Only such a node may need a relay.
    pub(super) outbound_only: bool,
    /// Why the node is not called, if it is down.
    pub(super) away: Option<String>,
}

/// A task that has a node, or an attachment.
#[derive(Debug)]
pub(super) struct Party {
    /// All names that it can be found by. The first name is the one that is shown.
    pub(super) names: Vec<String>,
    pub(super) node: NodeId,
    pub(super) services: Vec<ServiceId>,
    /// Empty if the task uses its host's network.
    pub(super) interfaces: Vec<Interface>,
    pub(super) host_ports: Vec<PortSpec>,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Interface {
    pub(super) endpoint: EndpointId,
    /// `None` for a `gw0` interface.
    pub(super) network: Option<NetworkId>,
    pub(super) address: Ipv4Addr,
}

/// A service.
#[derive(Debug)]
pub(super) struct ServiceEntry {
    pub(super) id: ServiceId,
    pub(super) name: String,
    pub(super) stack: Option<String>,
    pub(super) networks: Vec<Joined>,
    pub(super) ports: Vec<PortSpec>,
}

/// A service on one of its networks.
#[derive(Debug)]
pub(super) struct Joined {
    pub(super) network: NetworkId,
    pub(super) vip: Option<Ipv4Addr>,
    pub(super) aliases: Vec<String>,
}

pub(super) fn v4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

impl Party {
    pub(super) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// The address of this task or attachment on a network.
    pub(super) fn address_on(&self, network: NetworkId) -> Option<Ipv4Addr> {
        self.interfaces.iter().find(|one| one.network == Some(network)).map(|one| one.address)
    }
}

impl Directory {
    pub(super) fn of(store: &Store) -> Self {
        let hosts = store.nodes.values().map(|node| Host {
            id: node.id,
            number: node.number,
            name: node.name().to_owned(),
            addresses: [node.address.ip(), node.vtep].into_iter().filter_map(v4).collect(),
            outbound_only: node.is_outbound_only(),
            away: (node.is_down() && !node.is_cut_off())
                .then(|| format!("it is {}: {}", node.status.state.name(), node.status.message)),
        });
        let mut hosts: Vec<_> = hosts.collect();
        hosts.sort_by_key(|host| (host.away.is_some(), host.number));
        let live = |task: &&Task| !task.status.state.is_final();
        let mut tasks: Vec<_> = store.tasks.values().filter(live).collect();
        tasks.sort_by_key(|task| {
            (task.desired != TaskState::Running, task.status.state != TaskState::Running, task.slot)
        });
        let attachments = store.attachments.values().map(|attachment| Party {
            names: vec![attachment.spec.name.clone(), attachment.spec.container.clone()],
            node: attachment.node,
            services: attachment.services.values().copied().collect(),
            interfaces: interfaces(&attachment.leases),
            host_ports: attachment.spec.ports(),
        });
        let parties = tasks.into_iter().filter_map(|task| party(store, task)).chain(attachments);
        let services = store.services.values().map(|service| {
            let vip = |network| service.vips.iter().find(|(on, _)| *on == network);
            let joined = service.spec.networks.iter().map(|joined| Joined {
                network: joined.network,
                vip: vip(joined.network).and_then(|(_, vip)| v4(*vip)),
                aliases: joined.aliases.clone(),
            });
            let (name, ports) = (service.spec.name.clone(), service.ports.clone());
            let stack = service.spec.stack().map(str::to_owned);
            ServiceEntry { id: service.id, name, stack, networks: joined.collect(), ports }
        });
        let networks = store.networks.values().filter(|network| !network.spec.ingress);
        Self {
            hosts,
            parties: parties.collect(),
            services: services.collect(),
            networks: networks.map(|network| (network.id, network.subnet)).collect(),
            routes: BTreeMap::new(),
        }
    }

    pub(super) fn host(&self, id: NodeId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.id == id)
    }

    pub(super) fn host_at(&self, address: Ipv4Addr) -> Option<&Host> {
        self.hosts.iter().find(|host| host.addresses.contains(&address))
    }

    pub(super) fn node_name(&self, id: NodeId) -> String {
        self.host(id).map_or_else(|| id.to_string(), |host| host.name.clone())
    }

    pub(super) fn party_with(&self, endpoint: EndpointId) -> Option<&Party> {
        let has = |party: &&Party| party.interfaces.iter().any(|one| one.endpoint == endpoint);
        self.parties.iter().find(has)
    }

    pub(super) fn task_name(&self, endpoint: EndpointId) -> String {
        let name = self.party_with(endpoint).map(|party| party.name().to_owned());
        name.unwrap_or_else(|| format!("endpoint {endpoint}"))
    }

    /// All backends of a service.
    pub(super) fn parties_of(&self, service: ServiceId) -> impl Iterator<Item = &Party> {
        self.parties.iter().filter(move |party| party.services.contains(&service))
    }

    /// The node that a tunnelled frame with this destination MAC is sent to.
    pub(super) fn node_for(&self, mac: Mac) -> Option<NodeId> {
        match mac.kind()? {
            MacKind::Endpoint(id) | MacKind::MeshForward(id) => Some(self.party_with(id)?.node),
            MacKind::MeshReturn(number) => {
                self.hosts.iter().find(|host| host.number == number).map(|host| host.id)
            }
            MacKind::Gateway => None,
        }
    }
}

fn party(store: &Store, task: &Task) -> Option<Party> {
    let node = store.nodes.get(&task.node?)?;
    let (service, id) = (&task.service_name, task.id.to_string());
    let places = match task.slot {
        Some(slot) => vec![slot.to_string()],
        None => vec![node.name().to_owned(), node.id.to_string()],
    };
    let names = places.iter().map(|place| format!("{service}.{place}"));
    Some(Party {
        names: names.chain([task.name(), id.chars().take(SHORT_ID).collect(), id]).collect(),
        node: node.id,
        services: vec![task.service],
        interfaces: if task.spec.host_network { Vec::new() } else { interfaces(&task.leases) },
        host_ports: task.host_ports.clone(),
    })
}

fn interfaces(leases: &[EndpointLease]) -> Vec<Interface> {
    let interface = |lease: &EndpointLease| {
        let overlay = matches!(lease.kind, InterfaceKind::Overlay { .. });
        let network = lease.kind.network().filter(|_| overlay);
        Some(Interface { endpoint: lease.endpoint, network, address: v4(lease.address.ip())? })
    };
    leases.iter().filter_map(interface).collect()
}
