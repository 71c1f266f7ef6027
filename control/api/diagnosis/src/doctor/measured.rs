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

/// The warnings that other checks of a service repeat with more detail.
const REPEATED: [Kind; 5] =
    [Kind::NodeAway, Kind::PortClosed, Kind::Symptom, Kind::TasksFailing, Kind::TasksMissing];

/// Converts those warnings to findings. With `selected`, it instead converts all warnings about
/// these services and the nodes of their tasks.
pub fn findings(store: &Store, selected: Option<&[ServiceId]>, now_ms: u64) -> Vec<Finding> {
    let concerns = |warning: &Warning, service: ServiceId| {
        if let Some((id, _)) = &warning.service {
            return *id == service;
        }
        let live = store.tasks.of(service).filter(|task| !task.status.state.is_final());
        live.filter_map(|task| task.node).any(|node| {
            warning.peer == Some(node) || warning.nodes.iter().any(|(id, _)| *id == node)
        })
    };
    let services =
        store.services.values().filter(|it| selected.is_none_or(|ids| ids.contains(&it.id)));
    let of_services = services.flat_map(|it| warnings::of_service(store, it, now_ms));
    let findings =
        warnings::of_nodes(store, None).into_iter().chain(of_services).filter_map(|warning| {
            let is_new = selected.is_some() && REPEATED.iter().all(|it| it.name() != warning.kind);
            let check = CHECKS.iter().find(|(kind, _)| kind.name() == warning.kind);
            let check = check.map(|it| it.1).or(is_new.then_some("status"))?;
            let is_selected =
                selected.is_none_or(|ids| ids.iter().any(|id| concerns(&warning, *id)));
            is_selected.then(|| finding(check, ("", ""), Verdict::Warning, warning.text))
        });
    findings.collect()
}
