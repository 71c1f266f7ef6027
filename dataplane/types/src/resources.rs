//! What a node has, what a task may take of it, what is kept for it: CPU time, memory, processes,
//! and things that the node's operator counts.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

/// CPU time and memory. Zero is none of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Amount {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    /// Bytes.
    pub memory_bytes: u64,
}

/// What a node has, or what of it is kept for a task. Zero is none of it.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Stock {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    /// Bytes.
    pub memory_bytes: u64,
    /// How many things of each kind that has any, like `gpu`.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic: BTreeMap<String, u64>,
}

impl Stock {
    /// None of anything.
    pub const NOTHING: &'static Self =
        &Self { nano_cpus: 0, memory_bytes: 0, generic: BTreeMap::new() };

    /// This and that.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        self.with(other, u64::saturating_add)
    }

    /// What is left of it; never less than nothing.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        self.with(other, u64::saturating_sub)
    }

    /// The smaller one of each.
    #[must_use]
    pub fn min(&self, other: &Self) -> Self {
        self.with(other, u64::min)
    }

    /// How many things of a kind.
    #[must_use]
    pub fn count(&self, kind: &str) -> u64 {
        self.generic.get(kind).copied().unwrap_or(0)
    }

    fn with(&self, other: &Self, join: fn(u64, u64) -> u64) -> Self {
        let kinds: BTreeSet<&String> = self.generic.keys().chain(other.generic.keys()).collect();
        let joined = |kind: &String| (kind.clone(), join(self.count(kind), other.count(kind)));
        Self {
            nano_cpus: join(self.nano_cpus, other.nano_cpus),
            memory_bytes: join(self.memory_bytes, other.memory_bytes),
            generic: kinds.into_iter().map(joined).filter(|(_, count)| *count > 0).collect(),
        }
    }
}

/// What a task may take at most. Zero is no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// CPU time and memory.
    pub amount: Amount,
    /// Processes and threads at once.
    pub pids: u64,
}

/// What a task asks of its node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Resources {
    /// The kernel holds it to these.
    pub limits: Limits,
    /// The scheduler counts this on its node.
    pub reserved: Stock,
}

/// Bytes for people, 1024 by 1024: `64MiB`, `1.5GiB`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Bytes(pub u64);

impl fmt::Display for Bytes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        const UNITS: [&str; 5] = ["B", "KiB", "MiB", "GiB", "TiB"];
        let mut rest = self.0 as f64;
        let mut unit = 0;
        while rest >= 1024.0 && unit + 1 < UNITS.len() {
            rest /= 1024.0;
            unit += 1;
        }
        write!(f, "{}{}", (rest * 1000.0).round() / 1000.0, UNITS[unit])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stocks_add_up_and_never_wrap() {
        let stock = |nano_cpus, memory_bytes, generic: &[(&str, u64)]| Stock {
            nano_cpus,
            memory_bytes,
            generic: generic.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect(),
        };
        let small = stock(1, 2, &[("gpu", 1)]);
        let most = stock(u64::MAX, 5, &[("gpu", 3), ("ssd", 1)]);
        assert_eq!(small.plus(&most), stock(u64::MAX, 7, &[("gpu", 4), ("ssd", 1)]));
        assert_eq!(small.minus(&most), Stock::default());
        assert_eq!(most.minus(&small).generic, stock(0, 0, &[("gpu", 2), ("ssd", 1)]).generic);
        assert_eq!(most.min(&stock(3, 9, &[("ssd", 2)])), stock(3, 5, &[("ssd", 1)]));
    }

    #[test]
    fn bytes_are_read_by_people() {
        for (bytes, text) in [(0, "0B"), (64 << 20, "64MiB"), (1536 << 20, "1.5GiB"), (1, "1B")] {
            assert_eq!(Bytes(bytes).to_string(), text);
        }
    }
}
