//! `network connect` and `disconnect`, and the settings of a container on one network.

use std::str::FromStr;

use axum::{
    extract::{Path, State},
    http::StatusCode,
};
use mesh_api::{self as api, AttachmentKey};
use mesh_control::{model::Task, store::Store};
use mesh_local::networks::{Join, NetworkError};
use mesh_types::{Mac, TaskId, standalone::Link, template::quoted};

use super::node_networks;
use crate::{ApiError, Shared, containers, find, read, request::Body};

/// The driver option that names the interface.
const IFNAME_OPTION: &str = "com.docker.network.endpoint.ifname";

/// Reads a container's settings on a network.
pub(crate) fn join(network: &str, config: &api::EndpointConfig) -> Result<Join, ApiError> {
    let ipam = config.ipam_config.clone().unwrap_or_default();
    if ipam.link_local_ips.is_some_and(|addresses| !addresses.is_empty()) {
        return Err(ApiError::not_implemented("--link-local-ip (LinkLocalIPs)"));
    }
    let mut options = config.driver_opts.clone().unwrap_or_default();
    let ifname = options.remove(IFNAME_OPTION);
    if let Some(key) = options.keys().next() {
        return Err(ApiError::not_implemented(format!("--driver-opt {key} (DriverOpts)")));
    }
    if let Some(name) = ifname.as_ref().filter(|name| !AttachmentKey::is_interface(name)) {
        return Err(ApiError::bad_request(format!(
            "invalid interface name `{name}`: use 1 to 15 letters and digits"
        )));
    }
    let mac = parse_optional("MAC address", &config.mac_address)?.map(Mac::for_interface);
    Ok(Join {
        aliases: config.aliases.clone().unwrap_or_default(),
        links: config.links.iter().flatten().map(|text| link(text)).collect::<Result<_, _>>()?,
        address: parse_optional("IPv4 address", &ipam.ipv4_address)?,
        address6: parse_optional("IPv6 address", &ipam.ipv6_address)?,
        mac: mac.transpose().map_err(ApiError::bad_request)?,
        ifname,
        priority: config.gw_priority,
        ..Join::to(network)
    })
}

/// Parses a `--link` value: `CONTAINER[:ALIAS]`, or the form `/CONTAINER:/OWNER/ALIAS` that `docker
/// inspect` shows.
fn link(text: &str) -> Result<Link, ApiError> {
    let (container, alias) = text.split_once(':').unwrap_or((text, text));
    let [container, alias] = [container, alias].map(|it| it.rsplit('/').next().unwrap_or(it));
    if container.is_empty() || alias.is_empty() || alias.contains(':') {
        let reason = format!("invalid --link {}: use CONTAINER or CONTAINER:ALIAS", quoted(text));
        return Err(ApiError::bad_request(reason));
    }
    Ok(Link { container: container.to_owned(), alias: alias.to_owned() })
}

fn parse_optional<T: FromStr>(field: &str, text: &str) -> Result<Option<T>, ApiError> {
    let invalid = |_| ApiError::bad_request(format!("invalid {field}: {text}"));
    (!text.is_empty()).then(|| text.parse().map_err(invalid)).transpose()
}

/// `POST /networks/{id}/connect`.
pub(crate) async fn connect(
    State(node_api): State<Shared>,
    Path(network): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let request: api::NetworkConnect = body.parse()?;
    let join = join(&network, &request.endpoint_config.unwrap_or_default())?;
    let networks = node_networks(&node_api)?;
    let (id, network) = networks.find(&network)?;
    let task = standalone(&node_api, &request.container, &network, "add").await?;
    complete(networks.connect(task, Join { id: Some(id), network, ..join })).await
}

/// `POST /networks/{id}/disconnect`. `Force` is ignored: no endpoint outlives its container, so
/// there are no stale endpoints to remove.
pub(crate) async fn disconnect(
    State(node_api): State<Shared>,
    Path(network): Path<String>,
    body: Body,
) -> Result<StatusCode, ApiError> {
    let request: api::NetworkConnect = body.parse()?;
    let networks = node_networks(&node_api)?;
    let join = match networks.find(&network) {
        Ok((id, name)) => Join { id: Some(id), ..Join::to(name) },
        // A stopped container may still refer to a network that was removed, so allow disconnecting
        // it by name.
        Err(NetworkError::NotFound(_)) => Join::to(network),
        Err(error) => return Err(error.into()),
    };
    let task = standalone(&node_api, &request.container, &join.network, "rm").await?;
    complete(networks.disconnect(task, join)).await
}

/// Runs a connect or disconnect in its own tokio task, so that it completes even if the client
/// hangs up.
async fn complete(
    change: impl Future<Output = Result<(), ApiError>> + Send + 'static,
) -> Result<StatusCode, ApiError> {
    tokio::spawn(change).await.map_err(|error| ApiError::internal(error.to_string()))??;
    Ok(StatusCode::OK)
}

/// Finds the standalone container to connect or disconnect. A service's task is refused, because
/// only a service update can change its networks.
async fn standalone(
    node_api: &Shared,
    container: &str,
    network: &str,
    flag: &str,
) -> Result<TaskId, ApiError> {
    let service = match containers::find(node_api, container).await {
        Ok((_, found)) => match &found.assignment.standalone {
            Some(own) if own.network_of.is_none() => return Ok(found.assignment.id),
            Some(_) => {
                return Err(ApiError::bad_request(format!(
                    "{container} shares the network namespace of another container: change the \
                     networks of that container"
                )));
            }
            None => found.assignment.service_name.clone(),
        },
        Err(error) => read(node_api, |it| service_of(it, container)).ok().flatten().ok_or(error)?,
    };
    Err(ApiError::new(
        StatusCode::FORBIDDEN,
        format!(
            "{container} is a task of service {service} and has the service's networks: use \
             `service update --network-{flag} {network} {service}`"
        ),
    ))
}

/// Looks up `needle` among the tasks of the whole cluster, and returns the name of that task's
/// service.
fn service_of(store: &Store, needle: &str) -> Option<String> {
    let has_id = |task: &&Task| !needle.is_empty() && task.id.container_id().starts_with(needle);
    let task = find::task(store, needle).ok().or_else(|| store.tasks.values().find(has_id))?;
    Some(task.service_name.clone())
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn joined(config: Value) -> Result<Join, ApiError> {
        join("app", &serde_json::from_value(config).unwrap())
    }

    #[test]
    fn settings_are_honoured_or_refused_by_name() {
        let zero = json!({"IPAMConfig": null, "Links": null, "Aliases": null, "MacAddress": ""});
        assert_eq!(joined(zero), Ok(Join::to("app")));
        let fixed = joined(json!({"IPAMConfig": {"IPv4Address": "10.0.0.5"}}));
        assert_eq!(fixed.unwrap().address, "10.0.0.5".parse().ok());
        for (config, status, expected) in [
            (json!({"Links": ["a:b:c"]}), 400, "invalid --link"),
            (json!({"DriverOpts": {"x": ""}}), 501, "--driver-opt x"),
            (json!({"DriverOpts": {IFNAME_OPTION: "a/b"}}), 400, "interface name"),
            (json!({"IPAMConfig": {"IPv4Address": "fd00::1"}}), 400, "invalid IPv4 address"),
            (json!({"MacAddress": "01:00:00:00:00:01"}), 400, "first byte"),
        ] {
            let refusal = joined(config).unwrap_err();
            assert!(refusal.status == status && refusal.message.contains(expected), "{refusal:?}");
        }
    }
}
