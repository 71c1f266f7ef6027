//! Reads the underlay and the host's own routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    Underlay,
    desired::{FORWARDING, LOOPBACK_ON, LOOPBACK_SETTINGS},
};
use mesh_net_types::{mac::Mac, net::Mtu};

use crate::{
    forwarding6,
    netlink::{NetlinkError, Socket},
    netns_cache::Tables,
    observe::is_ours,
    publish::{Places, PublishOn, parent},
    rtnl::{self, Link, Route},
    sysctl::{has_plain_name, sysctl_path},
};

/// Reads the underlay. `host` is the state of the node's namespace. `name` is the uplink's name;
/// without it, the uplink is the link that has the address `vtep`.
pub(crate) fn read(
    socket: &mut Socket,
    host: &Tables,
    (publish, floating): (&PublishOn, &[IpAddr]),
    name: Option<&str>,
    vtep: IpAddr,
    peers: &PeerRoutes,
) -> Result<Underlay, String> {
    let Tables { links, addresses, routes, .. } = host;
    let uplink = match name {
        Some(name) => links.iter().find(|link| link.name == name),
        None if vtep.is_loopback() => links.iter().find(|link| link.is_loopback()),
        None => {
            let index = addresses.iter().find(|(_, a)| a.ip() == vtep).map(|(index, _)| *index);
            links.iter().find(|link| Some(link.index) == index)
        }
    };
    let Some(uplink) = uplink else {
        return Err(match name {
            Some(name) => format!("there is no link {name}: name another with --uplink"),
            None => format!("no link has the address {vtep}: check --data-path-addr"),
        });
    };
    let mut places = Places::find(host, (publish, floating), uplink);
    let (mut next_hops, mut detours) = (BTreeMap::new(), BTreeMap::new());
    for (peer, route) in peers.known.iter().map(|(peer, route)| (*peer, route)) {
        next_hops.insert(peer, route.gateway.unwrap_or(peer));
        if !route.is_plain {
            detours.insert(peer, Mtu::MAX);
        }
        let other = route.oif.filter(|index| *index != uplink.index);
        if let Some(link) = other.and_then(|index| links.iter().find(|link| link.index == index)) {
            detours.insert(peer, Mtu::new(link.mtu).unwrap_or(Mtu::MAX));
            // This peer is reached through an interface other than the uplink, so its data path
            // probes arrive there too. Attach the BPF programs to that interface, so that the
            // probes are answered.
            if !publish.is_inherited() && !is_ours(link) && !link.is_loopback() {
                places.entrances.insert(link.index);
            }
        }
    }
    let mut unforwarded = unforwarded(links, addresses, routes, uplink.index);
    let mut mtu = Mtu::new(uplink.mtu).unwrap_or(Mtu::MAX);
    if vtep.is_loopback() && uplink.is_loopback() {
        // The uplink is `lo`, whose MTU is huge. Cap it, because the tasks' packets leave the
        // machine by real links.
        mtu = mtu.min(Mtu::ETHERNET);
        // Enable forwarding on `lo`, which is the uplink in this case. The kernel routes a reply
        // from a published port as if it had arrived on the uplink.
        if is_ours_to_forward(uplink) {
            unforwarded.insert(uplink.name.clone());
        }
    }
    let ipv6 = forwarding6::of_host(socket, links, places.entrances6)
        .map_err(|error| format!("cannot read the host's IPv6 settings: {error}"))?;
    Ok(Underlay {
        ifindex: uplink.index,
        name: uplink.name.clone(),
        mtu,
        mac: uplink.mac.unwrap_or(Mac([0; 6])),
        vtep,
        addresses: places.addresses,
        gateways: BTreeMap::new(),
        links: places.links,
        ranges: places.ranges,
        floating: places.floating,
        uplink_closed: places.uplink_closed,
        entrances: places.entrances,
        l3_devices: links.iter().filter(|link| link.mac.is_none()).map(|link| link.index).collect(),
        next_hops,
        detours,
        one_way: BTreeSet::new(),
        unforwarded,
        ipv6,
    })
}

/// Whether the link of this name exists, is up and has a carrier.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn has_carrier(name: &str) -> Result<bool, NetlinkError> {
    let link = rtnl::link_named(&mut Socket::route()?, name)?;
    Ok(link.is_some_and(|link| link.is_running()))
}

/// Lists the links whose forwarding we manage: the uplink, links with an IPv4 address or route, and
/// those that share a wire with them. Our own links are excluded, and so are links on which the
/// host enabled forwarding itself.
fn unforwarded(
    links: &[Link],
    addresses: &[(u32, IpNetwork)],
    routes: &[Route],
    uplink: u32,
) -> BTreeSet<String> {
    // Include links that have a route but no address: the tasks' traffic may use them too.
    let routed: BTreeSet<u32> =
        routes.iter().filter(|route| route.v4 && route.is_main()).filter_map(|r| r.oif).collect();
    let used = |link: &&Link| {
        let own = |(index, address): &(u32, IpNetwork)| *index == link.index && address.is_ipv4();
        // Also include an interface on which we enabled forwarding earlier, even if it has lost its
        // address since. It still forwards, so our nftables rules must keep restricting it to the
        // mesh's traffic.
        let has_our_setting = || forwarding(link).is_some_and(|value| value == FORWARDING);
        link.index == uplink
            || routed.contains(&link.index)
            || addresses.iter().any(own)
            || has_our_setting()
    };
    // A parent and each of its macvlans answer ARP for one another's addresses, so a reply may
    // arrive on any of them.
    let wire = |link: &Link| parent(link).unwrap_or(link.index);
    let wires: BTreeSet<u32> = links.iter().filter(used).map(wire).collect();
    let gets_replies = |link: &&Link| wires.contains(&wire(link));

    let ours = |link: &&Link| is_ours(link) || link.is_loopback();
    let plain = |link: &&Link| has_plain_name(link);
    let is_managed = |link: &&Link| is_ours_to_forward(link);
    let found = links
        .iter()
        .filter(|link| !ours(link))
        .filter(plain)
        .filter(gets_replies)
        .filter(is_managed);
    found.map(|link| link.name.clone()).collect()
}

/// Whether forwarding from a link is off, or on because we turned it on.
fn is_ours_to_forward(link: &Link) -> bool {
    matches!(forwarding(link).as_deref(), Some("0" | FORWARDING))
}

fn forwarding(link: &Link) -> Option<String> {
    link.setting("ipv4", "forwarding").map(|value| value.to_string())
}

fn forwarding_path(link: &str) -> std::path::PathBuf {
    sysctl_path(&format!("net/ipv4/conf/{link}/forwarding"))
}

/// Turns off the sysctls that we turned on: forwarding, and the settings of `lo`.
pub(crate) fn restore_settings(socket: &mut Socket) {
    for setting in LOOPBACK_SETTINGS {
        let path = sysctl_path(&format!("net/ipv4/conf/lo/{setting}"));
        if fs::read_to_string(&path).is_ok_and(|value| value.trim_end() == LOOPBACK_ON) {
            // Ignore errors: if the sysctl is not writable, then it was not we who turned it on.
            let _ = fs::write(path, "0");
        }
    }
    for link in rtnl::links(socket).unwrap_or_default() {
        if forwarding(&link).is_some_and(|value| value == FORWARDING) {
            // An error is harmless: a link that has just disappeared forwards nothing.
            let _ = fs::write(forwarding_path(&link.name), "0");
        }
    }
}

/// Reads the uplink's MTU. The data plane need not be running.
///
/// `name` is the uplink's name. If it is `None`, the uplink is the interface that has the address
/// `vtep`.
///
/// # Errors
/// Returns a message if the link does not exist or the kernel did not answer.
pub fn uplink_mtu(name: Option<&str>, vtep: IpAddr) -> Result<Mtu, String> {
    let read_error = |error: &dyn std::fmt::Display| format!("cannot read the underlay: {error}");
    let mut socket = Socket::route().map_err(|error| read_error(&error))?;
    let host = Tables::read(&mut socket).map_err(|error| read_error(&error))?;
    Ok(read(&mut socket, &host, (&PublishOn::All, &[]), name, vtep, &PeerRoutes::default())?.mtu)
}

pub(crate) fn is_link_local(ip: IpAddr) -> bool {
    match ip {
        IpAddr::V4(v4) => v4.is_link_local(),
        IpAddr::V6(v6) => v6.is_unicast_link_local(),
    }
}

/// The route from this node's tunnel address (VTEP) to each peer's.
///
/// A peer without a route is omitted, and is later treated as a direct neighbour. That is harmless:
/// ARP or neighbour discovery fails for it, so it stays unreachable.
#[derive(Debug, Default)]
pub(crate) struct PeerRoutes {
    known: BTreeMap<IpAddr, Route>,
    /// The host's routes at the last update.
    host: Vec<Route>,
    /// The position of the next peer whose route is looked up again.
    turn: usize,
}

impl PeerRoutes {
    /// So many routes are looked up again in each update. They can change while the host's routes
    /// stay the same, for example by a routing rule.
    const TURN: usize = 32;

    /// Looks up the routes to new peers, or to all if a route has changed.
    pub(crate) fn update(
        &mut self,
        (socket, host): (&mut Socket, &Tables),
        own: IpAddr,
        vteps: impl Iterator<Item = IpAddr>,
    ) {
        let foreign = host.routes.iter().filter(|route| route.protocol != rtnl::ROUTE_PROTOCOL);
        let before = std::mem::replace(&mut self.host, foreign.copied().collect());
        let vteps = Vec::from_iter(vteps.filter(|vtep| vtep.is_ipv4() == own.is_ipv4()));
        let mut look_up = |vtep| rtnl::route_to(socket, own, vtep).ok().flatten();
        self.turn = if self.turn + Self::TURN < vteps.len() { self.turn + Self::TURN } else { 0 };
        let mut known = std::mem::take(&mut self.known);
        let mut due = vteps.iter().skip(self.turn).take(Self::TURN);
        if before != self.host
            || due.any(|vtep| known.get(vtep).is_some_and(|old| look_up(*vtep) != Some(*old)))
        {
            known.clear();
        }
        let route = |vtep| Some((vtep, known.remove(&vtep).or_else(|| look_up(vtep))?));
        self.known = vteps.into_iter().filter_map(route).collect();
    }
}

/// The subnets that the host uses for its own networking, excluding the mesh's subnets and the
/// default route. A new network's subnet should not overlap any of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct HostRoutes {
    /// The subnets of the host's links, and the destinations in its main routing table.
    pub main: BTreeSet<IpNetwork>,
    /// The host's addresses and IPv4 next hops, and the IPv4 destinations in routing tables other
    /// than the main one.
    pub extra: BTreeSet<IpNetwork>,
}

/// Reads the routes of the calling thread's namespace without an engine.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn read_host_routes() -> Result<HostRoutes, NetlinkError> {
    Ok(host_routes(&Tables::read(&mut Socket::route()?)?))
}

pub(crate) fn host_routes(Tables { links, addresses, routes, .. }: &Tables) -> HostRoutes {
    let ours: BTreeSet<u32> =
        links.iter().filter(|link| is_ours(link)).map(|link| link.index).collect();
    // Also report each address and next hop as a /32, so that new subnets can avoid them even if
    // one of the host's routes covers the whole address pool. The pools are IPv4, but the managers
    // need the IPv6 addresses too, to check an outgoing address.
    let single = |ip: IpAddr| (ip.is_ipv4() && !is_link_local(ip)).then(|| IpNetwork::from(ip));
    let mut found = HostRoutes::default();
    for (index, address) in addresses {
        if !ours.contains(index) && !is_link_local(address.ip()) {
            found.main.extend(IpNetwork::new(address.network(), address.prefix()));
            found.extra.insert(IpNetwork::from(address.ip()));
        }
    }
    // Read the other IPv4 routing tables too, because VPNs often keep their routes outside the main
    // table.
    let foreign = |route: &&Route| {
        (route.is_main() || route.v4 && route.is_unicast())
            && route.protocol != rtnl::ROUTE_PROTOCOL
            && route.oif.is_none_or(|oif| !ours.contains(&oif))
    };
    for route in routes.iter().filter(foreign) {
        let set = if route.is_main() { &mut found.main } else { &mut found.extra };
        set.extend(route.to.filter(|to| !is_link_local(to.ip())));
        found.extra.extend(route.gateway.and_then(single));
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn remembered_routes_follow_the_host() {
        let work = || {
            let (mut socket, mut routes) = (Socket::route()?, PeerRoutes::default());
            let peers = (1..=100).map(|last| IpAddr::from([10, 9, 0, last]));
            let mut gateways_after = |script: &str| {
                let status = std::process::Command::new("sh").args(["-ec", script]).status();
                assert!(status.unwrap().success(), "{script}");
                let host = Tables::read(&mut socket).unwrap();
                routes.update((&mut socket, &host), [192, 0, 2, 1].into(), peers.clone());
                let gateways = routes.known.values().map(|it| it.gateway.unwrap().to_string());
                Vec::from_iter(BTreeSet::from_iter(gateways))
            };
            let start = "ip link add up0 up type veth peer up1; ip link set up1 up
                ip addr add 192.0.2.1/24 dev up0; ip link set lo up
                ip route add default via 192.0.2.2; ip route add default via 192.0.2.3 table 7";
            assert_eq!(gateways_after(start), ["192.0.2.2"]);
            assert_eq!(gateways_after("ip rule add to 10.9.0.0/24 table 7"), ["192.0.2.3"]);
            // The first peer's turn does not come in this update.
            let first = "ip route add 10.9.0.1 via 192.0.2.4 table 7";
            assert_eq!(gateways_after(first), ["192.0.2.3", "192.0.2.4"]);
            Ok(())
        };
        crate::netns::scratch(work).unwrap();
    }
}
