//! Answers tasks' ARP requests and IPv6 neighbour solicitations, by rewriting each into its reply.
//!
//! Only a container that routes knows the addresses that it has added. So on a local network it
//! gets the requests for addresses that are not leased, and its neighbours get its answers.

use aya_ebpf::{bindings::TC_ACT_SHOT, programs::TcContext};
use mesh_ebpf_abi::{ADDR_ENDPOINT, AddrKey, Counter, PORT_GATEWAY, PORT_LOCAL, PORT_ROUTER, Port};
use mesh_ebpf_core::{
    arp,
    family::{Address, V6},
    guard, icmp6,
    mac::{self, Mac},
    wire::{ArpPacket, IcmpHeader, PROTOCOL_HOP_BY_HOP, PROTOCOL_ICMPV6},
};

use crate::{
    flood::progress::{Flood, audience},
    ip::{Family, Ip},
    ipv6::{Header, ip_header},
    maps::{ADDRESSES, ENDPOINTS, count, get},
    packet::{L3, L4_V6, Verdict, encode, header, ifindex, read, resize, to_link, write},
    routes, translate,
};

/// Resolves an address to the MAC that a task must send to.
#[inline(always)]
fn resolve<A: Address>(port: &Port, wanted: A) -> Option<Mac> {
    if port.flags & (PORT_GATEWAY | PORT_LOCAL) == PORT_GATEWAY {
        // This is the task's default-route interface, whose only neighbour is the gateway.
        return Some(Mac::GATEWAY);
    }
    let found = get!(ADDRESSES, &AddrKey { vni: port.vni, addr: wanted.wide() })?;
    Some(if found.kind == ADDR_ENDPOINT {
        Mac::new(mac::ENDPOINT, found.endpoint)
    } else {
        Mac::GATEWAY
    })
}

/// Rewrites a frame's destination MAC to match the current owner of its destination IP address.
/// Returns the new MAC, or 0 on failure. A frame to a router keeps `dst` if there is no owner.
///
/// A freed address may be reused at once, while the sender has cached the former owner's MAC. Only
/// the sender's node readdresses a frame, and before any rule applies, so both ends judge the
/// packet as one for the new owner.
#[inline(never)]
pub fn readdress<A: Family>(ctx: &TcContext, port: &Port, ip: &Ip<A>, dst: Mac) -> u64 {
    match resolve(port, ip.tuple.dst) {
        Some(mac) => write(ctx, 0, mac.words()).map_or(0, |()| mac.0),
        None if get!(ENDPOINTS, &dst.id()).is_some_and(routes::is_router) => dst.0,
        None => 0,
    }
}

/// Checks that a task may claim an address in ARP or neighbour discovery.
#[inline(always)]
fn check_claim<A: Address>(port: &Port, address: A) -> Result<(), Counter> {
    match guard::source_addr_any(port, address) {
        Err(reason) if routes::may_claim(port, address) == 0 => Err(reason),
        _ => Ok(()),
    }
}

/// Passes on a message that the programs cannot answer, or else drops it.
#[inline(always)]
fn relay(port: &Port, flood: &mut Flood, is_request: bool, otherwise: Counter) -> Verdict {
    let audience = match port.flags & (PORT_LOCAL | PORT_ROUTER) {
        PORT_LOCAL if is_request => audience::ROUTERS,
        PORT_LOCAL | 0 => return Err(otherwise),
        _ => audience::NEIGHBOURS,
    };
    flood.begin(port.vni, port.endpoint, port.identity, audience)
}

/// Answers an ARP request in place, if its address is leased.
#[inline(always)]
pub fn answer_arp(ctx: &TcContext, port: &Port, flood: &mut Flood) -> Verdict {
    let request: ArpPacket = read(ctx, L3).ok_or(Counter::DropMalformed)?;
    if !arp::is_valid(&request) {
        return Err(Counter::DropMalformed);
    }
    // An ARP probe (RFC 5227) has no sender address yet, so there is no address to check for
    // spoofing.
    let sender = arp::addr(request.sender_addr);
    if sender != 0 {
        check_claim(port, sender)?;
    }
    let wanted = arp::wanted(&request, u32::of_port(port));
    let Some(mac) = wanted.and_then(|wanted| resolve(port, wanted)) else {
        return relay(port, flood, wanted.is_some(), Counter::DropArp);
    };
    let (eth, reply) = arp::reply(&request, mac);
    write(ctx, 0, eth)?;
    write(ctx, L3, reply)?;
    count(Counter::ArpAnswered);
    to_link(ifindex(ctx))
}

/// The ICMPv6 types that a task's kernel multicasts on its own (RFC 4861). Any other type, such as
/// a router advertisement, comes from an application and is counted as dropped multicast.
const ROUTER_SOLICITATION: u8 = 133;
const NEIGHBOUR_ADVERTISEMENT: u8 = 136;

/// Whether an IPv6 packet belongs to neighbour discovery. All neighbour solicitations do, and a
/// router's advertisements of its addresses. So do the multicasts that a task's kernel sends by
/// itself from `::` or a link-local address.
#[inline(always)]
pub fn is_discovery(ctx: &TcContext, port: &Port) -> bool {
    let Some(ip) = ip_header(ctx, L3) else { return false };
    match (ip.next_header, read::<u8>(ctx, L4_V6)) {
        (PROTOCOL_ICMPV6, Some(icmp6::SOLICITATION)) => true,
        (PROTOCOL_ICMPV6, Some(NEIGHBOUR_ADVERTISEMENT)) if port.flags & PORT_ROUTER != 0 => true,
        (PROTOCOL_ICMPV6, Some(ROUTER_SOLICITATION | NEIGHBOUR_ADVERTISEMENT))
        | (PROTOCOL_HOP_BY_HOP, _) => {
            ip.dst.is_group() && (ip.src == V6::NONE || ip.src.is_link_local())
        }
        _ => false,
    }
}

/// Answers or drops a task's IPv6 neighbour discovery packet (see [`is_discovery`]). Returns the
/// verdict, packed into an `i32` by `encode`.
#[inline(never)]
pub fn answer_discovery(ctx: &TcContext, port: &Port, flood: &mut Flood) -> i32 {
    encode(try_answer(ctx, port, flood))
}

/// The fixed part of a neighbour solicitation or advertisement, without options.
#[repr(C)]
struct Message {
    ip: Header,
    icmp: IcmpHeader,
    target: V6,
}

#[inline(always)]
fn try_answer(ctx: &TcContext, port: &Port, flood: &mut Flood) -> Verdict {
    let ip = ip_header(ctx, L3).ok_or(Counter::DropMalformed)?;
    let (asker, kind) = (ip.src, read(ctx, L4_V6).filter(|_| ip.next_header == PROTOCOL_ICMPV6));
    let is_answer = kind == Some(NEIGHBOUR_ADVERTISEMENT) && port.flags & PORT_ROUTER != 0;
    // A solicitation from `::` is duplicate address detection. mesh never assigns an address twice,
    // so it needs no answer.
    if !is_answer && (kind != Some(icmp6::SOLICITATION) || asker == V6::NONE) {
        count(Counter::NeighbourIgnored);
        return Ok(TC_ACT_SHOT as i32);
    }
    let target: V6 = read(ctx, L4_V6 + IcmpHeader::LEN).ok_or(Counter::DropMalformed)?;
    let own = V6::of_port(port);
    if own == V6::NONE {
        return Err(Counter::DropIpv6);
    }
    // When a task's kernel re-checks a cached neighbour, it sends the solicitation from its
    // link-local address. So those are exempt from the spoofing check, unless they are leased.
    let claimed = if is_answer { target } else { asker };
    if !claimed.is_link_local() || routes::is_leased(port.vni, claimed) {
        check_claim(port, claimed)?;
    }
    if !is_answer && (target == own || target.is_reserved()) {
        return Err(Counter::DropNeighbour);
    }
    let Some(mac) = resolve(port, target).filter(|_| !is_answer) else {
        return relay(port, flood, true, Counter::DropNeighbour);
    };
    resize(ctx, L4_V6 as u32 + u32::from(icmp6::ADVERTISEMENT_LEN))?;
    let (icmp, option) = icmp6::advertisement(target, asker, mac);
    write(ctx, L3 + size_of::<Message>(), option)?;
    // SAFETY: within the packet, as just checked; see `packet::read` about alignment.
    let message = unsafe { &mut *header::<Message>(ctx, L3).ok_or(Counter::DropHelper)? };
    message.icmp = icmp;
    message.ip = Header::new(target, asker, PROTOCOL_ICMPV6, icmp6::ADVERTISEMENT_LEN);
    message.ip.hop_limit = icmp6::NEIGHBOUR_HOPS;
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, port.endpoint), mac)?;
    count(Counter::NeighbourAnswered);
    to_link(ifindex(ctx))
}
