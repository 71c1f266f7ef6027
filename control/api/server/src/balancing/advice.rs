//! Finds load-balancing labels of a service that do not currently work as the user would expect.
//! They cause warnings, not errors, because a new network or a new node may make them work.

use std::collections::BTreeSet;

use mesh_control::warnings::listed;
use mesh_control::{
    model::{Node, Service},
    store::Store,
};
use mesh_types::{
    NodeId,
    balance::{
        AFFINITY_LABEL, AFFINITY_TIMEOUT_LABEL, ALGORITHM_LABEL, Algorithm, Balancing, EJECT_LABEL,
        PREFER_LABEL, Preference, WEIGHT_LABEL, Weights,
    },
    spec::{EndpointMode, ServiceMode},
};

/// Returns one warning for each problem with a service's balancing labels.
pub(crate) fn warnings(store: &Store, service: &Service) -> Vec<String> {
    let (spec, name) = (&service.spec, &service.spec.name);
    let balancing = match Balancing::from_labels(&spec.labels) {
        Ok(balancing) => balancing,
        Err(error) => return vec![format!("a label of {name} is ignored: {error}")],
    };
    let mut warnings = Vec::new();
    if balancing.affinity.is_none() && spec.labels.contains_key(AFFINITY_TIMEOUT_LABEL) {
        warnings.push(format!(
            "{AFFINITY_TIMEOUT_LABEL} has no effect on {name}: add --lb-affinity client-ip"
        ));
    }
    if balancing.is_default() {
        return warnings;
    }
    let has_algorithm =
        balancing.algorithm != Algorithm::default() || balancing.weights != Weights::default();
    let no_effect = |reason: &str| {
        let (first, second) = match has_algorithm {
            true => (ALGORITHM_LABEL, WEIGHT_LABEL),
            false if balancing.eject.is_some() => {
                return vec![format!("{EJECT_LABEL} has no effect on {name}: {reason}")];
            }
            false => (AFFINITY_LABEL, PREFER_LABEL),
        };
        vec![format!("{first} and {second} have no effect on {name}: {reason}")]
    };
    if spec.endpoint_mode == EndpointMode::Dnsrr {
        return no_effect(
            "with dnsrr its clients choose a task themselves. Use --endpoint-mode vip",
        );
    }
    if spec.networks.is_empty() && service.ports.is_empty() {
        return no_effect(
            "nothing is balanced to it. Give it a network, or a port with mode=ingress",
        );
    }
    let weights = &balancing.weights;
    if balancing.algorithm == Algorithm::RoundRobin && !weights.named.is_empty() {
        warnings.push(format!("round-robin ignores the weights of {name}: use --lb weighted"));
    }
    let unknown_names = unknown_names(store, service, weights);
    if !unknown_names.is_empty() {
        warnings.push(format!(
            "{WEIGHT_LABEL} names {}, but there is no such node or backend of {name}: \
             `meshctl service lb {name}` shows the names",
            listed(&unknown_names)
        ));
    }
    if let Preference::Label(key) = &balancing.prefer
        && !store.nodes.values().any(|node| {
            node.spec.labels.contains_key(key) || node.description.engine_labels.contains_key(key)
        })
    {
        warnings.push(format!(
            "{name} prefers no backend, since no node has the label {key}: use `meshctl node \
             update --label-add {key}=VALUE NODE`"
        ));
    }
    warnings
}

/// Returns the names in the service's weights label that match no node, attachment or task.
fn unknown_names<'a>(store: &Store, service: &Service, weights: &'a Weights) -> Vec<&'a str> {
    if *weights == Weights::default() {
        return Vec::new();
    }

    let attached = store.attachments.values();
    let attached = attached.filter(|it| it.services.values().any(|id| *id == service.id));
    let names: BTreeSet<&str> =
        store.nodes.values().map(Node::name).chain(attached.map(|it| &*it.spec.name)).collect();
    // In a replicated service, accept a weight for any slot number, because scaling up may create
    // that slot later.
    let is_slot = |slot: &str| match service.spec.mode {
        ServiceMode::Global | ServiceMode::GlobalJob => {
            slot.parse::<NodeId>().is_ok_and(|node| store.nodes.contains_key(&node))
        }
        _ => slot.parse::<u64>().is_ok(),
    };
    let is_task = |name: &str| {
        let slot = name.strip_prefix(&service.spec.name).and_then(|rest| rest.strip_prefix('.'));
        slot.is_some_and(is_slot)
    };
    let named = weights.named.keys().map(String::as_str);
    named.filter(|name| !names.contains(name) && !is_task(name)).collect()
}
