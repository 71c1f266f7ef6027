//! Warns of the [labels without effect](crate::labels::ignored), in one line for each object.

use mesh_types::{
    policy::{DENY, POLICY},
    spec::Labels,
};

use super::warning::{Kind, Warning};
use crate::{
    labels::ignored::{original, renamed},
    model::{Network, Service},
    store::Store,
};

const MANUAL: &str = "See /usr/share/doc/mesh/docs/upgrading.md#older-labels";

/// The warning about a service's labels, without the service's name.
#[must_use]
pub fn of_service(store: &Store, service: &Service) -> Option<String> {
    let mut keys = Vec::from_iter(renamed_keys(&service.spec.labels));
    let (cause, spelling) = if keys.is_empty() {
        ("that an earlier release stored, or that a rollback could not restore,", "")
    } else {
        ("that an earlier release stored were renamed, and", " without \"ignored.\"")
    };

    keys.extend(store.ignored_labels(service));
    if keys.is_empty() {
        return None;
    }

    Some(format!(
        "labels {cause} are ignored; run `meshctl service update --label-rm {} {}`, and set those \
         that should apply again{spelling}. {MANUAL}",
        keys.join(" --label-rm "),
        service.spec.name
    ))
}

pub(super) fn of_networks(store: &Store) -> impl Iterator<Item = Warning> {
    let texts = store.networks.values().filter_map(of_network);
    texts.map(|text| Warning::new(Kind::LabelIgnored, &text))
}

fn of_network(network: &Network) -> Option<String> {
    let mut renamed_keys = renamed_keys(&network.spec.labels);
    let key =
        network.ignored_label().or_else(|| renamed_keys.find(|key| *key == renamed(POLICY)))?;

    Some(format!(
        "network {}: its label {key} is ignored, because an earlier release stored it, so its \
         members are open; create the network again, with {POLICY}={DENY} or without the label",
        network.spec.name
    ))
}

fn renamed_keys(labels: &Labels) -> impl Iterator<Item = &str> {
    labels.keys().map(String::as_str).filter(|key| original(key).is_some())
}
