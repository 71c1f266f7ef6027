//! The address range for the gateway interfaces (`gw0`) of tasks that publish no port.
//!
//! These addresses never leave their node, so nodes need not agree on the range. A node takes the
//! cluster's range when it joins, keeps it, and reports it in its description. The leader leases
//! from the range that the node reports.
//!
//! A node of an earlier release reports no range, and gets addresses from [`NODE_LOCAL_RANGE`], the
//! only range that it knows. Such a node therefore works in any cluster, before and after its
//! upgrade.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
    str::FromStr,
};

use ipnetwork::IpNetwork;
use mesh_types::subnets::{self, NODE_LOCAL_RANGE};
use serde::{Deserialize, Serialize};

use super::{NodeDescription, cluster::ClusterSpec, overlap::Overlap};

/// The prefix lengths that a range may have. The longest leaves room for 253 tasks on a node.
const PREFIXES: RangeInclusive<u8> = 8..=24;

/// An IPv4 subnet for tasks' gateway interfaces (`gw0`). The default is the fixed range that
/// releases 1 and 2 use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "IpNetwork", into = "IpNetwork")]
pub struct GatewayRange(IpNetwork);

impl GatewayRange {
    /// The ranges that a new cluster chooses from, best first. They are private (RFC 1918), because
    /// many programs treat other kinds of addresses specially. `docs/networks.md` lists the tools
    /// and clouds whose ranges they avoid.
    const CANDIDATES: [Self; 2] = [Self::v4([10, 59, 0, 0], 16), Self::v4([172, 16, 208, 0], 20)];

    const fn v4([a, b, c, d]: [u8; 4], prefix: u8) -> Self {
        match ipnetwork::Ipv4Network::new_checked(Ipv4Addr::new(a, b, c, d), prefix) {
            Some(subnet) => Self(IpNetwork::V4(subnet)),
            None => panic!("the prefix is too long"),
        }
    }

    /// Chooses the gateway range of a new cluster if the operator did not specify one. `first`
    /// describes the cluster's first node.
    #[must_use]
    pub fn choose(spec: &ClusterSpec, first: &NodeDescription) -> Self {
        let usable = || Self::CANDIDATES.into_iter().filter(|it| it.check(spec, first).is_ok());
        // Prefer a range that no route of the node overlaps. Even a wide route, such as a VPN's
        // route to 10.0.0.0/8, may lead to real hosts in the range.
        let is_unrouted =
            |it: &Self| Overlap::find(it.0, first.routes(), &BTreeSet::new()).is_none();
        usable().find(is_unrouted).or_else(|| usable().next()).unwrap_or_default()
    }

    /// Checks that a new cluster can use this gateway range. The range must not contain a whole
    /// address pool, or an address, route or DNS server of the first node.
    ///
    /// # Errors
    /// The message names what the range covers.
    pub fn check(self, spec: &ClusterSpec, first: &NodeDescription) -> Result<(), String> {
        let remedy = "choose another with `meshctl swarm init --gateway-range`, or with \
                      `gateway_range` in meshd.toml";
        // Refuse the gateway range only if it contains a whole address pool. A pool that is larger
        // than the range stays usable, and only loses the subnets that lie inside the range.
        if let Some(pool) = spec.address_pools.iter().find(|pool| subnets::within(**pool, self.0)) {
            return Err(format!("gateway range {self} covers the address pool {pool}: {remedy}"));
        }
        match self.covers(first) {
            None => Ok(()),
            Some(used) => Err(format!(
                "gateway range {self} covers {used} of this node, which tasks would not reach: \
                 {remedy}"
            )),
        }
    }

    /// Finds an address, route or DNS server of `host` that lies inside this gateway range.
    pub(crate) fn covers(self, host: &NodeDescription) -> Option<Overlap> {
        // Routes sort by address, then by prefix length. So this interval of the set holds exactly
        // the routes that lie inside the gateway range.
        let inside = self.0..=IpNetwork::from(self.0.broadcast());
        let mut tables = [&host.host_routes, &host.extra_routes].into_iter();
        let route = tables.find_map(|routes| routes.range(inside.clone()).next());
        let server = || host.dns_servers.iter().find(|server| self.0.contains(**server));
        route.copied().map(Overlap::Route).or_else(|| server().copied().map(Overlap::DnsServer))
    }

    /// The range as a subnet.
    #[must_use]
    pub fn subnet(self) -> IpNetwork {
        self.0
    }

    /// The gateway of a task that has this address on `gw0`: the first host of its subnet.
    #[must_use]
    pub fn gateway_of(address: IpNetwork) -> IpAddr {
        subnets::address(address.ip(), subnets::bits(address.network()).saturating_add(1))
    }

    /// Whether this is the fixed range that releases 1 and 2 use. That range is the default, and is
    /// never written to the store.
    #[must_use]
    pub fn is_original(&self) -> bool {
        *self == Self::default()
    }
}

impl Default for GatewayRange {
    fn default() -> Self {
        Self(NODE_LOCAL_RANGE)
    }
}

impl TryFrom<IpNetwork> for GatewayRange {
    type Error = String;

    fn try_from(subnet: IpNetwork) -> Result<Self, String> {
        let (shortest, longest) = PREFIXES.into_inner();
        if !subnet.is_ipv4() || !PREFIXES.contains(&subnet.prefix()) {
            return Err(format!("{subnet} is not an IPv4 subnet of /{shortest} to /{longest}"));
        }
        if subnet.ip() != subnet.network() {
            return Err(format!("{subnet} should be {}/{}", subnet.network(), subnet.prefix()));
        }
        match subnets::not_unicast(subnet) {
            Some(reserved) => {
                Err(format!("{subnet} overlaps {reserved}: hosts cannot use those addresses"))
            }
            None => Ok(Self(subnet)),
        }
    }
}

impl From<GatewayRange> for IpNetwork {
    fn from(range: GatewayRange) -> Self {
        range.0
    }
}

impl FromStr for GatewayRange {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        text.parse::<IpNetwork>().map_err(|error| format!("`{text}`: {error}"))?.try_into()
    }
}

impl fmt::Display for GatewayRange {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::task::InterfaceKind;

    use super::*;
    use crate::{
        command::{Command, NewNode},
        fixtures::{Bench, init, network, network_id, new_node, node_id, service},
        level::Level,
        model::{NodeState, Role},
        warnings,
    };

    fn host(routes: &[&str]) -> NodeDescription {
        let host_routes = routes.iter().map(|route| route.parse().unwrap()).collect();
        NodeDescription { host_routes, ..NodeDescription::default() }
    }

    fn pool(pool: &str) -> ClusterSpec {
        ClusterSpec { address_pools: vec![pool.parse().unwrap()], ..ClusterSpec::default() }
    }

    fn node(number: u8, role: Role, level: Level) -> NewNode {
        let mut node = new_node(number, role);
        node.description.level = level;
        node
    }

    /// A cluster with one manager, which runs this release.
    fn cluster(range: &str) -> Bench {
        let mut bench = Bench::default();
        let mut init = init();
        init.first = node(1, Role::Manager, Level::OWN);
        init.spec.gateway_range = Some(range.parse().unwrap());
        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        bench.apply(Command::Init(Box::new(init))).unwrap();
        bench.node_state(1, NodeState::Ready);
        bench
    }

    #[test]
    fn only_unicast_ipv4_subnets_parse() {
        for (text, expected) in [
            ("10.59.0.1/16", "should be 10.59.0.0/16"),
            ("10.59.0.0/25", "/8 to /24"),
            ("10.59.0.0", "/8 to /24"),
            ("fd00::/16", "IPv4"),
            ("169.254.0.0/16", "link-local"),
            ("240.0.0.0/16", "reserved"),
            ("many", "`many`"),
        ] {
            let message = text.parse::<GatewayRange>().unwrap_err();
            assert!(message.contains(expected), "{text}: {message}");
        }
    }

    #[test]
    fn the_default_avoids_the_first_host_and_the_pools() {
        for (pools, routes, chosen) in [
            ("10.0.0.0/8", &["0.0.0.0/0", "10.58.0.0/16", "10.60.0.0/24"][..], "10.59.0.0/16"),
            ("10.0.0.0/8", &["10.59.255.255/32"], "172.16.208.0/20"),
            ("10.0.0.0/8", &["10.0.0.0/8"], "172.16.208.0/20"),
            ("10.0.0.0/8", &["10.0.0.0/8", "172.16.0.0/12"], "10.59.0.0/16"),
            ("10.59.0.0/16", &[], "172.16.208.0/20"),
            ("10.59.8.0/22", &["172.16.208.0/20"], "100.127.0.0/16"),
        ] {
            let range = GatewayRange::choose(&pool(pools), &host(routes));
            assert_eq!(range.to_string(), chosen, "{pools} beside {routes:?}");
        }
    }

    #[test]
    fn a_range_that_covers_a_pool_or_the_first_host_is_refused() {
        for (range, expected) in [("10.0.0.0/8", "address pool"), ("192.0.0.0/16", "192.0.2.0/24")]
        {
            let mut init = init();
            init.spec.gateway_range = Some(range.parse().unwrap());
            let message = Bench::default().apply(Command::Init(Box::new(init))).unwrap_err();
            assert!(message.to_string().contains(expected), "{range}: {message}");
        }
    }

    #[test]
    fn subnets_avoid_the_range() {
        let mut bench = cluster("10.0.0.0/16");
        assert_eq!(bench.store.ingress().unwrap().subnet.to_string(), "10.1.0.0/24");
        for subnet in ["10.0.9.0/24", "100.127.9.0/24"] {
            let spec = network("db", Some(subnet));
            let message =
                bench.apply(Command::CreateNetwork { id: network_id(1), spec }).unwrap_err();
            assert!(message.to_string().contains("gateway range"), "{message}");
        }
    }

    #[test]
    fn a_worker_of_an_earlier_release_keeps_the_original_range() {
        let mut bench = cluster("10.59.0.0/16");
        for (number, level) in [(2, Level::OWN), (3, Level::from(2))] {
            bench.apply(Command::AddNode(Box::new(node(number, Role::Worker, level)))).unwrap();
            bench.node_state(number, NodeState::Ready);
        }
        bench.node_level(3, Level::OWN);
        let web = bench.create_service(1, service("web", 3, &[]));
        bench.run();
        let gateway_on = |number| {
            let tasks = bench.live(web);
            let task = tasks.iter().find(|task| task.node == Some(node_id(number))).unwrap();
            assert_eq!(task.leases[0].kind, InterfaceKind::LocalGateway);
            GatewayRange::gateway_of(task.leases[0].address).to_string()
        };
        assert_eq!([1, 2, 3].map(gateway_on), ["10.59.0.1", "10.59.0.1", "100.127.0.1"]);
    }

    #[test]
    fn a_joining_host_in_the_range_is_refused_and_a_route_into_it_is_named() {
        let mut bench = cluster("10.59.0.0/16");
        let mut new = node(2, Role::Worker, Level::OWN);
        let inside = NewNode { vtep: [10, 59, 3, 4].into(), ..new.clone() };
        let message = bench.apply(Command::AddNode(Box::new(inside))).unwrap_err().to_string();
        assert!(message.contains("10.59.3.4 lies in this cluster's gateway range"), "{message}");

        new.description.extra_routes.insert("10.59.7.0/24".parse().unwrap());
        bench.apply(Command::AddNode(Box::new(new))).unwrap();
        bench.node_state(2, NodeState::Ready);
        let all = warnings::of_nodes(&bench.store, None);
        let found: Vec<_> = all.iter().filter(|it| it.kind == "subnet_overlap").collect();
        let expected = "node n2: gateway range 10.59.0.0/16 covers 10.59.7.0/24, a route";
        assert!(found.len() == 1 && found[0].text.starts_with(expected), "{all:?}");
    }
}
