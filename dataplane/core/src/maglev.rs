//! Maglev consistent hashing (Eisenbud et al., NSDI '16, section 3.4).
//!
//! Every node computes the same table from the same backends, so a flow that moves to another
//! ingress node (through ECMP, or after a node fails) finds the same backend there. Removing a
//! backend moves few flows other than its own.

use std::collections::BTreeMap;

use mesh_net_types::{balance::Weight, ids::EndpointId};

/// Pairs of a maximum number of backends and the table size to use up to that number.
///
/// The sizes are prime, as Maglev's permutations require. They are about 100 times the number of
/// backends, which limits the imbalance to a few per cent (Maglev paper, section 5.3). The sizes
/// are far apart, because all of a service's flows may move when its table changes size.
const TIERS: [(usize, u32); 5] =
    [(2, 251), (10, 1021), (80, 8191), (640, 65_521), (usize::MAX, 131_071)];

/// A [`steady_table`] does not change its size as long as it has at most this many backends.
pub(crate) const STEADY_BACKENDS: usize = 80;

/// The length of the table for this many backends; 0 for none.
#[must_use]
pub fn table_len(backends: usize) -> u32 {
    if backends == 0 {
        return 0;
    }
    TIERS.iter().find(|(max, _)| backends <= *max).map_or(131_071, |(_, size)| *size)
}

/// Builds the table that maps each slot to a backend. It depends only on the seed and on the *set*
/// of backends with their weights.
///
/// If there are more backends than slots (131,071), some backends get no slot.
#[must_use]
pub fn table(backends: &[(EndpointId, Weight)], seed: u64) -> Vec<EndpointId> {
    fill(backends, seed, 0)
}

/// Like [`table`], but uses one table size for up to 80 backends. It is for services whose clients
/// should stay with their backend, since a change of size reassigns most clients.
///
/// [`table`] changes size between 2 and 3 backends, so it would do that in every rolling update of
/// 3 replicas.
#[must_use]
pub fn steady_table(backends: &[(EndpointId, Weight)], seed: u64) -> Vec<EndpointId> {
    fill(backends, seed, STEADY_BACKENDS)
}

fn fill(backends: &[(EndpointId, Weight)], seed: u64, min_backends: usize) -> Vec<EndpointId> {
    let backends: BTreeMap<EndpointId, Weight> = backends.iter().copied().collect();
    let heaviest = backends.values().max().map_or(1, |weight| weight.get());
    let size = u64::from(table_len(backends.len().max(min_backends)));
    let mut slots: Vec<Option<EndpointId>> = vec![None; size as usize];
    // Backends take turns to claim slots. On each turn a backend earns its weight as credit, and a
    // slot costs `heaviest`. Each starts with just enough credit to claim a slot on its first turn.
    let walk = |(id, weight): (&EndpointId, &Weight)| {
        (Walk::new(*id, seed, size), weight.get(), heaviest - weight.get())
    };
    let mut walks: Vec<_> = backends.iter().map(walk).collect();
    let mut left = slots.len();
    'fill: loop {
        for (walk, weight, credit) in &mut walks {
            if left == 0 {
                break 'fill;
            }
            // The heaviest backend takes a slot on every turn. A lighter one saves up its weight as
            // credit, and takes a slot whenever the credit reaches `heaviest`.
            *credit += *weight;
            let Some(rest) = credit.checked_sub(heaviest) else { continue };
            *credit = rest;
            // The backend's permutation visits every slot once in `size` steps, and `left > 0`, so
            // this loop finds a free slot.
            let slot = loop {
                let slot = &mut slots[walk.step(size)];
                if slot.is_none() {
                    break slot;
                }
            };
            *slot = Some(walk.id);
            left -= 1;
        }
        if walks.is_empty() {
            break;
        }
    }
    slots.into_iter().flatten().collect()
}

/// One backend's permutation of the slots: `(offset + j * skip) mod size`.
struct Walk {
    id: EndpointId,
    next: u64,
    skip: u64,
}

impl Walk {
    fn new(id: EndpointId, seed: u64, size: u64) -> Self {
        let offset = mix(id.get() ^ mix(seed)) % size;
        let skip = mix(id.get().wrapping_add(mix(seed ^ 0x9e37_79b9_7f4a_7c15))) % (size - 1) + 1;
        Self { id, next: offset, skip }
    }

    fn step(&mut self, size: u64) -> usize {
        let slot = self.next;
        // Both terms are below `size`, and a division would take most of a table's time.
        let next = self.next + self.skip;
        self.next = next.checked_sub(size).unwrap_or(next);
        slot as usize
    }
}

/// The finaliser of SplitMix64 (Steele et al., OOPSLA '14). Endpoint ids are consecutive numbers,
/// and this fixed bijection scatters them.
pub(crate) const fn mix(value: u64) -> u64 {
    let value = value.wrapping_add(0x9e37_79b9_7f4a_7c15);
    let value = (value ^ (value >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let value = (value ^ (value >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    value ^ (value >> 31)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ids(raw: impl IntoIterator<Item = u64>) -> Vec<EndpointId> {
        raw.into_iter().map(|id| EndpointId::new(id).unwrap()).collect()
    }

    /// The table for backends of equal weight.
    fn table(backends: &[EndpointId], seed: u64) -> Vec<EndpointId> {
        super::table(&backends.iter().map(|id| (*id, Weight::ONE)).collect::<Vec<_>>(), seed)
    }

    #[test]
    fn no_backends_no_table() {
        assert!(table(&[], 7).is_empty());
    }

    /// Nodes of different versions must compute the same table, so the result may never change.
    #[test]
    fn golden() {
        let got = table(&ids([1, 2, 3]), 42);
        assert_eq!(got.len(), 1021);
        let head: Vec<u64> = got[..16].iter().map(|id| id.get()).collect();
        assert_eq!(head, GOLDEN);
    }
    const GOLDEN: [u64; 16] = [2, 3, 1, 3, 2, 1, 2, 3, 3, 1, 2, 2, 1, 2, 3, 1];

    #[test]
    fn sizes_are_prime() {
        for (_, size) in TIERS {
            assert!((2..size).take_while(|d| d * d <= size).all(|d| size % d != 0), "{size}");
        }
    }

    /// Measures how much a table changes when one of its `count` backends is removed.
    ///
    /// Returns the sorted results for 200 seeds. Each result is the number of changed slots divided
    /// by the number of slots per backend, so the ideal is 1.
    fn shares_moved(
        count: u64,
        table: impl Fn(&[(EndpointId, Weight)], u64) -> Vec<EndpointId>,
    ) -> Vec<f64> {
        let of_service = |seed: u64| {
            let mut all: Vec<_> = ids(1..=count).into_iter().map(|id| (id, Weight::ONE)).collect();
            let before = table(&all, seed);
            all.remove((seed % count) as usize);
            let after = table(&all, seed);
            assert_eq!(before.len(), after.len());
            let moved = before.iter().zip(after).filter(|(old, new)| *old != new).count();
            (moved as u64 * count) as f64 / before.len() as f64
        };
        let mut all: Vec<f64> = (0..200).map(of_service).collect();
        all.sort_by(f64::total_cmp);
        all
    }

    /// A share is the number of slots per backend. The two worst of the 200 samples may exceed the
    /// limit: in about 3 of 1,000 tables, the slot permutations of two backends keep colliding, so
    /// more slots move.
    #[test]
    fn removing_one_of_20_backends_moves_at_most_one_and_a_half_shares() {
        let moved = shares_moved(20, super::table);
        assert!(moved[100] <= 1.25 && moved[197] <= 1.5, "{moved:?}");
    }

    #[test]
    fn a_steady_table_keeps_its_clients_across_tiers() {
        for count in [3, 11] {
            let moved = shares_moved(count, steady_table);
            assert!(moved[197] <= 1.5, "{count}: {moved:?}");
        }
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(64))]

        #[test]
        fn order_does_not_matter(
            raw in prop::collection::btree_set(1u64..1 << 40, 1..100), seed: u64, turn: usize,
        ) {
            let sorted = ids(raw);
            let mut shuffled = sorted.clone();
            shuffled.rotate_left(turn % sorted.len());
            shuffled.reverse();
            prop_assert_eq!(table(&sorted, seed), table(&shuffled, seed));
        }

        #[test]
        fn shares_are_even(first in 1u64..1 << 39, count in 1usize..80, seed: u64) {
            let backends = ids((0..count as u64).map(|i| first + i));
            let mut shares: BTreeMap<EndpointId, u64> = BTreeMap::new();
            for id in table(&backends, seed) {
                *shares.entry(id).or_default() += 1;
            }
            let (min, max) = (shares.values().min().unwrap(), shares.values().max().unwrap());
            // Backends take turns, so shares differ by one slot at most.
            prop_assert!(shares.len() == count && max - min <= 1, "{shares:?}");
        }

        #[test]
        fn shares_follow_the_weights(
            weights in prop::collection::vec(1u16..=1000, 2..20), seed: u64,
        ) {
            let parsed = weights.iter().map(|weight| Weight::try_from(*weight).unwrap());
            let backends: Vec<_> = ids(1..20).into_iter().zip(parsed).collect();
            let table = super::table(&backends, seed);
            let total: f64 = weights.iter().copied().map(f64::from).sum();
            for (id, weight) in backends {
                let share = f64::from(weight.get()) / total;
                let slots = table.iter().filter(|slot| **slot == id).count() as f64;
                let error = (slots - share * table.len() as f64).abs();
                prop_assert!(slots > 0.0 && error <= 2.0 + share * weights.len() as f64, "{error}");
            }
        }

        /// Only a small share of the slots moves between the backends that remain.
        #[test]
        fn removing_a_backend_moves_few_other_slots(
            first in 1u64..1 << 39, count in 12usize..80, removed: usize, seed: u64,
        ) {
            let backends = ids((0..count as u64).map(|i| first + i));
            let removed = backends[removed % count];
            let rest: Vec<_> = backends.iter().copied().filter(|b| *b != removed).collect();
            let (before, after) = (table(&backends, seed), table(&rest, seed));
            prop_assert_eq!(before.len(), after.len());
            let moved = before.iter().zip(&after).filter(|(b, a)| **b != removed && b != a).count();
            prop_assert!(moved * 100 <= before.len() * 10, "{moved} of {} moved", before.len());
        }
    }
}
