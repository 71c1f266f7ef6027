//! Leases the names of the zone to services, so that each name has one owner.

use std::collections::BTreeSet;

use mesh_types::{
    ServiceId,
    spec::ServiceSpec,
    zone::{NAME_LABEL, NAMES_MAX, SERVERS, parse_names, relative},
};

use super::{ApplyContext, Store, sets_label};
use crate::{command::Rejection, level::Level, model::Service};

impl Store {
    /// The leased names, each with its service.
    pub(crate) fn dns_names(&self) -> impl Iterator<Item = (&String, ServiceId)> {
        self.ingress().into_iter().flat_map(|it| &it.dns_names).map(|(name, id)| (name, *id))
    }

    pub(crate) fn dns_names_of(&self, service: ServiceId) -> BTreeSet<String> {
        self.dns_names().filter(|(_, id)| *id == service).map(|(name, _)| name.clone()).collect()
    }

    /// Refuses a name while a node's release would not report its addresses.
    pub(crate) fn check_nodes_have_zone(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_zone, &format!("the label {NAME_LABEL}"))
    }

    /// The names that a service has with `spec`. An unchanged label leases nothing new, because an
    /// older release may have stored it without acting on it.
    pub(super) fn choose_dns_names(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<BTreeSet<String>, Rejection> {
        let Some(label) = spec.labels.get(NAME_LABEL).filter(|_| self.level.has_zone()) else {
            return Ok(BTreeSet::new());
        };
        let invalid = |why: String| {
            Rejection::Invalid(format!("service {}, label {NAME_LABEL}: {why}", spec.name))
        };
        let held = old.map(|old| self.dns_names_of(old.id)).unwrap_or_default();
        let names = match sets_label(NAME_LABEL, spec, old) {
            true => parse_names(label).map_err(invalid)?,
            false => held.clone(),
        };
        if !names.is_empty() && spec.ports.is_empty() && spec.task.host_ports.is_empty() {
            let why = "the name leads to published ports: publish one, or remove the label";
            return Err(invalid(why.to_owned()));
        }
        if self.dns_names().count() + names.len() > NAMES_MAX + held.len() {
            return Err(Rejection::Exhausted(format!(
                "a cluster has at most {NAMES_MAX} names in its zone: use a wildcard such as *.shop"
            )));
        }
        let added: Vec<&String> = names.difference(&held).collect();
        if added.is_empty() {
            return Ok(names);
        }
        self.check_nodes_have_zone()?;
        let conflict = self.dns_name_conflict(&added, old.map(|old| old.id));
        conflict.map(invalid).map_or(Ok(names), Err)
    }

    /// Describes the first of `names` that has another owner than `own`. A name is the same with
    /// and without the zone's name, which the managers learn from the nodes.
    pub(crate) fn dns_name_conflict(
        &self,
        names: &[&String],
        own: Option<ServiceId>,
    ) -> Option<String> {
        let origins = self.nodes.values().filter_map(|it| it.description.zone.origin.as_deref());
        BTreeSet::from_iter(origins.chain([""])).into_iter().find_map(|origin| {
            let wanted: BTreeSet<_> = names.iter().map(|name| relative(name, origin)).collect();
            let others = self.dns_names().filter(|(_, id)| Some(*id) != own);
            let others = others.map(|(name, id)| (relative(name, origin), Some(id)));
            let (name, id) = others.chain([(SERVERS, None)]).find(|it| wanted.contains(it.0))?;
            let owner = match id.and_then(|id| self.services.get(&id)) {
                Some(service) => format!("service {}", service.spec.name),
                None => "the zone's servers".to_owned(),
            };
            Some(format!("{name} belongs to {owner}: choose another name"))
        })
    }

    /// Makes `names` the leases of a service.
    pub(super) fn lease_dns_names(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        names: BTreeSet<String>,
    ) {
        let changed = self.ingress().filter(|_| self.dns_names_of(id) != names).map(|it| it.id);
        let Some(ingress) = changed.and_then(|id| self.networks.get_mut(&id)) else { return };
        ingress.dns_names.retain(|_, owner| *owner != id);
        ingress.dns_names.extend(names.into_iter().map(|name| (name, id)));
        at.touch(&mut ingress.meta);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, Follower, service_id},
        model::NodeState,
        store::floating::tests::{deploy, propose},
    };

    #[test]
    fn a_silent_server_is_named() {
        let mut bench = Bench::with_nodes(3);
        assert_eq!(deploy(&mut bench, 1, &[(NAME_LABEL, "shop")]), "");
        bench.describe(2, |node| node.zone.serving = vec![[192, 0, 2, 53].into()]);

        bench.node_status(3, NodeState::Down, true);
        assert!(!bench.warnings().contains("serves the zone"));

        bench.node_status(2, NodeState::Down, true);
        assert!(bench.warnings().contains("node n2 serves the zone but follows no changes"));
    }

    #[test]
    fn a_name_has_one_owner_and_follows_a_rollback() {
        let (mut bench, mut follower) = (Bench::with_nodes(2), Follower::default());
        let name = |bench: &mut Bench, number, names| deploy(bench, number, &[(NAME_LABEL, names)]);
        let mut sent = |bench: &Bench| {
            Vec::from_iter(
                follower.follow(&bench.store).ingress().unwrap().dns_names.keys().cloned(),
            )
        };
        assert_eq!(name(&mut bench, 1, "Shop,*.shop"), "");
        assert_eq!(sent(&bench), ["*.shop", "shop"]);
        assert!(name(&mut bench, 2, "shop").contains("belongs to service s1"));
        assert!(name(&mut bench, 2, "ns").contains("the zone's servers"));
        bench.describe(1, |it| it.zone.origin = Some("apps.test".into()));
        assert!(name(&mut bench, 2, "shop.apps.test").contains("belongs to service s1"));
        assert!(name(&mut bench, 2, "ns.apps.test").contains("the zone's servers"));
        assert_eq!(name(&mut bench, 1, "store"), "");
        assert_eq!(sent(&bench), ["store"]);
        let (id, version) = (service_id(1), bench.version(service_id(1)));
        assert_eq!(propose(&mut bench, Command::RollBackService { id, version }), "");
        assert_eq!(sent(&bench), ["*.shop", "shop"]);
        assert_eq!(propose(&mut bench, Command::RemoveService { id }), "");
        assert!(sent(&bench).is_empty());
    }
}
