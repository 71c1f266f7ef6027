//! The eBPF balancer's tables: for each service, the slots that the programs choose from.
//!
//! | algorithm | table | the programs choose |
//! |---|---|---|
//! | maglev, source-hash | [`maglev::table`] | the slot that a hash selects |
//! | round-robin, weighted | one round of turns | the next slot |
//! | least-connections | each backend once, with its weight | the least loaded backend |

use std::{collections::BTreeMap, sync::Arc};

use mesh_types::{
    balance::{Algorithm, Weight},
    ids::EndpointId,
};

use crate::{
    maglev,
    service::{Service, weights_gcd},
};

/// The maximum number of turns in a round; larger weights are scaled down. Every backend gets at
/// least one turn, so a round can be longer by up to one turn per backend.
const TURNS_MAX: u64 = 8192;

/// One entry of a table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Slot(u64);

impl Slot {
    /// The bit position of the weight. The endpoint id is in the bits below it.
    pub const WEIGHT_SHIFT: u32 = 48;

    fn of(endpoint: EndpointId) -> Self {
        Self(endpoint.get())
    }

    fn weighed((endpoint, weight): (EndpointId, Weight)) -> Self {
        Self(u64::from(weight.get()) << Self::WEIGHT_SHIFT | endpoint.get())
    }

    /// The value as it is stored in `MAGLEV`.
    #[must_use]
    pub const fn bits(self) -> u64 {
        self.0
    }
}

/// All inputs that determine a table.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct TableInputs {
    /// Makes the table differ from that of another service with the same backends.
    seed: u64,
    algorithm: Algorithm,
    backends: Vec<(EndpointId, Weight)>,
}

impl TableInputs {
    fn of(service: &Service) -> Self {
        Self {
            seed: service.seed(),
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
    let unit = u64::from(weights_gcd(backends.iter().map(|(_, weight)| weight.get().into())));
    let total = (weights.clone().sum::<u64>() / unit).max(TURNS_MAX);
    let mut turns = Vec::new();
    for ((endpoint, _), weight) in backends.iter().zip(weights) {
        let count = (weight / unit * TURNS_MAX / total).max(1);
        // Divide the round into `count` equal parts, and put a turn in the middle of each part.
        // Positions are in units of 2^-32 rounds.
        turns.extend((0..count).map(|turn| (((2 * turn + 1) << 31) / count, *endpoint)));
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// The tables of a node's services.
#[derive(Debug, Clone)]
pub struct Tables {
    /// The number of entries in `MAGLEV`.
    pub(crate) capacity: u32,
    made: BTreeMap<TableInputs, Arc<[Slot]>>,
}

impl Tables {
    /// Creates an empty cache for a map with this many entries.
    #[must_use]
    pub fn new(capacity: u32) -> Self {
        Self { capacity, made: BTreeMap::new() }
    }

    /// Returns the table of each service. A table from the previous call is reused if its inputs
    /// are the same, which saves time and never changes the result.
    pub fn of(&mut self, services: &[Service]) -> Vec<Arc<[Slot]>> {
        let mut before = std::mem::take(&mut self.made);
        let table = |service| {
            let made = self.made.entry(TableInputs::of(service));
            let make =
                |inputs: &TableInputs| before.remove(inputs).unwrap_or_else(|| inputs.table());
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
        /// The shares hold for every prefix of a round, not only for the whole round.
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
