//! Leases the addresses and ports that a container requests.
//!
//! Only the managers can lease addresses on overlays, so this has two steps. [`Networks::plan`]
//! reserves the ports and the addresses on local networks. [`Networks::commit`] then adds the
//! managers' leases.

use std::{cmp::Reverse, collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_types::{
    EndpointId, Mac, NetworkId, TaskId,
    record::{NetworkRecord, RecordSet, Subnet},
    subnets,
    task::{EndpointLease, InterfaceKind},
};

use super::{
    BRIDGE, HOST, Holder, Join, Leased, NONE, Network, NetworkError, NetworkRequest, Networks,
    Surroundings, display_id, network::is_predefined, pools::pools_exhausted, ports,
};

/// A container's local leases, before the managers have added the leases on overlays.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Plan {
    /// The container's addresses on local networks, and its published ports. It also has the
    /// interface name for every requested network, even for overlays, whose addresses are not
    /// leased yet.
    pub leased: Leased,
    /// Whether the managers must lease a `gw0` interface to carry the container's default route and
    /// published ports.
    pub needs_gateway: bool,
}

impl Networks {
    /// Finds a local network or an overlay by its id, by its name, or by a prefix of its id.
    ///
    /// # Errors
    /// No network matches, or a prefix matches several.
    pub fn find(
        &self,
        needle: &str,
        cluster: &RecordSet,
    ) -> Result<(NetworkId, String), NetworkError> {
        let all = || {
            let overlays =
                cluster.networks.values().map(|network| (network.id, network.name.as_str()));
            self.all().map(|network| (network.id, network.name())).chain(overlays)
        };
        let by_id = all().find(|(id, _)| display_id(*id) == needle);
        let exact = by_id.or_else(|| all().find(|(_, name)| *name == needle));
        let mut prefixed = all().filter(|(id, _)| display_id(*id).starts_with(needle));
        match exact.or_else(|| prefixed.next()) {
            None => Err(NetworkError::NotFound(needle.to_owned())),
            Some(_) if exact.is_none() && prefixed.next().is_some() => {
                let message =
                    format!("network {needle} is ambiguous: give its name or its full id");
                Err(NetworkError::Invalid(message))
            }
            Some((id, name)) => Ok((id, name.to_owned())),
        }
    }

    /// Looks up the network that `join` refers to, and writes its name and id into `join`.
    fn resolve(&self, join: &mut Join, cluster: &RecordSet) -> Result<NetworkId, NetworkError> {
        let exists =
            |id: &NetworkId| self.networks.contains_key(id) || cluster.networks.contains_key(id);
        if let Some(id) = join.id.filter(exists) {
            return Ok(id);
        }
        let (id, name) = self.find(&join.network, cluster)?;
        // If `join` has an id, the network with that id has been removed, and only a network of the
        // same name may replace it. `find` also matches id prefixes, so a name such as `db` could
        // otherwise select an unrelated network whose id begins with those hex digits.
        if join.id.is_some() && name != join.network {
            return Err(NetworkError::NotFound(join.network.clone()));
        }
        (join.id, join.network) = (Some(id), name);
        Ok(id)
    }

    fn record(&self, id: NetworkId, cluster: &RecordSet) -> Option<NetworkRecord> {
        self.networks.get(&id).map_or_else(|| cluster.networks.get(&id).cloned(), Network::record)
    }

    /// Checks a request, and fills in the names and ids of its networks.
    ///
    /// As in Docker, an unknown network is an error only when the container starts, because clients
    /// take a 404 from `create` to mean a missing image.
    ///
    /// # Errors
    /// The request is invalid in itself. Conflicts with other containers are not checked.
    pub fn check(
        &self,
        request: &mut NetworkRequest,
        cluster: &RecordSet,
    ) -> Result<(), NetworkError> {
        request.check_size()?;
        for join in &mut request.joins {
            match self.resolve(join, cluster) {
                Ok(id) => check_addresses(join, id, self.record(id, cluster).as_ref())?,
                Err(NetworkError::NotFound(_)) => {}
                Err(error) => return Err(error),
            }
        }
        request.merge_duplicates();
        request.check_joins()?;
        ports::check(&request.ports)
    }

    /// Reserves a container's ports and its addresses on local networks, until [`Self::commit`] or
    /// [`Self::abandon`]. If the container is running, it keeps its existing interface on every
    /// network that `request` still lists.
    ///
    /// # Errors
    /// A network is missing, or an address or a port is not free. Nothing is reserved then.
    pub fn plan(
        &mut self,
        holder: Holder<'_>,
        request: &NetworkRequest,
        node_state: &impl Surroundings,
    ) -> Result<Plan, NetworkError> {
        let (task, cluster, mut request) = (holder.task, node_state.cluster(), request.clone());
        self.abandon(task);
        self.check(&mut request, cluster)?;
        let held = self.held.get(&task).cloned().unwrap_or_default();
        let mut ifnames = restore_ifnames(&mut request.joins, &held)?;
        let (mut leases, mut networks) = (Vec::new(), Vec::new());
        for join in &mut request.joins {
            let id = self.resolve(join, cluster)?;
            match id {
                HOST | NONE => continue,
                BRIDGE => self.assign_bridge_subnet(node_state),
                _ => join.aliases = dns_names(holder, join),
            }
            let record = self.record(id, cluster).ok_or_else(pools_exhausted)?;
            check_no_overlap(&record, networks.iter().map(|(_, other)| other))?;
            let mut index = 0;
            if join.ifname.is_none() {
                index = (0..u8::MAX).find(|n| ifnames.insert(format!("eth{n}"))).unwrap_or(0);
                join.ifname = Some(format!("eth{index}"));
            }
            if record.is_local() {
                leases.push(match held.on(id) {
                    Some(lease) => lease.clone(),
                    None => self.choose_lease(id, index, join, cluster)?,
                });
            }
            networks.push((join.priority, record));
        }
        if !request.ports.is_empty() {
            // Replies from published ports need a default route through the host.
            let lan = networks.extract_if(.., |(_, it)| it.parent().is_some()).last();
            if let (Some((_, lan)), None) = (lan, egress(&networks)) {
                return Err(NetworkError::Invalid(format!(
                    "ports cannot be published on network {}, where all of a container's ports \
                     answer at its own address: remove them, or add a bridge network",
                    lan.name
                )));
            }
        }
        let (mut ports, egress) = (Vec::new(), egress(&networks));
        if let Some(NetworkRecord { id, .. }) = egress {
            // Put the network that should carry the default route first, because the data plane
            // gives that route to the first eligible interface.
            leases.sort_by_key(|lease| lease.kind.network() != Some(*id));
            ports = self.choose_ports(task, &request.ports, *id, node_state)?;
        }
        let leased = Leased { leases, ports, name: holder.name.to_owned(), joins: request.joins };
        self.reserved.insert(task, leased.clone());
        Ok(Plan { leased, needs_gateway: egress.is_some_and(|network| !network.is_local()) })
    }

    /// Assigns the planned leases to the container, and returns its previous leases.
    pub fn commit(&mut self, task: TaskId, leased: Leased) -> Leased {
        self.abandon(task);
        self.held.insert(task, leased).unwrap_or_default()
    }

    /// Frees what a plan has reserved.
    pub fn abandon(&mut self, task: TaskId) {
        self.reserved.remove(&task);
    }

    /// Frees and returns all of a container's leases and ports.
    pub fn release(&mut self, task: TaskId) -> Leased {
        self.abandon(task);
        self.held.remove(&task).unwrap_or_default()
    }

    fn choose_lease(
        &mut self,
        id: NetworkId,
        index: u8,
        join: &Join,
        cluster: &RecordSet,
    ) -> Result<EndpointLease, NetworkError> {
        let endpoint = self.fresh_endpoint();
        let network =
            self.networks.get(&id).ok_or_else(|| NetworkError::NotFound(display_id(id)))?;
        let leases = self.taken().filter_map(|(_, leased)| leased.on(id));
        let taken: BTreeSet<IpAddr> =
            (leases.flat_map(EndpointLease::addresses).map(|address| address.ip()))
                .chain(network.subnets.iter().map(|subnet| subnet.gateway))
                .chain(network.spec.common.aux_addresses.values().copied())
                .chain(cluster.ingress().into_iter().flat_map(|it| it.floating.keys().copied()))
                .collect();
        let mut addresses =
            network.subnets.iter().map(|subnet| address(network, subnet, join, &taken));
        let address = addresses.next().ok_or_else(pools_exhausted)??;
        let address6 = match addresses.next().transpose()? {
            Some(IpNetwork::V6(address)) => Some(address),
            _ => None,
        };
        let kind = InterfaceKind::Local { network: id, index };
        let name = join.ifname.clone().filter(|name| *name != kind.ifname());
        let fixed_mac = match network.spec.local.parent.as_ref().map(|it| it.mode.has_own_mac()) {
            // The LAN's hosts then find a restarted container at the MAC that they remember.
            Some(true) => {
                let [.., a, b, c, d] = subnets::bits(address.ip()).to_be_bytes();
                join.mac.or(Some(Mac([0x02, 0x42, a, b, c, d])))
            }
            Some(false) if join.mac.is_some() => {
                return Err(NetworkError::Invalid(format!(
                    "containers on the ipvlan network {} have its parent's MAC: remove the MAC \
                     address",
                    network.name()
                )));
            }
            _ => join.mac,
        };
        Ok(EndpointLease { endpoint, kind, address, address6, name, fixed_mac })
    }

    fn fresh_endpoint(&mut self) -> EndpointId {
        loop {
            let id = EndpointId::local(self.last_endpoint.get() + 1);
            self.last_endpoint = id;
            if self.taken().flat_map(|(_, leased)| &leased.leases).all(|lease| lease.endpoint != id)
            {
                return id;
            }
        }
    }
}

/// The address that the user requested in a subnet, or else the lowest free address, as in Docker.
fn address(
    network: &Network,
    &Subnet { range, .. }: &Subnet,
    join: &Join,
    taken: &BTreeSet<IpAddr>,
) -> Result<IpNetwork, NetworkError> {
    let (name, pool) = (network.name(), network.ip_range(range).unwrap_or(range));
    let fixed = join.addresses().find(|address| range.contains(*address));
    if let Some(address) = fixed.filter(|address| taken.contains(address)) {
        return Err(NetworkError::Taken(format!(
            "Address already in use: {address} is taken on network {name}: choose another"
        )));
    }
    let (first, last) = subnets::span(pool);
    let mut candidates = (first..=last).map(|bits| subnets::address(range.ip(), bits));
    let free =
        fixed.or_else(|| candidates.find(|ip| subnets::is_host(*ip, range) && !taken.contains(ip)));
    free.and_then(|address| IpNetwork::new(address, range.prefix()).ok()).ok_or_else(|| {
        NetworkError::Exhausted(format!(
            "no available addresses in {pool} of network {name}: stop a container, or use a \
             larger subnet"
        ))
    })
}

/// Chooses the network for the container's default route: the non-internal one with the highest
/// priority.
///
/// In a tie, a network with IPv4 wins. Next a local network wins, because it remains when the node
/// leaves its cluster. Last, the network that was joined first wins.
fn egress(networks: &[(i64, NetworkRecord)]) -> Option<&NetworkRecord> {
    let open = networks.iter().filter(|(_, network)| !network.internal);
    open.min_by_key(|(priority, network)| {
        Reverse((*priority, network.subnet.is_ipv4(), network.is_local()))
    })
    .map(|(_, network)| network)
}

/// Copies the names of the container's existing interfaces into `joins`, and returns all interface
/// names that are taken.
fn restore_ifnames(joins: &mut [Join], held: &Leased) -> Result<BTreeSet<String>, NetworkError> {
    let mut taken = BTreeSet::from(["lo", "gw0"].map(str::to_owned));
    for join in joins {
        if let Some(lease) = join.id.and_then(|id| held.on(id)) {
            join.ifname = Some(lease.ifname());
        }
        if let Some(name) = join.ifname.as_ref().filter(|name| !taken.insert((*name).clone())) {
            let message = format!("the interface name {name} is taken: choose another");
            return Err(NetworkError::Taken(message));
        }
    }
    Ok(taken)
}

/// A container's DNS names on a network. The order is Docker's: name, aliases, short id, host name.
/// Overlays allow no aliases with dots, so there this has only the first label of the host name.
fn dns_names(holder: Holder<'_>, join: &Join) -> Vec<String> {
    let hostname = match join.is_overlay() {
        true => holder.hostname.and_then(|name| name.split('.').next()),
        false => holder.hostname,
    };
    let (short_id, mut seen) = (holder.task.hostname(), BTreeSet::new());
    let aliases = join.aliases.iter().map(String::as_str);
    let all = [holder.name].into_iter().chain(aliases).chain([short_id.as_str()]).chain(hostname);
    all.filter(|name| !name.is_empty() && seen.insert(name.to_ascii_lowercase()))
        .map(str::to_owned)
        .collect()
}

fn check_addresses(
    join: &Join,
    id: NetworkId,
    record: Option<&NetworkRecord>,
) -> Result<(), NetworkError> {
    let ranges = || record.into_iter().flat_map(NetworkRecord::subnets).map(|subnet| subnet.range);
    let is_outside = |address: &IpAddr| !ranges().any(|range| subnets::is_host(*address, range));
    let message = if is_predefined(id) && join.addresses().next().is_some() {
        "user specified IP address is supported on user defined networks only".to_owned()
    } else if is_predefined(id) && !join.aliases.is_empty() {
        "network-scoped aliases are only supported for user-defined networks".to_owned()
    } else if let Some(address) = join.addresses().find(is_outside) {
        let ranges = Vec::from_iter(ranges().map(|range| range.to_string())).join(" or ");
        format!("no configured subnet contains IP address {address}: choose a host in {ranges}")
    } else {
        return Ok(());
    };
    Err(NetworkError::Invalid(format!("invalid config for network {}: {message}", join.network)))
}

/// Refuses a network whose subnets overlap another network of the container. This can happen
/// because the managers choose an overlay's subnet without knowing the local networks.
fn check_no_overlap<'a>(
    network: &NetworkRecord,
    mut others: impl Iterator<Item = &'a NetworkRecord>,
) -> Result<(), NetworkError> {
    let overlaps =
        |other: Subnet| network.subnets().any(|subnet| subnets::overlap(subnet.range, other.range));
    match others.find(|other| other.subnets().any(overlaps)) {
        None => Ok(()),
        Some(other) => Err(NetworkError::Invalid(format!(
            "the subnets of networks {} and {} overlap: join only one of them",
            other.name, network.name
        ))),
    }
}
