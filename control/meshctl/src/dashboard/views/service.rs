//! One service's tasks, addresses and labels.

use std::{cmp::Reverse, collections::BTreeSet};

use anyhow::Result;
use mesh_api as api;
use mesh_types::ServiceId;
use serde::Serialize;

use crate::{
    client::{Client, filter_query},
    service::{image_name, spec_of},
};

const TASKS_MAX: usize = 200;

#[derive(Serialize)]
pub(super) struct Details {
    labels: api::Map,
    vips: Vec<String>,
    /// The tasks that should run, ordered by slot, followed by the replaced and stopped tasks.
    tasks: Vec<Task>,
    omitted: usize,
    /// How many running tasks have the service's current spec.
    updated: usize,
}

#[derive(Serialize)]
struct Task {
    id: String,
    slot: Option<u64>,
    /// The id of the task's node. Empty if the task has no node yet.
    node: String,
    image: String,
    state: String,
    since: String,
    error: String,
    /// Whether the task has been replaced or told to stop.
    retired: bool,
    /// Whether the task has an earlier spec than the service.
    outdated: bool,
}

pub(super) async fn read(client: &Client, id: ServiceId) -> Result<Details> {
    let service: api::Service = client.get(&format!("/services/{id}")).await?;
    let filters = [format!("service={id}"), "_up-to-date=false".to_owned()];
    let all = list(client, &filters[..1]).await?;
    let outdated: BTreeSet<_> = list(client, &filters).await?.into_iter().map(|it| it.id).collect();
    let task = |task: api::Task| Task {
        retired: matches!(&task.desired_state[..], "shutdown" | "remove"),
        outdated: outdated.contains(&task.id),
        id: task.id,
        slot: task.slot,
        node: task.node_id,
        image: task.spec.container_spec.map(|it| image_name(&it.image)).unwrap_or_default(),
        state: task.status.state,
        since: task.status.timestamp,
        error: task.status.err,
    };
    let mut tasks: Vec<Task> = all.into_iter().map(task).collect();
    tasks.sort_by_cached_key(|task| (task.retired, task.slot, Reverse(task.since.clone())));
    let is_updated = |task: &&Task| task.state == "running" && !task.outdated && !task.retired;
    let updated = tasks.iter().filter(is_updated).count();
    let omitted = tasks.len().saturating_sub(TASKS_MAX);
    tasks.truncate(TASKS_MAX);
    Ok(Details {
        labels: spec_of(&service)?.labels,
        vips: service.endpoint.virtual_ips.into_iter().map(|vip| vip.addr).collect(),
        tasks,
        omitted,
        updated,
    })
}

pub(super) async fn list(client: &Client, filters: &[String]) -> Result<Vec<api::Task>> {
    let query = filter_query(filters)?;
    client.get(&format!("/tasks?{query}")).await
}
