//! Derives the zone's names and their addresses from the cluster's records.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use hickory_proto::{op::ResponseCode, rr::Name};
use mesh_net_types::{
    NodeNumber, ServiceId,
    binding::{Bindings, Place},
    record::{EndpointState, NetworkRecord, NodeRecord, RecordSet},
    spec::PortSpec,
    zone::{APEX, SERVERS, ZoneNode, is_private},
};

use super::{Zone, absolute, standing::Standing};

/// The most nodes in one answer, which then fits in 512 bytes.
const NODES_MAX: usize = 8;

/// The zone at one moment.
#[derive(Debug)]
pub struct Contents {
    /// In DNS order, so the names below a name follow it directly. `None` stands for addresses that
    /// this node cannot know.
    names: BTreeMap<Name, Option<Vec<IpAddr>>>,
    standing: Standing,
    pub(super) serial: u32,
}

impl Contents {
    /// `silent` are the nodes whose data paths do not answer this node. `rotation` chooses among
    /// the nodes if there are more than an answer has.
    #[must_use]
    pub fn new(
        zone: &Zone,
        records: &RecordSet,
        silent: &BTreeSet<NodeNumber>,
        rotation: usize,
    ) -> Option<Self> {
        Self::with_standing(zone, records, silent, rotation, Standing::Current, &[])
    }

    /// Like [`Self::new`], but only with what a node of this standing can know. `held` are the
    /// floating addresses that it holds.
    #[must_use]
    pub fn with_standing(
        zone: &Zone,
        records: &RecordSet,
        silent: &BTreeSet<NodeNumber>,
        rotation: usize,
        standing: Standing,
        held: &[IpAddr],
    ) -> Option<Self> {
        let nobody = BTreeSet::new();
        let silent = if standing == Standing::Deaf { &nobody } else { silent };

        let ingress = records.ingress()?;
        let alive = records.nodes.values().filter(|node| !node.lost);
        let (unheard, mut nodes): (Vec<_>, Vec<_>) = alive
            .filter_map(|node| Some((node, node.in_zone.as_deref()?)))
            .partition(|(node, _)| silent.contains(&node.number));
        let first = rotation.checked_rem(nodes.len()).unwrap_or(0);
        nodes.rotate_left(first);
        let others = nodes.iter().flat_map(|(_, it)| seen_from_outside(it, &it.own.serving));
        let mut servers = BTreeSet::from_iter(others.take(NODES_MAX));
        if servers.is_empty() {
            servers.extend(&zone.own);
        }
        let cluster = Cluster::new(records, ingress, nodes, unheard, silent);
        let mut names = BTreeMap::new();
        for (name, service) in &ingress.dns_names {
            // `shop` and its full name are two leases. The short one sorts first, and wins.
            if let Some(name) = qualified(name, &zone.origin) {
                names.entry(name).or_insert_with(|| cluster.addresses(*service, standing, held));
            }
        }
        names.entry(zone.origin.clone()).or_insert_with(|| {
            matches!(standing, Standing::Current | Standing::Halted).then(Vec::new)
        });
        let servers = (standing != Standing::CutOff).then(|| Vec::from_iter(servers));
        names.insert(zone.origin.prepend_label(SERVERS).ok()?, servers);
        Some(Self { names, standing, serial: records.revision.get() as u32 })
    }

    /// Gives no answer for a leased name that is known to have changed.
    pub fn withhold(&mut self, zone: &Zone, name: &str) {
        if let Some(name) = qualified(name, &zone.origin) {
            self.names.insert(name, None);
        }
    }

    /// The addresses of a name in the zone. The error is NXDOMAIN, or SERVFAIL for what this node
    /// cannot know. Wildcards match as in RFC 4592.
    pub(super) fn find(&self, name: &Name) -> Result<&[IpAddr], ResponseCode> {
        let unknown = match self.standing {
            Standing::Current | Standing::Halted => ResponseCode::NXDomain,
            Standing::Unconfirmed | Standing::Deaf => ResponseCode::ServFail,
            Standing::Minority | Standing::Behind | Standing::CutOff => {
                // Any other name may have a service by now, also one that a wildcard matches.
                let known = self.names.get(name).and_then(Option::as_deref);
                return known.ok_or(ResponseCode::ServFail);
            }
        };

        let wildcard = || {
            let mut ancestors = (0..name.iter().count()).rev().map(|labels| name.trim_to(labels));
            let closest = ancestors.find(|ancestor| self.exact(ancestor).is_some())?;
            self.exact(&closest.prepend_label("*").ok()?)
        };
        self.exact(name).or_else(wildcard).unwrap_or(Err(unknown))
    }

    /// A name exists also if only names below it do. Resolvers would otherwise not ask for those.
    fn exact(&self, name: &Name) -> Option<Result<&[IpAddr], ResponseCode>> {
        let (next, addresses) = self.names.range(name..).next()?;
        if next == name {
            return Some(addresses.as_deref().ok_or(ResponseCode::ServFail));
        }
        name.zone_of(next).then_some(Ok(&[]))
    }
}

/// The full name of a lease, which may be written with or without the zone's name.
fn qualified(name: &str, origin: &Name) -> Option<Name> {
    if name == APEX {
        return Some(origin.clone());
    }
    let name = absolute(name).ok()?;
    if origin.zone_of(&name) { Some(name) } else { name.append_domain(origin).ok() }
}

/// Replaces a node's addresses with its public ones, if it has any.
fn seen_from_outside(node: &ZoneNode, own: &[IpAddr]) -> Vec<IpAddr> {
    if node.public.is_empty() {
        return own.to_vec();
    }
    let has_family = |public: &&IpAddr| own.iter().any(|own| own.is_ipv4() == public.is_ipv4());
    node.public.iter().filter(has_family).copied().collect()
}

/// A service's published ports on one node.
type Ports<'a> = (&'a [PortSpec], &'a Bindings);

struct Cluster<'a> {
    records: &'a RecordSet,
    ingress: &'a NetworkRecord,
    /// The healthy nodes.
    nodes: Vec<(&'a NodeRecord, &'a ZoneNode)>,
    /// The nodes that do not answer this one, though the managers have not given them up.
    unheard: Vec<(&'a NodeRecord, &'a ZoneNode)>,
    /// The `mode=host` ports of ready tasks.
    host_ports: BTreeMap<(ServiceId, NodeNumber), Ports<'a>>,
    /// The services with a ready task.
    served: BTreeSet<ServiceId>,
    /// The services with a ready task on a node that answers.
    reached: BTreeSet<ServiceId>,
    /// Whether no other node answers.
    is_alone: bool,
}

impl<'a> Cluster<'a> {
    fn new(
        records: &'a RecordSet,
        ingress: &'a NetworkRecord,
        nodes: Vec<(&'a NodeRecord, &'a ZoneNode)>,
        unheard: Vec<(&'a NodeRecord, &'a ZoneNode)>,
        silent: &BTreeSet<NodeNumber>,
    ) -> Self {
        let tasks = || records.endpoints_on(ingress.id);
        let ready = || tasks().filter(|task| task.state == EndpointState::Ready);
        let served: BTreeSet<ServiceId> = ready().map(|task| task.service).collect();
        let last_resorts =
            tasks().filter(|task| task.last_resort && !served.contains(&task.service));

        let mut host_ports = BTreeMap::new();
        let mut reached = BTreeSet::new();
        for task in ready().chain(last_resorts) {
            if !task.host_ports.is_empty() {
                host_ports
                    .insert((task.service, task.node), (&task.host_ports[..], &task.bindings));
            }
            if !silent.contains(&task.node) {
                reached.insert(task.service);
            }
        }

        let answering =
            records.nodes.values().filter(|node| !node.lost && !silent.contains(&node.number));
        let is_alone = answering.count() <= 1;
        Self { records, ingress, nodes, unheard, host_ports, served, reached, is_alone }
    }

    /// Returns `None` if this node cannot know the addresses.
    fn addresses(
        &self,
        service: ServiceId,
        standing: Standing,
        held: &[IpAddr],
    ) -> Option<Vec<IpAddr>> {
        let is_reached = self.reached.contains(&service);
        let standing = match standing {
            Standing::Halted if is_reached || !self.served.contains(&service) => Standing::Current,
            other => other,
        };
        if standing != Standing::Current && !is_reached {
            return None;
        }

        let floating = self.ingress.floating.iter().filter(|(_, owner)| **owner == service);
        let mut floating: Vec<IpAddr> = floating.map(|(address, _)| *address).collect();
        if !floating.is_empty() {
            // A sole survivor takes every address that can still answer.
            let is_sole = self.is_alone && standing != Standing::Current;
            if is_sole || matches!(standing, Standing::Behind | Standing::CutOff) {
                floating.retain(|address| held.contains(address));
            }
            return (!floating.is_empty()).then_some(floating);
        }

        // Clients may well reach the nodes that this one does not.
        let is_apart = matches!(standing, Standing::Minority | Standing::CutOff);
        if is_apart || self.has_host_ports(service) && !is_reached {
            return None;
        }

        // A drained node still answers, but it may be about to go.
        let listed = |nodes: &[(&NodeRecord, &ZoneNode)]| {
            let active = self.of_nodes(nodes, service, false);
            if active.is_empty() { self.of_nodes(nodes, service, true) } else { active }
        };
        let addresses = listed(&self.nodes);

        // An empty answer is a denial too, so it must not rest on this node's own probes.
        if addresses.is_empty()
            && (standing != Standing::Current || !listed(&self.unheard).is_empty())
        {
            return None;
        }
        Some(addresses)
    }

    fn has_host_ports(&self, service: ServiceId) -> bool {
        let all = (service, NodeNumber::MIN)..=(service, NodeNumber::MAX);
        self.host_ports.range(all).next().is_some()
    }

    fn of_nodes(
        &self,
        nodes: &[(&NodeRecord, &ZoneNode)],
        service: ServiceId,
        drained: bool,
    ) -> Vec<IpAddr> {
        let everywhere = self.records.services.get(&(self.ingress.id, service));
        let nodes = nodes.iter().filter(|(node, _)| node.drained == drained);
        let clear = nodes.clone().filter(|(_, in_zone)| in_zone.own.obstructed.is_empty());
        let obstructed = nodes.filter(|(_, in_zone)| !in_zone.own.obstructed.is_empty());

        let answering = clear.chain(obstructed).filter_map(|(node, in_zone)| {
            // If the service has host ports too, only its tasks' nodes have all its ports.
            let ports = match self.has_host_ports(service) {
                true => *self.host_ports.get(&(service, node.number))?,
                false => everywhere.map(|it| (&it.ports[..], &it.bindings))?,
            };
            let has_ipv6 = self.ingress.publish_ipv6 && node.ipv6;
            Some(entrances(in_zone, ports, has_ipv6)).filter(|it| !it.is_empty())
        });
        without_obstructed(&Vec::from_iter(answering.take(NODES_MAX).flatten()))
    }
}

/// An address for an answer.
struct Entrance {
    address: IpAddr,
    is_obstructed: bool,
}

/// Leaves out the obstructed addresses, unless they are most of their family. Such a cause is the
/// site's own set-up, as on a LAN without a router, and the few other nodes would get all clients.
fn without_obstructed(all: &[Entrance]) -> Vec<IpAddr> {
    let mut listed = BTreeSet::new();
    for is_ipv4 in [true, false] {
        let family = all.iter().filter(|entrance| entrance.address.is_ipv4() == is_ipv4);
        let (obstructed, mut kept): (Vec<&Entrance>, _) =
            family.partition(|entrance| entrance.is_obstructed);

        if obstructed.len() > kept.len() {
            kept.extend(obstructed);
        }
        listed.extend(kept.iter().map(|entrance| entrance.address));
    }
    listed.into_iter().collect()
}

/// A node's best address of each family at which one of the ports answers.
fn entrances(node: &ZoneNode, (ports, bindings): Ports, has_ipv6: bool) -> Vec<Entrance> {
    let is_held =
        |it: &PortSpec| node.held_ports.contains(&format!("{}/{}", it.published, it.protocol));
    if !node.held_ports.is_empty() && ports.iter().any(is_held) {
        return Vec::new();
    }
    let answers = |(address, link): &&(IpAddr, String)| {
        let allows = |place: &Place| match place {
            Place::Address(all) if all.is_unspecified() => all.is_ipv4() == address.is_ipv4(),
            Place::Address(one) => one == address,
            Place::Link(name) => name == link,
        };
        ports.iter().any(|it| bindings.of(*it).next().is_none() || bindings.of(*it).any(allows))
    };
    let all = node.own.answering.iter().filter(answers).map(|(address, _)| *address);

    // Outside clients have no use for a private address in place of a public one.
    let is_stand_in = |address: &IpAddr| {
        let mut lost = node.own.without_carrier.iter().filter(answers);
        is_private(*address)
            && lost.any(|(lost, _)| !is_private(*lost) && lost.is_ipv4() == address.is_ipv4())
    };
    let all = all.filter(|address| !is_stand_in(address));
    let best = [all.clone().find(IpAddr::is_ipv4), all.clone().find(|it| has_ipv6 && it.is_ipv6())];

    let mut found = Vec::new();
    for own in best.into_iter().flatten() {
        let is_obstructed = node.own.obstructed.contains(&own);
        let outside = seen_from_outside(node, &[own]).into_iter();
        found.extend(outside.map(|address| Entrance { address, is_obstructed }));
    }
    found
}
