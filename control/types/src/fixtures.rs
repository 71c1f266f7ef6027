//! Sample objects for the tests of all crates.

use core::time::Duration;

use crate::{
    generic::Generic,
    ids::{NodeId, ServiceId, TaskId},
    labels::Labels,
    spec::TaskSpec,
    task::TaskAssignment,
    task_state::TaskState,
};

/// An assignment for the only task of the service `web`, with the desired state `Running`.
#[must_use]
pub fn assignment(number: u128, spec: TaskSpec) -> TaskAssignment {
    TaskAssignment {
        id: TaskId::from_bits(number),
        name: "web.1.x".into(),
        service: ServiceId::from_bits(1),
        service_name: "web".into(),
        service_labels: Labels::new(),
        slot: Some(1),
        node: NodeId::from_bits(1),
        spec,
        leases: Vec::new(),
        desired: TaskState::Running,
        drain: Duration::ZERO,
        ports: Vec::new(),
        generic: Generic::default(),
        bandwidth: Default::default(),
        standalone: None,
    }
}
