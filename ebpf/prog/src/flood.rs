//! Broadcast and multicast: each endpoint in the network's [lists](list) gets a copy.
//!
//! A copy for another node passes `from_task` again, and is tunnelled like a unicast frame to one
//! endpoint there. That node then makes the copies for its own endpoints.

pub mod progress;

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT},
    helpers::generated as bpf,
    macros::map,
    maps::Array,
    programs::TcContext,
};
use mesh_ebpf_abi::{
    Counter, EP_FILTERED, Endpoint, PORT_FILTERED, PORT_LOCAL, PORT_OPEN, PORT_ROUTER, Port, list,
};
use mesh_ebpf_core::{
    guard,
    mac::{self, Mac},
    wire::{PROTOCOL_UDP, is_extension},
};

use self::progress::{Flood, audience};
use crate::{
    flows,
    global::global,
    interface,
    ip::{Family, Ip},
    link_local,
    maps::{ENDPOINTS, count, get},
    packet::{INGRESS, Verdict, encode, ifindex, opaque, settle, skb, write, zero},
    peer,
    routes::{self, is_group, is_sender},
    work::Work,
};

/// The mark of a copy, whose original has passed the sender's checks. A task cannot forge it,
/// because the kernel clears the mark of a packet that leaves its network namespace.
const COPY_MARK: u32 = 0x6d63_7079;

/// A task may send as much at once as in this time.
const BURST_NS: u64 = 1_000_000_000;
const SENDERS: u32 = 4096;
/// By the ifindex of a task's veth: when its rate limit has the whole burst again.
#[map]
static MULTICAST_DUE: Array<u64> = Array::with_max_entries(SENDERS, 0);

/// See [`mesh_ebpf_abi::map::GROUPS_UNTIL`].
#[map]
static GROUPS_UNTIL: Array<u64> = Array::with_max_entries(1, 0);

#[inline(always)]
pub fn is_copy(ctx: &TcContext) -> bool {
    // SAFETY: the context is valid for the program's run.
    unsafe { (*skb(ctx)).mark == COPY_MARK }
}

/// Handles a task's packet to a broadcast or multicast MAC.
#[inline(always)]
pub fn from_task<A: Family>(ctx: &TcContext, port: &Port, work: &mut Work<A>, dst: Mac) -> Verdict {
    if dst.kind() == mac::COPY && is_copy(ctx) {
        return Ok(to_node(skb(ctx), port, work, dst.id()));
    }
    let Work { ip, flood, .. } = work;
    if port.flags & PORT_OPEN == 0 {
        let is_sent = ip.tuple.protocol == PROTOCOL_UDP
            && port.flags & PORT_FILTERED == 0
            && guard::source_addr_any(port, ip.tuple.src).is_ok()
            && is_group(port.vni, ip.tuple.dst);
        return match is_sent {
            true => flood.begin(port.vni, port.endpoint, port.identity, audience::UNFILTERED),
            false => Err(Counter::DropMulticast),
        };
    }
    // A task must not pose as a router, and an extension header could hide such a message.
    let protocol = ip.tuple.protocol;
    let is_control = protocol == A::ICMP && ip.icmp[0] != A::ECHO || is_extension(protocol);
    // With any other destination, a sender could use a broadcast MAC to reach a peer at the address
    // that the peer has on another network.
    if A::IS_V6 && is_control || !is_group(port.vni, ip.tuple.dst) {
        return Err(Counter::DropMulticast);
    }
    if !is_sender(A::of_port(port), ip.tuple.src) || A::IS_V6 && is_borrowed(port, ip) != 0 {
        return Err(Counter::DropSourceAddr);
    }
    // A group counts as the sender's own workload. As an address it would match rules that are
    // meant for the outside, such as one for 0.0.0.0/0.
    interface::sent(ctx, ip, port, peer::TASK, port.identity)?;
    if !is_within_rate(ctx, port) {
        return Err(Counter::DropMulticastRate);
    }
    if A::IS_V6 {
        // Linux 6.1 requires a result of a global function, which the compiler drops if unused.
        opaque(link_local::expect_replies(ctx, ip, port.vni, port.endpoint) as usize);
    }
    let audience = if port.flags & PORT_LOCAL == 0 { audience::NODES } else { audience::ALLOWED };
    flood.begin(port.vni, port.endpoint, port.identity, audience)
}

/// Returns 1 if the source is a neighbour's link-local address. Rules could take such a packet for
/// that neighbour's reply.
#[inline(never)]
fn is_borrowed<A: Family>(port: &Port, ip: &Ip<A>) -> u32 {
    let owner = link_local::owner(port.vni, ip.tuple.src);
    u32::from(owner.is_some_and(|id| id != port.endpoint))
}

#[inline(always)]
fn is_within_rate(ctx: &TcContext, port: &Port) -> bool {
    let Some(due) = MULTICAST_DUE.get_ptr_mut(ifindex(ctx) % SENDERS) else { return false };
    // SAFETY: the context is valid for the program's run. The entry lives as long as the map, and
    // any value is valid. A race between CPUs lets one more packet pass.
    let (packets, due) = unsafe { ((*skb(ctx)).gso_segs.max(1), &mut *due) };
    let now = flows::now();
    let start = now.max(*due);
    let is_within = start - now < BURST_NS || port.multicast_ns == 0;
    if is_within {
        *due = start + u64::from(packets) * u64::from(port.multicast_ns);
    }
    is_within
}

/// Tunnels a copy to the node of the endpoint `id`. Multicast gets no ICMP error, so a copy that is
/// too large for the path is fragmented. Returns an encoded verdict.
#[inline(never)]
fn to_node<A: Family>(skb: *mut __sk_buff, port: &Port, work: &mut Work<A>, id: u64) -> i32 {
    encode(try_to_node(&TcContext::new(skb), port, work, id))
}

#[inline(always)]
fn try_to_node<A: Family>(
    ctx: &TcContext,
    port: &Port,
    Work { ip, way, .. }: &mut Work<A>,
    id: u64,
) -> Verdict {
    ctx.set_mark(0);
    let endpoint = get!(ENDPOINTS, &id).ok_or(Counter::DropNoEndpoint)?;
    let (dst, src) = (Mac::new(mac::ENDPOINT, id), Mac::new(mac::ENDPOINT, port.endpoint));
    // The kernel does not redirect a frame with a group MAC to a neighbour.
    write(ctx, 0, dst.words())?;
    count(Counter::ToTunnel);
    way.lead(port.vni, dst, src, endpoint, ip, guard::path_mtu(port.mtu, endpoint.mtu))
}

/// The step that makes the copies.
#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, Work { ip, flood, .. }: &mut Work<A>) -> Verdict {
    let is_resolution = flood.audience >= audience::NEIGHBOURS;
    if !is_resolution {
        write(ctx, 0, Mac::of_group(ip.tuple.dst).words())?;
    }
    ctx.set_mark(COPY_MARK);
    (flood.list, flood.last, flood.copies) = (list::LOCAL, zero(), 0);
    for _ in 0..2 * list::MAX + 1 {
        if visit_next(ctx, ip, flood) == 0 {
            break;
        }
    }
    settle(flood);
    if flood.audience >= audience::NEIGHBOURS && flood.copies == 0 {
        return Err(if A::IS_V6 { Counter::DropNeighbour } else { Counter::DropArp });
    }
    // A local network has no list if its containers may not reach each other.
    if flood.list == list::LOCAL && flood.last == 0 {
        return Err(Counter::DropMulticast);
    }
    count(Counter::ToLocal);
    Ok(TC_ACT_SHOT as i32)
}

global! {
    /// Gives the next endpoint its copy, and returns 0 after the last. As a global function, the
    /// body of the loop is verified only once.
    fn visit_next(ctx, ip: &mut Ip<A>, flood: &mut Flood) = try_visit_next as flood4, flood6
}

#[inline(always)]
fn try_visit_next<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, flood: &mut Flood) -> u32 {
    let Some(id) = flood.following() else {
        if flood.audience != audience::NODES || flood.list != list::LOCAL {
            return 0;
        }
        let now = flows::now();
        let knows_groups = GROUPS_UNTIL.get(0).is_some_and(|until| now < *until);
        flood.list = if knows_groups { Mac::of_group(ip.tuple.dst).0 } else { list::BROADCAST };
        flood.last = zero();
        if flood.following().is_none() {
            flood.list = list::OTHER_GROUPS;
        }
        return 1;
    };
    flood.last = id;
    let Some(to) = get!(ENDPOINTS, &id).filter(|it| id != flood.sender && it.vni == flood.vni)
    else {
        return 1;
    };
    let (link, flags) = if flood.list != list::LOCAL {
        if write(ctx, 0, Mac::new(mac::COPY, id).words()).is_err() {
            return 0;
        }
        (ifindex(ctx), INGRESS)
    } else if may_receive(ctx, ip, flood, to) {
        (to.ifindex, 0)
    } else {
        return 1;
    };
    // SAFETY: the helper takes only the context and integers. It queues the copy in the CPU's
    // backlog.
    unsafe { bpf::bpf_clone_redirect(skb(ctx), link, flags) };
    flood.copies += 1;
    1
}

#[inline(always)]
fn may_receive<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, flood: &Flood, to: &Endpoint) -> bool {
    match flood.audience {
        audience::ROUTERS => routes::has_flag(to, PORT_ROUTER),
        audience::NEIGHBOURS => true,
        audience::UNFILTERED => to.flags & EP_FILTERED == 0,
        _ => interface::received(ctx, ip, to, peer::TASK, flood.identity).is_ok(),
    }
}
