//! Reports packet loss and CPU throttling. Nodes measure these continuously, because a single probe
//! cannot show them.

use mesh_api::{Finding, Verdict};
use mesh_control::{
    store::Store,
    warnings::{self, Kind, Warning},
};
use mesh_types::ServiceId;

use super::finding::finding;

const CHECKS: [(Kind, &str); 2] = [(Kind::PathLoss, "loss"), (Kind::CpuLimit, "cpu")];

/// Converts the cluster's warnings about packet loss and CPU limits to findings. With `service`,
/// includes only the warnings about that service and the nodes of its tasks.
pub fn findings(store: &Store, service: Option<ServiceId>) -> Vec<Finding> {
    let concerns = |warning: &Warning, service: ServiceId| {
        if let Some((id, _)) = &warning.service {
            return *id == service;
        }
        let live = store.tasks.of(service).filter(|task| !task.status.state.is_final());
        live.filter_map(|task| task.node).any(|node| {
            warning.peer == Some(node) || warning.nodes.iter().any(|(id, _)| *id == node)
        })
    };
    let findings = warnings::of_nodes(store, None).into_iter().filter_map(|warning| {
        let (_, check) = CHECKS.iter().find(|(kind, _)| kind.name() == warning.kind)?;
        let is_selected = service.is_none_or(|service| concerns(&warning, service));
        is_selected.then(|| finding(check, ("", ""), Verdict::Warning, warning.text))
    });
    findings.collect()
}
