//! The routing mesh: published ports, DNAT on the backend's node, and the return path.
//!
//! Forwarding between nodes does not decrement the TTL, because from the client's point of view the
//! published port is on the node that it connected to.
//!
//! Packets still cannot loop. A client's packet travels in a forward frame (MAC prefix `06`), which
//! is passed on to another backend at most once. A reply travels in a return frame (MAC prefix
//! `0a`), and then leaves the overlay.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    Config, Counter, EP_CLOSED, EP_ENCRYPTED, EP_INGRESS, EP_WITHDRAWN, Endpoint, FLOW_MESH,
    FLOW_STATE_ALONE, FLOW_STATE_COUNTED, FLOW_STATE_RESET, FLOW_STATE_SCOPED, FLOW_STATE_WATCHED,
    FlowKey, FlowValue, PUBLISHED_BOUND6, PUBLISHED_IPV6, PUBLISHED_WATCHED, Published,
    PublishedKey, SERVICE_WATCHED,
};
use mesh_ebpf_core::{
    flow,
    hash::Tuple,
    mac::{self, Mac},
    reset::is_midstream,
    wire::{PROTOCOL_TCP, TCP_FIN, TCP_RST, TCP_SYN},
};

use crate::{
    balance::{is_empty, is_unserved, pick},
    egress,
    encap::strip,
    errors, flows,
    frame::{DIRECT, ENCRYPTED, Frame, sender},
    global::global,
    host, interface,
    ip::{End, Family, Ip, Refusal, shape},
    ipvs, local,
    maps::{ENDPOINTS, NODES, OWN_BACKENDS, PUBLISHED, SERVICES, count, get},
    packet::{L3, PASS, ROUTE, Verdict, to_peer, zero},
    peer,
    policy::deny::{needs_device, reply_needs_device},
    published, quote, reassigned,
    refuse::{self, oversize},
    reply::leave,
    routed, scope, share, translate,
    way::{Way, mesh_mtu},
    withheld,
};

/// The backend that a flow goes to, and the flow's translated ports.
#[repr(C)]
pub struct Target {
    /// The backend's endpoint id, or 0 if there is none.
    endpoint: u64,
    /// The backend's port.
    port_be: u16,
    /// The client's port after translation.
    client_port_be: u16,
    /// Why there is no backend.
    error: Counter,
}

/// The inputs for creating a flow. The struct has no padding, because the verifier of Linux 6.1
/// requires every byte of a global function's argument to be initialised.
#[repr(C)]
struct Arrival {
    published: Published,
    hash: u64,
    now: u64,
    /// The ingress node.
    node: u64,
    /// The backend that the ingress node or IPVS chose, or 0 to choose one here.
    endpoint: u64,
    /// The flow's initial state.
    state: u32,
    /// The flags of the first packet, if this node sees the replies. Otherwise 0.
    tcp_flags: u32,
}

/// The packet came from an Ethernet link, so it may also be a reply to one of the host's own
/// connections.
pub const FROM_LINK: u8 = 0;
/// The packet came from an L3 device, whose BPF program has already checked that it is not a reply
/// to one of the host's own connections.
pub const FROM_L3_DEVICE: u8 = 1;
/// The packet came from this host or one of its tasks. It bypasses IPVS, which accepts no packets
/// from the node's own addresses.
pub const FROM_HERE: u8 = 2;
/// The packet came back from IPVS, which has chosen a backend.
pub const FROM_IPVS: u8 = 3;

/// Handles a client's packet to a published port of this node.
#[inline(always)]
pub fn ingress<A: Family, const FROM: u8>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
    published: &Published,
    chosen: u64,
) -> Verdict {
    if matches!(FROM, FROM_LINK | FROM_L3_DEVICE)
        && let Some(link) = ipvs::link(published, ip)
    {
        if flows::find(ip.key(FLOW_MESH, 0), flows::now()).is_none() {
            if FROM == FROM_LINK
                && let Some(verdict) = host::answered(ctx, ip)
            {
                return verdict;
            }
            if is_unserved(published.service) {
                interface::refused_at_port(ctx, ip);
            }
        }
        return ipvs::divert(ctx, config, link);
    }
    // A known flow keeps its backend, whatever IPVS chose. So it survives if IPVS loses its state,
    // or if the node switches between IPVS and BPF balancing.
    let (request, key) = PortRequest::of(config, ip, config.node);
    let mut target = follow::<false>(ctx, &request, key, config.node, 0);
    if target.endpoint != 0
        && ip.opens()
        && reassigned::forget(ip.last_key(), owner::<A, FROM>(ip, published))
    {
        target.endpoint = 0;
    }
    let known = target.endpoint != 0;
    if FROM == FROM_LINK
        && !known
        && let Some(verdict) = host::answered(ctx, ip)
    {
        return verdict;
    }
    // Equal source and destination addresses mark a client on this node, whose packets have already
    // passed network policy. An external packet that looks the same would bypass the policy.
    if FROM != FROM_HERE && ip.tuple.src == ip.tuple.dst {
        return Err(Counter::DropSourceAddr);
    }
    count(Counter::MeshIn);
    if !known {
        // IPVS is updated slightly later than the BPF maps, so check that the backend it chose
        // still takes new flows.
        let serves = |it: &Endpoint| it.flags & (EP_WITHDRAWN | EP_CLOSED) == 0;
        let holds = FROM == FROM_IPVS && get!(ENDPOINTS, &chosen).is_some_and(serves);
        let mut arrival = request.arrival(published, config.node, if holds { chosen } else { 0 });
        (arrival.state, arrival.tcp_flags) = (FLOW_STATE_COUNTED.into(), ip.tcp_flags.into());
        arrival.published = owner::<A, FROM>(ip, published);
        admit::<A>(
            ctx,
            scope::apply(config, ip.key(FLOW_MESH, 0), config.node),
            &mut arrival,
            &mut target,
        );
        if target.endpoint == 0 {
            if FROM != FROM_HERE {
                interface::refused_at_port(ctx, ip);
            }
            if A::IS_V6 && target.error == Counter::DropIpv6 {
                // The backend has no IPv6 address. Refuse at once, so that the client can fall back
                // to IPv4.
                refuse::at_once(ctx, ip, Refusal::Closed, Counter::DropIpv6)?;
            } else if is_midstream(ip.tcp_flags) && is_empty(arrival.published.service) {
                refuse::reset(ctx, ip, Counter::DropBackendGone)?;
            } else {
                return Err(target.error);
            }
            return match FROM {
                FROM_HERE => leave(ctx, config, ip),
                _ => Ok(ROUTE),
            };
        }
    }
    let endpoint = get!(ENDPOINTS, &target.endpoint).ok_or(Counter::DropNoBackend)?;
    if endpoint.ifindex != 0 {
        return deliver(ctx, config, ip, &target, endpoint);
    }
    let (sealed, mtu) = (endpoint.flags & EP_ENCRYPTED != 0, mesh_mtu(config, endpoint));
    if sealed && config.sealed_ifindex == 0 {
        return Err(Counter::DropNoSeal);
    }
    if FROM == FROM_HERE {
        // The client is on this node, and its source address has already been rewritten. An ICMP
        // "too big" error could not reach it, so allow fragmentation instead.
        ip.shape &= !shape::DONT_FRAGMENT;
    }
    if let Some(verdict) = oversize(ctx, config, ip, mtu, sealed) {
        if FROM == FROM_IPVS && verdict.is_ok() {
            // The packet is now an ICMP error for the client. It arrived on the link from IPVS,
            // which does not lead to the client, so send it by the host's routes.
            return Ok(ROUTE);
        }
        return verdict;
    }
    way.forward(config, target.endpoint, config.node, endpoint, ip)
}

/// The service and the target that a new flow of this packet would get at its ingress node.
#[inline(always)]
fn owner<A: Family, const FROM: u8>(ip: &Ip<A>, port: &Published) -> Published {
    if FROM == FROM_IPVS {
        return *port;
    }

    let called = if FROM == FROM_HERE { ip.called } else { ip.tuple.dst };
    published::owner(ip.tuple.protocol, ip.tuple.dport_be, called).unwrap_or(*port)
}

/// Describes a packet to a published port. Flow tracking needs these fields in addition to the
/// `FlowKey`.
struct PortRequest {
    now: u64,
    /// TCP's flags.
    flags: u8,
    hash: u32,
    port: PublishedKey,
}

impl PortRequest {
    /// `node` is the packet's ingress node.
    #[inline(always)]
    fn of<'a, A: Family>(config: &Config, ip: &'a mut Ip<A>, node: u64) -> (Self, &'a mut FlowKey) {
        let Tuple { dport_be: port_be, protocol, .. } = ip.tuple;
        let port = PublishedKey { port_be, protocol, pad: 0 };
        let (now, hash) = (flows::now(), ip.tuple.hash());
        let request = Self { now, flags: ip.tcp_flags, hash, port };
        (request, scope::apply(config, ip.key(FLOW_MESH, 0), node))
    }

    #[inline(always)]
    fn arrival(&self, published: &Published, node: u64, endpoint: u64) -> Arrival {
        Arrival {
            published: *published,
            hash: self.hash.into(),
            now: self.now,
            node,
            endpoint,
            state: zero() as u32,
            tcp_flags: 0,
        }
    }

    /// Like [`Self::arrival`], for a packet that another node received.
    #[inline(always)]
    fn forwarded(&self, port: &Published, key: &FlowKey, node: u64, id: u64) -> Arrival {
        self.arrival(&published::forwarded_owner(key, port), node, id)
    }
}

/// Returns the backend of a known flow, or no backend if the flow must be balanced again.
///
/// A flow is balanced again if its backend no longer exists. It is also balanced again if the
/// backend is unreachable (`EP_WITHDRAWN`) and has never replied.
///
/// `node` is the ingress node, which received the packet from the client. `RELAYED` means that it
/// chose the backend `gone`, which cannot take the flow, so this node picks a replacement. A flow
/// to `gone` is then balanced again too. If the replacement is on another node, its replies bypass
/// this node.
#[inline(always)]
fn follow<const RELAYED: bool>(
    ctx: &TcContext,
    request: &PortRequest,
    key: &FlowKey,
    node: u64,
    gone: u64,
) -> Target {
    let Some(entry) = flows::find(key, request.now) else { return Target::none() };
    if !RELAYED {
        entry.watch(ctx, key, false);
    }
    let value = entry.value();
    let target = Target::of(value);
    let alone = RELAYED && value.state & FLOW_STATE_ALONE != 0;
    let backend = get!(ENDPOINTS, &target.endpoint).map_or(u32::MAX, |found| found.flags);
    if backend == u32::MAX || (RELAYED && target.endpoint == gone) {
        entry.forget(key);
        return Target::none();
    }
    entry.comes_by(key, node);
    withheld::note_segment(key, value, request.flags, request.now);

    let holds = if alone {
        entry.relay(request.flags, request.now)
    } else {
        entry.advance(key, false, request.flags, request.now)
    };
    if !holds {
        return Target::none();
    }
    if backend & EP_WITHDRAWN != 0 && entry.is_half_open(key) {
        entry.forget(key);
        return Target::none();
    }
    target
}

impl Target {
    #[inline(always)]
    fn none() -> Self {
        Self {
            endpoint: 0,
            port_be: zero() as u16,
            client_port_be: 0,
            error: Counter::DropNoBackend,
        }
    }

    #[inline(always)]
    fn of(value: &FlowValue) -> Self {
        Self {
            endpoint: value.endpoint,
            port_be: value.port_be,
            client_port_be: value.client_port_be,
            error: Counter::DropNoBackend,
        }
    }
}

global! {
    /// Chooses the backend of a new flow, and creates the flow's entries.
    fn admit(ctx, key: &mut FlowKey, arrival: &mut Arrival, target: &mut Target)
    = try_admit as mesh_admit4, mesh_admit6
}

#[inline(always)]
fn try_admit<A: Family>(
    _: &TcContext,
    key: &FlowKey,
    arrival: &mut Arrival,
    target: &mut Target,
) -> u32 {
    target.endpoint = 0;
    let id = if arrival.endpoint != 0 {
        arrival.endpoint
    } else {
        let index = arrival.published.service;
        let Some(service) = get!(SERVICES, &index) else { return 0 };
        if service.flags & SERVICE_WATCHED != 0 && !flow::may_answer(arrival.tcp_flags as u8) {
            arrival.state |= u32::from(FLOW_STATE_WATCHED);
        }
        match pick::<A>(service, index, arrival.hash as u32, key) {
            Some(id) => id,
            None => return 0,
        }
    };
    let Some(endpoint) = get!(ENDPOINTS, &id) else { return 0 };
    if A::IS_V6 && A::of_endpoint(endpoint) == A::NONE {
        target.error = Counter::DropIpv6;
        return 0;
    }
    let alone = if endpoint.ifindex == 0 { FLOW_STATE_ALONE } else { 0 };
    let scoped = if key.vni != 0 { FLOW_STATE_SCOPED } else { 0 };
    let created = flows::create::<FLOW_MESH>(key, true, arrival.hash as u32, |value| {
        *value = FlowValue {
            addr: A::of_endpoint(endpoint).wide(),
            endpoint: id,
            node: arrival.node,
            last_ns: arrival.now,
            port_be: arrival.published.target_be,
            client_port_be: key.sport_be,
            state: arrival.state as u16 | alone | scoped,
            pad: 0,
        };
        value.pad = share::of(endpoint.identity);
    });
    match created {
        Ok(client_port_be) => {
            (target.endpoint, target.port_be) = (id, arrival.published.target_be);
            target.client_port_be = client_port_be;
        }
        Err(error) => target.error = error,
    }
    1
}

/// Rewrites the packet's destination to a backend on this node (DNAT), and delivers it.
#[inline(always)]
fn deliver<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    target: &Target,
    endpoint: &Endpoint,
) -> Verdict {
    // Apply network policy only to external clients. A client that runs on the ingress node was
    // already checked there. Its source was rewritten to that node's address, so it is recognised
    // by equal source and destination addresses.
    let is_outside = ip.tuple.src != ip.tuple.dst;
    translate::end(ctx, ip, End::Destination, A::of_endpoint(endpoint), target.port_be)?;
    translate::port(ctx, ip, End::Source, target.client_port_be)?;
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, target.endpoint), Mac::GATEWAY)?;
    if is_outside {
        interface::received(ctx, ip, endpoint, peer::CLIENT, 0)?;
    }
    to_peer(ctx, config, endpoint.ifindex)
}

/// Whether a frame with this VNI belongs to the ingress network. `VIA` says whether the frame
/// arrived encrypted, which must match the network's encryption setting.
#[inline(always)]
const fn is_ingress<const VIA: u8>(config: &Config, vni: u32) -> bool {
    let ingress = if VIA == ENCRYPTED { config.sealed_ingress_vni } else { config.ingress_vni };
    vni == ingress && vni != 0
}

/// Handles a client's packet that another node received at a published port, and tunnelled to a
/// backend on this node as a forward frame (MAC prefix `06`).
#[inline(always)]
pub fn forwarded<A: Family, const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    frame: &Frame,
    ip: &mut Ip<A>,
    way: &mut Way,
    dst: Mac,
) -> Verdict {
    let sender = sender::<VIA>(frame)?;
    let src = Mac::from_words(frame.eth.src);
    // The source MAC names the ingress node, which received the packet from the client. That node
    // is usually also the `sender`. They differ if another node passed the packet on because its
    // own backend was gone or stopping.
    let node = src.id();
    let first = if sender == 0 { dst.kind() == mac::MESH_FORWARD } else { node == sender };
    if src.kind() != mac::MESH_RETURN || (!first && get!(NODES, &node).is_none()) {
        return Err(Counter::DropTunnelOwner);
    }
    if !is_ingress::<VIA>(config, frame.vni) {
        return Err(Counter::DropTunnelVni);
    }
    let id = dst.id();
    let here = local_backend(id);
    if VIA == DIRECT && here.is_some_and(|endpoint| needs_device(endpoint, ip)) {
        return Ok(PASS);
    }
    if let Some(endpoint) = here
        && (routed::is_of(config, endpoint, ip.tuple.dst) || egress::is_of(endpoint, ip.tuple.dst))
    {
        if VIA == DIRECT && !strip::<A>(ctx, frame)? {
            return Ok(PASS);
        }
        count(Counter::FromTunnel);
        return routed::to_local(ctx, config, ip, id, endpoint);
    }
    let mut endpoint = match here {
        Some(endpoint)
            if endpoint.flags & EP_CLOSED == 0 || !first || keeps(config, ip, node, id) =>
        {
            endpoint
        }
        // Another node has already moved this packet to a different backend. That may happen only
        // once, so that packets cannot loop.
        _ if !first => return Err(Counter::DropMesh),
        // The packet needs another backend, so it may have to be encapsulated again. The kernel
        // refuses that while the packet's encapsulation flags are set. Pass it through the VXLAN
        // device first, which clears them. Such packets are rare.
        _ if VIA == DIRECT => return Ok(PASS),
        here => match relay(ctx, config, ip, way, src, id) {
            Some(verdict) => return verdict,
            // There is no other backend. If the chosen backend is only about to stop (`EP_CLOSED`),
            // it may still serve the client.
            None => here.ok_or(Counter::DropMesh)?,
        },
    };
    if !ip.has_ports() {
        if !ip.is_error() {
            return Err(Counter::DropProtocol);
        }
        if VIA == DIRECT && !strip::<A>(ctx, frame)? {
            return Ok(PASS);
        }
        return errors::to_backend(ctx, config, ip, node);
    }
    let (request, key) = PortRequest::of(config, ip, node);
    let mut target = Target::none();
    if let Some(entry) = flows::find(key, request.now) {
        target = Target::of(entry.value());
        let own = if target.endpoint == id {
            Some(endpoint)
        } else {
            continuing_backend(entry.value(), request.flags)
        };

        if let Some(own) = own {
            endpoint = own;
            entry.comes_by(key, node);
            withheld::note_segment(key, entry.value(), request.flags, request.now);

            if !entry.advance(key, false, request.flags, request.now) {
                target.endpoint = 0;
            }
        } else {
            // The flow entry names a different backend than the frame does. The node that received
            // the client's packet chooses the backend, so follow the frame and replace the entry.
            entry.forget(key);
            target.endpoint = 0;
        }
    }
    if target.endpoint == 0 || ip.opens() && reassigned::forget_forwarded(ip.last_key()) {
        let key = ip.last_key_mut();
        let published = get!(PUBLISHED, &request.port).ok_or(Counter::DropMesh)?;
        let mut arrival = request.forwarded(published, key, node, id);
        admit::<A>(ctx, key, &mut arrival, &mut target);
        if target.endpoint == 0 {
            return Err(target.error);
        }
    } else if VIA == DIRECT && target.endpoint != id && needs_device(endpoint, ip) {
        return Ok(PASS);
    }
    if VIA == DIRECT && !strip::<A>(ctx, frame)? {
        return Ok(PASS);
    }
    count(Counter::FromTunnel);
    deliver(ctx, config, ip, &target, endpoint)
}

/// The endpoint with this id, if it is on this node and takes traffic from the routing mesh.
#[inline(always)]
fn local_backend(id: u64) -> Option<&'static Endpoint> {
    get!(ENDPOINTS, &id)
        .filter(|endpoint| endpoint.ifindex != 0 && endpoint.flags & EP_INGRESS != 0)
}

/// The flow's backend, if it is on this node and the segment continues its connection. An
/// ingress node that has no entry for a moved connection may name another of this node's backends.
#[inline(always)]
fn continuing_backend(flow: &FlowValue, flags: u8) -> Option<&'static Endpoint> {
    // A flow that has been reset may itself lead to a wrong backend. But a client's reset can pass
    // here twice, and has marked the flow the first time.
    let is_open = is_midstream(flags) && flow.state & FLOW_STATE_RESET == 0;
    let is_reset = flags & (TCP_SYN | TCP_RST) == TCP_RST;

    if is_open || is_reset { local_backend(flow.endpoint) } else { None }
}

/// Whether a backend that takes no new flows (`EP_CLOSED`) still gets this packet. It does if the
/// packet belongs to one of its flows, or has no ports and so may be an ICMP error about such a
/// flow.
#[inline(always)]
fn keeps<A: Family>(config: &Config, ip: &mut Ip<A>, node: u64, id: u64) -> bool {
    if !ip.has_ports() {
        return true;
    }
    let flags = ip.tcp_flags;
    flows::find(scope::apply(config, ip.key(FLOW_MESH, 0), node), flows::now()).is_some_and(
        |entry| {
            let value = entry.value();
            value.endpoint == id && !flow::restarts(value.state, flags)
        },
    )
}

/// Picks another backend for a packet whose backend is gone or about to stop. Returns `None` if
/// there is no other.
///
/// The choice comes from this node's balancing table. It is saved in a flow entry, so that later
/// packets reach the same backend even if that table changes.
#[inline(always)]
fn relay<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
    ingress: Mac,
    gone: u64,
) -> Option<Verdict> {
    if !ip.has_ports() {
        return None;
    }
    let (request, key) = PortRequest::of(config, ip, ingress.id());
    let mut target = follow::<true>(ctx, &request, key, ingress.id(), gone);
    if target.endpoint == 0 || ip.opens() && reassigned::forget_forwarded(ip.last_key()) {
        let key = ip.last_key_mut();
        // An IPv6 packet can also get here because it was sent straight to the address of a task
        // that has since been removed. The ingress node then did not treat it as traffic to a
        // published port, and did not check on which addresses that port is published. So accept
        // only a port that is published on all IPv6 addresses, or on this one.
        let published = get!(PUBLISHED, &request.port).filter(|it| {
            !A::IS_V6
                || it.flags & (PUBLISHED_IPV6 | PUBLISHED_BOUND6) == PUBLISHED_IPV6
                || published::is_bound_to(request.port, A::narrow(key.dst), 0)
        })?;
        let mut arrival = request.forwarded(published, key, ingress.id(), 0);
        if is_backend_of(gone, arrival.published.service) == 0 {
            return None;
        }
        admit::<A>(ctx, key, &mut arrival, &mut target);
    }
    let endpoint = get!(ENDPOINTS, &target.endpoint)?;
    count(Counter::MeshRebalanced);
    if endpoint.ifindex != 0 {
        return Some(deliver(ctx, config, ip, &target, endpoint));
    }
    Some(way.forward(config, target.endpoint, ingress.id(), endpoint, ip))
}

/// Whether an endpoint is or was this node's backend of the service with this index. This is a
/// [global](crate::global) function.
///
/// A port alone does not identify the service: the ingress node's records may be old, and the port
/// may have passed to another service, whose addresses and policy that node has not checked.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn is_backend_of(endpoint: u64, index: u32) -> u32 {
    let Some(service) = get!(SERVICES, &index) else { return 0 };
    u32::from(get!(OWN_BACKENDS, &endpoint).is_some_and(|identity| *identity == service.identity))
}

/// Handles a backend's reply to a client of this node's published port. The backend's node tunnels
/// the reply here as a return frame (MAC prefix `0a`).
///
/// GSO packets first pass through the VXLAN device, which clears their encapsulation flags so that
/// they can be forwarded. ICMP errors are rare, and take the same detour.
#[inline(always)]
pub fn returned<A: Family, const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    frame: &Frame,
    ip: &mut Ip<A>,
    dst: Mac,
) -> Verdict {
    let node = sender::<VIA>(frame)?;
    if !is_ingress::<VIA>(config, frame.vni) || dst.id() != config.node {
        return Err(Counter::DropTunnelVni);
    }
    let src = Mac::from_words(frame.eth.src);
    if src.kind() != mac::MESH_FORWARD {
        return Err(Counter::DropTunnelOwner);
    }
    // Accept an unknown source endpoint: it may be newer than this node's records, which are not
    // updated while no manager is available. This is safe because a cluster node sent the frame,
    // and `check_source` allows only published ports as the source.
    if let Some(source) = get!(ENDPOINTS, &src.id()) {
        if source.flags & EP_INGRESS == 0 || (node != 0 && source.node != node) {
            return Err(Counter::DropTunnelOwner);
        }
        if egress::is_of(source, ip.tuple.src) {
            return match VIA {
                DIRECT => Ok(PASS),
                _ => egress::to_egress_link(ctx, source.identity),
            };
        }
    }
    if !ip.has_ports() {
        if !ip.is_error() {
            return Err(Counter::DropProtocol);
        }
        if VIA == DIRECT {
            return Ok(PASS);
        }
        let quoted = quote::read::<A>(ctx, L3).ok_or(Counter::DropMesh)?;
        check_source(ctx, config, ip.tuple.src, quoted.protocol, quoted.dport_be)?;
        count(Counter::IcmpRelayed);
        return leave(ctx, config, ip);
    }
    let port = check_source(ctx, config, ip.tuple.src, ip.tuple.protocol, ip.tuple.sport_be)?;
    // For TCP, only segments that change the flow's state need a look-up.
    let handshake = ip.tcp_flags & (TCP_SYN | TCP_FIN | TCP_RST) != 0;
    if handshake || ip.tuple.protocol != PROTOCOL_TCP {
        let now = flows::now();
        let flags = ip.tcp_flags;
        let key = scope::apply(config, ip.reversed_key(FLOW_MESH, 0), config.node);
        if let Some(entry) = flows::find(key, now) {
            entry.advance(key, true, flags, now);
        }
    }
    if VIA == DIRECT && (reply_needs_device(ip) || !strip::<A>(ctx, frame)?) {
        return Ok(PASS);
    }
    if port.flags & PUBLISHED_WATCHED != 0 {
        watch_reply(ctx, config, ip);
    }
    leave(ctx, config, ip)
}

/// Counts a remote backend's reply if it is the first answer of its connection.
#[inline(always)]
fn watch_reply<A: Family>(ctx: &TcContext, config: &Config, ip: &mut Ip<A>) {
    if ip.tuple.protocol != PROTOCOL_TCP || ctx.len() as usize <= L3 + usize::from(ip.headers) {
        return;
    }

    let key = scope::apply(config, ip.reversed_key(FLOW_MESH, 0), config.node);
    if let Some(entry) = flows::find(key, flows::now()) {
        entry.watch(ctx, key, true);
    }
}

/// Checks the source of a reply that a backend's node has tunnelled to this node. The address must
/// belong to this node, and the port must be a published port.
#[inline(always)]
fn check_source<A: Family>(
    ctx: &TcContext,
    config: &Config,
    src: A,
    protocol: u8,
    port_be: u16,
) -> Result<&'static Published, Counter> {
    let port = published::port::<A>(protocol, port_be).ok_or(Counter::DropMesh)?;
    let is_own = src != A::NONE && src == local::own(config) || local::answers(ctx, src);
    if is_own { Ok(port) } else { Err(Counter::DropMesh) }
}
