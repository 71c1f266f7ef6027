//! Reconciles network policy rules: installs new rules before a plan is applied, and removes old
//! ones afterwards.

use std::{collections::BTreeSet, io, time::Duration};

use mesh_dataplane::{
    Desired, Key, Op,
    policy::{Outcome, wanted},
};

use super::{Engine, Report};
use crate::clock::monotonic_ns;

impl Engine {
    /// Writes the network policy rules. This runs before the plan is applied, so the rules exist
    /// before any interface or published port needs them.
    pub(super) fn install_policies(&mut self, full: &Desired, report: &mut Report) {
        let (wanted, mut outcome) = (wanted(full, &self.records), Outcome::default());
        let result = self.policy.install(&wanted, &mut self.bpf.policy, &mut outcome);
        report.add_policy(outcome, result);
    }

    /// Removes the policy rules that are no longer wanted. This is skipped if the plan failed to
    /// update or delete an entry of `PORTS`, `ENDPOINTS` or `SERVICES`, because the outdated entry
    /// may still depend on those rules.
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

    /// Checks whether the BPF map `POLICY_RULES` still holds what the daemon wrote, one batch of
    /// entries per call. The next reconciliation repairs any difference.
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
