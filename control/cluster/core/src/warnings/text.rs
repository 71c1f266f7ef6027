//! The phrases that warnings share.

use crate::{
    model::{Node, Role},
    store::Store,
};

/// How to refer to this node in a suggested command. That is normally its name. If two nodes share
/// the name, as after a machine has rejoined, it is the id, because the name would select whichever
/// node is running.
pub(super) fn command_argument(store: &Store, node: &Node) -> String {
    let is_namesake = |other: &Node| other.id != node.id && other.name() == node.name();
    match store.nodes.values().any(is_namesake) {
        true => node.id.to_string(),
        false => node.name().to_owned(),
    }
}

/// The command that removes a node that is down. The store removes a manager only by force.
pub(crate) fn removal_command(store: &Store, node: &Node) -> String {
    let argument = command_argument(store, node);
    match node.spec.role {
        Role::Manager => format!("`meshctl node rm -f {argument}`"),
        Role::Worker => format!("`meshctl node rm {argument}`"),
    }
}

/// Formats node names for a message: `node w1`, or `nodes w1, w2`.
pub(super) fn named_nodes(names: &[&str]) -> String {
    format!("{} {}", if names.len() == 1 { "node" } else { "nodes" }, listed(names))
}

/// Lists the first few names, and how many more there are.
#[must_use]
pub fn listed<T: AsRef<str>>(names: &[T]) -> String {
    const LISTED_MAX: usize = 8;
    let first: Vec<&str> = names.iter().take(LISTED_MAX).map(AsRef::as_ref).collect();
    match names.len().saturating_sub(LISTED_MAX) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// Quotes an argument of a suggested command, if a shell needs that.
pub(crate) fn shell_word(text: &str) -> String {
    let is_plain = text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"/._-".contains(&byte));
    if is_plain { text.to_owned() } else { format!("'{}'", text.replace('\'', r"'\''")) }
}
