//! `/networks`: the cluster's overlays, and this node's local networks. A manager takes overlays
//! from the store, and a worker shows the overlays that it is attached to.

mod connect;
mod patterns;

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use axum::{
    Json,
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api as api;
use mesh_control::{
    command::Command,
    model::{Role, Service, Task},
    store::Store,
    warnings::{overlaps, policy},
};
use mesh_local::networks::{NetworkError, display_id, is_local};
use mesh_types::{
    NetworkId, NodeId,
    spec::{NetworkAttachment, NetworkSpec, TaskSpec},
};

pub(crate) use self::connect::{connect, disconnect};
use self::patterns::Patterns;
use super::{
    access::{Access, redact},
    convert::{self, local_network, network::PREDEFINED},
    error::ApiError,
    find,
    node_api::{
        SwarmState,
        networks::{LocalNetwork, Networks},
    },
    paths,
    request::{Body, Filters, Params, is_true},
    shared::{Shared, manager, read, wait_while},
    time::until_ms,
    version::Minor,
};

/// How long the removal of a network waits for its tasks to end, on top of their grace period.
///
/// `docker stack rm` removes the networks right after the services, while the stopping tasks are
/// still attached. (Docker does not wait: it removes the network while the tasks still run.)
const REMOVAL_MARGIN: Duration = Duration::from_secs(30);

fn node_networks(node_api: &Shared) -> Result<Arc<dyn Networks>, ApiError> {
    let reason = "this node cannot run containers, so it has no local networks: see meshd's log";
    node_api.networks().ok_or_else(|| ApiError::unavailable(reason))
}

/// Lists the networks that this node can show without the cluster's store, each with its
/// containers. These are its local networks and, on a worker, the overlays that it is attached to.
fn node_local_view(node_api: &Shared) -> Vec<api::Network> {
    let Some(networks) = node_api.networks() else { return Vec::new() };
    let mut all = Vec::from_iter(networks.local().iter().map(local_network::local));
    if manager(node_api).is_none() {
        all.extend(networks.overlays().iter().map(local_network::overlay));
    }
    all
}

/// The network that `needle` refers to on this node. A local network hides an overlay with the same
/// name.
async fn find_on_node(node_api: &Shared, needle: &str) -> Option<NetworkId> {
    let (id, name) = node_api.networks()?.find(needle).ok()?;
    if display_id(id) == needle {
        return Some(id);
    }

    // An overlay's id comes before a name, and its name before a prefix of an id. Look for it in
    // the store, because the revision stream may not have delivered a new overlay yet.
    let overlay_id = needle.parse::<NetworkId>().ok();
    let is_prefix = name != needle;
    let has_better_match = |store: &Store| {
        overlay_id.is_some_and(|id| store.networks.contains_key(&id))
            || (is_prefix && store.networks.named(needle).is_some())
    };

    let yields = (is_prefix || overlay_id.is_some())
        && node_api.catch_up().await.is_ok()
        && read(node_api, has_better_match).unwrap_or(false);
    (!yields).then_some(id)
}

fn is_predefined(network: &api::Network) -> bool {
    PREDEFINED.contains(&network.name.as_str())
}

/// `GET /networks`.
pub(super) async fn list(
    State(node_api): State<Shared>,
    access: Access,
    params: Params,
) -> Result<Json<Vec<api::Network>>, ApiError> {
    let known = ["id", "name", "driver", "label", "scope", "type", "dangling"];
    let filters = params.filters(&known)?;
    filters.only("type", &["custom", "builtin"])?;
    filters.check_boolean("dangling", is_true)?;
    let ids = Patterns::new(&filters, "id", &access)?;
    let names = Patterns::new(&filters, "name", &access)?;
    let mut networks = node_local_view(&node_api);
    networks.retain_mut(|network| {
        // As in Docker, a list shows no containers.
        let is_used = !std::mem::take(&mut network.containers).is_empty();
        matches(&filters, network, || is_used || is_predefined(network))
    });
    if manager(&node_api).is_some() {
        read(&node_api, |store| {
            networks.extend(store.networks.values().filter_map(|network| {
                let view = convert::network::network(network);
                matches(&filters, &view, || used(store, network.id)).then_some(view)
            }));
        })?;
    }
    networks.retain(|network| ids.matches(&network.id) && names.matches(&network.name));
    Ok(Json(networks))
}

/// Whether a network is in use: a service's spec lists it, or a task or an attached container has
/// an address on it.
fn used(store: &Store, id: NetworkId) -> bool {
    let joins = |to: &[NetworkAttachment]| to.iter().any(|attachment| attachment.network == id);
    store.services.values().any(|service| joins(&service.spec.networks))
        || store.tasks.values().any(|task| !task.leases.is_empty() && joins(&task.networks))
        || store.attached_to(id).next().is_some()
}

fn matches(filters: &Filters, network: &api::Network, is_used: impl Fn() -> bool) -> bool {
    // Call `is_used` at most once: it scans all tasks, and a client can send thousands of values
    // for the filter `dangling`.
    let is_used = std::cell::LazyCell::new(is_used);
    filters.any("driver", |driver| network.driver == driver)
        && filters.any("scope", |scope| network.scope == scope)
        && filters.any("type", |kind| (kind == "builtin") == is_predefined(network))
        && filters.labels("label", &network.labels)
        && filters.any("dangling", |wanted| is_true(wanted) != *is_used)
}

fn local_status(node_api: &Shared, id: &str) -> Option<api::NetworkStatus> {
    let all = node_api.networks()?.local();
    all.iter().find(|local| display_id(local.network.id) == id).map(local_network::status)
}

/// `GET /networks/{id}`.
pub(super) async fn inspect(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    Minor(minor): Minor,
    params: Params,
) -> Result<Json<api::Network>, ApiError> {
    let missing = || ApiError::not_found(format!("network {id} not found"));
    let scope = match params.text("scope") {
        // On a manager, report the network `host` with the scope `swarm` by default, since services
        // can use it.
        "" if id == api::HOST_NETWORK && manager(&node_api).is_some() => "swarm",
        "global" => "swarm",
        scope => scope,
    };
    let found = find_on_node(&node_api, &id).await.map(display_id);
    let found = node_local_view(&node_api).into_iter().find(|it| Some(&it.id) == found.as_ref());
    let is_on_node = found.is_some();
    if let Some(mut found) = found.filter(|found| scope.is_empty() || found.scope == scope) {
        if minor >= 52 {
            found.status = local_status(&node_api, &found.id);
        }
        return Ok(Json(redact::node_network(&access, found)));
    }
    let Some(local_node) = manager(&node_api) else { return Err(missing()) };
    if !["", "swarm"].contains(&scope) {
        return Err(missing());
    }
    node_api.catch_up().await?;
    if id == api::HOST_NETWORK {
        return Ok(Json(convert::host::network()));
    }
    // The Docker CLI sends `scope=swarm` to look up a network that a service is to join. If that is
    // a predefined network that services cannot use, say so instead of "not found".
    if params.text("scope") == "swarm"
        && let Some(unsupported) = convert::network::predefined_error(&id)
    {
        return Err(unsupported);
    }
    let verbose = params.flag("verbose");
    let (mut view, encrypted, ingress, mtu, nodes) = read(&node_api, |store| {
        let network = find::network(store, &id).map_err(|error| match is_on_node {
            true => ApiError::not_found(format!(
                "network {id} not found in the cluster: it is local to this node, and services \
                 need a network that was created with --driver overlay"
            )),
            false => error,
        })?;
        let tasks = store.tasks.values();
        let on_network =
            tasks.filter(|t| t.leases.iter().any(|l| l.kind.network() == Some(network.id)));
        let attached = store.attached_to(network.id).map(|(attachment, ..)| attachment.node);
        let nodes: BTreeSet<NodeId> =
            on_network.filter_map(|task| task.node).chain(attached).collect();
        let view = convert::network::inspected(store, network, Some(local_node), verbose);
        let spec = &network.spec;
        Ok::<_, ApiError>((view, spec.encrypted, spec.ingress, spec.mtu, nodes))
    })??;
    if encrypted {
        view.encryption =
            paths::local_summary(&node_api, |node| ingress || nodes.contains(&node)).await;
    }
    if let (Some(encryption), Some(mtu)) = (&mut view.encryption, mtu) {
        encryption.mtu = mtu.get();
    }
    Ok(Json(view))
}

/// `POST /networks/create`.
pub(super) async fn create(
    State(node_api): State<Shared>,
    access: Access,
    body: Body,
) -> Result<(StatusCode, Json<api::NetworkCreated>), ApiError> {
    let request: api::NetworkCreate = body.parse()?;
    if local_network::is_requested(&request) {
        access.check_admin("create a local network: use --driver overlay")?;
        let spec = local_network::spec(request)?;
        let id = display_id(node_networks(&node_api)?.create(spec).await?);
        return Ok((StatusCode::CREATED, Json(api::NetworkCreated { id, warning: String::new() })));
    }
    node_api.catch_up().await?;
    let spec = convert::network::spec(request)?;
    // Outside a cluster and on a worker, refuse with the same status and message as Docker.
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
    if node_local_view(&node_api).iter().any(|local| local.name == spec.name) {
        return Err(ApiError::conflict(format!(
            "network with name {} already exists on this node: remove it, or choose another name",
            spec.name
        )));
    }
    let id = NetworkId::from_bits(node_api.fresh_id());
    let is_attachable = spec.attachable;
    access.propose(&node_api, Command::CreateNetwork { id, spec }).await.map_err(without_grpc)?;
    if let Some(networks) = node_api.networks().filter(|_| is_attachable) {
        networks.wait_for_overlay(id).await;
    }
    // The network has been created, so the request must succeed. If the store cannot be read, only
    // the warnings are omitted.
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

/// Removes the gRPC prefix from an "already exists" error. Docker's message has no such prefix,
/// because it comes from the engine and not from a manager's gRPC API.
fn without_grpc(err: ApiError) -> ApiError {
    if err.cause == Some(api::ErrorCause::AlreadyExists) { err.without_grpc() } else { err }
}

/// `DELETE /networks/{id}`.
pub(super) async fn remove(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
) -> Result<StatusCode, ApiError> {
    if PREDEFINED.contains(&id.as_str()) {
        return Err(ApiError::new(
            StatusCode::FORBIDDEN,
            format!("{id} is a pre-defined network and cannot be removed"),
        ));
    }
    match find_on_node(&node_api, &id).await {
        Some(id) if is_local(id) => {
            access.check_admin("remove a local network")?;
            node_networks(&node_api)?.remove(id).await?;
            return Ok(StatusCode::NO_CONTENT);
        }
        None if manager(&node_api).is_none() && !may_hide_overlays(&node_api) => {
            return Err(NetworkError::NotFound(id).into());
        }
        _ => node_api.catch_up().await?,
    }
    let id = read(&node_api, |store| find::network(store, &id).map(|network| network.id))??;
    let timeout =
        read(&node_api, |store| removal_timeout(store.tasks_left_on(id).map(|t| &t.spec)))?;
    wait_while(&node_api, timeout, |store| will_be_released(store, id)).await?;
    access.propose(&node_api, Command::RemoveNetwork { id }).await?;
    Ok(StatusCode::NO_CONTENT)
}

/// Whether overlays may exist that this node cannot see, because its membership is pending, locked,
/// failed or removed.
fn may_hide_overlays(node_api: &Shared) -> bool {
    !matches!(node_api.local().swarm, SwarmState::Inactive | SwarmState::Active(_))
}

/// How long the removal of a network waits for these tasks to end.
fn removal_timeout<'a>(tasks: impl Iterator<Item = &'a TaskSpec>) -> Duration {
    tasks.map(TaskSpec::grace_period).max().unwrap_or_default().saturating_add(REMOVAL_MARGIN)
}

/// Whether waiting will free the network: its only remaining tasks belong to removed services, and
/// run on nodes that can stop them.
fn will_be_released(store: &Store, id: NetworkId) -> bool {
    let joins = |service: &Service| service.spec.networks.iter().any(|to| to.network == id);
    let will_end = |task: &Task| {
        let node = task.node.and_then(|node| store.nodes.get(&node));
        !store.services.contains_key(&task.service)
            && node.is_none_or(|node| !node.is_down() || node.is_cut_off())
    };
    let mut remaining = store.tasks_left_on(id).peekable();
    remaining.peek().is_some() && remaining.all(will_end) && !store.services.values().any(joins)
}

/// Whether unfinished updates could not be undone without this network.
fn is_needed_for_rollback(store: &Store, id: NetworkId) -> bool {
    let mut specs = store.services.values().flat_map(Service::fallback_specs);
    specs.any(|spec| spec.networks.iter().any(|to| to.network == id))
}

/// `POST /networks/prune`: removes the unused networks. A network that comes into use meanwhile is
/// kept. Only a manager removes overlays.
pub(super) async fn prune(
    State(node_api): State<Shared>,
    params: Params,
) -> Result<Json<api::NetworksPruned>, ApiError> {
    let filters = params.filters(&["label", "label!", "until"])?;
    let until_ms = until_ms(&filters)?;
    let is_selected = |spec: &NetworkSpec, created_ms: u64| {
        until_ms.is_none_or(|until| created_ms < until)
            && filters.labels("label", &spec.labels)
            && filters.no_labels("label!", &spec.labels)
    };

    // One network that cannot be removed fails the request, but does not keep the others.
    let mut outcome: Result<(), ApiError> = Ok(());
    let mut pruned = api::NetworksPruned::default();
    if let Some(networks) = node_api.networks() {
        for LocalNetwork { network, .. } in networks.local() {
            if !is_selected(&network.spec.common, network.created_ms) {
                continue;
            }
            match networks.remove(network.id).await {
                Ok(()) => pruned.networks_deleted.push(network.spec.common.name),
                Err(NetworkError::Forbidden(_) | NetworkError::NotFound(_)) => {}
                Err(error) => outcome = outcome.and(Err(error.into())),
            }
        }
    }
    if manager(&node_api).is_none() {
        return outcome.map(|()| Json(pruned));
    }

    let unused: Vec<(NetworkId, String)> = read(&node_api, |store| {
        let networks = store.networks.values().filter(|network| {
            !network.spec.ingress
                && !used(store, network.id)
                && !is_needed_for_rollback(store, network.id)
                && is_selected(&network.spec, network.meta.created_ms)
        });
        networks.map(|network| (network.id, network.spec.name.clone())).collect()
    })?;
    for (id, name) in unused {
        match node_api.propose(Command::RemoveNetwork { id }).await {
            Ok(_) => pruned.networks_deleted.push(name),
            // Skip a network that came into use or was removed after it was listed.
            Err(err) if [403, 404].contains(&err.status.as_u16()) => {}
            // Without a leader, each further removal would only wait for its own timeout.
            Err(err) if err.status == StatusCode::SERVICE_UNAVAILABLE => return Err(err),
            Err(err) => outcome = outcome.and(Err(err)),
        }
    }

    outcome.map(|()| Json(pruned))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_removal_outlasts_the_longest_grace_period() {
        let grace = Duration::from_secs(120);
        let slow = TaskSpec { stop_grace_period: Some(grace), ..TaskSpec::default() };
        assert_eq!(removal_timeout([TaskSpec::default(), slow].iter()), grace + REMOVAL_MARGIN);
    }
}
