//! A snapshot of the nodes, tasks, services and networks in the store, with only the fields that a
//! trace needs.

use std::{collections::BTreeMap, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_control::{model::Task, store::Store};
use mesh_types::{
    EndpointId, Mac, MacKind, NetworkId, NodeId, NodeNumber, ServiceId, TaskId,
    binding::Bindings,
    ipv6,
    path::PathRoute,
    spec::PortSpec,
    task::{EndpointLease, InterfaceKind, TaskState},
};

use crate::{
    addresses::Addresses,
    exposure::{Family, publishes_ipv6},
    policy::workloads::Workloads,
};

/// The length of an abbreviated id in the CLI's tables.
const SHORT_ID: usize = 12;

#[derive(Debug, Default)]
#[non_exhaustive]
pub struct Directory {
    /// The cluster's nodes. Those that are up come first.
    pub hosts: Vec<Host>,
    /// The tasks and attached containers. Running tasks come first.
    pub(super) parties: Vec<Party>,
    pub(super) services: Vec<ServiceEntry>,
    /// The subnets of all networks except the ingress network.
    pub(super) networks: Vec<(NetworkId, IpNetwork)>,
    pub(super) network_names: BTreeMap<NetworkId, String>,
    /// Whether published ports answer on IPv6.
    pub(super) publish_ipv6: bool,
    /// Whether encrypted packets from one node to another go directly or through a relay. Only the
    /// sending nodes that were queried have entries.
    pub routes: BTreeMap<(NodeId, NodeId), PathRoute>,
    /// The services and attached containers, with their network policy rules.
    pub(super) workloads: Workloads,
    /// For each service with outgoing addresses, the nodes that hold them.
    pub(super) exits: BTreeMap<ServiceId, Vec<NodeId>>,
}

/// A node.
#[derive(Debug)]
#[non_exhaustive]
pub struct Host {
    pub id: NodeId,
    pub(super) number: NodeNumber,
    pub(super) name: String,
    /// The node's addresses: first those in the store, then any that the node reported when the
    /// trace queried it.
    pub(super) addresses: Vec<IpAddr>,
    /// Whether the node accepts no inbound connections. Only such a node may need a third node to
    /// relay its encrypted packets.
    pub outbound_only: bool,
    /// Why the node is down, if it is. A trace sends no requests to such a node.
    pub down_reason: Option<String>,
}

/// A task that is assigned to a node, or an attached container.
#[derive(Debug)]
pub(super) struct Party {
    /// The names by which a user can refer to this task or container. The trace's output uses the
    /// first.
    pub(super) names: Vec<String>,
    /// `None` for an attached container.
    pub(super) task: Option<TaskId>,
    pub(super) node: NodeId,
    pub(super) services: Vec<ServiceId>,
    /// Empty if the task uses its host's network.
    pub(super) interfaces: Vec<Interface>,
    /// The network and subnet of the default-route interface (`gw0`). For a task with published
    /// ports, the network is `ingress`. For other tasks it is `None`, and the subnet is the range
    /// reserved for `gw0` addresses.
    pub(super) gateway_subnet: Option<(Option<NetworkId>, IpNetwork)>,
    pub(super) host_ports: Vec<PortSpec>,
    /// The host addresses and interfaces that `host_ports` are bound to.
    pub(super) bindings: Bindings,
}

#[derive(Debug)]
pub(super) struct Interface {
    pub(super) endpoint: EndpointId,
    /// The interface's network; `None` for the default-route interface (`gw0`).
    pub(super) network: Option<NetworkId>,
    /// The interface's addresses, IPv4 first. For the default-route interface (`gw0`), an IPv6
    /// address is listed only if hosts outside the cluster can reach it directly.
    pub(super) addresses: Vec<IpAddr>,
}

/// A service.
#[derive(Debug)]
pub(super) struct ServiceEntry {
    pub(super) id: ServiceId,
    pub(super) name: String,
    pub(super) stack: Option<String>,
    pub(super) networks: Vec<ServiceNetwork>,
    pub(super) ports: Vec<PortSpec>,
    /// The host addresses and interfaces that `ports` are bound to.
    pub(super) bindings: Bindings,
}

/// A service on one of its networks.
#[derive(Debug)]
pub(super) struct ServiceNetwork {
    pub(super) network: NetworkId,
    /// One VIP for each address family of the network. Empty if the service uses DNS round robin
    /// (`dnsrr`).
    pub(super) vips: Vec<IpAddr>,
    pub(super) aliases: Vec<String>,
}

impl Party {
    pub(super) fn name(&self) -> &str {
        self.names.first().map_or("", String::as_str)
    }

    /// The address of this task or attached container on a network. Without `family`, IPv4 is
    /// preferred.
    pub(super) fn address_on(&self, network: NetworkId, family: Option<Family>) -> Option<IpAddr> {
        let interface = self.interfaces.iter().find(|it| it.network == Some(network))?;
        let fits = |address: &IpAddr| family.is_none_or(|family| family == Family::of(*address));
        interface.addresses.iter().copied().find(fits)
    }

    /// The overlay networks on which this task or container has an address of `family`, in the
    /// order of its interfaces.
    pub(super) fn networks(&self, family: Option<Family>) -> impl Iterator<Item = NetworkId> {
        let networks = self.interfaces.iter().filter_map(|interface| interface.network);
        networks.filter(move |network| self.address_on(*network, family).is_some())
    }

    /// The IPv6 address at which external hosts can reach this task or container directly. It has
    /// one only if it is on an externally routed network.
    pub(super) fn routed(&self) -> Option<IpAddr> {
        let gateway = self.interfaces.iter().find(|it| it.network.is_none())?;
        gateway.addresses.iter().copied().find(IpAddr::is_ipv6)
    }

    /// Whether an address identifies this task or attachment. The IPv4 address of its default-route
    /// interface (`gw0`) does not, because tasks on other nodes may have the same address.
    pub(super) fn has(&self, address: IpAddr) -> bool {
        self.interfaces.iter().any(|it| match it.network {
            Some(_) => it.addresses.contains(&address),
            None => address == IpAddr::V6(ipv6::gateway_address(it.endpoint)),
        })
    }
}

impl Directory {
    pub fn from_store(store: &Store) -> Self {
        let hosts = store.nodes.values().map(|node| Host {
            id: node.id,
            number: node.number,
            name: node.name().to_owned(),
            addresses: vec![node.address.ip(), node.vtep],
            outbound_only: node.is_outbound_only(),
            down_reason: (node.is_down() && !node.is_cut_off())
                .then(|| format!("it is {}: {}", node.status.state.name(), node.status.message)),
        });
        let mut hosts: Vec<_> = hosts.collect();
        hosts.sort_by_key(|host| (host.down_reason.is_some(), host.number));
        let live = |task: &&Task| !task.status.state.is_final();
        let mut tasks: Vec<_> = store.tasks.values().filter(live).collect();
        tasks.sort_by_key(|task| {
            (task.desired != TaskState::Running, task.status.state != TaskState::Running, task.slot)
        });
        let attachments = store.attachments.values().map(|attachment| Party {
            names: vec![attachment.spec.name.clone(), attachment.spec.container.clone()],
            task: None,
            node: attachment.node,
            services: attachment.services.values().copied().collect(),
            interfaces: interfaces(&attachment.leases),
            gateway_subnet: gateway_subnet(&attachment.leases),
            host_ports: attachment.spec.ports(),
            bindings: attachment.spec.bindings(),
        });
        let parties = tasks.into_iter().filter_map(|task| party(store, task)).chain(attachments);
        let services = store.services.values().map(|service| {
            let joined = service.spec.networks.iter().map(|joined| {
                let vips = service.vips.iter().filter(|(id, _)| *id == joined.network);
                let vips = vips.map(|(_, vip)| *vip).collect();
                ServiceNetwork { network: joined.network, vips, aliases: joined.aliases.clone() }
            });
            ServiceEntry {
                id: service.id,
                name: service.spec.name.clone(),
                stack: service.spec.stack().map(str::to_owned),
                networks: joined.collect(),
                ports: service.ports.clone(),
                bindings: service.answers_at(),
            }
        });
        let networks = store.networks.values().filter(|network| !network.spec.ingress);
        let subnets =
            networks.flat_map(|network| network.subnets().map(move |it| (network.id, it.range)));
        Self {
            hosts,
            parties: parties.collect(),
            services: services.collect(),
            networks: subnets.collect(),
            network_names: store
                .networks
                .values()
                .map(|it| (it.id, it.spec.name.clone()))
                .collect(),
            publish_ipv6: publishes_ipv6(store),
            routes: BTreeMap::new(),
            workloads: Workloads::from_store(store),
            exits: exits(store),
        }
    }

    /// Records the addresses that each node has reported. An address that several nodes reported is
    /// skipped, because it identifies none of them.
    pub fn learn(&mut self, reported: &Addresses) {
        let mut owners: BTreeMap<IpAddr, Option<NodeId>> = BTreeMap::new();
        for (node, addresses) in reported {
            for address in addresses.iter().filter(|it| !it.ip.is_loopback()) {
                let owner = owners.entry(address.ip).or_insert(Some(*node));
                *owner = owner.filter(|owner| owner == node);
            }
        }
        for host in &mut self.hosts {
            let id = host.id;
            let own = reported.get(&id).into_iter().flatten().map(|it| it.ip);
            host.addresses.extend(own.filter(|ip| owners.get(ip) == Some(&Some(id))));
        }
    }

    /// Adds the tasks and attached containers of a later snapshot.
    pub fn add_parties_of(&mut self, later: Self) {
        self.parties.extend(later.parties);
    }

    /// Whether any service publishes a port only on specific host addresses or interfaces.
    pub fn has_bindings(&self) -> bool {
        self.services.iter().any(|service| !service.bindings.is_empty())
    }

    /// The task or attachment that has this externally routed IPv6 address.
    pub(super) fn routed_at(&self, address: IpAddr) -> Option<&Party> {
        self.parties.iter().find(|party| party.routed() == Some(address))
    }

    pub fn host(&self, id: NodeId) -> Option<&Host> {
        self.hosts.iter().find(|host| host.id == id)
    }

    pub(super) fn host_at(&self, address: IpAddr) -> Option<&Host> {
        self.hosts.iter().find(|host| host.addresses.contains(&address))
    }

    pub fn node_name(&self, id: NodeId) -> String {
        self.host(id).map_or_else(|| id.to_string(), |host| host.name.clone())
    }

    pub(super) fn network_name(&self, id: NetworkId) -> String {
        self.network_names.get(&id).map_or_else(|| id.to_string(), Clone::clone)
    }

    pub(super) fn party_with(&self, endpoint: EndpointId) -> Option<&Party> {
        let has = |party: &&Party| party.interfaces.iter().any(|it| it.endpoint == endpoint);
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

fn exits(store: &Store) -> BTreeMap<ServiceId, Vec<NodeId>> {
    let mut exits = BTreeMap::new();
    for (service, egress) in store.ingress().into_iter().flat_map(|ingress| &ingress.egress) {
        let holders = egress.addresses.iter().flat_map(|address| store.outgoing_holders(*address));
        exits.insert(*service, holders.map(|node| node.id).collect());
    }
    exits
}

fn party(store: &Store, task: &Task) -> Option<Party> {
    let node = store.nodes.get(&task.node?)?;
    let (service, id) = (&task.service_name, task.id.to_string());
    let slots = match task.slot {
        Some(slot) => vec![slot.to_string()],
        None => vec![node.name().to_owned(), node.id.to_string()],
    };
    let bound = store.services.get(&task.service).filter(|_| !task.host_ports.is_empty());
    let names = slots.iter().map(|place| format!("{service}.{place}"));
    Some(Party {
        names: names.chain([task.name(), id.chars().take(SHORT_ID).collect(), id]).collect(),
        task: Some(task.id),
        node: node.id,
        services: vec![task.service],
        interfaces: if task.spec.host_network { Vec::new() } else { interfaces(&task.leases) },
        gateway_subnet: gateway_subnet(&task.leases),
        host_ports: task.host_ports.clone(),
        bindings: bound.map(|it| it.bindings()).unwrap_or_default(),
    })
}

fn gateway_subnet(leases: &[EndpointLease]) -> Option<(Option<NetworkId>, IpNetwork)> {
    let lease = leases.iter().find(|it| !matches!(it.kind, InterfaceKind::Overlay { .. }))?;
    Some((lease.kind.network(), lease.address))
}

fn interfaces(leases: &[EndpointLease]) -> Vec<Interface> {
    let interface = |lease: &EndpointLease| {
        let overlay = matches!(lease.kind, InterfaceKind::Overlay { .. });
        let network = lease.kind.network().filter(|_| overlay);
        let addresses = lease.addresses().map(|address| address.ip()).collect();
        Interface { endpoint: lease.endpoint, network, addresses }
    };
    leases.iter().map(interface).collect()
}
