//! Warnings about nodes of an earlier release that lack a feature which the cluster uses.

use std::collections::BTreeMap;

use super::{
    text::named_nodes,
    warning::{Kind, Warning},
};
use crate::{model::Node, store::Store};

const WITHOUT_IPV6: &str =
    "so published ports do not answer on IPv6 there, and tasks there refuse IPv6 clients";

pub(super) fn all(store: &Store) -> Vec<Warning> {
    // These warnings are about features that cannot be turned on until all managers run a release
    // with IPv6 support. Until then, older nodes miss nothing.
    if !store.level.has_ipv6() {
        return Vec::new();
    }

    let present = store.nodes.values().filter(|node| !node.status.has_left());
    let mut old: Vec<&Node> = present.filter(|node| node.description.level < store.level).collect();
    old.sort_by_key(|node| (node.name(), node.number));
    let mut warnings = unsupported_features(store, &old);

    old.retain(|node| !node.description.level.has_ipv6());
    if store.publishes_ipv6() && !old.is_empty() {
        warnings.push(warning(&old, WITHOUT_IPV6));
    }
    warnings
}

/// A node that is too old for a feature in use cannot join, but a member can be downgraded.
fn unsupported_features(store: &Store, old: &[&Node]) -> Vec<Warning> {
    // The search reads all services, so it runs once for each release.
    let mut by_level = BTreeMap::new();
    let mut by_effect: BTreeMap<String, Vec<&Node>> = BTreeMap::new();

    for &node in old {
        let level = node.description.level;
        let search = || store.unsupported_feature_in_use(level);

        if let Some(feature) = by_level.entry(level).or_insert_with(search) {
            let effect = format!("which is too old for a cluster with {feature}");
            by_effect.entry(effect).or_default().push(node);
        }
    }

    by_effect.iter().map(|(effect, nodes)| warning(nodes, effect)).collect()
}

fn warning(old: &[&Node], effect: &str) -> Warning {
    let names: Vec<&str> = old.iter().map(|node| node.name()).collect();
    let subject = named_nodes(&names);
    let text =
        format!("{subject}: meshd is from an earlier release, {effect}; upgrade meshd there");

    let nodes = old.iter().map(|node| (node.id, node.name().to_owned())).collect();
    Warning { nodes, ..Warning::new(Kind::OldNode, &text) }
}
