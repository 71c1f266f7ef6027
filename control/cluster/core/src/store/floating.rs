//! Leases floating addresses to services, from the pool that an admin has set.
//!
//! The store does not decide which node holds an address. The nodes on its link do that among
//! themselves, so that it moves without a quorum: see `mesh_dataplane::floating`.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_types::{
    ServiceId,
    balance::{Algorithm, Balancing},
    egress::{Egress, OUTGOING_ONLY_NAME},
    floating::{ADDRESS_LABEL, ADDRESSES_MAX, POOL_LABEL, parse_addresses},
    net::Protocol,
    spec::ServiceSpec,
};

use super::{ApplyContext, Store, sets_label};
use crate::{
    check::disabled_ipv6::sysctl_for_ports,
    command::{Command, Rejection},
    level::Level,
    model::{Node, Service},
    warnings::removal_command,
};

fn invalid(spec: &ServiceSpec, why: &str) -> Rejection {
    Rejection::Invalid(format!("service {}, label {ADDRESS_LABEL}: {why}", spec.name))
}

/// The narrowest of a node's routes that has its own address is taken for its subnet.
fn is_in_subnet_of(node: &Node, address: IpAddr) -> bool {
    let own = node.description.host_routes.iter().filter(|route| route.contains(node.vtep));
    let subnet = own.max_by_key(|route| route.prefix());
    node.description.nat.is_none() && subnet.is_some_and(|subnet| subnet.contains(address))
}

impl Store {
    /// The leased floating addresses, each with its service.
    pub fn floating_addresses(&self) -> impl Iterator<Item = (IpAddr, &Service)> {
        let leases = self.ingress().into_iter().flat_map(|network| &network.floating);
        leases.filter_map(|(address, id)| Some((*address, self.services.get(id)?)))
    }

    /// Whether a connected node has taken an address from any silent one. Nobody can take a routed
    /// address from another node.
    fn has_moved(&self, address: IpAddr) -> bool {
        let mut reporting = self.nodes.values().filter(|node| node.is_reporting());
        reporting.any(|node| node.description.held_addresses.contains(&address))
            && !self.address_pool().is_routed(address)
    }

    /// The nodes that report holding a floating address, and that are not known to have failed.
    /// The last report of a silent daemon counts only if no other node holds the address.
    pub fn address_holders(&self, address: IpAddr) -> impl Iterator<Item = &Node> {
        let holds = move |node: &&Node| node.description.held_addresses.contains(&address);
        let has_moved = self.has_moved(address);

        let holders = self.nodes.values().filter(holds);
        holders.filter(move |node| node.is_reporting() || (node.serves() && !has_moved))
    }

    /// The nodes that may have a floating address, for all that the managers know. A node that
    /// seems to have failed is among them until another one has taken over, since clients may still
    /// reach it.
    pub fn address_keepers(&self, address: IpAddr) -> impl Iterator<Item = &Node> {
        let holds = move |node: &&Node| node.description.held_addresses.contains(&address);
        let has_moved = self.has_moved(address);

        self.nodes.values().filter(move |node| {
            if node.is_reporting() {
                return holds(node);
            }
            !has_moved && (holds(node) || node.description.lingering_addresses.contains(&address))
        })
    }

    /// The nodes that have not confirmed that the lease of an address has ended, and so may answer
    /// there with its former service.
    fn unreleased_by(&self, address: IpAddr) -> impl Iterator<Item = &Node> {
        // A silent standby may have claimed the address after its last report. One of release 0.4
        // may not even be on the link, so it causes only a warning.
        let standbys = self.nodes.values().filter(move |node| {
            node.description.eligible_addresses.contains_key(&address) && node.follows_leases()
        });

        // Nothing answers at an address that a node knows only as an outgoing one.
        self.address_keepers(address).chain(standbys).filter(move |node| {
            let service = node.description.eligible_addresses.get(&address);
            service.is_none_or(|name| name != OUTGOING_ONLY_NAME)
        })
    }

    /// Whether a command needs a floating address that connected nodes are about to release.
    #[must_use]
    pub fn awaits_release(&self, command: &Command) -> bool {
        let wanted = match command {
            Command::CreateService { spec, .. } | Command::UpdateService { spec, .. } => {
                spec.labels.get(ADDRESS_LABEL).and_then(|label| parse_addresses(label).ok())
            }
            Command::RollBackService { id, .. } => {
                self.services.get(id).map(|service| service.previous_floating.clone())
            }
            _ => None,
        };
        let Some(ingress) = self.ingress() else { return false };

        let wanted = wanted.into_iter().flatten();
        let mut unleased = wanted.filter(|address| !ingress.floating.contains_key(address));
        unleased.any(|address| self.unreleased_by(address).any(Node::is_reporting))
    }

    /// Refuses floating addresses while a node's release lacks them.
    pub(crate) fn check_nodes_float(&self) -> Result<(), Rejection> {
        let feature = format!("a floating address (label {ADDRESS_LABEL})");
        self.check_every_node(Level::has_floating_addresses, &feature)
    }

    /// The floating addresses that a service has with `spec`.
    pub(super) fn choose_floating(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<BTreeSet<IpAddr>, Rejection> {
        let held = old.map(|old| old.floating.clone()).unwrap_or_default();
        let label = spec.labels.get(ADDRESS_LABEL).filter(|_| self.level.has_floating_addresses());
        let addresses = match label {
            None => BTreeSet::new(),
            Some(_) if !sets_label(ADDRESS_LABEL, spec, old) => held.clone(),
            Some(label) => parse_addresses(label).map_err(|why| invalid(spec, &why))?,
        };

        let addresses = self.leasable(spec, addresses, &held)?;
        self.check_released(spec, addresses.difference(&held))?;
        Ok(addresses)
    }

    /// The floating addresses that a service has after a rollback to `previous`, and a warning. An
    /// address that can no longer be had must not keep a bad release in place.
    pub(super) fn restored_floating(
        &self,
        previous: &ServiceSpec,
        service: &Service,
        egress: Option<&Egress>,
    ) -> (BTreeSet<IpAddr>, Option<Rejection>) {
        let held = &service.floating;

        let restored = self.leasable(previous, service.previous_floating.clone(), held);
        let restored = restored.and_then(|addresses| {
            self.check_released(previous, addresses.difference(held))?;
            self.check_address_room(service.id, egress, &addresses)?;
            Ok(addresses)
        });
        match restored {
            Ok(addresses) => (addresses, None),
            Err(why) => {
                (self.leasable(previous, held.clone(), held).unwrap_or_default(), Some(why))
            }
        }
    }

    /// Returns `addresses` if a service that has `held` may lease them.
    fn leasable(
        &self,
        spec: &ServiceSpec,
        addresses: BTreeSet<IpAddr>,
        held: &BTreeSet<IpAddr>,
    ) -> Result<BTreeSet<IpAddr>, Rejection> {
        let invalid = |why: &str| invalid(spec, why);
        if addresses.is_empty() {
            return Ok(addresses);
        }
        if spec.ports.is_empty() || !spec.task.host_ports.is_empty() {
            return Err(invalid(
                "a floating address leads to ports of the routing mesh: publish a port, and none \
                 with mode=host, or remove the label",
            ));
        }
        if addresses.iter().any(IpAddr::is_ipv6) && sysctl_for_ports(spec).is_some() {
            return Err(invalid("a sysctl disables the tasks' IPv6: remove it, or the address"));
        }
        if self.floating_addresses().count() + addresses.len() > ADDRESSES_MAX + held.len() {
            return Err(Rejection::Exhausted(format!(
                "a cluster has at most {ADDRESSES_MAX} floating addresses: remove unused ones"
            )));
        }
        for address in addresses.difference(held) {
            self.check_nodes_float()?;
            self.obstacle(*address).map_or(Ok(()), |why| Err(invalid(&why)))?;
        }

        self.check_routed(spec, &self.routed_among(&addresses), held)?;
        Ok(addresses)
    }

    /// Refuses `routed` addresses that the nodes could not serve together.
    fn check_routed(
        &self,
        spec: &ServiceSpec,
        routed: &BTreeSet<IpAddr>,
        held: &BTreeSet<IpAddr>,
    ) -> Result<(), Rejection> {
        let algorithm = Balancing::in_effect(&spec.labels).algorithm;
        if !routed.is_empty() && !matches!(algorithm, Algorithm::Maglev | Algorithm::SourceHash) {
            let why = "a router moves connections to a routed address between nodes, so all must \
                       choose the same backend: use --lb maglev or source-hash";
            return Err(invalid(spec, why));
        }

        for address in routed.difference(held) {
            self.check_nodes_announce()?;

            if let Some(node) = self.nodes.values().find(|node| is_in_subnet_of(node, *address)) {
                let why = format!(
                    "{address} is routed, but lies in the subnet of node {}, whose hosts would not \
                     ask a router for it: choose another, or remove `routed:` from the pool",
                    node.name()
                );
                return Err(invalid(spec, &why));
            }
        }
        Ok(())
    }

    /// Why an address cannot be leased, and what to do.
    fn obstacle(&self, address: IpAddr) -> Option<String> {
        let cluster = &self.cluster.as_ref()?.spec;
        if !self.address_pool().contains(address) {
            let pool = cluster.labels.get(POOL_LABEL).map_or("empty", String::as_str);
            return Some(format!(
                "{address} is not in the cluster's address pool ({pool:.200}): an admin sets that \
                 with `meshctl swarm update --address-pool`"
            ));
        }
        if address.is_ipv6() && !self.publishes_ipv6() {
            let remedy = "run `meshctl swarm update --publish-ipv6` first";
            return Some(format!("published ports do not answer on IPv6: {remedy}"));
        }
        let service = self.floating_addresses().find(|(leased, _)| *leased == address);
        let service = service.map(|(_, service)| format!("service {}", service.spec.name));
        let node = self.nodes.values().find(|it| [it.address.ip(), it.vtep].contains(&address));
        let mut networks = self.networks.values();
        let network = networks.find(|it| it.subnets().any(|subnet| subnet.range.contains(address)));
        let owner = service
            .or_else(|| node.map(|node| format!("node {}", node.name())))
            .or_else(|| network.map(|network| format!("network {}", network.spec.name)));
        Some(format!("{address} belongs to {}: choose another address", owner?))
    }

    /// Refuses addresses at which another service may still answer.
    fn check_released<'a>(
        &self,
        spec: &ServiceSpec,
        addresses: impl Iterator<Item = &'a IpAddr>,
    ) -> Result<(), Rejection> {
        if !self.level.awaits_address_release() {
            return Ok(());
        }

        for address in addresses {
            self.check_flows_end(spec, *address)?;

            let serves_another = |node: &&Node| self.may_serve_another(node, *address, &spec.name);
            let Some(node) = self.unreleased_by(*address).find(serves_another) else { continue };

            let name = node.name();
            let is_holder = self.address_keepers(*address).any(|keeper| keeper.id == node.id);
            let has = if is_holder { "still has" } else { "can still claim" };
            let removal = removal_command(self, node);

            let why = format!(
                "node {name} {has} {address} by its last report, and would answer with its former \
                 service: start or reconnect meshd there, or switch that machine off and run \
                 {removal} once it is down, or choose another address"
            );
            return Err(invalid(spec, &why));
        }
        Ok(())
    }

    /// Whether a node that has not released an address may answer there with another service than
    /// `name`. To its clients, a service that is created again under its name is the same one.
    pub(crate) fn may_serve_another(&self, node: &Node, address: IpAddr, name: &str) -> bool {
        let former = node.description.eligible_addresses.get(&address);
        let Some(former) = former.filter(|former| !former.is_empty()) else { return true };

        let has_failed = !node.is_reporting() && !node.serves();
        former != name && (!has_failed || self.may_still_run(former) || self.may_have_orphans(node))
    }

    /// Whether a node may run tasks that the store has forgotten. A day after its loss, all of its
    /// tasks end at once as orphans, and leave no trace when their service is removed.
    fn may_have_orphans(&self, node: &Node) -> bool {
        let mut own = self.tasks.values().filter(|task| task.node == Some(node.id));
        node.status.lost && own.all(|task| task.status.state.is_final())
    }

    /// Whether a service exists, or has left a task on a node that has not learnt of its removal.
    fn may_still_run(&self, name: &str) -> bool {
        let removed = self.removed_services.values().filter(|service| service.name == name);
        let tasks = removed.flat_map(|service| self.tasks.of(service.id));
        let mut nodes = tasks.filter_map(|task| self.nodes.get(&task.node?));
        self.services.named(name).is_some() || nodes.any(|node| !node.is_reporting())
    }

    /// Refuses an address that another service has just given up, if both have UDP ports and a node
    /// of release 0.4 could hold it. That node would keep UDP clients with their former backends.
    fn check_flows_end(&self, spec: &ServiceSpec, address: IpAddr) -> Result<(), Rejection> {
        let has_udp =
            |spec: &ServiceSpec| spec.ports.iter().any(|port| port.protocol == Protocol::Udp);
        let is_former = |other: &Service| {
            other.previous_floating.contains(&address)
                && other.spec.name != spec.name
                && !other.removing
                && other.previous_spec.as_deref().is_some_and(has_udp)
        };
        if !has_udp(spec) || !self.services.values().any(is_former) {
            return Ok(());
        }

        let feature = format!("moving {address} between services with UDP ports");
        self.check_every_node(Level::awaits_address_release, &feature)
    }

    /// Makes `addresses` the leases of a service.
    pub(super) fn lease_floating(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        name: &str,
        addresses: &BTreeSet<IpAddr>,
    ) {
        let Some(ingress) = self.ingress() else { return };
        let held = ingress.floating.iter().filter(|(_, owner)| **owner == id);
        let changed = held.map(|(address, _)| address).ne(addresses).then_some(ingress.id);
        let Some(ingress) = changed.and_then(|id| self.networks.get_mut(&id)) else { return };
        let before = Vec::from_iter(ingress.floating.extract_if(.., |_, owner| *owner == id));
        ingress.floating.extend(addresses.iter().map(|address| (*address, id)));
        at.touch(&mut ingress.meta);

        if !self.level.awaits_address_release() {
            return;
        }
        for (address, _) in before.into_iter().filter(|(address, _)| !addresses.contains(address)) {
            self.note_former_service(at, address, name);
        }
    }

    /// Notes an address's service for the nodes of release 0.4 that hold it or are silent, since
    /// they do not report it. A node's next report replaces the note.
    fn note_former_service(&mut self, at: ApplyContext, address: IpAddr, name: &str) {
        let unaware = self.nodes.values().filter(|node| {
            let noted = &node.description.eligible_addresses;
            !node.follows_leases()
                && !node.status.has_left()
                && (!node.is_reporting() || node.description.held_addresses.contains(&address))
                && !noted.contains_key(&address)
                && noted.len() < ADDRESSES_MAX
        });
        for id in Vec::from_iter(unaware.map(|node| node.id)) {
            if let Some(node) = self.nodes.get_mut(&id) {
                node.description.eligible_addresses.insert(address, name.to_owned());
                at.touch(&mut node.meta);
            }
        }
    }
}

#[cfg(test)]
#[path = "floating_tests.rs"]
pub(super) mod tests;
