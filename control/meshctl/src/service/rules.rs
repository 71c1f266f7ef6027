//! `--allow-from`, `--allow-to` and `--policy`: flags for the labels of network policy.

use anyhow::Result;
use clap::Args;
use mesh_api::Map;
use mesh_types::policy::{Direction, Mode, POLICY, parse_rules};

use crate::usage::Usage;

#[derive(Debug, Default, Args)]
pub(super) struct RuleArgs {
    /// Allow connections only from these clients, as in 'api:5432, 192.0.2.0/24:80', or none.
    /// Replaces the label mesh.allow-from (may be repeated)
    #[arg(long, value_name = "RULES")]
    allow_from: Vec<String>,
    /// Allow connections only to these servers, as in 'db:5432, example.com:443', or none. Replaces
    /// the label mesh.allow-to (may be repeated)
    #[arg(long, value_name = "RULES")]
    allow_to: Vec<String>,
    /// Whether other connections are dropped (enforce, the default) or only counted (audit). Sets
    /// the label mesh.policy
    #[arg(long = "policy", value_parser = ["enforce", "audit"], value_name = "MODE")]
    policy_mode: Option<String>,
}

impl RuleArgs {
    /// The labels that the flags set.
    pub(super) fn labels(&self) -> Result<Map> {
        let mut labels = Map::from_iter(self.policy_mode.clone().map(|it| (POLICY.to_owned(), it)));
        let flags = Direction::BOTH.into_iter().zip([&self.allow_from, &self.allow_to]);
        for (direction, values) in flags.filter(|(_, values)| !values.is_empty()) {
            labels.insert(direction.label().to_owned(), values.join(", "));
        }
        invalid_label(&labels).map_or(Ok(labels), |(_, why)| Err(Usage(why).into()))
    }
}

/// Returns the first policy label whose value does not parse, with the error.
pub(crate) fn invalid_label(labels: &Map) -> Option<(&'static str, String)> {
    let rules = Direction::BOTH.into_iter().find_map(|direction| {
        let error = parse_rules(labels.get(direction.label())?, direction).err()?;
        Some((direction.label(), error.to_string()))
    });
    rules.or_else(|| {
        let why = labels.get(POLICY)?.parse::<Mode>().err()?;
        Some((POLICY, format!("invalid label {POLICY}: {why}")))
    })
}
