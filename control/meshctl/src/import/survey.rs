//! The part of the plan that only the nodes know: their volumes, images and free space.

use std::collections::BTreeSet;

use mesh_types::error_chain;

use super::{
    findings::{
        Finding,
        Verdict::{Differs, Missing, Moves},
    },
    nodes::Nodes,
    plan::Plan,
    spec::{Service, names_volume},
    step::{Action, Report},
};
use crate::image::size;

pub(super) async fn findings(plan: &Plan<'_>) -> Vec<Finding> {
    let waiting = Vec::from_iter(plan.services().filter(|service| !plan.runs_here(service)));
    let volumes = plan.volumes();
    let action = Action::Survey { images: waiting.iter().map(|it| it.image().into()).collect() };
    let reports = match Nodes::with(plan, async |nodes| nodes.run(&volumes, &action).await).await {
        Ok(reports) => reports,
        Err(error) => return vec![Missing.on("node", "", error_chain(&error))],
    };
    let mut found = Vec::new();
    for (node, report) in &reports {
        found.extend(left_behind(plan, node, report));
        let needed: u64 = report.volumes.values().map(|(_, bytes)| bytes).sum();
        // A cut-over checks its own space, since some of its copies may exist already.
        if needed > report.free_bytes && plan.options.cut_over.is_none() {
            let text = format!(
                "all copies need {}, and {} is free",
                size(needed),
                size(report.free_bytes)
            );
            found.push(Missing.on("node", node, text));
        }
        for (name, (driver, bytes)) in &report.volumes {
            let source = volumes.iter().find(|it| names_volume(it, name)).unwrap_or(name);
            found.push(match &**driver {
                "local" if *bytes == 0 => {
                    Moves.on("volume", name, format!("nothing to copy on {node}"))
                }
                "local" => Moves.on("volume", name, format!("{} on {node}", size(*bytes))),
                _ => Missing.on("volume", source, format!("mesh lacks its driver {driver}")),
            });
        }
        for (id, path) in &report.anonymous {
            let text =
                format!("the anonymous volume at {path} stays behind: --leave-anonymous-volumes");
            found.extend(
                waiting
                    .iter()
                    .find(|it| it.id == *id)
                    .map(|it| Differs.on("service", &it.name, text)),
            );
        }
    }
    for service in waiting.iter().filter(|it| it.running > 0 && !plan.pulled.contains(it.image())) {
        let ids =
            service.nodes.iter().filter_map(|it| reports.get(it)?.images.get(service.image()));
        if BTreeSet::from_iter(ids).len() > 1 {
            let text = "nodes have different images under this name, and all will run the first's";
            found.push(Differs.on("image", &service.shared_name(), text));
        }
        if !reports.values().any(|report| report.images.contains_key(service.image())) {
            let text = "no registry or node gives it: pull or load it with docker";
            found.push(Missing.on("image", &service.shared_name(), text));
        }
    }
    found
}

fn left_behind(plan: &Plan<'_>, node: &str, report: &Report) -> Vec<Finding> {
    let Some(stock) = &report.stock else { return Vec::new() };

    // The services of other groups count too. The plan has read each of them without an error.
    let objects = plan.swarm.services.values();
    let services =
        Vec::from_iter(objects.filter_map(|object| Service::new(object, &plan.swarm).ok()));
    let moving = plan.volumes_of(plan.services());

    let mut found = stock.stale(node, &moving, &services);
    if plan.options.cut_over.is_none() {
        found.extend(stock.staying(node, &moving, &services));
    }
    found
}
