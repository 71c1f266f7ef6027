//! Decides who owns each published port on this node: the mesh, or a host program that had it
//! first.
//!
//! As with any port, the first owner keeps it, and a later `bind` fails because the port is in use.
//! If a program had the port when the service was published, the program keeps it for as long as
//! the service publishes it, even while the program restarts. The mesh still answers on that port
//! on other nodes. If the program listened only on loopback, it keeps only loopback. If it listened
//! only on IPv6, it keeps IPv6.
//!
//! A host program conflicts only at the addresses where the published port would answer. So a port
//! is checked again before it answers at more addresses, and its owner is decided again when the
//! service binds it to other addresses or links.
//!
//! This module is pure. The caller looks up which programs hold sockets, and only for the ports in
//! [`Ports::pending`].

mod claims;
mod entries;
pub(crate) mod key;
mod room;
mod shortage;
mod vacated;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use mesh_net_types::{
    binding::Place,
    ids::{NodeNumber, ServiceId},
    net::Protocol,
    record::{NO_SERVICE, RecordKey, RecordSet, ServiceRecord},
    spec::PortSpec,
};
use serde::{Deserialize, Serialize};

pub(crate) use self::room::Cut;
use self::{
    claims::{Claims, ports_differ},
    room::Room,
    vacated::Vacated,
};
pub use self::{
    entries::{Entries, Grant},
    key::PortKey,
    shortage::{Publisher, Shortage},
};
use crate::{
    family::Family, host_ports, reach::Reach, shared_ports::shared_ports, underlay::Underlay,
};

/// Where the mesh answers a published port on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Answers {
    /// Nowhere: a program of this host has the port.
    Nowhere,
    /// Everywhere except on loopback, where a host program has the port.
    Outside,
    /// At all of the published port's addresses, including loopback.
    #[default]
    Everywhere,
}

/// A published port, and its owner on this node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PublishedPort {
    /// The transport protocol.
    pub protocol: Protocol,
    /// The port.
    pub port: u16,
    /// The service that publishes the port.
    pub service: ServiceId,
    /// Where the mesh answers.
    pub answers: Answers,
    /// The name of the host program that bound the port before it was published. The program keeps
    /// the port wherever the routing mesh does not serve it: see `answers`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program: Option<String>,
    /// The name of the host program that had the port first on IPv6, and keeps it there.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub program6: Option<String>,
    /// The host addresses and links to which the service binds the port.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub places: BTreeSet<Place>,
    /// The addresses that have been checked for a conflicting host program. The published port
    /// answers only at these.
    #[serde(default)]
    pub reach: Reach,
    /// The port's room in the node's maps, which no later port can take.
    #[serde(default, skip_serializing_if = "Grant::is_empty")]
    pub room: Grant,
}

/// The host programs that listen on published ports, by port and address family. Each value holds
/// where the routing mesh can still serve the port without displacing the program, and the
/// program's name.
pub type Programs = BTreeMap<(PortKey, Family), (Answers, String)>;

/// A service's request for a port on this node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Claim {
    service: ServiceId,
    publisher: Publisher,
    room: Grant,
    places: BTreeSet<Place>,
    /// The addresses at which the service wants the port to answer.
    pub reach: Reach,
    /// The address families that must still be checked for a host program that has the port.
    unchecked: BTreeSet<Family>,
}

/// The published ports of a node, with their owners.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Ports {
    /// The ports that have been awarded either to the routing mesh or to a host program. Clones of
    /// `Ports` share this map until a port changes.
    known: Arc<BTreeMap<PortKey, PublishedPort>>,
    /// The ports that more than one service or container wants to publish. See
    /// [`Claims::contested`].
    contested: BTreeSet<PortKey>,
    held_by_containers: BTreeMap<PortKey, String>,
    /// The ports that must be checked for a conflicting host program, because they are new or are
    /// gaining addresses. A program could still bind a port just after the check, so the port stays
    /// here until such `bind` calls are blocked.
    pending: BTreeMap<PortKey, Claim>,
    /// The ports that the routing mesh was already serving when the daemon started, according to
    /// the BPF maps. The mesh keeps such a port, unless `known` records another decision.
    answered: BTreeSet<PortKey>,
    /// Whether the ports that the mesh owns must be checked again for conflicting host programs.
    recheck: bool,
    /// What the node's maps hold, if not [`Entries::FULL`].
    capacity: Option<Entries>,
    cuts: Arc<BTreeMap<PortKey, Cut>>,
    shortages: Vec<Shortage>,
    vacated: Vacated,
}

impl Ports {
    /// Starts from the state that an earlier daemon left in the kernel: the mesh answers at these
    /// ports.
    #[must_use]
    pub fn new(answered: BTreeSet<PortKey>) -> Self {
        Self { answered, ..Self::default() }
    }

    /// Sets how many entries the node's maps hold.
    #[must_use]
    pub fn with_capacity(self, capacity: Entries) -> Self {
        Self { capacity: Some(capacity), ..self }
    }

    fn room(&self) -> Room<'_> {
        let capacity = self.capacity.unwrap_or(Entries::FULL);
        Room { capacity, known: &self.known, answered: &self.answered }
    }

    /// Whether room is kept for the successor of a task or container.
    #[must_use]
    pub fn keeps_room(&self) -> bool {
        !self.vacated.is_empty()
    }

    /// Frees the room that no successor has taken in time. Returns whether [`Self::follow`] is due.
    pub fn age_kept_room(&mut self, now: Duration) -> bool {
        self.vacated.age(now)
    }

    /// Restores the ports that an earlier daemon persisted.
    pub fn restore(&mut self, saved: impl IntoIterator<Item = PublishedPort>) {
        self.known = Arc::new(saved.into_iter().map(|it| ((it.protocol, it.port), it)).collect());
    }

    /// Schedules a new check for host programs on all ports that the mesh owns. Call it when the
    /// ports are about to answer at other addresses: a host program may already listen there, such
    /// as sshd on a management interface.
    pub fn recheck_all(&mut self) {
        self.recheck = true;
    }

    /// Updates the published ports from `records`.
    ///
    /// Each port belongs either to the routing mesh or to a host program that bound it first. That
    /// decision is forgotten if the port is no longer published, or passes to another service. New
    /// ports are queued for a check for such programs.
    ///
    /// A port stops answering at a removed address at once, but answers at a new address only after
    /// that check.
    pub fn follow(&mut self, node: NodeNumber, records: &RecordSet, underlay: &Underlay) {
        let ingress = records.ingress();
        let mut claims = Claims::new(ingress, underlay);
        for (port, owners) in host_ports::of_containers(records) {
            claims.add_containers(records, port, &owners);
        }
        self.held_by_containers = host_ports::held_by_containers(records);
        if let Some(ingress) = ingress {
            let from = records.services.range((ingress.id, ServiceId::from_bits(0))..);
            for (_, service) in from.take_while(|((network, _), _)| *network == ingress.id) {
                claims.add_service(service);
            }
            for (port, addresses) in shared_ports(records) {
                claims.share(port, addresses);
            }
        }
        for ((protocol, published), (endpoint, target)) in
            host_ports::of_node(records, node, |_| true)
        {
            claims.add_host_port(endpoint, PortSpec { protocol, target, published });
        }
        claims.count_entries();
        self.room().reserve(&mut claims);

        let holdings = self.room().of_tasks(&claims);
        self.vacated.follow(&holdings);
        let inherited = |service, ports: &_| self.room().inherited(&claims, service, ports);
        let kept = self.vacated.kept(&holdings, inherited);

        let excess = self.room().fit(&mut claims, &kept);
        self.shortages = Shortage::all(&excess.refused, records);
        self.cuts = Arc::new(excess.cuts);

        self.contested = claims.contested;
        if ingress.is_some() {
            self.adopt(claims.first);
        } else {
            self.adopt_local(claims.first);
        }
    }

    /// Used instead of [`Self::adopt`] while the node has no record of the ingress network.
    ///
    /// The cluster's records may not have arrived yet, so `claims` may lack ports that services
    /// still publish. This therefore keeps the decision on who owns each such port: the mesh or a
    /// host program.
    fn adopt_local(&mut self, claims: BTreeMap<PortKey, Claim>) {
        let mut service_ports = BTreeMap::clone(&self.known);
        service_ports
            .retain(|port, known| known.service != NO_SERVICE && !claims.contains_key(port));
        let mut answered = self.answered.clone();
        answered.retain(|port| !claims.contains_key(port));
        let recheck = self.recheck;
        self.adopt(claims);
        self.recheck = recheck && !(service_ports.is_empty() && answered.is_empty());
        self.answered = answered;
        Arc::make_mut(&mut self.known).extend(service_ports);
    }

    /// Updates the published ports like [`Self::follow`], but reads only the `changed` records.
    /// `self` must be up to date with the `old` records.
    ///
    /// Returns false and changes nothing if that is not enough, for example because an unchanged
    /// record may publish one of the same ports. The caller must then use [`Self::follow`].
    pub fn follow_changes(
        &mut self,
        node: NodeNumber,
        [old, new]: [&RecordSet; 2],
        changed: &BTreeSet<RecordKey>,
        underlay: &Underlay,
    ) -> bool {
        let Some(ingress) = new.ingress().filter(|it| old.ingress() == Some(it)) else {
            return false;
        };
        let (mut claims, mut former) = (Claims::new(Some(ingress), underlay), BTreeSet::new());
        for key in changed.iter().filter(|key| ports_differ(node, [old, new], key)) {
            let service_key = match *key {
                RecordKey::Service(network, id) if network == ingress.id => (network, id),
                _ => return false,
            };
            let ports =
                old.services.get(&service_key).into_iter().flat_map(|service| &service.ports);
            former.extend(ports.map(|port| port.key()));
            new.services
                .get(&service_key)
                .into_iter()
                .for_each(|service| claims.add_service(service));
        }
        let is_taken = |port: &PortKey| {
            !former.contains(port)
                && (self.known.contains_key(port) || self.pending.contains_key(port))
        };
        if !claims.contested.is_empty()
            || !self.contested.is_disjoint(&former)
            || claims.first.keys().any(is_taken)
        {
            return false;
        }
        if former.is_empty() && claims.first.is_empty() {
            return true;
        }

        claims.count_entries();
        self.room().reserve(&mut claims);
        if !self.has_room(&claims.first, &former) {
            return false;
        }

        let known = Arc::make_mut(&mut self.known);
        let mut part = Self {
            known: Arc::new(former.iter().filter_map(|port| known.remove_entry(port)).collect()),
            pending: former.iter().filter_map(|port| self.pending.remove_entry(port)).collect(),
            ..Self::default()
        };
        part.adopt(claims.first);
        known.extend(Arc::unwrap_or_clone(part.known));
        self.pending.extend(part.pending);
        true
    }

    /// Whether all ports fit if `claims` replace the `former` ones.
    fn has_room(&self, claims: &BTreeMap<PortKey, Claim>, former: &BTreeSet<PortKey>) -> bool {
        let known = self.known.iter().map(|(port, known)| (port, &known.room));
        let new = self.pending.iter().filter(|(port, _)| !self.known.contains_key(*port));
        let all = known.chain(new.map(|(port, claim)| (port, &claim.room)));
        let staying = all.filter(|(port, _)| !former.contains(*port)).map(|(_, room)| room);
        let wanted = staying.chain(claims.values().map(|claim| &claim.room));

        let capacity = self.room().capacity.without(self.vacated.bound());
        self.shortages.is_empty() && capacity.holds(wanted.map(Grant::entries).sum())
    }

    /// Makes `claims` the complete set of ports that services and containers want to publish on
    /// this node. Ports that are new, or gain addresses, are queued for a check for conflicting
    /// host programs.
    fn adopt(&mut self, claims: BTreeMap<PortKey, Claim>) {
        let all = Arc::make_mut(&mut self.known);
        all.retain(|port, known| claims.get(port).is_some_and(|it| it.service == known.service));
        for port in std::mem::take(&mut self.answered) {
            if let Some(claim) = claims.get(&port) {
                all.entry(port).or_insert_with(|| PublishedPort::new(port, claim.service));
            }
        }
        all.retain(|port, known| {
            let is_shared = known.answers != Answers::Everywhere || known.program6.is_some();
            !is_shared || claims.get(port).is_some_and(|claim| claim.places == known.places)
        });
        let recheck = std::mem::take(&mut self.recheck);
        let pending = std::mem::take(&mut self.pending);
        for (port, mut claim) in claims {
            let mut known = all.get_mut(&port);
            if let Some(known) = &mut known {
                known.room.clone_from(&claim.room);
            }
            if known.as_ref().is_some_and(|known| known.answers == Answers::Nowhere) {
                continue;
            }
            let is_unchecked = |family: &Family| {
                recheck
                    || pending.get(&port).is_some_and(|claim| claim.unchecked.contains(family))
                    || known.as_ref().is_none_or(|known| claim.reach.exceeds(&known.reach, *family))
            };
            let unchecked: BTreeSet<Family> =
                Family::ALL.into_iter().filter(is_unchecked).collect();
            if let Some(known) = known {
                known.places.clone_from(&claim.places);
                let grows = Family::ALL.iter().any(|it| claim.reach.exceeds(&known.reach, *it));
                known.reach = if grows {
                    known.reach.intersection(&claim.reach)
                } else {
                    claim.reach.clone()
                };
            }
            if !unchecked.is_empty() {
                claim.unchecked = unchecked;
                self.pending.insert(port, claim);
            }
        }
    }

    /// The ports that must be checked for host programs. The caller looks up which programs have
    /// bound them, and passes the result to [`Ports::settle`]. Until then the mesh does not answer
    /// at a new port.
    #[must_use]
    pub fn pending(&self) -> &BTreeMap<PortKey, Claim> {
        &self.pending
    }

    /// Gives each pending port to the host program that has it, or otherwise to the mesh. Returns
    /// whether any port's owner or addresses changed.
    ///
    /// `guarded` holds the ports at which a program's `bind` already fails. A port that the mesh
    /// takes stays pending until it is in `guarded`, because a program may bind it before then.
    pub fn settle(&mut self, mut programs: Programs, guarded: &BTreeSet<PortKey>) -> bool {
        let mut changed = false;
        for (key, claim) in std::mem::take(&mut self.pending) {
            let before = self.known.get(&key);
            let mut port =
                before.cloned().unwrap_or_else(|| PublishedPort::new(key, claim.service));
            (port.places, port.reach) = (claim.places.clone(), claim.reach.clone());
            port.room.clone_from(&claim.room);
            for &family in &claim.unchecked {
                if let Some((remaining, program)) = programs.remove(&(key, family)) {
                    port.yield_to(program, family, remaining);
                }
            }
            let is_new = before != Some(&port);
            if port.opening().0 != Answers::Nowhere && (is_new || !guarded.contains(&key)) {
                self.pending.insert(key, claim);
            }
            if is_new {
                Arc::make_mut(&mut self.known).insert(key, port);
            }
            changed |= is_new;
        }
        changed
    }

    /// Returns the addresses at which the routing mesh serves `port`: see
    /// [`PublishedPort::opening`]. There are none until the node has decided whether the mesh or a
    /// host program gets the port.
    pub(crate) fn opening(&self, port: PortKey) -> (Answers, Reach) {
        let closed = || (Answers::Nowhere, Reach::default());
        self.known.get(&port).map_or_else(closed, PublishedPort::opening)
    }

    /// Where the mesh answers a published port.
    #[must_use]
    pub fn answers(&self, port: PortKey) -> Answers {
        self.known.get(&port).map_or(Answers::Nowhere, |known| known.answers)
    }

    /// The cluster's published ports that a container on this node occupies, each with the
    /// container's name. See [`held_by_containers`](crate::held_by_containers).
    #[must_use]
    pub fn held_by_containers(&self) -> &BTreeMap<PortKey, String> {
        &self.held_by_containers
    }

    /// The services and containers whose ports do not all fit into the node's maps.
    #[must_use]
    pub fn shortages(&self) -> &[Shortage] {
        &self.shortages
    }

    /// Whether none of a service's ports has found room at `address`.
    #[must_use]
    pub fn lacks_room_at(&self, service: &ServiceRecord, address: IpAddr) -> bool {
        let publisher = Publisher::Service(service.id);
        let mut known = service.ports.iter().filter_map(|port| self.known.get(&port.key()));

        self.shortages.iter().any(|shortage| shortage.publisher == publisher)
            && !known.any(|port| port.reach.covers(address))
    }

    pub(crate) fn cuts(&self) -> &Arc<BTreeMap<PortKey, Cut>> {
        &self.cuts
    }

    pub(crate) fn known(&self) -> &BTreeMap<PortKey, PublishedPort> {
        &self.known
    }

    /// All ports whose owner is known.
    pub fn iter(&self) -> impl Iterator<Item = &PublishedPort> {
        self.known.values()
    }
}

impl PublishedPort {
    /// A port that the mesh owns, at all IPv4 addresses.
    fn new((protocol, port): PortKey, service: ServiceId) -> Self {
        Self {
            protocol,
            port,
            service,
            answers: Answers::Everywhere,
            program: None,
            program6: None,
            places: BTreeSet::new(),
            reach: Reach::default(),
            room: Grant::default(),
        }
    }

    /// The number of addresses that the port has room for. A stored port may have no grant.
    fn pairs(&self) -> usize {
        self.room.pairs.max(self.reach.addresses.len())
    }

    /// Leaves the port to a host program in the address family `family`. `remaining` says where the
    /// routing mesh may still serve the port.
    ///
    /// If the program listens on a non-loopback IPv4 address, the mesh stops serving the port on
    /// IPv6 too. Without that, clients of the node's DNS name would reach the program over IPv4,
    /// but the service over IPv6.
    fn yield_to(&mut self, program: String, family: Family, remaining: Answers) {
        if family == Family::V6 {
            self.program6.get_or_insert(program);
        } else if remaining < self.answers {
            self.answers = if self.reach.is_ipv4_loopback() { Answers::Nowhere } else { remaining };
            self.program = Some(program);
        }
    }

    /// Returns the addresses at which the routing mesh serves this port. They exclude any at which
    /// a host program had the port first. If no address is left, the result is `Answers::Nowhere`,
    /// and host programs may bind the port.
    #[must_use]
    pub fn opening(&self) -> (Answers, Reach) {
        let mut reach = self.reach.clone();
        if self.program6.is_some() {
            (reach.exposure.ipv6, reach.exposure.bound6) = (false, true);
            reach.addresses.retain(|address, _| address.is_ipv4());
        }
        (if reach.is_nowhere() { Answers::Nowhere } else { self.answers }, reach)
    }
}

/// Decides where the mesh may still answer a published port, given that a host socket has the same
/// port at the address `bound`. The result applies only to the family of `bound`. A dual-stack
/// socket counts as two sockets, on `0.0.0.0` and on `::`.
///
/// `addresses` holds the node's addresses, and whether published ports answer at each. A socket
/// conflicts even if the node lacks its address, because the address may be added later, as on a
/// standby node.
#[must_use]
pub fn left_by(bound: IpAddr, reach: &Reach, addresses: &BTreeMap<IpAddr, bool>) -> Answers {
    match bound.to_canonical() {
        // A host program on `::` keeps the port for IPv6, even if the port is published only on
        // IPv4. Without that record, the program could not restart: the BPF hook that guards
        // published ports against `bind` would mistake its socket for a dual-stack one, and refuse
        // it.
        IpAddr::V6(v6) if v6.is_unspecified() => Answers::Nowhere,
        any if any.is_unspecified() && reach.has(Family::V4) => Answers::Nowhere,
        IpAddr::V4(v4) if v4.is_broadcast() => Answers::Everywhere,
        IpAddr::V6(v6) if v6.is_unicast_link_local() => Answers::Everywhere,
        bound if bound.is_multicast() || !reach.covers(bound) => Answers::Everywhere,
        bound if bound.is_loopback() => Answers::Outside,
        bound if addresses.get(&bound) == Some(&false) => Answers::Everywhere,
        _ => Answers::Nowhere,
    }
}

#[cfg(test)]
mod tests;
