//! Encapsulation and decapsulation: the outer headers, and the choice of the outgoing link.

use aya_ebpf::{
    bindings::{
        __sk_buff, BPF_F_ADJ_ROOM_ENCAP_L2_ETH, BPF_F_ADJ_ROOM_ENCAP_L3_IPV4,
        BPF_F_ADJ_ROOM_ENCAP_L3_IPV6, BPF_F_ADJ_ROOM_ENCAP_L4_UDP, BPF_F_ADJ_ROOM_FIXED_GSO,
        bpf_adj_room_mode::BPF_ADJ_ROOM_MAC,
    },
    bpf_f_adj_room_encap_l2,
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{
    Addr, CONFIG_COPY_DSCP, CONFIG_ENCRYPTED_DEVICE, CONFIG_VIA_DEVICE, Config, Counter,
    ENCAP_LEN_V4, ENCAP_LEN_V6,
};
use mesh_ebpf_core::{
    checksum, ecn,
    family::{Address, V6},
    guard, mac,
    tunnel::{self, Encap},
    wire::{EthHeader, PROTOCOL_UDP, UdpHeader},
};

use crate::{
    device,
    esp::{OVERSIZED, shortcut},
    fib::{self, NextHop},
    frame::Frame,
    ip::Family,
    ipv6::{Header, add_to_sum},
    maps::{ENDPOINTS, NODES, SENT_TO, count, get},
    packet::{
        BY_FRAGMENTS, ENCRYPT, L3, L4, L4_V6, LOOPBACK, SPLIT, Verdict, header, ifindex, mark,
        segment, to_link, write,
    },
    way::Way,
};

/// The distance from the outer IP header to the inner IP header, over IPv4.
pub const ENCAP: usize = ENCAP_LEN_V4 as usize;
/// The distance from the outer IP header to the inner IP header, over IPv6.
pub const ENCAP_V6: usize = ENCAP_LEN_V6 as usize;

/// The largest frame that fits in one outer IP packet. It leaves room for ESP's headers, and for
/// the extra header needed to pass through a relay node.
const FRAME_MAX: u32 = 65_535 - 160;
/// The `bpf_skb_adjust_room` flags for a UDP tunnel that carries Ethernet. Callers add the flag for
/// the outer IP version.
const UDP_TUNNEL: u64 = BPF_F_ADJ_ROOM_ENCAP_L4_UDP as u64
    | BPF_F_ADJ_ROOM_ENCAP_L2_ETH as u64
    | BPF_F_ADJ_ROOM_FIXED_GSO as u64
    | bpf_f_adj_room_encap_l2(EthHeader::LEN as u64);
/// `BPF_F_ADJ_ROOM_DECAP_L3_IPV4` and `_IPV6`, which Linux 6.3 added.
const INNER_V4: u64 = 1 << 7;
const INNER_V6: u64 = 1 << 8;

/// Whether the packet, or each of its segments, fits an MTU.
#[inline(always)]
pub fn fits(ctx: &TcContext, headers: u16, mtu: u32) -> bool {
    let segment = segment(ctx);
    guard::fits(ctx.len().saturating_sub(L3 as u32), segment, headers.into(), mtu)
        || segment == BY_FRAGMENTS
}

/// Tells the daemon that the destination node is in use, so that it probes the node closely.
#[inline(always)]
fn note_use(way: &Way) {
    let Some(entry) = SENT_TO.get_ptr_mut(u32::from(way.mark / 8)) else { return };
    // SAFETY: the byte is within the entry. Reading it first lets the CPUs share its cache line.
    unsafe {
        let byte = entry.cast::<u8>().add(usize::from(way.mark % 8));
        if byte.read_volatile() == 0 {
            byte.write_volatile(1);
        }
    }
}

/// Sends the packet through the tunnel to another node.
#[inline(always)]
pub fn encapsulate(ctx: &TcContext, config: &Config, way: &Way) -> Verdict {
    note_use(way);
    if way.encrypted != 0 && config.sealed_ifindex == 0 {
        return Err(Counter::DropNoSeal);
    }
    let oversized = !fits(ctx, way.headers, way.mtu);
    if oversized {
        if !fits(ctx, way.headers, FRAME_MAX) {
            return Err(Counter::DropTooBig);
        }
        count(Counter::TunnelFragmented);
    }
    if way.encrypted != 0 {
        return seal(ctx, config, way, oversized);
    }
    if guard::is_over_v6(config) {
        return encapsulate_v6(ctx, config, way, oversized);
    }
    let local = u32::narrow(config.vtep);
    if way.vtep == local {
        // The endpoint is on this node, but its veth does not exist yet or has been removed.
        return Err(Counter::DropNoEndpoint);
    }
    if way.vtep == 0 {
        return Err(Counter::DropNoNode);
    }
    if way.vni == 0 {
        // VNI 0 means that this is a routing mesh frame, and that no unencrypted ingress network
        // exists to carry it.
        return Err(Counter::DropClear);
    }
    if oversized && must_split_v4(config, way) {
        return Ok(SPLIT);
    }

    let inner_len = (ctx.len() as u16).wrapping_sub(L3 as u16);
    let flags = BPF_F_ADJ_ROOM_ENCAP_L3_IPV4 as u64 | UDP_TUNNEL;
    if oversized
        || way.next_hop == 0
        || would_stray(ctx, config, way.vtep)
        || !make_room(ctx, config, way, ENCAP, flags)
    {
        return to_device_v4(ctx, config, way, oversized);
    }

    write_v4(ctx, config, way, inner_len)?;
    to_neighbour(ctx, config, way.next_hop)
}

/// Whether the kernel's fragments would be too large for the path, and the programs may send their
/// own on the uplink.
#[inline(always)]
fn must_split_v4(config: &Config, way: &Way) -> bool {
    way.mtu < config.uplink_mtu.saturating_sub(ENCAP_LEN_V4)
        && way.next_hop != 0
        && may_encapsulate(config, way)
}

/// Sends the frame to the VXLAN device of an IPv4 underlay, which adds the outer headers.
#[inline(always)]
pub fn to_device_v4(ctx: &TcContext, config: &Config, way: &Way, oversized: bool) -> Verdict {
    write(ctx, 0, way.ethernet())?;

    let local = u32::narrow(config.vtep);
    if device::set_tunnel_key(ctx, way.vni, way.vtep, local, device::flags(oversized)) == 0 {
        return Err(Counter::DropHelper);
    }
    to_link(config.vxlan_ifindex)
}

/// Writes the outer IPv4, UDP and VXLAN headers, and the inner Ethernet header.
#[inline(always)]
pub fn write_v4(
    ctx: &TcContext,
    config: &Config,
    way: &Way,
    inner_len: u16,
) -> Result<(), Counter> {
    let (outer, udp, vxlan) = tunnel::outer(&Encap {
        src: u32::narrow(config.vtep),
        dst: way.vtep,
        vni: way.vni,
        port_be: config.vxlan_port_be,
        hash: way.hash,
        inner_len,
        tos: outer_tos(config, way),
    });
    write(ctx, ENCAP, way.ethernet())?;
    write(ctx, L3, outer)?;
    write(ctx, L4, udp)?;
    write(ctx, L4 + UdpHeader::LEN, vxlan)
}

#[inline(always)]
fn outer_tos(config: &Config, way: &Way) -> u8 {
    ecn::outer(way.tos, true, config.flags & CONFIG_COPY_DSCP != 0)
}

/// Whether this is the host's own packet, and may have to wait for the next hop's MAC. It still has
/// its route to `lo`, by which Linux 6.1 and 6.12 would send it after the wait (`__neigh_update`).
/// The VXLAN device gives it a new route.
#[inline(always)]
fn would_stray<A: Family>(ctx: &TcContext, config: &Config, vtep: A) -> bool {
    ifindex(ctx) == LOOPBACK && is_resolved(ctx.skb.skb, config, vtep) == 0
}

/// Returns 1 if the route to `vtep` leads to a known neighbour on the uplink.
#[inline(never)]
fn is_resolved<A: Family>(skb: *mut __sk_buff, config: &Config, vtep: A) -> u32 {
    let route = fib::lookup(skb, config.uplink_ifindex, A::narrow(config.vtep), vtep, 0);
    u32::from(route.macs_on_uplink(config).is_some())
}

/// Makes room for `len` bytes of outer headers. Returns `false` if the VXLAN device must add them.
/// The kernel refuses a packet that has its encapsulation flags already, as a
/// [forwarded](crate::forwarders) one may.
#[inline(always)]
fn make_room(ctx: &TcContext, config: &Config, way: &Way, len: usize, flags: u64) -> bool {
    may_encapsulate(config, way) && ctx.adjust_room(len as i32, BPF_ADJ_ROOM_MAC, flags).is_ok()
}

/// Whether neither the operator nor the packet's protocol asks for the VXLAN device.
#[inline(always)]
fn may_encapsulate(config: &Config, way: &Way) -> bool {
    config.flags & CONFIG_VIA_DEVICE == 0 && way.by_device == 0
}

/// Sends an encapsulated packet by the uplink.
#[inline(always)]
fn to_neighbour<A: Family>(ctx: &TcContext, config: &Config, next_hop: A) -> Verdict {
    // The mark lets `to_uplink` skip its look-ups.
    mark(ctx);
    NextHop::new(next_hop).send(config.uplink_ifindex)
}

/// Looks up the destination node's VTEP and the next hop towards it, on an IPv6 underlay. Do not
/// use this for an endpoint of an encrypted network, whose map entry has neither address.
#[inline(always)]
pub fn receiver_v6(config: &Config, way: &Way) -> Result<(&'static Addr, V6, V6), Counter> {
    let (field, vtep, next_hop) = if way.dst.kind() == mac::MESH_RETURN {
        let node = get!(NODES, &way.dst.id()).ok_or(Counter::DropNoNode)?;
        (&node.vtep, V6::narrow(node.vtep), V6::narrow(node.next_hop))
    } else {
        let endpoint = get!(ENDPOINTS, &way.dst.id()).ok_or(Counter::DropNoEndpoint)?;
        (&endpoint.vtep, V6::narrow(endpoint.vtep), V6::narrow(endpoint.next_hop))
    };
    if vtep == V6::narrow(config.vtep) {
        return Err(Counter::DropNoEndpoint);
    }
    if vtep.is_reserved() {
        return Err(Counter::DropNoNode);
    }
    if way.vni == 0 { Err(Counter::DropClear) } else { Ok((field, vtep, next_hop)) }
}

#[inline(always)]
fn encapsulate_v6(ctx: &TcContext, config: &Config, way: &Way, oversized: bool) -> Verdict {
    if oversized {
        return Ok(SPLIT);
    }
    let (field, vtep, next_hop) = receiver_v6(config, way)?;
    let flags = BPF_F_ADJ_ROOM_ENCAP_L3_IPV6 as u64 | UDP_TUNNEL;
    if next_hop == V6::NONE
        || would_stray(ctx, config, vtep)
        || !make_room(ctx, config, way, ENCAP_V6, flags)
    {
        write(ctx, 0, way.ethernet())?;
        device::send_to(ctx, config, way.vni, field, false)?;
        return to_link(config.vxlan_ifindex);
    }
    write_v6(ctx, config, way, vtep, L4_V6)?;
    to_neighbour(ctx, config, next_hop)
}

/// Writes the outer IPv6 header. Then writes the UDP, VXLAN and inner Ethernet headers at offset
/// `at`.
#[inline(always)]
pub fn write_v6(
    ctx: &TcContext,
    config: &Config,
    way: &Way,
    vtep: V6,
    at: usize,
) -> Result<(), Counter> {
    const INNER: usize = ENCAP_V6 - V6::HEADER;
    let udp = tunnel::udp(
        way.hash,
        config.vxlan_port_be,
        ctx.len().wrapping_sub((at + INNER) as u32) as u16,
    );
    write(ctx, at + INNER - L3, way.ethernet())?;
    write(ctx, at + UdpHeader::LEN, tunnel::vxlan(way.vni))?;
    write(ctx, at, udp)?;
    let class_and_label_be = tunnel::class_and_label_be(way.hash, outer_tos(config, way));
    let ip = Header::new(V6::narrow(config.vtep), vtep, PROTOCOL_UDP, u16::from_be(udp.len_be));
    write(ctx, L3, Header { class_and_label_be, ..ip })
}

/// Sends the packet to another node through the encrypted link.
#[inline(always)]
fn seal(ctx: &TcContext, config: &Config, way: &Way, oversized: bool) -> Verdict {
    if way.encrypted == config.node {
        // The endpoint is on this node, but its veth does not exist yet or has been removed.
        return Err(Counter::DropNoEndpoint);
    }
    write(ctx, 0, way.ethernet())?;
    // Set the packet's hash, because not every sender does. The encrypted link needs it: a TAP
    // picks its queue by the hash, and a VXLAN device picks its outer source port.
    // SAFETY: the context is this program's own.
    unsafe { bpf::bpf_set_hash(ctx.skb.skb, way.hash) };
    let mut code = to_link(config.sealed_ifindex)?;
    if config.flags & CONFIG_ENCRYPTED_DEVICE != 0 {
        to_node(ctx, config, way.vni, way.encrypted, oversized)?;
    } else if oversized {
        // SAFETY: the context is valid for the program's run.
        unsafe { (*ctx.skb.skb).tc_index = OVERSIZED };
    } else if shortcut::is_open() && segment(ctx) == 0 {
        code = ENCRYPT;
    }
    count(Counter::ToSealed);
    Ok(code)
}

/// Sets the packet's tunnel key, so that the VXLAN device for encrypted traffic sends it to `node`.
#[inline(always)]
pub fn to_node(
    ctx: &TcContext,
    config: &Config,
    vni: u32,
    node: u64,
    oversized: bool,
) -> Result<(), Counter> {
    let node = get!(NODES, &node).ok_or(Counter::DropNoNode)?;
    device::send_to(ctx, config, vni, &node.vtep, oversized)
}

/// Removes the outer headers, and copies their congestion mark to the inner header.
///
/// Returns `false`, with the packet unchanged, if it must go through the VXLAN device instead. That
/// happens if the inner and outer IP versions differ and the kernel is too old to handle that. It
/// also happens for an SCTP GSO packet, which no kernel lets a BPF program shrink.
#[inline(always)]
pub fn strip<A: Family>(ctx: &TcContext, frame: &Frame) -> Result<bool, Counter> {
    let over_v6 = frame.is_over_v6();
    let len = if over_v6 { ENCAP_V6 } else { ENCAP } as i32;
    let family = match (over_v6, A::IS_V6) {
        (true, false) => INNER_V4,
        (false, true) => INNER_V6,
        _ => 0,
    };
    if ctx.adjust_room(-len, BPF_ADJ_ROOM_MAC, BPF_F_ADJ_ROOM_FIXED_GSO as u64 | family).is_err() {
        let is_for_device = family != 0 || segment(ctx) == BY_FRAGMENTS;
        return if is_for_device { Ok(false) } else { Err(Counter::DropHelper) };
    }
    write(ctx, 0, frame.eth)?;
    if ecn::is_congested(frame.tos) && mark_congestion(ctx.skb.skb) == 0 {
        return Err(Counter::DropCongested);
    }
    Ok(true)
}

/// Gives the frame the congestion mark. Returns 0 if it must be dropped instead.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn mark_congestion(skb: *mut __sk_buff) -> u32 {
    let ctx = &TcContext::new(skb);
    // SAFETY: `header` checks the packet's bounds.
    let Some(head) = header::<ecn::Head>(ctx, 0).map(|head| unsafe { &mut *head }) else {
        return 0;
    };
    let before = u16::from_ne_bytes([head[L3], head[L3 + 1]]);
    if !ecn::mark(head) {
        return 0;
    }
    // The sum of an IPv4 header stays the same, because its checksum changes too.
    if head[L3] >> 4 == 6 {
        let after = u16::from_ne_bytes([head[L3], head[L3 + 1]]);
        add_to_sum(ctx, checksum::difference(u32::from(before), u32::from(after)));
    }
    1
}
