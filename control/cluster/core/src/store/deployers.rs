//! Records on a service the limits that it has because a deployer controls it.
//!
//! A check at deployment cannot see who will join a network later, nor outlast the user. These
//! limits are stored with the service, and nodes get them with its records and tasks.

use std::collections::BTreeSet;

use mesh_types::{
    Revision, ServiceId,
    policy::Direction,
    record::PrivateAliases,
    spec::{Labels, NetworkAttachment, ServiceSpec},
};

use super::Store;
use crate::{
    access::{
        hides_outside_names,
        stacks::{STACK_LABEL, is_own},
    },
    model::{Confinements, GrantKind, HostnameScope, Service, User, UserRole},
};

/// Whether a list of rules has `peer`, and not only a longer one that begins with it.
fn has_peer(rules: &str, peer: &str) -> bool {
    let ends_peer = |next: char| next.is_whitespace() || matches!(next, ',' | ':');
    rules.split(peer).skip(1).any(|rest| rest.chars().next().is_none_or(ends_peer))
}

impl Store {
    /// The users who may change a service with this spec.
    pub(crate) fn deployers<'a>(&'a self, spec: &'a ServiceSpec) -> impl Iterator<Item = &'a User> {
        self.users.values().filter(|user| is_own(user, &spec.labels))
    }

    /// The [`Service::confinements`] of a spec. If the stack has no deployer, those of `old` stay.
    pub(super) fn confinements(&self, spec: &ServiceSpec, old: Option<&Service>) -> Confinements {
        if self.deployers(spec).next().is_none() {
            return old.map(|old| old.confinements.clone()).unwrap_or_default();
        }
        let confined = self.deployers(spec).filter(|user| !user.confinement.is_default());
        confined.map(|user| (user.id, user.confinement.clone())).collect()
    }

    /// The [`Service::private_aliases`] of a new spec. An alias that `old` already had in public
    /// stays public.
    pub(super) fn private_aliases(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Option<Box<PrivateAliases>> {
        let before = old.and_then(|old| old.private_aliases.as_deref());
        let has_deployer = self.deployers(spec).next().is_some();
        let is_private = |joined: &NetworkAttachment, alias: &String| {
            let had =
                |it: &NetworkAttachment| it.network == joined.network && it.aliases.contains(alias);
            before.is_some_and(|before| before.aliases.contains(alias))
                || has_deployer && !old.is_some_and(|old| old.spec.networks.iter().any(had))
        };
        self.keep_private(spec, before, is_private)
    }

    /// Collects the aliases that `is_private` selects, if they could hide an outside name and no
    /// grant allows that.
    pub(super) fn keep_private(
        &self,
        spec: &ServiceSpec,
        before: Option<&PrivateAliases>,
        is_private: impl Fn(&NetworkAttachment, &String) -> bool,
    ) -> Option<Box<PrivateAliases>> {
        let all = spec.networks.iter().flat_map(|it| it.aliases.iter().map(move |name| (it, name)));
        let aliases: BTreeSet<String> = all
            .filter(|(joined, alias)| hides_outside_names(alias) && is_private(joined, alias))
            .filter(|(_, alias)| !self.is_name_granted(spec, alias))
            .map(|(_, alias)| alias.clone())
            .collect();
        if aliases.is_empty() || !self.level.limits_deployers() {
            return None;
        }
        let stacks = self.common_stacks(spec).or_else(|| Some(before?.stacks.clone()))?;
        Some(Box::new(PrivateAliases::new(aliases, stacks)))
    }

    fn is_name_granted(&self, spec: &ServiceSpec, name: &str) -> bool {
        self.deployers(spec).any(|user| user.rights.allow(&GrantKind::Name.of(name)))
    }

    /// The stacks that every deployer of this spec controls anyway. Only they have nothing to lose
    /// by its names. `None` if it has no deployer.
    fn common_stacks(&self, spec: &ServiceSpec) -> Option<BTreeSet<String>> {
        self.deployers(spec).map(User::stacks).reduce(|all, own| &all & &own)
    }

    /// The [`Service::hostname_scope`] of a new spec, by the rules of [`Self::private_aliases`].
    pub(super) fn hostname_scope(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Option<HostnameScope> {
        let before = match old {
            Some(old) => old.hostname_scope.clone()?,
            None if self.level.has_dotted_hostnames() => HostnameScope::default(),
            None => return None,
        };
        let Some(stacks) = self.common_stacks(spec).or_else(|| before.stacks.clone()) else {
            return Some(before);
        };

        // A deployer could turn a template that reads labels into any name.
        let stays_public =
            |name: &&String| before.limit(name).is_none() && !name.contains("Labels");
        let earlier = old.into_iter().flat_map(Service::specs);
        let earlier = earlier.filter_map(|spec| spec.task.hostname.as_ref());
        let mut public: BTreeSet<String> = earlier.filter(stays_public).cloned().collect();

        if let Some(name) = &spec.task.hostname {
            let is_renamed = old.is_none_or(|old| old.spec.task.hostname != spec.task.hostname);
            let is_new = |joined: &NetworkAttachment| {
                old.is_none_or(|old| {
                    old.spec.networks.iter().all(|had| had.network != joined.network)
                })
            };
            let has_deployer = self.deployers(spec).next().is_some();

            if self.is_name_granted(spec, name) || is_renamed && !has_deployer {
                public.insert(name.clone());
            } else if has_deployer && (is_renamed || spec.networks.iter().any(is_new)) {
                public.remove(name);
            }
        }
        Some(HostnameScope { stacks: Some(stacks), public })
    }

    /// The [`Service::unselected`] of a new spec. A deployer must not pose as a peer that another
    /// deployer's rule selects by a label. Refusing the label instead would let any deployer block
    /// the others' releases by naming a common one.
    ///
    /// The store must not parse rules, so it searches their text. That ignores the case of a label,
    /// which errs on the closed side.
    pub(super) fn unselected(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> BTreeSet<(String, String)> {
        let deployers: Vec<&User> = self.deployers(spec).collect();
        let is_limited = |key: &str| {
            let grant = GrantKind::Label.of(key);
            spec.labels.contains_key(key) && !deployers.iter().any(|it| it.rights.allow(&grant))
        };
        let before = old.iter().flat_map(|old| &old.unselected);
        let mut unselected: BTreeSet<_> =
            before.filter(|(_, key)| is_limited(key)).cloned().collect();
        let mut mentions = Vec::new();
        for (key, value) in spec.labels.iter().filter(|(key, _)| *key != STACK_LABEL) {
            // A rule without a value has selected the service all along if only the value changes.
            let before = old.and_then(|old| old.spec.labels.get(key));
            if before != Some(value) && is_limited(key) {
                mentions.push((key.clone(), format!("label={key}={value}")));
                mentions.extend(before.is_none().then(|| (key.clone(), format!("label={key}"))));
            }
        }
        if mentions.is_empty() || deployers.is_empty() || !self.level.limits_deployers() {
            return unselected;
        }
        for other in self.deployers_with_rules() {
            if deployers.iter().all(|user| is_own(user, other)) {
                continue;
            }
            let rules = Direction::BOTH.iter().filter_map(|it| other.get(it.label()));
            for rules in rules.map(|rules| rules.to_ascii_lowercase()) {
                let keys = mentions
                    .iter()
                    .filter(|(_, text)| has_peer(&rules, &text.to_ascii_lowercase()));
                let stack = other.get(STACK_LABEL).cloned().unwrap_or_default();
                unselected.extend(keys.map(|(key, _)| (stack.clone(), key.clone())));
            }
        }
        unselected
    }

    /// The labels of the deployers' services that have rules, including removed services whose
    /// tasks still run.
    fn deployers_with_rules(&self) -> impl Iterator<Item = &Labels> {
        let current = self.services.values().filter(|it| it.has_policy && self.is_deployers(it));
        let removed = self.removed_services.values().filter(|it| it.abandoned.is_some());
        current.map(|it| &it.spec.labels).chain(removed.map(|it| &it.labels))
    }

    /// Updates the services' limits after a user has changed. `before` is the user's earlier state.
    pub(super) fn follow_user(&mut self, before: Option<&User>) {
        if !self.level.limits_deployers() {
            return;
        }
        let has_lost = |spec: &ServiceSpec| {
            before.is_some_and(|before| {
                let keeps =
                    |now: &User| now.rights.role == UserRole::Admin || is_own(now, &spec.labels);
                is_own(before, &spec.labels) && !self.users.get(&before.id).is_some_and(keeps)
            })
        };
        let changed: Vec<(ServiceId, _)> = (self.services.values())
            .filter_map(|it| {
                let abandoned = has_lost(&it.spec).then_some(self.revision).or(it.abandoned);
                let private = self.private_aliases(&it.spec, Some(it));
                let confinements = self.confinements(&it.spec, Some(it));
                let unselected = self.unselected(&it.spec, Some(it));
                let is_same = (abandoned, &private, &confinements, &unselected)
                    == (it.abandoned, &it.private_aliases, &it.confinements, &it.unselected);
                (!is_same).then_some((it.id, (abandoned, private, confinements, unselected)))
            })
            .collect();
        for (id, limits) in changed {
            if let Some(it) = self.services.get_mut(&id) {
                (it.abandoned, it.private_aliases, it.confinements, it.unselected) = limits;
            }
        }

        let scopes = self.services.values().filter_map(|service| {
            let scope = self.hostname_scope(&service.spec, Some(service));
            (scope != service.hostname_scope).then_some((service.id, scope))
        });
        for (id, scope) in Vec::from_iter(scopes) {
            if let Some(service) = self.services.get_mut(&id) {
                service.hostname_scope = scope;
            }
        }
    }

    /// The [`Service::abandoned`] of a service that is being removed.
    pub(super) fn abandoned_at_removal(&self, service: &Service) -> Option<Revision> {
        (self.is_deployers(service) && self.level.limits_deployers()).then_some(self.revision)
    }

    /// Whether a deployer controls the service, or did so until it was removed.
    pub(crate) fn is_deployers(&self, service: &Service) -> bool {
        service.abandoned.is_some() || self.deployers(&service.spec).next().is_some()
    }
}

#[cfg(test)]
#[path = "confinement_tests.rs"]
mod confinement_tests;
#[cfg(test)]
#[path = "deployers_tests.rs"]
mod tests;
