//! A canary: the first phase of an update, in which the new spec runs in slots of its own. The
//! other slots keep the previous spec, which is called *stable*, also when their tasks restart.

use mesh_types::{
    Revision,
    canary::Settings,
    spec::{ServiceMode, ServiceSpec},
};
use serde::{Deserialize, Serialize};

use super::{Service, Task};

/// The state of a canary. Its settings are in the service's labels.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Canary {
    /// The [`Service::spec_version`] of the stable spec. All later tasks are the canary's.
    pub stable_version: Revision,
    /// When the canary got its spec and its share, in ms since the epoch.
    pub since_ms: u64,
    /// Set once the canary is promoted. It ends as soon as all its tasks serve.
    pub promotion: Option<Promotion>,
}

/// How a canary replaces the stable version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Promotion {
    /// Its tasks replace as many stable ones, and a rolling update replaces the rest.
    Rolling,
    /// It first grows to all replicas, so that it replaces all stable tasks together.
    AtOnce,
}

/// How a canary ends.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum CanaryDecision {
    Promote(Promotion),
    /// It has failed, for this reason.
    RollBack(String),
}

impl Service {
    /// The settings of the canary that runs now.
    #[must_use]
    pub fn canary_settings(&self) -> Option<Settings> {
        self.canary.and_then(|_| Settings::from_labels(&self.spec.labels).ok()?)
    }

    /// The spec of the tasks that are no canaries.
    pub(crate) fn stable_spec(&self) -> &ServiceSpec {
        self.canary.and(self.previous_spec.as_deref()).unwrap_or(&self.spec)
    }

    /// Whether a task belongs to the canary that runs now.
    #[must_use]
    pub fn is_canary(&self, task: &Task) -> bool {
        self.canary.is_some_and(|canary| task.spec_version > canary.stable_version)
    }

    /// How many tasks the canary should have: enough for its share, or all for a switch at once.
    #[must_use]
    pub fn canary_replicas(&self) -> u64 {
        let ServiceMode::Replicated { replicas } = self.spec.mode else { return 0 };
        let Some((canary, settings)) = self.canary.zip(self.canary_settings()) else { return 0 };
        let is_full = settings.percent == 0 || canary.promotion == Some(Promotion::AtOnce);
        if is_full { replicas } else { (replicas * u64::from(settings.percent)).div_ceil(100) }
    }

    /// While a canary runs, the service as its stable slots see it.
    pub(crate) fn stable(&self) -> Option<Self> {
        let spec_version = self.canary?.stable_version;
        let spec = self.previous_spec.as_deref()?.clone();
        Some(Self { spec, spec_version, update: None, canary: None, ..self.clone() })
    }
}
