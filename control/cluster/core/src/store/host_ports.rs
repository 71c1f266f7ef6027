//! Ports that a task publishes on its own node (`mode=host`). They are leased when the task is
//! assigned.
//!
//! A node's port belongs to one slot of one service, or to one global service. A task and its
//! successor hold the port together, and the node sends new flows to whichever of them serves. So a
//! start-first update needs no spare node. Tasks in the host's network bind their ports themselves
//! and cannot share them.

use std::{
    collections::{BTreeMap, BTreeSet},
    ops::RangeInclusive,
};

use mesh_types::{
    NodeId, ServiceId, TaskId,
    spec::{PortSpec, ServiceSpec, TaskSpec},
};

use super::{Store, ports::reserved, table::PortKey};
use crate::{
    command::Rejection,
    model::{Service, Task},
};

/// The range of automatically chosen host ports. It lies above the routing mesh's range and Linux's
/// ephemeral ports.
const DYNAMIC_PORTS: RangeInclusive<u16> = 61_000..=65_535;

/// Host ports that the scheduler has just assigned, and that the store does not show yet.
pub(crate) type Claims = BTreeSet<(NodeId, PortKey)>;

/// A request for the host ports of a spec.
pub(crate) struct Claim<'a> {
    /// The task that needs the host ports, or the task that it will replace. Either identifies the
    /// service, and the slot or node.
    task: &'a Task,
    spec: &'a TaskSpec,
}

impl<'a> Claim<'a> {
    /// The request of a task that waits for a node.
    pub(crate) fn of(task: &'a Task) -> Self {
        Self { task, spec: &task.spec }
    }

    /// The request for host ports that a replacement task with `spec` will make once the task `old`
    /// has ended.
    pub(crate) fn after(old: &'a Task, spec: &'a TaskSpec) -> Self {
        Self { task: old, spec }
    }

    fn may_take_over(&self, holder: &Task) -> bool {
        let same_place = (holder.service, holder.place()) == (self.task.service, self.task.place());
        let binds = holder.spec.host_network || self.spec.host_network;
        holder.id == self.task.id || (same_place && !binds)
    }
}

impl Task {
    /// Whether published traffic reaches the task through an interface on the ingress network.
    pub(crate) fn is_on_ingress(&self) -> bool {
        self.published || forwards_host_ports(&self.spec)
    }
}

impl Service {
    /// Whether the service's new tasks need an interface on the ingress network.
    pub(crate) fn is_on_ingress(&self) -> bool {
        self.needs_ingress() || forwards_host_ports(&self.spec.task)
    }
}

fn forwards_host_ports(spec: &TaskSpec) -> bool {
    !(spec.host_ports.is_empty() || spec.host_network)
}

impl Store {
    /// The host ports that a task would get on a node. A free number is chosen for each port that
    /// specifies none, but nothing is leased. Returns `None` if a port is in use or no free port is
    /// left.
    pub(crate) fn choose_host_ports(
        &self,
        claim: &Claim<'_>,
        node: NodeId,
        claimed: &Claims,
    ) -> Option<Vec<PortSpec>> {
        let mut ports = claim.spec.host_ports.clone();
        if ports.is_empty() {
            return Some(ports);
        }
        let holders = self.host_ports.get(&node).into_iter().flatten();
        let (own, others): (Vec<&Task>, Vec<&Task>) =
            holders.filter_map(|id| self.tasks.get(id)).partition(|task| claim.may_take_over(task));
        let mut taken: BTreeSet<PortKey> =
            others.iter().flat_map(|task| &task.host_ports).map(PortSpec::key).collect();
        let attached = |key| self.attachments.with_port(key).any(|owner| owner.node == node);
        let mut take =
            |key: PortKey| !claimed.contains(&(node, key)) && !attached(key) && taken.insert(key);
        if !explicit_ports(&ports).all(&mut take) {
            return None;
        }
        // Start the search for a free port at an offset derived from the task's id. A task fails if
        // a program on the node already uses the chosen port, and this way its replacement tries a
        // different one.
        let start = (claim.task.id.bits() % DYNAMIC_PORTS.len() as u128) as usize;
        let mut held: BTreeMap<PortKey, Vec<u16>> = BTreeMap::new();
        for old in own.iter().flat_map(|task| &task.host_ports) {
            if DYNAMIC_PORTS.contains(&old.published) {
                held.entry((old.protocol, old.target)).or_default().push(old.published);
            }
        }

        // No number is freed meanwhile, so each search continues where the last one ended.
        let mut untried = BTreeMap::new();
        for port in ports.iter_mut().filter(|port| port.published == 0) {
            let inherited = held.get(&(port.protocol, port.target)).into_iter().flatten().copied();
            let fresh = untried
                .entry(port.protocol)
                .or_insert_with(|| DYNAMIC_PORTS.skip(start).chain(DYNAMIC_PORTS.take(start)));
            let mut candidates = inherited.chain(fresh);
            port.published = candidates.find(|number| {
                let key = (port.protocol, *number);
                self.mesh_owner(key, None).is_none() && take(key) && reserved(self, key).is_none()
            })?;
        }
        Some(ports)
    }

    /// Whether an earlier task of the same slot or node holds host ports that this task may take
    /// over.
    pub(crate) fn inherits_host_ports(&self, task: &Task) -> bool {
        !task.spec.host_ports.is_empty()
            && self.tasks.at(task.service, task.place()).any(|old| !old.host_ports.is_empty())
    }

    /// Leases the ports that [`Self::choose_host_ports`] chose.
    pub(super) fn take_host_ports(&mut self, id: TaskId, node: NodeId, ports: Vec<PortSpec>) {
        if !ports.is_empty() && self.tasks.contains_key(&id) {
            self.set_host_ports(id, ports);
            self.host_ports.entry(node).or_default().insert(id);
        }
    }

    /// Sets a task's host ports. The task is reinserted into its table, so that the table's index
    /// by host port is updated.
    fn set_host_ports(&mut self, id: TaskId, ports: Vec<PortSpec>) {
        if let Some(mut task) = self.tasks.remove(&id) {
            task.host_ports = ports;
            self.tasks.insert(id, task);
        }
    }

    pub(super) fn release_host_ports(&mut self, id: TaskId) {
        let Some(task) = self.tasks.get(&id).filter(|task| !task.host_ports.is_empty()) else {
            return;
        };
        let node = task.node;
        self.set_host_ports(id, Vec::new());
        if let Some(node) = node
            && let Some(holders) = self.host_ports.get_mut(&node)
            && holders.remove(&id)
            && holders.is_empty()
        {
            self.host_ports.remove(&node);
        }
    }

    /// Rejects host ports that are unavailable on every node: ports that a service publishes
    /// through the routing mesh, and ports reserved for the cluster's own traffic.
    pub(super) fn check_host_ports(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
    ) -> Result<(), Rejection> {
        if spec.task.host_ports.is_empty() {
            return Ok(());
        }
        let old = self.services.get(&id).map_or(&[][..], |old| &old.spec.task.host_ports);
        let mut own: BTreeSet<PortKey> = explicit_ports(&spec.ports).collect();
        for key @ (protocol, port) in explicit_ports(&spec.task.host_ports) {
            // Check only newly added ports. A node that joined later may reserve one of the
            // service's existing ports, and that must not block updates of the service.
            if let Some(purpose) =
                reserved(self, key).filter(|_| explicit_ports(old).all(|old| old != key))
            {
                return Err(Rejection::Invalid(format!(
                    "port '{port}/{protocol}' is used by mesh itself for {purpose} and cannot be \
                     published"
                )));
            }
            self.check_not_on_mesh(id, key)?;
            if !own.insert(key) {
                return Err(Rejection::Invalid(format!(
                    "EndpointSpec: duplicate published ports provided: {port}/{protocol}"
                )));
            }
        }
        Ok(())
    }

    /// Returns a service, other than `id`, that has a task holding this host port.
    ///
    /// If several tasks hold it, the one with the highest (node id, task id) is chosen. That rule
    /// must not change: the service is named when a conflicting command is rejected, and managers
    /// of all releases must produce the same rejection.
    pub(super) fn other_host_port_holder(&self, id: ServiceId, key: PortKey) -> Option<&Service> {
        let others = self.tasks.with_port(key).filter(|task| task.service != id);
        let held = others.filter_map(|task| Some((task, self.services.get(&task.service)?)));
        held.max_by_key(|(task, _)| (task.node, task.id)).map(|(_, service)| service)
    }
}

/// The ports whose published number the user specified.
fn explicit_ports(ports: &[PortSpec]) -> impl Iterator<Item = PortKey> {
    ports.iter().filter(|port| port.published != 0).map(PortSpec::key)
}

#[cfg(test)]
#[path = "host_ports_tests.rs"]
mod tests;
