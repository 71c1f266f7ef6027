//! The settings of autoscaling. They are stored in a service label, because Docker's clients drop
//! fields that they do not know.

use std::{
    collections::{BTreeMap, BTreeSet},
    str::FromStr,
    time::Duration,
};

use thiserror::Error;

use crate::{duration::parse_nanos, labels::Labels, plain_text::quoted};

/// The service label that holds an [`Autoscale`], or [`OFF`].
pub const AUTOSCALE_LABEL: &str = "mesh.autoscale";
/// The label value that disables autoscaling, as if the label were absent.
pub const OFF: &str = "off";

const CALM_DEFAULT: Duration = Duration::from_secs(300);
const CALM_MIN: Duration = Duration::from_secs(5);
const CALM_MAX: Duration = Duration::from_secs(24 * 3600);

/// A measure of a task's load.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Metric {
    /// CPU usage, in percent of the task's CPU reservation. Without a reservation it is relative to
    /// the task's limit, and without either, to one CPU.
    Cpu,
    /// Established connections.
    Connections,
    /// New connections per second.
    Rate,
}

impl Metric {
    /// The name that users write.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cpu => "cpu",
            Self::Connections => "connections",
            Self::Rate => "rate",
        }
    }

    /// The unit that follows a value of this metric, such as `%`. Users may omit it.
    #[must_use]
    pub fn unit(self) -> &'static str {
        match self {
            Self::Cpu => "%",
            Self::Connections => "",
            Self::Rate => "/s",
        }
    }
}

/// How the number of a service's replicas follows its load: `min=2,max=10,cpu=70%`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Autoscale {
    /// The minimum number of replicas. It is at least 1, because without a task there is no load to
    /// measure.
    pub min: u64,
    /// The maximum number of replicas.
    pub max: u64,
    /// The target for each metric, as an average over the service's tasks.
    pub targets: BTreeMap<Metric, u64>,
    /// How long the load must stay low enough for fewer replicas before the service scales down.
    pub calm: Duration,
}

/// Why a text is not an [`Autoscale`].
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum AutoscaleError {
    #[error("{} is not a setting: use min=, max=, cpu=, connections=, rate= or calm=", quoted(.0))]
    Unknown(String),
    #[error("{} is given twice: remove one", quoted(.0))]
    Repeated(String),
    #[error("{} needs a whole number of at least 1", quoted(.0))]
    Number(String),
    #[error("{} needs a duration from 5s to 24h", quoted(.0))]
    Calm(String),
    #[error("the maximum number of replicas is missing: add it, like max=10")]
    NoMax,
    #[error("a task's target load is missing: add one, like cpu=70%, connections=100 or rate=50")]
    NoTarget,
    #[error("min={min} is above max={max}: lower min or raise max")]
    Bounds { min: u64, max: u64 },
}

impl Autoscale {
    /// The settings in a service's labels. Earlier releases stored labels without validating them,
    /// so an invalid value counts as unset.
    #[must_use]
    pub fn from_labels(labels: &Labels) -> Option<Self> {
        labels.get(AUTOSCALE_LABEL)?.parse().ok()
    }

    /// Clamps a number of replicas to the allowed range.
    #[must_use]
    pub fn bound(&self, replicas: u64) -> u64 {
        replicas.max(self.min).min(self.max)
    }

    /// Whether any target is based on connections, so that the autoscaler needs the nodes' flow
    /// counts.
    #[must_use]
    pub fn counts_flows(&self) -> bool {
        self.targets.keys().any(|metric| *metric != Metric::Cpu)
    }
}

impl FromStr for Autoscale {
    type Err = AutoscaleError;

    fn from_str(text: &str) -> Result<Self, AutoscaleError> {
        let (mut min, mut max, mut calm) = (1, None, CALM_DEFAULT);
        let (mut targets, mut seen) = (BTreeMap::new(), BTreeSet::new());
        for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
            let (key, value) = entry.split_once('=').unwrap_or((entry, ""));
            let (key, value) = (key.trim(), value.trim());
            if !seen.insert(key) {
                return Err(AutoscaleError::Repeated(key.into()));
            }
            let number = |unit: &str| {
                let number = value.strip_suffix(unit).unwrap_or(value).parse::<u64>().ok();
                number.filter(|it| *it > 0).ok_or_else(|| AutoscaleError::Number(entry.into()))
            };
            match key {
                "min" => min = number("")?,
                "max" => max = Some(number("")?),
                "calm" => {
                    calm = (parse_nanos(value).ok().map(Duration::from_nanos))
                        .filter(|calm| (CALM_MIN..=CALM_MAX).contains(calm))
                        .ok_or_else(|| AutoscaleError::Calm(entry.into()))?;
                }
                _ => {
                    let metric = [Metric::Cpu, Metric::Connections, Metric::Rate]
                        .into_iter()
                        .find(|metric| metric.name() == key)
                        .ok_or_else(|| AutoscaleError::Unknown(entry.into()))?;
                    targets.insert(metric, number(metric.unit())?);
                }
            }
        }
        match max {
            None => Err(AutoscaleError::NoMax),
            Some(max) if min > max => Err(AutoscaleError::Bounds { min, max }),
            Some(_) if targets.is_empty() => Err(AutoscaleError::NoTarget),
            Some(max) => Ok(Self { min, max, targets, calm }),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_spaces_and_defaults_are_optional() {
        let targets = BTreeMap::from([(Metric::Cpu, 70), (Metric::Rate, 5)]);
        let expected = Autoscale { min: 1, max: 9, targets, calm: CALM_DEFAULT };
        for text in ["max=9,cpu=70,rate=5", " rate = 5/s, cpu=70%, min=1, max=9, calm=5m,\n"] {
            assert_eq!(text.parse(), Ok(expected.clone()), "{text}");
        }
    }

    #[test]
    fn errors_name_the_invalid_setting() {
        for (text, expected) in [
            ("", "max=10"),
            ("max=3", "cpu=70%"),
            ("min=4,max=3,cpu=1", "min=4 is above max=3"),
            ("min=0", "`min=0`"),
            ("max=-1", "`max=-1`"),
            ("max=99999999999999999999", "whole number"),
            ("cpu=0.7", "`cpu=0.7`"),
            ("rate=5%", "`rate=5%`"),
            ("cpu=1,cpu=2", "`cpu` is given twice"),
            ("calm=1s", "`calm=1s`"),
            ("calm=60", "`calm=60`"),
            ("memory=1G", "`memory=1G` is not a setting"),
        ] {
            let error = text.parse::<Autoscale>().unwrap_err().to_string();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
