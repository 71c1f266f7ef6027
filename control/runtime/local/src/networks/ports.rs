//! Chooses the host's ports for `--publish`. Containers on local networks may publish the same port
//! at different addresses of the host. Any other owner, such as a service, occupies its port at all
//! addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
};

use mesh_types::{
    NetworkId, Protocol, TaskId,
    binding::Place,
    port_ranges::{NODE_PAIRS_MAX, NODE_PORTS_MAX, NODE_SHARED_PAIRS_MAX},
    spec::PortSpec,
};

use super::{Network, NetworkError, Networks, PortRequest, Published, Surroundings};

/// The host ports to choose from if a request names no host port. They lie above the ports that a
/// cluster chooses for its services, and above Linux's ephemeral ports.
const DYNAMIC: RangeInclusive<u16> = 61_000..=u16::MAX;
/// The maximum number of published ports of a container.
const PORTS_MAX: usize = 20_000;
/// The kind of owner that binds its ports itself.
const DAEMON: &str = "meshd on";

/// The owner of a host port.
#[derive(Clone, Copy)]
struct Owner<'a> {
    kind: &'static str,
    name: &'a str,
    /// The host address at which the owner has the port, or `None` for all addresses.
    host_ip: Option<IpAddr>,
}

#[derive(Default)]
struct Owners<'a>(BTreeMap<(Protocol, u16), Vec<Owner<'a>>>);

impl<'a> Owners<'a> {
    fn add(&mut self, ports: impl IntoIterator<Item = (Protocol, u16)>, owner: Owner<'a>) {
        for port in ports {
            self.0.entry(port).or_default().push(owner);
        }
    }

    /// Finds an owner that already has this port at `host_ip`, or at an overlapping wildcard
    /// address.
    fn conflict(&self, port: (Protocol, u16), host_ip: Option<IpAddr>) -> Option<&Owner<'a>> {
        let overlap = |(a, b): (IpAddr, IpAddr)| {
            a.is_ipv4() == b.is_ipv4() && (a == b || a.is_unspecified() || b.is_unspecified())
        };
        self.0.get(&port)?.iter().find(|owner| owner.host_ip.zip(host_ip).is_none_or(overlap))
    }

    /// Refuses ports that would not fit into the node's maps.
    fn check_room(
        mut self,
        chosen: &[Published],
        node_state: &impl Surroundings,
    ) -> Result<(), NetworkError> {
        let before = self.entries();
        for &Published { port, host_ip } in chosen {
            self.add([port.key()], Owner { kind: "container", name: "", host_ip });
        }
        let after = self.entries();

        let (max, what) = if after.ports > before.ports.max(NODE_PORTS_MAX) {
            (NODE_PORTS_MAX, "ports")
        } else if after.shared > before.shared.max(NODE_SHARED_PAIRS_MAX) {
            (NODE_SHARED_PAIRS_MAX, "pairs of a shared port and an address")
        } else if after.pairs > before.pairs
            && after.pairs + floating_pairs(node_state) > NODE_PAIRS_MAX
        {
            (NODE_PAIRS_MAX, "pairs of port and address")
        } else {
            return Ok(());
        };
        Err(NetworkError::Exhausted(format!(
            "with this container, the node would answer at more than the {max} {what} that fit: \
             publish fewer ports, or use --network host"
        )))
    }

    fn entries(&self) -> Entries {
        let mut entries = Entries::default();
        for owners in self.0.values() {
            let addresses = owners.iter().filter_map(|owner| owner.host_ip);
            if owners.iter().any(|owner| owner.kind != DAEMON) {
                entries.ports += 1;
            }
            entries.pairs += addresses.clone().filter(|address| !address.is_unspecified()).count();

            let mut bound = owners.iter().filter(|owner| owner.host_ip.is_some());
            if bound.next().is_some_and(|first| bound.any(|other| other.name != first.name)) {
                entries.shared += addresses.count();
            }
        }
        entries
    }
}

/// What ports take of the node's maps.
#[derive(Default)]
struct Entries {
    ports: usize,
    /// The pairs of a container's port and an address to which it is bound.
    pairs: usize,
    /// The pairs whose port several containers have.
    shared: usize,
}

/// The pairs of a service's port and a floating address that this node may hold.
fn floating_pairs(node_state: &impl Surroundings) -> usize {
    let cluster = node_state.cluster();
    let Some(ingress) = cluster.ingress().filter(|ingress| !ingress.floating.is_empty()) else {
        return 0;
    };

    let routes = node_state.routes();
    let leases = ingress.floating.iter();
    let near = leases.filter(|(address, _)| routes.iter().any(|route| route.contains(**address)));
    let services = near.filter_map(|(_, id)| cluster.services.get(&(ingress.id, *id)));
    services.map(|service| service.ports.len()).sum()
}

/// Validates port requests on their own, without looking for conflicts with other containers.
pub(super) fn check(requests: &[PortRequest]) -> Result<(), NetworkError> {
    let invalid = |message: String| Err(NetworkError::Invalid(message));
    if requests.len() > PORTS_MAX {
        return invalid(format!(
            "{} published ports are too many: publish at most {PORTS_MAX}, or use --network host",
            requests.len()
        ));
    }
    for PortRequest { protocol, target, host_ip, host_ports } in requests {
        if *target == 0
            || host_ports.as_ref().is_some_and(|range| range.is_empty() || range.contains(&0))
        {
            return invalid(format!("invalid mapping of port {target}: use ports 1 to 65535"));
        }
        if let Some(error) = host_ip.and_then(|ip| Place::split(&ip.to_string()).err()) {
            return invalid(error.to_string());
        }
        let is_translated = host_ports.as_ref().is_some_and(|ports| !ports.contains(target));
        if *protocol == Protocol::Sctp && is_translated {
            return invalid(format!(
                "SCTP port {target} cannot be translated: publish {target}:{target}/sctp"
            ));
        }
    }
    Ok(())
}

fn candidates(request: &PortRequest) -> RangeInclusive<u16> {
    match request.protocol {
        Protocol::Sctp => request.target..=request.target,
        Protocol::Tcp | Protocol::Udp => request.host_ports.clone().unwrap_or(DYNAMIC),
    }
}

impl Networks {
    /// Chooses a host port for each `--publish` request of a container. A running container keeps
    /// the ports that it has.
    pub(super) fn choose_ports(
        &mut self,
        task: TaskId,
        requests: &[PortRequest],
        egress: NetworkId,
        node_state: &impl Surroundings,
    ) -> Result<Vec<Published>, NetworkError> {
        let held = self.held.get(&task).map(|held| held.ports.clone()).unwrap_or_default();
        if held.len() == requests.len() {
            return Ok(held);
        }
        let (owners, mut last) = (self.owners(task, node_state), self.last_port);
        let local = self.networks.get(&egress);
        let default_ip = local.and_then(default_host_ip);
        // Fixed ports go first, so that a choice from a range does not take one of them.
        let mut requests = Vec::from_iter(requests);
        requests.sort_by_key(|request| candidates(request).len());
        let (mut chosen, mut targets) = (Vec::new(), BTreeMap::new());
        for request in requests {
            let (protocol, target, range) = (request.protocol, request.target, candidates(request));
            let host_ip = request.host_ip.or(default_ip).map(|ip| ip.to_canonical());
            let claimed = host_ip.filter(|_| local.is_some() && range.len() == 1);
            let address = claimed.unwrap_or(Ipv4Addr::UNSPECIFIED.into());
            let is_free = |port: &u16| {
                let key = (protocol, *port);
                // If the user asked for one specific port, there is no need to check whether a host
                // program has bound it: the data plane reports that conflict later. But do check if
                // other containers publish the same port at other addresses. On a conflict the data
                // plane gives up the port at all addresses, so those containers would lose it too.
                let is_checked_later = range.len() == 1 && owners.conflict(key, None).is_none();
                targets.get(&key).is_none_or(|other| *other == target)
                    && owners.conflict(key, claimed).is_none()
                    && (is_checked_later || !node_state.is_bound(protocol, (address, *port).into()))
            };
            // Continue after the last dynamic port that was chosen. This delays the reuse of a
            // freed port, to which clients of its previous owner may still connect.
            let after = if range == DYNAMIC { last } else { 0 };
            let (later, earlier) = (range.clone().filter(|port| *port > after), range.clone());
            let free = later.chain(earlier.filter(|port| *port <= after)).find(is_free);
            let published = free.ok_or_else(|| {
                let key = (protocol, *range.start());
                let holder = match owners.conflict(key, claimed) {
                    Some(Owner { kind, name, .. }) => format!("{kind} {name}"),
                    None if targets.contains_key(&key) => "this container".to_owned(),
                    None => "a program of the host".to_owned(),
                };
                refusal(request, &holder)
            })?;
            if range == DYNAMIC {
                last = published;
            }
            targets.insert((protocol, published), target);
            chosen.push(Published { port: PortSpec { protocol, target, published }, host_ip });
        }
        local.map_or(Ok(()), |network| check_families(network, &chosen, self.publish_ipv6))?;
        owners.check_room(&chosen, node_state)?;
        self.last_port = last;
        Ok(chosen)
    }

    /// Lists the host ports that services, containers and meshd itself use on this node, each with
    /// its owner. The ports of `task` are left out.
    fn owners<'a>(&'a self, task: TaskId, node_state: &'a impl Surroundings) -> Owners<'a> {
        let (cluster, mut owners) = (node_state.cluster(), Owners::default());
        let everywhere = |kind, name: &'a str| Owner { kind, name, host_ip: None };
        for service in cluster.services.values() {
            let owner = everywhere("service", &service.name);
            owners.add(service.ports.iter().map(|port| port.key()), owner);
        }
        if let Some(node) = cluster.nodes.values().find(|node| Some(node.id) == node_state.node()) {
            let (tcp, udp, gossip) = (Protocol::Tcp, Protocol::Udp, node.gossip_port.0);
            let own = [(tcp, gossip), (udp, gossip), (udp, node.esp_port)];
            owners.add(own, everywhere(DAEMON, &node.name));
            let local = cluster.endpoints.values().filter(|endpoint| endpoint.node == node.number);
            for endpoint in local.filter(|endpoint| endpoint.task != task) {
                let owner = everywhere("container", &endpoint.task_name);
                owners.add(endpoint.host_ports.iter().map(|port| port.key()), owner);
            }
        }
        for (_, other) in self.taken().filter(|(other, _)| *other != task) {
            for &Published { port, host_ip } in &other.ports {
                owners.add([port.key()], Owner { kind: "container", name: &other.name, host_ip });
            }
        }
        owners
    }
}

fn has_family_of(network: &Network, address: IpAddr) -> bool {
    network.subnets.iter().any(|subnet| subnet.range.is_ipv4() == address.is_ipv4())
}

/// The host address for ports that are published without an address. If the network has no IPv4,
/// the default is `::`. That leaves the port closed for IPv4, so the host refuses IPv4 clients at
/// once.
fn default_host_ip(network: &Network) -> Option<IpAddr> {
    let lacks_ipv4 = !has_family_of(network, Ipv4Addr::UNSPECIFIED.into());
    network.spec.host_ip.or(lacks_ipv4.then_some(Ipv6Addr::UNSPECIFIED.into()))
}

/// Checks that each of the container's ports is published in at least one address family that the
/// network has. A port may additionally be published in a family that the network lacks, because
/// many Compose files list each port for both IPv4 and IPv6.
fn check_families(
    network: &Network,
    ports: &[Published],
    publish_ipv6: bool,
) -> Result<(), NetworkError> {
    let answers = |ip: IpAddr| has_family_of(network, ip) || publish_ipv6 && ip.is_ipv6();
    let working = ports.iter().filter(|it| it.host_ip.is_none_or(answers));
    let working: BTreeSet<u16> = working.map(|it| it.port.target).collect();
    let Some(unusable) = ports.iter().find(|it| !working.contains(&it.port.target)) else {
        return Ok(());
    };
    Err(NetworkError::Invalid(format!(
        "port {} cannot be published on an address of a family that network {} lacks: name another \
         address, or use a network with both IPv4 and IPv6",
        unusable.port.target,
        network.name()
    )))
}

fn refusal(request: &PortRequest, holder: &str) -> NetworkError {
    let (protocol, (first, last)) = (request.protocol, candidates(request).into_inner());
    if first != last {
        return NetworkError::Exhausted(format!(
            "all ports are allocated in {first}-{last}/{protocol}: free one, or name other ports"
        ));
    }
    let address = SocketAddr::new(request.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), first);
    NetworkError::Taken(format!(
        "Bind for {address} failed: port is already allocated to {holder}: publish another port"
    ))
}
