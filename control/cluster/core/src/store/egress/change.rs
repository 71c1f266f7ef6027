//! What becomes of running tasks when their service's outgoing addresses change.
//!
//! The data plane has one lease for all of a service's tasks on the ingress network. So tasks that
//! join or leave that network keep their source until they are replaced, and all others switch at
//! once.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{Revision, ServiceId, egress::Egress, spec::ServiceSpec, task::TaskState};

use crate::{
    command::Rejection,
    model::{Node, Service},
    store::{ApplyContext, Store},
};

/// Whether a node is known to lack an address of its label.
fn lacks(node: &Node, address: IpAddr) -> bool {
    let is_main = [node.address.ip(), node.vtep].contains(&address);
    let is_reported = node.description.extra_routes.iter().any(|range| range.contains(address));

    !is_main && !is_reported
}

impl Store {
    /// The next value of [`Service::egress_since`].
    pub(in crate::store) fn egress_since(
        &self,
        at: ApplyContext,
        old: &Service,
        egress: Option<&Egress>,
    ) -> Option<Revision> {
        let is_same = self.wanted_egress(old) == Some(egress?);
        if is_same { old.egress_since } else { Some(at.revision) }
    }

    /// Whether a change to `egress` replaces the tasks. A job keeps its run if only the ranges
    /// change, because the run's work would be lost.
    pub(in crate::store) fn egress_outdates(&self, old: &Service, egress: Option<&Egress>) -> bool {
        match (self.wanted_egress(old), egress) {
            (Some(before), Some(after)) if old.job.is_some() => before.addresses != after.addresses,
            (before, after) => before != after,
        }
    }

    /// Refuses to switch running tasks to an address that is known not to work.
    pub(in crate::store) fn check_switch(
        &self,
        old: &Service,
        spec: &ServiceSpec,
        egress: Option<&Egress>,
    ) -> Result<(), Rejection> {
        if self.wanted_egress(old) == egress || !self.has_tasks_on_ingress(old.id) {
            return Ok(());
        }

        // This removal ends the lease at once, before any task is replaced.
        if egress.is_none()
            && !spec.ports.is_empty()
            && let Some(node) = self.silent_senders(old.id).first()
        {
            return Err(Rejection::Precondition(format!(
                "the tasks of service {} on {node} would be cut off without its outgoing address, \
                 because their daemon is silent: start or reconnect it",
                spec.name
            )));
        }

        for &address in egress.into_iter().flat_map(|egress| &egress.addresses) {
            if let Some(why) = self.holder_obstacle(address) {
                return Err(Rejection::Precondition(format!(
                    "the running tasks of service {} would be cut off with the outgoing address \
                     {address}, because {why}, or choose another address",
                    spec.name
                )));
            }
        }
        Ok(())
    }

    /// Warns of each new address that is a node's own.
    pub(in crate::store) fn unprotected_addresses(
        &self,
        egress: Option<&Egress>,
        old: Option<&Service>,
    ) -> Vec<String> {
        let warning = |address: IpAddr| {
            Some(format!(
                "the outgoing address {address} belongs to node {}, whose other tasks and programs \
                 can leave with it too: to keep it from them, use a floating address",
                self.address_owner(address)?.name()
            ))
        };

        let held = old.and_then(|old| self.egress_of(old.id));
        let is_added = |address: &IpAddr| held.is_none_or(|held| !held.addresses.contains(address));

        let addresses = egress.into_iter().flat_map(|egress| &egress.addresses).copied();
        addresses.filter(is_added).filter_map(warning).collect()
    }

    /// Ends the lease of a service without the label, once its last task has left the ingress
    /// network. If the new tasks are there too, it ends at once.
    pub(in crate::store) fn end_unwanted_egress(&mut self, id: ServiceId) {
        let Some(service) = self.services.get(&id) else { return };
        if service.egress_since.is_some() || self.egress_of(id).is_none() {
            return;
        }

        let stays = service.is_on_ingress() || self.any_routed(&service.spec.networks);
        if stays || !self.has_tasks_on_ingress(id) {
            self.lease_egress(id, None);
        }
    }

    /// The names of the nodes whose tasks of a service run on, but follow no change.
    pub(crate) fn silent_senders(&self, id: ServiceId) -> BTreeSet<&str> {
        let running = self.tasks.of(id).filter(|task| task.status.state == TaskState::Running);
        let nodes = running.filter_map(|task| self.nodes.get(&task.node?));

        nodes.filter(|node| !node.is_reporting() && node.serves()).map(Node::name).collect()
    }

    fn has_tasks_on_ingress(&self, id: ServiceId) -> bool {
        self.tasks.of(id).any(|task| !task.status.state.is_final() && task.is_on_ingress())
    }

    /// Why no node would translate to an address for a further service, and what to do.
    pub(crate) fn holder_obstacle(&self, address: IpAddr) -> Option<String> {
        if let Some(holder) = self.outgoing_holders(address).first() {
            let name = holder.name();
            if !self.address_pool().contains(address) && lacks(holder, address) {
                return Some(format!("node {name} has it on none of its links: add it there"));
            }

            let why = format!("the daemon of its holder {name} is silent: start or reconnect it");
            return (!holder.is_reporting()).then_some(why);
        }

        let connected = self.nodes.values().filter(|node| node.is_reporting());
        let mut subnets = connected.flat_map(|node| &node.description.host_routes);
        if subnets.any(|subnet| subnet.prefix() > 0 && subnet.contains(address)) {
            return None;
        }
        Some("no connected node is on its subnet: add one there".to_owned())
    }
}
