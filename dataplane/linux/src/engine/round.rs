//! One round: observes the kernel, plans, applies the plan and reports the changes.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
    time::Duration,
};

use mesh_dataplane::{Desired, Key, NetnsId, Op, plan};

use super::{Engine, Lease, blocking};
use crate::{
    apply::Apply,
    error::Failure,
    netns::Netns,
    observe::{Kernel, observe},
    publish::PublishOn,
    reserved::ReserveOutcome,
};

/// See [`Engine::is_round_due`].
const TASKS_PER_SECOND: usize = 50;
/// A round is due after this time, however many tasks there are.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// What one round did.
#[derive(Debug, Default)]
pub struct Report {
    /// The applied operations, in order.
    pub applied: Vec<String>,
    /// How many of the operations repaired a change by someone else, meaning that the previous
    /// round already wanted the same state.
    pub healed: usize,
    /// The operations that failed. The next round retries them.
    pub failures: Vec<Failure>,
    /// Leases whose namespace is gone, along with its interfaces. The caller should detach them.
    pub gone: Vec<Lease>,
}

impl Report {
    pub(super) fn broken(error: io::Error) -> Self {
        let message = format!("the round was cut off: {error}");
        Self { failures: vec![Failure { key: None, message }], ..Self::default() }
    }

    /// Whether the kernel is as desired.
    #[must_use]
    pub fn is_converged(&self) -> bool {
        self.failures.is_empty()
    }
}

impl Engine {
    /// Whether a periodic round is worth its cost. It is if the kernel has sent a change
    /// notification. Maps, pins and nft send none, so they are polled, with a pause of one second
    /// per 50 tasks. This keeps an idle node's cost about the same for any number of tasks.
    #[must_use]
    pub fn is_round_due(&self) -> bool {
        let pause = Duration::from_secs((self.leases.len() / TASKS_PER_SECOND) as u64);
        self.seen.age() >= pause.min(PAUSE_MAX)
            || self.seen.has_notifications()
            || self.is_migrating()
    }

    /// Runs one round: computes the desired state, observes the kernel and applies the difference.
    ///
    /// Blocks the calling thread for a few milliseconds of system calls, and for longer while
    /// [flows migrate](Engine::is_migrating).
    pub async fn round(&mut self) -> Report {
        self.bpf.invalidate_cache();
        let round = || {
            let mut report = self.round_now();
            self.migrate(&mut report);
            report
        };
        blocking(round).unwrap_or_else(Report::broken)
    }

    /// Runs a faster round after a change of the desired state. It assumes that the maps still hold
    /// what earlier rounds wrote, so only [`Engine::round`] repairs them.
    pub async fn follow(&mut self) -> Report {
        blocking(|| self.round_now()).unwrap_or_else(Report::broken)
    }

    pub(super) fn round_now(&mut self) -> Report {
        let mut report = self.round_once();
        // From now on, binding a new port fails. A process that bound it before then keeps it.
        if !self.ports.unsure().is_empty()
            && let Ok(underlay) = self.underlay()
            && self.check_port_owners(&underlay)
        {
            self.round_again(&mut report);
        }
        if self.balance(&mut report) {
            self.round_again(&mut report);
        }
        self.erase_orphaned_keys(&mut report);
        report
    }

    pub(super) fn round_again(&mut self, report: &mut Report) {
        let again = self.round_once();
        report.applied.extend(again.applied);
        report.healed += again.healed;
        (report.failures, report.gone) = (again.failures, again.gone);
    }

    fn round_once(&mut self) -> Report {
        self.host = None;
        let tasks = self.tasks();
        match self.desired_with(&tasks) {
            Ok(desired) => self.reconcile_now(desired, tasks),
            Err(message) => {
                let failures = vec![Failure { key: None, message }];
                Report { failures, gone: self.gone(&tasks), ..Report::default() }
            }
        }
    }

    /// Brings the kernel to `desired`, continuing past failures.
    pub async fn reconcile(&mut self, desired: &Desired) -> Report {
        let reconcile = || {
            self.bpf.invalidate_cache();
            self.host = None;
            self.reconcile_now(Arc::new(desired.clone()), self.tasks())
        };
        blocking(reconcile).unwrap_or_else(Report::broken)
    }

    pub(super) fn reconcile_now(
        &mut self,
        desired: Arc<Desired>,
        tasks: BTreeMap<NetnsId, Netns>,
    ) -> Report {
        let mut report = Report { gone: self.gone(&tasks), ..Report::default() };
        // These changes enter the report only if the kernel is then observed successfully.
        let mut made = Vec::new();
        match self.bpf.restore_pins() {
            Ok(pins) => {
                report.healed += pins.len();
                made.extend(pins.iter().map(|pin| format!("create pin {pin}")));
            }
            Err(error) => {
                let message = format!("cannot pin the maps: {error}");
                report.failures.push(Failure { key: None, message });
            }
        }
        for key in desired.objects.keys() {
            if let Key::Hook(hook) = key
                && let Err(error) = self.bpf.load_for(*hook)
            {
                report.failures.push(Failure { key: None, message: error.to_string() });
            }
        }
        // If ports are published on the uplink only, processes may still bind them for other links.
        if !desired.objects.is_empty() && self.config.publish_on != PublishOn::Uplink {
            let guarded = self.bpf.guard_ports();
            self.unguarded = guarded.as_ref().err().map(ToString::to_string);
            let guards = guarded.unwrap_or_default();
            let repairs = self.last.is_some() && !self.bpf.swapping;
            report.healed += if repairs { guards.len() } else { 0 };
            made.extend(guards);
        }
        let reserved = self.reserve_ports(&desired);
        made.extend(
            (reserved != ReserveOutcome::Good).then(|| "change the reserved ports".to_owned()),
        );
        report.healed += usize::from(reserved == ReserveOutcome::Repaired && self.last.is_some());
        let host = self.host();
        let kernel = Kernel {
            home: &self.home,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            seen: &mut self.seen,
        };
        let round = host.and_then(|host| observe(kernel, &host, tasks, &desired));
        let mut round = match round {
            Ok(round) => round,
            Err(error) => {
                let message = format!("cannot observe the kernel: {error}");
                report.failures.push(Failure { key: None, message });
                return report;
            }
        };
        report.applied = made;
        let plan = plan(&desired, &mut self.tables, &round.observed);
        for refusal in &plan.refusals {
            report.failures.push(Failure { key: None, message: refusal.to_string() });
        }
        let mut apply = Apply {
            home: &self.home,
            socket: &mut self.socket,
            bpf: &self.bpf,
            nft: &mut self.nft,
            round: &mut round,
        };
        let done = apply.all(&plan.ops, &mut report.failures);
        self.bpf.forget_loads(&plan.ops);
        self.changed(&plan.ops).into_iter().for_each(|task| self.seen.forget(task));
        // A hook that has no program at all cannot hold up a migration.
        let keeps_old = |op: &Op| {
            let had_program = !matches!(op, Op::Put { old: None, .. });
            matches!(op.key(), Key::Hook(_)) && had_program && !done.contains(op.key())
        };
        if self.is_migrating() && !plan.ops.iter().any(keeps_old) {
            self.bpf.note_hooks_replaced();
        }
        if report.is_converged() {
            match self.bpf.remove_other_versions() {
                Ok(pins) => report.applied.extend(pins.iter().map(|pin| format!("delete {pin}"))),
                Err(error) => {
                    let message = format!("cannot remove the maps of another release: {error}");
                    report.failures.push(Failure { key: None, message });
                }
            }
        }
        self.account(&plan.ops, &done, &desired, &mut report);
        let at_hook = |failure: &Failure| matches!(failure.key, Some(Key::Hook(_)));
        self.bpf.swapping &= report.failures.iter().any(at_hook);
        self.healed = self.healed.saturating_add(report.healed as u64);
        self.last = Some(desired);
        report
    }

    /// Adds the applied operations to the report, and counts the repairs among them.
    fn account(&self, ops: &[Op], done: &[Key], desired: &Desired, report: &mut Report) {
        let done: BTreeSet<&Key> = done.iter().collect();
        for op in ops.iter().filter(|op| done.contains(op.key())) {
            report.applied.push(op.to_string());
            let swapped = self.bpf.swapping && matches!(op.key(), Key::Hook(_));
            report.healed += usize::from(!swapped && self.was_wanted(op.key(), desired));
        }
    }

    /// Whether the previous round wanted the same state for this object. If so, a change is a
    /// repair.
    fn was_wanted(&self, key: &Key, desired: &Desired) -> bool {
        let Some(last) = &self.last else { return false };
        match (last.objects.get(key), desired.objects.get(key)) {
            (Some(before), Some(now)) => before == now,
            // The object belongs to a service or is a stray, or it is left over from something that
            // disappeared by itself, such as an ended task. It is a repair only if no service
            // changed and no desired object went away.
            (None, None) => {
                let stays = |key: &Key| desired.objects.contains_key(key);
                last.services == desired.services && last.objects.keys().all(stays)
            }
            _ => false,
        }
    }

    /// Returns the leases whose namespace is gone, meaning that it is not in `tasks`.
    fn gone(&self, tasks: &BTreeMap<NetnsId, Netns>) -> Vec<Lease> {
        self.leases.iter().filter(|lease| !tasks.contains_key(&lease.netns)).cloned().collect()
    }
}
