//! Node capacity, and the limits and reservations of tasks: CPU time, memory, processes and generic
//! resources.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::plain_text::quoted;

/// An amount of CPU time and memory. Zero means none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Amount {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
}

/// A node's capacity, or a task's reservation. Zero means none.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ResourceSet {
    /// Billionths of a CPU.
    pub nano_cpus: u64,
    /// Memory, in bytes.
    pub memory_bytes: u64,
    /// The number of generic resources of each kind, such as `gpu`. Kinds with none are left out.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub generic: BTreeMap<String, u64>,
}

impl ResourceSet {
    /// No resources at all.
    pub const NOTHING: &'static Self =
        &Self { nano_cpus: 0, memory_bytes: 0, generic: BTreeMap::new() };

    /// Adds each resource, saturating on overflow.
    #[must_use]
    pub fn plus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_add)
    }

    /// Subtracts each resource, saturating at zero.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        self.combine(other, u64::saturating_sub)
    }

    /// Takes the minimum of each resource.
    #[must_use]
    pub fn min(&self, other: &Self) -> Self {
        self.combine(other, u64::min)
    }

    /// The number of generic resources of one kind.
    #[must_use]
    pub fn count(&self, kind: &str) -> u64 {
        self.generic.get(kind).copied().unwrap_or(0)
    }

    fn combine(&self, other: &Self, join: fn(u64, u64) -> u64) -> Self {
        let kinds: BTreeSet<&String> = self.generic.keys().chain(other.generic.keys()).collect();
        let joined = |kind: &String| (kind.clone(), join(self.count(kind), other.count(kind)));
        Self {
            nano_cpus: join(self.nano_cpus, other.nano_cpus),
            memory_bytes: join(self.memory_bytes, other.memory_bytes),
            generic: kinds.into_iter().map(joined).filter(|(_, count)| *count > 0).collect(),
        }
    }
}

/// The most that a task may use. Zero means no limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Limits {
    /// CPU time and memory.
    pub amount: Amount,
    /// The number of processes and threads that may exist at once.
    pub pids: u64,
}

/// The cgroup settings that `docker run` has beyond [`Limits`]. Zero or empty means unset.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Tuning {
    /// The container's weight when CPUs are contended. The kernel's default is 1024.
    pub cpu_shares: u64,
    /// The CPU time that the container may use in each period, in microseconds. -1 means no limit.
    pub cpu_quota_us: i64,
    /// The period of the quota, in microseconds.
    pub cpu_period_us: u64,
    /// The CPUs that the container may run on, such as `0-2,7`.
    pub cpuset_cpus: String,
    /// The NUMA nodes whose memory the container may use.
    pub cpuset_mems: String,
    /// The memory that the kernel tries not to reclaim from the container, in bytes.
    pub memory_reservation_bytes: u64,
    /// Limits on block devices: what is limited, the device's path, and the most in a second.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub disks: Vec<(DiskRate, String, u64)>,
}

/// What a limit on a block device counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the flags of Docker's command line")]
pub enum DiskRate {
    ReadBps,
    WriteBps,
    ReadIops,
    WriteIops,
}

impl Tuning {
    /// Whether nothing is set.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// Validates the settings, and checks them against `limits`. Returns the error message if they
    /// are invalid.
    #[must_use]
    pub fn validation_error(&self, limits: &Limits) -> Option<String> {
        let Amount { nano_cpus, memory_bytes } = limits.amount;
        for (flag, list) in [("cpus", &self.cpuset_cpus), ("mems", &self.cpuset_mems)] {
            if !list.is_empty() && !list.split(',').all(is_range) {
                let list = quoted(list);
                return Some(format!("invalid --cpuset-{flag} {list}: use a list such as 0-2,7"));
            }
        }
        let message = if nano_cpus > 0 && (self.cpu_quota_us > 0 || self.cpu_period_us > 0) {
            "conflicting options: use either --cpus, or --cpu-quota and --cpu-period"
        } else if !matches!(self.cpu_period_us, 0 | 1_000..=1_000_000) {
            "invalid --cpu-period: use 1000 to 1000000 microseconds"
        } else if !matches!(self.cpu_quota_us, -1 | 0 | 1_000..) {
            "invalid --cpu-quota: use at least 1000 microseconds, or -1 for no limit"
        } else if memory_bytes > 0 && self.memory_reservation_bytes > memory_bytes {
            "invalid --memory-reservation: it must not exceed --memory"
        } else {
            return None;
        };
        Some(message.to_owned())
    }
}

/// Whether `text` is a number, or a range such as `0-2`.
fn is_range(text: &str) -> bool {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    matches!((first.parse::<u16>(), last.parse::<u16>()), (Ok(first), Ok(last)) if first <= last)
}

/// A task's resource limits and reservations.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Resources {
    /// The limits, which the kernel enforces.
    pub limits: Limits,
    /// The reservation, which the scheduler counts against the node's capacity.
    pub reserved: ResourceSet,
}

/// Displays a size in binary units: `64MiB`, `1.5GiB`.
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
    fn resource_arithmetic_saturates() {
        let set = |nano_cpus, memory_bytes, generic: &[(&str, u64)]| ResourceSet {
            nano_cpus,
            memory_bytes,
            generic: generic.iter().map(|(kind, count)| ((*kind).to_owned(), *count)).collect(),
        };
        let small = set(1, 2, &[("gpu", 1)]);
        let large = set(u64::MAX, 5, &[("gpu", 3), ("ssd", 1)]);
        assert_eq!(small.plus(&large), set(u64::MAX, 7, &[("gpu", 4), ("ssd", 1)]));
        assert_eq!(small.minus(&large), ResourceSet::default());
        assert_eq!(large.minus(&small).generic, set(0, 0, &[("gpu", 2), ("ssd", 1)]).generic);
        assert_eq!(large.min(&set(3, 9, &[("ssd", 2)])), set(3, 5, &[("ssd", 1)]));
    }

    #[test]
    fn tuning_errors_name_the_flag() {
        let limits = Limits { amount: Amount { nano_cpus: 1, memory_bytes: 9 }, pids: 0 };
        let valid = Tuning { cpuset_cpus: "0-2,7".into(), cpu_quota_us: -1, ..Tuning::default() };
        assert_eq!(valid.validation_error(&limits), None);
        for (tuning, flag) in [
            (Tuning { cpuset_mems: "2-1".into(), ..valid.clone() }, "--cpuset-mems"),
            (Tuning { cpu_period_us: 5_000, ..valid.clone() }, "--cpus"),
            (Tuning { cpu_quota_us: -2, ..valid.clone() }, "--cpu-quota"),
            (Tuning { memory_reservation_bytes: 10, ..valid }, "--memory-reservation"),
        ] {
            assert!(tuning.validation_error(&limits).unwrap().contains(flag), "{flag}");
        }
    }

    #[test]
    fn bytes_are_displayed_in_binary_units() {
        for (bytes, text) in [(0, "0B"), (64 << 20, "64MiB"), (1536 << 20, "1.5GiB"), (1, "1B")] {
            assert_eq!(Bytes(bytes).to_string(), text);
        }
    }
}
