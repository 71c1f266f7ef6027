//! `from_task`: handles the packets that tasks send.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    Config, Counter, EP_ENCRYPTED, Endpoint, PORT_EGRESS, PORT_FILTERED, PORT_GATEWAY, PORT_LOCAL,
    PORT_OPEN, PORT_ROUTES, Port, egress::is_link,
};
use mesh_ebpf_core::{
    guard,
    mac::{self, Mac},
    wire::{ETHERTYPE_ARP, EthHeader},
};

use crate::{
    egress, fixed_mac, flood, forwarders,
    fragments::{
        self,
        datagram::{Origin, role},
    },
    gateway, interface,
    ip::{Family, Ip},
    maps::{ENDPOINTS, PORTS, config, count, get},
    neighbours,
    packet::{L3, Verdict, carries, header, ifindex, pull, read, to_peer, vlan},
    peer,
    refuse::oversize,
    routes, source_ports, translate, vip,
    way::Way,
    work::Work,
};

#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, work: &mut Work<A>) -> Verdict {
    let port = get!(PORTS, &ifindex(ctx)).ok_or(Counter::DropNoEndpoint)?;
    // Drop tagged frames. The tag would survive encapsulation, and let the task choose a VLAN on
    // the underlay.
    if vlan(ctx).is_some() {
        return Err(Counter::DropEtherType);
    }
    // Pull the headers into the skb's linear area, where they can be read directly. For IPv4, skip
    // this if 42 bytes are already linear, which is enough for ARP and for UDP's headers.
    if A::IS_V6 || header::<[u8; 42]>(ctx, 0).is_none() {
        pull(ctx, L3 + A::PARSED);
    }
    let eth: EthHeader = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if let Err(reason) = guard::source_mac(port, Mac::from_words(eth.src))
        && fixed_mac::outward(ctx, port) == 0
    {
        if is_link(port.endpoint) {
            return egress::verdict(egress::cross(ctx, &mut work.ip, &mut work.way));
        }
        return Err(reason);
    }
    if !A::IS_V6 && eth.ethertype_be == ETHERTYPE_ARP.to_be() {
        return neighbours::answer_arp(ctx, port, &mut work.flood);
    }
    if A::IS_V6 && neighbours::is_discovery(ctx, port) {
        return Ok(neighbours::answer_discovery(ctx, port, &mut work.flood));
    }
    let mut dst = Mac::from_words(eth.dst);
    if dst.is_group() && port.flags & (PORT_LOCAL | PORT_OPEN) == 0 {
        return Err(Counter::DropMulticast);
    }
    if dst.kind() == mac::DETOUR && port.flags & PORT_LOCAL != 0 {
        // This packet goes from the host to the container, and exceeds the veth's MTU. Only
        // `bpf_redirect_peer` can deliver it, and only from an ingress hook, so `to_peer`
        // redirected it here. A container that forges such a frame reaches only itself.
        translate::ethernet(ctx, Mac::new(mac::ENDPOINT, port.endpoint), Mac::GATEWAY)?;
        return to_peer(ctx, config()?, ifindex(ctx));
    }
    if !carries::<A>(&eth) {
        return Err(Counter::DropEtherType);
    }
    if A::IS_V6 && A::of_port(port) == A::NONE {
        return Err(Counter::DropIpv6);
    }
    work.ip.parse(ctx, L3)?;
    if dst.is_group() {
        return flood::from_task(ctx, port, work, dst);
    }
    let Work { ip, way, datagram, .. } = work;
    if let Err(reason) = guard::source_addr_any(port, ip.tuple.src)
        && routes::may_send(ctx, ip) == 0
    {
        return Err(reason);
    }
    forwarders::note(ctx, port, ip);
    if ip.is_fragment() {
        let origin = Origin { node: 0, mac: Mac::new(mac::ENDPOINT, port.endpoint).0 };
        // Only a datagram's first fragment has the ports, so a fragment that overtakes it cannot be
        // checked against network policy. Such a fragment may go on to the host's stack only if the
        // task has no policy rules.
        let is_open_gateway = port.flags & (PORT_GATEWAY | PORT_FILTERED) == PORT_GATEWAY;
        let later = if is_open_gateway { role::LATER_OR_HOSTS } else { role::LATER };
        if let Some(verdict) = fragments::arrive(ctx, L3, ip, datagram, origin, later) {
            // The host gives a reassembled datagram the type of its first fragment.
            if port.flags & PORT_EGRESS != 0 {
                egress::require_nft(ctx)?;
            }
            return verdict;
        }
    }
    let config = config()?;
    let mut endpoint = None;
    if port.flags & PORT_LOCAL != 0 && dst != Mac::GATEWAY {
        dst = Mac(neighbours::readdress(ctx, port, ip, dst));
    } else if port.flags & PORT_GATEWAY != 0 {
        return gateway::from_gateway(ctx, config, port, ip, way);
    } else {
        if dst != Mac::GATEWAY {
            endpoint = get!(ENDPOINTS, &dst.id());
            if endpoint.is_none() && dst.kind() == mac::ENDPOINT {
                dst = Mac(neighbours::readdress(ctx, port, ip, dst));
            }
        }

        if port.flags & PORT_ROUTES != 0
            && dst == Mac::GATEWAY
            && routes::follow(ctx, ip, port.vni) != 0
        {
            dst = routes::destination(ctx).ok_or(Counter::DropHelper)?;
            if dst == Mac::GATEWAY {
                return Err(Counter::DropNoGateway);
            }
        } else if dst == Mac::GATEWAY || source_ports::is_moved(ctx, ip, port.vni)? {
            if let Some(action) = vip::from_client(ctx, config, port, ip, way)? {
                return Ok(action);
            }
            dst = routes::destination(ctx).ok_or(Counter::DropHelper)?;
            endpoint = None;
        }
    }

    if dst.kind() != mac::ENDPOINT {
        return Err(Counter::DropNoEndpoint);
    }
    if endpoint.is_none() {
        endpoint = get!(ENDPOINTS, &dst.id());
    }
    unicast(ctx, config, port, ip, way, dst, endpoint.ok_or(Counter::DropNoEndpoint)?)
}

/// Sends a packet to an endpoint on the sender's network.
#[inline(always)]
fn unicast<A: Family>(
    ctx: &TcContext,
    config: &Config,
    port: &Port,
    ip: &mut Ip<A>,
    way: &mut Way,
    dst: Mac,
    endpoint: &Endpoint,
) -> Verdict {
    let is_own = guard::destination_any(endpoint, port.vni, ip.tuple.dst).is_ok();
    let kind = if is_own { peer::TASK } else { routes::may_receive(ctx, ip) };
    match kind {
        peer::TASK => interface::sent(ctx, ip, port, peer::TASK, endpoint.identity)?,
        peer::ROUTED => interface::sent(ctx, ip, port, peer::ROUTED, 0)?,
        _ => return Err(Counter::DropNoEndpoint),
    }
    if endpoint.ifindex != 0 {
        return vip::to_local(ctx, config, port, ip, endpoint);
    }
    let mtu = guard::path_mtu(port.mtu, endpoint.mtu);
    if let Some(verdict) = oversize(ctx, config, ip, mtu, endpoint.flags & EP_ENCRYPTED != 0) {
        return verdict;
    }
    count(Counter::ToTunnel);
    let src = Mac::new(mac::ENDPOINT, port.endpoint);
    way.lead(port.vni, dst, src, endpoint, ip, mtu)
}
