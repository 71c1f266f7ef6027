//! Tracks outbound flows whose source port is also a published port. They come from host processes
//! or masqueraded tasks. Their replies arrive at the published port, but belong to the host.
//!
//! These flows are recorded at egress. Every other packet to a published port belongs to the
//! routing mesh. That includes packets from the middle of an unknown connection, because a client's
//! flow can move from one ingress node to another.

use aya_ebpf::{bindings::__sk_buff, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{Config, Counter, FLOW_HOST, FLOW_MESH, FLOW_STATE_ALONE, FlowKey};
use mesh_ebpf_core::{
    flow,
    hash::Tuple,
    icmp,
    wire::{PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP, TCP_RST, TcpHeader},
};

use crate::{
    fib, flows,
    ip::{Family, Ip},
    local,
    maps::{ENDPOINTS, POLICY_NETNS, PORTS, count, get},
    packet::{PASS, Verdict, arrived_by, ifindex, read},
    published,
};

/// Records the flow of a packet that the host sends, if its source port is also a published port.
/// The replies would otherwise be mistaken for clients of that port.
///
/// The IP header is at offset `AT`. `group` is set for broadcast and multicast.
#[inline(always)]
pub fn leaves<A: Family, const AT: usize>(
    ctx: &TcContext,
    config: &Config,
    group: bool,
    tuple: &Tuple<A>,
) {
    if published::reserved::<A>(tuple.protocol, tuple.sport_be).is_none() {
        return;
    }
    // The unspecified source counts as the host's too, because a DHCP client sends before it has an
    // address (RFC 2131).
    let own = tuple.src == A::NONE || local::answers(ctx, tuple.src);
    let tunnel = tuple.protocol == PROTOCOL_UDP && tuple.dport_be == config.vxlan_port_be;
    if !own || tunnel {
        return;
    }
    let flags = if tuple.protocol == PROTOCOL_TCP {
        read::<TcpHeader>(ctx, AT + A::HEADER).map_or(0, |tcp| tcp.flags)
    } else {
        0
    };
    let mut key = flow::key_any(FLOW_HOST, 0, &icmp::reversed(tuple));
    if group {
        flow::to_group(&mut key);
    }
    note(&mut key, u32::from(group), u32::from(flags), arrived_by(ctx));
}

/// Creates or updates the entry for a flow that the host opened. `flags` are the packet's TCP
/// flags. `group` is nonzero for broadcast and multicast. `link` is where a forwarded packet came
/// from.
#[inline(never)]
fn note(key: &mut FlowKey, group: u32, flags: u32, link: u32) {
    let (now, flags) = (flows::now(), flags as u8);
    if let Some(entry) = flows::find(key, now)
        && entry.advance(key, false, flags, now)
    {
        return;
    }
    if flags & TCP_RST != 0 {
        return;
    }
    if group == 0 {
        // A client of the routing mesh may have the same tuple, and its flow comes first.
        key.kind = FLOW_MESH;
        if let Some(entry) = flows::find(key, now) {
            if key.protocol == PROTOCOL_UDP && get!(PORTS, &link).is_some() {
                // A backend on another node would not learn that its flow has ended. It would go on
                // sending through this node, and lose all replies.
                let value = entry.value();
                let stays = value.state & FLOW_STATE_ALONE != 0 || !entry.is_half_open(key);
                if stays && get!(ENDPOINTS, &{ value.endpoint }).is_some() {
                    // The daemon finds the two entries, and gives the task another source port.
                    key.kind = FLOW_HOST;
                    flows::note(key, now, link);
                    count(Counter::PortCollision);
                    return;
                }
            } else if !entry.is_half_open(key) {
                return;
            }
            entry.forget(key);
        }
        key.kind = FLOW_HOST;
    }
    flows::note(key, now, link);
}

/// Handles a packet that is addressed to a published port but is really a reply, to this host or to
/// a masqueraded task. Such a packet is passed to the host's stack. Returns `None` for any other
/// packet.
#[inline(always)]
pub fn answered<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> Option<Verdict> {
    let flags = ip.tcp_flags;
    if is_answer::<A>(ctx.skb.skb, ip.key(FLOW_HOST, 0), flags.into()) == 0 {
        return None;
    }
    count(Counter::HostAnswer);
    Some(Ok(PASS))
}

/// Returns 1 if the packet with this key is a reply to the host. `flags` are the TCP flags. The key
/// may be overwritten.
#[inline(never)]
fn is_answer<A: Family>(skb: *mut __sk_buff, key: &mut FlowKey, flags: u32) -> u32 {
    let flags = flags as u8;
    let tcp = key.protocol == PROTOCOL_TCP;
    if tcp && !flow::may_answer(flags) {
        return 0;
    }
    let now = flows::now();
    if let Some(entry) = flows::find(key, now) {
        entry.advance(key, true, flags, now);
        return 1;
    }
    if tcp {
        // No flow is recorded, but the packet is still a reply if the host has a connected socket
        // for it. That socket may have connected before the port was published or the BPF programs
        // were loaded.
        let state = socket::<A>(skb, key);
        return u32::from(state < 32 && CONNECTED >> state & 1 != 0);
    }
    flow::to_group(key);
    u32::from(flows::find(key, now).is_some())
}

/// A bit mask of the TCP states that have a peer (`include/net/tcp_states.h`). It excludes closed
/// and listening sockets, and inbound connections that are still in their handshake.
const CONNECTED: u32 = 1 << 1 | 1 << 2 | 1 << 4 | 1 << 5 | 1 << 6 | 1 << 8 | 1 << 9 | 1 << 11;

/// The state that is reported for every UDP socket, since only its existence matters.
const UNCONNECTED: u32 = 7;

/// Returns the state of the host's socket that would receive this flow, or 0 if there is none.
#[inline(never)]
pub fn socket<A: Family>(skb: *mut __sk_buff, key: &FlowKey) -> u32 {
    let FlowKey { sport_be, dport_be, protocol, .. } = *key;
    let (src, dst) = (A::narrow(key.src), A::narrow(key.dst));
    socket_in(skb, &Tuple { src, dst, sport_be, dport_be, protocol }, CURRENT_NETNS)
}

/// Returns 1 if the task that sent the packet has an open TCP connection that would receive this
/// flow. A socket in TIME-WAIT does not count, because its peer has closed.
#[inline(never)]
pub fn task_is_connected<A: Family>(skb: *mut __sk_buff, key: &FlowKey) -> u32 {
    const TIME_WAIT: u32 = 1 << 6;
    let Some(netns) = task_netns(ifindex(&TcContext::new(skb))) else { return 0 };
    let FlowKey { sport_be, dport_be, .. } = *key;
    let (src, dst, protocol) = (A::narrow(key.src), A::narrow(key.dst), PROTOCOL_TCP);
    let state = socket_in(skb, &Tuple { src, dst, sport_be, dport_be, protocol }, netns);
    (CONNECTED & !TIME_WAIT).wrapping_shr(state) & 1
}

/// The id of the namespace behind a task's veth.
#[inline(always)]
pub fn task_netns(link: u32) -> Option<u64> {
    u64::try_from(*get!(POLICY_NETNS, &link)?).ok()
}

/// Like [`socket`], in the network namespace with this id.
#[inline(always)]
pub fn socket_in<A: Family>(skb: *mut __sk_buff, tuple: &Tuple<A>, netns: u64) -> u32 {
    if tuple.protocol == PROTOCOL_SCTP {
        return 0;
    }
    // Build a `struct bpf_sock_tuple`. The kernel infers the address family from its size.
    let ([a, b, c, d], [e, f, g, h]) = (fib::words(tuple.src), fib::words(tuple.dst));
    let ports = u32::from(tuple.dport_be) << 16 | u32::from(tuple.sport_be);
    let (mut long, mut short) = ([a, b, c, d, e, f, g, h, ports], [a, e, ports]);
    let (at, size) = if A::IS_V6 { (long.as_mut_ptr(), 36) } else { (short.as_mut_ptr(), 12) };
    // SAFETY: the tuple lives across the call. The socket is released, and is not used afterwards.
    unsafe {
        if tuple.protocol != PROTOCOL_TCP {
            let socket = bpf::bpf_sk_lookup_udp(skb.cast(), at.cast(), size, netns, 0);
            if socket.is_null() {
                return 0;
            }
            bpf::bpf_sk_release(socket.cast());
            return UNCONNECTED;
        }
        let socket = bpf::bpf_skc_lookup_tcp(skb.cast(), at.cast(), size, netns, 0);
        if socket.is_null() {
            return 0;
        }
        let state = (*socket).state;
        bpf::bpf_sk_release(socket.cast());
        state
    }
}

/// `BPF_F_CURRENT_NETNS`.
const CURRENT_NETNS: u64 = u64::MAX;
