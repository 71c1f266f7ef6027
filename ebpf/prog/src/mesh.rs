//! The routing mesh: published ports, late DNAT, and the way back.
//!
//! Forwarding between nodes leaves the time to live alone: to its client a published port is at the
//! node that it called, and neither direction can loop (`06` frames are delivered, dropped, or go
//! on once; `0a` frames leave the overlay).

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    Config, Counter, EP_CLOSED, EP_ENCRYPTED, EP_INGRESS, EP_WITHDRAWN, Endpoint, FLOW_MESH,
    FLOW_STATE_ALONE, FLOW_STATE_COUNTED, FLOW_STATE_SCOPED, FlowKey, FlowValue, PUBLISHED_BOUND6,
    PUBLISHED_IPV6, Published, PublishedKey,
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
    encap::{self, Way, strip},
    errors, flows,
    gateway::leave,
    global::{self, global},
    host, host_lo,
    interface::{self, peer},
    ip::{Family, Ip, shape},
    ipvs, local,
    maps::{ENDPOINTS, NODES, PUBLISHED, count, get},
    packet::{L3, PASS, ROUTE, Verdict, to_peer, zero},
    policy::deny::{needs_device, reply_needs_device},
    published, quote,
    refuse::{self, Refusal, oversize},
    routed, scope,
    translate::{self, End},
    tunnel::{DIRECT, Frame, SEALED, sender},
};

/// Where a flow goes.
#[repr(C)]
pub struct Target {
    /// The backend; 0: none.
    endpoint: u64,
    /// Its port.
    port_be: u16,
    /// What stands for the client's port.
    client_port_be: u16,
    /// Why there is no backend.
    error: Counter,
}

/// What a new flow is judged by. It has no padding, because the verifier of Linux 6.1 wants all
/// bytes of a global function's argument written.
#[repr(C)]
struct Arrival {
    published: Published,
    hash: u64,
    now: u64,
    /// The ingress node.
    node: u64,
    /// The backend that the ingress node or IPVS chose; 0: we choose.
    endpoint: u64,
    /// What the flow's state begins with.
    state: u64,
}

/// Where a client's packet comes from: a link, where answers to this host come in too.
pub const FROM_LINK: u8 = 0;
/// A link without Ethernet headers, whose program has looked for such answers.
pub const FROM_BARE: u8 = 1;
/// This host, or one of its tasks. IPVS takes no packets from the node's own addresses.
pub const FROM_HERE: u8 = 2;
/// IPVS, which has `chosen` a backend.
pub const FROM_IPVS: u8 = 3;

/// From a client to a published port of this node.
#[inline(always)]
pub fn ingress<A: Family, const FROM: u8>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
    published: &Published,
    chosen: u64,
) -> Verdict {
    if matches!(FROM, FROM_LINK | FROM_BARE)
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
    // A flow that is known keeps its backend, whatever IPVS says: so it outlives IPVS's table, and
    // a change of the balancer.
    let (asked, key) = Asked::of(config, ip, config.node);
    let mut target = follow::<false>(&asked, key, config.node, 0);
    let known = target.endpoint != 0;
    if FROM == FROM_LINK
        && !known
        && let Some(verdict) = host::answered(ctx, ip)
    {
        return verdict;
    }
    // Such a client would pass for one of this node, to which the rules have been applied.
    if FROM != FROM_HERE && ip.tuple.src == ip.tuple.dst {
        return Err(Counter::DropSourceAddr);
    }
    count(Counter::MeshIn);
    if !known {
        // IPVS's table is written a moment after ours.
        let serves = |it: &Endpoint| it.flags & (EP_WITHDRAWN | EP_CLOSED) == 0;
        let holds = FROM == FROM_IPVS && get!(ENDPOINTS, &chosen).is_some_and(serves);
        let mut arrival = asked.arrival(published, config.node, if holds { chosen } else { 0 });
        arrival.state = FLOW_STATE_COUNTED.into();
        let called = if FROM == FROM_HERE { ip.called } else { ip.tuple.dst };
        if FROM != FROM_IPVS
            && let Some(owner) = published::owner(ip.tuple.protocol, ip.tuple.dport_be, called)
        {
            arrival.published = owner;
        }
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
                // The client may have an IPv4 address to fall back to.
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
    let (sealed, mtu) = (endpoint.flags & EP_ENCRYPTED != 0, encap::mesh_mtu(config, endpoint));
    if sealed && config.sealed_ifindex == 0 {
        return Err(Counter::DropNoSeal);
    }
    if FROM == FROM_HERE {
        // The caller's address has been replaced by now, so an error could not reach it.
        ip.shape &= !shape::DONT_FRAGMENT;
    }
    if let Some(verdict) = oversize(ctx, config, ip, mtu, sealed) {
        if FROM == FROM_IPVS && verdict.is_ok() {
            // The error is for the client, who is not behind this link.
            return Ok(ROUTE);
        }
        return verdict;
    }
    way.forward(config, target.endpoint, config.node, endpoint, ip)
}

/// What a packet to a published port says of its flow, beside the key.
struct Asked {
    now: u64,
    /// TCP's flags.
    flags: u8,
    hash: u32,
    port: PublishedKey,
}

impl Asked {
    /// `node` is the packet's ingress node.
    #[inline(always)]
    fn of<'a, A: Family>(config: &Config, ip: &'a mut Ip<A>, node: u64) -> (Self, &'a mut FlowKey) {
        let Tuple { dport_be: port_be, protocol, .. } = ip.tuple;
        let port = PublishedKey { port_be, protocol, pad: 0 };
        let (now, hash) = (flows::now(), ip.tuple.hash());
        let asked = Self { now, flags: ip.tcp_flags, hash, port };
        (asked, scope::apply(config, ip.key(FLOW_MESH, 0), node))
    }

    #[inline(always)]
    fn arrival(&self, published: &Published, node: u64, endpoint: u64) -> Arrival {
        Arrival {
            published: *published,
            hash: self.hash.into(),
            now: self.now,
            node,
            endpoint,
            state: zero(),
        }
    }
}

/// The backend that the tables name for a flow, if that holds: it is known, not `gone`, and where
/// it is withdrawn it has answered. With `RELAYED`, replies of flows to other nodes pass elsewhere.
/// `node` is the packet's ingress node.
#[inline(always)]
fn follow<const RELAYED: bool>(asked: &Asked, key: &FlowKey, node: u64, gone: u64) -> Target {
    let Some(entry) = flows::find(key, asked.now) else { return Target::none() };
    let value = entry.value();
    let target = Target::of(value);
    let alone = RELAYED && value.state & FLOW_STATE_ALONE != 0;
    let backend = get!(ENDPOINTS, &target.endpoint).map_or(u32::MAX, |found| found.flags);
    if backend == u32::MAX || (RELAYED && target.endpoint == gone) {
        entry.forget(key);
        return Target::none();
    }
    entry.comes_by(key, node);
    let holds = if alone {
        entry.relay(asked.flags, asked.now)
    } else {
        entry.advance(key, false, asked.flags, asked.now)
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
    /// Decides a new flow, and enters it.
    fn admit(ctx, key: &mut FlowKey, arrival: &mut Arrival, target: &mut Target)
    = try_admit as mesh_admit4, mesh_admit6
}

#[inline(always)]
fn try_admit<A: Family>(
    _: &TcContext,
    key: &FlowKey,
    arrival: &Arrival,
    target: &mut Target,
) -> u32 {
    let key = &global::copy(key);
    target.endpoint = 0;
    let id = if arrival.endpoint != 0 {
        arrival.endpoint
    } else {
        match pick::<A>(arrival.published.service, arrival.hash as u32, key) {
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

/// Late DNAT, and on to the task.
#[inline(always)]
fn deliver<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    target: &Target,
    endpoint: &Endpoint,
) -> Verdict {
    // A client on the ingress node has that node's address by now, and was filtered there.
    let is_outside = ip.tuple.src != ip.tuple.dst;
    translate::end(ctx, ip, End::Destination, A::of_endpoint(endpoint), target.port_be)?;
    translate::port(ctx, ip, End::Source, target.client_port_be)?;
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, target.endpoint), Mac::GATEWAY)?;
    if is_outside {
        interface::received(ctx, ip, endpoint, peer::CLIENT, 0)?;
    }
    to_peer(ctx, config, endpoint.ifindex)
}

/// Whether the routing mesh is on this network, as this kind of tunnel brings it.
#[inline(always)]
const fn is_ingress<const VIA: u8>(config: &Config, vni: u32) -> bool {
    let ingress = if VIA == SEALED { config.sealed_ingress_vni } else { config.ingress_vni };
    vni == ingress && vni != 0
}

/// From an ingress node to a backend here: a frame of kind `06`.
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
    // The ingress node. Another one sends where it gave the packet to another backend.
    let node = src.id();
    let first = if sender == 0 { dst.kind() == mac::MESH_FORWARD } else { node == sender };
    if src.kind() != mac::MESH_RETURN || (!first && get!(NODES, &node).is_none()) {
        return Err(Counter::DropTunnelOwner);
    }
    if !is_ingress::<VIA>(config, frame.vni) {
        return Err(Counter::DropTunnelVni);
    }
    let id = dst.id();
    let here = get!(ENDPOINTS, &id)
        .filter(|endpoint| endpoint.ifindex != 0 && endpoint.flags & EP_INGRESS != 0);
    if VIA == DIRECT && here.is_some_and(|endpoint| needs_device(endpoint, ip)) {
        return Ok(PASS);
    }
    if let Some(endpoint) = here.filter(|it| routed::is_of(config, it, ip.tuple.dst)) {
        if VIA == DIRECT && !strip::<A>(ctx, frame)? {
            return Ok(PASS);
        }
        count(Counter::FromTunnel);
        return routed::to_local(ctx, config, ip, id, endpoint);
    }
    let endpoint = match here {
        Some(endpoint)
            if endpoint.flags & EP_CLOSED == 0 || !first || keeps(config, ip, node, id) =>
        {
            endpoint
        }
        // Given to another one once, by the node that the ingress node chose.
        _ if !first => return Err(Counter::DropMesh),
        // By the VXLAN device, which clears the tunnel's marks: with them the kernel encapsulates
        // nothing again. These packets are few.
        _ if VIA == DIRECT => return Ok(PASS),
        here => match relay(ctx, config, ip, way, src, id) {
            Some(verdict) => return verdict,
            // Nobody else is there: it may serve yet.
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
    let (asked, key) = Asked::of(config, ip, node);
    let mut target = Target::none();
    if let Some(entry) = flows::find(key, asked.now) {
        target = Target::of(entry.value());
        if target.endpoint != id {
            // The ingress node chose anew: its word counts.
            entry.forget(key);
            target.endpoint = 0;
        } else {
            entry.comes_by(key, node);
            if !entry.advance(key, false, asked.flags, asked.now) {
                target.endpoint = 0;
            }
        }
    }
    if target.endpoint == 0 {
        let published = get!(PUBLISHED, &asked.port).ok_or(Counter::DropMesh)?;
        admit::<A>(ctx, key, &mut asked.arrival(published, node, id), &mut target);
        if target.endpoint == 0 {
            return Err(target.error);
        }
    }
    if VIA == DIRECT && !strip::<A>(ctx, frame)? {
        return Ok(PASS);
    }
    count(Counter::FromTunnel);
    deliver(ctx, config, ip, &target, endpoint)
}

/// Whether a closed backend goes on with a packet: one of a flow that it has, or an error, which is
/// about such a flow.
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

/// Gives a packet whose backend is gone, or takes no new flows, to another one: by this node's
/// table, and by its memory from then on, since the table may change while the flow lives. `None`:
/// there is no other.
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
    let (asked, key) = Asked::of(config, ip, ingress.id());
    let mut target = follow::<true>(&asked, key, ingress.id(), gone);
    if target.endpoint == 0 {
        // The packet may be for the routed address of a task that is gone, and then nobody has
        // checked where the port answers.
        let published = get!(PUBLISHED, &asked.port).filter(|it| {
            !A::IS_V6 || it.flags & (PUBLISHED_IPV6 | PUBLISHED_BOUND6) == PUBLISHED_IPV6
        })?;
        admit::<A>(ctx, key, &mut asked.arrival(published, ingress.id(), 0), &mut target);
    }
    let endpoint = get!(ENDPOINTS, &target.endpoint)?;
    count(Counter::MeshRebalanced);
    if endpoint.ifindex != 0 {
        return Some(deliver(ctx, config, ip, &target, endpoint));
    }
    Some(way.forward(config, target.endpoint, ingress.id(), endpoint, ip))
}

/// From a backend's node to this ingress node: a frame of kind `0a`. What is still to be segmented
/// comes through the VXLAN device (its receive path clears the tunnel's marks on the packet, as
/// forwarding needs); so do ICMP errors, which are few.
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
    // Who is not known may be newer than our records: they stand still while no manager is there.
    // A node of the cluster vouches for it, and it speaks of published ports alone.
    if let Some(source) = get!(ENDPOINTS, &src.id())
        && (source.flags & EP_INGRESS == 0 || (node != 0 && source.node != node))
    {
        return Err(Counter::DropTunnelOwner);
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
    check_source(ctx, config, ip.tuple.src, ip.tuple.protocol, ip.tuple.sport_be)?;
    // Of TCP only what changes the flow's state is worth a look-up.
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
    leave(ctx, config, ip)
}

/// A backend's node may send only from this node's published ports.
#[inline(always)]
fn check_source<A: Family>(
    ctx: &TcContext,
    config: &Config,
    src: A,
    protocol: u8,
    port_be: u16,
) -> Result<(), Counter> {
    published::port::<A>(protocol, port_be).ok_or(Counter::DropMesh)?;
    let is_own = src != A::NONE && src == host_lo::own(config) || local::answers(ctx, src);
    if is_own { Ok(()) } else { Err(Counter::DropMesh) }
}
