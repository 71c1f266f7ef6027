//! Warns of a label `mesh.bandwidth` that limits nothing.

use mesh_types::bandwidth::BANDWIDTH_LABEL;

use crate::model::Service;

pub(super) fn of(service: &Service) -> Option<String> {
    let spec = &service.spec;

    if !service.bandwidth.is_unlimited() {
        None
    } else if spec.labels.contains_key(BANDWIDTH_LABEL) {
        Some(format!(
            "its label {BANDWIDTH_LABEL} was set under an earlier release and is ignored; run \
             `meshctl service update --label-rm {BANDWIDTH_LABEL} {}`, and set the label again if \
             it should apply",
            spec.name
        ))
    } else if spec.task.labels.contains_key(BANDWIDTH_LABEL) {
        Some(format!(
            "{BANDWIDTH_LABEL} is a label of its containers, where it is ignored; set it with \
             --label-add, or under `deploy.labels` in a stack"
        ))
    } else {
        None
    }
}
