//! The replica count of an autoscaled service. Only the autoscaler, or a new minimum or maximum,
//! changes it. The count in a client's spec is ignored. Clients always send a count, so honouring
//! it would undo the autoscaler's decisions at each deployment or rollback.

use mesh_types::{
    Revision, ServiceId,
    autoscale::{AUTOSCALE_LABEL, Autoscale},
    spec::ServiceMode,
};

use super::{ApplyContext, Store};
use crate::{
    check,
    level::Level,
    model::{Scaled, ScalingStep, Service},
};

impl Service {
    /// The settings of autoscaling, if they are in effect.
    #[must_use]
    pub fn autoscale(&self) -> Option<Autoscale> {
        self.autoscaling.as_ref().and_then(|_| Autoscale::from_labels(&self.spec.labels))
    }

    /// The autoscaler's last change.
    #[must_use]
    pub fn last_scaled(&self) -> Option<&Scaled> {
        self.autoscaling.as_ref()?.last.as_ref()
    }

    /// Whether a client that read the service at `version` may update it. That is allowed if the
    /// service is unchanged since then, or only the autoscaler has changed it.
    pub(super) fn is_current(&self, version: Revision) -> bool {
        (self.oldest_current_version()..=self.meta.version).contains(&version)
    }

    /// The oldest version of the service that a client's update may be based on.
    ///
    /// A version stays acceptable while only the autoscaler has changed the service since.
    /// Otherwise autoscaling would make users' updates fail, because the Docker CLI does not retry
    /// after a version conflict.
    fn oldest_current_version(&self) -> Revision {
        let latest = self.last_scaled().filter(|it| *it.versions.end() == self.meta.version);
        latest.map_or(self.meta.version, |it| *it.versions.start())
    }

    /// Turns autoscaling on or off according to the labels of the service's new spec. If it is on,
    /// the service keeps its previous replica count (from `before`), clamped to the autoscaling
    /// label's minimum and maximum.
    pub(super) fn adopt_autoscaling(&mut self, level: Level, before: ServiceMode) {
        match (check::autoscale::settings(&self.spec), before) {
            (Ok(Some(settings)), ServiceMode::Replicated { replicas })
                if level.has_autoscaling() =>
            {
                self.spec.mode = ServiceMode::Replicated { replicas: settings.bound(replicas) };
                self.autoscaling.get_or_insert_default();
            }
            _ => self.autoscaling = None,
        }
    }

    /// Returns a warning for the API client if the service did not get the `requested` number of
    /// replicas because it is autoscaled.
    pub(super) fn override_warning(&self, requested: ServiceMode) -> Option<String> {
        let ServiceMode::Replicated { replicas } = self.spec.mode else { return None };
        (requested != self.spec.mode).then(|| {
            format!(
                "service {} is autoscaled, so its number of replicas is {replicas}: to set \
                 another, change min and max in its label {AUTOSCALE_LABEL}, or remove the label",
                self.spec.name
            )
        })
    }
}

impl Store {
    /// Applies a decision of the autoscaler. Unlike a user's update, it changes neither
    /// `previous_spec` nor the state of a rolling update.
    pub(super) fn autoscale(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        version: Revision,
        step: &ScalingStep,
    ) {
        let service = self.services.get_mut(&id).filter(|it| it.meta.version == version);
        let Some(service) = service else { return };
        let versions = service.oldest_current_version()..=at.revision;
        let (Some(state), ServiceMode::Replicated { replicas }) =
            (&mut service.autoscaling, &mut service.spec.mode)
        else {
            return;
        };
        match step {
            ScalingStep::Unmeasured(node) => state.unmeasured = *node,
            ScalingStep::Scale { replicas: to, reason } => {
                let (from, reason) = (std::mem::replace(replicas, *to), reason.clone());
                state.last = Some(Scaled { from, to: *to, reason, at_ms: at.now_ms, versions });
                at.touch(&mut service.meta);
            }
        }
    }
}
