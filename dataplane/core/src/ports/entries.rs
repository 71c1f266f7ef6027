//! Counts what ports take of a node's maps.

use std::{collections::BTreeSet, iter::Sum, net::IpAddr, ops::Add};

use mesh_net_types::port_ranges::{NODE_PAIRS_MAX, NODE_PORTS_MAX, NODE_SHARED_PAIRS_MAX};
use serde::{Deserialize, Serialize};

/// A number of entries for each map that holds ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default)]
pub struct Entries {
    /// Those of `PUBLISHED`.
    pub ports: usize,
    /// Those of `BINDINGS`, each a pair of port and address.
    pub pairs: usize,
    /// Those of `SHARED_PORTS`.
    pub shared: usize,
}

impl Entries {
    /// What maps of the full size hold.
    pub const FULL: Self =
        Self { ports: NODE_PORTS_MAX, pairs: NODE_PAIRS_MAX, shared: NODE_SHARED_PAIRS_MAX };
    pub(super) const NONE: Self = Self { ports: 0, pairs: 0, shared: 0 };

    pub(super) fn holds(self, other: Self) -> bool {
        other.without(self) == Self::NONE
    }

    pub(super) fn without(self, other: Self) -> Self {
        Self {
            ports: self.ports.saturating_sub(other.ports),
            pairs: self.pairs.saturating_sub(other.pairs),
            shared: self.shared.saturating_sub(other.shared),
        }
    }

    pub(super) fn at_least(self, other: Self) -> Self {
        self + other.without(self)
    }

    pub(super) fn at_most(self, other: Self) -> Self {
        self.without(self.without(other))
    }

    fn of(self, map: PortMap) -> usize {
        match map {
            PortMap::Ports => self.ports,
            PortMap::Pairs => self.pairs,
            PortMap::Shared => self.shared,
        }
    }
}

impl Add for Entries {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            ports: self.ports + other.ports,
            pairs: self.pairs + other.pairs,
            shared: self.shared + other.shared,
        }
    }
}

impl Sum for Entries {
    fn sum<I: Iterator<Item = Self>>(all: I) -> Self {
        all.fold(Self::NONE, Add::add)
    }
}

/// The room that a port has beside its entry in `PUBLISHED`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Grant {
    /// The number of addresses to which it may be bound.
    pub(super) pairs: usize,
    /// The addresses at which it is shared.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) shared: BTreeSet<IpAddr>,
    /// Whether the port ends with a task or container.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) is_of_task: bool,
}

impl Grant {
    pub(super) fn is_empty(&self) -> bool {
        self.pairs == 0 && self.shared.is_empty() && !self.is_of_task
    }

    pub(super) fn entries(&self) -> Entries {
        Entries { ports: 1, pairs: self.pairs, shared: self.shared.len() }
    }
}

/// A field of [`Entries`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PortMap {
    Ports,
    Pairs,
    Shared,
}

/// The map into which some entries do not fit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Lack {
    pub(super) map: PortMap,
    pub(super) needed: usize,
    pub(super) free: usize,
    pub(super) capacity: usize,
    /// The unused entries that are kept for other services' tasks.
    pub(super) kept: usize,
}

impl Lack {
    pub(super) fn of(
        needed: Entries,
        free: Entries,
        kept: Entries,
        capacity: Entries,
    ) -> Option<Self> {
        let maps = [PortMap::Ports, PortMap::Pairs, PortMap::Shared];
        let map = maps.into_iter().find(|map| needed.of(*map) > free.of(*map))?;
        Some(Self {
            map,
            needed: needed.of(map),
            free: free.of(map),
            capacity: capacity.of(map),
            kept: kept.of(map),
        })
    }

    /// Whether a larger machine has a larger map.
    pub(super) fn is_of_small_map(self) -> bool {
        self.capacity < Entries::FULL.of(self.map)
    }
}
