//! `GET /containers/json`: lists and filters containers.

use std::{io, ops::RangeInclusive};

use axum::{Json, extract::State};
use mesh_api as api;
use serde::Serialize;
use serde_json::{Value, json};

use super::{
    inspect,
    lookup::{all, pick},
};
use crate::{
    disk::bytes,
    error::ApiError,
    node_api::containers::Container,
    request::{Filters, Params, is_true, like},
    shared::Shared,
    time::now_ms,
    version::Minor,
};

/// The filter keys that Docker accepts for containers.
const FILTERS: [&str; 14] = [
    "ancestor", "before", "exited", "expose", "health", "id", "is-task", "label", "name",
    "network", "publish", "since", "status", "volume",
];

/// Docker's container states.
const STATES: [&str; 7] =
    ["created", "dead", "exited", "paused", "removing", "restarting", "running"];

/// A container in the list.
#[derive(Serialize)]
pub(crate) struct Row {
    #[serde(flatten)]
    summary: api::ContainerSummary,
    /// From API version 1.52.
    #[serde(rename = "Health", skip_serializing_if = "Option::is_none")]
    health: Option<Value>,
}

fn health(container: &Container) -> Value {
    let failures = container.health.as_ref().map_or(0, |health| health.failing_streak);
    json!({"Status": inspect::health(container), "FailingStreak": failures})
}

/// `GET /containers/json`.
pub(crate) async fn list(
    State(node_api): State<Shared>,
    Minor(minor): Minor,
    params: Params,
) -> Result<Json<Vec<Row>>, ApiError> {
    let filters = params.filters(&FILTERS)?;
    check(&filters)?;
    let limit = match params.text("limit") {
        "" => None,
        text => {
            let limit: i64 = text.parse().map_err(|_| {
                ApiError::bad_request(format!(
                    "invalid value for \"limit\": `{text}` is not a number"
                ))
            })?;
            usize::try_from(limit).ok().filter(|limit| *limit > 0)
        }
    };
    let include_stopped =
        params.flag("all") || limit.is_some() || filters.values("status").is_some();
    // `before` and `since` may name a stopped container, so they need the full list.
    let compares = filters.values("before").is_some() || filters.values("since").is_some();
    let mut found = match node_api.containers() {
        Some(containers) if !include_stopped && !compares => containers.list_live().await?,
        _ => all(&node_api).await?,
    };
    // Sort the newest container first.
    found.sort_by_key(|container| {
        (std::cmp::Reverse(container.created_ms), container.assignment.id)
    });
    let chosen = choose(&found, &filters, include_stopped)?;
    let mut summaries = Vec::new();
    for container in chosen.into_iter().take(limit.unwrap_or(usize::MAX)) {
        let mut summary = inspect::summary(container, now_ms());
        if params.flag("size") {
            let written = inspect::size(container).await?;
            summary.size_rw = Some(written);
            summary.size_root_fs = Some(inspect::root_size(container, written));
        }
        summaries.push(Row { summary, health: (minor >= 52).then(|| health(container)) });
    }
    Ok(Json(summaries))
}

/// Lists all containers for `GET /system/df`, each with the size of its whole directory on the
/// node.
pub(crate) async fn usage(node_api: &Shared) -> Result<Vec<api::ContainerSummary>, ApiError> {
    let found = all(node_api).await?;
    let summaries = tokio::task::spawn_blocking(move || {
        let with_size = |container: &Container| {
            let written = bytes(&container.dir)?;
            Ok(api::ContainerSummary {
                size_rw: Some(written),
                size_root_fs: Some(inspect::root_size(container, written)),
                ..inspect::summary(container, now_ms())
            })
        };
        found.iter().map(with_size).collect::<io::Result<_>>()
    });
    summaries.await.map_err(io::Error::other).flatten().map_err(|error| {
        ApiError::internal(format!("cannot measure the disk usage of containers: {error}"))
    })
}

/// Rejects invalid filter values.
fn check(filters: &Filters) -> Result<(), ApiError> {
    filters.check("status", |state| STATES.contains(&state))?;
    filters.check("exited", |code| code.parse::<i32>().is_ok())?;
    filters.check("health", |word| ["healthy", "none", "starting", "unhealthy"].contains(&word))?;
    filters.check("is-task", |word| ["1", "0", "true", "false"].contains(&word))?;
    filters.check("expose", |ports| parse_ports(ports).is_some())?;
    filters.check("publish", |ports| parse_ports(ports).is_some())
}

/// Parses `FIRST[-LAST][/PROTOCOL]`.
fn parse_ports(text: &str) -> Option<(RangeInclusive<u16>, &str)> {
    let (range, protocol) = text.split_once('/').unwrap_or((text, "tcp"));
    let (first, last) = range.split_once('-').unwrap_or((range, range));

    Some((first.parse().ok()?..=last.parse().ok()?, protocol))
}

/// Selects the containers that pass the filters. `all` must be sorted newest first.
fn choose<'a>(
    all: &'a [Container],
    filters: &Filters,
    include_stopped: bool,
) -> Result<Vec<&'a Container>, ApiError> {
    let ids: Vec<_> =
        all.iter().map(|c| (c.assignment.id.container_id(), c.assignment.name.clone())).collect();
    // Finds the index of the container that the filter `before` or `since` names.
    let index_of = |key: &str| {
        let Some(needle) = filters.values(key).and_then(|values| values.first()) else {
            return Ok(None);
        };
        let found = pick(&ids, needle)?;
        found.map(Some).ok_or_else(|| ApiError::not_found(format!("No such container: {needle}")))
    };
    let (before, since) = (index_of("before")?, index_of("since")?);
    let passes = |(index, container): &(usize, &Container)| {
        (include_stopped || container.is_up())
            && before.is_none_or(|before| *index > before)
            && since.is_none_or(|since| *index < since)
            && matches(container, filters)
    };
    Ok(all.iter().enumerate().filter(passes).map(|(_, container)| container).collect())
}

fn matches(container: &Container, filters: &Filters) -> bool {
    let summary = inspect::summary(container, 0);
    let task = &container.assignment;
    let is_task = container.stored.is_none();
    let code = container.end.as_ref().filter(|_| !container.is_up()).map(|end| end.code);
    let port = |wanted: &str, number: fn(&api::ContainerPort) -> Option<u16>| {
        let Some((range, protocol)) = parse_ports(wanted) else { return false };
        let in_range = |port: &api::ContainerPort| {
            port.protocol == protocol && number(port).is_some_and(|at| range.contains(&at))
        };
        summary.ports.iter().any(in_range)
    };
    filters.any("id", |wanted| summary.id.starts_with(wanted) || like(wanted, &summary.id))
        // As in Docker, a name matches with or without its leading slash.
        && filters.any("name", |wanted| {
            like(wanted, &task.name) || like(wanted, &format!("/{}", task.name))
        })
        && filters.labels("label", &summary.labels)
        && filters.any("status", |wanted| wanted == summary.state)
        && filters.any("exited", |wanted| wanted.parse().ok() == code && code.is_some())
        && filters.any("ancestor", |wanted| is_image(wanted, &summary))
        && filters.any("network", |wanted| {
            summary.network_settings.networks.iter().any(|(name, network)| {
                name == wanted || (!wanted.is_empty() && network.network_id.starts_with(wanted))
            })
        })
        && filters.any("volume", |wanted| {
            summary.mounts.iter().any(|mount| {
                let source = if mount.name.is_empty() { &mount.source } else { &mount.name };
                source == wanted || mount.destination == wanted
            })
        })
        && filters.any("expose", |wanted| port(wanted, |port| Some(port.private_port)))
        && filters.any("publish", |wanted| port(wanted, |port| port.public_port))
        && filters.any("is-task", |wanted| is_true(wanted) == is_task)
        && filters.any("health", |wanted| wanted == inspect::health(container))
}

/// Whether a container uses the image `wanted`: an id, or a name with or without tag and digest.
fn is_image(wanted: &str, summary: &api::ContainerSummary) -> bool {
    let id = summary.image_id.strip_prefix("sha256:").unwrap_or(&summary.image_id);
    let by_id = wanted.strip_prefix("sha256:").unwrap_or(wanted);
    let name = summary.image.split('@').next().unwrap_or_default();
    let tagless = match name.rsplit_once(':') {
        Some((tagless, tag)) if !tag.contains('/') => tagless,
        _ => name,
    };
    (by_id.len() >= 12 && id.starts_with(by_id))
        || [&summary.image, name, tagless].contains(&wanted)
        || wanted.strip_suffix(":latest") == Some(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_image_matches_any_of_its_names() {
        let summary = api::ContainerSummary {
            image: "reg:5000/web:2@sha256:00".into(),
            image_id: "sha256:0123456789abcdef".into(),
            ..api::ContainerSummary::default()
        };
        for name in ["reg:5000/web", "reg:5000/web:2", "0123456789ab", "sha256:0123456789abcdef"] {
            assert!(is_image(name, &summary), "{name}");
        }
        for name in ["web", "reg:5000/web:1", "0123", "reg"] {
            assert!(!is_image(name, &summary), "{name}");
        }
    }
}
