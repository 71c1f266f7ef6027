//! Converts a deployer's confinement, and checks its rules, which the store never parses.

use mesh_api as api;
use mesh_control::{
    leader::usage,
    model::{Confinement, User},
    store::Store,
};
use mesh_types::policy::{Direction, format_rules, parse_rules};

use super::spec::constraints;
use crate::error::ApiError;

/// The most rules for one direction. Each is compared with every rule of the deployer's services.
const RULES_MAX: usize = 256;

pub(crate) fn from_api(input: &api::Confinement) -> Result<Confinement, ApiError> {
    let mut confinement = Confinement::default();
    let quota = &mut confinement.quota;
    (quota.tasks, quota.nano_cpus) = (input.tasks, input.nano_cpus);
    quota.memory_bytes = input.memory_bytes;
    confinement.constraints = constraints(&input.constraints)?;
    confinement.allow_from = rules(&input.allow_from, Direction::Inbound)?;
    confinement.allow_to = rules(&input.allow_to, Direction::Outbound)?;
    Ok(confinement)
}

fn rules(text: &str, direction: Direction) -> Result<Option<String>, ApiError> {
    if text.is_empty() {
        return Ok(None);
    }
    let rules = parse_rules(text, direction).map_err(|it| ApiError::bad_request(it.to_string()))?;
    if rules.len() > RULES_MAX {
        return Err(ApiError::bad_request(format!(
            "a confinement has at most {RULES_MAX} rules for {}",
            direction.label()
        )));
    }
    Ok(Some(format_rules(&rules)))
}

pub(crate) fn to_api(store: &Store, user: &User) -> api::Confinement {
    let confinement = &user.confinement;
    let (mut view, quota) = (api::Confinement::default(), confinement.quota);
    (view.tasks, view.nano_cpus) = (quota.tasks, quota.nano_cpus);
    view.memory_bytes = quota.memory_bytes;
    view.constraints = confinement.constraints.iter().map(ToString::to_string).collect();
    view.allow_from = confinement.allow_from.clone().unwrap_or_default();
    view.allow_to = confinement.allow_to.clone().unwrap_or_default();
    if *confinement != Confinement::default() {
        let (used, shown) = (usage(store, user.id), view.usage.insert(Default::default()));
        (shown.tasks, shown.nano_cpus) = (used.tasks, used.nano_cpus);
        shown.memory_bytes = used.memory_bytes;
    }
    view
}
