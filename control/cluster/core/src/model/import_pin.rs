//! The constraints with which `meshctl import swarm` keeps a service on the nodes with its data.

use mesh_types::spec::{ConstraintKey, PINNED_LABEL, ServiceSpec};

/// Changes an import's constraints so that they allow the node `hostname`. Returns whether they
/// excluded it. The constraints of other services are their operator's, and stay.
pub(crate) fn carry(spec: &mut ServiceSpec, hostname: &str) -> bool {
    if !spec.labels.contains_key(PINNED_LABEL) {
        return false;
    }

    let before = spec.task.constraints.clone();
    spec.task.constraints.retain_mut(|constraint| {
        if constraint.key != ConstraintKey::Hostname {
            return true;
        }
        if constraint.equal {
            hostname.clone_into(&mut constraint.value);
        }
        constraint.equal || !constraint.value.eq_ignore_ascii_case(hostname)
    });
    spec.task.constraints != before
}
