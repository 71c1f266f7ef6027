//! The eBPF balancer's tables: for each service, the slots from which the BPF programs choose a
//! backend.
//!
//! | algorithm | table | the BPF programs choose |
//! |---|---|---|
//! | maglev, source-hash | [`maglev::table`] | the slot that a hash selects |
//! | round-robin, weighted | one round of turns | the next slot |
//! | least-connections | each backend once, with its weight | the least loaded backend |
//!
//! A *round* is one round-robin cycle, in which each backend has slots (*turns*) in proportion to
//! its weight. If the `MAGLEV` map has no room for a service's table, the service gets a short
//! round or just the list of its backends. The BPF programs work with a table of any length.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_net_types::{
    balance::{Algorithm, Weight},
    ids::EndpointId,
};

pub use crate::slot::Slot;
use crate::{
    maglev,
    service::{BackendState, Service, SlotKey, weights_gcd},
    table_alloc::Allocations,
    table_budget,
};

/// The number of entries in the `MAGLEV` map, which holds all services' backend tables.
///
/// Full-size tables may use only seven eighths of the map. The capacity makes that share 2²⁰
/// entries. All nodes must agree on it, or they would build different tables.
pub const CAPACITY: u32 = (1 << 20) + (1 << 20) / 7;

/// The maximum number of slots in a weighted round-robin table; larger weights are scaled down.
/// Every backend gets at least one slot, so a table can exceed this by up to one slot per backend.
const TURNS_MAX: u64 = 8192;
/// The maximum number of slots per backend in a shortened round-robin table ([`Form::Turns`]). A
/// service falls back to such a table when the `MAGLEV` map has no room for a full-size one.
pub(crate) const SHORT_ROUND_TURNS: usize = 4;

/// The layout of a service's table. Smaller forms save space in `MAGLEV`, but balance less well.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Form {
    /// Each backend appears once. Weights are ignored, unless the algorithm is least-connections.
    List,
    /// A short round-robin cycle, in which each backend appears in proportion to its scaled-down
    /// weight. With equal weights it is the same as [`Self::List`].
    Turns,
    /// The full-size table that the service's algorithm calls for, such as a Maglev hash table.
    Full,
}

impl Form {
    /// All forms, from the smallest.
    pub(crate) const ALL: [Self; 3] = [Self::List, Self::Turns, Self::Full];

    /// The length of a service's backend table in each layout, in the order of [`Self::ALL`].
    pub(crate) fn lens(service: &Service) -> [usize; 3] {
        let count = service.active().count();
        let weights = service.backends.iter().filter(|it| it.state == BackendState::Active);
        let weights = weights.map(|backend| backend.weight);
        let is_even = weights.clone().min() == weights.clone().max();
        let round = |max_turns: u64| {
            if is_even {
                count
            } else {
                turn_counts(weights.clone(), max_turns).sum::<u64>() as usize
            }
        };
        match service.algorithm {
            Algorithm::RoundRobin | Algorithm::LeastConnections => [count; 3],
            Algorithm::Weighted => [count, round(short_round_len(count)), round(TURNS_MAX)],
            Algorithm::Maglev | Algorithm::SourceHash => {
                [count, round(short_round_len(count)), hashed_len(service.algorithm, count)]
            }
        }
    }
}

/// The length of a full-size backend table for Maglev or source-hash balancing.
pub(crate) fn hashed_len(algorithm: Algorithm, backends: usize) -> usize {
    let min_backends = if algorithm == Algorithm::SourceHash { maglev::STEADY_BACKENDS } else { 0 };
    if backends <= 1 { backends } else { maglev::table_len(backends.max(min_backends)) as usize }
}

fn short_round_len(backends: usize) -> u64 {
    TURNS_MAX.min((backends * SHORT_ROUND_TURNS) as u64)
}

/// All inputs that determine a table.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TableInputs {
    /// Ensures that two services with the same backends get different tables.
    seed: u64,
    algorithm: Algorithm,
    form: Form,
    backends: Vec<(EndpointId, Weight)>,
}

impl TableInputs {
    fn new(service: &Service, form: Form) -> Self {
        Self {
            seed: service.seed(),
            algorithm: service.algorithm,
            form,
            backends: service.active().map(|backend| (backend.endpoint, backend.weight)).collect(),
        }
    }

    fn table(&self) -> Arc<[Slot]> {
        let Self { seed, algorithm, form, backends } = self;
        let slots = match (algorithm, form) {
            (Algorithm::LeastConnections, _) if backends.len() > 1 => {
                return backends.iter().copied().map(Slot::weighted).collect();
            }
            _ if backends.len() <= 1 => list(backends),
            (Algorithm::RoundRobin | Algorithm::LeastConnections, _) | (_, Form::List) => {
                list(backends)
            }
            (_, Form::Turns) => turns(backends, short_round_len(backends.len())),
            (Algorithm::Weighted, Form::Full) => turns(backends, TURNS_MAX),
            (Algorithm::SourceHash, Form::Full) => maglev::steady_table(backends, *seed),
            (Algorithm::Maglev, Form::Full) => maglev::table(backends, *seed),
        };
        slots.into_iter().map(Slot::unweighted).collect()
    }
}

fn list(backends: &[(EndpointId, Weight)]) -> Vec<EndpointId> {
    backends.iter().map(|(endpoint, _)| *endpoint).collect()
}

/// How often each backend appears in a weighted round-robin cycle of at most about `max_turns`
/// slots.
fn turn_counts(
    weights: impl Iterator<Item = Weight> + Clone,
    max_turns: u64,
) -> impl Iterator<Item = u64> {
    let unit = u64::from(weights_gcd(weights.clone().map(|weight| weight.get().into())));
    let units = weights.map(move |weight| u64::from(weight.get()) / unit);
    let total = units.clone().sum::<u64>().max(max_turns);
    units.map(move |units| (units * max_turns / total).max(1))
}

/// Builds one weighted round-robin cycle, with each backend's slots spread evenly over it.
fn turns(backends: &[(EndpointId, Weight)], max_turns: u64) -> Vec<EndpointId> {
    let counts = turn_counts(backends.iter().map(|(_, weight)| *weight), max_turns);
    let mut turns = Vec::new();
    for ((endpoint, _), count) in backends.iter().zip(counts) {
        // Divide the cycle into `count` equal parts, and put the backend in the middle of each
        // part. Positions are in units of 2^-32 of the cycle.
        turns.extend((0..count).map(|turn| (((2 * turn + 1) << 31) / count, *endpoint)));
    }
    turns.sort_unstable();
    turns.into_iter().map(|(_, endpoint)| endpoint).collect()
}

/// The backend table of each service and the inputs that it was built from, by
/// [`Service::first_key`].
pub(crate) type TableCache = BTreeMap<Option<SlotKey>, (TableInputs, Arc<[Slot]>)>;

/// The backend tables of a node's services, and their positions in `MAGLEV`.
#[derive(Debug, Clone)]
pub struct Tables {
    /// The number of entries in `MAGLEV`.
    pub(crate) capacity: u32,
    /// The tables in use.
    pub(crate) cache: TableCache,
    /// The indexes of `SERVICES` and the slices of `MAGLEV` that are in use once the last plan is
    /// applied.
    pub(crate) allocations: Allocations,
    /// Whether the last plan had to shrink or omit a table for lack of space. See
    /// [`Self::is_cramped`].
    pub(crate) cramped: bool,
    /// The services that got no room in `MAGLEV` in the last plan, not even for a plain list of
    /// their backends. Each is identified by its [`Service::first_key`].
    pub(crate) refused: BTreeSet<Option<SlotKey>>,
    /// The space that each service of the last plan needs in `MAGLEV`, in the order of
    /// `Desired::services`.
    pub(crate) demands: Vec<table_budget::Demand>,
    /// The table layout that each service in `demands` was granted.
    pub(crate) granted: Vec<Form>,
}

impl Tables {
    /// Starts without any tables, for a `MAGLEV` map of `capacity` entries.
    #[must_use]
    pub fn new(capacity: u32) -> Self {
        Self {
            capacity,
            cache: BTreeMap::new(),
            allocations: Allocations::default(),
            cramped: false,
            refused: BTreeSet::new(),
            demands: Vec::new(),
            granted: Vec::new(),
        }
    }

    /// Lists the backend tables that the last plan placed at or after `offset` in `MAGLEV`, each
    /// with its own offset.
    pub fn placed_from(&self, offset: u32) -> impl Iterator<Item = (u32, &[Slot])> {
        self.allocations.tables.range(offset..).map(|(offset, table)| (*offset, &**table))
    }

    /// Whether the last plan had to shrink or omit a backend table because `MAGLEV` had no gap
    /// large enough for it. The next plan may find room, and so change the maps although the
    /// desired state is the same.
    #[must_use]
    pub fn is_cramped(&self) -> bool {
        self.cramped
    }

    /// Returns each service's backend table, in the layout that `MAGLEV` has room for. A table from
    /// the previous call is reused if its inputs are the same, which saves time and never changes
    /// the result.
    pub fn of(&mut self, services: &[Service]) -> Vec<Arc<[Slot]>> {
        let before = std::mem::take(&mut self.cache);
        let granted = services.iter().zip(table_budget::forms(services, self.capacity));
        granted.map(|(service, form)| self.get_or_build(service, form, &before)).collect()
    }

    /// The layout of the service's current backend table.
    pub(crate) fn form_of(&self, service: &Service) -> Option<Form> {
        self.cache.get(&service.first_key()).map(|(inputs, _)| inputs.form)
    }

    /// Returns the service's backend table in the layout `form`, and caches it. The table is taken
    /// from `before`, the previous cache, if its inputs have not changed.
    pub(crate) fn get_or_build(
        &mut self,
        service: &Service,
        form: Form,
        before: &TableCache,
    ) -> Arc<[Slot]> {
        let (key, inputs) = (service.first_key(), TableInputs::new(service, form));
        let known = before.get(&key).filter(|(known, _)| *known == inputs);
        let table = known.map_or_else(|| inputs.table(), |(_, table)| Arc::clone(table));
        self.cache.insert(key, (inputs, Arc::clone(&table)));
        table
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
    fn the_turns_of_a_heavy_backend_are_spread_out() {
        let round: Vec<u64> =
            turns(&backends(&[40, 20, 10]), TURNS_MAX).iter().map(|id| id.get()).collect();
        assert_eq!(round, [1, 2, 1, 3, 1, 2, 1]);
    }

    proptest! {
        /// Each backend's share must match its weight in every prefix of the round-robin cycle, not
        /// only in the whole cycle.
        #[test]
        fn turns_follow_the_weights(weights in prop::collection::vec(1u16..=100, 2..20)) {
            let round = turns(&backends(&weights), TURNS_MAX);
            let total: f64 = weights.iter().copied().map(f64::from).sum();
            for (id, weight) in backends(&weights) {
                let share = f64::from(weight.get()) / total;
                let mut count = 0.0;
                for (passed, turn) in (1u32..).zip(&round) {
                    count += f64::from(*turn == id);
                    let slack = 0.5 + share * weights.len() as f64 / 2.0 + 1e-6;
                    prop_assert!((count - share * f64::from(passed)).abs() <= slack);
                }
                prop_assert!((count - share * round.len() as f64).abs() < 1e-6);
            }
        }

        #[test]
        fn a_round_is_bounded_and_includes_every_backend(
            weights in prop::collection::vec(1u16..=1000, 2..200),
        ) {
            let round = turns(&backends(&weights), TURNS_MAX);
            prop_assert!(round.len() <= TURNS_MAX as usize + weights.len());
            let ids: BTreeSet<_> = round.into_iter().collect();
            prop_assert_eq!(ids.len(), weights.len());
        }
    }
}
