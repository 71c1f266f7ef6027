//! Outgoing addresses: leads a task's packets to the node that holds its service's address, whose
//! host translates them, and leads the replies back.
//!
//! The packets travel as the routing mesh's frames do, with the roles reversed. They enter and
//! leave the holder's stack by the service's [egress link](egress::link).

pub mod source_check;

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT},
    programs::TcContext,
};
use mesh_ebpf_abi::{Config, Counter, EP_EGRESS, Endpoint, Node, PORT_INGRESS, Port, egress};
use mesh_ebpf_core::{
    family::Address,
    flow, guard,
    mac::{self, Mac},
    wire::EthHeader,
};

use crate::{
    global::global,
    ip::{Family, Ip, Refusal, shape},
    local,
    maps::{ENDPOINTS, NODES, PORTS, config, count, get},
    node_ports::is_node_port,
    packet::{
        L3, PASS, REDIRECT, TUNNEL, Verdict, carries, ifindex, opaque, read, skb, to_ingress,
        to_link,
    },
    refuse::{self, oversize},
    routes, share, translate,
    way::Way,
};

const PACKET_BROADCAST: u32 = 1;

/// The results of the global functions. Any other is a drop, which they have counted.
const PASSED: u32 = 1;
const REDIRECTED: u32 = 2;
const TUNNELLED: u32 = 3;

/// Converts such a result. As a verdict itself, the verifier would have to expect any.
#[inline(always)]
pub fn verdict(outcome: u32) -> Verdict {
    Ok(match outcome {
        PASSED => PASS,
        REDIRECTED => REDIRECT,
        TUNNELLED => TUNNEL,
        _ => TC_ACT_SHOT as i32,
    })
}

#[inline(always)]
fn outcome(verdict: Verdict) -> u32 {
    match verdict {
        Ok(PASS) => PASSED,
        Ok(REDIRECT) => REDIRECTED,
        Ok(TUNNEL) => TUNNELLED,
        Ok(_) => 0,
        Err(reason) => {
            count(reason);
            0
        }
    }
}

/// Whether an endpoint's service has an outgoing address, and `address` is the endpoint's own.
#[inline(always)]
pub fn is_of<A: Address>(endpoint: &Endpoint, address: A) -> bool {
    endpoint.flags & EP_EGRESS != 0 && A::of_endpoint(endpoint) == address && address != A::NONE
}

/// Gives the packet a type that the host does not forward. Only the nft table that translates it
/// changes that, so nothing leaves while the table is missing.
#[inline(always)]
pub fn require_nft(ctx: &TcContext) -> Result<(), Counter> {
    ctx.change_type(PACKET_BROADCAST).map_err(|_| Counter::DropHelper)
}

/// The holder for a service's packet, or a constant of [`egress`].
#[inline(never)]
fn exit<A: Family>(identity: u64, ip: &Ip<A>) -> u64 {
    route_of(identity, ip.tuple.dst)
}

#[inline(always)]
fn route_of<A: Family>(identity: u64, address: A) -> u64 {
    match routes::find(egress::table(identity), address) {
        Some(route) if route.identity == identity => route.endpoint,
        _ => egress::NO_HOLDER,
    }
}

#[inline(never)]
fn is_inside<A: Family>(ip: &Ip<A>) -> u32 {
    let address = ip.tuple.dst;
    u32::from(local::is_own(address) || routes::find(egress::INSIDE, address).is_some())
}

global! {
    /// Returns 1 if the service's outgoing address does not apply to the packet's destination.
    pub fn is_direct(ctx, ip: &mut Ip<A>; identity: u64)
    = try_is_direct as egress_is_direct4, egress_is_direct6
}

#[inline(always)]
fn try_is_direct<A: Family>(_: &TcContext, ip: &Ip<A>, identity: u64) -> u32 {
    u32::from(is_inside(ip) != 0 || exit(identity, ip) == egress::DIRECT)
}

global! {
    /// Sends a task's packet to the holder.
    pub fn send(ctx, ip: &mut Ip<A>, way: &mut Way) = try_send as egress_send4, egress_send6
}

#[inline(always)]
fn try_send<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, way: &mut Way) -> u32 {
    outcome(to_holder(ctx, ip, way))
}

#[inline(always)]
fn to_holder<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, way: &mut Way) -> Verdict {
    let port = get!(PORTS, &ifindex(ctx)).ok_or(Counter::DropNoEndpoint)?;
    let holder = exit(port.identity, ip);
    if holder == egress::REFUSED {
        refuse::at_once(ctx, ip, Refusal::NoRoute, Counter::DropEgressFamily)?;
        return to_link(ifindex(ctx));
    }

    let config = config()?;
    if holder == config.node {
        return to_host(ctx, port, ip);
    }

    // Only an address of the ingress network is unique in the cluster.
    if port.flags & PORT_INGRESS == 0 {
        return Err(Counter::DropEgressSender);
    }
    let node = get!(NODES, &holder).ok_or(Counter::DropEgressNoHolder)?;

    if lead_to_holder(way, ip, port, holder, node) == 0 {
        return Err(Counter::DropHelper);
    }
    if let Some(verdict) = oversize(ctx, config, ip, way.mtu, way.encrypted != 0) {
        return verdict;
    }
    count(Counter::ToTunnel);
    Ok(TUNNEL)
}

/// Returns 0 on failure. Like [`lead_to_sender`] and [`parse`], it has a stack frame of its own,
/// which does not add to that of an ICMP error.
#[inline(never)]
fn lead_to_holder<A: Family>(
    way: &mut Way,
    ip: &Ip<A>,
    port: &Port,
    holder: u64,
    node: &Node,
) -> u32 {
    let Ok(config) = config() else { return 0 };
    let mtu = guard::path_mtu(port.mtu, node.mtu);
    u32::from(way.back(config, holder, node, port.endpoint, ip, mtu).is_ok())
}

#[inline(never)]
fn lead_to_sender<A: Family>(way: &mut Way, ip: &Ip<A>, config: &Config, id: u64) -> u32 {
    let Some(endpoint) = get!(ENDPOINTS, &id) else { return 0 };
    u32::from(way.forward(config, id, config.node, endpoint, ip).is_ok())
}

#[inline(never)]
fn parse<A: Family>(skb: *mut __sk_buff, ip: &mut Ip<A>) -> u32 {
    // LLVM would otherwise pass the packet's bounds as numbers, which the verifier refuses.
    let skb = opaque(skb as usize) as *mut __sk_buff;
    u32::from(ip.parse(&TcContext::new(skb), L3).is_ok())
}

#[inline(always)]
fn to_host<A: Family>(ctx: &TcContext, port: &Port, ip: &Ip<A>) -> Verdict {
    if !flow::may_answer(ip.tcp_flags) && share::is_refused_by_host(port.identity) != 0 {
        return Err(Counter::DropFlowTable);
    }

    require_nft(ctx)?;
    source_check::tag(ctx);
    count(Counter::ToHost);
    Ok(PASS)
}

/// Passes a remote task's packet from the tunnel to its service's egress link.
#[inline(always)]
pub fn to_egress_link(ctx: &TcContext, identity: u64) -> Verdict {
    let is_sent = egress_receive(skb(ctx), identity) == REDIRECTED;
    Ok(if is_sent { REDIRECT } else { TC_ACT_SHOT as i32 })
}

/// This is a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn egress_receive(skb: *mut __sk_buff, identity: u64) -> u32 {
    outcome(try_receive(&TcContext::new(skb), identity))
}

#[inline(always)]
fn try_receive(ctx: &TcContext, identity: u64) -> Verdict {
    let id = egress::link(identity);
    let link = get!(ENDPOINTS, &id).filter(|link| link.identity == identity);
    let link = link.ok_or(Counter::DropEgressNoHolder)?;

    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, id), Mac::GATEWAY)?;
    count(Counter::FromTunnel);
    to_ingress(link.ifindex)
}

global! {
    /// Handles a frame at an egress link's ingress, which both directions pass.
    pub fn cross(ctx, ip: &mut Ip<A>, way: &mut Way) = try_cross as egress_cross4, egress_cross6
}

#[inline(always)]
fn try_cross<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, way: &mut Way) -> u32 {
    let Some(eth) = read::<EthHeader>(ctx, 0) else { return 0 };
    let dst = Mac::from_words(eth.dst);
    // The host's own multicast, such as listener reports, is no lost traffic.
    if dst.is_group() || !carries::<A>(&eth) {
        return 0;
    }

    outcome(match parse(skb(ctx), ip) {
        0 => Err(Counter::DropMalformed),
        _ if egress::is_link(dst.id()) => from_sender(ctx, ip),
        _ => to_sender(ctx, ip, way, dst.id()),
    })
}

#[inline(always)]
fn from_sender<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> Verdict {
    let port = get!(PORTS, &ifindex(ctx)).ok_or(Counter::DropNoEndpoint)?;
    let config = config()?;

    if is_inside(ip) != 0 {
        return Err(Counter::DropEgressSender);
    }
    if exit(port.identity, ip) != config.node {
        return Err(Counter::DropEgressNoHolder);
    }
    if !ip.is(shape::LATER) && is_node_port(config, ip) {
        return Err(Counter::DropNodePort);
    }
    to_host(ctx, port, ip)
}

#[inline(always)]
fn to_sender<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, way: &mut Way, id: u64) -> Verdict {
    let config = config()?;
    if lead_to_sender(way, ip, config, id) == 0 {
        return Err(Counter::DropNoEndpoint);
    }

    if let Some(verdict) = oversize(ctx, config, ip, way.mtu, way.encrypted != 0) {
        // The packet is now an error from the task, which the host translates for the peer.
        verdict?;
        require_nft(ctx)?;
        return Ok(PASS);
    }
    count(Counter::ToTunnel);
    Ok(TUNNEL)
}
