//! Reports the warnings whose causes no single probe shows, such as packet loss and CPU throttling.

use mesh_api::{Finding, Verdict};
use mesh_control::{
    store::Store,
    warnings::{self, Kind, Warning},
};
use mesh_types::ServiceId;

use super::finding::finding;

const CHECKS: [(Kind, &str); 6] = [
    (Kind::Ejected, "backend"),
    (Kind::PathLoss, "loss"),
    (Kind::CpuLimit, "cpu"),
    (Kind::Routes, "route"),
    (Kind::FloatingAddress, "address"),
    (Kind::DnsName, "zone"),
];

/// Converts those warnings to findings. With `service`, includes only the warnings about that
/// service and the nodes of its tasks.
pub fn findings(store: &Store, service: Option<ServiceId>, now_ms: u64) -> Vec<Finding> {
    let concerns = |warning: &Warning, service: ServiceId| {
        if let Some((id, _)) = &warning.service {
            return *id == service;
        }
        let live = store.tasks.of(service).filter(|task| !task.status.state.is_final());
        live.filter_map(|task| task.node).any(|node| {
            warning.peer == Some(node) || warning.nodes.iter().any(|(id, _)| *id == node)
        })
    };
    let services = store.services.values().filter(|it| service.is_none_or(|id| id == it.id));
    let of_services = services.flat_map(|it| warnings::of_service(store, it, now_ms));
    let findings =
        warnings::of_nodes(store, None).into_iter().chain(of_services).filter_map(|warning| {
            let (_, check) = CHECKS.iter().find(|(kind, _)| kind.name() == warning.kind)?;
            let is_selected = service.is_none_or(|service| concerns(&warning, service));
            is_selected.then(|| finding(check, ("", ""), Verdict::Warning, warning.text))
        });
    findings.collect()
}
