//! The rules by which workloads share the tables that the programs fill.

use mesh_ebpf_abi::{
    FLOW_STATE_ALONE,
    share::{ACCOUNTS, lru},
};

use crate::flow;

const SECOND: u64 = 1_000_000_000;

/// A workload may hold so many entries of `FLOWS` for each one that is free. Alone it gets 96 %,
/// and each further one leaves a part of the rest.
const HELD_PER_FREE: i64 = 24;

/// The account of the workload with this identity. It is never 0.
#[inline(always)]
#[must_use]
pub const fn account_of(identity: u64) -> u16 {
    const KNOWN: u64 = ACCOUNTS as u64 - 1;
    ((identity % KNOWN) as u16).wrapping_add(1)
}

/// How many entries of `FLOWS` this one stands for. The client's entry counts for the whole flow.
#[inline(always)]
#[must_use]
pub const fn weight(kind: u8, state: u16) -> u64 {
    if flow::is_reply(kind) || flow::is_hairpin_reply(state) {
        0
    } else if state & FLOW_STATE_ALONE != 0 {
        1
    } else {
        2
    }
}

/// Whether a workload that has `own` of `all` entries in `FLOWS` may add a flow. The counts are
/// signed, because flows that are older than the accounts end too.
#[inline(always)]
#[must_use]
pub const fn has_room(own: u64, all: u64, capacity: u64) -> bool {
    let free = capacity.wrapping_sub(all) as i64;
    capacity == 0 || (own as i64) < free.wrapping_mul(HELD_PER_FREE)
}

/// The time in which a workload earns its whole allowance for an LRU table. It follows the time for
/// which the table's entries are needed.
#[inline(always)]
#[must_use]
pub const fn period_ns(table: usize) -> u64 {
    match table {
        lru::FLOWS => flow::NEW_NS,
        lru::DATAGRAMS => flow::UDP_ESTABLISHED_NS,
        _ => 3600 * SECOND,
    }
}

/// Takes the allowance for one entry, if any is left. `due_ns` is when it is whole again.
#[inline(always)]
pub fn take_allowance(due_ns: &mut u64, now_ns: u64, interval_ns: u64, period_ns: u64) -> bool {
    let start_ns = if *due_ns > now_ns { *due_ns } else { now_ns };
    let is_left = start_ns.wrapping_sub(now_ns) < period_ns;
    if is_left {
        *due_ns = start_ns.wrapping_add(interval_ns);
    }
    is_left
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_greedy_workload_leaves_room_for_the_next() {
        let mut all = 0;
        let taken = [(); 3].map(|()| {
            let own = (0..1 << 21).take_while(|own| has_room(*own, all + own, 1 << 20)).count();
            all += own as u64;
            own
        });

        assert_eq!(taken, [1_006_633, 40_266, 1610]);
        assert!(has_room(2_u64.wrapping_neg(), 2_u64.wrapping_neg(), 1024));
    }

    #[test]
    fn an_allowance_is_earned_again_in_its_period() {
        let mut due_ns = 0;
        let taken = [1000, 1050, 9000]
            .map(|now| (0..99).filter(|_| take_allowance(&mut due_ns, now, 10, 100)).count());
        assert_eq!(taken, [10, 5, 10]);
    }
}
