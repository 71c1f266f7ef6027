//! Keeps a wrong backend from resetting a connection to a routed address.
//!
//! A router may move a connection to a node that has no entry for it, and whose hash finds another
//! backend. That backend answers with a reset. The reset goes to this node's daemon instead of the
//! client, and the daemons look for the right backend before the client's retransmission arrives.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{ADDR_GATEWAY, AddrKey, Counter, FlowKey};
use mesh_ebpf_core::{
    family::{Address, V6},
    mac::{self, Mac},
    reset,
    wire::{EthHeader, TCP_RST},
};

use crate::{
    flows,
    global::{self, argument},
    maps::{ADDRESSES, count, get},
    packet::{LOOPBACK, Verdict, header, to_ingress},
    translate,
};

/// Whether a backend's segment must be [diverted](divert). `key` is that of its flow's reply entry.
#[inline(always)]
pub fn is_due(key: &FlowKey, flags: u8) -> bool {
    // An abort, or the refusal of a SYN, also has the flag ACK.
    flags == TCP_RST && reset_is_withheld(core::ptr::from_ref(key).cast_mut()) != 0
}

/// Implements [`is_due`] as a [global](crate::global) function.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn reset_is_withheld(key: *mut FlowKey) -> u32 {
    // SAFETY: the key is only read.
    let Some(key) = (unsafe { argument(key) }) else { return 0 };
    let now = flows::now();
    let Some(entry) = flows::find(&global::copy(key), now) else { return 0 };

    let value = entry.value();
    if !reset::may_be_mistaken(value.state, now.saturating_sub(entry.started_ns())) {
        return 0;
    }

    // A client on a node has the called address as its source, and no router moves it.
    let called = V6::narrow(value.addr);
    if called == V6::narrow(key.dst) {
        return 0;
    }

    let routed = get!(ADDRESSES, &AddrKey { vni: 0, addr: called.wide() });
    routed.is_some_and(|found| found.kind == ADDR_GATEWAY).into()
}

/// Hands a reset to the daemon, in a frame that names the flow's ingress node and its backend.
#[inline(always)]
pub fn divert(ctx: &TcContext, node: u64, backend: u64) -> Verdict {
    let (to, from) = (Mac::new(mac::MESH_RETURN, node), Mac::new(mac::MESH_FORWARD, backend));
    translate::ethernet(ctx, to, from)?;

    let ethernet = header::<EthHeader>(ctx, 0).ok_or(Counter::DropHelper)?;
    // SAFETY: `header` has checked the packet's bounds. See `packet::read` about alignment.
    unsafe { (*ethernet).ethertype_be = reset::ETHERTYPE_WITHHELD.to_be() };

    count(Counter::DropResetWithheld);
    to_ingress(LOOPBACK)
}
