//! Counts connections by their peers and port.
//!
//! The programs call [`sent`] before they translate a task's packet, and [`received`] after they
//! have translated a packet for a task. So both directions of a connection show the same addresses
//! and ports. Most packets cost one look-up in an array. Only the others reach [`table`].

mod table;

use aya_ebpf::{
    bindings::BPF_F_MMAPABLE,
    macros::map,
    maps::{Array, PerCpuArray},
    programs::TcContext,
};
use mesh_ebpf_abi::{
    ADDR_VIP, AddrKey, Endpoint, Port, PublishedKey,
    traffic::{Event, PEER_ADDRESS, PEER_NODE, PEER_WORKLOAD, RECENT_SETS, Words},
};
use mesh_ebpf_core::{
    family::{Address, V6},
    hash::Tuple,
    icmp, icmp6,
    traffic::{
        self, Set,
        packet::{DIRECTIONS, EXTERNAL, INBOUND, OPENS, OUTBOUND, REFUSES, TCP},
        report,
    },
    wire::{PROTOCOL_TCP, TCP_ACK, TCP_SYN},
};

use crate::{
    flows,
    global::global,
    ip::{Family, Ip, shape},
    local,
    maps::{ADDRESSES, PUBLISHED, SERVICES, get},
    packet::{L3, ifindex, settle, zero},
    quote,
    scratch::{self, Slots},
};

/// The flag aligns the array to a page, so that no set straddles two cache lines.
#[map]
static TRAFFIC_RECENT: Array<Set> = Array::with_max_entries(RECENT_SETS, BPF_F_MMAPABLE);
#[map]
static TRAFFIC_SCRATCH: PerCpuArray<Slots<Sighting>> = PerCpuArray::with_max_entries(1, 0);

/// What the other end of a task's connection is. Each constant also says in which directions this
/// end counts connections, so that the two ends never both do.
pub mod peer {
    use super::{DIRECTIONS, EXTERNAL, INBOUND, OUTBOUND};

    const COUNTED_SHIFT: u32 = 8;
    const COUNTS_IN: u32 = INBOUND << COUNTED_SHIFT;
    const COUNTS_OUT: u32 = OUTBOUND << COUNTED_SHIFT;
    const COUNTS_BOTH: u32 = DIRECTIONS << COUNTED_SHIFT;
    /// The task's packets are known to be replies.
    pub(super) const IS_CLIENT: u32 = 1 << 10;
    /// The peer's packets reach the task through the host's stack, and pass no program.
    pub(super) const IS_UNSEEN: u32 = 1 << 11;
    /// The destination port is published, and names the server.
    pub(super) const IS_PUBLISHED: u32 = 1 << 12;
    /// The programs refuse the connection. No link's index has this bit.
    pub(super) const IS_REFUSED: u32 = 1 << 31;

    /// An endpoint of an overlay network.
    pub const TASK: u32 = COUNTS_IN;
    /// A client of a published port.
    pub const CLIENT: u32 = EXTERNAL | COUNTS_IN | IS_CLIENT;
    /// A peer of a routed address.
    pub const ROUTED: u32 = EXTERNAL | COUNTS_BOTH;
    /// The host, or an address to which the host masquerades.
    pub const HOST: u32 = EXTERNAL | COUNTS_BOTH | IS_UNSEEN;
    /// A published port of this node. The backend sees only the node's address, so the client's end
    /// counts.
    pub const OWN_PORT: u32 = EXTERNAL | COUNTS_OUT | IS_PUBLISHED;
    /// An address to which the task has no route.
    pub const NO_ROUTE: u32 = EXTERNAL | COUNTS_OUT | IS_REFUSED;
    /// A VIP without a backend.
    pub(super) const EMPTY_VIP: u32 = COUNTS_OUT | IS_REFUSED;
    /// A published port without a backend. The client is outside.
    pub(super) const EMPTY_PORT: u32 = OWN_PORT | IS_REFUSED;

    /// The directions in which connections with this peer are counted here.
    #[inline(always)]
    pub(super) const fn counted(peer: u32) -> u32 {
        (peer >> COUNTED_SHIFT) & DIRECTIONS
    }
}

/// Observes a packet that a task sends. `identity` is that of a [`peer::TASK`], and otherwise 0.
#[inline(always)]
pub fn sent<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, port: &Port, peer: u32, identity: u64) {
    observe(ctx, ip, place(ifindex(ctx), OUTBOUND | peer), port.identity, identity);
}

/// Observes a packet that a local endpoint is about to receive.
#[inline(always)]
pub fn received<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    endpoint: &Endpoint,
    peer: u32,
    identity: u64,
) {
    observe(ctx, ip, place(endpoint.ifindex, INBOUND | peer), endpoint.identity, identity);
}

/// Observes a packet that the host sends to one of its own published ports.
#[inline(always)]
pub fn sent_by_host<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    observe(ctx, ip, place(NO_LINK, OUTBOUND | peer::OWN_PORT), 0, 0);
}

/// Observes the reply to such a packet.
#[inline(always)]
pub fn received_by_host<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    observe(ctx, ip, place(NO_LINK, INBOUND | peer::OWN_PORT), 0, 0);
}

/// Observes a task's packet for which a VIP has no backend.
#[inline(always)]
pub fn refused_at_vip<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, port: &Port) {
    sent(ctx, ip, port, peer::EMPTY_VIP, port.vni.into());
}

/// Observes an outside client's packet for which a published port has no backend.
#[inline(always)]
pub fn refused_at_port<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) {
    observe(ctx, ip, place(NO_LINK, OUTBOUND | peer::EMPTY_PORT), 0, 0);
}

/// The link of an end that is no task.
const NO_LINK: u32 = 0;

/// Packs a link, a direction and a [`peer`], because a BPF function has only five arguments.
#[inline(always)]
fn place(link: u32, bits: u32) -> u64 {
    u64::from(link) << 32 | u64::from(bits)
}

/// A packet that has something to count.
#[repr(C)]
struct Sighting {
    /// The identity of the observed end.
    own: u64,
    /// The identity of a [`peer::TASK`], or the VNI of a [`peer::EMPTY_VIP`].
    other: u64,
    link: u32,
    /// A constant of [`peer`].
    peer: u32,
    /// The bits of [`report`].
    report: u32,
    /// Its source is the observed end. IPv4 addresses are mapped.
    tuple: Tuple<V6>,
    update: table::Update,
}

global! {
    fn observe(ctx, ip: &mut Ip<A>; place: u64, own: u64, other: u64)
    = try_observe as traffic_observe4, traffic_observe6
}

#[inline(always)]
fn try_observe<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    place: u64,
    own: u64,
    other: u64,
) -> u32 {
    let Some(packet) = classify(ctx, ip, place as u32) else { return 0 };
    settle(ip);
    let (link, bits) = ((place >> 32) as u32, place as u32);
    // A refused attempt has a slot of its own, because its next packet may find a backend.
    let fingerprint = traffic::fingerprint(&ip.observed, link | bits & peer::IS_REFUSED);
    let report = traffic_track(fingerprint, packet);
    if report & peer::counted(bits) == 0 {
        return 0;
    }
    let Some(mut sighting) = scratch::claim(&TRAFFIC_SCRATCH) else { return 0 };
    (sighting.own, sighting.other, sighting.link) = (own, other, link);
    (sighting.peer, sighting.report) = (bits & !DIRECTIONS, report);
    let Tuple { src, dst, sport_be, dport_be, protocol } = ip.observed;
    let (src, dst) = (V6::narrow(src.wide()), V6::narrow(dst.wide()));
    sighting.tuple = Tuple { src, dst, sport_be, dport_be, protocol };
    if describe(&mut sighting, INBOUND) != 0 {
        table::apply(&mut sighting.update);
    }
    if describe(&mut sighting, OUTBOUND) != 0 {
        table::apply(&mut sighting.update);
    }
    1
}

/// Fills in [`Ip::observed`] and returns the packet's bits, if it belongs to a connection.
#[inline(always)]
fn classify<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, bits: u32) -> Option<u32> {
    const SYN_ACK: u8 = TCP_SYN | TCP_ACK;
    let mut packet = bits & (DIRECTIONS | EXTERNAL);
    let tuple = if ip.has_ports() {
        packet |= traffic::classify(ip.tuple.protocol, ip.tcp_flags);
        ip.tuple
    } else if is_port_unreachable(ip) {
        let quoted = quote::read::<A>(ctx, L3)?;
        packet |= REFUSES | if quoted.protocol == PROTOCOL_TCP { TCP } else { 0 };
        icmp::reversed(&quoted)
    } else {
        return None;
    };
    if bits & INBOUND != 0 {
        ip.observed = icmp::reversed(&tuple);
        return Some(packet);
    }
    ip.observed = Tuple { ..tuple };
    if bits & peer::IS_CLIENT != 0 {
        packet &= !OPENS;
    } else if bits & peer::IS_UNSEEN != 0 && ip.tcp_flags & SYN_ACK == SYN_ACK {
        // The task's SYN-ACK stands for the SYN that no program saw.
        packet = (packet ^ DIRECTIONS) | OPENS;
    }
    Some(packet)
}

#[inline(always)]
fn is_port_unreachable<A: Family>(ip: &Ip<A>) -> bool {
    let expected = match A::IS_V6 {
        true => [icmp6::UNREACHABLE, icmp6::PORT_UNREACHABLE],
        false => [icmp::UNREACHABLE, icmp::PORT_UNREACHABLE],
    };
    ip.is(shape::TRANSPORT) && ip.is_error() && ip.icmp == expected
}

/// A [global](crate::global) function for both families: see [`traffic::track`].
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn traffic_track(fingerprint: u64, packet: u32) -> u32 {
    let now = flows::now();
    let Some(set) = TRAFFIC_RECENT.get_ptr_mut(traffic::set_of(fingerprint, packet)) else {
        return 0;
    };
    // SAFETY: the set lives as long as the map. Other CPUs write whole slots, and any value is
    // valid, so a race can only miscount a connection.
    traffic::track(unsafe { &mut *set }, fingerprint, packet, now)
}

/// Prepares the update for a connection that was opened in this direction. Returns 0 if there is
/// none to make.
#[inline(never)]
fn describe(sighting: &mut Sighting, direction: u32) -> u32 {
    if sighting.report & peer::counted(sighting.peer) & direction == 0 {
        return 0;
    }
    let Sighting { tuple, update, report, .. } = sighting;
    update.is_guess = u32::from(*report & DIRECTIONS == DIRECTIONS);
    let event = &mut update.event;
    event.at_ns = flows::now();
    event.opened = u16::from(*report & report::OPENED != 0);
    event.refused = u16::from(*report & report::REFUSED != 0);
    let first = if direction == OUTBOUND { *tuple } else { icmp::reversed(tuple) };
    (event.client, event.client_port_be) = (words(first.src), first.sport_be);
    (event.server, event.server_port_be) = (words(first.dst), first.dport_be);
    (event.key.protocol, event.key.port_be) = (first.protocol.into(), first.dport_be);
    event.key.outbound = u16::from(direction == OUTBOUND);
    settle(sighting);
    u32::from(name_ends(sighting).is_some())
}

/// Fills in the workload and the peer of the key.
#[inline(always)]
fn name_ends(sighting: &mut Sighting) -> Option<()> {
    let Sighting { own, other, link, peer, tuple, update, .. } = sighting;
    let event = &mut update.event;
    if *peer & peer::IS_REFUSED != 0 {
        event.refused = event.opened;
    }
    let index = if *peer & peer::IS_PUBLISHED != 0 {
        let port = PublishedKey { port_be: tuple.dport_be, protocol: tuple.protocol, pad: 0 };
        let published = get!(PUBLISHED, &port)?;
        event.key.port_be = published.target_be;
        published.service
    } else if *peer == peer::EMPTY_VIP {
        let found = get!(ADDRESSES, &AddrKey { vni: *other as u32, addr: tuple.dst.wide() });
        found.filter(|found| found.kind == ADDR_VIP)?.service
    } else {
        event.key.workload = *own;
        match *peer {
            peer::TASK => set_peer(event, PEER_WORKLOAD, [*other, zero()]),
            peer::HOST if local::is_own(tuple.dst) => set_peer(event, PEER_NODE, [zero(), zero()]),
            _ => set_peer(event, PEER_ADDRESS, words(tuple.dst)),
        }
        return Some(());
    };
    let service = get!(SERVICES, &index)?;
    (event.key.workload, event.key.outbound) = (service.identity, 0);
    if service.maglev_len == 0 {
        event.refused |= event.opened;
    }
    match *peer {
        peer::EMPTY_PORT => set_peer(event, PEER_ADDRESS, words(tuple.src)),
        _ if *link == NO_LINK => set_peer(event, PEER_NODE, [zero(), zero()]),
        _ => set_peer(event, PEER_WORKLOAD, [*own, zero()]),
    }
    Some(())
}

#[inline(always)]
fn set_peer(event: &mut Event, kind: u16, peer: Words) {
    (event.key.peer_kind, event.key.peer) = (kind, peer);
}

#[inline(always)]
fn words(address: V6) -> Words {
    [address.prefix_be, address.interface_be]
}
