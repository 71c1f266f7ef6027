//! Keeps a task's flows apart at the backend.
//!
//! A task may use one source port both for a VIP and for a backend's own address. Once the VIP is
//! translated, the two flows would have the same addresses and ports. So one of them gets another
//! source port: the later one for TCP, and the one through the VIP for UDP. Direct flows have no
//! entries otherwise, so the task's sockets tell which ports they use.

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_or};

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    Counter, FLOW_STATE_COUNTED, FLOW_STATE_HAIRPIN, FLOW_VIP, FLOW_VIP_REPLY, FlowKey, FlowValue,
    VIP_CLIENTS_CAPACITY,
};
use mesh_ebpf_core::{
    flow,
    wire::{PROTOCOL_SCTP, PROTOCOL_TCP, PROTOCOL_UDP},
};

use crate::{
    flows::{self, PORT_ATTEMPTS},
    global::{self, global},
    host,
    ip::{Family, Ip},
    maps::{ENDPOINTS, VIP_CLIENTS, count, get, load},
    packet::{ifindex, settle, zero},
    share,
};

/// The bits of an entry of `VIP_CLIENTS`. They spare a task the look-ups that it cannot need.
mod has {
    /// The task may have sent UDP to a VIP. Earlier releases set this bit for every flow.
    pub const DATAGRAMS: u64 = 1;
    /// The task has sent another protocol to a VIP.
    pub const STREAMS: u64 = 2;
    /// A direct connection of the task got another source port.
    pub const MOVED: u64 = 4;
}

/// What [`separate`] and [`inspect`] find out about a direct packet.
mod found {
    pub const FAILURE: u32 = 0;
    /// The packet keeps its source port.
    pub const PLAIN: u32 = 1;
    /// The packet's connection has the entries of a flow whose VIP is the backend's own address.
    pub const MOVED: u32 = 2;
    /// The packet collides with a flow. The key and the target of the flow to open are set.
    pub const COLLISION: u32 = 3;
}

#[inline(always)]
fn mark(ctx: &TcContext, bits: u64) {
    if let Some(at) = VIP_CLIENTS.get_ptr_mut(ifindex(ctx) % VIP_CLIENTS_CAPACITY)
        && load!(*at) & bits != bits
    {
        // SAFETY: the entry is aligned, and lives as long as the map.
        unsafe { atomic_or::<u64, u64, { SeqCst }>(at, bits) };
    }
}

/// Notes that the task calls a VIP, so that its replies are translated. A flow's first packet is
/// not enough: the flow may be older than the task's link, as when its address is reused.
#[inline(always)]
pub fn note_client(ctx: &TcContext, protocol: u8) {
    mark(ctx, if protocol == PROTOCOL_UDP { has::DATAGRAMS } else { has::STREAMS });
}

/// Whether a packet to an endpoint's own address needs another source port. If the packet begins a
/// collision, this first moves one of the two flows.
#[inline(always)]
pub fn is_moved<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, vni: u32) -> Result<bool, Counter> {
    if VIP_CLIENTS.get(ifindex(ctx) % VIP_CLIENTS_CAPACITY).is_none_or(|bits| *bits == 0) {
        return Ok(false);
    }
    match separate(ctx, ip, vni) {
        found::FAILURE => Err(Counter::DropFlowTable),
        found => Ok(found == found::MOVED),
    }
}

global! {
    /// Returns a constant of [`found`], other than `COLLISION`.
    fn separate(ctx, ip: &mut Ip<A>; vni: u32) = try_separate as separate_flows4, separate_flows6
}

#[inline(always)]
fn try_separate<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, vni: u32) -> u32 {
    let has = VIP_CLIENTS.get(ifindex(ctx) % VIP_CLIENTS_CAPACITY).map_or(0, |bits| *bits);
    let may_collide = match ip.tuple.protocol {
        PROTOCOL_TCP => has & has::MOVED != 0 || !flow::may_answer(ip.tcp_flags),
        PROTOCOL_UDP => has & has::DATAGRAMS != 0,
        _ => false,
    };
    if !may_collide || !ip.has_ports() {
        return found::PLAIN;
    }
    let found = inspect(ctx, ip, vni);
    if found != found::COLLISION {
        return found;
    }
    if choose_port(ctx, ip, 1) == 0 || create(ctx, ip) == 0 {
        return found::FAILURE;
    }
    if ip.tuple.protocol == PROTOCOL_UDP {
        return found::PLAIN;
    }
    mark(ctx, has::MOVED);
    found::MOVED
}

global! {
    /// Looks for the flows that concern a direct packet. Returns a constant of [`found`].
    fn inspect(ctx, ip: &mut Ip<A>; vni: u32) = try_inspect as inspect_ports4, inspect_ports6
}

#[inline(always)]
fn try_inspect<A: Family>(_: &TcContext, ip: &mut Ip<A>, vni: u32) -> u32 {
    let (now, is_tcp) = (flows::now(), ip.tuple.protocol == PROTOCOL_TCP);
    let (mut key, mut reply) = (global::copy(ip.key(FLOW_VIP, vni)), global::copy(ip.last_key()));
    if is_tcp {
        if let Some(own) = flows::find(&key, now) {
            if !flow::restarts(own.value().state, ip.tcp_flags) {
                return found::MOVED;
            }
            // A new connection has the ports of an ended one, and may not need to move.
            if flow::write_partner_of(FLOW_VIP, &key, own.value(), &mut reply) {
                flows::remove(&key, own.value(), &reply);
            }
        }
        if flow::may_answer(ip.tcp_flags) {
            return found::PLAIN;
        }
    }
    settle(ip);
    reply = global::copy(ip.reversed_key(FLOW_VIP_REPLY, vni));
    let Some(rival) = flows::find(&reply, now) else { return found::PLAIN };
    let rival = rival.value();
    if flow::has_ended(rival.state) {
        return found::PLAIN;
    }
    (ip.target.endpoint, ip.target.addr, ip.target.state) = (rival.endpoint, ip.tuple.dst, 0);
    let is_dead = get!(ENDPOINTS, &{ rival.endpoint }).is_none();
    let moving = ip.key(FLOW_VIP, vni);
    if (is_dead || !is_tcp) && flow::write_partner_of(FLOW_VIP_REPLY, &reply, rival, moving) {
        key = global::copy(moving);
        ip.target.state = rival.state & FLOW_STATE_COUNTED;
        flows::remove(&key, rival, &reply);
    }
    // The flow's backend is gone, and another endpoint has its address now.
    if is_dead {
        return found::PLAIN;
    }
    found::COLLISION
}

global! {
    /// Creates the flow from the packet's last key to [`Ip::target`], and chooses its source port.
    /// Returns 0 on failure.
    pub fn open(ctx, ip: &mut Ip<A>) = try_open as vip_open4, vip_open6
}

#[inline(always)]
fn try_open<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> u32 {
    ip.target.client_port_be = ip.tuple.sport_be;
    // A task that is its own backend sees the VIP as the client, so nothing can collide.
    if ip.target.state & FLOW_STATE_HAIRPIN == 0 && choose_port(ctx, ip, 0) == 0 {
        return 0;
    }
    create(ctx, ip)
}

global! {
    /// Sets the target's source port to one that no other flow to the backend has. Attempt 0 is the
    /// task's own port, and the search begins at attempt `first`. Returns 0 if none is free.
    fn choose_port(ctx, ip: &mut Ip<A>; first: u32) = try_choose_port as choose_port4, choose_port6
}

#[inline(always)]
fn try_choose_port<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, first: u32) -> u32 {
    let (now, key) = (flows::now(), ip.last_key());
    let mut reply = FlowKey {
        src: ip.target.addr.wide(),
        dst: A::narrow(key.src).wide(),
        sport_be: key.dport_be,
        kind: FLOW_VIP_REPLY,
        ..*key
    };
    // The packet's hash is the same whenever the flow's entries have to be made again.
    let hash = ip.tuple.hash();
    for attempt in 0..PORT_ATTEMPTS {
        let key = ip.last_key();
        reply.dport_be = flow::client_port(key.sport_be, hash, attempt.wrapping_add(first));
        // A new flow may reuse the entry that an earlier flow with the same key has left.
        let is_free = flows::find(&reply, now).is_none_or(|other| {
            let other = other.value();
            flow::has_ended(other.state)
                || (A::narrow(other.addr), other.client_port_be)
                    == (A::narrow(key.dst), key.sport_be)
        });
        if is_free
            && (reply.protocol != PROTOCOL_TCP
                || host::task_is_connected::<A>(ctx.skb.skb, &reply) == 0)
        {
            ip.target.client_port_be = reply.dport_be;
            if reply.dport_be != ip.last_key().sport_be {
                count(Counter::FlowPortChanged);
            }
            return 1;
        }
        // SCTP's ports cannot be translated.
        if reply.protocol == PROTOCOL_SCTP {
            break;
        }
    }
    0
}

global! {
    /// Creates the flow's entries. Returns 0 on failure.
    fn create(ctx, ip: &mut Ip<A>) = try_create as vip_create4, vip_create6
}

#[inline(always)]
fn try_create<A: Family>(ctx: &TcContext, ip: &mut Ip<A>) -> u32 {
    let key = ip.last_key();
    let created = flows::create::<FLOW_VIP>(key, false, 0, |value| {
        *value = FlowValue {
            addr: ip.target.addr.wide(),
            endpoint: ip.target.endpoint,
            node: zero(),
            last_ns: flows::now(),
            port_be: key.dport_be,
            client_port_be: ip.target.client_port_be,
            state: ip.target.state,
            pad: 0,
        };
        value.pad = share::of_link(ifindex(ctx));
    });
    u32::from(created.is_ok())
}
