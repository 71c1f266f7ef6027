//! Warns of a label `mesh.routes` that is ignored, or that hides an address of the cluster.

use mesh_types::routes::ROUTES_LABEL;

use super::text::ignored_label;
use crate::{model::Service, store::Store};

pub(super) fn of(store: &Store, service: &Service) -> Option<String> {
    service.spec.labels.get(ROUTES_LABEL)?;
    let routes = store.routes_of(service);
    if routes.is_empty() {
        return Some(ignored_label(ROUTES_LABEL));
    }
    routes.into_iter().find_map(|(_, range)| {
        let hidden = store.overlapped_by(range, &service.spec)?;
        Some(format!(
            "its route {range} overlaps {hidden}, so tasks send those packets to this service; \
             narrow the label {ROUTES_LABEL}"
        ))
    })
}
