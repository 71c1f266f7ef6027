//! Chooses the host's ports for `--publish`. On a node, a port leads to one port of one container,
//! whatever the host's address.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    ops::RangeInclusive,
};

use mesh_types::{Protocol, TaskId, binding::Place, record::NodeRecord, spec::PortSpec};

use super::{NetworkError, Networks, PortRequest, Published, Surroundings};

/// The ports for requests that name none. They lie above the ports that a cluster chooses for its
/// services, and above those that Linux gives to the host's own connections.
const DYNAMIC: RangeInclusive<u16> = 61_000..=u16::MAX;
/// The maximum number of published ports of a container.
const PORTS_MAX: usize = 1024;

/// The kind and the name of each port's owner.
type Owners<'a> = BTreeMap<(Protocol, u16), (&'static str, &'a str)>;

/// The checks that do not depend on other containers.
pub(super) fn check(requests: &[PortRequest]) -> Result<(), NetworkError> {
    let invalid = |why: String| Err(NetworkError::Invalid(why));
    if requests.len() > PORTS_MAX {
        return invalid(format!(
            "{} published ports are too many: publish at most {PORTS_MAX}, or use --network host",
            requests.len()
        ));
    }
    for PortRequest { protocol, target, host_ip, host_ports } in requests {
        if *target == 0 || host_ports.as_ref().is_some_and(|it| it.is_empty() || it.contains(&0)) {
            return invalid(format!("invalid mapping of port {target}: use ports 1 to 65535"));
        }
        if let Some(error) = host_ip.and_then(|ip| Place::split(&ip.to_string()).err()) {
            return invalid(error.to_string());
        }
        let moves = host_ports.as_ref().is_some_and(|ports| !ports.contains(target));
        if *protocol == Protocol::Sctp && moves {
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
    /// Chooses a port for each request. A running container keeps its ports.
    pub(super) fn choose_ports(
        &mut self,
        task: TaskId,
        requests: &[PortRequest],
        default_ip: Option<IpAddr>,
        around: &impl Surroundings,
    ) -> Result<Vec<Published>, NetworkError> {
        let held = self.held.get(&task).map(|held| held.ports.clone()).unwrap_or_default();
        if held.len() == requests.len() {
            return Ok(held);
        }
        let (owners, mut last) = (self.owners(task, around), self.last_port);
        // Fixed ports go first, so that a choice from a range does not take one of them.
        let mut requests = Vec::from_iter(requests);
        requests.sort_by_key(|request| candidates(request).len());
        let (mut chosen, mut targets) = (Vec::new(), BTreeMap::new());
        for request in requests {
            let (protocol, target, range) = (request.protocol, request.target, candidates(request));
            // The data plane names the program that holds a fixed port.
            let is_free = |port: &u16| match targets.get(&(protocol, *port)) {
                Some(other) => *other == target,
                None if owners.contains_key(&(protocol, *port)) => false,
                None => range.len() == 1 || !around.is_bound(protocol, *port),
            };
            // A dynamic port is reused late, because clients may still call its last owner.
            let after = if range == DYNAMIC { last } else { 0 };
            let (later, earlier) = (range.clone().filter(|port| *port > after), range.clone());
            let free = later.chain(earlier.filter(|port| *port <= after)).find(is_free);
            let published = free.ok_or_else(|| refusal(request, &owners))?;
            if range == DYNAMIC {
                last = published;
            }
            targets.insert((protocol, published), target);
            let host_ip = request.host_ip.or(default_ip).map(|ip| ip.to_canonical());
            chosen.push(Published { port: PortSpec { protocol, target, published }, host_ip });
        }
        self.last_port = last;
        Ok(chosen)
    }

    /// The ports of this node that others than `task` have.
    fn owners<'a>(&'a self, task: TaskId, around: &'a impl Surroundings) -> Owners<'a> {
        let (cluster, mut owners) = (around.cluster(), Owners::new());
        for service in cluster.services.values() {
            owners.extend(service.ports.iter().map(|it| (it.key(), ("service", &*service.name))));
        }
        if let Some(node) = cluster.nodes.values().find(|node| Some(node.id) == around.node()) {
            let (tcp, udp, gossip) = (Protocol::Tcp, Protocol::Udp, NodeRecord::GOSSIP_PORT);
            let own = [(tcp, gossip), (udp, gossip), (udp, node.esp_port)];
            owners.extend(own.map(|key| (key, ("meshd on", &*node.name))));
            let here = cluster.endpoints.values().filter(|it| it.node == node.number);
            for endpoint in here.filter(|it| it.task != task) {
                let owner = ("container", &*endpoint.task_name);
                owners.extend(endpoint.host_ports.iter().map(|it| (it.key(), owner)));
            }
        }
        for (_, other) in self.taken().filter(|(other, _)| *other != task) {
            let owner = ("container", &*other.name);
            owners.extend(other.ports.iter().map(|it| (it.port.key(), owner)));
        }
        owners
    }
}

fn refusal(request: &PortRequest, owners: &Owners<'_>) -> NetworkError {
    let (protocol, (first, last)) = (request.protocol, candidates(request).into_inner());
    if first != last {
        return NetworkError::Exhausted(format!(
            "all ports are allocated in {first}-{last}/{protocol}: free one, or name other ports"
        ));
    }
    let at = SocketAddr::new(request.host_ip.unwrap_or(Ipv4Addr::UNSPECIFIED.into()), first);
    let (kind, name) = owners.get(&(protocol, first)).unwrap_or(&("this", "container"));
    NetworkError::Taken(format!(
        "Bind for {at} failed: port is already allocated to {kind} {name}: publish another port"
    ))
}
