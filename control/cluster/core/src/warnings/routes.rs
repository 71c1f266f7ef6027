//! Warns of a label `mesh.routes` that hides an address of the cluster.

use mesh_types::routes::ROUTES_LABEL;

use crate::{model::Service, store::Store};

pub(super) fn of(store: &Store, service: &Service) -> Option<String> {
    service.spec.labels.get(ROUTES_LABEL)?;

    store.routes_of(service).into_iter().find_map(|(_, range)| {
        let hidden = store.overlapped_by(range, &service.spec)?;
        Some(format!(
            "its route {range} overlaps {hidden}, so tasks send those packets to this service; \
             narrow the label {ROUTES_LABEL}"
        ))
    })
}
