//! `/tasks`.

use std::collections::BTreeSet;

use axum::{
    Json,
    extract::{Path, State},
    http::HeaderMap,
    response::Response,
};
use mesh_api as api;
use mesh_control::{leader::replacement_deferred, model::Task, store::Store};
use mesh_types::{Cause, spec::Labels, task::TaskState};

use super::{
    access::{Access, redact},
    convert,
    error::ApiError,
    find, long_list,
    request::{Filters, Params, is_from_meshctl},
    shared::{Shared, read},
};

/// `GET /tasks`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let filters = params.filters(&[
        "id",
        "name",
        "service",
        "node",
        "label",
        "desired-state",
        "_up-to-date",
        "runtime",
    ])?;
    filters.only("desired-state", &TaskState::ALL.map(TaskState::name))?;
    filters.only("_up-to-date", &["true", "false", "1", "0"])?;

    let select = |store: &Store| -> Result<Vec<_>, ApiError> {
        let services = resolve(&filters, "service", |name| {
            find::service(store, name).map(|service| service.id)
        })?;
        let nodes = resolve(&filters, "node", |name| find::node(store, name).map(|node| node.id))?;
        // With a service filter, visit only those services' tasks. Clients poll this way while a
        // service converges, so a scan of all tasks would be too costly.
        let mut tasks: Vec<&Task> = match &services {
            Some(ids) => ids.iter().flat_map(|id| store.tasks.of(*id)).collect(),
            None => store.tasks.values().collect(),
        };
        tasks.sort_by_key(|task| task.id);
        let tasks = tasks.into_iter().filter(|task| {
            nodes.as_ref().is_none_or(|ids| task.node.is_some_and(|id| ids.contains(&id)))
                && matches(&filters, &headers, store, task)
        });
        Ok(tasks.map(|task| (task.id, task.meta.version)).collect())
    };

    let follows_update =
        filters.values("service").is_some() && filters.values("_up-to-date").is_some();
    long_list::respond(&node_api, select, |store, id| {
        let task = store.tasks.get(&id)?;
        let mut shown = redact::task(&access, store, task);
        if stands_for_successor(&filters, &headers, store, task) {
            TaskState::Pending.name().clone_into(&mut shown.status.state);
            shown.status.container_status = None;
        } else if follows_update
            && let Some(missing) = convert::bandwidth::missing_limit(store, task)
        {
            // The client would take a running task for the success of its update.
            TaskState::Pending.name().clone_into(&mut shown.status.state);
            shown.status.cause = missing.has_failed.then_some(Cause::Network);
            shown.status.err = missing.reason;
        }
        Some(shown)
    })
}

/// Whether a client that follows an update gets this old task in place of the one that its node
/// has yet to start. Docker's CLI counts a global service's nodes by their up-to-date tasks, and
/// would report success without this node. `meshctl` waits for the update's state, and needs only
/// the tasks that hold it up.
fn stands_for_successor(
    filters: &Filters,
    headers: &HeaderMap,
    store: &Store,
    task: &Task,
) -> bool {
    task.slot.is_none()
        && filters.values("service").is_some()
        && !filters.any("_up-to-date", |wanted| ["false", "0"].contains(&wanted))
        && (replacement_deferred(store, task)
            || !is_from_meshctl(headers) && awaits_turn(store, task))
}

/// Whether a running update has yet to replace this task.
fn awaits_turn(store: &Store, task: &Task) -> bool {
    let Some(service) = store.services.get(&task.service) else { return false };
    let is_wanted = task.desired <= TaskState::Running && !task.status.state.is_final();

    is_wanted
        && service.job.is_none()
        && service.active_rollout().is_some()
        && service.outdates(task)
}

/// Resolves the names in a filter to ids. An unknown name is an error, not an empty list.
fn resolve<T: Ord>(
    filters: &Filters,
    key: &str,
    find: impl Fn(&str) -> Result<T, ApiError>,
) -> Result<Option<BTreeSet<T>>, ApiError> {
    filters.values(key).map(|names| names.iter().map(|name| find(name)).collect()).transpose()
}

fn matches(filters: &Filters, headers: &HeaderMap, store: &Store, task: &Task) -> bool {
    // As in Docker, the label filter applies to the labels of the task's service.
    let none = Labels::new();
    let service = store.services.get(&task.service);
    let labels = service.map_or(&none, |service| &service.spec.labels);
    filters.any("id", |id| task.id.to_string().starts_with(id))
        && filters.any("name", |name| task.name().starts_with(name))
        && filters.any("desired-state", |state| match (state, convert::task::desired(task)) {
            // `running` also matches tasks that wait out their restart delay, and `shutdown` also
            // matches tasks that wait to be removed.
            ("running", TaskState::Ready) | ("shutdown", TaskState::Remove) => true,
            (state, desired) => {
                state == desired.name() || state == convert::task::goal(task).name()
            }
        })
        && filters.any("_up-to-date", |wanted| {
            convert::task::up_to_date(store, task) == ["true", "1"].contains(&wanted)
                || stands_for_successor(filters, headers, store, task)
        })
        && filters.any("runtime", |runtime| runtime == "container")
        && filters.labels("label", labels)
}

/// `GET /tasks/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<Json<api::Task>, ApiError> {
    read(&node_api, |store| Ok(Json(redact::task(&access, store, find::task(store, &id)?))))?
}
