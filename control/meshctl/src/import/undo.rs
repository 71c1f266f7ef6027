//! Moves a group back to the Swarm. All that can be checked is checked while the group still runs.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, bail, ensure};
use jiff::Timestamp;
use serde_json::Value;

use super::{
    cut_over::{
        Reports, forget_stop, seconds_since, tasks, update, wait_until_ended, wait_until_running,
    },
    findings::{STRAYED, is_usable},
    inventory::{Inventory, id, is_active, is_ready, list, retry, text},
    nodes::Nodes,
    plan::Plan,
    spec::{self, Service},
    step::Action,
};
use crate::output::note;

pub(super) async fn run(plan: &Plan<'_>) -> Result<()> {
    let Plan { options, swarm, mesh, .. } = plan;
    let group = options.undo.as_deref().unwrap_or_default();
    let may_be_down = || format!("{group} may be down: run this again, or --cut-over {group}");

    // That a service runs in the Swarm again does not show that its data went back, so all count.
    let mut volumes = plan.volumes_of(plan.services());
    for here in plan.services().filter_map(|service| mesh.services.get(&service.name)) {
        let name = text(&here["Spec"]["Name"]).to_owned();
        let here = Service { name, spec: here["Spec"].clone(), ..Service::default() };
        volumes.extend(here.volumes());
    }
    let compared = if options.discard { &[] } else { &volumes[..] };

    Nodes::with(plan, async |nodes| {
        prepare(plan, nodes, compared).await.context("this run has stopped nothing")?;

        let since = Timestamp::now();
        stop_here(plan).await.with_context(may_be_down)?;

        // A program may write as it stops, so this can fail although the checks have passed.
        let action = if options.copy_back { Action::CopyBack } else { Action::Compare };
        if let Err(error) = nodes.run(compared, &action).await {
            let restarted = restart_here(plan).await;
            let is_up = restarted.is_ok() && plan.services().all(|service| plan.runs_here(service));
            let state = if is_up { format!("{group} starts here again") } else { may_be_down() };
            return Err(error.context(state));
        }

        for service in plan.services().filter(|service| service.is_labelled) {
            note(format!("Starting {} in the Swarm", service.name));
            start_there(plan, service, since).await.with_context(may_be_down)?;
        }
        wait_until_running(plan, swarm).await.with_context(may_be_down)?;
        forget_stop(plan, &swarm.client).await?;

        // Until the Swarm runs, the user may still change course, and needs the data here.
        nodes.run(&volumes, &Action::HandBack).await?;

        let seconds = seconds_since(since);
        note(format!("{group} runs in the Swarm. Going back took {seconds:.1} s."));
        Ok(())
    })
    .await
}

async fn prepare(plan: &Plan<'_>, nodes: &Nodes<'_>, volumes: &[String]) -> Result<()> {
    let Plan { options, swarm, mesh, .. } = plan;
    let images = plan.services().map(|service| service.image().to_owned()).collect();
    let reports = nodes.run(&[], &Action::Survey { images }).await?;
    let leaves_anonymous = options.discard || options.leave_anonymous_volumes;

    let mut services = BTreeSet::new();
    for service in plan.services() {
        check_data(plan, service)?;
        if service.is_labelled {
            check_slots(plan, service)?;
            check_ports(swarm, service)?;
            if check_nodes(plan, service, &reports, false).is_err() {
                let can_pull = can_pull(plan, service.image()).await?;
                check_nodes(plan, service, &reports, can_pull)?;
            }
        }
        services.insert(service.id.clone());

        let Some(here) = mesh.services.get(&service.name) else { continue };
        services.insert(id(here).to_owned());
        if leaves_anonymous || !plan.runs_here(service) {
            continue;
        }
        if let Some(node) =
            mesh.nodes_of(here).iter().find(|node| !reports.contains_key(node.as_str()))
            && may_have_anonymous(plan, here).await
        {
            bail!(
                "any anonymous volumes of {} on {node} would be deleted: that node must be active \
                 and in the Swarm; or add --leave-anonymous-volumes",
                service.name
            );
        }
    }

    let copies = options.copy_back;
    let check = if copies { Action::CheckCopyBack } else { Action::Compare };
    nodes.run(volumes, &check).await?;

    let action = Action::PrepareUndo { services, copies, leaves_anonymous };
    nodes.run(volumes, &action).await?;
    Ok(())
}

/// Judges by the service `here` and its image. An image that this machine lacks may have volumes.
async fn may_have_anonymous(plan: &Plan<'_>, here: &Value) -> bool {
    let container = &here["Spec"]["TaskTemplate"]["ContainerSpec"];
    let path = format!("/images/{}/json", text(&container["Image"]));
    for side in [&plan.mesh, &plan.swarm] {
        if let Ok(image) = side.client.get::<Value>(&path).await {
            return has_anonymous(list(&container["Mounts"]), &image);
        }
    }
    true
}

fn has_anonymous(mounts: &[Value], image: &Value) -> bool {
    let is_nameless =
        |mount: &Value| mount["Type"] == "volume" && text(&mount["Source"]).is_empty();
    let is_covered = |path: &str| mounts.iter().any(|mount| mount["Target"] == path);
    let mut declared = image["Config"]["Volumes"].as_object().into_iter().flatten();
    mounts.iter().any(is_nameless) || declared.any(|(path, _)| !is_covered(path))
}

fn check_data(plan: &Plan<'_>, service: &Service) -> Result<()> {
    let Plan { swarm, mesh, .. } = plan;
    let name = &service.name;
    let here = if plan.runs_here(service) { mesh.services.get(name) } else { None };
    let is_in_both = here.is_some() && service.stopped_since.is_none();
    ensure!(!is_in_both, "{name} runs both there and here: remove one of the two");
    ensure!(!service.has_strayed, "{name} {STRAYED}");

    if service.writes()
        && let Some(node) = mesh.silent_node_of(name)
    {
        bail!("{name} may still write on {node}: bring that node back, or remove it");
    }

    if !service.has_data() || plan.options.discard {
        return Ok(());
    }
    if let Some(node) = service.nodes.iter().find(|node| !is_usable(node, swarm, mesh)) {
        bail!("{name} has data on {node}: make it ready in both and active here, or use --discard");
    }

    let has_stayed = here.is_none_or(|here| mesh.nodes_of(here).is_subset(&service.nodes));
    let may_move = service.replicas().is_none() || service.nodes.is_empty();
    let homes = Vec::from_iter(service.nodes.iter().cloned()).join(", ");
    ensure!(has_stayed || may_move, "{name} has left {homes}: constrain it there, or --discard");
    Ok(())
}

fn check_slots(plan: &Plan<'_>, service: &Service) -> Result<()> {
    let name = &service.name;
    if !service.may_mix_slots() || plan.options.mix_slots {
        return Ok(());
    }
    ensure!(
        service.can_steer_back(),
        "the Swarm cannot give each slot of {name} its number and its node, so replicas could get \
         the wrong data: add --mix-slots, and move their data yourself"
    );

    if plan.options.discard {
        return Ok(());
    }
    let Some(here) = plan.mesh.services.get(name) else { return Ok(()) };
    for (slot, node) in plan.mesh.slots_of(here) {
        let home = service.slots.get(&slot).unwrap_or(&node);
        ensure!(
            *home == node,
            "{name}.{slot} has its data on {node}, and would start on {home}: move it back with \
             `meshctl volume move`, or add --mix-slots"
        );
    }
    Ok(())
}

/// The ports were free while the service was stopped, so another one may have taken them.
fn check_ports(swarm: &Inventory, service: &Service) -> Result<()> {
    for (other, object) in swarm.services.iter().filter(|(name, _)| **name != service.name) {
        let taken = list(&object["Endpoint"]["Ports"]);
        for port in list(&service.spec["EndpointSpec"]["Ports"]) {
            ensure!(
                !taken.iter().any(|taken| collide(port, taken)),
                "{} needs port {}, which {other} has in the Swarm by now: free it",
                service.name,
                port["PublishedPort"]
            );
        }
    }
    Ok(())
}

fn collide(one: &Value, other: &Value) -> bool {
    let is_same = ["PublishedPort", "Protocol"].iter().all(|field| one[field] == other[field]);
    let are_local = one["PublishMode"] == "host" && other["PublishMode"] == "host";
    is_same && !are_local && one["PublishedPort"].is_number()
}

/// Whether a registry gives an image to Docker.
async fn can_pull(plan: &Plan<'_>, image: &str) -> Result<bool> {
    let login = plan.login(image)?.unwrap_or_default();
    let docker = plan.swarm.client.with_credentials(login);
    Ok(docker.get::<Value>(&format!("/distribution/{image}/json")).await.is_ok())
}

/// Checks that the Swarm has the nodes that a service needs, and that they get its image.
fn check_nodes(
    plan: &Plan<'_>,
    service: &Service,
    reports: &Reports,
    can_pull: bool,
) -> Result<()> {
    if service.nodes.is_empty() || service.replicas() == Some(0) {
        return Ok(());
    }

    let name = &service.name;
    let image = service.image();
    let check = |node: &String| -> Result<()> {
        let there = plan.swarm.nodes.get(node).filter(|there| is_active(there));
        let there = there.with_context(|| {
            format!("{name} needs {node}: make it ready and active in the Swarm")
        })?;

        let unmet = spec::constraints(&service.spec).find(|constraint| !meets(there, constraint));
        if let Some(constraint) = unmet {
            bail!("{name} needs {constraint}: make that hold on {node} in the Swarm");
        }

        let has_image = reports.get(node).is_none_or(|report| report.images.contains_key(image));
        ensure!(
            can_pull || has_image,
            "{name} needs image {image}, which Docker lacks on {node}: pull or load it there"
        );
        Ok(())
    };

    let may_move = !service.has_data() && service.replicas().is_some();
    if may_move && reports.keys().any(|node| check(node).is_ok()) {
        return Ok(());
    }

    // A node that is down here serves nothing that the undo could take away.
    let is_needed = |node: &&String| may_move || plan.mesh.nodes.get(*node).is_some_and(is_ready);
    service.nodes.iter().filter(is_needed).try_for_each(check)
}

/// A constraint on what cannot have changed since the cut-over, such as the platform, passes.
fn meets(node: &Value, constraint: &str) -> bool {
    let Some((key, operator, value)) = spec::split(constraint) else { return true };
    let actual = match (key, key.split_once(".labels.")) {
        ("node.id", _) => &node["ID"],
        ("node.hostname", _) => &node["Description"]["Hostname"],
        ("node.role", _) => &node["Spec"]["Role"],
        (_, Some(("engine", label))) => &node["Description"]["Engine"]["Labels"][label],
        (_, Some(("node", label))) => &node["Spec"]["Labels"][label],
        _ => return true,
    };
    text(actual).eq_ignore_ascii_case(value) == (operator == "==")
}

async fn stop_here(plan: &Plan<'_>) -> Result<()> {
    for service in plan.services().filter(|service| plan.runs_here(service)) {
        note(format!("Stopping {}", service.name));
        update(&plan.mesh.client, service, spec::stop).await?;
    }
    wait_until_ended(plan, &plan.mesh).await
}

/// Gives the services the specs that they had when this run began.
async fn restart_here(plan: &Plan<'_>) -> Result<()> {
    for service in plan.services() {
        if let Some(here) = plan.mesh.services.get(&service.name) {
            update(&plan.mesh.client, service, |spec| spec.clone_from(&here["Spec"])).await?;
        }
    }
    forget_stop(plan, &plan.mesh.client).await?;
    Ok(())
}

async fn start_there(plan: &Plan<'_>, service: &Service, since: Timestamp) -> Result<()> {
    if service.may_mix_slots() && service.can_steer_back() {
        start_slots(plan, service, since).await?;
    }

    let mut started = service.spec.clone();
    if service.needs_pin() {
        spec::pin(&mut started, &service.nodes, &plan.swarm.nodes);
    }
    update(&plan.swarm.client, service, |spec| spec.clone_from(&started)).await
}

/// Swarm cannot pin a slot, but it keeps a task whose node meets changed constraints. So the
/// service grows by one slot, and by that slot's node, at a time.
async fn start_slots(plan: &Plan<'_>, service: &Service, since: Timestamp) -> Result<()> {
    let swarm = &plan.swarm;
    let name = &service.name;
    let object = swarm.services.get(name).with_context(|| format!("the Swarm lacks {name}"))?;
    // A run that was killed may have started the first slots.
    let reached = object["Spec"]["Mode"]["Replicated"]["Replicas"].as_u64().unwrap_or(0);

    for (&slot, node) in service.slots.range(reached..) {
        let partial = service.up_to_slot(slot, &swarm.nodes, since);
        update(&swarm.client, service, |spec| spec.clone_from(&partial)).await?;

        let node_id = swarm.nodes.get(node).map_or("", id);
        let is_placed = |task: &Value| {
            task["Slot"] == slot && task["NodeID"] == node_id && task["DesiredState"] == "running"
        };
        retry(plan.options.timeout, async || {
            let all = tasks(swarm, object).await?;
            ensure!(all.iter().any(is_placed), "{name}.{slot} is not on {node}: see `service ps`");
            Ok(())
        })
        .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn anonymous_volumes_come_from_the_spec_or_the_image() {
        let image = json!({"Config": {"Volumes": {"/data": {}}}});
        let mounts =
            |source: &str| [json!({"Type": "volume", "Source": source, "Target": "/data"})];

        assert!(has_anonymous(&[], &image) && has_anonymous(&mounts(""), &Value::Null));
        assert!(!has_anonymous(&mounts("rows"), &image));
    }

    #[test]
    fn a_lost_label_and_a_taken_port_bar_the_way_back() {
        let node = json!({"Spec": {"Role": "worker", "Labels": {"disk": "fast"}}});
        assert!(meets(&node, "node.labels.disk == fast") && meets(&node, "node.role!=manager"));
        assert!(!meets(&node, "node.labels.zone==a"));

        let port = |protocol: &str, mode: &str| {
            json!({"PublishedPort": 80, "Protocol": protocol,
                "PublishMode": mode})
        };
        assert!(collide(&port("tcp", "ingress"), &port("tcp", "host")));
        assert!(!collide(&port("tcp", "ingress"), &port("udp", "ingress")));
        assert!(!collide(&port("tcp", "host"), &port("tcp", "host")));
    }
}
