//! Networks. A VNI, subnets and gateways are leased in the transaction that creates the network.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv6Addr},
};

use ipnetwork::IpNetwork;
use mesh_types::{
    ClusterId, NetworkId, Vni, ipv6, multicast,
    record::Subnet,
    spec::{NetworkAttachment, NetworkSpec},
};

use super::{
    ApplyContext, Family, Store, aux_addresses, names,
    subnets::{self, NODE_LOCAL_RANGE, bits},
};
use crate::{
    command::{Outcome, Rejection},
    level::Level,
    model::{Network, NodeDescription, Task},
};

/// The user's request for the subnet of one address family.
#[derive(Clone, Copy)]
struct SubnetRequest {
    family: Family,
    subnet: Option<IpNetwork>,
    gateway: Option<IpAddr>,
    ip_range: Option<IpNetwork>,
}

impl SubnetRequest {
    /// Returns the subnets that a network's spec asks for. The first is IPv4, unless the network is
    /// IPv6-only. The second is the IPv6 subnet of a dual-stack network.
    fn from_spec(spec: &NetworkSpec) -> (Self, Option<Self>) {
        let (subnet, gateway, ip_range) = (spec.subnet, spec.gateway, spec.ip_range);
        let v4 = Self { family: Family::V4, subnet, gateway, ip_range };
        let Some(settings) = spec.ipv6 else { return (v4, None) };
        let v6 = Self {
            family: Family::V6,
            subnet: settings.subnet.map(IpNetwork::V6),
            gateway: settings.gateway.map(IpAddr::V6),
            ip_range: settings.ip_range.map(IpNetwork::V6),
        };
        if settings.only { (v6, None) } else { (v4, Some(v6)) }
    }
}

pub(crate) fn has_multicast(spec: &NetworkSpec) -> bool {
    multicast::is_on(&spec.options)
}

impl Store {
    /// Refuses multicast while a node's release would drop it.
    pub(crate) fn check_nodes_multicast(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_layer2, "--opt multicast")
    }

    pub(super) fn create_network(
        &mut self,
        at: ApplyContext,
        id: NetworkId,
        spec: &NetworkSpec,
    ) -> Result<Outcome, Rejection> {
        names::check(&spec.name)?;
        if self.networks.contains_key(&id) {
            return Err(Rejection::Exists(format!("network with id {id} already exists")));
        }
        if self.networks.named(&spec.name).is_some() {
            return Err(Rejection::Exists(format!(
                "network with name {} already exists",
                spec.name
            )));
        }
        if let Some(other) = self.ingress().filter(|_| spec.ingress) {
            return Err(Rejection::Exists(format!(
                "ingress network ({}) is already present",
                other.id
            )));
        }
        let denies = self.will_deny(spec);
        if denies {
            self.check_nodes_enforce()?;
        }
        if has_multicast(spec) {
            self.check_nodes_multicast()?;
        }
        let (first, second) = SubnetRequest::from_spec(spec);
        let Subnet { range: subnet, gateway } = self.choose_subnet(first)?;
        let more_subnets = Vec::from_iter(second.map(|it| self.choose_subnet(it)).transpose()?);
        let named: Vec<IpNetwork> =
            first.subnet.into_iter().chain(second.and_then(|it| it.subnet)).collect();
        let gateways = more_subnets.iter().map(|more| more.gateway).chain([gateway]);
        let leases = aux_addresses::first_leases(spec, gateways, &named)?;
        let vni = self.free_vni()?;
        let network = Network {
            id,
            meta: at.new_meta(),
            spec: spec.clone(),
            vni,
            subnet,
            gateway,
            more_subnets,
            leases,
            cursor: 0,
            cursor6: None,
            rotated: None,
            denies,
            floating: Default::default(),
            dns_names: Default::default(),
            routes: Default::default(),
            egress: Default::default(),
        };
        self.networks.insert(id, network);
        if let Some(cluster) = &mut self.cluster {
            cluster.next_vni = vni.next().unwrap_or(Vni::MIN);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn remove_network(&mut self, id: NetworkId) -> Result<Outcome, Rejection> {
        let network = self
            .networks
            .get(&id)
            .ok_or_else(|| Rejection::NotFound(format!("network {id} not found")))?;
        let name = &network.spec.name;
        if network.spec.ingress {
            return Err(Rejection::Forbidden(format!(
                "network {name} carries the published ports and cannot be removed"
            )));
        }
        let users = self.network_users(id);
        if !users.is_empty() {
            return Err(Rejection::Precondition(format!(
                "network {name} is in use by {}",
                list_some(&users)
            )));
        }
        self.networks.remove(&id);
        Ok(Outcome::Done)
    }

    /// Names the services, tasks and containers that keep a network from being removed.
    pub(super) fn network_users(&self, id: NetworkId) -> Vec<String> {
        let services = self
            .services
            .values()
            .filter(|service| service.spec.networks.iter().any(|a| a.network == id))
            .map(|service| format!("service {}", service.spec.name));
        let tasks = self.tasks_left_on(id).map(|task| format!("task {}", task.name()));
        let attached = self.attached_to(id).map(|(attachment, ..)| {
            format!(
                "container {} on node {}",
                attachment.spec.name,
                self.node_name(attachment.node)
            )
        });
        services.chain(tasks).chain(attached).collect()
    }

    /// The tasks that still use a network although their service has left it or was removed.
    pub fn tasks_left_on(&self, id: NetworkId) -> impl Iterator<Item = &Task> {
        let joined = move |to: &[NetworkAttachment]| to.iter().any(|a| a.network == id);
        self.tasks.values().filter(move |task| match self.services.get(&task.service) {
            // A stopping task outlives its service, and holds its address until it has ended.
            None => !task.status.state.is_final() && joined(&task.networks),
            Some(service) => {
                !joined(&service.spec.networks)
                    && task.leases.iter().any(|lease| lease.kind.network() == Some(id))
            }
        })
    }

    /// Makes nodes rotate the keys of one encrypted network, or of all if `network` is `None`.
    ///
    /// It stores the current revision in the network's field `rotated`. Nodes then replace any keys
    /// that they agreed on before that revision.
    pub(super) fn rotate_keys(
        &mut self,
        at: ApplyContext,
        network: Option<NetworkId>,
    ) -> Result<Outcome, Rejection> {
        if let Some(id) = network {
            let found = self.networks.get(&id);
            let found =
                found.ok_or_else(|| Rejection::NotFound(format!("network {id} not found")))?;
            if !found.spec.encrypted {
                return Err(Rejection::Precondition(format!(
                    "network {} is not encrypted: it has no keys",
                    found.spec.name
                )));
            }
        }
        let encrypted: Vec<NetworkId> = (self.networks.values())
            .filter(|found| found.spec.encrypted && network.is_none_or(|id| id == found.id))
            .map(|found| found.id)
            .collect();
        if encrypted.is_empty() {
            return Err(Rejection::Precondition(
                "no network is encrypted: there are no keys".into(),
            ));
        }
        for id in encrypted {
            if let Some(network) = self.networks.get_mut(&id) {
                network.rotated = Some(at.revision);
                at.touch(&mut network.meta);
            }
        }
        Ok(Outcome::Done)
    }

    /// The address ranges that nodes may use for their tasks' gateway interfaces (`gw0`). The fixed
    /// range of earlier releases is always included, because a worker of such a release can join at
    /// any time.
    pub(super) fn gateway_ranges(&self) -> impl Iterator<Item = IpNetwork> {
        let chosen = self.cluster.as_ref().and_then(|cluster| cluster.spec.gateway_range);
        let fixed = [NODE_LOCAL_RANGE, IpNetwork::V6(ipv6::GATEWAY_RANGE)];
        chosen.map(IpNetwork::from).into_iter().chain(fixed)
    }

    /// Validates a subnet that the user chose.
    fn check_subnet(&self, subnet: IpNetwork) -> Result<IpNetwork, Rejection> {
        let invalid = |text: String| Err(Rejection::Invalid(text));
        let longest = if subnet.is_ipv4() { 30 } else { 126 };
        if subnet.ip() != subnet.network() {
            let proper = subnets::address(subnet.ip(), bits(subnet.network()));
            return invalid(format!(
                "subnet {subnet} has host bits set: did you mean {proper}/{}?",
                subnet.prefix()
            ));
        }
        if subnet.prefix() == 0 || subnet.prefix() > longest {
            return invalid(format!("subnet {subnet} must have a prefix of 1..={longest} bits"));
        }
        if let Some(reserved) = subnets::not_unicast(subnet) {
            return invalid(format!(
                "subnet {subnet} overlaps {reserved}: hosts cannot use those addresses"
            ));
        }
        // The message begins with Docker's wording, because clients match on it.
        const OVERLAP: &str = "Pool overlaps with other one on this address space";
        for other in self.networks.values() {
            if let Some(taken) = other.subnets().find(|it| subnets::overlap(subnet, it.range)) {
                return invalid(format!(
                    "{OVERLAP}: subnet {subnet} overlaps {} of network {}",
                    taken.range, other.spec.name
                ));
            }
        }
        if let Some((range, service)) = self.routes().find(|it| subnets::overlap(subnet, it.0)) {
            return invalid(format!(
                "{OVERLAP}: subnet {subnet} overlaps {range}, a route of service {}",
                service.spec.name
            ));
        }
        if let Some(range) = self.gateway_ranges().find(|it| subnets::overlap(subnet, *it)) {
            return invalid(format!(
                "{OVERLAP}: subnet {subnet} overlaps {range}, a gateway range, which nodes use for \
                 their tasks' outbound traffic"
            ));
        }
        if self.level.allows_host_overlaps() {
            // A subnet that overlaps a node's routes is accepted, and the user gets a warning: see
            // `warnings::overlaps`.
            return Ok(subnet);
        }
        for node in self.nodes.values() {
            let mut routes =
                node.description.host_routes.iter().filter(|route| is_specific_route(route));
            if let Some(route) = routes.find(|route| subnets::overlap(subnet, **route)) {
                return invalid(format!(
                    "{OVERLAP}: subnet {subnet} overlaps {route}, a route of node {}",
                    node.name()
                ));
            }
        }
        Ok(subnet)
    }

    /// The subnet and the gateway that a new network gets in one family.
    fn choose_subnet(&self, request: SubnetRequest) -> Result<Subnet, Rejection> {
        let range = match request.subnet {
            Some(subnet) => self.check_subnet(subnet)?,
            None if request.gateway.is_some() || request.ip_range.is_some() => {
                return Err(Rejection::Invalid(
                    "a gateway or an ip range needs a subnet: give --subnet too".into(),
                ));
            }
            None => self.lease_subnet(request.family)?,
        };
        let gateway = gateway_of(request, range)?;
        check_range(request, range)?;
        Ok(Subnet { range, gateway })
    }

    /// The subnets and routes of all networks, and the ranges of tasks' gateway interfaces (`gw0`).
    pub(super) fn taken_subnets(&self) -> impl Iterator<Item = IpNetwork> {
        let subnets = self.networks.values().flat_map(Network::subnets);
        let routes = self.routes().map(|(range, _)| range);
        subnets.map(|subnet| subnet.range).chain(self.gateway_ranges()).chain(routes)
    }

    /// The nodes' routes, addresses and DNS servers that overlap these pools.
    pub(super) fn used_by_hosts(&self, pools: &[IpNetwork]) -> BTreeSet<IpNetwork> {
        let descriptions = || self.nodes.values().map(|node| &node.description);
        let routes =
            descriptions().flat_map(NodeDescription::routes).copied().filter(is_specific_route);
        let servers = descriptions().flat_map(|it| &it.dns_servers).map(|ip| IpNetwork::from(*ip));
        let in_pools = |used: &IpNetwork| pools.iter().any(|pool| subnets::overlap(*pool, *used));
        routes.chain(servers).filter(in_pools).collect()
    }

    /// Chooses the first subnet of the address pools that overlaps no other network. As far as
    /// possible, it also avoids the nodes' routes, addresses and DNS servers.
    fn lease_subnet(&self, family: Family) -> Result<IpNetwork, Rejection> {
        let Some(cluster) = &self.cluster else {
            return Err(Rejection::Exhausted("there are no address pools".into()));
        };
        let (pools, prefix) = match family {
            Family::V4 => (cluster.spec.address_pools.clone(), cluster.spec.subnet_len),
            Family::V6 => (Vec::from_iter(unique_local_prefix(cluster.id)), 64),
        };
        let used = self.used_by_hosts(&pools);
        // If every candidate overlaps a host's route, ignore routes step by step, the widest first.
        // A VPN's route to 10.0.0.0/8 is weaker evidence of a conflict than a link's /24 or a
        // single address.
        let mut ignored_up_to = BTreeSet::from([0]);
        if self.level.allows_host_overlaps() {
            ignored_up_to.extend(used.iter().map(IpNetwork::prefix));
        }
        let free = ignored_up_to.into_iter().find_map(|ignored| {
            let avoided = used.iter().copied().filter(|used| used.prefix() > ignored);
            let taken: Vec<IpNetwork> = self.taken_subnets().chain(avoided).collect();
            pools.iter().find_map(|pool| subnets::first_free(*pool, prefix, &taken))
        });
        free.ok_or_else(|| {
            let pools: Vec<String> = pools.iter().map(ToString::to_string).collect();
            let routes =
                if self.level.allows_host_overlaps() { "" } else { " or the nodes' own routes" };
            Rejection::Exhausted(format!(
                "could not find an available subnet of /{prefix} in {}: all overlap other \
                 networks{routes}; give one with --subnet",
                pools.join(", ")
            ))
        })
    }

    /// The next unused VNI.
    fn free_vni(&self) -> Result<Vni, Rejection> {
        let used: BTreeSet<Vni> = self.networks.values().map(|network| network.vni).collect();
        let start = self.cluster.as_ref().map_or(Vni::MIN, |cluster| cluster.next_vni);
        std::iter::successors(Some(start), |vni| Some(vni.next().unwrap_or(Vni::MIN)))
            .take(used.len() + 1)
            .find(|vni| !used.contains(vni))
            .ok_or_else(|| Rejection::Exhausted("no VNI is left".into()))
    }
}

/// Whether a route of a node's host can conflict with a new network's subnet. A default route
/// overlaps every subnet, so it does not count.
fn is_specific_route(route: &IpNetwork) -> bool {
    route.prefix() > 0
}

/// The cluster's /48 of unique local addresses. RFC 4193 asks for 40 random bits after `fd`, and
/// the cluster's id is random.
fn unique_local_prefix(cluster: ClusterId) -> Option<IpNetwork> {
    let global_id = cluster.bits() & ((1 << 40) - 1);
    IpNetwork::new(IpAddr::V6(Ipv6Addr::from_bits((0xfd_u128 << 120) | (global_id << 80))), 48).ok()
}

fn gateway_of(request: SubnetRequest, subnet: IpNetwork) -> Result<IpAddr, Rejection> {
    let outside = || Rejection::Invalid(format!("subnet {subnet} has no room for a gateway"));
    let (first, _) = subnets::hosts(subnet).ok_or_else(outside)?;
    match request.gateway {
        None => Ok(subnets::address(subnet.ip(), first)),
        Some(gateway) if subnets::is_host(gateway, subnet) => Ok(gateway),
        Some(gateway) => Err(Rejection::Invalid(format!(
            "gateway {gateway} is not a host address of subnet {subnet}"
        ))),
    }
}

fn check_range(request: SubnetRequest, subnet: IpNetwork) -> Result<(), Rejection> {
    match request.ip_range {
        Some(range) if !subnets::within(range, subnet) => {
            Err(Rejection::Invalid(format!("ip range {range} does not lie in subnet {subnet}")))
        }
        _ => Ok(()),
    }
}

/// Lists the first few names, and how many more there are.
fn list_some(names: &[String]) -> String {
    const LISTED_MAX: usize = 5;
    let mut text = names.iter().take(LISTED_MAX).cloned().collect::<Vec<_>>().join(", ");
    if names.len() > LISTED_MAX {
        text.push_str(&format!(" and {} more", names.len() - LISTED_MAX));
    }
    text
}
