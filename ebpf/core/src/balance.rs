//! Helpers for the balancing algorithms: slot decoding, load comparison and flow counting.

use mesh_ebpf_abi::{FLOW_STATE_COUNTED, SLOT_WEIGHT_SHIFT};

use crate::{
    flow,
    hash::{self, Tuple},
};

/// The maximum number of backends that least-connections compares per flow. For a larger service it
/// compares a window of this size, which starts at a different slot each time.
pub const COMPARED_MAX: u32 = 32;

/// The endpoint id in a slot of a service's backend table.
#[inline(always)]
#[must_use]
pub const fn endpoint(slot: u64) -> u64 {
    slot & !(u64::MAX << SLOT_WEIGHT_SHIFT)
}

/// The weight in a slot of a service's backend table. A slot without a weight counts as 1.
#[inline(always)]
#[must_use]
pub const fn weight(slot: u64) -> u64 {
    let weight = slot >> SLOT_WEIGHT_SHIFT;
    if weight == 0 { 1 } else { weight }
}

/// Returns flows per unit of weight, in fixed point, for least-connections. Weights are at most
/// 1,000, so two unequal ratios differ by at least 1 / 1000², and 20 fractional bits are enough to
/// keep their order.
#[inline(always)]
#[must_use]
pub const fn pressure(flows: u64, slot: u64) -> u64 {
    match (flows << 20).checked_div(weight(slot)) {
        Some(pressure) => pressure,
        None => 0,
    }
}

/// Hashes a client's address. Like [`hash::flow`], this function must never change, because nodes
/// of different releases must choose the same backend.
#[inline(always)]
#[must_use]
pub const fn source_hash(src: u32) -> u32 {
    hash::flow(&Tuple { src, dst: 0, sport_be: 0, dport_be: 0, protocol: 0 })
}

/// Whether an entry of an established flow counts towards its backend's load. Only the
/// client-to-backend entry counts, and only on the node that chose the backend.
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
