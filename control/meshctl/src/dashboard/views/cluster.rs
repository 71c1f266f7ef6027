//! The dashboard's view of the cluster: its services, its nodes, and the same warnings that
//! `meshctl status` prints.

use anyhow::Result;
use mesh_api as api;
use mesh_types::canary::CANARY_LABEL;
use serde::Serialize;

use super::release;
use crate::{
    client::Client,
    output::natural_key,
    service::{image_name, mode_name, ports},
    stack::NAMESPACE,
    status,
};

#[derive(Serialize)]
pub(super) struct Cluster {
    /// The name of the node that meshctl is connected to.
    node: String,
    /// Empty if the daemon is a worker or the cluster has no quorum. The warnings then say why.
    nodes: Vec<Node>,
    services: Vec<Service>,
    warnings: Vec<Warning>,
}

#[derive(Serialize)]
struct Node {
    id: String,
    name: String,
    role: String,
    state: String,
    availability: String,
    address: String,
    version: String,
    cpus: f64,
    memory: u64,
}

#[derive(Serialize)]
struct Service {
    id: String,
    name: String,
    stack: String,
    image: String,
    mode: &'static str,
    ports: String,
    /// Without a canary's tasks, as in `meshctl status`.
    running: u64,
    desired: u64,
    job: Option<Job>,
    update: Option<Update>,
    /// The share of the canary that runs, in percent.
    canary: Option<u8>,
}

#[derive(Serialize)]
struct Job {
    completed: u64,
    failed: u64,
    total: u64,
}

#[derive(Serialize)]
struct Update {
    state: String,
    message: String,
}

#[derive(Serialize)]
struct Warning {
    text: String,
    /// The id of the affected service. Empty if the warning is not about a service.
    service: String,
}

pub(super) async fn read(client: &Client) -> Result<Cluster> {
    let (overview, texts) = status::overview(client).await?;
    let warning = |text: String| {
        let source = overview.warnings.iter().find(|warning| warning.text == text);
        Warning { service: source.map(|it| it.service_id.clone()).unwrap_or_default(), text }
    };
    let mut services = Vec::new();
    for it in overview.services {
        let may_have_canary = it.spec["Labels"][CANARY_LABEL].is_string()
            && it.update_status.as_ref().is_some_and(|update| update.state == "updating");
        let canary = if may_have_canary { release::status(client, &it.id).await } else { None };
        services.push(service(it, canary));
    }
    let mut cluster = Cluster {
        warnings: texts.into_iter().map(warning).collect(),
        node: overview.info.name,
        nodes: overview.nodes.into_iter().map(node).collect(),
        services,
    };
    cluster.nodes.sort_by_cached_key(|node| natural_key(&node.name));
    cluster.services.sort_by_cached_key(|service| natural_key(&service.name));
    Ok(cluster)
}

fn node(node: api::Node) -> Node {
    let is_leader = node.manager_status.is_some_and(|status| status.leader);
    Node {
        id: node.id,
        name: node.description.hostname,
        role: if is_leader { "leader".to_owned() } else { node.spec.role },
        state: node.status.state,
        availability: node.spec.availability,
        address: node.status.addr,
        version: node.description.engine.engine_version,
        cpus: node.description.resources.nano_cpus as f64 / 1e9,
        memory: node.description.resources.memory_bytes,
    }
}

fn service(service: api::Service, canary: Option<api::CanaryStatus>) -> Service {
    let text = |value: &serde_json::Value| value.as_str().unwrap_or_default().to_owned();
    let status = service.service_status.unwrap_or_default();
    let canary_tasks = canary.as_ref().map_or(0, |release| release.canary.running);

    Service {
        name: text(&service.spec["Name"]),
        stack: text(&service.spec["Labels"][NAMESPACE]),
        image: image_name(&text(&service.spec["TaskTemplate"]["ContainerSpec"]["Image"])),
        mode: mode_name(&service),
        ports: ports(&service.endpoint.ports),
        running: status.running_tasks.saturating_sub(canary_tasks),
        desired: status.desired_tasks,
        job: service.job_status.map(|run| Job {
            completed: run.completed_tasks,
            failed: run.failed_tasks,
            total: run.total_tasks,
        }),
        update: service.update_status.map(|it| Update { state: it.state, message: it.message }),
        id: service.id,
        canary: canary.map(|release| release.percent),
    }
}
