//! What the balancing algorithms read of a table's slots and of flows.

use mesh_ebpf_abi::{FLOW_STATE_COUNTED, SLOT_WEIGHT_SHIFT};

use crate::{
    flow,
    hash::{self, Tuple},
};

/// The most backends that least-connections compares for one flow. Of a larger service it takes
/// that many in a row, from another start each time.
pub const COMPARED_MAX: u32 = 32;

/// The endpoint in a slot.
#[inline(always)]
#[must_use]
pub const fn endpoint(slot: u64) -> u64 {
    slot & !(u64::MAX << SLOT_WEIGHT_SHIFT)
}

/// The weight in a slot. One that has none counts as 1.
#[inline(always)]
#[must_use]
pub const fn weight(slot: u64) -> u64 {
    let weight = slot >> SLOT_WEIGHT_SHIFT;
    if weight == 0 { 1 } else { weight }
}

/// What least-connections compares: flows for each unit of weight. The shift keeps the order of
/// the exact fractions, which differ by 1 / 1000² or more.
#[inline(always)]
#[must_use]
pub const fn pressure(flows: u64, slot: u64) -> u64 {
    match (flows << 20).checked_div(weight(slot)) {
        Some(pressure) => pressure,
        None => 0,
    }
}

/// The hash of a client's address. Final, as [`hash::flow`].
#[inline(always)]
#[must_use]
pub const fn source_hash(src: u32) -> u32 {
    hash::flow(&Tuple { src, dst: 0, sport_be: 0, dport_be: 0, protocol: 0 })
}

/// Whether an established entry stands for a flow in its backend's load: of the two entries of a
/// flow that this node balanced, that of the client's packets does.
#[inline(always)]
#[must_use]
pub const fn is_counted(kind: u8, state: u16) -> bool {
    state & FLOW_STATE_COUNTED != 0 && !flow::is_reply(kind) && !flow::is_hairpin_reply(state)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn pressures_are_ordered_as_the_fractions(
            flows in [0u64..1 << 20, 0u64..1 << 20], weights in [1u64..=1000, 1u64..=1000],
        ) {
            let [a, b] = [0, 1].map(|i| pressure(flows[i], weights[i] << SLOT_WEIGHT_SHIFT | 7));
            prop_assert_eq!(a.cmp(&b), (flows[0] * weights[1]).cmp(&(flows[1] * weights[0])));
        }
    }
}
