//! `/networks`.

use std::{collections::BTreeSet, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use jiff::{SignedDuration, Timestamp};
use mesh_api as api;
use mesh_control::{
    command::Command,
    model::{Role, Service, Task},
    store::Store,
    warnings::{overlaps, policy},
};
use mesh_types::{
    NetworkId, NodeId,
    spec::{NetworkAttachment, TaskSpec},
};
use serde::Deserialize;

use super::{
    ApiError, Shared,
    convert::{self, network::PREDEFINED},
    find,
    logs::unix_ns,
    node_api::SwarmState,
    paths, read,
    request::{Body, Filters, Params, like},
    wait_while,
};

/// Tasks of removed services hold their networks until they have ended. `docker stack rm` removes
/// the networks right after the services, so a removal waits for the tasks' grace period and then
/// this much longer. (Docker removes the network under the tasks.)
const REMOVAL_MARGIN: Duration = Duration::from_secs(30);

/// Returns this node's id if it is a manager. Only managers can show networks.
pub(super) fn manager(node_api: &Shared) -> Option<NodeId> {
    match node_api.local().swarm {
        SwarmState::Active(member) if member.role == Role::Manager => Some(member.node),
        _ => None,
    }
}

/// `GET /networks`. The list is empty on a node that is not a manager.
pub(super) async fn list(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<Vec<api::Network>>, ApiError> {
    let known = ["id", "name", "driver", "label", "scope", "type", "dangling"];
    let filters = params.filters(&known)?;
    filters.only("type", &["custom", "builtin"])?;
    if manager(&node_api).is_none() {
        return Ok(Json(Vec::new()));
    }
    let networks = read(&node_api, |store| {
        store
            .networks
            .values()
            .map(convert::network::network)
            .filter(|network| matches(&filters, network))
            .filter(|network| {
                filters.any("dangling", |wanted| {
                    let wanted = ["1", "true"].contains(&wanted);
                    network.id.parse().is_ok_and(|id| wanted != used(store, id))
                })
            })
            .collect()
    })?;
    Ok(Json(networks))
}

/// Whether a service joins a network, or a task or an attachment is on it.
fn used(store: &Store, id: NetworkId) -> bool {
    let joins = |to: &[NetworkAttachment]| to.iter().any(|attachment| attachment.network == id);
    store.services.values().any(|service| joins(&service.spec.networks))
        || store.tasks.values().any(|task| !task.leases.is_empty() && joins(&task.networks))
        || store.attached_to(id).next().is_some()
}

fn matches(filters: &Filters, network: &api::Network) -> bool {
    filters.any("id", |id| like(id, &network.id))
        && filters.any("name", |name| like(name, &network.name))
        && filters.any("driver", |driver| network.driver == driver)
        && filters.any("scope", |scope| network.scope == scope)
        && filters.any("type", |kind| kind == "custom")
        && filters.labels("label", &network.labels)
}

/// `GET /networks/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
) -> Result<Json<api::Network>, ApiError> {
    let missing = || ApiError::not_found(format!("network {id} not found"));
    let Some(here) = manager(&node_api) else { return Err(missing()) };
    if !["", "swarm", "global"].contains(&params.text("scope")) {
        return Err(missing());
    }
    if id == api::HOST_NETWORK {
        return Ok(Json(convert::host::network()));
    }
    // The stock CLI uses this scope to look up a network that a service is to join.
    if params.text("scope") == "swarm"
        && let Some(refused) = convert::network::refused(&id)
    {
        return Err(refused);
    }
    let verbose = params.flag("verbose");
    let (mut shown, encrypted, ingress, mtu, nodes) = read(&node_api, |store| {
        let network = find::network(store, &id)?;
        let tasks = store.tasks.values();
        let on_it = tasks.filter(|t| t.leases.iter().any(|l| l.kind.network() == Some(network.id)));
        let attached = store.attached_to(network.id).map(|(attachment, ..)| attachment.node);
        let nodes: BTreeSet<NodeId> = on_it.filter_map(|task| task.node).chain(attached).collect();
        let shown = convert::network::inspected(store, network, Some(here), verbose);
        let spec = &network.spec;
        Ok::<_, ApiError>((shown, spec.encrypted, spec.ingress, spec.mtu, nodes))
    })??;
    if encrypted {
        shown.encryption = paths::here(&node_api, |node| ingress || nodes.contains(&node)).await;
    }
    if let (Some(encryption), Some(mtu)) = (&mut shown.encryption, mtu) {
        encryption.mtu = mtu.get();
    }
    Ok(Json(shown))
}

/// `POST /networks/create`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    body: Body,
) -> Result<(StatusCode, Json<api::NetworkCreated>), ApiError> {
    let spec = convert::network::spec(body.parse()?)?;
    // Use Docker's status and message for these two cases.
    match node_api.local().swarm {
        SwarmState::Inactive => {
            return Err(ApiError { status: StatusCode::FORBIDDEN, ..ApiError::not_in_swarm() });
        }
        SwarmState::Active(member) if member.role == Role::Worker => {
            return Err(ApiError::new(
                StatusCode::FORBIDDEN,
                "Cannot create a multi-host network from a worker node. Please create the network \
                 from a manager node.",
            ));
        }
        _ => {}
    }
    let id = NetworkId::from_bits(node_api.fresh_id());
    node_api.propose(Command::CreateNetwork { id, spec }).await.map_err(without_grpc)?;
    // The network exists now, so a store that cannot be read is no error.
    let warning = read(&node_api, |store| {
        let network = store.networks.get(&id)?;
        let mut all = policy::of_network(network);
        all.extend(overlaps::of_network(store, network));
        Some(all.join("; "))
    });
    let warning = warning.ok().flatten().unwrap_or_default();
    let created = api::NetworkCreated { id: id.to_string(), warning };
    Ok((StatusCode::CREATED, Json(created)))
}

/// In Docker the engine itself reports that a network exists, so that message has no gRPC prefix.
fn without_grpc(err: ApiError) -> ApiError {
    if err.cause == Some(api::ErrorCause::AlreadyExists) { err.without_grpc() } else { err }
}

/// `DELETE /networks/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    if PREDEFINED.contains(&id.as_str()) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("{id} is a pre-defined network and cannot be removed"),
        ));
    }
    let id = read(&node_api, |store| find::network(store, &id).map(|network| network.id))??;
    let timeout =
        read(&node_api, |store| removal_timeout(store.tasks_left_on(id).map(|t| &t.spec)))?;
    wait_while(&node_api, timeout, |store| soon_free(store, id)).await?;
    node_api.propose(Command::RemoveNetwork { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// How long the removal of a network waits for these tasks to end.
fn removal_timeout<'a>(tasks: impl Iterator<Item = &'a TaskSpec>) -> Duration {
    tasks.map(TaskSpec::grace_period).max().unwrap_or_default().saturating_add(REMOVAL_MARGIN)
}

/// Whether the network is held only by tasks of removed services, on nodes that can stop them.
fn soon_free(store: &Store, id: NetworkId) -> bool {
    let joins = |service: &Service| service.spec.networks.iter().any(|to| to.network == id);
    let ends = |task: &Task| {
        let node = task.node.and_then(|node| store.nodes.get(&node));
        !store.services.contains_key(&task.service)
            && node.is_none_or(|node| !node.is_down() || node.is_cut_off())
    };
    let mut left = store.tasks_left_on(id).peekable();
    left.peek().is_some() && left.all(ends) && !store.services.values().any(joins)
}

/// `POST /networks/prune`: removes the unused networks. A network that comes into use meanwhile is
/// kept. A node that is not a manager removes nothing.
pub(super) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::NetworksPruned>, ApiError> {
    let filters = params.filters(&["label", "label!", "until"])?;
    let until_ms = until_ms(&filters)?;
    if manager(&node_api).is_none() {
        return Ok(Json(api::NetworksPruned::default()));
    }
    let unused: Vec<(NetworkId, String)> = read(&node_api, |store| {
        let networks = store.networks.values().filter(|network| {
            !network.spec.ingress
                && !used(store, network.id)
                && until_ms.is_none_or(|until| network.meta.created_ms < until)
                && filters.labels("label", &network.spec.labels)
                && filters.no_labels("label!", &network.spec.labels)
        });
        networks.map(|network| (network.id, network.spec.name.clone())).collect()
    })?;
    let mut pruned = api::NetworksPruned::default();
    for (id, name) in unused {
        match node_api.propose(Command::RemoveNetwork { id }).await {
            Ok(_) => pruned.networks_deleted.push(name),
            // The network came into use or was removed meanwhile.
            Err(err) if [403, 404].contains(&err.status.as_u16()) => {}
            Err(err) => return Err(err),
        }
    }
    Ok(Json(pruned))
}

/// Parses the filter `until`: a single timestamp, Unix time, or duration before now.
pub(super) fn until_ms(filters: &Filters) -> Result<Option<u64>, ApiError> {
    let Some(values) = filters.values("until") else { return Ok(None) };
    let one = values.first().filter(|_| values.len() == 1);
    let text = one.ok_or_else(|| ApiError::bad_request("more than one until filter specified"))?;
    let at = point_in_time(text, Timestamp::now()).ok_or_else(|| {
        ApiError::bad_request(format!(
            "invalid until filter `{text}`: use 2026-01-02T15:04:05Z, Unix seconds, or a duration \
             like 10m for how long ago"
        ))
    })?;
    Ok(Some(u64::try_from(at.as_millisecond()).unwrap_or(0)))
}

fn point_in_time(text: &str, now: Timestamp) -> Option<Timestamp> {
    if let Some(nanos) = unix_ns(text) {
        return Timestamp::from_nanosecond(nanos.into()).ok();
    }
    let ago = || now.checked_sub(text.parse::<SignedDuration>().ok()?).ok();
    text.parse().ok().or_else(ago)
}

/// The only field that is read from the body of `connect` and `disconnect`.
#[derive(Debug, Default, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub(super) struct Attachment {
    container: String,
}

/// `POST /networks/{id}/connect`.
pub(super) async fn connect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    refuse_attachment(&node_api, &id, &body.parse()?, "add")
}

/// `POST /networks/{id}/disconnect`.
pub(super) async fn disconnect(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    refuse_attachment(&node_api, &id, &body.parse()?, "rm")
}

/// Always refuses: every container belongs to a task, and a task has the networks of its service.
fn refuse_attachment(
    node_api: &Shared,
    network: &str,
    Attachment { container }: &Attachment,
    flag: &str,
) -> Result<StatusCode, ApiError> {
    let refusal = read(node_api, |store| {
        let network = &find::network(store, network)?.spec.name;
        let task = || find::task(store, container).map(|task| task.service_name.clone());
        let by_container = || {
            let is = |task: &&Task| task.id.container_id().starts_with(&container[..]);
            store.tasks.values().find(is).map(|task| task.service_name.clone())
        };
        let service = task().ok().or_else(|| by_container().filter(|_| !container.is_empty()));
        let Some(service) = service else {
            return Err(ApiError::not_found(format!("No such container: {container}")));
        };
        Ok(ApiError::new(
            StatusCode::FORBIDDEN,
            format!(
                "{container} is a task of service {service} and has the service's networks: use \
                 `service update --network-{flag} {network} {service}`"
            ),
        ))
    })??;
    Err(refusal)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn points_in_time_are_absolute_or_ago() {
        let now: Timestamp = "2026-01-02T15:04:05Z".parse().unwrap();
        let at = |text| point_in_time(text, now).map(|at| at.as_second() - now.as_second());
        assert_eq!(at("10m"), Some(-600));
        assert_eq!(at("1h30m"), Some(-5400));
        assert_eq!(at("2026-01-02T15:04:00Z"), Some(-5));
        assert_eq!(at("1767366245"), Some(0));
        for bad in ["", "yesterday", "10 parsecs"] {
            assert_eq!(at(bad), None, "{bad}");
        }
    }

    #[test]
    fn a_removal_outlasts_the_longest_grace_period() {
        let grace = Duration::from_secs(120);
        let slow = TaskSpec { stop_grace_period: Some(grace), ..TaskSpec::default() };
        assert_eq!(removal_timeout([TaskSpec::default(), slow].iter()), grace + REMOVAL_MARGIN);
    }
}
