//! How a service's new flows are spread over its backends.
//!
//! The settings are stored in service labels and nowhere else. So every client that can set a
//! label can change them, and managers of every release preserve them.

use std::{collections::BTreeMap, fmt, str::FromStr, time::Duration};

use serde::{Deserialize, Serialize};

use crate::{duration, labels::Labels};

/// The service label that names the [`Algorithm`].
pub const ALGORITHM_LABEL: &str = "mesh.lb";
/// The service label that holds the [`Weights`].
pub const WEIGHT_LABEL: &str = "mesh.lb-weight";
/// The service label that turns [`Affinity`] on (`client-ip`) or off (`none`).
pub const AFFINITY_LABEL: &str = "mesh.lb-affinity";
/// The service label that holds [`Affinity::timeout`].
pub const AFFINITY_TIMEOUT_LABEL: &str = "mesh.lb-affinity-timeout";
/// The service label that holds the [`Preference`].
pub const PREFER_LABEL: &str = "mesh.lb-prefer";
/// The service label that turns the ejection of failing backends on.
pub const EJECT_LABEL: &str = "mesh.lb-eject";

/// Why the value of a balancing label is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BalanceError {
    /// The algorithm is unknown.
    #[error(
        "{0:?} is not a balancing algorithm: use round-robin, weighted, least-connections, \
         source-hash or maglev"
    )]
    Algorithm(String),
    /// The weight is not a number, or is out of range.
    #[error(
        "{0:?} is not a weight: use N, TASK=N or NODE=N, with N from 1 to {max}",
        max = Weight::MAX
    )]
    Weight(String),
    /// The same name has two weights.
    #[error("{0} has two weights: remove one")]
    Twice(String),
    /// The list has too many names.
    #[error("more than {max} weights are named: give weights by node", max = Weights::NAMED_MAX)]
    TooMany,
    /// The kind of affinity is unknown.
    #[error("{0:?} is not a kind of affinity: use client-ip or none")]
    Affinity(String),
    /// The affinity timeout is not a duration, or is out of range.
    #[error("{0:?} is not an affinity timeout: use a duration from 1s to 168h, like 30m")]
    AffinityTimeout(String),
    /// The preference is unknown.
    #[error("{0:?} is not a backend preference: use node, label:KEY or none")]
    Preference(String),
    /// The time of an ejection is invalid.
    #[error("{0:?} is not a setting for ejection: use true, false or a duration from 1s to 1h")]
    Eject(String),
}

/// How the backend of a new flow is chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Algorithm {
    /// Takes the backends in turn, and ignores their weights.
    RoundRobin,
    /// Takes the backends in turn, in proportion to their weights.
    Weighted,
    /// Takes the backend with the fewest established flows relative to its weight.
    LeastConnections,
    /// Hashes the client's address.
    SourceHash,
    /// Hashes the flow, with the same result on every node. Unknown algorithms of later releases
    /// deserialize as this variant, so that their records stay readable.
    #[default]
    #[serde(other)]
    Maglev,
}

impl Algorithm {
    /// All algorithms.
    pub const ALL: [Self; 5] =
        [Self::RoundRobin, Self::Weighted, Self::LeastConnections, Self::SourceHash, Self::Maglev];

    /// The name that users write.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::RoundRobin => "round-robin",
            Self::Weighted => "weighted",
            Self::LeastConnections => "least-connections",
            Self::SourceHash => "source-hash",
            Self::Maglev => "maglev",
        }
    }

    /// The name of the IPVS scheduler that implements the algorithm.
    #[must_use]
    pub const fn scheduler(self) -> &'static str {
        match self {
            Self::RoundRobin => "rr",
            Self::Weighted => "wrr",
            Self::LeastConnections => "wlc",
            Self::SourceHash => "sh",
            Self::Maglev => "mh",
        }
    }
}

impl FromStr for Algorithm {
    type Err = BalanceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        // Accept IPVS's scheduler name `lc` too: it is `wlc` with equal weights.
        let name = if text == "lc" { "wlc" } else { text };
        let found = Self::ALL.into_iter().find(|it| it.name() == name || it.scheduler() == name);
        found.ok_or_else(|| BalanceError::Algorithm(text.to_owned()))
    }
}

impl fmt::Display for Algorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

/// A backend's share of new flows, relative to the other backends of its service.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct Weight(u16);

impl Weight {
    /// The default weight, which is also the minimum.
    pub const ONE: Self = Self(1);
    /// The maximum weight.
    pub const MAX: Self = Self(1000);

    /// The weight as a number.
    #[must_use]
    pub const fn get(self) -> u16 {
        self.0
    }
}

impl Default for Weight {
    fn default() -> Self {
        Self::ONE
    }
}

impl TryFrom<u16> for Weight {
    type Error = BalanceError;

    fn try_from(weight: u16) -> Result<Self, Self::Error> {
        let in_range = (Self::ONE.0..=Self::MAX.0).contains(&weight);
        in_range.then_some(Self(weight)).ok_or_else(|| BalanceError::Weight(weight.to_string()))
    }
}

impl From<Weight> for u16 {
    fn from(weight: Weight) -> Self {
        weight.0
    }
}

impl fmt::Display for Weight {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

/// The weights of a service's backends. For example, `2,big=8,web.3=1` gives 8 to backends on the
/// node `big`, 1 to the task `web.3`, and 2 to the rest.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Weights {
    /// The weight of backends that are not in `named`. `None` means 1.
    pub others: Option<Weight>,
    /// Weights by the name of a task (`web.3`), an attachment or a node.
    pub named: BTreeMap<String, Weight>,
}

impl Weights {
    /// The maximum number of entries in `named`.
    pub const NAMED_MAX: usize = 1024;

    /// Returns the weight of a backend. Its own name takes precedence over its node's name.
    #[must_use]
    pub fn of(&self, task_name: &str, node_name: &str) -> Weight {
        // Strip the task id from `web.3.<id>`, so that a weight for `web.3` also applies to the
        // tasks that replace this one.
        let slot = task_name.rsplit_once('.').map_or(task_name, |(slot, _)| slot);
        let named = [task_name, slot, node_name].into_iter().find_map(|name| self.named.get(name));
        named.copied().or(self.others).unwrap_or_default()
    }
}

impl FromStr for Weights {
    type Err = BalanceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut weights = Self::default();
        for entry in text.split(',').map(str::trim) {
            let invalid = || BalanceError::Weight(entry.to_owned());
            let (name, number) = match entry.split_once('=') {
                Some((name, number)) => (Some(name.trim()), number.trim()),
                None => (None, entry),
            };
            let weight = number.parse::<u16>().ok().and_then(|it| Weight::try_from(it).ok());
            let weight = weight.ok_or_else(invalid)?;
            let previous = match name {
                Some("") => return Err(invalid()),
                Some(name) => weights.named.insert(name.to_owned(), weight),
                None => weights.others.replace(weight),
            };
            if previous.is_some() {
                return Err(BalanceError::Twice(name.unwrap_or("the service").to_owned()));
            }
            if weights.named.len() > Self::NAMED_MAX {
                return Err(BalanceError::TooMany);
            }
        }
        Ok(weights)
    }
}

impl fmt::Display for Weights {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let named = self.named.iter().map(|(name, weight)| format!("{name}={weight}"));
        let entries: Vec<_> = self.others.iter().map(Weight::to_string).chain(named).collect();
        f.write_str(&entries.join(","))
    }
}

/// Sends all connections from one client address to the same backend, for as long as that backend
/// takes new connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Affinity {
    /// A node forgets a client that has opened no connection for this long.
    pub timeout: Duration,
}

impl Affinity {
    /// The default timeout, as in Kubernetes.
    pub const TIMEOUT: Duration = Duration::from_secs(3 * 3600);
    /// The longest timeout.
    pub const TIMEOUT_MAX: Duration = Duration::from_secs(7 * 24 * 3600);

    fn from_labels(labels: &Labels) -> Result<Option<Self>, BalanceError> {
        let parse = |text: &String| {
            let timeout = duration::parse_nanos(text).ok().map(Duration::from_nanos);
            let in_range =
                |it: &Duration| (Duration::from_secs(1)..=Self::TIMEOUT_MAX).contains(it);
            timeout.filter(in_range).ok_or_else(|| BalanceError::AffinityTimeout(text.clone()))
        };
        let timeout = labels.get(AFFINITY_TIMEOUT_LABEL).map_or(Ok(Self::TIMEOUT), parse)?;
        match labels.get(AFFINITY_LABEL).map(String::as_str) {
            None | Some("none") => Ok(None),
            Some("client-ip") => Ok(Some(Self { timeout })),
            Some(other) => Err(BalanceError::Affinity(other.to_owned())),
        }
    }
}

/// Which backends a node prefers for new flows. It uses the remaining backends only while no
/// preferred backend is ready.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Preference {
    /// No backend is preferred.
    #[default]
    None,
    /// The backends on the node itself.
    Node,
    /// The backends whose nodes have the same value for this label as the node that picks the
    /// backend.
    Label(String),
}

impl Preference {
    /// Whether no backend is preferred.
    #[must_use]
    pub fn is_none(&self) -> bool {
        *self == Self::None
    }
}

impl FromStr for Preference {
    type Err = BalanceError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match (text, text.strip_prefix("label:")) {
            ("none", _) => Ok(Self::None),
            ("node", _) => Ok(Self::Node),
            (_, Some(key)) if !key.is_empty() && !key.contains('=') => Ok(Self::Label(key.into())),
            _ => Err(BalanceError::Preference(text.to_owned())),
        }
    }
}

impl fmt::Display for Preference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::None => f.write_str("none"),
            Self::Node => f.write_str("node"),
            Self::Label(key) => write!(f, "label:{key}"),
        }
    }
}

/// A service's load balancing settings.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Balancing {
    /// How a backend is chosen.
    pub algorithm: Algorithm,
    /// The backends' weights.
    pub weights: Weights,
    /// If set, a client's new connections go to the same backend as its previous one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Which backends are tried first.
    #[serde(default, skip_serializing_if = "Preference::is_none")]
    pub prefer: Preference,
    /// If set, a failing backend gets no new connections for this long.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub eject: Option<Duration>,
    /// Set while a canary runs. It comes from the service's state, not from its labels.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub canary: Option<Box<crate::canary::Split>>,
}

impl Balancing {
    /// Parses the settings from a service's labels.
    ///
    /// # Errors
    /// One of the labels has an invalid value.
    pub fn from_labels(labels: &Labels) -> Result<Self, BalanceError> {
        Ok(Self {
            algorithm: label(labels, ALGORITHM_LABEL)?,
            weights: label(labels, WEIGHT_LABEL)?,
            affinity: Affinity::from_labels(labels)?,
            prefer: label(labels, PREFER_LABEL)?,
            eject: eject(labels)?,
            canary: None,
        })
    }

    /// Returns the settings that apply to a stored service. A stored label may never have been
    /// validated, so an invalid value counts as unset.
    #[must_use]
    pub fn in_effect(labels: &Labels) -> Self {
        Self {
            algorithm: label(labels, ALGORITHM_LABEL).unwrap_or_default(),
            weights: label(labels, WEIGHT_LABEL).unwrap_or_default(),
            affinity: Affinity::from_labels(labels).unwrap_or_default(),
            prefer: label(labels, PREFER_LABEL).unwrap_or_default(),
            eject: eject(labels).unwrap_or_default(),
            canary: None,
        }
    }

    /// Whether nodes count the [outcomes](crate::load::Outcomes) of the service's connections.
    #[must_use]
    pub fn is_watched(&self) -> bool {
        self.eject.is_some() || self.canary.is_some()
    }

    /// Whether all settings have their default values.
    #[must_use]
    pub fn is_default(&self) -> bool {
        *self == Self::default()
    }
}

fn eject(labels: &Labels) -> Result<Option<Duration>, BalanceError> {
    match labels.get(EJECT_LABEL).map(String::as_str) {
        None | Some("false") => Ok(None),
        Some("true" | "") => Ok(Some(Duration::from_secs(30))),
        Some(text) => {
            let time = duration::parse_nanos(text).ok().map(Duration::from_nanos);
            let time = time.filter(|time| (1..=3600).contains(&time.as_secs()));
            time.map(Some).ok_or_else(|| BalanceError::Eject(text.to_owned()))
        }
    }
}

fn label<T: FromStr + Default>(labels: &Labels, name: &str) -> Result<T, T::Err> {
    labels.get(name).map_or_else(|| Ok(T::default()), |value| value.parse())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn algorithms_have_long_and_short_names() {
        let short = ["rr", "wrr", "wlc", "sh", "mh"].map(|name| name.parse::<Algorithm>().unwrap());
        assert_eq!(short, Algorithm::ALL);
        assert_eq!(Algorithm::ALL.map(|it| it.name().parse::<Algorithm>().unwrap()), short);
        assert!("random".parse::<Algorithm>().unwrap_err().to_string().contains("use round-robin"));
    }

    #[test]
    fn an_algorithm_of_a_later_release_reads_as_maglev() {
        let later = rmp_serde::to_vec_named("fastest").unwrap();
        assert_eq!(rmp_serde::from_slice::<Algorithm>(&later).unwrap(), Algorithm::Maglev);
    }

    #[test]
    fn a_task_weight_overrides_a_node_weight() {
        let weights: Weights = "2, big=8, web.3=1".parse().unwrap();
        let weight = |task, node| weights.of(task, node).get();
        assert_eq!(
            [weight("web.3.x", "big"), weight("web.2.x", "big"), weight("web.30.x", "w1")],
            [1, 8, 2]
        );
        assert_eq!(Weights::default().of("web.1.x", "w1"), Weight::ONE);
    }

    #[test]
    fn bad_weights_are_refused() {
        for text in ["", "0", "1001", "-1", "1.5", "=3", "w1=", "w1", "1,2", "a=1,a=2", "1,"] {
            assert!(text.parse::<Weights>().is_err(), "{text}");
        }
    }

    #[test]
    fn affinity_and_preference_come_from_labels() {
        let parse = |labels: &[(&str, &str)]| {
            Balancing::from_labels(
                &labels.iter().map(|(k, v)| ((*k).into(), (*v).into())).collect(),
            )
        };
        let timeout = |labels| parse(labels).unwrap().affinity.map(|it| it.timeout.as_secs());
        assert_eq!(timeout(&[(AFFINITY_LABEL, "client-ip")]), Some(10_800));
        assert_eq!(
            timeout(&[(AFFINITY_LABEL, "client-ip"), (AFFINITY_TIMEOUT_LABEL, "1m")]),
            Some(60)
        );
        assert_eq!(timeout(&[(AFFINITY_LABEL, "none"), (AFFINITY_TIMEOUT_LABEL, "1m")]), None);
        let prefer = parse(&[(PREFER_LABEL, "label:zone")]).unwrap().prefer;
        assert_eq!(prefer, Preference::Label("zone".into()));
        for invalid in [
            (AFFINITY_LABEL, "cookie"),
            (AFFINITY_TIMEOUT_LABEL, "500ms"),
            (AFFINITY_TIMEOUT_LABEL, "169h"),
            (PREFER_LABEL, "label:"),
            (PREFER_LABEL, "zone"),
            (EJECT_LABEL, "yes"),
            (EJECT_LABEL, "2h"),
        ] {
            assert!(parse(&[invalid]).is_err(), "{invalid:?}");
        }
    }

    proptest! {
        #[test]
        fn weights_round_trip(text in "([a-c. ]{0,3}=?[0-9]{1,4},?){1,4}") {
            if let Ok(weights) = text.parse::<Weights>() {
                prop_assert_eq!(weights.to_string().parse(), Ok(weights));
            }
        }
    }
}
