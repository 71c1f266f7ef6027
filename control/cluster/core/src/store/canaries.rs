//! Begins and ends [canaries](crate::model::Canary).

use std::collections::BTreeSet;

use mesh_types::{
    Revision, ServiceId,
    canary::{CANARY_LABEL, TRIAL_LABEL},
    spec::{ServiceMode, ServiceSpec, TaskSpec},
    task::TaskState,
};

use super::{ApplyContext, Store, services::not_found};
use crate::{
    check::canary::{obstacle, refusal, settings},
    command::{Outcome, Rejection},
    level::Level,
    model::{Canary, CanaryDecision, Service, Task, UpdateState},
    policy::labels::LABELS,
};

/// Whether a task spec is another version. A restart is none, and neither is a new login.
fn is_release(stable: &TaskSpec, new: &TaskSpec) -> bool {
    let mut same = TaskSpec { force_update: new.force_update, ..stable.clone() };
    same.container.registry_auth.clone_from(&new.container.registry_auth);
    same.platforms.clone_from(&new.platforms);
    same != *new
}

fn is_ready(task: &Task) -> bool {
    (task.desired, task.status.state) == (TaskState::Running, TaskState::Running)
        && !task.status.unhealthy
}

impl Service {
    /// The warning for a spec that rolls out a new version because it lacks the canary's label.
    #[must_use]
    pub fn dropped_canary_warning(&self, spec: &ServiceSpec) -> Option<String> {
        let has_label = |spec: &ServiceSpec| spec.labels.contains_key(CANARY_LABEL);
        let is_dropped = has_label(&self.spec) && !has_label(spec);
        if !is_dropped || !is_release(&self.stable_spec().task, &spec.task) {
            return None;
        }

        Some(format!(
            "service {name} no longer has the label {CANARY_LABEL}, so its new version goes to all \
             replicas without a verdict; if you did not mean that, run `meshctl service rollback \
             {name}`, and keep the label in any stack file",
            name = spec.name
        ))
    }

    /// Gives the stable spec a network policy that was changed without a new version. Such a change
    /// is about the service, and a rollback of the canary must not undo it.
    pub(super) fn share_policy(&mut self, before: &ServiceSpec, is_in_effect: bool) {
        let is_changed = |label: &str| before.labels.get(label) != self.spec.labels.get(label);
        if is_release(&before.task, &self.spec.task) || !LABELS.into_iter().any(is_changed) {
            return;
        }
        let Some(stable) = &mut self.previous_spec else { return };

        for label in LABELS {
            match self.spec.labels.get(label) {
                Some(value) => stable.labels.insert(label.into(), value.clone()),
                None => stable.labels.remove(label),
            };
        }
        self.previous_has_policy = is_in_effect;
    }

    /// Says in the update's status that a canary runs. Also gives its labels to the stable spec, or
    /// a rollback would let the next version out without a canary.
    pub(super) fn note_canary(&mut self) {
        let Some((update, stable)) = self.update.as_mut().zip(self.previous_spec.as_mut()) else {
            return;
        };
        update.message = "a canary runs: see `meshctl service canary`".into();
        for label in [CANARY_LABEL, TRIAL_LABEL] {
            stable.labels.remove(label);
            stable.labels.extend(self.spec.labels.get(label).map(|it| (label.into(), it.clone())));
        }
    }
}

impl Store {
    /// The canary that a service has once a user has given it this spec.
    pub(super) fn next_canary(
        &self,
        at: ApplyContext,
        old: &Service,
        spec: &ServiceSpec,
    ) -> Result<Option<Canary>, Rejection> {
        let Ok(Some(settings)) = settings(spec) else { return Ok(None) };
        let stable = old.stable_spec();
        let is_idle =
            old.canary.is_none() && old.spec.mode == ServiceMode::Replicated { replicas: 0 };
        if !self.level.counts_outcomes() || is_idle || !is_release(&stable.task, &spec.task) {
            return Ok(None);
        }
        self.check_every_node(Level::counts_outcomes, "a canary")?;
        let networks =
            |spec: &ServiceSpec| BTreeSet::from_iter(spec.networks.iter().map(|it| it.network));
        let targets = |spec: &ServiceSpec| {
            BTreeSet::from_iter(spec.ports.iter().map(|it| (it.protocol, it.target)))
        };
        let moves = networks(stable) != networks(spec) || targets(stable) != targets(spec);
        let is_mixed = old.canary.is_none()
            && self.tasks.of(old.id).any(|it| is_ready(it) && old.outdates(it));
        let why = obstacle(stable)
            .or(moves
                .then_some("the update changes its networks or ports, which both versions share"))
            .or(is_mixed.then_some("its last update is not complete"));
        if let Some(why) = why {
            return Err(Rejection::Precondition(refusal(spec, why)));
        }
        let is_same = old.canary_settings().is_some_and(|it| it.percent == settings.percent)
            && !is_release(&old.spec.task, &spec.task);
        let stable_version = old.canary.map_or(old.spec_version, |canary| canary.stable_version);
        let new = Canary { stable_version, since_ms: at.now_ms, promotion: None };
        Ok(old.canary.filter(|_| is_same).or(Some(new)))
    }

    pub(super) fn decide_canary(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: Revision,
        decision: &CanaryDecision,
    ) -> Result<Outcome, Rejection> {
        let service = self.services.get(&id).ok_or_else(|| not_found(id))?;
        let (name, spec_version) = (&service.spec.name, service.spec_version);
        let Some(mut canary) = service.canary else {
            return Err(Rejection::Precondition(format!(
                "service {name} has no canary: start one with `meshctl service update --canary \
                 10% --image IMAGE {name}`"
            )));
        };
        if !service.is_current(version) {
            return Err(Rejection::OutOfSequence);
        }
        if let CanaryDecision::Promote(promotion) = decision {
            let serves = |task| is_ready(task) && service.is_canary(task);
            if service.canary_replicas() > 0 && !self.tasks.of(id).any(serves) {
                return Err(Rejection::Precondition(format!(
                    "no task of the canary of service {name} is ready: see `meshctl service ps \
                     {name}`"
                )));
            }
            canary.promotion = Some(*promotion);
        }
        if let Some(service) = self.services.get_mut(&id) {
            // A failed task may have paused the update.
            service.begin(at, UpdateState::Updating, "the canary is promoted".into());
            service.canary = Some(canary);
            at.touch(&mut service.meta);
        }
        if let CanaryDecision::RollBack(reason) = decision {
            self.advance_update(at, id, spec_version, UpdateState::RollbackStarted, reason);
        }
        Ok(Outcome::Done)
    }

    pub(super) fn finish_promotion(&mut self, at: ApplyContext, id: ServiceId, version: Revision) {
        if self.services.get(&id).is_some_and(|service| service.meta.version == version) {
            self.end_canary(at, id);
        }
    }

    /// Removes the slots that the service has too many without its canary. That happens in the
    /// entry that ends the split, or the version that lost would briefly get a larger share.
    pub(super) fn end_canary(&mut self, at: ApplyContext, id: ServiceId) {
        let Some(service) = self.services.get(&id).filter(|it| it.canary.is_some()) else { return };
        let wanted =
            Vec::from_iter(self.tasks.of(id).filter(|it| it.desired <= TaskState::Running));
        let slots = |select: &dyn Fn(&Task) -> bool| {
            BTreeSet::from_iter(wanted.iter().filter(|it| select(it)).filter_map(|it| it.slot))
        };
        let kept = slots(&|it| service.is_canary(it) && is_ready(it) && !service.outdates(it));
        let mut surplus = &slots(&|it| service.is_canary(it)) - &kept;
        let (mut stable, serving) =
            (Vec::from_iter(slots(&|it| !service.is_canary(it))), slots(&is_ready));
        stable.sort_by_key(|slot| !serving.contains(slot));
        surplus.extend(stable.iter().rev().take(kept.len()));
        let ended = wanted.iter().filter(|it| it.slot.is_some_and(|slot| surplus.contains(&slot)));
        // A task that is only shut down can stay in the history, with its log.
        let state =
            |task| if service.is_canary(task) { TaskState::Shutdown } else { TaskState::Remove };
        for (task, state) in Vec::from_iter(ended.map(|task| (task.id, state(task)))) {
            self.desire(at, task, state);
        }
        if let Some(service) = self.services.get_mut(&id) {
            service.canary = None;
            service.begin(at, UpdateState::Updating, "update in progress".into());
            at.touch(&mut service.meta);
        }
    }
}
