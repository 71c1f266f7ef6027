//! Validation of the policy labels of services and networks.

use mesh_types::{
    policy::{DENY, Direction, Mode, POLICY, Rule, RulePeer, parse_rules},
    spec::{NetworkSpec, ServiceSpec},
    template::quoted,
};

use super::refuse;
use crate::{command::Rejection, model::Service, policy::labels::LABELS, store::asks_for_policy};

/// The maximum number of rules in one label.
const RULES_MAX: usize = 16_384;
/// The maximum number of `stack=` and `label=` rules in one label. Each such rule adds the list of
/// all matching services to the policy record that is sent to nodes.
const GROUP_RULES_MAX: usize = 256;

pub(super) fn check_service(spec: &ServiceSpec, old: Option<&Service>) -> Result<(), Rejection> {
    if !asks_for_policy(spec, old) {
        return Ok(());
    }
    refuse(Direction::BOTH.into_iter().find_map(|direction| rules_error(spec, direction)))?;
    let mode = spec.labels.get(POLICY).and_then(|mode| mode.parse::<Mode>().err());
    refuse(mode.map(|reason| format!("invalid label {POLICY}: {reason}")))?;
    let on_host = LABELS.iter().find(|it| spec.task.host_network && spec.labels.contains_key(**it));
    refuse(on_host.map(|label| {
        format!(
            "service {} cannot have the label {label}, because in the network host its packets \
             cannot be distinguished from the node's: use an overlay network, or the host's \
             firewall",
            spec.name
        )
    }))
}

pub(super) fn check_network(spec: &NetworkSpec) -> Result<(), Rejection> {
    let Some(value) = spec.labels.get(POLICY) else { return Ok(()) };
    let reason = if spec.ingress {
        "an ingress network has no policy: give rules to the services that publish ports".to_owned()
    } else if value != DENY {
        format!("a network takes only `{DENY}`, not {}; `audit` is set on services", quoted(value))
    } else {
        return Ok(());
    };
    Err(Rejection::Invalid(format!("invalid label {POLICY} of network {}: {reason}", spec.name)))
}

fn rules_error(spec: &ServiceSpec, direction: Direction) -> Option<String> {
    let label = direction.label();
    let rules = match parse_rules(spec.labels.get(label)?, direction) {
        Ok(rules) => rules,
        Err(error) => return Some(error.to_string()),
    };
    let is_group = |rule: &&Rule| matches!(rule.peer, RulePeer::Stack(_) | RulePeer::Label(..));
    let counts = [
        (rules.len(), RULES_MAX, "rules"),
        (rules.iter().filter(is_group).count(), GROUP_RULES_MAX, "rules with stack= or label="),
    ];
    let (count, max, noun) = counts.into_iter().find(|(count, max, _)| count > max)?;
    Some(format!(
        "invalid label {label}: it has {count} {noun}: use at most {max}, by merging ports or \
         addresses into ranges"
    ))
}
