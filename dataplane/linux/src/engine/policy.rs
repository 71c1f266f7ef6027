//! The steps of a round that reconcile the rule sets of network policy, before and after its plan.

use std::{collections::BTreeSet, io, time::Duration};

use mesh_dataplane::{
    Desired, Key, Op,
    policy::{Outcome, wanted},
};

use super::{Engine, Report, monotonic_ns};

impl Engine {
    /// Writes the network policy rules. This runs before the plan is applied, so the rules exist
    /// before any interface or published port needs them.
    pub(super) fn install_policies(&mut self, full: &Desired, report: &mut Report) {
        let (wanted, mut outcome) = (wanted(full, &self.records), Outcome::default());
        let result = self.policy.install(&wanted, &mut self.bpf.policy, &mut outcome);
        report.add_policy(outcome, result);
    }

    /// Retires the policy rules that are no longer wanted. Does nothing if the map entry of an
    /// interface, endpoint or service could not be changed or deleted, because it may still need
    /// them.
    pub(super) fn retire_policies(&mut self, ops: &[Op], done: &[Key], report: &mut Report) {
        let has_identity =
            |key: &&Key| matches!(key, Key::Port(_) | Key::Endpoint(_) | Key::Service(_));
        if !report.is_converged() {
            let done: BTreeSet<&Key> = done.iter().collect();
            let outdated = ops.iter().filter(|op| !matches!(op, Op::Put { old: None, .. }));
            if outdated.map(Op::key).filter(has_identity).any(|key| !done.contains(key)) {
                return;
            }
        }
        let (now, mut outcome) = (Duration::from_nanos(monotonic_ns()), Outcome::default());
        let result = self.policy.retire(now, &mut self.bpf.policy, &mut outcome);
        report.add_policy(outcome, result);
    }

    /// Looks for damage in a part of the rule sets. The next round repairs it.
    pub(super) fn check_policies(&mut self) {
        if self.bpf.policy.find_damage() {
            self.policy.forget_rules();
        }
    }
}

impl Report {
    fn add_policy(&mut self, outcome: Outcome, result: io::Result<()>) {
        self.applied.extend(outcome.applied);
        self.healed += outcome.healed;
        self.policy_failures.extend(outcome.failures);
        self.policy_failures.extend(
            result
                .err()
                .map(|error| format!("cannot update network policy: {error}; the node will retry")),
        );
    }
}
