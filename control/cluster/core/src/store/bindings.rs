//! Decides on which host addresses published ports answer. Services and attachments can restrict a
//! port to an address or interface (a binding), and the cluster's `publish_ipv6` enables IPv6.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
};

use mesh_types::{
    ServiceId, TaskId,
    binding::{BINDINGS_LABEL, Binding, Bindings, Place},
    spec::{PortSpec, ServiceSpec},
};

use super::{ApplyContext, Store};
use crate::{
    check::disabled_ipv6::sysctl_for_ports,
    command::Rejection,
    level::Level,
    model::{Attachment, AttachmentSpec, ClusterSpec, Service, Task},
    warnings::listed,
};

/// Whether `spec` asks, with the label `mesh.publish-on`, to restrict published ports to certain
/// host addresses or interfaces. If the label was set under a release that ignored it, it counts
/// only once its value changes: see [`Service::binds`].
pub(crate) fn asks_for_bindings(spec: &ServiceSpec, old: Option<&Service>) -> bool {
    let label = spec.labels.get(BINDINGS_LABEL);
    label.is_some()
        && old.is_none_or(|old| old.binds || old.spec.labels.get(BINDINGS_LABEL) != label)
}

/// Where a service's ports answer: at the places of its label `mesh.publish-on`, if that `binds`,
/// and at its floating addresses.
pub(super) fn bindings(spec: &ServiceSpec, binds: bool, floating: &BTreeSet<IpAddr>) -> Bindings {
    let named = binds.then(|| Bindings::from_labels(&spec.labels).ok());
    let mut bindings = named.flatten().unwrap_or_default();
    bindings.0.extend(floating.iter().copied().map(of_all_ports));
    bindings
}

fn of_all_ports(address: IpAddr) -> Binding {
    Binding { place: Place::Address(address), published: None, target: None, protocol: None }
}

fn added(mut bindings: Bindings, before: &Bindings) -> Bindings {
    bindings.0.retain(|binding| !before.0.contains(binding));
    bindings
}

fn is_on_ipv6(binding: &Binding) -> bool {
    matches!(binding.place, Place::Address(IpAddr::V6(_)))
}

impl Service {
    /// The host addresses and interfaces to which the labels `mesh.publish-on` and `mesh.address`
    /// restrict the service's ports. Empty if neither is in effect.
    #[must_use]
    pub fn bindings(&self) -> Bindings {
        bindings(&self.spec, self.binds, &self.floating)
    }

    /// Whether a sysctl disables IPv6 on the interface that serves the tasks' published ports.
    #[must_use]
    pub fn disables_ipv6(&self) -> bool {
        sysctl_for_ports(&self.spec).is_some()
    }

    /// The host addresses and interfaces on which the service's ports are published.
    ///
    /// If the tasks disable IPv6, ports without a binding are restricted to IPv4, so that every
    /// node refuses IPv6 clients at once. Otherwise nodes would forward IPv6 packets to a task's
    /// node. Only that node knows that IPv6 is disabled, and it would drop them.
    #[must_use]
    pub fn answers_at(&self) -> Bindings {
        let mut bindings = self.bindings();
        if self.disables_ipv6() && bindings.0.iter().all(Binding::names_ports) {
            bindings.0.push(of_all_ports(Ipv4Addr::UNSPECIFIED.into()));
        }
        bindings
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

    /// Refuses port bindings while any node's release is too old for them. Such a node would
    /// publish the ports on all its addresses.
    pub(crate) fn check_nodes_bind(&self) -> Result<(), Rejection> {
        let feature = format!("publishing on one address or link (label {BINDINGS_LABEL})");
        self.check_every_node(Level::has_bindings, &feature)
    }

    /// Checks that the cluster supports the port bindings that `spec` adds to the `old` service.
    pub(super) fn check_bindings(
        &self,
        spec: &ServiceSpec,
        binds: bool,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let before = old.map(Service::bindings).unwrap_or_default();
        let added = added(bindings(spec, binds, &BTreeSet::new()), &before);
        if added.is_empty() {
            return Ok(());
        }
        self.check_nodes_bind()?;
        self.check_families(&format!("service {}", spec.name), &added)
    }

    /// Checks that every node supports restricting an attachment's published ports to one host
    /// address.
    ///
    /// # Errors
    /// A node is of an earlier release. The message names it.
    fn takes_bound_attachments(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_bindings, "publishing on one address (hostIP)")
    }

    /// Checks that the cluster supports the port bindings that `spec` adds to the `old` attachment.
    pub(super) fn check_attached_bindings(
        &self,
        spec: &AttachmentSpec,
        old: Option<&Attachment>,
    ) -> Result<(), Rejection> {
        let before = old.map(|old| old.spec.bindings()).unwrap_or_default();
        let added = added(spec.bindings(), &before);
        if !added.needs_support() {
            return Ok(());
        }
        self.takes_bound_attachments()?;
        self.check_families(&format!("container {}", spec.name), &added)
    }

    /// Refuses a binding to an IPv6 address unless published ports answer on IPv6.
    fn check_families(&self, owner: &str, bindings: &Bindings) -> Result<(), Rejection> {
        match bindings.0.iter().find(|it| is_on_ipv6(it)).filter(|_| !self.publishes_ipv6()) {
            None => Ok(()),
            Some(Binding { place, .. }) => Err(Rejection::Precondition(format!(
                "{owner} cannot publish on {place}, because this cluster's published ports do not \
                 answer on IPv6: run `meshctl swarm update --publish-ipv6` first"
            ))),
        }
    }

    /// If `spec` turns [`ClusterSpec::publish_ipv6`] on, checks that every node supports it. If
    /// `spec` turns it off, checks that no port is bound to an IPv6 address.
    pub(super) fn check_publish_ipv6(&self, spec: &ClusterSpec) -> Result<(), Rejection> {
        if spec.publish_ipv6 == self.publishes_ipv6() {
            return Ok(());
        }
        if spec.publish_ipv6 {
            return self.check_every_node(Level::has_ipv6, "--publish-ipv6");
        }
        let has_ipv6 = |bindings: Bindings| bindings.0.iter().any(is_on_ipv6);
        let services = self.services.values().filter(|it| has_ipv6(it.bindings()));
        let attached = self.attachments.values().filter(|it| has_ipv6(it.spec.bindings()));
        let remedy = |action: &str, mut names: Vec<&str>| {
            names.sort_unstable();
            (!names.is_empty()).then(|| format!("{action} {}", listed(&names)))
        };
        let relabel = format!("remove those addresses from the label {BINDINGS_LABEL} of");
        let remedies = [
            remedy(&relabel, services.map(|it| it.spec.name.as_str()).collect()),
            remedy("stop the containers", attached.map(|it| it.spec.name.as_str()).collect()),
        ];
        let remedies: Vec<String> = remedies.into_iter().flatten().collect();
        if remedies.is_empty() {
            return Ok(());
        }
        Err(Rejection::Precondition(format!(
            "--publish-ipv6=false would close ports that are published on an IPv6 address: first \
             {}",
            remedies.join(", and ")
        )))
    }

    /// The host addresses and interfaces on which a task's host ports answer: see
    /// [`Task::bindings`].
    pub(crate) fn bindings_of(&self, task: &Task) -> Bindings {
        match self.services.get(&task.service) {
            Some(service) if service.spec.task.host_ports == task.spec.host_ports => {
                service.bindings()
            }
            Some(_) | None => task.bindings.clone(),
        }
    }

    /// Copies a service's port bindings into its live tasks, before its host ports change to
    /// `next`. The tasks keep their old ports until they end, and those ports must stay bound to
    /// the same addresses.
    pub(super) fn copy_bindings_to_tasks(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        next: &[PortSpec],
    ) {
        let Some(service) = self.services.get(&id) else { return };
        let ports = service.spec.task.host_ports.as_slice();
        if ports.is_empty() || ports == next {
            return;
        }
        let bindings = service.bindings();
        let live = self.tasks.of(id).filter(|task| !task.status.state.is_final());
        let affected =
            live.filter(|task| task.spec.host_ports == ports && task.bindings != bindings);
        let affected: Vec<TaskId> = affected.map(|task| task.id).collect();
        for task_id in affected {
            if let Some(task) = self.tasks.get_mut(&task_id) {
                task.bindings.clone_from(&bindings);
                at.touch(&mut task.meta);
            }
        }
    }
}

#[cfg(test)]
#[path = "bindings_tests.rs"]
mod tests;
