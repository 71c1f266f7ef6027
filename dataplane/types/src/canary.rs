//! Canaries: a service's new version runs beside the old one, and gets a share of new connections.

use std::{collections::BTreeSet, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{TaskId, duration, labels::Labels};

/// The service label that holds [`Settings::percent`].
pub const CANARY_LABEL: &str = "mesh.canary";
/// The service label that holds [`Settings::trial`].
pub const TRIAL_LABEL: &str = "mesh.canary-for";

/// How a service's new versions are tried.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Settings {
    /// The new version's share of new connections.
    pub percent: u8,
    /// If set, the leader decides. It promotes a canary that has done well for this long.
    pub trial: Option<Duration>,
}

impl Settings {
    /// Parses a service's labels. Returns `None` if its updates have no canary.
    ///
    /// # Errors
    /// The message names the invalid label, and what to use.
    pub fn from_labels(labels: &Labels) -> Result<Option<Self>, String> {
        let percent = labels.get(CANARY_LABEL).map(|text| {
            let percent = text.strip_suffix('%').and_then(|it| it.parse().ok());
            percent.filter(|percent| *percent <= 100).ok_or_else(|| {
                format!(
                    "invalid label {CANARY_LABEL}: use a whole percentage from 0% to 100%, not \
                     {text:?}"
                )
            })
        });
        let trial = labels.get(TRIAL_LABEL).map(|text| {
            let trial = duration::parse_nanos(text).ok().map(Duration::from_nanos);
            trial.filter(|trial| (1..=7 * 86_400).contains(&trial.as_secs())).ok_or_else(|| {
                format!("invalid label {TRIAL_LABEL}: {text:?} is not a duration from 1s to 168h")
            })
        });
        match (percent.transpose()?, trial.transpose()?) {
            (None | Some(0), Some(_)) => Err(format!(
                "{TRIAL_LABEL} (--canary-for) judges a canary by its connections: give it a share \
                 with --canary 10%, or use --canary-for off"
            )),
            (percent, trial) => Ok(percent.map(|percent| Self { percent, trial })),
        }
    }
}

/// How nodes divide a service's new connections between its versions.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Split {
    /// The share of `tasks`.
    pub percent: u8,
    /// The tasks of the new version.
    pub tasks: BTreeSet<TaskId>,
}
