//! One round: observe the kernel, plan, apply, and tell what was done.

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
    reserved::Kept,
    underlay::PublishOn,
};

/// See [`Engine::is_round_due`].
const TASKS_A_SECOND: usize = 50;
/// However many tasks there are, a round is due after this.
const PAUSE_MAX: Duration = Duration::from_secs(8);

/// What one round did.
#[derive(Debug, Default)]
pub struct Report {
    /// Operations done, in order.
    pub applied: Vec<String>,
    /// How many of them repaired what someone else had changed: it was wanted in the last round
    /// too.
    pub healed: usize,
    /// What failed. The next round tries again.
    pub failures: Vec<Failure>,
    /// Attached namespaces that are gone, and with them their interfaces: detach their leases.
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
    /// Whether a round that a timer asks for is worth its cost. It is if the kernel has told of a
    /// change. For what the kernel does not tell of (maps, pins, nft) a node pauses a second for
    /// each 50 tasks, so that an idle one costs about the same with any number of them.
    #[must_use]
    pub fn is_round_due(&self) -> bool {
        let pause = Duration::from_secs((self.leases.len() / TASKS_A_SECOND) as u64);
        self.seen.age() >= pause.min(PAUSE_MAX) || self.seen.has_news()
    }

    /// One round: computes what should be, observes, and applies the difference.
    ///
    /// Blocks its thread for some milliseconds of system calls.
    pub async fn round(&mut self) -> Report {
        self.bpf.forget_entries();
        self.follow().await
    }

    /// A quicker round, for a change of what should be. It takes the maps to hold what earlier
    /// rounds left there: only [`Engine::round`] heals them.
    pub async fn follow(&mut self) -> Report {
        blocking(|| self.round_now()).unwrap_or_else(Report::broken)
    }

    pub(super) fn round_now(&mut self) -> Report {
        let mut report = self.round_once();
        // Programs are told by now that new ports are in use. Who came before that has its port.
        if !self.ports.unsure().is_empty()
            && let Ok(underlay) = self.underlay()
            && self.look_at_ports(&underlay)
        {
            self.round_again(&mut report);
        }
        if self.balance(&mut report) {
            self.round_again(&mut report);
        }
        report
    }

    fn round_again(&mut self, report: &mut Report) {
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
            self.bpf.forget_entries();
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
        // What is done before the rest is even seen says nothing about that.
        let mut made = Vec::new();
        match self.bpf.pin_again() {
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
        // Where published ports answer on one link, programs have always been at the others.
        if !desired.objects.is_empty() && self.config.publish_on != PublishOn::Uplink {
            let guarded = self.bpf.guard_ports();
            self.unguarded = guarded.as_ref().err().map(ToString::to_string);
            let guards = guarded.unwrap_or_default();
            report.healed += if self.last.is_some() { guards.len() } else { 0 };
            made.extend(guards);
        }
        let reserved = self.reserve_ports(&desired);
        made.extend((reserved != Kept::Good).then(|| "change the reserved ports".to_owned()));
        report.healed += usize::from(reserved == Kept::Repaired && self.last.is_some());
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
        if report.is_converged() {
            match self.bpf.forget_other_layouts() {
                Ok(pins) => report.applied.extend(pins.iter().map(|pin| format!("delete {pin}"))),
                Err(error) => {
                    let message = format!("cannot remove another layout's pins: {error}");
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

    /// Fills in what was done, and how much of it was repair.
    fn account(&self, ops: &[Op], done: &[Key], desired: &Desired, report: &mut Report) {
        let done: BTreeSet<&Key> = done.iter().collect();
        for op in ops.iter().filter(|op| done.contains(op.key())) {
            report.applied.push(op.to_string());
            let swapped = self.bpf.swapping && matches!(op.key(), Key::Hook(_));
            report.healed += usize::from(!swapped && self.was_wanted(op.key(), desired));
        }
    }

    /// Whether the last round wanted of this object what this one wants: then a change repairs.
    fn was_wanted(&self, key: &Key, desired: &Desired) -> bool {
        let Some(last) = &self.last else { return false };
        match (last.objects.get(key), desired.objects.get(key)) {
            (Some(before), Some(now)) => before == now,
            // Of a service, or nobody's; or left by what went by itself, as a task that ended.
            (None, None) => {
                let stays = |key: &Key| desired.objects.contains_key(key);
                last.services == desired.services && last.objects.keys().all(stays)
            }
            _ => false,
        }
    }

    /// Leases whose namespace is gone: it is none of these.
    fn gone(&self, tasks: &BTreeMap<NetnsId, Netns>) -> Vec<Lease> {
        self.leases.iter().filter(|lease| !tasks.contains_key(&lease.netns)).cloned().collect()
    }
}
