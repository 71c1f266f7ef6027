//! Where published ports answer: the bindings of services, and the cluster's `publish_ipv6`.

use std::net::IpAddr;

use mesh_types::{
    ServiceId, TaskId,
    binding::{BINDINGS_LABEL, Binding, Bindings, Place},
    spec::{PortSpec, ServiceSpec},
};

use super::{At, Store};
use crate::{
    command::Rejection,
    level::Level,
    model::{ClusterSpec, Service, Task},
    warnings::listed,
};

/// Whether a new spec asks for bindings. It does not if it merely keeps a label that an earlier
/// release stored: see [`Service::binds`].
pub(crate) fn asks_for_bindings(spec: &ServiceSpec, old: Option<&Service>) -> bool {
    let label = spec.labels.get(BINDINGS_LABEL);
    label.is_some()
        && old.is_none_or(|old| old.binds || old.spec.labels.get(BINDINGS_LABEL) != label)
}

fn bindings(spec: &ServiceSpec, binds: bool) -> Bindings {
    Bindings::from_labels(&spec.labels).ok().filter(|_| binds).unwrap_or_default()
}

fn is_on_ipv6(binding: &Binding) -> bool {
    matches!(binding.place, Place::Address(IpAddr::V6(_)))
}

impl Service {
    /// The bindings that are in effect.
    #[must_use]
    pub fn bindings(&self) -> Bindings {
        bindings(&self.spec, self.binds)
    }
}

impl Store {
    /// Whether published ports answer on the nodes' IPv6 addresses.
    pub(crate) fn publishes_ipv6(&self) -> bool {
        self.cluster.as_ref().is_some_and(|cluster| cluster.spec.publish_ipv6)
    }

    /// The value of [`Service::binds`] for a new spec.
    pub(super) fn will_bind(&self, spec: &ServiceSpec, old: Option<&Service>) -> bool {
        self.level.has_bindings() && asks_for_bindings(spec, old)
    }

    /// Refuses bindings while a node would ignore them, and answer everywhere.
    pub(crate) fn check_nodes_bind(&self) -> Result<(), Rejection> {
        let what = format!("publishing on one address or link (label {BINDINGS_LABEL})");
        self.check_every_node(Level::has_bindings, &what)
    }

    /// Checks the bindings that a spec adds to those of `old`.
    pub(super) fn check_bindings(
        &self,
        spec: &ServiceSpec,
        binds: bool,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let before = old.map(Service::bindings).unwrap_or_default();
        let Bindings(mut added) = bindings(spec, binds);
        added.retain(|binding| !before.0.contains(binding));
        if added.is_empty() {
            return Ok(());
        }
        self.check_nodes_bind()?;
        match added.into_iter().find(is_on_ipv6).filter(|_| !self.publishes_ipv6()) {
            None => Ok(()),
            Some(Binding { place, .. }) => Err(Rejection::Precondition(format!(
                "service {} cannot publish on {place}, because this cluster's published ports do \
                 not answer on IPv6: run `meshctl swarm update --publish-ipv6` first",
                spec.name
            ))),
        }
    }

    /// Checks that [`ClusterSpec::publish_ipv6`] may get the value that it has in `spec`.
    pub(crate) fn check_publish_ipv6(&self, spec: &ClusterSpec) -> Result<(), Rejection> {
        if spec.publish_ipv6 == self.publishes_ipv6() {
            return Ok(());
        }
        if spec.publish_ipv6 {
            return self.check_every_node(Level::has_ipv6, "--publish-ipv6");
        }
        let bound = self.services.values().filter(|it| it.bindings().0.iter().any(is_on_ipv6));
        let mut names: Vec<&str> = bound.map(|service| service.spec.name.as_str()).collect();
        if names.is_empty() {
            return Ok(());
        }
        names.sort_unstable();
        Err(Rejection::Precondition(format!(
            "--publish-ipv6=false would close ports that are published on an IPv6 address: first \
             take those addresses out of the label {BINDINGS_LABEL} of {}",
            listed(&names)
        )))
    }

    /// Where a task's host ports answer: see [`Task::bindings`].
    pub(crate) fn bindings_of(&self, task: &Task) -> Bindings {
        match self.services.get(&task.service) {
            Some(service) if service.spec.task.host_ports == task.spec.host_ports => {
                service.bindings()
            }
            Some(_) | None => task.bindings.clone(),
        }
    }

    /// Leaves a service's bindings to its tasks, before its host ports change to `next`.
    pub(super) fn hand_down_bindings(&mut self, at: At, id: ServiceId, next: &[PortSpec]) {
        let Some(service) = self.services.get(&id) else { return };
        let ports = service.spec.task.host_ports.as_slice();
        if ports.is_empty() || ports == next {
            return;
        }
        let bindings = service.bindings();
        let live = self.tasks.of(id).filter(|task| !task.status.state.is_final());
        let heirs = live.filter(|task| task.spec.host_ports == ports && task.bindings != bindings);
        let heirs: Vec<TaskId> = heirs.map(|task| task.id).collect();
        for heir in heirs {
            if let Some(task) = self.tasks.get_mut(&heir) {
                task.bindings.clone_from(&bindings);
                at.touch(&mut task.meta);
            }
        }
    }
}

#[cfg(test)]
#[path = "bindings_tests.rs"]
mod tests;
