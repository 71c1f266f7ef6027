//! Looks a connection up in a workload's rules.

use aya_ebpf::{
    bindings::BPF_F_NO_PREALLOC,
    macros::map,
    maps::{HashMap, LpmTrie, LruHashMap, PerCpuArray, lpm_trie},
};
use mesh_ebpf_abi::policy::{
    POLICIES_CAPACITY, Policy, RESOLVED_CAPACITY, RULES_CAPACITY, Resolved, ResolvedKey, RuleKey,
    peer,
};
use mesh_ebpf_core::{policy::SECOND_NS, traffic::packet::OUTBOUND};

use super::check::{AUDIT, Query, also};
use crate::{
    flows,
    global::argument,
    local,
    maps::get,
    packet::{opaque, settle, tick, zero},
};

/// The width of an index into `POLICY_CACHE`. It gives the cache 32 KiB for each CPU.
const CACHE_BITS: u32 = 10;

/// The fields of a [`RuleKey`] after its length.
type Prefix = [u8; RuleKey::BITS as usize / 8];

#[map]
pub static POLICIES: HashMap<u64, Policy> =
    HashMap::with_max_entries(POLICIES_CAPACITY, BPF_F_NO_PREALLOC);
#[map]
static POLICY_RULES: LpmTrie<Prefix, u64> = LpmTrie::with_max_entries(RULES_CAPACITY, 0);
#[map]
static POLICY_RESOLVED: LruHashMap<ResolvedKey, Resolved> =
    LruHashMap::with_max_entries(RESOLVED_CAPACITY, 0);
/// Caches the arguments of recent [`policy_allows`] calls that found a matching rule. With it, the
/// cost per packet does not depend on the number of rules.
#[map]
static POLICY_CACHE: PerCpuArray<[u64; 4]> = PerCpuArray::with_max_entries(1 << CACHE_BITS, 0);

impl Query {
    #[inline(always)]
    fn allows(&mut self, kind: u64, first: u64, second: u64) -> bool {
        settle(self);
        let rest = self.port << 16 | kind << 8 | u64::from(self.direction);
        policy_allows(self.policy.rules, first, second, rest) != 0
    }
}

/// Checks a connection against the workload's network policy. Returns 0 if it is allowed.
///
/// Otherwise returns `query.direction`, which says whether the inbound or the outbound rules forbid
/// it. The [`AUDIT`] bit is also set if the policy only counts violations and lets the packet pass.
#[inline(always)]
pub fn violation(query: &mut Query) -> u32 {
    policy_violation(query)
}

/// Implements [`violation`] as a [global](crate::global) function for both families.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn policy_violation(query: *mut Query) -> u32 {
    // SAFETY: the only caller has made the pointer from an exclusive reference.
    let Some(query) = (unsafe { argument(query) }) else { return OUTBOUND };
    let Some(policy) = get!(POLICIES, &{ query.workload }) else {
        return if query.also & also::NO_POLICY != 0 { 0 } else { query.direction };
    };
    (query.policy.rules, query.policy.flags) = (policy.rules, policy.flags);
    if query.policy.flags as u32 & query.direction == 0 || has_rule(query) {
        return 0;
    }
    query.direction | query.policy.flags as u32 & AUDIT
}

#[inline(always)]
fn has_rule(query: &mut Query) -> bool {
    if query.address_kind == 0 {
        return query.allows(peer::WORKLOAD, query.peer, 0);
    }
    if query.name != 0 && query.allows(peer::NAME, query.name.into(), 0)
        || query.peer != 0 && query.allows(peer::WORKLOAD, query.peer, 0)
        || query.allows(query.address_kind, query.address.prefix_be, query.address.interface_be)
    {
        return true;
    }
    let is_node = query.also & also::NODE != 0
        || query.also & also::NODE_IF_LOCAL != 0 && local::is_own(query.address);
    is_node && query.allows(peer::NODE, 0, 0) || query.direction == OUTBOUND && has_name(query)
}

/// Whether a rule allows a name that has resolved to the peer's address.
#[inline(always)]
fn has_name(query: &mut Query) -> bool {
    let address = [opaque(query.address.prefix_be as usize) as u64, query.address.interface_be];
    let key = ResolvedKey { workload: query.workload, address };
    let Some(names) = get!(POLICY_RESOLVED, &key) else { return false };
    let now = if query.also & also::EXPIRED_NAMES != 0 { 0 } else { flows::now() / SECOND_NS };
    for name in names.iter().take_while(|name| name.id != 0) {
        let id = name.id;
        if u64::from(name.until_secs) >= now && query.allows(peer::NAME, id.into(), 0) {
            query.name = id;
            return true;
        }
    }
    false
}

/// Returns 1 if the rule set `rules` allows a peer and port, and otherwise 0. This is a
/// [global](crate::global) function.
///
/// `first` and `second` are the peer's `RuleKey::value`. `rest` packs the direction into byte 0,
/// the peer's kind into byte 1, and the protocol and port above them.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn policy_allows(rules: u64, first: u64, second: u64, rest: u64) -> u32 {
    const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
    let mix = |hash: u64, word: u64| (hash.rotate_left(32) ^ word).wrapping_mul(ODD);
    let index = mix(mix(mix(rules, first), second), rest) >> (64 - CACHE_BITS);
    let Some(cached) = POLICY_CACHE.get_ptr_mut(index as u32) else { return 0 };
    // The cache key includes the time in units of 128 ticks, so an entry stops matching after at
    // most 1.3 s. If a rule set in the map was damaged and allowed too much, the cached result
    // therefore ends soon after the daemon repairs the set.
    let rules_now = rules ^ tick() >> 7;
    // SAFETY: the entry lives as long as the map, and is this CPU's own.
    let [a, b, c, d] = unsafe { &mut *cached };
    if (*a ^ rules_now) | (*b ^ first) | (*c ^ second) | (*d ^ rest) == 0 {
        return 1;
    }
    let (direction, kind) = (u32::from(rest as u8), u64::from((rest >> 8) as u8));
    let mut key = RuleKey { bits: RuleKey::BITS, direction, rules, kind, value: [first, second] };
    let Some(ports) = longest_match(&key) else { return 0 };
    (key.direction, key.kind, key.value) = (0, ports, [rest >> 16, zero()]);
    if longest_match(&key).is_none() {
        return 0;
    }
    // Invalidate the entry first and set its first word last, so that a program that preempts this
    // one cannot match a half-written entry.
    *a = 0;
    settle(a);
    (*b, *c, *d) = (first, second, rest);
    settle(a);
    *a = rules_now;
    1
}

#[inline(always)]
fn longest_match(key: &RuleKey) -> Option<u64> {
    // SAFETY: `RuleKey` and `lpm_trie::Key<Prefix>` have the same layout: a prefix length followed
    // by `RuleKey::BITS` bits of data, without padding.
    let key = unsafe { &*core::ptr::from_ref(key).cast::<lpm_trie::Key<Prefix>>() };
    POLICY_RULES.get(key).copied()
}
