//! Reads, adds and deletes routes.

use std::{
    hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use mesh_dataplane::Family;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE, ParseableParametrized};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    route::{
        RouteAddress, RouteAttribute, RouteFlags, RouteHeader, RouteLwEncapType, RouteMessage,
        RouteMetric, RouteProtocol, RouteScope, RouteType,
    },
};

use super::message::{attributes_after, dump, family_of, host_prefix, request};
use crate::netlink::{NetlinkError, Socket};

/// The `rtm_protocol` that identifies our routes. It is unassigned in `rtnetlink.h` and in
/// iproute2's `rt_protos`.
pub(crate) const ROUTE_PROTOCOL: u8 = 109;
pub(crate) const MAIN_TABLE: u32 = libc::RT_TABLE_MAIN as u32;
const LOCAL_TABLE: u32 = libc::RT_TABLE_LOCAL as u32;
const LOOPBACK: u32 = 1;
/// The metric of the routes of routed addresses. FRR can match that, but not a route's protocol.
const ROUTED_METRIC: u32 = 109;

/// The priority that the kernel gives an IPv6 route that has none (`IP6_RT_PRIO_USER`).
const IPV6_PRIORITY: u32 = 1024;

/// The attributes that a [`Route`] is made from.
const NEEDED: [u16; 6] = [
    libc::RTA_DST,
    libc::RTA_OIF,
    libc::RTA_GATEWAY,
    libc::RTA_PRIORITY,
    libc::RTA_METRICS,
    libc::RTA_TABLE,
];

/// The other attributes that do not change how a packet is sent.
const HARMLESS: [u16; 11] = [
    libc::RTA_SRC,
    libc::RTA_IIF,
    libc::RTA_PREFSRC,
    libc::RTA_FLOW,
    libc::RTA_CACHEINFO,
    libc::RTA_MARK,
    libc::RTA_PREF,
    libc::RTA_EXPIRES,
    libc::RTA_PAD,
    libc::RTA_UID,
    RTA_NH_ID,
];
/// Names the next hop's object, whose content the other attributes repeat.
const RTA_NH_ID: u16 = 30;

/// A route's MTU and advertised MSS. 0 means that the route does not set the value.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Metrics {
    pub(crate) mtu: u32,
    pub(crate) advmss: u32,
}

impl Metrics {
    fn from_attributes(metrics: &[RouteMetric]) -> Self {
        let mut found = Self::default();
        for metric in metrics {
            match metric {
                RouteMetric::Mtu(mtu) => found.mtu = *mtu,
                RouteMetric::AdvMss(mss) => found.advmss = *mss,
                _ => {}
            }
        }
        found
    }

    fn attribute(self) -> Option<RouteAttribute> {
        let mtu = (self.mtu != 0).then_some(RouteMetric::Mtu(self.mtu));
        let advmss = (self.advmss != 0).then_some(RouteMetric::AdvMss(self.advmss));
        let set: Vec<RouteMetric> = mtu.into_iter().chain(advmss).collect();
        (!set.is_empty()).then_some(RouteAttribute::Metrics(set))
    }
}

/// An IPv4 or IPv6 route. A multipath route has neither `oif` nor `gateway`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Route {
    pub(crate) table: u32,
    kind: RouteType,
    /// `None`: the default route.
    pub(crate) to: Option<IpNetwork>,
    pub(crate) oif: Option<u32>,
    pub(crate) gateway: Option<IpAddr>,
    pub(crate) protocol: u8,
    pub(crate) metric: u32,
    pub(crate) metrics: Metrics,
    pub(crate) v4: bool,
    /// Whether this is a cached entry rather than a configured route. The kernel creates one when
    /// it learns a path MTU, for example.
    is_cached: bool,
    /// Whether `oif` and `gateway` say all about how to send. They do not if the next hop is of the
    /// other family, the route adds a header, or it has any attribute that we do not know.
    pub(crate) is_plain: bool,
    /// A hash of the next hops of a multipath route, so that a change of them makes routes differ.
    hops: u64,
}

impl Route {
    /// The destination, which is `0.0.0.0/0` or `::/0` for a default route.
    pub(crate) fn destination(&self) -> IpNetwork {
        let family = if self.v4 { Family::V4 } else { Family::V6 };
        self.to.unwrap_or_else(|| family.everything())
    }

    /// Whether the route has the kernel's default priority, as all routes from [`add_route`] do.
    pub(crate) fn has_default_priority(&self) -> bool {
        self.metric == if self.v4 { 0 } else { IPV6_PRIORITY }
    }

    /// Whether this is a unicast route of the main table.
    pub(crate) fn is_main(&self) -> bool {
        self.is_in(MAIN_TABLE)
    }

    /// Whether this is a unicast route of `table`.
    pub(crate) fn is_in(&self, table: u32) -> bool {
        self.table == table && self.is_unicast()
    }

    pub(crate) fn is_unicast(&self) -> bool {
        self.kind == RouteType::Unicast
    }

    /// Whether this is a `local` route of the local table: its addresses are this host's own.
    pub(crate) fn is_own(&self) -> bool {
        (self.table, self.kind) == (LOCAL_TABLE, RouteType::Local)
    }

    /// The purpose and the address, if this is a route from [`routed_message`].
    pub(crate) fn of_routed_address(&self) -> Option<(Purpose, IpAddr)> {
        let marks = (self.protocol, self.metric, self.oif);
        if marks != (ROUTE_PROTOCOL, ROUTED_METRIC, Some(LOOPBACK)) || self.is_cached {
            return None;
        }

        let to = self.to.filter(|to| to.prefix() == host_prefix(to.ip()))?;
        match self.table {
            LOCAL_TABLE => Some((Purpose::Serve, to.ip())),
            MAIN_TABLE => Some((Purpose::Announce, to.ip())),
            _ => None,
        }
    }

    pub(crate) fn is_broadcast(&self) -> bool {
        self.kind == RouteType::Broadcast
    }

    /// Whether this is the route that makes the link's address local to this host.
    pub(crate) fn is_local(&self, index: u32, address: IpAddr) -> bool {
        let to = self.to.is_some_and(|to| to.ip() == address);
        self.is_own() && self.oif == Some(index) && to
    }

    /// Whether this is the on-link route that the kernel created for the link's address.
    pub(crate) fn is_on_link(&self, index: u32, address: IpNetwork) -> bool {
        let network = (address.network(), address.prefix());
        self.is_main()
            && (self.protocol, self.oif) == (u8::from(RouteProtocol::Kernel), Some(index))
            && self.to.is_some_and(|to| (to.ip(), to.prefix()) == network)
    }
}

/// The routes of all tables.
pub(crate) fn routes(socket: &mut Socket) -> Result<Vec<Route>, NetlinkError> {
    // Skip cached entries. An IPv6 one inherits `rtm_protocol` from the route that it derives from,
    // so it could be mistaken for one of our routes.
    let parse = |body: &[u8]| parse_route(body).filter(|route| !route.is_cached);
    dump(socket, &RouteNetlinkMessage::GetRoute(RouteMessage::default()), parse)
}

/// What one of the two host routes of a routed address is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// A `local` route, by which the programs accept clients. Unlike an address on a link, it never
    /// becomes the source of a connection to another host, or a router id.
    Serve,
    /// A route to `lo`, which the routing daemon exports, and the local one hides from packets. It
    /// is in the main table, because FRR 8 reads IPv6 routes from no other.
    Announce,
}

/// The routes that this node has added for routed addresses.
pub(crate) fn routed_routes(socket: &mut Socket) -> Result<Vec<(Purpose, IpAddr)>, NetlinkError> {
    let message = RouteNetlinkMessage::GetRoute(RouteMessage::default());
    dump(socket, &message, |body| parse_route(body)?.of_routed_address())
}

/// Describes a route of a routed address.
pub(crate) fn routed_message(purpose: Purpose, address: IpAddr) -> RouteMessage {
    let table = if purpose == Purpose::Serve { LOCAL_TABLE } else { MAIN_TABLE };
    let mut message = route_message(table, Some(address.into()), None, LOOPBACK);
    message.attributes.push(RouteAttribute::Priority(ROUTED_METRIC));

    if purpose == Purpose::Serve {
        message.header.kind = RouteType::Local;
        message.header.scope = RouteScope::Host;
    }
    message
}

/// The route that the kernel would take from one of the host's addresses to another address.
pub(crate) fn route_to(
    socket: &mut Socket,
    from: IpAddr,
    to: IpAddr,
) -> Result<Option<Route>, NetlinkError> {
    let mut message = RouteMessage::default();
    message.header.address_family = family_of(to);
    message.header.destination_prefix_length = host_prefix(to);
    message.header.source_prefix_length = host_prefix(to);
    message.attributes.push(RouteAttribute::Destination(to.into()));
    message.attributes.push(RouteAttribute::Source(from.into()));
    let reply = socket.get(request(&RouteNetlinkMessage::GetRoute(message), 0)?)?;
    Ok(reply.and_then(|reply| parse_route(&reply.body)).filter(Route::is_unicast))
}

fn parse_route(body: &[u8]) -> Option<Route> {
    let header = RouteHeader::parse(body).ok()?;
    let (family, prefix) = (header.address_family, header.destination_prefix_length);
    // A dump also has the routes of MPLS and of multicast routing.
    if !matches!(family, AddressFamily::Inet | AddressFamily::Inet6) {
        return None;
    }
    let mut route = Route {
        table: header.table.into(),
        kind: header.kind,
        to: None,
        oif: None,
        gateway: None,
        protocol: header.protocol.into(),
        metric: 0,
        metrics: Metrics::default(),
        v4: family == AddressFamily::Inet,
        is_cached: header.flags.contains(RouteFlags::Cloned),
        is_plain: attributes_after(&header, body)
            .all(|it| NEEDED.contains(&it.kind_bare()) || HARMLESS.contains(&it.kind_bare())),
        hops: attributes_after(&header, body)
            .find(|it| it.kind_bare() == libc::RTA_MULTIPATH)
            .map_or(0, |it| BuildHasherDefault::<DefaultHasher>::new().hash_one(it.value())),
    };
    let context = (family, RouteLwEncapType::None);
    let needed =
        attributes_after(&header, body).filter(|found| NEEDED.contains(&found.kind_bare()));
    for attribute in needed {
        match RouteAttribute::parse_with_param(&attribute, context) {
            Ok(RouteAttribute::Destination(to)) => {
                route.to = ip_of(&to).and_then(|ip| IpNetwork::new(ip, prefix).ok());
            }
            Ok(RouteAttribute::Oif(index)) => route.oif = Some(index),
            Ok(RouteAttribute::Gateway(gateway)) => route.gateway = ip_of(&gateway),
            Ok(RouteAttribute::Priority(metric)) => route.metric = metric,
            Ok(RouteAttribute::Metrics(metrics)) => {
                route.metrics = Metrics::from_attributes(&metrics)
            }
            Ok(RouteAttribute::Table(table)) => route.table = table,
            _ => {}
        }
    }
    // A route whose destination is unreadable must not be mistaken for a default route.
    (route.to.is_some() || prefix == 0).then_some(route)
}

fn ip_of(address: &RouteAddress) -> Option<IpAddr> {
    match address {
        RouteAddress::Inet(v4) => Some(IpAddr::V4(*v4)),
        RouteAddress::Inet6(v6) => Some(IpAddr::V6(*v6)),
        _ => None,
    }
}

/// Adds one of our routes. It overwrites an existing route to the same destination.
pub(crate) fn add_route(
    socket: &mut Socket,
    table: u32,
    to: Option<IpNetwork>,
    gateway: Option<IpAddr>,
    oif: u32,
    metrics: Metrics,
) -> Result<(), NetlinkError> {
    let mut message = route_message(table, to, gateway, oif);
    message.attributes.extend(metrics.attribute());
    socket.change(request(&RouteNetlinkMessage::NewRoute(message), NLM_F_CREATE | NLM_F_REPLACE)?)
}

pub(crate) fn delete_route(
    socket: &mut Socket,
    table: u32,
    to: Option<IpNetwork>,
    gateway: Option<IpAddr>,
    oif: u32,
    metric: u32,
) -> Result<(), NetlinkError> {
    let mut message = route_message(table, to, gateway, oif);
    message.attributes.push(RouteAttribute::Priority(metric));
    socket.change(request(&RouteNetlinkMessage::DelRoute(message), 0)?)
}

fn route_message(
    table: u32,
    to: Option<IpNetwork>,
    gateway: Option<IpAddr>,
    oif: u32,
) -> RouteMessage {
    let destination = to.map(|to| to.ip());
    let mut message = RouteMessage::default();
    message.header.address_family = destination.or(gateway).map_or(AddressFamily::Inet, family_of);
    message.header.destination_prefix_length = to.map_or(0, |to| to.prefix());
    message.header.protocol = ROUTE_PROTOCOL.into();
    message.header.scope = if gateway.is_some() { RouteScope::Universe } else { RouteScope::Link };
    message.header.kind = RouteType::Unicast;
    message.attributes.extend([RouteAttribute::Table(table), RouteAttribute::Oif(oif)]);
    message.attributes.extend(destination.map(|ip| RouteAttribute::Destination(ip.into())));
    message.attributes.extend(gateway.map(|ip| RouteAttribute::Gateway(ip.into())));
    message
}
