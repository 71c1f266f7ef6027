//! Packets whose source or destination is not the leased address of its endpoint. Routes are read
//! only after the ordinary guards have failed, so other packets do not pay for them.
//!
//! On an overlay, a service's endpoints may use the addresses of its ranges in `ROUTES`. On a local
//! network, a container with [`PORT_ROUTER`] may use any address that is not leased there. Rules
//! see such an address as an outside one, never as a workload.

use aya_ebpf::{maps::lpm_trie, programs::TcContext};
use mesh_ebpf_abi::{
    ADDR_GATEWAY, AddrKey, Endpoint, PORT_FILTERED, PORT_ROUTER, Port, Route, RouteKey, list,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    guard,
    mac::{self, Mac},
};

use crate::{
    flood::progress::takes_copies,
    global::global,
    ip::{Family, Ip},
    link_local,
    maps::{ADDRESSES, ENDPOINTS, PORTS, ROUTES, config, get},
    packet::{ifindex, read, write},
    peer,
};

#[inline(always)]
pub fn find<A: Address>(vni: u32, address: A) -> Option<&'static Route> {
    let key = RouteKey { bits: 8 * size_of::<AddrKey>() as u32, vni, addr: address.wide() };
    // SAFETY: both types are a prefix length followed by an `AddrKey`, without padding.
    ROUTES.get(unsafe { &*(&raw const key).cast::<lpm_trie::Key<AddrKey>>() })
}

/// Whether the address is in a range for which this workload is the overlay's gateway.
#[inline(always)]
fn is_behind<A: Address>(vni: u32, identity: u64, address: A) -> bool {
    find(vni, address).is_some_and(|route| route.identity == identity)
}

#[inline(always)]
pub fn is_leased<A: Address>(vni: u32, address: A) -> bool {
    get!(ADDRESSES, &AddrKey { vni, addr: address.wide() }).is_some()
}

/// Returns 1 if a task may name this further address as its own in ARP or neighbour discovery. Its
/// kernel asks from the source of the packet that waits.
#[inline(never)]
pub fn may_claim<A: Address>(port: &Port, address: A) -> u32 {
    if link_local::owner(port.vni, address) == Some(port.endpoint) {
        return 1;
    }
    u32::from(if port.flags & PORT_ROUTER == 0 {
        is_behind(port.vni, port.identity, address)
    } else {
        !is_leased(port.vni, address)
    })
}

/// Whether an address is a multicast address, or one of the network's broadcast addresses.
#[inline(always)]
pub fn is_group<A: Address>(vni: u32, address: A) -> bool {
    let key = AddrKey { vni: vni | list::VNI, addr: address.wide() };
    address.is_group()
        || !A::IS_V6 && get!(ADDRESSES, &key).is_some_and(|it| it.kind == ADDR_GATEWAY)
}

/// Whether the source may be that of an endpoint's multicast. Programs send from their link-local
/// address to the groups of the link, such as that of mDNS.
#[inline(always)]
pub fn is_sender<A: Address>(own: A, source: A) -> bool {
    own != A::NONE && (source == own || A::IS_V6 && V6::narrow(source.wide()).is_link_local())
}

#[inline(always)]
pub fn destination(ctx: &TcContext) -> Option<Mac> {
    read(ctx, 0).map(Mac::from_words)
}

/// Whether an endpoint is on this node, and its veth has a flag.
#[inline(always)]
pub fn has_flag(endpoint: &Endpoint, flag: u32) -> bool {
    get!(PORTS, &endpoint.ifindex).is_some_and(|port| port.flags & flag != 0)
}

global! {
    /// Returns 1 if the task may send from the packet's source.
    pub fn may_send(ctx, ip: &mut Ip<A>) = try_may_send as may_send4, may_send6
}

#[inline(always)]
fn try_may_send<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> u32 {
    let (Some(port), Ok(config)) = (get!(PORTS, &ifindex(ctx)), config()) else { return 0 };
    let is_own = link_local::owner(port.vni, ip.tuple.src) == Some(port.endpoint);
    if is_own
        && destination(ctx) != Some(Mac::GATEWAY)
        && let Some(asker) = link_local::owner(port.vni, ip.tuple.dst)
        && link_local::is_reply(ip, port.vni, asker)
    {
        return 1;
    }

    let source = ip.tuple.src;
    ip.origin = peer::ROUTED;
    u32::from(if port.flags & PORT_ROUTER == 0 {
        is_behind(port.vni, port.identity, source)
    } else {
        // A router passes its neighbours' packets on to the host. But to a neighbour, such a packet
        // could look like a reply from another workload, which no rule would stop.
        source != A::NONE
            && !source.is_group()
            && !guard::is_gateway_peer_any(config, source)
            && (is_own || destination(ctx) == Some(Mac::GATEWAY) || !is_leased(port.vni, source))
    })
}

global! {
    /// Returns the kind of [`peer`] as which the endpoint that a task's frame is addressed to gets
    /// the packet, or 0 if it may not get one for that destination.
    pub fn may_receive(ctx, ip: &mut Ip<A>) = try_may_receive as may_receive4, may_receive6
}

#[inline(always)]
fn try_may_receive<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> u32 {
    let Some(&Port { vni, flags, .. }) = get!(PORTS, &ifindex(ctx)) else { return 0 };
    let Some(id) = destination(ctx).map(Mac::id) else { return 0 };
    let Some(to) = get!(ENDPOINTS, &id).filter(|it| it.vni == vni) else { return 0 };
    if link_local::is_reply(ip, vni, id) {
        return peer::TASK;
    }

    // A router may have any address, so a rule for an address must not lead to it.
    let may_use_router = flags & PORT_FILTERED == 0;
    let is_routed = is_behind(vni, to.identity, ip.tuple.dst) || may_use_router && is_router(to);
    if is_routed { peer::ROUTED } else { 0 }
}

/// Whether a container may get its neighbours' packets for other addresses. It may not if it is
/// missing from `ADDRESSES`, because its network keeps the containers apart.
#[inline(always)]
pub fn is_router(endpoint: &Endpoint) -> bool {
    let is_listed = |addr| get!(ADDRESSES, &AddrKey { vni: endpoint.vni, addr }).is_some();
    has_flag(endpoint, PORT_ROUTER)
        && (is_listed(u32::of_endpoint(endpoint).wide())
            || is_listed(V6::of_endpoint(endpoint).wide()))
}

global! {
    /// If the overlay has a route to the packet's destination, addresses the frame to that route's
    /// endpoint and returns 1. Without an endpoint the frame keeps the gateway's MAC.
    pub fn follow(ctx, ip: &mut Ip<A>; vni: u32) = try_follow as follow_route4, follow_route6
}

#[inline(always)]
fn try_follow<A: Family>(ctx: &TcContext, ip: &Ip<A>, vni: u32) -> u32 {
    let Some(route) = find(vni, ip.tuple.dst) else { return 0 };
    u32::from(write(ctx, 0, Mac::new(mac::ENDPOINT, route.endpoint).words()).is_ok())
}

/// The results of [`admit`].
pub mod admitted {
    pub const WRONG_SOURCE: u32 = 0;
    pub const WRONG_DESTINATION: u32 = 1;
    pub const UNICAST: u32 = 2;
    pub const MULTICAST: u32 = 3;
}

global! {
    /// Checks the addresses of a tunnelled packet between the endpoints with these ids.
    pub fn admit(ctx, ip: &mut Ip<A>; from: u64, to: u64) = try_admit as admit4, admit6
}

#[inline(always)]
fn try_admit<A: Family>(_: &TcContext, ip: &mut Ip<A>, from_id: u64, to_id: u64) -> u32 {
    let Some(from) = get!(ENDPOINTS, &from_id) else { return admitted::WRONG_SOURCE };
    let (src, dst) = (ip.tuple.src, ip.tuple.dst);
    if is_sender(A::of_endpoint(from), src) && is_group(from.vni, dst) && takes_copies(from.vni) {
        return admitted::MULTICAST;
    }
    let Some(to) = get!(ENDPOINTS, &to_id) else { return admitted::WRONG_SOURCE };
    if (src == A::of_endpoint(from) || link_local::owner(from.vni, src) == Some(from_id))
        && link_local::is_reply(ip, to.vni, to_id)
    {
        return admitted::UNICAST;
    }
    if src != A::of_endpoint(from) {
        if !is_behind(from.vni, from.identity, src) {
            return admitted::WRONG_SOURCE;
        }
        ip.origin = peer::ROUTED;
    }
    if guard::destination_any(to, to.vni, dst).is_ok() || is_behind(to.vni, to.identity, dst) {
        admitted::UNICAST
    } else {
        admitted::WRONG_DESTINATION
    }
}
