//! The addresses at which published ports answer.
//!
//! The daemon lists the addresses that it has seen (`LOCAL_ADDRS`). But addresses come and go, also
//! while it is stopped, so the kernel has the last word: an address is this host's if no route
//! forwards it. The kernel says the same of a broadcast address and of one without any route, so it
//! is asked about an unlisted address only where neither can be (`LOCAL_RANGES`).

use aya_ebpf::{maps::lpm_trie::Key, programs::TcContext};
use mesh_ebpf_abi::{ADDR_ANSWERS, Addr, Config};
use mesh_ebpf_core::{family::Address, guard};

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

/// Whether published ports answer at this address, for a packet of the cluster or of this host. An
/// address that has just gone still counts: the service is the same wherever it is now.
#[inline(always)]
pub fn answers<A: Family>(ctx: &TcContext, address: A) -> bool {
    ask::<A>(ctx, &mut [address; 2], 0) != 0
}

/// Whether a client's packet that came in by a link is for published ports. What the host would
/// forward never is, whatever the daemon saw last.
#[inline(always)]
pub fn answers_client<A: Family>(ctx: &TcContext, config: &Config, src: A, dst: A) -> bool {
    // The tunnel's end does not move to another host.
    let link = if guard::is_vtep_any(config, dst) { 0 } else { ifindex(ctx) };
    ask::<A>(ctx, &mut [src, dst], link) != 0
}

global! {
    /// Returns 0 if published ports do not answer at a packet's destination, which is the second of
    /// its `ends`. With a `link` of 0 the daemon's list is believed.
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
        // The uplink forwards, for the answers to tasks.
        result = fib::lookup(skb, config.uplink_ifindex, src, dst, 0).result;
    }
    u32::from(result == NOT_FORWARDED || (listed && result == FORWARDING_OFF))
}
