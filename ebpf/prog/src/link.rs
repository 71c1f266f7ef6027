//! The programs of the host's links: `from_uplink` and `to_uplink` where packets have an Ethernet
//! header, `from_bare` and `to_bare` where they have none (WireGuard, PPP, TUN).
//!
//! Both pairs are the same code. `AT` is the offset of the IP header: [`L3`] or [`L3_DEVICE`].

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    CONFIG_ENCRYPTED_DEVICE, CONFIG_UPLINK_CLOSED, CONFIG_VIA_DEVICE, Config, Counter,
    ENCRYPTED_VXLAN_PORT, FLOW_MESH,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    guard,
    mac::Mac,
    probe, tunnel,
    wire::{EthHeader, PROTOCOL_AH, PROTOCOL_UDP, UdpHeader, VxlanHeader, is_extension},
};

use crate::{
    egress::source_check,
    errors, esp, flows,
    fragments::{
        self,
        datagram::{Origin, role},
    },
    frame::Frame,
    host,
    ip::{Family, Head, shape},
    ipv6, local,
    maps::{VTEPS, config, get},
    mesh,
    packet::{
        L3, L3_DEVICE, PASS, Verdict, add_ethernet, carries, ifindex, is_ipv6, is_marked,
        is_to_host, pull, pull_for_head, read, skb, vlan, zero,
    },
    published, resets, routed,
    work::Work,
};

/// A result of [`sort`]: the packet is not tunnelled, so [`from_client`] handles it next.
pub const CLIENT: i32 = 0x110;
/// A result of [`sort`]: the packet is unencrypted VXLAN, and the [`Frame`] has been filled in.
pub const UNDERLAY: i32 = 0x111;

/// Whether the packet is of this family.
#[inline(always)]
fn is_of<A: Family, const AT: usize>(ctx: &TcContext) -> bool {
    if AT == L3_DEVICE {
        // SAFETY: the context is valid for the program's run.
        return unsafe { (*skb(ctx)).protocol } == u32::from(A::ETHERTYPE.to_be());
    }
    read::<EthHeader>(ctx, 0).is_some_and(|eth| carries::<A>(&eth))
}

/// The first step at the ingress of a host interface. It answers other nodes' data path probes, and
/// separates VXLAN packets from all others.
#[inline(always)]
pub fn sort<const AT: usize>(ctx: &TcContext, frame: &mut Frame) -> Verdict {
    // Ignore frames that are not addressed to this host's MAC. Also ignore VLAN-tagged frames,
    // which belong to the VLAN's own interface. VLAN id 0 counts as untagged, because it carries
    // only a priority (IEEE 802.1Q).
    if !is_to_host(ctx) || vlan(ctx).is_some_and(|id| id != 0) {
        return Ok(PASS);
    }
    if is_ipv6(ctx) { sort_as::<V6, AT>(ctx, frame) } else { sort_as::<u32, AT>(ctx, frame) }
}

/// `A` is the family of the outer header.
#[inline(always)]
fn sort_as<A: Family, const AT: usize>(ctx: &TcContext, frame: &mut Frame) -> Verdict {
    let config = config()?;
    pull_for_head::<A>(ctx, AT);
    let head = A::head(ctx, AT).filter(|_| is_of::<A, AT>(ctx));
    let Some(Head { tuple, shape }) = head else { return Ok(PASS) };
    // The offsets below assume that UDP directly follows the IP header. For IPv6, `shape` does not
    // guarantee that: an atomic fragment counts as unfragmented, but has a fragment header in
    // between.
    let is_plain =
        !A::IS_V6 || ipv6::ip_header(ctx, AT).is_some_and(|ip| ip.next_header == PROTOCOL_UDP);
    let is_tunnel = tuple.protocol == PROTOCOL_UDP
        && tuple.dport_be == config.vxlan_port_be
        && shape == shape::TRANSPORT
        && is_plain
        && guard::is_vtep_any(config, tuple.dst);
    if !is_tunnel {
        return Ok(CLIENT);
    }
    let vxlan_at = AT + A::HEADER + UdpHeader::LEN;
    let inner_at = vxlan_at + VxlanHeader::LEN;
    pull(ctx, inner_at + L3 + u32::PARSED);
    frame.eth = read(ctx, inner_at).ok_or(Counter::DropMalformed)?;
    if frame.eth.ethertype_be == probe::ETHERTYPE.to_be() {
        return if A::IS_V6 {
            crate::probe::reflect_v6::<AT>(ctx, config)
        } else {
            crate::probe::reflect::<AT>(ctx, config)
        };
    }
    // Decapsulate in BPF only if the packet arrived on an Ethernet uplink and `CONFIG_VIA_DEVICE`
    // is off. Leave all other packets to the kernel's VXLAN device, for two reasons. Packets from
    // other interfaces must go through the host's reverse path filter and firewall. And a VPN may
    // have merged several datagrams into one packet, which only the kernel's UDP stack can split.
    if AT == L3_DEVICE
        || ifindex(ctx) != config.uplink_ifindex
        || config.flags & CONFIG_VIA_DEVICE != 0
    {
        return Ok(PASS);
    }
    let vxlan = read(ctx, vxlan_at).ok_or(Counter::DropMalformed)?;
    frame.vni = tunnel::vni(&vxlan).ok_or(Counter::DropTunnelVni)?;
    (frame.vtep, frame.node, frame.tos) = if A::IS_V6 {
        let class = ipv6::ip_header(ctx, AT).map_or(0, |ip| ip.class());
        let node = get!(VTEPS, &tuple.src.wide()).filter(|node| **node != 0);
        (0, *node.ok_or(Counter::DropTunnelSource)?, class)
    } else {
        // The TOS is the header's second byte.
        (tuple.src.digest(), 0, read(ctx, AT + 1).unwrap_or(0))
    };
    Ok(UNDERLAY)
}

/// Handles a packet that is not tunnelled. It goes to the host's stack unless it is for a published
/// port, or for a task's externally routed IPv6 address.
#[inline(always)]
pub fn from_client<A: Family, const AT: usize>(
    ctx: &TcContext,
    Work { ip, way, datagram, .. }: &mut Work<A>,
) -> Verdict {
    let config = config()?;
    let Some(head) = A::head(ctx, AT) else { return Ok(PASS) };
    let closed = AT == L3_DEVICE
        && config.flags & CONFIG_UPLINK_CLOSED != 0
        && ifindex(ctx) == config.uplink_ifindex;
    if let Some(id) = routed::owner(config, head.tuple.dst) {
        pull(ctx, AT + A::PARSED);
        ip.parse(ctx, AT)?;
        if AT == L3_DEVICE {
            add_ethernet::<A>(ctx)?;
        }
        routed::pass_hop(ctx)?;
        return routed::deliver(ctx, config, ip, way, id);
    }
    let is_fragment = head.shape & (shape::MORE | shape::LATER) != 0;
    let is_icmp = head.tuple.protocol == A::ICMP;
    let published = match head.shape & shape::TRANSPORT {
        0 => None,
        _ => published::called(&head.tuple, ifindex(ctx)).filter(|_| !closed),
    };
    check_tunnel_ports(config, &head)?;
    if published.is_none() && !is_fragment && !is_icmp {
        return esp::receive::or_pass(config, &head);
    }
    pull(ctx, AT + A::PARSED);
    let parsed = ip.parse(ctx, AT);
    if is_icmp {
        let is_error = parsed.is_ok() && ip.is_error();
        return is_error
            .then(|| errors::from_client::<A, AT>(ctx, config, ip, way))
            .flatten()
            .unwrap_or(Ok(PASS));
    }
    // Leave link-local clients to the host's stack, because a task is on another link and could not
    // reply to them.
    let is_stranded = A::IS_V6 && V6::narrow(ip.tuple.src.wide()).is_link_local();
    if parsed.is_err()
        || is_stranded
        || !local::answers_client(ctx, config, ip.tuple.src, ip.tuple.dst)
    {
        return Ok(PASS);
    }
    let origin = Origin { node: 0, mac: zero() };
    if is_fragment
        && let Some(verdict) =
            fragments::arrive(ctx, AT, ip, datagram, origin, role::LATER_OR_HOSTS)
    {
        return verdict;
    }
    let Some(published) = published else { return Ok(PASS) };
    if ip.tuple.protocol == PROTOCOL_UDP
        && ip.tuple.sport_be == config.vxlan_port_be
        && is_node(ip.tuple.src)
    {
        // Another node is answering one of this daemon's data path probes. The probe's source port
        // happens to equal a published port, but the answer must go to the daemon, not to the
        // service.
        return Ok(PASS);
    }
    if AT != L3_DEVICE {
        return mesh::ingress::<A, { mesh::FROM_LINK }>(ctx, config, ip, way, published, 0);
    }
    // A packet to a published port may really be a reply on one of the host's own connections.
    // Check for that before adding an Ethernet header, so that such a reply reaches the host's
    // stack unchanged.
    if flows::find(ip.key(FLOW_MESH, 0), flows::now()).is_none()
        && let Some(verdict) = host::answered(ctx, ip)
    {
        return verdict;
    }
    add_ethernet::<A>(ctx)?;
    mesh::ingress::<A, { mesh::FROM_L3_DEVICE }>(ctx, config, ip, way, published, 0)
}

#[inline(always)]
fn is_node<A: Family>(address: A) -> bool {
    get!(VTEPS, &address.wide()).is_some()
}

/// Drops packets that might reach a VXLAN device but cannot be genuine tunnel traffic:
///
/// - packets from a node's address whose UDP port is hidden by IP options or extension headers;
/// - unencrypted packets to the VXLAN port of encrypted networks;
/// - VXLAN packets to a local address other than this node's VTEP.
#[inline(always)]
fn check_tunnel_ports<A: Family>(
    config: &Config,
    Head { tuple, shape }: &Head<A>,
) -> Result<(), Counter> {
    // IPv6 extension headers hide the UDP port, so a task could use one to slip a forged VXLAN
    // packet past this check. IPsec's authentication header (AH) is exempt: it covers the source
    // address, so it cannot be valid after a task's packet is masqueraded.
    let is_extended = A::IS_V6 && is_extension(tuple.protocol) && tuple.protocol != PROTOCOL_AH;
    if tuple.protocol != PROTOCOL_UDP && !is_extended || shape & shape::LATER != 0 {
        return Ok(());
    }
    let reason = if is_extended || shape & shape::TRANSPORT == 0 {
        // Options or extension headers hide the port, so this could be VXLAN. Drop it if it has a
        // node's source address.
        is_node(tuple.src).then_some(Counter::DropMalformed)
    } else if tuple.dport_be == ENCRYPTED_VXLAN_PORT.to_be() {
        // Only VXLAN inside ESP uses this port, and decrypted packets do not pass this hook again.
        // So this packet arrived unencrypted.
        Some(Counter::DropClearPort)
    } else {
        let is_stray = tuple.dport_be == config.vxlan_port_be
            && (!A::IS_V6 || guard::is_over_v6(config))
            && !guard::is_vtep_any(config, tuple.dst);
        is_stray.then_some(Counter::DropMalformed)
    };
    reason.filter(|_| local::is_own(tuple.dst)).map_or(Ok(()), Err)
}

/// The egress program of a host interface.
///
/// With kernel encryption, it drops packets that the XFRM policies should have encrypted. It also
/// records the host's own flows whose source port equals a published port, so that their replies go
/// to the host and not to the service.
#[inline(always)]
pub fn to_link<const AT: usize>(ctx: &TcContext) -> Verdict {
    if is_marked(ctx) {
        return Ok(PASS);
    }
    if is_ipv6(ctx) { leaves::<V6, AT>(ctx) } else { leaves::<u32, AT>(ctx) }
}

#[inline(always)]
fn leaves<A: Family, const AT: usize>(ctx: &TcContext) -> Verdict {
    pull_for_head::<A>(ctx, AT);
    let Some(head) = A::head(ctx, AT) else { return Ok(PASS) };
    if !is_of::<A, AT>(ctx) {
        return Ok(PASS);
    }

    let tuple = head.tuple;
    let config = config()?;
    if source_check::fails(ctx, config, tuple.src) {
        return Err(Counter::DropEgressUnchecked);
    }
    if head.shape & shape::TRANSPORT == 0 {
        return Ok(PASS);
    }
    resets::check::<A, AT>(ctx, config, &head)?;

    let encrypted =
        tuple.protocol == PROTOCOL_UDP && tuple.dport_be == ENCRYPTED_VXLAN_PORT.to_be();
    if config.flags & CONFIG_ENCRYPTED_DEVICE != 0
        && encrypted
        && guard::is_vtep_any(config, tuple.src)
    {
        return Err(Counter::DropClearPort);
    }
    let group = if AT == L3_DEVICE {
        tuple.dst.is_group()
    } else {
        read::<EthHeader>(ctx, 0).is_some_and(|eth| Mac::from_words(eth.dst).is_group())
    };
    host::leaves::<A, AT>(ctx, config, group, &tuple);
    Ok(PASS)
}
