//! Warnings about network policy labels that are ignored or name unknown services, and about
//! changes that lift a policy.

use mesh_types::policy::{ALLOW_FROM, ALLOW_TO, Direction, POLICY};

use super::{
    text::listed,
    warning::{Kind, Warning},
};
use crate::{
    model::{Network, Service},
    policy::{
        denying_networks, ineffective_peers, label_warnings,
        labels::{LABELS, network_label_warnings},
        opened_since, unknown_services,
    },
    store::{ObjectId, Store},
};

/// The warnings to return in the API response when a service is created or updated.
#[must_use]
pub fn of_service(store: &Store, service: &Service) -> Vec<String> {
    let named = |text| format!("service {}: {text}", service.spec.name);
    ignored_labels(store, service).into_iter().map(named).collect()
}

/// The warning to return if an update or a rollback lifts the service's network policy for inbound
/// or outbound connections. `before` lists the directions that the policy restricted before the
/// change.
#[must_use]
pub fn of_change(
    store: &Store,
    old: &Service,
    service: &Service,
    before: &[Direction],
) -> Option<String> {
    let opened = connections(&opened_since(store, service.id, before))?;
    let name = &service.spec.name;
    Some(format!(
        "service {name}: this change opens it to {opened}, which network policy limited before; if \
         that is not intended, run `meshctl service {} {name}`",
        way_back(old, service)
    ))
}

/// The verb and flags that restore the policy of `old`. A rollback is the last resort: it also
/// changes the version, and around a canary it does not undo the last change.
fn way_back(old: &Service, service: &Service) -> String {
    let mut flags = Vec::new();
    for label in LABELS {
        match (old.spec.labels.get(label), service.spec.labels.get(label)) {
            (before, now) if before == now => {}
            (Some(rules), _) => {
                flags.push(format!("--label-add '{label}={}'", rules.replace('\'', r"'\''")));
            }
            (None, _) => flags.push(format!("--label-rm {label}")),
        }
    }

    // The policy may also have come from a network that the service has left.
    let is_joined = |id| service.spec.networks.iter().any(|joined| joined.network == id);
    let keeps_networks = old.spec.networks.iter().all(|joined| is_joined(joined.network));
    if flags.is_empty() || !keeps_networks {
        return "rollback".to_owned();
    }
    format!("update {}", flags.join(" "))
}

pub(super) fn opened_by_rollback(service: &Service) -> Option<String> {
    let opened = connections(&service.opened_by_rollback)?;
    Some(format!(
        "the automatic rollback also undid its network policy, and opened it to {opened}; set the \
         policy again, in an update of its own"
    ))
}

fn connections(directions: &[Direction]) -> Option<&'static str> {
    match directions {
        [] => None,
        [Direction::Inbound] => Some("all inbound connections"),
        [Direction::Outbound] => Some("all outbound connections"),
        _ => Some("all inbound and outbound connections"),
    }
}

/// The warnings about a network's labels.
#[must_use]
pub fn of_network(network: &Network) -> Vec<String> {
    let all = network_label_warnings(&network.spec.labels);
    all.into_iter().map(|text| format!("network {}: {text}", network.spec.name)).collect()
}

pub(super) fn of_networks(store: &Store) -> impl Iterator<Item = Warning> {
    let texts = store.networks.values().flat_map(of_network);
    texts.map(|text| Warning::new(Kind::PolicyIgnored, &text))
}

pub(super) fn ignored_labels(store: &Store, service: &Service) -> Vec<String> {
    let mut all = label_warnings(&service.spec);
    let set = Vec::from_iter(LABELS.into_iter().filter(|it| service.spec.labels.contains_key(*it)));
    if service.has_policy
        && set == [POLICY]
        && denying_networks(store, ObjectId::Service(service.id)).is_empty()
    {
        all.push(format!(
            "the label {POLICY} has no effect without rules: set {ALLOW_FROM} or {ALLOW_TO}, or \
             remove it"
        ));
    }
    for direction in Direction::BOTH {
        let peers = ineffective_peers(store, service, direction);
        if !peers.is_empty() {
            all.push(format!(
                "its label {} names {}, but ranges and DNS names never match a task of its own \
                 networks: name the service instead",
                direction.label(),
                listed(&peers)
            ));
        }
    }
    all
}

/// Warns about policy rules that name a service that does not exist.
///
/// This warning is not part of the response to a create or update ([`of_service`]). A stack's
/// services are created one after another, so at that point a rule may name a service that is about
/// to be created.
pub(super) fn unknown_peers(store: &Store, service: &Service) -> impl Iterator<Item = String> {
    Direction::BOTH.into_iter().filter_map(|direction| {
        let unknown = unknown_services(store, service.id, direction);
        (!unknown.is_empty()).then(|| {
            format!(
                "its label {} names {}, but there is no such service; correct or remove the rule. \
                 A service of another stack needs its full name, and an alias does not count",
                direction.label(),
                listed(&unknown)
            )
        })
    })
}
