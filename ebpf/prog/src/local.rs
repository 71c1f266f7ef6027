//! Decides whether published ports answer at an address.
//!
//! The daemon lists the host's addresses in `LOCAL_ADDRS`. But they can change while the daemon is
//! stopped, so the BPF programs also use a route look-up: an address is the host's if no route
//! forwards it.
//!
//! Broadcast and unroutable addresses would pass that test too. So the daemon lists the ranges
//! without such addresses in `LOCAL_RANGES`. An address that is missing from `LOCAL_ADDRS` is
//! tested only if it lies in one of those ranges.

use aya_ebpf::{maps::lpm_trie::Key, programs::TcContext};
use mesh_ebpf_abi::{ADDR_ANSWERS, Addr, Config};
use mesh_ebpf_core::{
    family::{Address, V6},
    guard,
};

use crate::{
    fib::{self, FORWARDING_OFF, NOT_FORWARDED},
    global::global,
    ip::Family,
    maps::{LOCAL_ADDRS, LOCAL_RANGES, config, get},
    packet::{ifindex, skb},
};

/// Whether the daemon has listed this address as one of the host's.
#[inline(always)]
pub fn is_own<A: Address>(address: A) -> bool {
    get!(LOCAL_ADDRS, &address.wide()).is_some()
}

/// Whether the daemon has listed this address as one where published ports answer.
#[inline(always)]
pub fn is_listed<A: Address>(address: A) -> bool {
    get!(LOCAL_ADDRS, &address.wide()).is_some_and(|at| *at == ADDR_ANSWERS)
}

/// Whether published ports answer at this address, for a packet from the cluster or from this host.
///
/// An address in `LOCAL_ADDRS` is trusted even if the host has just lost it. That is harmless,
/// because the port leads to the same service on whichever node has the address now.
#[inline(always)]
pub fn answers<A: Family>(ctx: &TcContext, address: A) -> bool {
    ask::<A>(ctx, &mut [address; 2], 0) != 0
}

/// Whether published ports answer at the destination of an external client's packet. If the host's
/// routes would forward the packet, the address has moved to another host. The result is then
/// false, even if `LOCAL_ADDRS` still lists the address.
#[inline(always)]
pub fn answers_client<A: Family>(ctx: &TcContext, config: &Config, src: A, dst: A) -> bool {
    // `ask` uses a route look-up to check that the address has not moved to another host. This
    // node's VTEP address never moves, so pass link 0, which skips the look-up.
    let link = if guard::is_vtep_any(config, dst) { 0 } else { ifindex(ctx) };
    ask::<A>(ctx, &mut [src, dst], link) != 0
}

global! {
    /// Returns 0 if published ports do not answer at a packet's destination. `ends` is `[source,
    /// destination]`. If `link` is 0, an address in `LOCAL_ADDRS` is trusted without a route
    /// look-up.
    fn ask(ctx, ends: &mut [A; 2]; link: u32) = try_ask as is_answering4, is_answering6
}

#[inline(always)]
fn try_ask<A: Family>(ctx: &TcContext, &mut [src, dst]: &mut [A; 2], link: u32) -> u32 {
    let skb = skb(ctx);
    let key = Key::new(8 * size_of::<Addr>() as u32, dst.wide());
    let listed = match get!(LOCAL_ADDRS, &key.data) {
        Some(at) if *at != ADDR_ANSWERS => return 0,
        Some(_) if link == 0 => return 1,
        Some(_) => true,
        None if LOCAL_RANGES.get(&key).is_some_and(|at| *at == ADDR_ANSWERS) => false,
        None => return 0,
    };
    let mut result = FORWARDING_OFF;
    if link != 0 {
        result = fib::lookup(skb, link, src, dst, 0).result;
    }
    if result == FORWARDING_OFF
        && let Ok(config) = config()
    {
        // The route look-up needs an input interface with forwarding enabled, so use the uplink.
        // Forwarding is always enabled there, because the host must pass external hosts' replies on
        // to tasks.
        result = fib::lookup(skb, config.uplink_ifindex, src, dst, 0).result;
    }
    u32::from(result == NOT_FORWARDED || (listed && result == FORWARDING_OFF))
}

/// Returns an address of this node. It stands in for the loopback address when a host program
/// connects to a published port on `localhost`.
#[inline(always)]
pub fn own<A: Address>(config: &Config) -> A {
    A::narrow(if A::IS_V6 { V6::of_node(config.node).wide() } else { config.own.wide() })
}
