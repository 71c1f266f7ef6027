//! The eBPF balancer's tables: for each service, the slots that the programs choose from.
//!
//! | algorithm | its table | the programs take |
//! |---|---|---|
//! | maglev, source-hash | [`maglev::table`] | the slot that a hash names |
//! | round-robin, weighted | one round of turns | the next slot |
//! | least-connections | each backend once, with its weight | the least loaded |

use std::{collections::BTreeMap, sync::Arc};

use mesh_types::{
    balance::{Algorithm, Weight},
    ids::EndpointId,
};

use crate::{
    maglev,
    service::{Service, common_unit},
};

/// The most turns in a round, but for one that each backend always has. Larger weights are scaled
/// down.
const TURNS_MAX: u64 = 8192;

/// One place in a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot(u64);

impl Slot {
    /// The place of the weight; the endpoint is below.
    pub const WEIGHT_SHIFT: u32 = 48;

    fn of(endpoint: EndpointId) -> Self {
        Self(endpoint.get())
    }

    fn weighed((endpoint, weight): (EndpointId, Weight)) -> Self {
        Self(u64::from(weight.get()) << Self::WEIGHT_SHIFT | endpoint.get())
    }

    /// As `MAGLEV` holds it.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }
}

/// All that a table is made from.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Recipe {
    /// What tells it from another service's with the same backends.
    seed: u64,
    algorithm: Algorithm,
    backends: Vec<(EndpointId, Weight)>,
}

impl Recipe {
    fn of(service: &Service) -> Self {
        Self {
            seed: (service.id.bits() >> 64) as u64 ^ service.id.bits() as u64,
            algorithm: service.algorithm,
            backends: service.active().map(|backend| (backend.endpoint, backend.weight)).collect(),
        }
    }

    fn table(&self) -> Arc<[Slot]> {
        let Self { seed, algorithm, backends } = self;
        let each = backends.iter().map(|(endpoint, _)| Slot::of(*endpoint));
        match algorithm {
            _ if backends.len() <= 1 => each.collect(),
            Algorithm::RoundRobin => each.collect(),
            Algorithm::Weighted => turns(backends).into_iter().map(Slot::of).collect(),
            Algorithm::LeastConnections => backends.iter().copied().map(Slot::weighed).collect(),
            Algorithm::SourceHash => {
                maglev::steady_table(backends, *seed).into_iter().map(Slot::of).collect()
            }
            Algorithm::Maglev => maglev::table(backends, *seed).into_iter().map(Slot::of).collect(),
        }
    }
}

/// One round of weighted turns, with each backend's turns spread evenly over it.
fn turns(backends: &[(EndpointId, Weight)]) -> Vec<EndpointId> {
    let weights = backends.iter().map(|(_, weight)| u64::from(weight.get()));
    let unit = u64::from(common_unit(backends.iter().map(|(_, weight)| weight.get().into())));
    let total = (weights.clone().sum::<u64>() / unit).max(TURNS_MAX);
    let mut turns = Vec::new();
    for ((endpoint, _), weight) in backends.iter().zip(weights) {
        let count = (weight / unit * TURNS_MAX / total).max(1);
        // The middle of each of its equal parts of the round, in 2^-32 rounds.
        turns.extend((0..count).map(|turn| (((2 * turn + 1) << 31) / count, *endpoint)));
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// The tables of a node's services.
#[derive(Debug, Clone)]
pub struct Tables {
    /// Entries of `MAGLEV`.
    pub(crate) capacity: u32,
    made: BTreeMap<Recipe, Arc<[Slot]>>,
}

impl Tables {
    /// None yet, for a map of this many entries.
    #[must_use]
    pub fn new(capacity: u32) -> Self {
        Self { capacity, made: BTreeMap::new() }
    }

    /// The table of each of these services. Those of the last call are reused where the backends
    /// are the same, which changes the cost and never the result.
    pub fn of(&mut self, services: &[Service]) -> Vec<Arc<[Slot]>> {
        let mut before = std::mem::take(&mut self.made);
        let table = |service| {
            let made = self.made.entry(Recipe::of(service));
            let make = |recipe: &Recipe| before.remove(recipe).unwrap_or_else(|| recipe.table());
            Arc::clone(made.or_insert_with_key(make))
        };
        services.iter().map(table).collect()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn backends(weights: &[u16]) -> Vec<(EndpointId, Weight)> {
        let backend =
            |(id, weight)| (EndpointId::new(id).unwrap(), Weight::try_from(weight).unwrap());
        (1..).zip(weights.iter().copied()).map(backend).collect()
    }

    #[test]
    fn a_heavy_backend_s_turns_are_spread() {
        let round: Vec<u64> = turns(&backends(&[40, 20, 10])).iter().map(|id| id.get()).collect();
        assert_eq!(round, [1, 2, 1, 3, 1, 2, 1]);
    }

    proptest! {
        /// In every part of a round that begins with it, not only in the whole.
        #[test]
        fn turns_follow_the_weights(weights in prop::collection::vec(1u16..=100, 2..20)) {
            let round = turns(&backends(&weights));
            let total: f64 = weights.iter().copied().map(f64::from).sum();
            for (id, weight) in backends(&weights) {
                let share = f64::from(weight.get()) / total;
                let mut had = 0.0;
                for (passed, turn) in (1u32..).zip(&round) {
                    had += f64::from(*turn == id);
                    let slack = 0.5 + share * weights.len() as f64 / 2.0 + 1e-6;
                    prop_assert!((had - share * f64::from(passed)).abs() <= slack);
                }
                prop_assert!((had - share * round.len() as f64).abs() < 1e-6);
            }
        }

        #[test]
        fn a_round_is_bounded_and_has_everybody(
            weights in prop::collection::vec(1u16..=1000, 2..200),
        ) {
            let round = turns(&backends(&weights));
            prop_assert!(round.len() <= TURNS_MAX as usize + weights.len());
            let ids: std::collections::BTreeSet<_> = round.into_iter().collect();
            prop_assert_eq!(ids.len(), weights.len());
        }
    }
}
