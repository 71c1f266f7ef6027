//! Chooses and checks the subnets of local networks.

use std::{
    net::{IpAddr, Ipv6Addr},
    str::FromStr,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    NetworkId, ipv6,
    record::Subnet,
    spec::NetworkSpec,
    subnets::{self, NODE_LOCAL_RANGE, overlap, within},
};

use super::{BRIDGE, NetworkError, Networks, Surroundings};

/// Docker's default pools, each with the prefix length of its subnets.
const POOLS: [(&str, u8); 5] = [
    ("172.17.0.0/16", 16),
    ("172.18.0.0/15", 16),
    ("172.20.0.0/14", 16),
    ("172.24.0.0/13", 16),
    ("192.168.0.0/16", 20),
];
/// When a subnet is chosen, the host's routes are ignored if their prefix is shorter than this.
/// Such a route, like a VPN's `128.0.0.0/1`, says nothing about which addresses are in use.
const WIDEST_ROUTE: u8 = 8;

/// The ranges that IPv4 subnets are chosen from, written as `RANGE[:BITS],...`. `BITS` is the
/// prefix length of a range's subnets. Without it, the range is one subnet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Pools {
    ranges: Vec<(IpNetwork, u8)>,
    /// Whether the operator configured the pools, rather than using the defaults. A configured pool
    /// is used even if a wider route of the host covers it, just like an explicit `--subnet`.
    is_configured: bool,
}

impl Default for Pools {
    fn default() -> Self {
        let ranges = POOLS.iter().filter_map(|(pool, bits)| Some((pool.parse().ok()?, *bits)));
        Self { ranges: ranges.collect(), is_configured: false }
    }
}

impl FromStr for Pools {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let ranges = text.split(',').map(str::trim).map(parse_pool).collect::<Result<_, _>>()?;
        Ok(Self { ranges, is_configured: true })
    }
}

fn parse_pool(text: &str) -> Result<(IpNetwork, u8), String> {
    let (range, bits) = text.split_once(':').unzip();
    let Ok(range) = range.unwrap_or(text).parse().map(IpNetwork::V4) else {
        return Err(format!("`{text}` is not a valid IPv4 pool: write it like 10.200.0.0/16:24"));
    };
    if range.ip() != range.network() {
        return Err(format!("{range}: it should be {}/{}", range.network(), range.prefix()));
    }
    if let Some(kind) = subnets::not_unicast(range) {
        return Err(format!("{range} overlaps {kind}: hosts cannot use those addresses"));
    }
    match bits.map_or(Ok(range.prefix()), str::parse::<u8>) {
        Ok(bits) if (range.prefix()..=30).contains(&bits) => Ok((range, bits)),
        _ => Err(format!("the subnets of {text} must fit in the range, and be /30 or larger")),
    }
}

/// The addresses that a new subnet must avoid.
pub(super) struct UsedRanges {
    /// The subnets of other networks, each with its owner.
    subnets: Vec<(IpNetwork, String)>,
    pub(super) routes: Vec<IpNetwork>,
    pools: Pools,
}

impl Networks {
    pub(super) fn used_ranges(
        &self,
        exclude: NetworkId,
        node_state: &impl Surroundings,
    ) -> UsedRanges {
        let gateways = [NODE_LOCAL_RANGE, IpNetwork::V6(ipv6::GATEWAY_RANGE)];
        let mut subnets = Vec::from(gateways.map(|range| (range, "the tasks' gw0".to_owned())));
        let local = self
            .all()
            .filter(|network| network.id != exclude)
            .filter_map(|network| network.record());
        for network in local.chain(node_state.cluster().networks.values().cloned()) {
            let owner = format!("network {}", network.name);
            subnets.extend(network.subnets().map(|subnet| (subnet.range, owner.clone())));
            subnets.extend(network.routes.keys().map(|it| (*it, format!("a route of {owner}"))));
        }
        let mut routes = node_state.routes();
        routes.retain(|route| route.prefix() >= WIDEST_ROUTE);
        UsedRanges { subnets, routes, pools: self.pools.clone() }
    }

    /// Chooses the subnet of the `bridge` network. If containers already have addresses on that
    /// network, their subnet is kept. Otherwise the first free subnet is chosen anew, which avoids
    /// a clash with a `docker0` or VPN that has appeared since.
    pub(super) fn assign_bridge_subnet(&mut self, node_state: &impl Surroundings) {
        let in_use = self.taken().find_map(|(_, leased)| Some(leased.on(BRIDGE)?.address));
        let range = match in_use {
            Some(address) => IpNetwork::new(address.network(), address.prefix()).ok(),
            None => self.used_ranges(BRIDGE, node_state).free_ipv4(),
        };
        if let Some(bridge) = self.networks.get_mut(&BRIDGE) {
            let subnet = range.map(|range| Subnet { range, gateway: first_host(range) });
            bridge.subnets = Vec::from_iter(subnet);
        }
    }
}

impl UsedRanges {
    /// The subnets of a new network, IPv4 first.
    pub(super) fn subnets_for(
        &self,
        id: NetworkId,
        spec: &NetworkSpec,
    ) -> Result<Vec<Subnet>, NetworkError> {
        let mut all = Vec::new();
        if spec.ipv6.is_none_or(|ipv6| !ipv6.only) {
            all.push(self.subnet(spec.subnet, spec.gateway, spec.ip_range, self.free_ipv4())?);
        }
        if let Some(ipv6) = spec.ipv6 {
            let (range, ip_range) =
                (ipv6.subnet.map(IpNetwork::V6), ipv6.ip_range.map(IpNetwork::V6));
            all.push(self.subnet(
                range,
                ipv6.gateway.map(IpAddr::V6),
                ip_range,
                self.free_ipv6(id),
            )?);
        }
        for (name, address) in &spec.aux_addresses {
            if !all.iter().any(|subnet| subnets::is_host(*address, subnet.range)) {
                return Err(NetworkError::Invalid(format!(
                    "auxiliary address {name}={address} is outside the network's subnets: give its \
                     --subnet too"
                )));
            }
        }
        Ok(all)
    }

    fn subnet(
        &self,
        requested: Option<IpNetwork>,
        gateway: Option<IpAddr>,
        ip_range: Option<IpNetwork>,
        free: Option<IpNetwork>,
    ) -> Result<Subnet, NetworkError> {
        let invalid = |message: String| Err(NetworkError::Invalid(message));
        let range = match requested {
            Some(range) => self.check(range)?,
            None if gateway.is_some() || ip_range.is_some() => {
                return invalid("a gateway or an ip range needs a subnet: give --subnet".into());
            }
            None => free.ok_or_else(pools_exhausted)?,
        };
        let gateway = gateway.unwrap_or_else(|| first_host(range));
        if !subnets::is_host(gateway, range) {
            return invalid(format!("gateway {gateway} is not a host address of subnet {range}"));
        }
        if let Some(ip_range) = ip_range.filter(|ip_range| !within(*ip_range, range)) {
            return invalid(format!("ip range {ip_range} does not lie in subnet {range}"));
        }
        Ok(Subnet { range, gateway })
    }

    /// Checks a subnet that the user chose. It may lie inside a wider route of the host. But it
    /// must not contain any of the host's routes or addresses, since that could cut the host off.
    fn check(&self, range: IpNetwork) -> Result<IpNetwork, NetworkError> {
        let longest = if range.is_ipv4() { 30 } else { 126 };
        if range.prefix() > longest {
            let message = format!("subnet {range} is too small: use a prefix of at most {longest}");
            return Err(NetworkError::Invalid(message));
        }
        if let Some(kind) = subnets::not_unicast(range) {
            let message =
                format!("subnet {range} overlaps {kind}: hosts cannot use those addresses");
            return Err(NetworkError::Invalid(message));
        }
        let networks = self.subnets.iter().filter(|(other, _)| overlap(*other, range));
        let routes = self.routes.iter().filter(|route| within(**route, range));
        let mut others = (networks.map(|(other, owner)| (other, owner.as_str())))
            .chain(routes.map(|route| (route, "this host")));
        match others.next() {
            None => Ok(range),
            Some((other, owner)) => Err(NetworkError::Forbidden(format!(
                "invalid pool request: Pool overlaps with other one on this address space: subnet \
                 {range} overlaps {other} of {owner}; choose another"
            ))),
        }
    }

    fn first_free(&self, pool: IpNetwork, prefix: u8) -> Option<IpNetwork> {
        let routes =
            self.routes.iter().filter(|route| !self.pools.is_configured || within(**route, pool));
        let taken = self.subnets.iter().map(|(range, _)| range).chain(routes);
        subnets::first_free(pool, prefix, &Vec::from_iter(taken.copied()))
    }

    fn free_ipv4(&self) -> Option<IpNetwork> {
        self.pools.ranges.iter().find_map(|(pool, prefix)| self.first_free(*pool, *prefix))
    }

    /// Chooses a free unique local /64. RFC 4193 asks for 40 random bits after `fd`. They are taken
    /// from the high bits of the network's id, which are random.
    fn free_ipv6(&self, id: NetworkId) -> Option<IpNetwork> {
        let prefix = Ipv6Addr::from_bits((0xfd << 120) | (id.bits() >> 88 << 80));
        self.first_free(IpNetwork::new(prefix.into(), 48).ok()?, 64)
    }
}

fn first_host(range: IpNetwork) -> IpAddr {
    subnets::address(range.ip(), subnets::bits(range.network()) | 1)
}

pub(super) fn pools_exhausted() -> NetworkError {
    NetworkError::Exhausted(
        "all predefined address pools have been fully subnetted, or are routed by this host: run \
         `network prune`, create a network with --subnet, or set `local_addr_pools` in meshd.toml"
            .into(),
    )
}
