//! Counts connections by client, server and port.
//!
//! Most packets belong to a recently seen connection, and cost only one look-up in a cache. Only a
//! packet with something new to count, such as a connection's start or refusal, updates the
//! counters in [`table`].

mod table;

use aya_ebpf::{
    bindings::BPF_F_MMAPABLE,
    macros::map,
    maps::{Array, PerCpuArray},
    programs::TcContext,
};
use mesh_ebpf_abi::{
    ADDR_VIP, AddrKey,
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
    maps::{ADDRESSES, SERVICES, get},
    packet::{L3, settle, zero},
    peer::{self, NO_LINK},
    published, quote,
    scratch::{self, Slots},
};

/// A set-associative cache of recently seen connections. `BPF_F_MMAPABLE` aligns the array to a
/// page, so that no set straddles two cache lines.
#[map]
static TRAFFIC_RECENT: Array<Set> = Array::with_max_entries(RECENT_SETS, BPF_F_MMAPABLE);
#[map]
static TRAFFIC_SCRATCH: PerCpuArray<Slots<Sighting>> = PerCpuArray::with_max_entries(1, 0);

/// Describes a packet for which the connection counts must be updated.
#[repr(C)]
struct Sighting {
    /// The identity of the workload at whose interface the packet was seen.
    own: u64,
    /// Identifies the connection's other end. For a task ([`peer::TASK`]), this is its identity.
    /// For a VIP without backends ([`peer::EMPTY_VIP`]), it is the VNI of the VIP's network.
    other: u64,
    link: u32,
    /// A constant of [`peer`].
    peer: u32,
    /// The bits of [`report`].
    report: u32,
    /// The directions (inbound, outbound) in which this interface counts connections.
    counted: u32,
    /// The connection's addresses and ports. The source is always the workload at whose interface
    /// the packet was seen, whatever the packet's direction. IPv4 addresses are in their
    /// IPv4-mapped form.
    tuple: Tuple<V6>,
    update: table::Update,
}

global! {
    /// Counts the connection that a packet belongs to. The argument `place` comes from
    /// [`place`](crate::peer::place). It combines the interface's index, the packet's
    /// direction and the kind of peer at the connection's other end.
    pub fn observe(ctx, ip: &mut Ip<A>; place: u64, own: u64, other: u64)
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
    // The cache of recent connections ensures that each is counted once. Give a refused or
    // forbidden attempt a different cache key, because a retry of the same connection may pass and
    // must then be counted too.
    let slot = link | bits & (peer::IS_REFUSED | peer::VIOLATION);
    let fingerprint = traffic::fingerprint(&ip.observed, slot);
    let violation = (bits & peer::VIOLATION) >> peer::VIOLATION_SHIFT;
    let (mut packet, mut counted) = (packet, peer::counted(bits));
    if violation != 0 {
        // Count each connection that violates the network policy once, by treating all its packets
        // as SYNs. A SYN is always entered in the cache of recent connections, which then
        // recognises later SYNs as repeats.
        counted = if bits & peer::IS_PUBLISHED != 0 { OUTBOUND } else { violation & DIRECTIONS };
        packet = bits & EXTERNAL | counted | TCP | OPENS;
    }
    if table::is_probe(ip.tos) {
        packet |= traffic::packet::PROBE;
    }
    let report = traffic_track(fingerprint, packet);
    if report & counted == 0 {
        return 0;
    }
    let Some(mut sighting) = scratch::claim(&TRAFFIC_SCRATCH) else { return 0 };
    (sighting.own, sighting.other, sighting.link) = (own, other, link);
    (sighting.peer, sighting.report) = (bits & !(DIRECTIONS | peer::VIOLATION), report);
    (sighting.counted, sighting.update.event.key.violation) = (counted, violation as u8);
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

/// Fills in [`Ip::observed`] and returns the packet's `traffic::packet` flags, or `None` if it
/// belongs to no connection.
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
        // The client's SYN reached the task through the host's stack, where our BPF programs may
        // not have seen it. So count the connection when the task sends its SYN-ACK, by treating
        // that packet as an inbound SYN.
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

/// Calls [`traffic::track`] on the connection's cache set. IPv4 and IPv6 share this
/// [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn traffic_track(fingerprint: u64, packet: u32) -> u32 {
    let now = flows::now();
    let Some(set) = TRAFFIC_RECENT.get_ptr_mut(traffic::set_of(fingerprint, packet)) else {
        return 0;
    };
    // SAFETY: the cache set lives as long as its BPF map. Other CPUs write its slots whole, and any
    // value is valid, so a race can only miscount a connection.
    traffic::track(unsafe { &mut *set }, fingerprint, packet, now)
}

/// Fills in `sighting.update`, assuming that the connection was opened in `direction`. Returns 0 if
/// there is nothing to count for that direction.
#[inline(never)]
fn describe(sighting: &mut Sighting, direction: u32) -> u32 {
    if sighting.report & sighting.counted & direction == 0 {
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
    event.key.outbound = u8::from(direction == OUTBOUND);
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
        let published = published::owner(tuple.protocol, tuple.dport_be, tuple.dst)?;
        event.key.port_be = published.target_be;
        published.service
    } else if *peer == peer::EMPTY_VIP {
        let found = get!(ADDRESSES, &AddrKey { vni: *other as u32, addr: tuple.dst.wide() });
        found.filter(|found| found.kind == ADDR_VIP)?.service
    } else {
        event.key.workload = *own;
        match *peer {
            peer::TASK if event.key.outbound != 0 => {
                (event.key.workload, event.key.outbound) = (*other, 0);
                set_peer(event, PEER_WORKLOAD, [*own, zero()]);
            }
            peer::TASK => set_peer(event, PEER_WORKLOAD, [*other, zero()]),
            peer::HOST if local::is_own(tuple.dst) => set_peer(event, PEER_NODE, [zero(), zero()]),
            _ => set_peer(event, PEER_ADDRESS, words(tuple.dst)),
        }
        return Some(());
    };
    let service = get!(SERVICES, &index)?;
    (event.key.workload, event.key.outbound) = (service.identity, 0);
    if service.maglev_len == 0 && event.key.violation == 0 {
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
