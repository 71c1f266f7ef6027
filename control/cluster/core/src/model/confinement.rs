//! The bounds that an admin sets on all stacks of a deployer.

use std::collections::BTreeMap;

use mesh_types::{
    UserId,
    policy::Direction,
    resources::Bytes,
    spec::{Constraint, TaskSpec},
};
use serde::{Deserialize, Serialize};

/// What a deployer's stacks may use together, where their tasks may run, and whom they may talk to.
/// The default confines nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Confinement {
    /// The most that all tasks may amount to. A field of 0 sets no limit.
    pub quota: Amount,
    /// Every task must meet these, besides its own constraints.
    pub constraints: Vec<Constraint>,
    /// The widest inbound rules, written as in `mesh.allow-from`.
    pub allow_from: Option<String>,
    /// The widest outbound rules, written as in `mesh.allow-to`.
    pub allow_to: Option<String>,
}

/// The confinements that bind a service, by deployer. A stack may have several deployers.
pub type Confinements = BTreeMap<UserId, Confinement>;

impl Confinement {
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::default()
    }

    /// The widest rules of a direction, if that direction is confined.
    #[must_use]
    pub fn rules(&self, direction: Direction) -> Option<&str> {
        match direction {
            Direction::Inbound => self.allow_from.as_deref(),
            Direction::Outbound => self.allow_to.as_deref(),
        }
    }

    pub(crate) fn has_policy(&self) -> bool {
        self.allow_from.is_some() || self.allow_to.is_some()
    }
}

/// A number of tasks, and the sums of their CPU and memory limits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct Amount {
    pub tasks: u64,
    pub nano_cpus: u64,
    pub memory_bytes: u64,
}

impl Amount {
    /// This amount and `tasks` more tasks of a spec.
    #[must_use]
    pub(crate) fn with(self, tasks: u64, spec: &TaskSpec) -> Self {
        let limits = &spec.resources.limits;
        let add = |sum: u64, each: u64| sum.saturating_add(tasks.saturating_mul(each));
        Self {
            tasks: add(self.tasks, 1),
            nano_cpus: add(self.nano_cpus, limits.amount.nano_cpus),
            memory_bytes: add(self.memory_bytes, limits.amount.memory_bytes),
        }
    }

    #[must_use]
    pub(crate) fn without(self, part: Self) -> Self {
        Self {
            tasks: self.tasks.saturating_sub(part.tasks),
            nano_cpus: self.nano_cpus.saturating_sub(part.nano_cpus),
            memory_bytes: self.memory_bytes.saturating_sub(part.memory_bytes),
        }
    }

    /// Names the limit of this quota that a growth from `before` to `after` exceeds. What is above
    /// a lowered limit may stay, and shrink.
    pub(crate) fn exceeded(self, before: Self, after: Self) -> Option<String> {
        let exceeds = |field: fn(Self) -> u64| {
            field(self) != 0 && field(after) > field(self).max(field(before))
        };
        if exceeds(|it| it.tasks) {
            Some(format!("{} tasks", self.tasks))
        } else if exceeds(|it| it.nano_cpus) {
            Some(format!("{} CPUs", self.nano_cpus as f64 / 1e9))
        } else {
            exceeds(|it| it.memory_bytes).then(|| format!("{} of memory", Bytes(self.memory_bytes)))
        }
    }
}
