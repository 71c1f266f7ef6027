//! Warns of a label `mesh.bandwidth` that limits nothing.

use mesh_types::bandwidth::BANDWIDTH_LABEL;

use crate::model::Service;

pub(super) fn of(service: &Service) -> Option<String> {
    let is_misplaced = service.spec.task.labels.contains_key(BANDWIDTH_LABEL);
    if !is_misplaced || !service.bandwidth.is_unlimited() {
        return None;
    }

    Some(format!(
        "{BANDWIDTH_LABEL} is a label of its containers, where it is ignored; set it with \
         --label-add, or under `deploy.labels` in a stack"
    ))
}
