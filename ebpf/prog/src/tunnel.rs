//! `from_uplink`, `from_vxlan` and `from_sealed`: what tunnels bring.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    CONFIG_SEALED_DEVICE, CONFIG_VIA_DEVICE, Config, Counter, EP_SEALED, Endpoint, SEALED_PORT,
};
use mesh_ebpf_core::{
    addr, guard, icmp,
    mac::{self, Mac},
    probe, tunnel,
    wire::{ETHERTYPE_IPV6, EthHeader, Ipv4Header, PROTOCOL_ICMP, PROTOCOL_UDP},
};

use crate::{
    host,
    maps::{ENDPOINTS, LOCAL_ADDRS, VTEPS, config, count, get},
    mesh,
    packet::{
        ENCAP, ENCAP_V6, Ip, L3, Outer, OuterV6, PASS, Verdict, Way, from_node, header, ifindex,
        is_ipv4, is_to_host, parse, parse_len, parse_part, pull, read, segment, strip, to_node,
        to_peer, tunnel_source, vlan, write,
    },
    vip,
};

/// How a frame came: from the underlay, its outer headers still on.
pub const DIRECT: u8 = 0;
/// By the VXLAN device.
pub const DEVICE: u8 = 1;
/// By the sealed link.
pub const SEALED: u8 = 2;

/// A frame that a tunnel brought.
pub struct Frame {
    pub eth: EthHeader,
    /// From a TAP: the ingress network's, which `06` and `0a` frames were held to; 0 if that is
    /// not encrypted. Of other frames the endpoint's own counts there.
    pub vni: u32,
    /// The outer source, of a clear frame over IPv4.
    pub vtep: u32,
    /// Whose keys opened it, or whose it is by its outer source of IPv6; 0: clear and over IPv4, or
    /// from a TAP, where who opened it compared the MACs with that.
    pub node: u64,
    /// The outer header's DSCP and ECN; 0 where the device took care of them.
    pub tos: u8,
}

#[inline(always)]
pub fn from_uplink(ctx: &TcContext, way: &mut Way) -> Verdict {
    // Nothing here is for us unless it is IPv4 that was sent to this host.
    let config = config()?;
    // What has a tag is for another link than this one; 0 is a priority alone (IEEE 802.1Q).
    if !is_to_host(ctx) || vlan(ctx).is_some_and(|id| id != 0) {
        return Ok(PASS);
    }
    if header::<[u8; 42]>(ctx, 0).is_none() {
        pull(ctx, parse_len(L3 + ENCAP));
    }
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return Ok(PASS) };
    if !is_ipv4(&eth) {
        return match udp_v6(ctx, &eth) {
            Some(outer) => from_uplink_v6(ctx, config, outer),
            None => Ok(PASS),
        };
    }
    let Some(outer) = read::<Outer>(ctx, L3) else { return Ok(PASS) };
    let ours = outer.ip.protocol == PROTOCOL_UDP
        && outer.udp.dport_be == config.vxlan_port_be
        && !outer.ip.has_options()
        && !outer.ip.is_fragment()
        && guard::is_vtep(config, outer.ip.dst);
    if ours {
        // Tunnels come by the uplink. What comes by another link has the host's own guards before
        // it: its reverse path filter, its firewall.
        if ifindex(ctx) != config.uplink_ifindex {
            return Ok(PASS);
        }
        pull(ctx, parse_len(L3 + ENCAP));
        let vxlan = read(ctx, L3 + size_of::<Outer>()).ok_or(Counter::DropMalformed)?;
        let eth: EthHeader = read(ctx, ENCAP).ok_or(Counter::DropMalformed)?;
        if eth.ethertype_be == probe::ETHERTYPE.to_be() {
            return crate::probe::reflect(ctx, config);
        }
        if config.flags & CONFIG_VIA_DEVICE != 0 {
            return Ok(PASS);
        }
        let vni = tunnel::vni(&vxlan).ok_or(Counter::DropTunnelVni)?;
        let frame = Frame { eth, vni, vtep: outer.ip.src, node: 0, tos: outer.ip.tos };
        return receive::<DIRECT>(ctx, config, &frame, way);
    }
    mesh_ingress(ctx, config, &outer, way)
}

/// Over IPv6 the VXLAN device takes what tunnels bring: here are probes, and what must not come to
/// that device.
#[inline(always)]
fn from_uplink_v6(ctx: &TcContext, config: &Config, outer: &OuterV6) -> Verdict {
    let sealed = outer.udp.dport_be == SEALED_PORT.to_be();
    let tunnel = outer.udp.dport_be == config.vxlan_port_be && !addr::is_mapped(&config.vtep);
    if !sealed && !tunnel {
        return Ok(PASS);
    }
    if sealed || !addr::equal(&outer.dst, &config.vtep) {
        // Of another host: no business of ours.
        get!(LOCAL_ADDRS, &outer.dst).map_or(Ok(PASS), |_| {
            Err(if sealed { Counter::DropClearPort } else { Counter::DropMalformed })
        })
    } else {
        pull(ctx, probe::HEADERS_V6);
        let inner: EthHeader = read(ctx, ENCAP_V6).ok_or(Counter::DropMalformed)?;
        if inner.ethertype_be == probe::ETHERTYPE.to_be() {
            return crate::probe::reflect_v6(ctx, config);
        }
        Ok(PASS)
    }
}

/// What is no tunnel packet: published ports, else the host's own.
#[inline(always)]
fn mesh_ingress(ctx: &TcContext, config: &Config, outer: &Outer, way: &mut Way) -> Verdict {
    if outer.ip.protocol == PROTOCOL_ICMP {
        let Ok(ip) = parse(ctx, L3) else { return Ok(PASS) };
        if ip.has_l4 && icmp::is_error(ip.icmp[0]) {
            return mesh::error_from_client(ctx, config, &ip, way).unwrap_or(Ok(PASS));
        }
        return Ok(PASS);
    }
    // Later fragments have no ports to look at: the stack drops them, as it never gets the first.
    let later = outer.ip.frag_be & 0x1fff_u16.to_be() != 0;
    let options = outer.ip.has_options();
    let datagram = outer.ip.protocol == PROTOCOL_UDP;
    if datagram && !options && !later && outer.udp.dport_be == SEALED_PORT.to_be() {
        // What ESP brought does not pass here again, and nothing else is of this port.
        let ours = get!(LOCAL_ADDRS, &addr::wide(outer.ip.dst)).is_some();
        return if ours { Err(Counter::DropClearPort) } else { Ok(PASS) };
    }
    let tunnel = datagram && (options || (!later && outer.udp.dport_be == config.vxlan_port_be));
    if tunnel && is_odd_tunnel(outer.ip.src, outer.ip.dst, u32::from(options)) != 0 {
        return Err(Counter::DropMalformed);
    }
    if options || later {
        return Ok(PASS);
    }
    let Some(published) = mesh::published(outer.ip.protocol, outer.udp.dport_be, outer.ip.dst)
    else {
        return Ok(PASS);
    };
    if datagram && outer.udp.sport_be == config.vxlan_port_be && is_stranger(outer.ip.src) == 0 {
        // A node's answer to a probe, which the daemon may have sent from any port.
        return Ok(PASS);
    }
    let whole = !outer.ip.is_fragment();
    pull(ctx, parse_len(L3));
    let mut ip = parse_part::<false>(ctx, L3)?;
    if whole {
        return mesh::ingress::<{ mesh::FROM_LINK }>(ctx, config, &mut ip, way, published, 0);
    }
    // The first of a long answer has its ports; the host joins the others to it.
    host::answered(ctx, &mut ip).unwrap_or(Err(Counter::DropFragment))
}

/// The headers of a datagram over IPv6.
#[inline(always)]
fn udp_v6(ctx: &TcContext, eth: &EthHeader) -> Option<&'static OuterV6> {
    if eth.ethertype_be != ETHERTYPE_IPV6.to_be() {
        return None;
    }
    pull(ctx, L3 + size_of::<OuterV6>());
    // SAFETY: within the packet, as just checked, and read before anything changes it; see
    // `packet::read` about alignment.
    let outer = unsafe { &*header::<OuterV6>(ctx, L3)? };
    if outer.next_header == PROTOCOL_UDP { Some(outer) } else { None }
}

/// Whether what may be a tunnel's packet has a form that no node sends: to another of our addresses
/// than the tunnel's end, in fragments, or with options, behind which its port is not looked for.
/// The stack would hand it to the VXLAN device.
#[inline(never)]
fn is_odd_tunnel(src: u32, dst: u32, options: u32) -> u32 {
    let from_node = options == 0 || get!(VTEPS, &addr::wide(src)).is_some();
    u32::from(from_node && get!(LOCAL_ADDRS, &addr::wide(dst)).is_some())
}

#[inline(always)]
pub fn from_vxlan(ctx: &TcContext, way: &mut Way) -> Verdict {
    let config = config()?;
    let (vtep, node, vni) = if addr::is_mapped(&config.vtep) {
        let (vtep, vni) = tunnel_source(ctx)?;
        (vtep, 0, vni)
    } else {
        let (node, vni) = from_node(ctx, config)?;
        (0, node, vni)
    };
    if vlan(ctx).is_some() {
        return Err(Counter::DropEtherType);
    }
    pull(ctx, parse_len(L3));
    let eth: EthHeader = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    receive::<DEVICE>(ctx, config, &Frame { eth, vni, vtep, node, tos: 0 }, way)
}

#[inline(always)]
pub fn from_sealed(ctx: &TcContext, way: &mut Way) -> Verdict {
    let config = config()?;
    let (node, vni) = if config.flags & CONFIG_SEALED_DEVICE != 0 {
        from_node(ctx, config)?
    } else {
        (0, config.sealed_ingress_vni)
    };
    if vlan(ctx).is_some() {
        return Err(Counter::DropEtherType);
    }
    pull(ctx, parse_len(L3));
    let eth: EthHeader = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if eth.ethertype_be == probe::ETHERTYPE.to_be() {
        return crate::probe::reflect_sealed(ctx, config, vni, node);
    }
    count(Counter::FromSealed);
    receive::<SEALED>(ctx, config, &Frame { eth, vni, vtep: 0, node, tos: 0 }, way)
}

/// The node that sent a frame; 0: see [`Frame::node`].
#[inline(always)]
pub fn sender<const VIA: u8>(frame: &Frame) -> Result<u64, Counter> {
    if VIA == SEALED || frame.node != 0 {
        return Ok(frame.node);
    }
    get!(VTEPS, &addr::wide(frame.vtep)).copied().ok_or(Counter::DropTunnelSource)
}

/// A frame with its outer headers still on (`DIRECT`), or without.
#[inline(always)]
fn receive<const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    frame: &Frame,
    way: &mut Way,
) -> Verdict {
    if !is_ipv4(&frame.eth) {
        return Err(unknown::<VIA>(frame, Counter::DropEtherType));
    }
    let dst = Mac::from_words(frame.eth.dst);
    if VIA == DIRECT && dst.kind() == mac::MESH_RETURN && segment(ctx) != 0 {
        // For the VXLAN device, and `from_vxlan` there: stripping leaves the tunnel's mark on what
        // is still to be segmented, and this packet is forwarded again.
        return Ok(PASS);
    }
    let mut ip = parse(ctx, if VIA == DIRECT { L3 + ENCAP } else { L3 })?;
    match dst.kind() {
        mac::ENDPOINT => unicast::<VIA>(ctx, config, frame, &mut ip, dst),
        mac::MESH_FORWARD => mesh::forwarded::<VIA>(ctx, config, frame, &mut ip, way, dst),
        mac::MESH_RETURN => mesh::returned::<VIA>(ctx, config, frame, &mut ip, dst),
        // Only who is behind a TAP says so.
        mac::MESH_RELAYED if VIA == SEALED && frame.node == 0 => {
            mesh::forwarded::<VIA>(ctx, config, frame, &mut ip, way, dst)
        }
        _ => Err(unknown::<VIA>(frame, Counter::DropNoEndpoint)),
    }
}

/// From an endpoint elsewhere to one here.
#[inline(always)]
fn unicast<const VIA: u8>(
    ctx: &TcContext,
    config: &Config,
    frame: &Frame,
    ip: &mut Ip,
    dst: Mac,
) -> Verdict {
    let endpoint =
        allowed::<VIA>(frame, ip, dst).map_err(|reason| unknown::<VIA>(frame, reason))?;
    if VIA == DIRECT {
        strip(ctx, frame.eth)?;
        mark_congestion(ctx, frame.tos)?;
    }
    count(Counter::FromTunnel);
    vip::to_client(ctx, endpoint.ifindex, endpoint.vni, ip)?;
    to_peer(ctx, config, endpoint.ifindex)
}

/// The endpoint here that the packet is for, if its sender may send to it.
#[inline(always)]
fn allowed<const VIA: u8>(frame: &Frame, ip: &Ip, dst: Mac) -> Result<&'static Endpoint, Counter> {
    let endpoint = get!(ENDPOINTS, &dst.id()).ok_or(Counter::DropNoEndpoint)?;
    let by_mac = VIA == SEALED && frame.node == 0;
    if endpoint.vni != frame.vni && !by_mac {
        return Err(Counter::DropTunnelVni);
    }
    if (endpoint.flags & EP_SEALED != 0) != (VIA == SEALED) {
        return Err(Counter::DropClear);
    }
    let src = Mac::from_words(frame.eth.src);
    if src.kind() != mac::ENDPOINT {
        return Err(Counter::DropTunnelOwner);
    }
    let source = get!(ENDPOINTS, &src.id()).ok_or(Counter::DropTunnelOwner)?;
    if VIA == SEALED {
        guard::sealed_owner(source, endpoint.vni, ip.tuple.src, frame.node)?;
    } else if frame.node != 0 {
        guard::owner_by_node(source, endpoint.vni, ip.tuple.src, frame.node)?;
    } else {
        guard::owner(source, endpoint.vni, ip.tuple.src, frame.vtep)?;
    }
    guard::destination(endpoint, endpoint.vni, ip.tuple.dst)?;
    if endpoint.ifindex == 0 {
        return Err(Counter::DropNoEndpoint);
    }
    Ok(endpoint)
}

/// The reason of a drop, unless a better one is that the sender is no node of the cluster.
#[inline(always)]
fn unknown<const VIA: u8>(frame: &Frame, reason: Counter) -> Counter {
    if VIA != SEALED && frame.node == 0 && is_stranger(frame.vtep) != 0 {
        Counter::DropTunnelSource
    } else {
        reason
    }
}

#[inline(never)]
fn is_stranger(vtep: u32) -> u32 {
    u32::from(get!(VTEPS, &addr::wide(vtep)).is_none())
}

/// Egress of the sealed link's device: this node's own probes come from a socket, without a tunnel
/// key, and answered ones go back with the one that they came with.
#[inline(always)]
pub fn to_sealed(ctx: &TcContext) -> Verdict {
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return Err(Counter::DropMalformed) };
    if eth.ethertype_be != probe::ETHERTYPE.to_be() {
        return Ok(PASS);
    }
    let config = config()?;
    let dst = Mac::from_words(eth.dst);
    if config.flags & CONFIG_SEALED_DEVICE == 0 || dst.kind() != mac::MESH_RETURN {
        return Err(Counter::DropProbe);
    }
    to_node(ctx, config, probe::VNI, dst.id())?;
    Ok(PASS)
}

/// Egress of the underlay link. Where the kernel seals, what its policies did not seal stays here.
/// Of the rest the host's own flows are noted that leave from published ports.
#[inline(always)]
pub fn to_uplink(ctx: &TcContext) -> Verdict {
    if host::is_marked(ctx) {
        return Ok(PASS);
    }
    if header::<[u8; 42]>(ctx, 0).is_none() {
        pull(ctx, parse_len(L3));
    }
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return Ok(PASS) };
    let config = config()?;
    let seals = config.flags & CONFIG_SEALED_DEVICE != 0;
    if !is_ipv4(&eth) {
        if !seals {
            return Ok(PASS);
        }
        let clear = udp_v6(ctx, &eth).is_some_and(|outer| {
            outer.udp.dport_be == SEALED_PORT.to_be() && addr::equal(&outer.src, &config.vtep)
        });
        return if clear { Err(Counter::DropClearPort) } else { Ok(PASS) };
    }
    let Some(outer) = read::<Outer>(ctx, L3) else { return Ok(PASS) };
    let later = outer.ip.frag_be & 0x1fff_u16.to_be() != 0;
    if outer.ip.has_options() || later {
        return Ok(PASS);
    }
    let sealed = outer.ip.protocol == PROTOCOL_UDP && outer.udp.dport_be == SEALED_PORT.to_be();
    if seals && sealed && guard::is_vtep(config, outer.ip.src) {
        return Err(Counter::DropClearPort);
    }
    let group = Mac::from_words(eth.dst).is_group();
    host::leaves::<L3>(ctx, config, group, &outer);
    Ok(PASS)
}

/// Passes congestion that the underlay marked on to the inner packet.
#[inline(always)]
pub fn mark_congestion(ctx: &TcContext, outer_tos: u8) -> Result<(), Counter> {
    if outer_tos & 3 != 3 {
        return Ok(());
    }
    let mut ip: Ipv4Header = read(ctx, L3).ok_or(Counter::DropHelper)?;
    if let Some((tos, checksum)) = tunnel::congestion(outer_tos, &ip) {
        ip.tos = tos;
        ip.checksum = checksum;
        write(ctx, L3, ip)?;
    }
    Ok(())
}
