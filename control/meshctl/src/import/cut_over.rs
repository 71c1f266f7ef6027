//! Moves a group from the Swarm to mesh, and back. One side is stopped whole before the other
//! starts, so no service ever runs in both.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use jiff::Timestamp;
use mesh_api::SharedImage;
use serde_json::Value;

use super::{
    findings::is_usable,
    inventory::{Inventory, filtered, id, is_ready, list, retry, text},
    nodes::Nodes,
    plan::Plan,
    spec::{self, Service, names_volume},
    step::{Action, Image, Report},
};
use crate::{
    client::{Client, NO_BODY, escape},
    output::{note, warning},
};

const ENDED: [&str; 6] = ["complete", "shutdown", "failed", "rejected", "remove", "orphaned"];

type Reports = BTreeMap<String, Report>;

/// `mesh` has the group's services, stopped or started by an earlier run.
pub(super) async fn forward(plan: &Plan<'_>, mesh: &Inventory) -> Result<()> {
    let group = plan.options.cut_over.as_deref().unwrap_or_default();
    let waiting = Vec::from_iter(plan.services().filter(|service| !plan.runs_here(service)));
    let volumes = Vec::from_iter(waiting.iter().flat_map(|service| service.volumes()));
    Nodes::with(plan, async |nodes| {
        note("Preparing the nodes");
        let reports = nodes.run(&volumes, &preparation(plan, &waiting)?).await;
        let reports = reports.context("this run has stopped nothing")?;
        for service in waiting.iter().filter(|service| service.replicas() != Some(0)) {
            let (name, image) = (&service.name, service.image());
            let is_there = plan.pulled.contains(image) || holder(&reports, service).is_some();
            ensure!(is_there, "no registry or node gives {image} for {name}: pull it with docker");
        }
        let since =
            plan.services().filter_map(|it| it.stopped_since).min().unwrap_or_else(Timestamp::now);
        let moved = async {
            for service in plan.services() {
                note(format!("Stopping {} in the Swarm", service.name));
                update(&plan.swarm.client, service, |spec| *spec = service.stopped(since)).await?;
            }
            wait_until_ended(plan, &plan.swarm).await?;
            nodes.run(&volumes, &Action::Copy).await?;
            for service in &waiting {
                note(format!("Starting {}", service.name));
                start(plan, mesh, service, &reports).await?;
            }
            wait_until_running(plan, mesh).await
        };
        moved
            .await
            .with_context(|| format!("{group} may be down: run this again, or --undo {group}"))?;
        // A rollback must not lead to the stopped spec, so the present one takes its place.
        let (down, mut is_news) = (seconds_since(since), false);
        for service in plan.services() {
            if spec::is_stopped(&mesh.client.get::<Value>(&path(service)).await?["PreviousSpec"]) {
                update(&mesh.client, service, |_| ()).await?;
                is_news = true;
            }
        }
        let down = if is_news { format!(" It was down for {down:.1} s.") } else { String::new() };
        note(format!("{group} runs here.{down}"));
        Ok(())
    })
    .await
}

pub(super) async fn undo(plan: &Plan<'_>) -> Result<()> {
    let Plan { options, swarm, mesh, .. } = plan;
    let group = options.undo.as_deref().unwrap_or_default();
    let stopped = Vec::from_iter(plan.services().filter(|it| it.stopped_since.is_some()));
    let volumes = Vec::from_iter(stopped.iter().flat_map(|service| service.volumes()));
    for service in plan.services() {
        let (name, here) = (&service.name, mesh.services.get(&service.name));
        let is_in_both = plan.runs_here(service) && service.stopped_since.is_none();
        ensure!(!is_in_both, "{name} runs both there and here: remove one of the two");
        let now = here
            .filter(|_| plan.runs_here(service))
            .map(|it| mesh.nodes_of(it))
            .unwrap_or_default();
        for node in service.nodes.iter().filter(|_| service.has_data() && !options.discard) {
            let remedy = "make that node ready in both and active here, or use --discard";
            ensure!(is_usable(node, swarm, mesh), "{name} has data on {node}: {remedy}");
        }
        let has_left = service.has_data()
            && service.replicas().is_some()
            && !service.nodes.is_empty()
            && !now.is_subset(&service.nodes);
        ensure!(
            !has_left || options.discard,
            "{name} has moved to another node since: move it back, or use --discard"
        );
    }
    let action = match options {
        it if it.copy_back => Action::CopyBack,
        it if it.discard => Action::Discard,
        _ => Action::Compare,
    };
    Nodes::with(plan, async |nodes| {
        // Without volumes, this still proves that each node reaches its Docker.
        let compared = if matches!(action, Action::Compare) { &volumes[..] } else { &[] };
        nodes.run(compared, &Action::Compare).await.context("this run has stopped nothing")?;
        let since = Timestamp::now();
        let moved = async {
            for service in stopped.iter().filter(|service| plan.runs_here(service)) {
                note(format!("Stopping {}", service.name));
                update(&mesh.client, service, spec::stop).await?;
            }
            wait_until_ended(plan, mesh).await?;
            nodes.run(&volumes, &action).await?;
            for service in &stopped {
                note(format!("Starting {} in the Swarm", service.name));
                let mut started = service.spec.clone();
                if service.needs_pin() {
                    spec::pin(&mut started, &service.nodes, &swarm.nodes);
                }
                update(&swarm.client, service, |spec| spec.clone_from(&started)).await?;
            }
            wait_until_running(plan, swarm).await
        };
        moved.await.with_context(|| {
            format!("{group} may be down: run this again, or --cut-over {group}")
        })?;
        note(format!("{group} runs in the Swarm. Going back took {:.1} s.", seconds_since(since)));
        Ok(())
    })
    .await
}

fn seconds_since(then: Timestamp) -> f64 {
    Timestamp::now().duration_since(then).as_secs_f64()
}

fn preparation(plan: &Plan<'_>, waiting: &[&Service]) -> Result<Action> {
    let mut images = BTreeMap::new();
    for service in waiting {
        let image = images.entry(service.image()).or_insert(Image {
            reference: service.image().to_owned(),
            copy_as: (!plan.pulled.contains(service.image())).then(|| service.shared_name()),
            login: plan.login(service.image())?,
            nodes: BTreeSet::new(),
        });
        let usable = service.nodes.iter().filter(|it| is_usable(it, &plan.swarm, &plan.mesh));
        image.nodes.extend(usable.cloned());
    }
    Ok(Action::Prepare {
        services: plan.services().map(|service| service.id.clone()).collect(),
        images: images.into_values().collect(),
        leaves_anonymous: plan.options.leave_anonymous_volumes,
    })
}

/// The node whose copy of a service's image is shared, and the copy's id. Under one name each node
/// may have another image, so a node on which the service ran comes first.
fn holder<'a>(reports: &'a Reports, service: &Service) -> Option<(&'a String, &'a String)> {
    let all = reports.iter().filter_map(|(node, it)| Some((node, it.images.get(service.image())?)));
    all.min_by_key(|(node, _)| !service.nodes.contains(*node))
}

async fn start(
    plan: &Plan<'_>,
    mesh: &Inventory,
    service: &Service,
    reports: &Reports,
) -> Result<()> {
    let mut started = service.translated(&plan.swarm, mesh);
    if let Some((node, image)) = holder(reports, service) {
        let (name, node) = (escape(&service.shared_name()), mesh.nodes.get(node).map_or("", id));
        let path = format!("/mesh/images/share?name={name}&node={node}&image={}", escape(image));
        let SharedImage { name, id, .. } = mesh.client.post(&path, NO_BODY).await?;
        started["TaskTemplate"]["ContainerSpec"]["Image"] = format!("{name}@{id}").into();
    }
    if service.needs_pin() {
        let is_own =
            |volume: &String| service.volumes().any(|source| names_volume(&source, volume));
        let holders = reports.iter().filter(|(_, report)| report.volumes.iter().any(is_own));
        let holders = holders.map(|(node, _)| node.clone()).collect();
        let nodes = if service.nodes.is_empty() { &holders } else { &service.nodes };
        spec::pin(&mut started, nodes, &mesh.nodes);
    }
    update(&plan.client_for(service.image())?, service, |spec| spec.clone_from(&started)).await
}

fn path(service: &Service) -> String {
    format!("/services/{}", escape(&service.name))
}

async fn update(client: &Client, service: &Service, edit: impl Fn(&mut Value)) -> Result<()> {
    let edit = |spec: &mut Value| {
        edit(spec);
        Ok(())
    };
    let updated = client.modify("/services", &path(service), "", edit).await;
    let (_, answer) = updated.with_context(|| format!("cannot update service {}", service.name))?;
    list(&answer["Warnings"]).iter().map(text).for_each(warning);
    Ok(())
}

/// A service's tasks, without those of nodes that are down, whose states never change.
async fn tasks(side: &Inventory, service: &Value) -> Result<Vec<Value>> {
    let mut all = filtered(&side.client, "/tasks", format!("service={}", id(service))).await?;
    let up = BTreeSet::from_iter(side.nodes.values().filter(|node| is_ready(node)).map(id));
    all.retain(|task| text(&task["NodeID"]).is_empty() || up.contains(text(&task["NodeID"])));
    Ok(all)
}

async fn wait_until_ended(plan: &Plan<'_>, side: &Inventory) -> Result<()> {
    retry(plan.options.timeout, async || {
        for (name, service) in
            plan.services().filter_map(|it| side.services.get_key_value(&it.name))
        {
            for task in tasks(side, service).await? {
                let state = text(&task["Status"]["State"]);
                let never_starts =
                    task["DesiredState"] != "running" && ["new", "pending"].contains(&state);
                ensure!(
                    never_starts || ENDED.contains(&state),
                    "a task of {name} is still {state}"
                );
            }
        }
        Ok(())
    })
    .await
}

async fn wait_until_running(plan: &Plan<'_>, side: &Inventory) -> Result<()> {
    retry(plan.options.timeout, async || {
        for service in plan.services().filter(|service| !service.nodes.is_empty()) {
            let (name, now) = (&service.name, side.client.get::<Value>(&path(service)).await?);
            let all = tasks(side, &now).await?;
            let failed = all.iter().filter(|task| !text(&task["Status"]["Err"]).is_empty());
            let last = failed.max_by_key(|task| text(&task["CreatedAt"]));
            let why = last.map_or("see `service ps`", |task| text(&task["Status"]["Err"]));
            ensure!(!spec::is_stopped(&now["Spec"]), "{name} was rolled back: {why}");
            let ends = matches!(
                text(&now["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"]),
                "none" | "on-failure"
            );
            let states = all.iter().map(|task| text(&task["Status"]["State"]));
            let running = states.filter(|it| *it == "running" || ends && *it == "complete").count();
            let placed = all.iter().filter(|task| task["DesiredState"] == "running").count().max(1);
            let wanted =
                now["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(placed as u64);
            ensure!(running as u64 >= wanted, "{running} of {wanted} tasks of {name} run: {why}");
        }
        Ok(())
    })
    .await
}
