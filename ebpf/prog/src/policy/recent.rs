//! Remembers, until the kernel's next tick, which connections a workload's rules have allowed. The
//! other packets of a busy connection then skip connection tracking and the rules.
//!
//! An entry names the rule set that allowed it, so a change of rules takes effect at once. It holds
//! the whole key instead of a hash, so no peer can craft a packet that passes as another's.

use aya_ebpf::{macros::map, maps::PerCpuArray};
use mesh_ebpf_abi::policy::Policy;
use mesh_ebpf_core::{
    family::{Address, V6},
    policy::relation,
    traffic::packet::DIRECTIONS,
};

use super::rules::POLICIES;
use crate::{
    ip::{Family, Ip},
    maps::get,
    packet::{settle, tick},
};

/// The width of an index into `POLICY_RECENT`. It gives the cache 16 KiB for each CPU.
const BITS: u32 = 8;

#[map]
static POLICY_RECENT: PerCpuArray<Entry> = PerCpuArray::with_max_entries(1 << BITS, 0);

#[repr(C)]
struct Entry {
    /// The tick in which the entry was written. It is 0 while a program writes the entry.
    tick: u64,
    /// The inputs of the decision.
    key: [u64; 7],
}

/// Returns the packet's key and its entry. The two directions of a connection share them, unless
/// the host forwards one of the directions.
#[inline(always)]
fn find<A: Family>(ip: &Ip<A>, policy: &Policy) -> Option<([u64; 7], &'static mut Entry)> {
    let Ip { check, observed, .. } = ip;
    let V6 { prefix_be, interface_be } = V6::narrow(observed.dst.wide());
    let ports = u32::from(observed.sport_be) << 16 | u32::from(observed.dport_be);
    let bits = check.bits & !DIRECTIONS;
    let key = [
        prefix_be,
        interface_be,
        u64::from(observed.protocol) << 32 | u64::from(ports),
        u64::from(check.link) << 32 | u64::from(bits),
        check.other,
        policy.rules,
        policy.flags,
    ];
    let index = (observed.dst.digest() ^ ports ^ check.link ^ bits).wrapping_mul(0x9e37_79b1);
    // SAFETY: the entry lives as long as the map, is this CPU's own, and holds only integers.
    Some((key, unsafe { &mut *POLICY_RECENT.get_ptr_mut(index >> (32 - BITS))? }))
}

/// Returns 1 if the packet continues a connection that the current rules have just allowed.
#[inline(never)]
pub fn has<A: Family>(ip: &Ip<A>) -> u32 {
    if ip.check.relation != relation::CONTINUES {
        return 0;
    }
    let Some(policy) = get!(POLICIES, &{ ip.check.own }) else { return 0 };
    let Some((key, entry)) = find(ip, policy) else { return 0 };
    let words = key.iter().zip(&entry.key);
    u32::from(words.fold(entry.tick ^ tick(), |differs, (a, b)| differs | (a ^ b)) == 0)
}

/// Remembers the packet's connection, if the rules have allowed it.
#[inline(never)]
pub fn note<A: Family>(ip: &Ip<A>) {
    if ip.check.violation != 0
        || !matches!(ip.check.relation, relation::OPENS | relation::CONTINUES)
    {
        return;
    }
    let Some((key, entry)) = find(ip, &ip.check.query.policy) else { return };
    // Invalidate the entry first, so that a program that preempts this one cannot match a
    // half-written entry.
    entry.tick = 0;
    settle(entry);
    entry.key = key;
    settle(entry);
    entry.tick = tick();
}
