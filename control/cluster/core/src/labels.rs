//! The `mesh.*` labels, which carry the settings that Docker's API has no field for.
//!
//! Each label has one row in `table.rs`. Validation, the check of levels, a deployer's grants,
//! rollbacks and the manual all follow that row.

pub(crate) mod ignored;
mod previous;
mod row;
mod table;
#[cfg(test)]
mod tests;

use mesh_types::spec::{Labels, ServiceSpec};

pub(crate) use self::table::TABLE;
use self::{
    row::{Grants, Label, Parser},
    table::SET_BY_MESH,
};
use crate::{
    model::{Grant, GrantKind},
    store::Store,
};

/// The rows of the labels that are set, each with its value.
fn rows_of(labels: &Labels) -> impl Iterator<Item = (&'static Label, &str)> {
    TABLE.iter().filter_map(|label| Some((label, labels.get(label.key)?.as_str())))
}

/// The errors in a service's labels, one sentence each.
pub(crate) fn errors(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    rows_of(&spec.labels).filter_map(|(label, value)| label.error(spec, value))
}

/// The first error in a node's labels. It may keep the values that it had `before`.
pub(crate) fn node_error(labels: &Labels, before: Option<&Labels>) -> Option<String> {
    rows_of(labels).find_map(|(label, value)| {
        let Parser::Node(find_error) = label.parser else { return None };

        let old = before.and_then(|before| before.get(label.key));
        if old.is_some_and(|old| old == value) { None } else { find_error(value) }
    })
}

/// Warns of the labels of a service's containers that work only as service labels.
pub fn misplaced(container_labels: &Labels) -> impl Iterator<Item = String> {
    let misplaced = rows_of(container_labels).filter(|(label, _)| label.warns_if_misplaced);
    misplaced.map(|(Label { key, .. }, _)| {
        format!("the container label {key} has no effect: set it with --label or deploy.labels")
    })
}

/// Whether a deployer needs a grant to set a label of this key, on any object.
pub(crate) fn key_needs_grant(key: &str) -> bool {
    match TABLE.iter().find(|label| label.key == key) {
        Some(label) => matches!(label.grant, Grants::Key | Grants::NamedKey),
        None => key.starts_with("mesh."),
    }
}

impl Grant {
    /// Whether this is the grant for a label that `label=*` does not cover, such as those that give
    /// a task the API or a way through a partner's firewall.
    pub(crate) fn must_be_named(&self) -> bool {
        let mut rows = TABLE.iter().filter(|label| label.key == self.value);
        self.kind == GrantKind::Label
            && rows.any(|label| matches!(label.grant, Grants::NamedKey | Grants::EachAndKey(..)))
    }
}

/// The grants that a deployer needs for the values of a service's labels.
pub(crate) fn grants_for_values(store: &Store, labels: &Labels) -> Vec<(GrantKind, String)> {
    let mut grants = Vec::new();
    for (label, value) in rows_of(labels) {
        let (Grants::Each(kind, requested) | Grants::EachAndKey(kind, requested)) = label.grant
        else {
            continue;
        };

        let items = requested(store, value);
        if matches!(label.grant, Grants::EachAndKey(..)) && !items.is_empty() {
            grants.push((GrantKind::Label, label.key.to_owned()));
        }
        grants.extend(items.into_iter().map(|item| (kind, item)));
    }
    grants
}

/// The table of `docs/labels.md`.
#[must_use]
pub fn markdown() -> String {
    let mut labels = Vec::from_iter(TABLE);
    labels.sort_by_key(|label| (label.value == SET_BY_MESH, label.key));

    let mut table = "| label | on | value | meaning |\n|---|---|---|---|\n".to_owned();
    for Label { key, on, value, meaning, .. } in labels {
        table += &format!("| `{key}` | {on} | {value} | {meaning} |\n");
    }
    table
}
