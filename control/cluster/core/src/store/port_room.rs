//! Refuses new ports that would not fit into a node's maps. What the managers cannot foresee,
//! each node leaves out by itself (`mesh_dataplane::ports`).
//!
//! Only growth is refused, and only before a command is proposed. So whatever the store has still
//! loads, scales and rolls back, and managers of all releases apply the log alike.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Add,
};

use ipnetwork::IpNetwork;
use mesh_types::{
    NodeId, ServiceId, TaskId,
    binding::{Bindings, Place},
    floating::AddressPool,
    port_ranges::{NODE_PAIRS_MAX, NODE_PORTS_MAX},
    spec::{PortSpec, ServiceMode, ServiceSpec, TaskSpec},
};

use super::{Store, bindings::bindings, table::PortKey};
use crate::{
    command::Rejection,
    model::{AttachmentSpec, Node, Service},
};

/// Some ports, summed up so that their [`Entries`] on any node follow quickly.
#[derive(Clone, Default)]
struct Demand {
    /// The number of ports that nobody else can have too.
    exclusive: usize,
    /// The other ports, which count once however many services share them.
    shareable: BTreeSet<PortKey>,
    /// The number of ports that are bound to each place.
    bound: BTreeMap<Place, usize>,
}

impl Demand {
    fn of(ports: &[PortSpec], bindings: &Bindings) -> Self {
        let mut demand = Self::default();
        demand.include(ports, bindings);
        demand
    }

    fn include(&mut self, ports: &[PortSpec], bindings: &Bindings) {
        if bindings.is_empty() {
            self.exclusive += ports.len();
            return;
        }

        for port in ports {
            if port.published == 0 {
                self.exclusive += 1;
            } else {
                self.shareable.insert(port.key());
            }
            for place in BTreeSet::from_iter(bindings.of(*port)) {
                *self.bound.entry(place.clone()).or_default() += 1;
            }
        }
    }
}

/// What some ports take of one node's maps.
#[derive(Clone, Copy)]
struct Entries {
    ports: usize,
    pairs: usize,
}

impl Add for Entries {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { ports: self.ports + other.ports, pairs: self.pairs + other.pairs }
    }
}

/// The service or container whose ports change.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Service(ServiceId),
    Container(TaskId),
}

/// Counts entries on the nodes of one store.
struct Room<'a> {
    store: &'a Store,
    /// The leased floating addresses, and those that are about to be.
    floating: BTreeSet<IpAddr>,
    pool: AddressPool,
    /// Whose stored ports are left out.
    owner: Option<Owner>,
}

impl<'a> Room<'a> {
    fn new(store: &'a Store, owner: Option<Owner>) -> Self {
        let floating = store.floating_addresses().map(|(address, _)| address).collect();
        Self { store, floating, pool: store.address_pool(), owner }
    }

    /// The ports of the other services, which every node has.
    fn mesh_ports(&self) -> Demand {
        let mut demand = Demand::default();
        for service in self.store.services.values() {
            if self.owner != Some(Owner::Service(service.id)) {
                demand.include(&service.ports, &service.bindings());
            }
        }
        demand
    }

    /// The entries for the host ports of the other tasks and containers on a node.
    fn host_ports(&self, node: &Node) -> Entries {
        let mut demand = Demand::default();
        // A task and its successor hold a port together.
        let mut seen = BTreeSet::new();
        let holders = self.store.host_ports.get(&node.id).into_iter().flatten();
        for task in holders.filter_map(|id| self.store.tasks.get(id)) {
            // The tasks of a removed service are about to end, and its ports are free for others.
            let stays = self.store.services.contains_key(&task.service);
            let is_other = self.owner != Some(Owner::Service(task.service));

            if stays && is_other && !task.spec.host_network {
                let ports = task.host_ports.iter().copied().filter(|port| seen.insert(port.key()));
                demand.include(&Vec::from_iter(ports), &self.store.bindings_of(task));
            }
        }

        for container in self.store.attachments.on(node.id) {
            if self.owner != Some(Owner::Container(container.id)) {
                demand.include(&container.spec.ports(), &container.spec.bindings());
            }
        }
        self.entries(node, &demand)
    }

    fn entries(&self, node: &Node, demand: &Demand) -> Entries {
        let pairs = demand.bound.iter().map(|(place, ports)| ports * self.addresses(node, place));
        Entries { ports: demand.exclusive + demand.shareable.len(), pairs: pairs.sum() }
    }

    /// How many addresses a node has at a place, as far as its description tells.
    fn addresses(&self, node: &Node, place: &Place) -> usize {
        let has_ipv6 = self.store.publishes_ipv6();
        let own = node.description.zone.answering.iter();
        let own = own.filter(|(address, _)| address.is_ipv4() || has_ipv6);
        match place {
            Place::Link(name) if name == "lo" => 1 + usize::from(has_ipv6),
            // Nodes list their links' addresses only for the zone.
            Place::Link(name) => own.filter(|(_, link)| link == name).count().max(1),
            Place::Address(address) if address.is_loopback() => 1,
            // Every node on its link is prepared to hold the address, and any for a routed one.
            Place::Address(address) if self.floating.contains(address) => {
                let mut routes = node.description.host_routes.iter();
                let is_on_link = routes.any(|route| route.contains(*address));
                usize::from(is_on_link || self.pool.is_routed(*address))
            }
            Place::Address(address) => {
                let mut known = own.map(|(own, _)| *own).chain(node.own_addresses());
                let is_reported =
                    node.description.extra_routes.contains(&IpNetwork::from(*address));
                usize::from(is_reported || known.any(|own| own == *address))
            }
        }
    }
}

/// Refuses a number of entries that both grows and exceeds its limit.
fn check_growth(
    owner: &str,
    node: &Node,
    before: Entries,
    after: Entries,
) -> Result<(), Rejection> {
    let excess = if after.ports > before.ports.max(NODE_PORTS_MAX) {
        format!("{} ports, but at most {NODE_PORTS_MAX} fit: publish fewer ports", after.ports)
    } else if after.pairs > before.pairs.max(NODE_PAIRS_MAX) {
        format!(
            "{} pairs of port and address, but at most {NODE_PAIRS_MAX} fit: publish fewer ports, \
             or on fewer addresses",
            after.pairs
        )
    } else {
        return Ok(());
    };
    Err(Rejection::Exhausted(format!(
        "with {owner}, node {} would answer at {excess}",
        node.name()
    )))
}

/// The host ports that take entries. A task in the host's network binds its own.
fn forwarded(task: &TaskSpec) -> &[PortSpec] {
    if task.host_network { &[] } else { &task.host_ports }
}

impl Store {
    /// Checks that every node has room for a service's published ports, and that its tasks can find
    /// a node with room for their host ports.
    pub(crate) fn check_room_for_service(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        let host_ports = forwarded(&spec.task);
        if spec.ports.is_empty() && host_ports.is_empty() {
            return Ok(());
        }

        // An address that cannot be leased is refused when the command is applied.
        let floating = self.choose_floating(spec, old).unwrap_or_default();
        let places = bindings(spec, self.will_bind(spec, old), &floating);
        let old_places = old.map(Service::bindings).unwrap_or_default();
        let old_ports = old.map(|old| old.spec.ports.as_slice()).unwrap_or_default();
        let old_host_ports = old.map(|old| forwarded(&old.spec.task)).unwrap_or_default();
        if places == old_places && spec.ports == old_ports && host_ports == old_host_ports {
            return Ok(());
        }

        let mut room = Room::new(self, old.map(|old| Owner::Service(old.id)));
        room.floating.extend(floating);
        let mut mesh_before = room.mesh_ports();
        let mut mesh_after = mesh_before.clone();
        mesh_before.include(old_ports, &old_places);
        mesh_after.include(&spec.ports, &places);
        let task_before = Demand::of(old_host_ports, &old_places);
        let task_after = Demand::of(host_ports, &places);

        let owner = format!("service {}", spec.name);
        let mut with_task = Vec::new();
        for node in self.nodes.values().filter(|node| !node.status.has_left()) {
            let others = room.host_ports(node);
            let before = others + room.entries(node, &mesh_before);
            let after = others + room.entries(node, &mesh_after);
            check_growth(&owner, node, before, after)?;

            let before = before + room.entries(node, &task_before);
            let after = after + room.entries(node, &task_after);
            with_task.push(check_growth(&owner, node, before, after));
        }

        let runs_everywhere = spec.mode == ServiceMode::Global && spec.task.constraints.is_empty();
        if !runs_everywhere && with_task.iter().any(Result::is_ok) {
            return Ok(());
        }
        with_task.into_iter().collect()
    }

    /// Checks that a node has room for the ports of a container on its overlays.
    pub(crate) fn check_room_for_container(
        &self,
        node: NodeId,
        id: TaskId,
        spec: &AttachmentSpec,
    ) -> Result<(), Rejection> {
        let Some(node) = self.nodes.get(&node) else { return Ok(()) };
        if spec.interfaces.iter().all(|interface| interface.ports.is_empty()) {
            return Ok(());
        }

        let room = Room::new(self, Some(Owner::Container(id)));
        let others = room.host_ports(node) + room.entries(node, &room.mesh_ports());
        let with = |spec: &AttachmentSpec| {
            others + room.entries(node, &Demand::of(&spec.ports(), &spec.bindings()))
        };
        let before = self.attachments.get(&id).map_or(others, |old| with(&old.spec));
        check_growth(&format!("container {}", spec.name), node, before, with(spec))
    }
}

#[cfg(test)]
#[path = "port_room_tests.rs"]
mod tests;
