//! The programs of the host's links: `from_uplink` and `to_uplink` where packets have an Ethernet
//! header, `from_bare` and `to_bare` where they have none (WireGuard, PPP, TUN).
//!
//! Both pairs are the same code. `AT` is the place of the IP header: [`L3`] or [`BARE`].

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    CONFIG_SEALED_DEVICE, CONFIG_UPLINK_CLOSED, CONFIG_VIA_DEVICE, Config, Counter, FLOW_MESH,
    SEALED_PORT,
};
use mesh_ebpf_core::{
    addr, guard, icmp,
    mac::Mac,
    probe, tunnel,
    wire::{ETHERTYPE_IPV4, ETHERTYPE_IPV6, EthHeader, PROTOCOL_ICMP, PROTOCOL_UDP},
};

use crate::{
    errors, esp, flows, host, local,
    maps::{LOCAL_ADDRS, VTEPS, config, get},
    mesh,
    packet::{
        BARE, ENCAP, ENCAP_V6, Ip, L3, Outer, OuterV6, PASS, Verdict, Way, add_ethernet, header,
        ifindex, is_to_host, parse, parse_len, parse_part, pull, read, skb, vlan,
    },
    tunnel::{DIRECT, Frame, is_stranger, receive},
};

/// The first byte from which on addresses are those of groups (RFC 1112 section 4) or of all.
const GROUPS: u8 = 224;

/// What the packet carries, in network order; 0: it is too short to say.
#[inline(always)]
fn ethertype<const AT: usize>(ctx: &TcContext) -> u16 {
    if AT == BARE {
        // SAFETY: the context is valid for the program's run.
        return unsafe { (*skb(ctx)).protocol } as u16;
    }
    read::<EthHeader>(ctx, 0).map_or(0, |eth| eth.ethertype_be)
}

/// Ingress.
#[inline(always)]
pub fn from_link<const AT: usize>(ctx: &TcContext, ip: &mut Ip, way: &mut Way) -> Verdict {
    // Nothing here is for us unless it is IP that was sent to this host.
    let config = config()?;
    // What has a tag is for another link than this one; 0 is a priority alone (IEEE 802.1Q).
    if !is_to_host(ctx) || vlan(ctx).is_some_and(|id| id != 0) {
        return Ok(PASS);
    }
    if header::<Outer>(ctx, AT).is_none() {
        pull(ctx, parse_len(AT + ENCAP));
    }
    let carried = ethertype::<AT>(ctx);
    if carried != ETHERTYPE_IPV4.to_be() {
        return match udp_v6::<AT>(ctx, carried) {
            Some(outer) => from_link_v6::<AT>(ctx, config, outer),
            None => Ok(PASS),
        };
    }
    let Some(outer) = read::<Outer>(ctx, AT) else { return Ok(PASS) };
    let ours = outer.ip.protocol == PROTOCOL_UDP
        && outer.udp.dport_be == config.vxlan_port_be
        && !outer.ip.has_options()
        && !outer.ip.is_fragment()
        && guard::is_vtep(config, outer.ip.dst);
    if !ours {
        return from_client::<AT>(ctx, config, &outer, ip, way);
    }
    pull(ctx, parse_len(AT + ENCAP));
    let eth: EthHeader = read(ctx, AT + ENCAP - L3).ok_or(Counter::DropMalformed)?;
    if eth.ethertype_be == probe::ETHERTYPE.to_be() {
        return crate::probe::reflect::<AT>(ctx, config);
    }
    // The VXLAN device takes the rest. What comes by another link than the uplink then has the
    // host's own guards before it: its reverse path filter, its firewall. And a VPN may have joined
    // several datagrams into one packet, which only the kernel's UDP takes apart.
    if AT == BARE || ifindex(ctx) != config.uplink_ifindex || config.flags & CONFIG_VIA_DEVICE != 0
    {
        return Ok(PASS);
    }
    let vxlan = read(ctx, AT + size_of::<Outer>()).ok_or(Counter::DropMalformed)?;
    let vni = tunnel::vni(&vxlan).ok_or(Counter::DropTunnelVni)?;
    let frame = Frame { eth, vni, vtep: outer.ip.src, node: 0, tos: outer.ip.tos };
    receive::<DIRECT>(ctx, config, &frame, ip, way)
}

/// Over IPv6 the VXLAN device takes what tunnels bring: here are probes, and what must not come to
/// that device.
#[inline(always)]
fn from_link_v6<const AT: usize>(ctx: &TcContext, config: &Config, outer: &OuterV6) -> Verdict {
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
        pull(ctx, AT + probe::HEADERS_V6 - L3);
        let inner: EthHeader = read(ctx, AT + ENCAP_V6 - L3).ok_or(Counter::DropMalformed)?;
        if inner.ethertype_be == probe::ETHERTYPE.to_be() {
            return crate::probe::reflect_v6::<AT>(ctx, config);
        }
        Ok(PASS)
    }
}

/// What is no tunnel packet: published ports, else the host's own.
#[inline(always)]
fn from_client<const AT: usize>(
    ctx: &TcContext,
    config: &Config,
    outer: &Outer,
    ip: &mut Ip,
    way: &mut Way,
) -> Verdict {
    if outer.ip.protocol == PROTOCOL_ICMP {
        let Ok(parsed) = parse(ctx, AT) else { return Ok(PASS) };
        *ip = parsed;
        if ip.has_l4 && icmp::is_error(ip.icmp[0]) {
            return errors::from_client::<AT>(ctx, config, ip, way).unwrap_or(Ok(PASS));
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
    let closed = AT == BARE
        && config.flags & CONFIG_UPLINK_CLOSED != 0
        && ifindex(ctx) == config.uplink_ifindex;
    if options || later {
        return Ok(PASS);
    }
    let published = if closed { None } else { mesh::port(outer.ip.protocol, outer.udp.dport_be) };
    let Some(published) = published else { return esp::receive::or_pass(config, outer) };
    if datagram && outer.udp.sport_be == config.vxlan_port_be && is_stranger(outer.ip.src) == 0 {
        // A node's answer to a probe, which the daemon may have sent from any port.
        return Ok(PASS);
    }
    let whole = !outer.ip.is_fragment();
    if !local::answers_client(ctx, config, outer.ip.src, outer.ip.dst) {
        return Ok(PASS);
    }
    pull(ctx, parse_len(AT));
    *ip = parse_part::<false>(ctx, AT)?;
    if !whole {
        // The first of a long answer has its ports; the host joins the others to it.
        return host::answered(ctx, ip).unwrap_or(Err(Counter::DropFragment));
    }
    if AT != BARE {
        return mesh::ingress::<{ mesh::FROM_LINK }>(ctx, config, ip, way, published, 0);
    }
    // What stays the host's is told apart first, so that it goes on as it came.
    if flows::find(ip.key(FLOW_MESH, 0), flows::now()).is_none()
        && let Some(verdict) = host::answered(ctx, ip)
    {
        return verdict;
    }
    add_ethernet(ctx)?;
    mesh::ingress::<{ mesh::FROM_BARE }>(ctx, config, ip, way, published, 0)
}

/// The headers of a datagram over IPv6.
#[inline(always)]
fn udp_v6<const AT: usize>(ctx: &TcContext, ethertype_be: u16) -> Option<&'static OuterV6> {
    if ethertype_be != ETHERTYPE_IPV6.to_be() {
        return None;
    }
    pull(ctx, AT + size_of::<OuterV6>());
    // SAFETY: within the packet, as just checked, and read before anything changes it; see
    // `packet::read` about alignment.
    let outer = unsafe { &*header::<OuterV6>(ctx, AT)? };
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

/// Egress. Where the kernel seals, what its policies did not seal stays here. Of the rest the
/// host's own flows are noted that leave from published ports.
#[inline(always)]
pub fn to_link<const AT: usize>(ctx: &TcContext) -> Verdict {
    if host::is_marked(ctx) {
        return Ok(PASS);
    }
    if header::<Outer>(ctx, AT).is_none() {
        pull(ctx, parse_len(AT));
    }
    let config = config()?;
    let seals = config.flags & CONFIG_SEALED_DEVICE != 0;
    let carried = ethertype::<AT>(ctx);
    if carried != ETHERTYPE_IPV4.to_be() {
        if !seals {
            return Ok(PASS);
        }
        let clear = udp_v6::<AT>(ctx, carried).is_some_and(|outer| {
            outer.udp.dport_be == SEALED_PORT.to_be() && addr::equal(&outer.src, &config.vtep)
        });
        return if clear { Err(Counter::DropClearPort) } else { Ok(PASS) };
    }
    let Some(outer) = read::<Outer>(ctx, AT) else { return Ok(PASS) };
    let later = outer.ip.frag_be & 0x1fff_u16.to_be() != 0;
    if outer.ip.has_options() || later {
        return Ok(PASS);
    }
    let sealed = outer.ip.protocol == PROTOCOL_UDP && outer.udp.dport_be == SEALED_PORT.to_be();
    if seals && sealed && guard::is_vtep(config, outer.ip.src) {
        return Err(Counter::DropClearPort);
    }
    let group = if AT == BARE {
        outer.ip.dst.to_ne_bytes()[0] >= GROUPS
    } else {
        read::<EthHeader>(ctx, 0).is_some_and(|eth| Mac::from_words(eth.dst).is_group())
    };
    host::leaves::<AT>(ctx, config, group, &outer);
    Ok(PASS)
}
