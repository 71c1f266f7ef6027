//! Keeps a wrong backend from resetting a connection to a routed address.
//!
//! A router may move a connection to a node that has no entry for it, and whose hash finds another
//! backend. That backend answers with a reset. The reset goes to this node's daemon instead of the
//! client, and the daemons look for the right backend before the client's retransmission arrives.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    ADDR_GATEWAY, AddrKey, Counter, FLOW_MESH, FLOW_STATE_REVIVED, FlowKey, FlowValue,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    flow,
    mac::{self, Mac},
    wire::{EthHeader, TCP_RST},
    withheld::{ETHERTYPE, is_withheld, revives},
};

use crate::{
    flows,
    global::{self, argument},
    ip::{Family, Ip},
    maps::{ADDRESSES, count, get},
    packet::{L3, LOOPBACK, Verdict, header, opaque, to_ingress},
    translate,
};

/// Whether a router may move the connections between these addresses.
#[inline(always)]
fn is_routed(client: V6, called: V6) -> bool {
    // A client on a node has the called address as its source.
    let key = AddrKey { vni: 0, addr: called.wide() };
    client != called && get!(ADDRESSES, &key).is_some_and(|found| found.kind == ADDR_GATEWAY)
}

/// Revives an ended flow if a client's segment may belong to a later connection. Call this before
/// [`flows::Entry::advance`].
#[inline(always)]
pub fn note_segment(key: &FlowKey, value: &FlowValue, flags: u8, now_ns: u64) {
    if revives(value, flags, now_ns) {
        // Linux 6.1 requires a result, which the compiler drops if it is unused.
        opaque(revive_flow(core::ptr::from_ref(key).cast_mut()) as usize);
    }
}

/// The rare part of [`note_segment`], as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn revive_flow(key: *mut FlowKey) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let key = &global::copy(key);
    let called = V6::narrow(key.dst);
    if !is_routed(V6::narrow(key.src), called) {
        return 0;
    }

    let now = flows::now();
    let Some(entry) = flows::find(key, now) else { return 0 };
    entry.revive(now);

    let mut reply_key = global::copy(key);
    let _ = flow::write_partner_of(FLOW_MESH, key, entry.value(), &mut reply_key);

    // At the time 0 no entry has timed out. Another flow may have taken this one over.
    if let Some(reply) = flows::find(&reply_key, 0)
        && V6::narrow(reply.value().addr) == called
        && reply.value().port_be == key.dport_be
        && reply.value().client_port_be == key.sport_be
    {
        reply.revive(now);
    }
    1
}

/// Whether a backend's segment must be [diverted](divert). The last key of `ip`, and `state`, are
/// those of its flow's reply entry.
#[inline(always)]
pub fn is_due<A: Family>(ctx: &TcContext, ip: &Ip<A>, state: u16) -> bool {
    if ip.tcp_flags != TCP_RST && state & FLOW_STATE_REVIVED == 0 {
        return false;
    }

    // A backend that retransmits data knows the connection.
    let has_data = ctx.len() as usize > L3 + usize::from(ip.headers);
    let key = core::ptr::from_ref(ip.last_key()).cast_mut();
    !has_data && segment_is_withheld(key, ip.tcp_flags.into()) != 0
}

/// The rare part of [`is_due`], as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn segment_is_withheld(key: *mut FlowKey, flags: u32) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let now = flows::now();
    let Some(entry) = flows::find(&global::copy(key), now) else { return 0 };

    let value = entry.value();
    let age_ns = now.saturating_sub(entry.started_ns());
    if !is_withheld(value.state, flags as u8, age_ns) {
        return 0;
    }
    is_routed(V6::narrow(key.dst), V6::narrow(value.addr)).into()
}

/// Hands a segment to the daemon, in a frame that names the flow's ingress node and its backend.
#[inline(always)]
pub fn divert(ctx: &TcContext, node: u64, backend: u64) -> Verdict {
    let (to, from) = (Mac::new(mac::MESH_RETURN, node), Mac::new(mac::MESH_FORWARD, backend));
    translate::ethernet(ctx, to, from)?;

    let ethernet = header::<EthHeader>(ctx, 0).ok_or(Counter::DropHelper)?;
    // SAFETY: `header` has checked the packet's bounds. See `packet::read` about alignment.
    unsafe { (*ethernet).ethertype_be = ETHERTYPE.to_be() };

    count(Counter::DropResetWithheld);
    to_ingress(LOOPBACK)
}
