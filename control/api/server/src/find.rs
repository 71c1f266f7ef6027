//! Looks up objects as users name them: by id, then by exact name, then by name ignoring case, then
//! by a prefix of the id.
//!
//! A machine that rejoins the cluster leaves its old node entry behind, in the state `down`. So if
//! several nodes have the same name, a node that is up is preferred.

use std::{fmt::Display, str::FromStr};

use axum::http::StatusCode;
use mesh_control::{
    model::{Network, Node, NodeState, Secret, Service, Task},
    store::{Row, Store, Table},
};
use mesh_types::{TaskId, secret::SecretKind};

use super::error::ApiError;

/// The maximum number of matching ids to list when a name or prefix is ambiguous.
const LISTED_MAX: usize = 5;

pub(super) fn node<'a>(store: &'a Store, needle: &str) -> Result<&'a Node, ApiError> {
    let is_preferred = |node: &Node| node.status.state != NodeState::Down;
    let all = store.nodes.values().map(|n| (n.id.to_string(), n.name().to_owned(), n));
    pick("node", needle, all, is_preferred)
}

pub(super) fn network<'a>(store: &'a Store, needle: &str) -> Result<&'a Network, ApiError> {
    named("network", &store.networks, needle, |network| &network.spec.name)
}

pub(super) fn service<'a>(store: &'a Store, needle: &str) -> Result<&'a Service, ApiError> {
    named("service", &store.services, needle, |service| &service.spec.name)
}

pub(super) fn join_token(store: &Store, needle: &str) -> Result<mesh_types::TokenId, ApiError> {
    let all = store.join_tokens.keys().map(|id| (id.to_string(), id.to_string(), id));
    pick("join token", needle, all, |_| true).copied()
}

/// Looks up a row in a table that is indexed by id and by name. The table is scanned only if
/// `needle` is neither an id nor an exact name.
fn named<'a, R: Row<Id: FromStr + Display, Rank = (String, u128)>>(
    kind: &str,
    all: &'a Table<R>,
    needle: &str,
    name: fn(&R) -> &String,
) -> Result<&'a R, ApiError> {
    let known = needle.parse().ok().and_then(|id| all.get(&id));
    let known = known.or_else(|| all.named(needle).filter(|row| name(row) == needle));
    let rows = || all.iter().map(|(id, row)| (id.to_string(), name(row).clone(), row));
    known.map_or_else(|| pick(kind, needle, rows(), |_| true), Ok)
}

pub(super) fn secret<'a>(
    store: &'a Store,
    kind: SecretKind,
    needle: &str,
) -> Result<&'a Secret, ApiError> {
    let all = store.secrets.of_kind(kind).map(|p| (p.id.to_string(), p.spec.name.clone(), p));
    pick(kind.name(), needle, all, |_| true)
}

/// Finds a task. Its full name is `<service>.<slot>.<id>`, and `<service>.<slot>` finds the slot's
/// newest task. For a global service, `<slot>` is the node's id, as in `service ps`, or its name.
pub(super) fn task<'a>(store: &'a Store, needle: &str) -> Result<&'a Task, ApiError> {
    if let Some(task) = needle.parse::<TaskId>().ok().and_then(|id| store.tasks.get(&id)) {
        return Ok(task);
    }
    let all = store.tasks.values();
    let found = pick("task", needle, all.map(|t| (t.id.to_string(), t.name(), t)), |_| true);
    if let Err(ApiError { status: StatusCode::NOT_FOUND, .. }) = found {
        let newest = store
            .tasks
            .values()
            .filter(|task| is_in_slot(store, task, needle))
            .max_by_key(|task| (!task.status.state.is_final(), task.meta.created_ms, task.id));
        return newest.ok_or_else(|| no_task(store, needle));
    }
    found
}

/// Whether `needle` is the task's `<service>.<slot>`. After a node's name, its id may follow.
fn is_in_slot(store: &Store, task: &Task, needle: &str) -> bool {
    let rest = needle.strip_prefix(task.service_name.as_str());
    let Some(slot) = rest.and_then(|rest| rest.strip_prefix('.')) else { return false };

    if let Some(number) = task.slot {
        return number.to_string() == slot;
    }

    let Some(node) = task.node else { return false };
    let name = slot.strip_suffix(&format!(".{}", task.id)).unwrap_or(slot);
    node.to_string() == slot || store.nodes.get(&node).is_some_and(|node| node.name() == name)
}

/// The error for an unknown task. If `needle` names a service, the message suggests one of its
/// tasks.
fn no_task(store: &Store, needle: &str) -> ApiError {
    let service = service(store, needle).ok();
    let in_service = |task: &&Task| service.is_some_and(|service| task.service == service.id);
    let rank = |task: &&Task| (task.status.state.is_final(), task.slot);
    ApiError::not_found(match store.tasks.values().filter(in_service).min_by_key(rank) {
        None => format!("task {needle} not found"),
        Some(task) => {
            let slot = task.slot.map(|slot| format!("{}.{slot}", task.service_name));
            let name = slot.unwrap_or_else(|| task.name());
            format!("`{needle}` is a service: name a task, like `{name}`")
        }
    })
}

/// Finds the object that `needle` refers to. If several objects have exactly that name,
/// `is_preferred` breaks the tie.
fn pick<'a, T>(
    kind: &str,
    needle: &str,
    objects: impl Iterator<Item = (String, String, &'a T)>,
    is_preferred: impl Fn(&T) -> bool,
) -> Result<&'a T, ApiError> {
    let (mut named, mut case_insensitive, mut prefixed) = (Vec::new(), Vec::new(), Vec::new());
    for (id, name, object) in objects {
        if id == needle {
            return Ok(object);
        }
        if name == needle {
            named.push((id, object));
        } else if name.eq_ignore_ascii_case(needle) {
            case_insensitive.push((id, object));
        } else if !needle.is_empty() && id.starts_with(needle) {
            prefixed.push((id, object));
        }
    }
    if named.iter().any(|(_, object)| is_preferred(object)) {
        named.retain(|(_, object)| is_preferred(object));
    }
    let candidates =
        [named, case_insensitive, prefixed].into_iter().find(|found| !found.is_empty());
    match candidates.unwrap_or_default().as_slice() {
        [] => Err(ApiError::not_found(format!("{kind} {needle} not found"))),
        [(_, only)] => Ok(only),
        many => {
            let ids: Vec<_> = many.iter().take(LISTED_MAX).map(|(id, _)| id.as_str()).collect();
            let more = if many.len() > ids.len() { ", …" } else { "" };
            Err(ApiError::bad_request(format!(
                "{kind} {needle} is ambiguous ({} matches found): use an id, {}{more}",
                many.len(),
                ids.join(" or ")
            )))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_wins_over_name_and_name_over_prefix() {
        let objects =
            [("ab1", "x"), ("ab2", "ab1"), ("cd3", "ab"), ("e4", "Net"), ("e5", "A"), ("e6", "a")];
        let find = |needle| {
            let all = objects.iter().map(|o| (o.0.to_owned(), o.1.to_owned(), o));
            pick("thing", needle, all, |_| true).map(|object| object.0).map_err(|err| err.message)
        };
        assert_eq!(find("ab1"), Ok("ab1"));
        assert_eq!(find("ab"), Ok("cd3"));
        assert_eq!(find("c"), Ok("cd3"));
        assert_eq!((find("NET"), find("net")), (Ok("e4"), Ok("e4")));
        assert_eq!((find("A"), find("a")), (Ok("e5"), Ok("e6")));
        let refused = "thing e is ambiguous (3 matches found): use an id, e4 or e5 or e6";
        assert_eq!(find("e").unwrap_err(), refused);
        assert_eq!(find("").unwrap_err(), "thing  not found");
    }

    #[test]
    fn a_preferred_object_wins_among_equal_names() {
        let objects =
            [("a1", "x", false), ("b2", "x", true), ("c3", "y", false), ("d4", "y", false)];
        let find = |needle| {
            let all = objects.iter().map(|o| (o.0.to_owned(), o.1.to_owned(), o));
            pick("thing", needle, all, |object| object.2).map(|object| object.0)
        };
        assert_eq!(find("x").unwrap(), "b2");
        assert_eq!(find("a1").unwrap(), "a1");
        assert!(find("y").unwrap_err().message.contains("c3 or d4"));
    }
}
