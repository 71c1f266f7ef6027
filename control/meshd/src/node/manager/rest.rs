//! Lets the leader rest after a costly decision to do nothing, as about thousands of tasks that fit
//! on no node. Any change ends the rest at once.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use mesh_control::{
    leader::{Decision, LeaderMemory},
    level::Level,
};
use mesh_types::{NodeId, NodeNumber, Revision};

/// A rest lasts this many times as long as the work before it.
const FACTOR: u32 = 100;
const REST_MAX: Duration = Duration::from_secs(5);

/// How long to wait before repeating work that took `cost`.
pub(super) fn after(cost: Duration) -> Duration {
    cost.saturating_mul(FACTOR).min(REST_MAX)
}

/// All that a decision depends on, except the time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Inputs {
    revision: Revision,
    acked: BTreeMap<NodeId, Revision>,
    silent: BTreeSet<NodeId>,
    listening: bool,
    members: BTreeMap<NodeNumber, Level>,
}

impl Inputs {
    pub(super) fn of(revision: Revision, memory: &LeaderMemory) -> Self {
        Self {
            revision,
            acked: memory.acked.clone(),
            silent: memory.silent.clone(),
            listening: memory.listening,
            members: memory.members.clone(),
        }
    }
}

/// The last decision, if it had no commands.
#[derive(Debug)]
pub(super) struct Rest {
    inputs: Inputs,
    since_ms: u64,
    length: Duration,
    wake_at_ms: Option<u64>,
}

impl Rest {
    pub(super) fn begin(
        inputs: Inputs,
        decision: &Decision,
        now_ms: u64,
        cost: Duration,
    ) -> Option<Self> {
        let wake_at_ms = decision.wake_at_ms;
        let rest = Self { inputs, since_ms: now_ms, length: after(cost), wake_at_ms };
        decision.commands.is_empty().then_some(rest)
    }

    /// Repeats the last decision, unless the rest is over.
    pub(super) fn decision(&self, inputs: &Inputs, now_ms: u64) -> Option<Decision> {
        let rested = Duration::from_millis(now_ms.checked_sub(self.since_ms)?);
        let is_due = self.wake_at_ms.is_some_and(|at_ms| at_ms <= now_ms);
        if is_due || rested >= self.length || *inputs != self.inputs {
            return None;
        }
        Some(Decision { commands: Vec::new(), wake_at_ms: self.wake_at_ms })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_a_deadline_or_a_clock_set_back_ends_a_rest() {
        let inputs = |revision| Inputs::of(revision, &LeaderMemory::default());
        let rests = |wake_at_ms, revision, now_ms| {
            let decision = Decision { commands: Vec::new(), wake_at_ms };
            let cost = Duration::from_millis(20);
            let rest = Rest::begin(inputs(Revision::MIN), &decision, 1000, cost).unwrap();
            rest.decision(&inputs(revision), now_ms).is_some()
        };

        assert!(rests(None, Revision::MIN, 2999));
        assert!(!rests(None, Revision::MIN, 3000));
        assert!(!rests(None, Revision::MIN, 999));
        assert!(!rests(None, Revision::MAX, 1001));
        assert!(!rests(Some(1500), Revision::MIN, 1500));
    }
}
