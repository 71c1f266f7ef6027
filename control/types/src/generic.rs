//! Generic resources: node resources that the kernel does not account for, such as GPUs. The node's
//! operator declares them by count or by name, and each task gets the amount that it reserves.

use core::fmt;
use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use crate::{host_access::is_cdi_name, plain_text::quoted};

/// The resources of one kind.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Units {
    /// A number of interchangeable units.
    Count(u64),
    /// Named units. Each belongs to one task at a time.
    Names(BTreeSet<String>),
}

impl Units {
    /// The number of units.
    #[must_use]
    pub fn count(&self) -> u64 {
        match self {
            Self::Count(count) => *count,
            Self::Names(names) => names.len() as u64,
        }
    }

    /// The names of the units. This is empty for a resource that was declared by count.
    pub fn names(&self) -> impl Iterator<Item = &String> {
        let names = match self {
            Self::Count(_) => None,
            Self::Names(names) => Some(names),
        };
        names.into_iter().flatten()
    }

    /// Picks `count` units, skipping the names in `taken`. Returns `None` if there are too few.
    #[must_use]
    pub fn take(&self, count: u64, taken: &BTreeSet<&String>) -> Option<Self> {
        let picked = match self {
            Self::Count(available) => Self::Count(count.min(*available)),
            Self::Names(names) => {
                let free = names.iter().filter(|name| !taken.contains(name)).cloned();
                Self::Names(free.take(usize::try_from(count).unwrap_or(usize::MAX)).collect())
            }
        };
        (picked.count() == count).then_some(picked)
    }
}

/// Prints the count, or the names separated by commas.
impl fmt::Display for Units {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Count(count) => count.fmt(f),
            Self::Names(names) => {
                let names: Vec<&str> = names.iter().map(String::as_str).collect();
                f.write_str(&names.join(","))
            }
        }
    }
}

/// The generic resources that a node has, or that a task was assigned, by kind.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Generic(pub BTreeMap<String, Units>);

impl Generic {
    /// The maximum number of resource kinds and unit names on one node, counted together. The limit
    /// exists because every manager stores them.
    const NAMES_MAX: usize = 256;
    /// The maximum length of a kind or a name, in bytes.
    const NAME_MAX: usize = 128;

    /// Parses Docker's syntax: `gpu=A,gpu=B,ssd=4`.
    ///
    /// # Errors
    /// A message that names the invalid term and the valid syntax, or the limits that are exceeded.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut resources = Self::default();
        for term in text.split(',').map(str::trim).filter(|term| !term.is_empty()) {
            let (kind, new) = parse_term(term)
                .ok_or_else(|| format!("{} is not KIND=NUMBER or KIND=NAME", quoted(term)))?;
            match (resources.0.get_mut(kind), new) {
                (None, new) => drop(resources.0.insert(kind.to_owned(), new)),
                (Some(Units::Names(existing)), Units::Names(added))
                    if added.is_disjoint(existing) =>
                {
                    existing.extend(added);
                }
                _ => {
                    return Err(format!(
                        "{} conflicts with an earlier entry: each kind takes either one number or \
                         distinct names",
                        quoted(term)
                    ));
                }
            }
        }
        resources.check().map(|()| resources)
    }

    /// Validates the resources against the limits for one node.
    ///
    /// # Errors
    /// A message that states the limits.
    pub fn check(&self) -> Result<(), String> {
        let names = self.0.values().flat_map(Units::names);
        let names: Vec<&String> = self.0.keys().chain(names).collect();
        if names.len() <= Self::NAMES_MAX && names.iter().all(|name| name.len() <= Self::NAME_MAX) {
            return Ok(());
        }
        Err(format!(
            "a node can have at most {} kinds and names of generic resources, of {} bytes each",
            Self::NAMES_MAX,
            Self::NAME_MAX
        ))
    }

    /// The number of units of each kind. Kinds without any units are left out.
    #[must_use]
    pub fn counts(&self) -> BTreeMap<String, u64> {
        let counts = self.0.iter().map(|(kind, units)| (kind.clone(), units.count()));
        counts.filter(|(_, count)| *count > 0).collect()
    }

    /// The units that name a CDI device, such as `nvidia.com/gpu=0`.
    pub fn cdi_devices(&self) -> impl Iterator<Item = &String> {
        self.0.values().flat_map(Units::names).filter(|name| is_cdi_name(name))
    }

    /// The environment variables that tell a task its resources, in Docker's format:
    /// `DOCKER_RESOURCE_GPU=A,B`.
    #[must_use]
    pub fn environment(&self) -> Vec<String> {
        let variable = |(kind, units): (&String, &Units)| {
            format!("DOCKER_RESOURCE_{}={units}", kind.to_uppercase())
        };
        self.0.iter().map(variable).collect()
    }
}

/// Whether `text` is valid as a resource kind or a unit name. Both must be safe to put in
/// comma-separated lists and environment variables.
#[must_use]
pub fn is_name(text: &str) -> bool {
    let is_forbidden = |c: char| c.is_whitespace() || c.is_control() || c == '=' || c == ',';
    !text.is_empty() && !text.contains(is_forbidden)
}

/// Parses `KIND=NUMBER` or `KIND=NAME`. The name may be a CDI device name, which contains a `=`
/// itself.
fn parse_term(term: &str) -> Option<(&str, Units)> {
    let (kind, value) = term.split_once('=')?;
    let (kind, value) = (kind.trim(), value.trim());
    let units = match value.parse::<i64>() {
        // A negative number is neither a count nor a name.
        Ok(count) => Units::Count(u64::try_from(count).ok()?),
        Err(_) => Units::Names([value.to_owned()].into()),
    };
    (is_name(kind) && (is_name(value) || is_cdi_name(value))).then_some((kind, units))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parsing_and_environment_variables_match_docker() {
        let resources = Generic::parse("gpu=UUID2, gpu=UUID1,ssd=4,NVIDIA-GPU=1,none=0").unwrap();
        let variables = [
            "DOCKER_RESOURCE_NVIDIA-GPU=1",
            "DOCKER_RESOURCE_GPU=UUID1,UUID2",
            "DOCKER_RESOURCE_NONE=0",
            "DOCKER_RESOURCE_SSD=4",
        ];
        assert_eq!(resources.environment(), variables);
        let counts = [("NVIDIA-GPU", 1), ("gpu", 2), ("ssd", 4)];
        assert_eq!(resources.counts(), counts.map(|(kind, count)| (kind.to_owned(), count)).into());
        assert_eq!(Generic::parse(""), Ok(Generic::default()));
    }

    #[test]
    fn errors_name_the_invalid_term() {
        let long = format!("gpu={}", "x".repeat(129));
        let many: String = (0..257).map(|number| format!("gpu=g{number},")).collect();
        for (text, expected) in [
            ("gpu", "`gpu` is not KIND=NUMBER"),
            ("gpu=", "`gpu=` is not"),
            ("=1", "`=1` is not"),
            ("gpu=-1", "`gpu=-1` is not"),
            ("gpu=a=b", "`gpu=a=b` is not"),
            ("gpu=a b", "`gpu=a b` is not"),
            ("gpu=a,gpu=2", "`gpu=2` conflicts with"),
            ("gpu=2,gpu=a", "`gpu=a` conflicts with"),
            ("gpu=a,gpu=a", "distinct names"),
            (&long, "128 bytes"),
            (&many, "at most 256"),
        ] {
            let error = Generic::parse(text).unwrap_err();
            assert!(error.contains(expected), "{text}: {error}");
        }
    }
}
