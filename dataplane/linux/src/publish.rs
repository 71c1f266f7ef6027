//! Decides at which addresses and on which links published ports answer.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::{IpNetwork, Ipv4Network};
use mesh_dataplane::floating::{Site, election::DefaultRoute};
use mesh_net_types::subnets::is_host;
use serde::{Deserialize, Serialize};

use crate::{
    netns_cache::Tables,
    observe::is_ours,
    rtnl::{self, Link, Route},
    underlay::is_link_local,
};

/// The maximum number of address ranges in which published ports answer. The host's individual
/// addresses do not count towards it.
const RANGES_MAX: usize = 4096;
/// Ranges in which published ports never answer: "this network", loopback, link-local, and
/// multicast. The kernel never forwards to them, so the BPF programs' route look-up would mistake
/// them for local addresses.
const SPECIAL: [([u8; 4], u8); 4] =
    [([0, 0, 0, 0], 8), ([127, 0, 0, 0], 8), ([169, 254, 0, 0], 16), ([224, 0, 0, 0], 3)];

/// Where published ports answer.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum PublishOn {
    /// Wherever a host process that listens on the wildcard address would answer: at every local
    /// address, on all interfaces except those that mesh created.
    All,
    /// Inherited from release 0.2. Published ports answer only at addresses that are assigned to an
    /// interface. Packets may arrive on any interface that has an address.
    Assigned,
    /// Inherited from release 0.1. Published ports answer only at addresses that are assigned to an
    /// interface. Packets must arrive on the uplink.
    Uplink,
    /// Only at the listed addresses, prefixes and link names. A link name stands for that link's
    /// addresses.
    Only(BTreeSet<String>),
}

impl PublishOn {
    /// Whether this value preserves an earlier release's behaviour, so that an upgrade does not
    /// expose published ports at more addresses.
    pub(crate) fn is_inherited(&self) -> bool {
        matches!(self, Self::Assigned | Self::Uplink)
    }

    pub(crate) fn names_link(&self, link: &Link) -> bool {
        match self {
            Self::All | Self::Assigned | Self::Uplink => true,
            Self::Only(places) => places.contains(&link.name),
        }
    }

    /// Whether published ports are reachable at `address`, which is on none of the host's links:
    /// the gateway of a node-local network, or a routed address.
    pub(crate) fn names_address(&self, address: IpAddr) -> bool {
        self.is_inherited()
            || *self == Self::All
            || self.ranges().iter().any(|range| range.contains(address))
    }

    /// Returns the address ranges that this setting opens. Published ports answer at each of the
    /// host's addresses in them, even if it only has a `local` route and is not assigned to an
    /// interface.
    fn ranges(&self) -> Vec<IpNetwork> {
        match self {
            Self::All => everything().into_iter().collect(),
            Self::Assigned | Self::Uplink => Vec::new(),
            Self::Only(places) => {
                let ranges = places.iter().filter_map(|place| place.parse::<IpNetwork>().ok());
                ranges.filter_map(|it| IpNetwork::new(it.network(), it.prefix()).ok()).collect()
            }
        }
    }
}

/// Where published ports answer on this host. See [`mesh_dataplane::Underlay`] for the fields.
#[derive(Debug, Default)]
pub(crate) struct Places {
    pub(crate) addresses: BTreeMap<IpAddr, bool>,
    pub(crate) links: BTreeMap<String, (u32, BTreeSet<IpAddr>)>,
    /// Maps IPv4 prefixes to whether published ports answer at the host's addresses in them. This
    /// covers an address as soon as the host gets it. IPv6 has no such prefixes, so a new IPv6
    /// address answers only after the next reconciliation has added it to `addresses`.
    pub(crate) ranges: BTreeMap<IpNetwork, bool>,
    pub(crate) entrances: BTreeSet<u32>,
    /// The indexes of the links, other than the uplink, on which IPv6 clients reach published
    /// ports.
    pub(crate) entrances6: BTreeSet<u32>,
    pub(crate) floating: BTreeMap<IpAddr, Site>,
    pub(crate) uplink_closed: bool,
    /// Host addresses at which published ports stay closed, although the operator may expect them
    /// to answer. An example is an address that exists only as a `local` route. The `publish_on`
    /// setting can open them.
    pub(crate) withheld: BTreeSet<IpNetwork>,
}

/// Whether a route leads to the world. VPNs split the default route into halves, and `2000::/3` is
/// all of IPv6's global unicast.
pub(crate) fn is_wide(route: &Route) -> bool {
    route.destination().prefix() <= 3
}

/// Whether any table leads to the world in the family of `address`.
pub(crate) fn has_default_route(host: &Tables, address: IpAddr) -> bool {
    host.routes
        .iter()
        .any(|route| is_wide(route) && route.is_unicast() && route.v4 == address.is_ipv4())
}

/// Where the default route in the family of `address` leads, as seen from the link with this index.
pub(crate) fn default_route(host: &Tables, address: IpAddr, link: u32) -> DefaultRoute {
    if !has_default_route(host, address) {
        return DefaultRoute::Missing;
    }

    let defaults = host.routes.iter().filter(|route| {
        let is_default = route.table == rtnl::MAIN_TABLE && route.destination().prefix() == 0;
        is_default && route.is_unicast() && route.v4 == address.is_ipv4()
    });
    let mut on_link = defaults.filter(|route| route.oif == Some(link));

    // The kernel may avoid a dead one of several routers, so its silence would prove nothing.
    match (on_link.next().and_then(|route| route.gateway), on_link.next()) {
        (Some(router), None) if router.is_ipv4() == address.is_ipv4() => DefaultRoute::Via(router),
        _ => DefaultRoute::Elsewhere,
    }
}

impl Places {
    /// `floating` lists the cluster's floating addresses.
    pub(crate) fn find(
        host: &Tables,
        (publish, floating): (&PublishOn, &[IpAddr]),
        uplink: &Link,
    ) -> Self {
        let links = host.links.iter().filter(|link| !is_ours(link));
        let links: BTreeMap<u32, &Link> = links.map(|link| (link.index, link)).collect();
        let uplink_closed = publish.is_inherited() && uplink.mac.is_none();
        let mut places = Self { uplink_closed, ..Self::default() };
        let named = publish.ranges();
        let assigned: Vec<(&Link, IpNetwork)> = host
            .addresses
            .iter()
            .filter(|(_, address)| is_for_clients(address.ip()))
            .filter_map(|(index, address)| Some((*links.get(index)?, *address)))
            .collect();
        for &(link, address) in &assigned {
            let ip = address.ip();
            let answers = publish.names_link(link) || named.iter().any(|range| range.contains(ip));
            let is_usable = !host.tentative.contains(&(link.index, address));
            // Some hosts have one address on several links. Published ports answer at the address
            // if they would on any one of those links.
            *places.addresses.entry(ip).or_insert(false) |= answers && is_usable;
            for name in link.altnames.iter().chain([&link.name]) {
                let empty = (link.index, BTreeSet::new());
                places.links.entry(name.clone()).or_insert(empty).1.insert(ip);
            }
            // `publish_on` may name a floating address that the host does not have yet. Expect it
            // on the interface whose subnet contains it, and accept clients on that interface in
            // advance.
            let awaited = named.iter().any(|range| overlap(*range, address).is_some());
            if (answers || awaited) && *publish != PublishOn::Uplink {
                let entrances =
                    if ip.is_ipv4() { &mut places.entrances } else { &mut places.entrances6 };
                entrances.insert(link.index);
            }
        }
        for &address in floating {
            let is_open = |link: &Link| match publish {
                PublishOn::Uplink => link.index == uplink.index,
                _ => publish.names_link(link) || named.iter().any(|it| it.contains(address)),
            };
            let open = assigned.iter().filter(|(link, _)| link.is_ethernet() && is_open(link));
            places.add_floating(address, open.copied());
        }
        places.local_routes(host, &links, publish, &named);
        if !publish.is_inherited() {
            places.stacked_links(&links, publish);
        }
        for (link, address) in assigned.iter().filter(|_| publish.is_inherited()) {
            let has_programs = |index| index == uplink.index || places.entrances.contains(&index);
            let closed = uplink_closed && link.index == uplink.index;
            if address.is_ipv4() && (closed || parent(link).is_some_and(|it| !has_programs(it))) {
                places.withheld.insert(address.ip().into());
            }
        }
        let is_entrance = |link: &&Link| link.index != uplink.index && !link.is_loopback();
        for entrances in [&mut places.entrances, &mut places.entrances6] {
            entrances.retain(|index| links.get(index).is_some_and(is_entrance));
        }
        places
    }

    /// Prepares for a floating address, if one of the `assigned` addresses is in its subnet. The
    /// BPF programs ask the host's routes whether the node holds it.
    fn add_floating<'a>(
        &mut self,
        address: IpAddr,
        assigned: impl Iterator<Item = (&'a Link, IpNetwork)>,
    ) {
        // If the operator has given the host this address, it is not ours to move.
        if self.addresses.contains_key(&address) {
            return;
        }
        let on_link = assigned.filter(|(_, own)| is_host(address, *own));
        let best = on_link.min_by_key(|(link, _)| (!link.is_running(), link.index));
        let Some((link, own)) = best else { return };
        self.addresses.insert(address, true);
        if let Some(mac) = link.mac.filter(|_| link.is_running()) {
            let site = Site { link: link.index, name: link.name.clone(), mac, source: own.ip() };
            self.floating.insert(address, site);
        }
    }

    /// Lets published ports answer at addresses that the host owns through a `local` route, without
    /// having them on an interface. Also adds the ranges in which the host may get an address
    /// later. Both are limited to the ranges in `named`.
    fn local_routes(
        &mut self,
        host: &Tables,
        links: &BTreeMap<u32, &Link>,
        publish: &PublishOn,
        named: &[IpNetwork],
    ) {
        let routes = || host.routes.iter().filter(|route| route.v4);
        let mut open = Vec::new();
        let is_of_host = |route: &&Route| route.is_own() && route.protocol != rtnl::ROUTE_PROTOCOL;
        for route in routes().filter(is_of_host) {
            let link = route.oif.and_then(|index| links.get(&index));
            let Some((to, link)) = destination(route).zip(link) else { continue };
            let single = to.prefix() == 32;
            if is_special(to) || (single && self.addresses.contains_key(&to.ip())) {
                continue;
            }
            let parts: Vec<_> = named.iter().filter_map(|range| overlap(*range, to)).collect();
            if !parts.is_empty() {
                self.entrances.insert(link.index);
            } else if publish.names_link(link) {
                self.withheld.insert(to);
            }
            for part in parts {
                if part.prefix() == 32 {
                    self.addresses.insert(part.ip(), true);
                } else {
                    open.push(part);
                }
            }
        }
        // Add the ranges in which the host may get an address later. In such a range, the BPF
        // programs consider an address local if a route look-up says "not forwarded". An address
        // without a route gives the same result, so include only ranges that a route covers.
        let foreign = |route: &&Route| route.is_main() && route.protocol != rtnl::ROUTE_PROTOCOL;
        let has_default = routes().filter(foreign).any(|route| route.to.is_none());
        let covers =
            |route: &&Route| if has_default { route.to.is_none() } else { route.gateway.is_none() };
        for to in routes().filter(foreign).filter(covers).filter_map(destination) {
            open.extend(named.iter().filter_map(|range| overlap(*range, to)));
        }
        open.retain(|range| !is_special(*range));
        self.ranges.extend(open.into_iter().take(RANGES_MAX).map(|range| (range, true)));
        let broadcast = routes().filter(|route| route.is_broadcast()).filter_map(destination);
        let inside = |it: &IpNetwork| self.ranges.keys().any(|range| range.contains(it.ip()));
        let excluded = special().chain(broadcast.filter(|to| !is_special(*to))).filter(inside);
        let excluded: Vec<_> = excluded.take(RANGES_MAX).map(|range| (range, false)).collect();
        self.ranges.extend(excluded);
    }

    /// Adds macvlans and their parents to the links on which clients reach published ports.
    ///
    /// The parent is needed because it also answers ARP for the macvlan's address, and then gets
    /// its packets. A macvlan without an address is included because it may get a floating address
    /// later.
    fn stacked_links(&mut self, links: &BTreeMap<u32, &Link>, publish: &PublishOn) {
        for link in links.values().filter(|link| STACKED.contains(&link.kind.as_str())) {
            if publish.names_link(link) || self.entrances.contains(&link.index) {
                self.entrances.insert(link.index);
                self.entrances.extend(parent(link));
            }
        }
    }
}

/// Whether published ports may answer at a link's address. IPv4-mapped IPv6 addresses are excluded,
/// because their BPF map keys would collide with IPv4 addresses.
fn is_for_clients(ip: IpAddr) -> bool {
    !ip.is_loopback() && !is_link_local(ip) && ip.to_canonical() == ip
}

/// The kinds of links that send and receive through a parent link, without a VLAN tag.
const STACKED: [&str; 2] = ["macvlan", "ipvlan"];

/// The parent of a macvlan, if it is in this namespace.
pub(crate) fn parent(link: &Link) -> Option<u32> {
    link.peer.filter(|_| STACKED.contains(&link.kind.as_str()) && link.peer_netns.is_none())
}

fn everything() -> Option<IpNetwork> {
    IpNetwork::new(Ipv4Addr::UNSPECIFIED.into(), 0).ok()
}

fn destination(route: &Route) -> Option<IpNetwork> {
    route.to.or_else(everything)
}

fn special() -> impl Iterator<Item = IpNetwork> {
    let ranges =
        SPECIAL.into_iter().filter_map(|(at, bits)| Ipv4Network::new(at.into(), bits).ok());
    ranges.map(IpNetwork::V4)
}

fn is_special(range: IpNetwork) -> bool {
    special().any(|it| it.prefix() <= range.prefix() && it.contains(range.ip()))
}

/// The intersection of two prefixes: the longer prefix, or `None` if they are disjoint.
fn overlap(one: IpNetwork, other: IpNetwork) -> Option<IpNetwork> {
    let (outer, inner) = if one.prefix() <= other.prefix() { (one, other) } else { (other, one) };
    outer.contains(inner.ip()).then_some(inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ipv6_answers_at_the_usable_addresses_that_publish_on_names() {
        let link = |index: u32| {
            let mut link = Link::default();
            (link.index, link.name) = (index, format!("eth{index}"));
            link
        };
        let all = [(2, "2001:db8::1"), (2, "2001:db8::2"), (2, "fe80::1"), (3, "fd00::1")];
        let all = all.map(|(index, ip)| (index, format!("{ip}/64").parse::<IpNetwork>().unwrap()));
        let host = Tables {
            links: vec![link(2), link(3)],
            addresses: all.to_vec(),
            tentative: [all[1]].into(),
            routes: Vec::new(),
        };
        let only = |place: &str| PublishOn::Only([place.to_owned()].into());
        for (publish, first, last) in [
            (PublishOn::All, true, true),
            (only("eth2"), true, false),
            (only("fd00::/8"), false, true),
            (only("::/0"), true, true),
            (only("0.0.0.0/0"), false, false),
        ] {
            let places = Places::find(&host, (&publish, &[]), &host.links[0]);
            let answers = all.map(|(_, address)| places.addresses.get(&address.ip()).copied());
            assert_eq!(answers, [Some(first), Some(false), None, Some(last)], "{publish:?}");
            assert_eq!(places.entrances6.contains(&3), last, "{publish:?}");
            assert!(places.entrances.is_empty() && places.ranges.is_empty(), "{publish:?}");
        }
    }
}
