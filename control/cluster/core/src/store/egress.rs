//! Leases outgoing addresses to services. Any number of services may share one.
//!
//! An address of the pool [floats](super::floating), and any other must be a node's own.

mod change;
mod inside;
mod room;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{
    ServiceId,
    egress::{EGRESS_LABEL, EGRESS_TO_LABEL, Egress},
    floating::{AddressPool, parse_addresses},
    spec::{NetworkAttachment, ServiceSpec},
};

use super::{Store, sets_label};
use crate::{
    check::{canary, disabled_ipv6::sysctl_for_ports},
    command::Rejection,
    level::Level,
    model::{Node, Service},
};

fn invalid(spec: &ServiceSpec, why: &str) -> Rejection {
    Rejection::Invalid(format!("service {}, label {EGRESS_LABEL}: {why}", spec.name))
}

fn parse(spec: &ServiceSpec) -> Result<Option<Egress>, Rejection> {
    let Some(addresses) = spec.labels.get(EGRESS_LABEL) else { return Ok(None) };
    let to = spec.labels.get(EGRESS_TO_LABEL).map(String::as_str);
    Egress::parse(addresses, to).map(Some).map_err(|why| invalid(spec, &why))
}

fn owns(node: &Node, address: IpAddr) -> bool {
    let further = node.spec.labels.get(EGRESS_LABEL).and_then(|label| parse_addresses(label).ok());
    [node.address.ip(), node.vtep].contains(&address)
        || further.is_some_and(|further| further.contains(&address))
}

impl Store {
    fn egress_leases(&self) -> impl Iterator<Item = (&ServiceId, &Egress)> {
        self.ingress().into_iter().flat_map(|ingress| &ingress.egress)
    }

    /// How a service's connections leave the cluster, if it has outgoing addresses.
    #[must_use]
    pub fn egress_of(&self, service: ServiceId) -> Option<&Egress> {
        self.ingress()?.egress.get(&service)
    }

    /// The same, unless only tasks from before the removal of the label use them.
    pub(crate) fn wanted_egress(&self, service: &Service) -> Option<&Egress> {
        service.egress_since.and(self.egress_of(service.id))
    }

    /// The outgoing addresses, each with the names of its services. Removed services do not count.
    #[must_use]
    pub fn outgoing_addresses(&self) -> BTreeMap<IpAddr, BTreeSet<&str>> {
        let mut all: BTreeMap<IpAddr, BTreeSet<&str>> = BTreeMap::new();
        for (id, egress) in self.egress_leases() {
            let Some(service) = self.services.get(id) else { continue };
            for address in &egress.addresses {
                all.entry(*address).or_default().insert(&service.spec.name);
            }
        }
        all
    }

    /// The nodes through which an outgoing address leads, for all that the managers know.
    #[must_use]
    pub fn outgoing_holders(&self, address: IpAddr) -> Vec<&Node> {
        if self.address_pool().is_elected(address) {
            return self.address_holders(address).collect();
        }
        self.address_owner(address).into_iter().collect()
    }

    /// The node whose own address this is. A machine that has joined again is two nodes.
    pub(crate) fn address_owner(&self, address: IpAddr) -> Option<&Node> {
        let owners = self.nodes.values().filter(|node| owns(node, address));
        owners.max_by_key(|node| (!node.status.lost, node.number))
    }

    /// Refuses outgoing addresses while a node's release lacks them.
    pub(crate) fn check_nodes_translate(&self) -> Result<(), Rejection> {
        let feature = format!("an outgoing address (label {EGRESS_LABEL})");
        self.check_every_node(Level::has_outgoing_addresses, &feature)
    }

    /// The lease that a service has with `spec`. An unchanged label leases nothing new, because an
    /// older release may have stored it without acting on it.
    pub(super) fn choose_egress(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<Option<Egress>, Rejection> {
        if !self.level.has_outgoing_addresses() {
            return Ok(None);
        }

        let held = old.and_then(|old| self.wanted_egress(old));
        let is_in_effect = held.is_some() || sets_label(EGRESS_LABEL, spec, old);
        let egress = if is_in_effect { parse(spec)? } else { None };
        if egress.is_none() && sets_label(EGRESS_TO_LABEL, spec, old) {
            let why = format!("{EGRESS_TO_LABEL} narrows an outgoing address: set one too");
            return Err(invalid(spec, &why));
        }

        if let Some(why) = egress.as_ref().and_then(|new| self.range_inside(spec, new, held)) {
            return Err(invalid(spec, &why));
        }

        for address in egress.iter().flat_map(|egress| &egress.addresses) {
            if held.is_some_and(|held| held.addresses.contains(address)) {
                continue;
            }

            self.check_nodes_translate()?;
            if let Some(why) = self.outgoing_obstacle(&self.address_pool(), *address) {
                return Err(invalid(spec, &why));
            }
        }
        Ok(egress)
    }

    /// The lease that a service has after a rollback to `previous`, and a warning. An address that
    /// is gone is restored too, since the tasks must not leave with another one.
    pub(super) fn restored_egress(
        &self,
        previous: &ServiceSpec,
    ) -> Result<(Option<Egress>, Option<Rejection>), Rejection> {
        let Some(egress) = parse(previous)? else { return Ok((None, None)) };

        let pool = self.address_pool();
        let obstacle =
            egress.addresses.iter().find_map(|address| self.outgoing_obstacle(&pool, *address));
        Ok((Some(egress), obstacle.map(|why| invalid(previous, &why))))
    }

    /// Why no node could send from an address, and what to do.
    pub(crate) fn outgoing_obstacle(&self, pool: &AddressPool, address: IpAddr) -> Option<String> {
        if pool.is_routed(address) {
            return Some(format!(
                "{address} is routed, so replies would reach any node: choose a floating address \
                 or a node's own"
            ));
        }

        for network in self.networks.values() {
            if network.subnets().any(|subnet| subnet.range.contains(address)) {
                let name = &network.spec.name;
                return Some(format!("{address} belongs to network {name}: choose another"));
            }
        }

        match (pool.contains(address), self.address_owner(address)) {
            (true, None) | (false, Some(_)) => None,
            (true, Some(node)) => Some(format!(
                "{address} belongs to node {}, and cannot float: keep it out of the address pool",
                node.name()
            )),
            (false, None) => Some(format!(
                "{address} is neither in the address pool nor a node's own: an admin adds it with \
                 `meshctl swarm update --address-pool`, or to the label {EGRESS_LABEL} of the node \
                 that has it"
            )),
        }
    }

    /// Refuses a lease that the service's tasks could not use, or for which there is no room.
    /// `floating` has the addresses at which the service is to publish its ports.
    pub(super) fn check_egress(
        &self,
        id: ServiceId,
        spec: &ServiceSpec,
        egress: Option<&Egress>,
        floating: &BTreeSet<IpAddr>,
    ) -> Result<(), Rejection> {
        if let Some(why) = egress.and_then(|egress| self.egress_conflict(spec, egress)) {
            return Err(invalid(spec, why));
        }

        self.check_address_room(id, egress, floating)
    }

    fn egress_conflict(&self, spec: &ServiceSpec, egress: &Egress) -> Option<&'static str> {
        let is_internal = |joined: &NetworkAttachment| {
            self.networks.get(&joined.network).is_some_and(|network| network.spec.internal)
        };

        if spec.task.host_network {
            Some("tasks on the host's network send as their node: use another network")
        } else if self.any_routed(&spec.networks) {
            Some("tasks on a routed IPv6 network keep their own address: use another network")
        } else if !spec.networks.is_empty() && spec.networks.iter().all(is_internal) {
            Some("all its networks are internal: add one that is not, or remove the label")
        } else if egress.addresses.iter().any(IpAddr::is_ipv6) && sysctl_for_ports(spec).is_some() {
            Some("a sysctl disables the tasks' IPv6: remove it, or the address")
        } else {
            None
        }
    }

    /// Refuses a change of the lease beside a canary, because it would reach the stable tasks too.
    pub(super) fn check_canary_egress(
        &self,
        old: &Service,
        spec: &ServiceSpec,
        egress: Option<&Egress>,
    ) -> Result<(), Rejection> {
        if self.wanted_egress(old) == egress {
            return Ok(());
        }

        let why = "the update changes its outgoing address, which both versions share";
        Err(Rejection::Precondition(canary::refusal(spec, why)))
    }

    /// Refuses the removal of the only node that has a service's outgoing address.
    pub(super) fn check_no_egress_through(&self, node: &Node) -> Result<(), Rejection> {
        for (address, services) in self.outgoing_addresses() {
            let owners = self.nodes.values().filter(|other| owns(other, address));
            if owners.map(|owner| owner.id).eq([node.id])
                && let Some(service) = services.first()
            {
                return Err(Rejection::Precondition(format!(
                    "node {} has the outgoing address {address} of service {service}: change that \
                     service first, or use `node rm --force`",
                    node.name()
                )));
            }
        }
        Ok(())
    }

    /// Makes `egress` the lease of a service.
    pub(super) fn lease_egress(&mut self, id: ServiceId, egress: Option<&Egress>) {
        if self.egress_of(id) == egress {
            return;
        }

        let network = self.ingress().map(|ingress| ingress.id);
        let Some(ingress) = network.and_then(|id| self.networks.get_mut(&id)) else { return };
        match egress {
            Some(egress) => ingress.egress.insert(id, egress.clone()),
            None => ingress.egress.remove(&id),
        };
    }
}

#[cfg(test)]
#[path = "egress_tests.rs"]
mod tests;
