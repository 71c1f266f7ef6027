//! Decides when the network policy labels of services and networks are in effect, and for how long.
//!
//! This module never parses a rule. So a later release can extend the rules' syntax, and its
//! managers still apply the log exactly as this release does.

use std::collections::BTreeSet;

use mesh_types::{
    NetworkId, ServiceId,
    policy::{ALLOW_FROM, ALLOW_TO, DENY, POLICY},
    spec::{NetworkSpec, ServiceSpec},
};

use super::Store;
use crate::{
    command::Rejection,
    level::Level,
    model::{Attachment, RemovedService, Service},
    policy::{confines, labels::LABELS},
};

/// Whether `spec` adds or changes a network policy label, compared with `old`.
fn sets_label(spec: &ServiceSpec, old: Option<&Service>) -> bool {
    LABELS.into_iter().any(|label| {
        let value = spec.labels.get(label);
        value.is_some() && value != old.and_then(|old| old.spec.labels.get(label))
    })
}

/// Whether a new spec asks for network policy. Unchanged labels do not count if they were set under
/// a release that ignored them: see [`Service::has_policy`].
pub(crate) fn asks_for_policy(spec: &ServiceSpec, old: Option<&Service>) -> bool {
    sets_label(spec, old.filter(|old| !old.has_policy))
}

impl Store {
    /// Whether the network policy labels of `spec` will be in effect once it is stored. The result
    /// becomes [`Service::has_policy`].
    pub(super) fn will_have_policy(&self, spec: &ServiceSpec, old: Option<&Service>) -> bool {
        self.level.has_policy() && asks_for_policy(spec, old)
    }

    /// Whether a new network will deny its members' connections by default. The result becomes
    /// [`crate::model::Network::denies`].
    pub(super) fn will_deny(&self, spec: &NetworkSpec) -> bool {
        let is_requested = spec.labels.get(POLICY).is_some_and(|value| value == DENY);
        is_requested && self.level.has_policy() && !spec.ingress
    }

    /// Whether a network denies its members' connections by default (`mesh.policy=deny`).
    pub(crate) fn denies(&self, network: NetworkId) -> bool {
        self.networks.get(&network).is_some_and(|network| network.denies)
    }

    /// Refuses network policy while any node's release is too old to enforce it.
    pub(crate) fn check_nodes_enforce(&self) -> Result<(), Rejection> {
        let what = format!("network policy (labels {ALLOW_FROM}, {ALLOW_TO} and {POLICY})");
        self.check_every_node(Level::has_policy, &what)
    }

    /// Refuses new or changed policy labels while any node's release is too old to enforce them. A
    /// service may still keep or remove its existing labels.
    pub(super) fn check_policy(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<(), Rejection> {
        match sets_label(spec, old.filter(|old| old.has_policy)) {
            true => self.check_nodes_enforce(),
            false => Ok(()),
        }
    }

    /// Refuses to attach a container to a `mesh.policy=deny` network if another of the container's
    /// interfaces would escape that policy.
    ///
    /// An interface that is a backend of a service follows that service's rules. So it escapes,
    /// unless the container is also a backend of the same service on a denying network. Extending
    /// the denial to the service is no solution: one container could then cut off all of the
    /// service's tasks.
    pub(super) fn check_attached_policy(&self, new: &Attachment) -> Result<(), Rejection> {
        let denying = new.interfaces().filter_map(|(interface, lease)| {
            self.denies(lease.kind.network()?).then_some(interface)
        });
        let denying = Vec::from_iter(denying);
        let Some(first) = denying.first() else { return Ok(()) };
        let is_closed = |id| denying.iter().any(|it| new.services.get(&it.ifname) == Some(id));
        let Some((ifname, _)) = new.services.iter().find(|(_, id)| !is_closed(*id)) else {
            return Ok(());
        };
        Err(Rejection::Precondition(format!(
            "container {} is on network {}, which has {POLICY}={DENY}, but its {ifname} would \
             follow the rules of another service: name the same service on both networks, or none",
            new.spec.name, first.network
        )))
    }

    /// The names of the services and networks whose policy labels are in effect.
    pub(crate) fn policy_users(&self) -> BTreeSet<&str> {
        let services =
            self.services.values().filter(|it| it.has_policy || confines(&it.confinements));
        let removed =
            self.removed_services.values().filter(|it| it.has_policy || confines(&it.confinements));
        let networks = self.networks.values().filter(|network| network.denies);
        (services.map(|service| service.spec.name.as_str()))
            .chain(removed.map(|service| service.name.as_str()))
            .chain(networks.map(|network| network.spec.name.as_str()))
            .collect()
    }

    /// The attachments that are backends of a service.
    pub(crate) fn attached_for(&self, service: ServiceId) -> impl Iterator<Item = &Attachment> {
        self.attachments.values().filter(move |it| it.services.values().any(|id| *id == service))
    }

    fn has_members(&self, service: ServiceId) -> bool {
        self.tasks.of(service).next().is_some() || self.attached_for(service).next().is_some()
    }

    /// Keeps a [`RemovedService`] if tasks or attachments outlive the service, so that its network
    /// policy still applies to them.
    pub(super) fn retain_removed_service(&mut self, service: Service) {
        let abandoned = self.abandoned_at_removal(&service);
        let Service { id, spec, has_policy, unselected, confinements, .. } = service;
        if self.level.has_policy() && self.has_members(id) {
            let stack = spec.stack().map(str::to_owned);
            let ServiceSpec { name, labels, .. } = spec;
            let removed = RemovedService {
                id,
                name,
                stack,
                labels,
                has_policy,
                abandoned,
                unselected,
                confinements,
            };
            self.removed_services.insert(id, removed);
        } else {
            self.lease_egress(id, None);
        }
    }

    /// Forgets each of these removed services that has no task or attachment left.
    pub(super) fn prune_removed_services(&mut self, ids: impl IntoIterator<Item = ServiceId>) {
        for id in ids {
            if self.removed_services.contains_key(&id) && !self.has_members(id) {
                self.removed_services.remove(&id);
                self.lease_egress(id, None);
            }
        }
    }
}
