//! Merges one Compose file into another. The kind of each key decides how its two values are
//! combined.

use std::collections::BTreeSet;

use super::{
    schema::Kind,
    yaml::{Node, Value},
};

/// Merges a later file's value (`over`) into an earlier file's value (`base`).
pub(super) fn merge(base: &mut Node, over: Node, kind: Kind) {
    match kind {
        Kind::Fields(known) => {
            let other_driver = |node: &Node| node.text("driver").filter(|name| !name.is_empty());
            // One log driver's options do not apply to another driver.
            if let (Some(old), Some(new)) = (other_driver(base), other_driver(&over))
                && old != new
            {
                *base = over;
                return;
            }
            let kind_of = |key: &str| known.iter().find(|(name, _)| *name == key);
            each(base, over, |key| kind_of(key).map_or(Kind::Text, |(_, kind)| *kind));
        }
        Kind::Services(known) => {
            for (name, service) in fields(over) {
                match base.get_mut(&name) {
                    Some(have) => {
                        merge(have, service, Kind::Fields(known));
                        sort(have);
                    }
                    None => base.set(&name, service.value),
                }
            }
        }
        Kind::Definitions(_) | Kind::Variables | Kind::Labels | Kind::Ulimits => {
            each(base, over, |_| Kind::Text);
        }
        // The later file's aliases replace the earlier ones.
        Kind::Joined | Kind::Dependencies => each(base, over, |_| Kind::Labels),
        Kind::Texts | Kind::Hosts | Kind::List(_) => items(base).extend(list(over)),
        Kind::Tolerant(of) => merge(base, over, *of),
        Kind::Ports => {
            // The later file's entries for a port replace all earlier ones, whatever their places.
            let new = list(over.clone());
            let replaced: BTreeSet<String> = new.iter().map(port_key).collect();
            items(base).retain(|port| !replaced.contains(&port_key(port)));
            keyed(base, over, |port| format!("{} {:?}", port_key(port), port.text("host_ip")));
        }
        Kind::Mounts => keyed(base, over, |mount| mount.text("target").unwrap_or_default()),
        Kind::Files => keyed(base, over, |used| used.text("source").unwrap_or_default()),
        Kind::Words | Kind::Test if matches!(&over.value, Value::List(all) if all.is_empty()) => {}
        _ => *base = over,
    }
}

fn port_key(port: &Node) -> String {
    let port_of = |key| port.int(key).filter(|port| *port != 0);
    // Ports without a fixed published port are distinguished by their target port.
    let target = if port_of("published").is_none() { port_of("target") } else { None };
    let protocol = port.text("protocol").unwrap_or_else(|| "tcp".to_owned());
    format!("{:?} {target:?} {protocol}", port_of("published"))
}

/// Sorts the lists of a service that is in two files as the stock CLI does, so that switching
/// clients does not replace tasks.
fn sort(service: &mut Node) {
    for (list, key) in [("volumes", "target"), ("secrets", "source"), ("configs", "source")] {
        if let Some(list) = service.get_mut(list) {
            items(list).sort_by_key(|item| item.text(key));
        }
    }
}

fn fields(node: Node) -> Vec<(String, Node)> {
    if let Value::Map(fields) = node.value { fields } else { Vec::new() }
}

fn list(node: Node) -> Vec<Node> {
    if let Value::List(items) = node.value { items } else { Vec::new() }
}

/// Returns the items of a list. Any other value is first replaced with an empty list.
fn items(node: &mut Node) -> &mut Vec<Node> {
    if !matches!(node.value, Value::List(_)) {
        node.value = Value::List(Vec::new());
    }
    match &mut node.value {
        Value::List(items) => items,
        _ => unreachable!("made above"),
    }
}

/// Merges two mappings key by key.
fn each(base: &mut Node, over: Node, kind: impl Fn(&str) -> Kind) {
    for (key, node) in fields(over) {
        match base.get_mut(&key) {
            Some(have) => merge(have, node, kind(&key)),
            None => {
                if let Value::Map(fields) = &mut base.value {
                    fields.push((key, node));
                }
            }
        }
    }
}

/// Appends the items of a list. Each new item replaces the existing items that have the same key.
fn keyed(base: &mut Node, over: Node, key: impl Fn(&Node) -> String) {
    let have = items(base);
    for item in list(over) {
        have.retain(|other| key(other) != key(&item));
        have.push(item);
    }
}
