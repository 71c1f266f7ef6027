//! Moves a group from the Swarm to mesh. One side is stopped whole before the other starts, so no
//! service ever runs in both.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail, ensure};
use jiff::Timestamp;
use mesh_api::SharedImage;
use mesh_types::Cause;
use serde_json::{Value, json};
use tokio::time::Instant;

use super::{
    findings::is_usable,
    inventory::{Inventory, filtered, has_ended, id, is_ready, list, retry, text},
    nodes::Nodes,
    plan::Plan,
    spec::{self, Service, names_volume},
    step::{Action, Image, Report},
};
use crate::{
    client::{Client, NO_BODY, escape},
    output::{note, warning},
    service::release::{MONITOR, monitor},
};

pub(super) type Reports = BTreeMap<String, Report>;

/// `mesh` has the group's services, stopped or started by an earlier run.
pub(super) async fn forward(plan: &Plan<'_>, mesh: &Inventory) -> Result<()> {
    let group = plan.options.cut_over.as_deref().unwrap_or_default();
    let waiting = Vec::from_iter(plan.services().filter(|service| !plan.runs_here(service)));
    let volumes = plan.volumes();
    Nodes::with(plan, async |nodes| {
        note("Preparing the nodes");
        let reports = nodes.run(&volumes, &preparation(plan, &waiting)?).await;
        let reports = reports.context("this run has stopped nothing")?;
        let services =
            confirm(plan, mesh, &reports).await.context("this run has stopped nothing")?;
        let since =
            plan.services().filter_map(|it| it.stopped_since).min().unwrap_or_else(Timestamp::now);
        let moved = async {
            for service in &services {
                note(format!("Stopping {} in the Swarm", service.name));
                update(&plan.swarm.client, service, |spec| *spec = service.stopped(since)).await?;
            }
            wait_until_ended(plan, &plan.swarm).await?;
            nodes.run(&volumes, &Action::Copy).await?;
            for service in services.iter().filter(|service| !plan.runs_here(service)) {
                let copied = Service { awaits_copy: false, ..service.clone() };
                update(&plan.swarm.client, service, |spec| *spec = copied.stopped(since)).await?;

                note(format!("Starting {}", service.name));
                start(plan, mesh, service, &reports).await?;
            }
            wait_until_running(plan, mesh).await
        };
        let started = moved
            .await
            .with_context(|| format!("{group} may be down: run this again, or --undo {group}"))?;

        let downtime = started.duration_since(since).as_secs_f64();
        if forget_stop(plan, &mesh.client).await? {
            note(format!("{group} runs here. It was down for {downtime:.1} s."));
        } else {
            note(format!("{group} runs here."));
        }
        Ok(())
    })
    .await
}

/// The last checks before the stop, which may be minutes after the plan. Returns the services, each
/// with the nodes that have its data.
async fn confirm(plan: &Plan<'_>, mesh: &Inventory, reports: &Reports) -> Result<Vec<Service>> {
    let (swarm, mut all) = (Inventory::read(&plan.swarm.client).await?, Vec::new());
    for planned in plan.services() {
        let name = &planned.name;
        let mut now = Service::new(swarm.services.get(name).unwrap_or(&Value::Null), &swarm)?;
        let has_stayed = now.nodes == planned.nodes && now.slots == planned.slots;
        let is_same = now.spec == planned.spec && (has_stayed || !now.has_data());
        ensure!(is_same, "{name} has changed in the Swarm meanwhile: run this again");
        if now.nodes.is_empty() && now.needs_pin() {
            let is_own = |volume| planned.volumes().any(|source| names_volume(&source, volume));
            for (node, report) in reports {
                let has_data =
                    report.volumes.iter().any(|(it, (_, bytes))| *bytes > 0 && is_own(it));
                now.nodes.extend(has_data.then(|| node.clone()));
            }
            let remedy =
                "choose one with `docker service update --constraint-add node.hostname==…`";
            ensure!(now.nodes.len() < 2, "{name} has no task, and data on several nodes: {remedy}");
        }
        share(mesh, &now, reports).await?;

        now.awaits_copy = !plan.runs_here(&now);
        if now.awaits_copy && now.has_data() && now.replicas().is_some() {
            record_homes(plan, mesh, &now).await?;
        }
        all.push(now);
    }
    Ok(all)
}

/// Tells mesh where each slot of a stopped service has its data.
async fn record_homes(plan: &Plan<'_>, mesh: &Inventory, service: &Service) -> Result<()> {
    // The record is about the mounts, which may have changed since the service was created here.
    let mut stopped = service.translated(&plan.swarm, mesh);
    keep_with_data(&mut stopped, service, mesh);
    spec::stop(&mut stopped);
    update(&mesh.client, service, |spec| spec.clone_from(&stopped)).await?;

    // A machine that has joined twice has two nodes of one name.
    let node_id = |node: &String| mesh.nodes.get(node).map_or("", id);
    let slots = BTreeMap::from_iter(service.slots.iter().map(|(slot, node)| (slot, node_id(node))));
    let name = &service.name;
    let route = format!("/mesh/service/{}/homes", mesh.services.get(name).map_or("", id));

    let recorded = mesh.client.post_unit(&route, Some(&json!({"Slots": slots}))).await;
    recorded.with_context(|| format!("cannot record where {name} has its data"))
}

fn keep_with_data(spec: &mut Value, service: &Service, mesh: &Inventory) {
    if service.needs_pin() {
        spec::pin(spec, &service.nodes, &mesh.nodes);
    }
    // A constraint that the service has already may be that of an undo, which no file has either.
    if service.has_data() && service.replicas().is_some() {
        spec["Labels"][mesh_api::PINNED_LABEL] = "true".into();
    }
}

/// A rollback must not lead to the stopped spec, so the present one takes its place. Returns
/// whether that was still due.
pub(super) async fn forget_stop(plan: &Plan<'_>, side: &Client) -> Result<bool> {
    let mut was_due = false;
    for service in plan.services() {
        if spec::is_labelled(&side.get::<Value>(&path(service)).await?["PreviousSpec"]) {
            update(side, service, |_| ()).await?;
            was_due = true;
        }
    }
    Ok(was_due)
}

pub(super) fn seconds_since(then: Timestamp) -> f64 {
    Timestamp::now().duration_since(then).as_secs_f64()
}

fn preparation(plan: &Plan<'_>, waiting: &[&Service]) -> Result<Action> {
    let mut images = BTreeMap::new();
    for service in waiting {
        let image = images.entry(service.image()).or_insert(Image {
            reference: service.image().to_owned(),
            pulls: plan.pulled.contains(service.image()),
            name: service.shared_name(),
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

/// Shares the copy of a service's image, if there is one, and returns its pinned name. Under one
/// name each node may have another image, so a node on which the service ran comes first.
async fn share(mesh: &Inventory, service: &Service, reports: &Reports) -> Result<Option<String>> {
    let all = reports.iter().filter_map(|(node, it)| Some((node, it.images.get(service.image())?)));
    let Some((node, image)) = all.min_by_key(|(node, _)| !service.nodes.contains(*node)) else {
        return Ok(None);
    };

    // Sharing the service's own tag would hide the registry's later releases. A pinned name finds
    // a shared image by repository and id, so the service still shows its tag.
    let own_name = service.shared_name();
    let (repository, tag) = crate::image::split(&own_name);
    let name = escape(&SharedImage::imported_name(repository, tag));

    let node = mesh.nodes.get(node).map_or("", id);
    let path = format!("/mesh/images/share?name={name}&node={node}&image={}", escape(image));
    let SharedImage { id, .. } = mesh.client.post(&path, NO_BODY).await?;
    Ok(Some(format!("{repository}:{tag}@{id}")))
}

async fn start(
    plan: &Plan<'_>,
    mesh: &Inventory,
    service: &Service,
    reports: &Reports,
) -> Result<()> {
    let mut started = service.translated(&plan.swarm, mesh);
    // The name may stand for another service's image by now, so it is shared again.
    if let Some(image) = share(mesh, service, reports).await? {
        started["TaskTemplate"]["ContainerSpec"]["Image"] = image.into();
    }
    keep_with_data(&mut started, service, mesh);
    update(&plan.client_for(service.image())?, service, |spec| spec.clone_from(&started)).await
}

fn path(service: &Service) -> String {
    format!("/services/{}", escape(&service.name))
}

pub(super) async fn update(
    client: &Client,
    service: &Service,
    edit: impl Fn(&mut Value),
) -> Result<()> {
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
pub(super) async fn tasks(side: &Inventory, service: &Value) -> Result<Vec<Value>> {
    let mut all = filtered(&side.client, "/tasks", format!("service={}", id(service))).await?;
    let up = BTreeSet::from_iter(side.nodes.values().filter(|node| is_ready(node)).map(id));
    all.retain(|task| text(&task["NodeID"]).is_empty() || up.contains(text(&task["NodeID"])));
    Ok(all)
}

pub(super) async fn wait_until_ended(plan: &Plan<'_>, side: &Inventory) -> Result<()> {
    retry(plan.options.timeout, async || {
        for (name, service) in
            plan.services().filter_map(|it| side.services.get_key_value(&it.name))
        {
            for task in tasks(side, service).await? {
                let state = text(&task["Status"]["State"]);
                let never_starts =
                    task["DesiredState"] != "running" && ["new", "pending"].contains(&state);
                ensure!(never_starts || has_ended(&task), "a task of {name} is still {state}");
            }
        }
        Ok(())
    })
    .await
}

/// Waits until the group's tasks serve and have lasted, since one that cannot use its data also
/// runs for a moment. Returns the time since which they serve.
pub(super) async fn wait_until_running(plan: &Plan<'_>, side: &Inventory) -> Result<Timestamp> {
    let timeout = plan.options.timeout.saturating_add(MONITOR.as_secs().try_into()?);
    let mut first_seen = BTreeMap::new();
    let mut serving_since = None;

    retry(timeout, async || {
        // An early return forgets this time.
        let since = serving_since.take().unwrap_or_else(Timestamp::now);
        let mut unproven = None;

        for service in plan.services().filter(|service| service.running > 0) {
            let (serving, wanted) = serving_tasks(side, service).await?;
            let period = monitor(&service.spec).min(MONITOR);

            let ages = serving.iter().map(|task| {
                first_seen.entry(id(task).to_owned()).or_insert_with(Instant::now).elapsed()
            });
            if ages.filter(|age| *age >= period).count() < wanted {
                unproven = Some(&service.name);
            }
        }

        serving_since = Some(since);
        match unproven {
            Some(name) => bail!("a task of {name} has only just started: see `service ps`"),
            None => Ok(since),
        }
    })
    .await
}

/// Returns the tasks of a service that serve, and how many must. Fails if they are too few.
async fn serving_tasks(side: &Inventory, service: &Service) -> Result<(Vec<Value>, usize)> {
    let name = &service.name;
    let now: Value = side.client.get(&path(service)).await?;
    let mut all = tasks(side, &now).await?;

    let failed = all.iter().filter(|task| !text(&task["Status"]["Err"]).is_empty());
    let last = failed.max_by_key(|task| text(&task["CreatedAt"]));
    let why = last.map_or("see `service ps`", |task| text(&task["Status"]["Err"])).to_owned();
    ensure!(!spec::is_stopped(&now["Spec"]), "{name} was rolled back: {why}");

    let placed = all.iter().filter(|task| task["DesiredState"] == "running").count().max(1);
    let replicas = now["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64();
    let wanted = replicas.map_or(Ok(placed), usize::try_from)?.min(service.running);
    ensure!(wanted > 0, "{name} was scaled to 0: scale it up again");

    // A node may have crashed since the inventory, and its tasks keep their state.
    let nodes: Vec<Value> = side.client.get("/nodes").await?;
    let up = BTreeSet::from_iter(nodes.iter().filter(|node| is_ready(node)).map(id));
    let restarts = text(&now["Spec"]["TaskTemplate"]["RestartPolicy"]["Condition"]);
    all.retain(|task| match text(&task["Status"]["State"]) {
        "running" => {
            up.contains(text(&task["NodeID"])) && task["Status"]["Cause"] != Cause::Unhealthy.name()
        }
        "complete" => matches!(restarts, "none" | "on-failure"),
        _ => false,
    });

    ensure!(all.len() >= wanted, "{} of {wanted} tasks of {name} run: {why}", all.len());
    Ok((all, wanted))
}
