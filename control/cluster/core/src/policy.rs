//! Network policy: turns the labels of services and networks into the records that nodes enforce.
//!
//! Rules apply to workloads. Every service is a workload. So is a container that is attached to an
//! overlay network, unless all its interfaces are backends of services. This module identifies a
//! workload by its [`ObjectId`].

pub(crate) mod confinement;
mod index;
pub(crate) mod labels;
mod selector;

use std::collections::BTreeSet;

use mesh_types::{
    NetworkId, ServiceId,
    policy::{Direction, Mode, POLICY, PolicyRecord, ResolvedRule, Rule, RulePeer, parse_rules},
    record::NO_SERVICE,
    spec::{Labels, NetworkAttachment},
    traffic::Identity,
};

pub(crate) use self::index::PolicyIndex;
pub use self::labels::label_warnings;
use self::{index::Relation, selector::Selector};
use crate::{
    access::stacks::is_own,
    model::{Attachment, Confinement, Confinements, Network, RemovedService, Service, User},
    store::{ObjectId, Store},
};

/// The policy records that are sent to nodes: one for each workload whose inbound or outbound
/// connections are restricted.
#[must_use]
pub fn records(store: &Store) -> Vec<PolicyRecord> {
    let derived = PolicyIndex::default().update(store, None);
    derived.into_iter().filter_map(|(_, record)| record).collect()
}

/// The policy record of one workload, or `None` if none of its connections are restricted. This
/// reads all services, so use [`records`] for more than a few workloads.
#[must_use]
pub fn record_of(store: &Store, identity: Identity) -> Option<PolicyRecord> {
    let workload = find(store, identity)?;
    let selected_by = selected_by(store);
    let is_closed = !denying_networks(store, workload).is_empty();
    derive(store, workload, is_closed, |selector| selected_by.identities(&selector))
}

/// The sorted names of the networks that deny a workload's connections by default
/// (`mesh.policy=deny`).
#[must_use]
pub fn closing_networks(store: &Store, identity: Identity) -> Vec<String> {
    let ids = find(store, identity).map(|it| denying_networks(store, it)).unwrap_or_default();
    let names = ids.iter().filter_map(|id| Some(store.networks.get(id)?.spec.name.clone()));
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Returns those of a workload's networks that have the label `mesh.policy=deny`.
///
/// A service's networks include those that its live tasks and its attached backends are on, even if
/// its spec no longer lists them. They all share the service's policy identity, and so its rules.
pub(crate) fn denying_networks(store: &Store, workload: ObjectId) -> BTreeSet<NetworkId> {
    let mut members = vec![workload];
    if let ObjectId::Service(id) = workload {
        members.extend(store.tasks.of(id).map(|task| ObjectId::Task(task.id)));
        members.extend(store.attached_for(id).map(|it| ObjectId::Attachment(it.id)));
    }
    let all = members.into_iter().flat_map(|member| closed_by(store, member));
    all.filter(|(closed, _)| *closed == workload).map(|(_, network)| network).collect()
}

/// The directions in which a service's current spec denies connections. Empty in audit mode, which
/// denies nothing.
#[must_use]
pub fn enforced_directions(store: &Store, service: &Service) -> Vec<Direction> {
    enforced_on(store, service.id, &service.spec.networks)
}

/// Like [`enforced_directions`], for a task on these networks. It must not parse the rules: the
/// store calls it while applying the log, and managers of different releases might parse them
/// differently.
pub(crate) fn enforced_on(
    store: &Store,
    id: ServiceId,
    networks: &[NetworkAttachment],
) -> Vec<Direction> {
    let enforcing = ServiceView::get(store, id).filter(|it| it.mode() == Mode::Enforce);
    let Some(service) = enforcing else { return Vec::new() };
    let is_closed = networks.iter().any(|it| store.denies(it.network));
    Direction::BOTH
        .into_iter()
        .filter(|it| {
            is_closed || service.label(it.label()).is_some() || service.bounds(*it).next().is_some()
        })
        .collect()
}

/// The directions in which a service's policy was enforced `before`, but no longer is.
pub(crate) fn opened_since(store: &Store, id: ServiceId, before: &[Direction]) -> Vec<Direction> {
    let Some(service) = store.services.get(&id) else { return Vec::new() };
    let current = enforced_directions(store, service);
    before.iter().copied().filter(|direction| !current.contains(direction)).collect()
}

/// The services that this service's rules name, but that do not exist.
pub(crate) fn unknown_services(store: &Store, id: ServiceId, direction: Direction) -> Vec<String> {
    let Some(service) = ServiceView::get(store, id) else { return Vec::new() };
    let exists = |name: &str| {
        let in_stack = service.stack.and_then(|it| store.services.named(&format!("{it}_{name}")));
        in_stack.is_some_and(|peer| peer.spec.stack() == service.stack)
            || store.services.named(name).is_some()
    };
    let names = service.rules(direction).into_iter().flatten().filter_map(|rule| match rule.peer {
        RulePeer::Service(name) if !exists(&name) => Some(name),
        _ => None,
    });
    BTreeSet::from_iter(names).into_iter().collect()
}

/// Extracts the service name from a cluster-internal DNS name: `db` from `tasks.db` or `db.app`.
pub fn service_in_name(name: &str, is_network: impl Fn(&str) -> bool) -> Option<&str> {
    let rest = name.strip_prefix("tasks.").unwrap_or(name);
    match rest.split_once('.') {
        Some((service, network)) => is_network(network).then_some(service),
        None => (rest != name).then_some(rest),
    }
}

/// Finds the peers in a service's policy rules that can never match.
///
/// These are address ranges and DNS names that point into one of the service's own networks.
/// Traffic on those networks is matched by workload identity, not by address.
pub(crate) fn ineffective_peers(
    store: &Store,
    service: &Service,
    direction: Direction,
) -> Vec<String> {
    let joined = || service.spec.networks.iter().filter_map(|it| store.networks.get(&it.network));
    let is_network = |name: &str| joined().any(|it| it.spec.name.eq_ignore_ascii_case(name));
    let is_inside = |peer: &RulePeer| match peer {
        RulePeer::Name(name) => service_in_name(&name.to_string(), is_network).is_some(),
        RulePeer::Range(range) => (joined().flat_map(Network::subnets))
            .any(|it| it.range.contains(range.ip()) && it.range.prefix() <= range.prefix()),
        _ => false,
    };
    let rules = ServiceView::get(store, service.id).and_then(|it| it.rules(direction));
    let peers = rules.into_iter().flatten().map(|rule| rule.peer).filter(is_inside);
    BTreeSet::from_iter(peers.map(|peer| peer.to_string())).into_iter().collect()
}

/// All peers that rules outside a user's control name. Each comes with the service that has the
/// rule, or with `None` for the bounds that an admin has set for another deployer.
pub(crate) fn foreign_peers(store: &Store, user: &User) -> Vec<(Option<ServiceId>, RulePeer)> {
    let mut peers = Vec::new();
    let mut confinements = Vec::from_iter(store.users.values().map(|it| (&it.id, &it.confinement)));
    for &id in store.services.keys().chain(store.removed_services.keys()) {
        let service = ServiceView::get(store, id).filter(|it| !is_own(user, it.labels));
        let rules = Direction::BOTH.into_iter().filter_map(|direction| service?.rules(direction));
        peers.extend(rules.flatten().map(|rule| (Some(id), rule.peer)));
        let outlasting = service.into_iter().flat_map(|it| it.confinements);
        confinements.extend(outlasting.filter(|(id, _)| !store.users.contains_key(id)));
    }
    for (_, confinement) in confinements.into_iter().filter(|(id, _)| **id != user.id) {
        let parsed = |direction| parse_rules(confinement.rules(direction)?, direction).ok();
        let rules = Direction::BOTH.into_iter().filter_map(parsed).flatten();
        peers.extend(rules.map(|rule| (None, rule.peer)));
    }
    peers
}

/// The fields of a service that network policy reads. They can also come from a removed service
/// that still has live tasks.
#[derive(Clone, Copy)]
struct ServiceView<'a> {
    name: &'a str,
    stack: Option<&'a str>,
    labels: &'a Labels,
    has_policy: bool,
    unselected: &'a BTreeSet<(String, String)>,
    confinements: &'a Confinements,
}

impl<'a> ServiceView<'a> {
    fn get(store: &'a Store, id: ServiceId) -> Option<Self> {
        if let Some(service) = store.services.get(&id) {
            let (spec, has_policy) = (&service.spec, service.has_policy);
            return Some(Self {
                name: &spec.name,
                stack: spec.stack(),
                labels: &spec.labels,
                has_policy,
                unselected: &service.unselected,
                confinements: &service.confinements,
            });
        }
        let removed = store.removed_services.get(&id)?;
        let (stack, has_policy) = (removed.stack.as_deref(), removed.has_policy);
        let RemovedService { name, labels, unselected, confinements, .. } = removed;
        Some(Self { name, stack, labels, has_policy, unselected, confinements })
    }

    fn label(self, name: &str) -> Option<&'a String> {
        self.labels.get(name).filter(|_| self.has_policy)
    }

    /// The service's rules for one direction, or `None` if it has no label for that direction.
    /// Labels are validated before they are stored. If one still fails to parse, it allows nothing.
    fn rules(self, direction: Direction) -> Option<Vec<Rule>> {
        Some(parse_rules(self.label(direction.label())?, direction).unwrap_or_default())
    }

    fn mode(self) -> Mode {
        let label = self.label(POLICY).filter(|_| !confines(self.confinements));
        label.and_then(|mode| mode.parse().ok()).unwrap_or_default()
    }

    /// The texts of the widest rules that admins allow the service in one direction.
    fn bounds(self, direction: Direction) -> impl Iterator<Item = &'a str> {
        self.confinements.values().filter_map(move |it| it.rules(direction))
    }
}

/// Whether one of these confinements bounds network policy.
pub(crate) fn confines(confinements: &Confinements) -> bool {
    confinements.values().any(Confinement::has_policy)
}

fn workloads(store: &Store) -> impl Iterator<Item = ObjectId> {
    let services = store.services.keys().chain(store.removed_services.keys());
    let attachments = store.attachments.keys().copied().map(ObjectId::Attachment);
    services.copied().map(ObjectId::Service).chain(attachments)
}

fn identity_of(workload: ObjectId) -> Option<Identity> {
    match workload {
        ObjectId::Service(id) => Some(Identity::of_service(id)),
        ObjectId::Attachment(id) => Some(Identity::of_task(NO_SERVICE, id)),
        _ => None,
    }
}

fn find(store: &Store, identity: Identity) -> Option<ObjectId> {
    workloads(store).find(|workload| identity_of(*workload) == Some(identity))
}

/// Whether network policy treats an attached container as a workload of its own. It does unless all
/// the container's interfaces are backends of services.
fn is_workload(attachment: &Attachment) -> bool {
    attachment.services.len() < attachment.spec.interfaces.len()
}

/// Finds the workloads whose connections are denied by default because `object` is on a network
/// with `mesh.policy=deny`. Returns (workload, network) pairs.
///
/// For a service or a live task, the workload is the service. For an attached container, it is each
/// service that the container is a backend of, and also the container itself if it is a workload.
fn closed_by(store: &Store, object: ObjectId) -> Vec<(ObjectId, NetworkId)> {
    let of_service = |id: ServiceId, joined: &[NetworkAttachment]| {
        Vec::from_iter(joined.iter().map(|it| (ObjectId::Service(id), it.network)))
    };
    let of_attachment = |attachment: &Attachment| {
        let own = is_workload(attachment).then_some(object);
        let mut all = Vec::new();
        for (interface, lease) in attachment.interfaces() {
            let service = attachment.services.get(&interface.ifname).copied();
            all.extend(service.map(ObjectId::Service).zip(lease.kind.network()));
            all.extend(own.zip(lease.kind.network()));
        }
        all
    };
    let joined = match object {
        ObjectId::Service(id) => {
            store.services.get(&id).map(|it| of_service(id, &it.spec.networks))
        }
        ObjectId::Task(id) => {
            let live = store.tasks.get(&id).filter(|task| !task.status.state.is_final());
            live.map(|task| of_service(task.service, &task.networks))
        }
        ObjectId::Attachment(id) => store.attachments.get(&id).map(of_attachment),
        ObjectId::Node(_) | ObjectId::Network(_) | ObjectId::Secret(_) => None,
    };
    joined.into_iter().flatten().filter(|(_, network)| store.denies(*network)).collect()
}

/// Finds the workloads that the rules of a service in `stack` select.
fn resolve(
    rules: Vec<Rule>,
    stack: Option<&str>,
    mut select: impl FnMut(Selector) -> BTreeSet<Identity>,
) -> Vec<ResolvedRule> {
    let resolve = |rule: Rule| {
        let selectors = Selector::of_peer(&rule.peer, stack).into_iter();
        let found = selectors.map(&mut select).find(|found| !found.is_empty());
        let mut workloads = found.unwrap_or_default();
        if let (RulePeer::Label(key, _), Some(stack)) = (&rule.peer, stack) {
            workloads = &workloads - &select(Selector::Unselected(stack.to_owned(), key.clone()));
        }
        ResolvedRule { rule, workloads }
    };
    rules.into_iter().map(resolve).collect()
}

/// Relates every workload to the selectors that match it.
fn selected_by(store: &Store) -> Relation<Selector> {
    let mut selected_by = Relation::default();
    for workload in workloads(store) {
        selected_by.set(workload, Selector::all_of(store, workload));
    }
    selected_by
}

/// Builds a workload's policy record. `is_closed` says whether the workload is on a network with
/// `mesh.policy=deny`. `select` finds the workloads that a selector matches.
fn derive(
    store: &Store,
    workload: ObjectId,
    is_closed: bool,
    mut select: impl FnMut(Selector) -> BTreeSet<Identity>,
) -> Option<PolicyRecord> {
    let (name, service) = match workload {
        ObjectId::Service(id) => ServiceView::get(store, id).map(|it| (it.name, Some(it)))?,
        ObjectId::Attachment(id) => (store.attachments.get(&id)?.spec.name.as_str(), None),
        _ => return None,
    };
    let stack = service.and_then(|it| it.stack);
    let [inbound, outbound] = Direction::BOTH.map(|direction| {
        let own = service.and_then(|it| it.rules(direction)).or(is_closed.then(Vec::new));
        let own = own.map(|rules| resolve(rules, stack, &mut select));
        service.iter().flat_map(|it| it.bounds(direction)).fold(own, |own, text| {
            let bounds = resolve(confinement::bounds(text, direction, stack), stack, &mut select);
            Some(own.map(|own| confinement::intersect(&own, &bounds)).unwrap_or(bounds))
        })
    });
    let (workload, mode) =
        (identity_of(workload)?, service.map(ServiceView::mode).unwrap_or_default());
    (inbound.is_some() || outbound.is_some()).then(|| PolicyRecord {
        workload,
        name: name.to_owned(),
        mode,
        inbound,
        outbound,
    })
}

#[cfg(test)]
pub(crate) mod tests;
