//! Leases routes to services. The store does not choose among a service's tasks: each node does,
//! by its own probes.

use std::collections::BTreeSet;

use ipnetwork::IpNetwork;
use mesh_types::{
    NetworkId, ServiceId,
    routes::{ROUTES_LABEL, ROUTES_MAX, parse_routes},
    spec::ServiceSpec,
    subnets::overlap,
};

use super::{ApplyContext, Store, sets_label};
use crate::{command::Rejection, level::Level, model::Service};

/// A service's routes, each on one of its networks.
pub(super) type Routes = BTreeSet<(NetworkId, IpNetwork)>;

impl Store {
    /// The leased routes, each with its service, and once for each network.
    pub fn routes(&self) -> impl Iterator<Item = (IpNetwork, &Service)> {
        let leases = self.networks.values().flat_map(|network| &network.routes);
        leases.filter_map(|(range, id)| Some((*range, self.services.get(id)?)))
    }

    pub(crate) fn routes_of(&self, service: &Service) -> Routes {
        let networks = service.spec.networks.iter().filter_map(|it| self.networks.get(&it.network));
        let all = networks.flat_map(|it| it.routes.iter().map(|route| (it.id, route)));
        all.filter(|(_, (_, id))| **id == service.id).map(|(on, (range, _))| (on, *range)).collect()
    }

    /// Refuses a route while a node's release would drop its packets.
    pub(crate) fn check_nodes_route(&self) -> Result<(), Rejection> {
        self.check_every_node(Level::has_layer2, &format!("the label {ROUTES_LABEL}"))
    }

    /// The routes that a service has with `spec`. An unchanged label leases no new range, because
    /// an older release may have stored it without acting on it.
    pub(super) fn choose_routes(
        &self,
        spec: &ServiceSpec,
        old: Option<&Service>,
    ) -> Result<Routes, Rejection> {
        let Some(label) = spec.labels.get(ROUTES_LABEL).filter(|_| self.level.has_layer2()) else {
            return Ok(Routes::new());
        };
        let invalid = |why: String| {
            Rejection::Invalid(format!("service {}, label {ROUTES_LABEL}: {why}", spec.name))
        };
        let held = old.map(|old| self.routes_of(old)).unwrap_or_default();
        let held_ranges: BTreeSet<IpNetwork> = held.iter().map(|(_, range)| *range).collect();
        let ranges = match sets_label(ROUTES_LABEL, spec, old) {
            true => parse_routes(label).map_err(invalid)?,
            false => held_ranges.clone(),
        };
        let too_many = || {
            Rejection::Exhausted(format!(
                "a cluster has at most {ROUTES_MAX} routes, counted for each network: use wider \
                 ranges"
            ))
        };
        if ranges.len() > ROUTES_MAX {
            return Err(too_many());
        }
        let mut routes = Routes::new();
        for &range in &ranges {
            let networks = spec.networks.iter().filter_map(|it| self.networks.get(&it.network));
            let mut fitting = networks
                .filter(|it| !it.spec.internal)
                .filter(|it| it.subnets().any(|subnet| subnet.range.is_ipv4() == range.is_ipv4()))
                .peekable();
            if fitting.peek().is_none() {
                let why = "the service is on no overlay with that IP version, except internal ones: add one";
                return Err(invalid(format!("{range}: {why}")));
            }
            routes.extend(fitting.map(|network| (network.id, range)));
        }
        if self.routes().count() + routes.len() > ROUTES_MAX + held.len() {
            return Err(too_many());
        }
        for &range in ranges.difference(&held_ranges) {
            self.check_nodes_route()?;
            let own = ranges.iter().find(|other| **other != range && overlap(**other, range));
            let taken = own.map(IpNetwork::to_string).or_else(|| self.overlapped_by(range, spec));
            if let Some(taken) = taken {
                return Err(invalid(format!("{range} overlaps {taken}: choose another range")));
            }
        }
        Ok(routes)
    }

    /// Names what a route of the service with `spec` would hide.
    pub(crate) fn overlapped_by(&self, range: IpNetwork, spec: &ServiceSpec) -> Option<String> {
        let subnets = self.networks.values().flat_map(|network| {
            network.subnets().map(|it| (it.range, "the subnet", "of network ", &*network.spec.name))
        });
        let gateways = self.gateway_ranges().map(|it| (it, "the gateway range", "", ""));
        let nodes = self.nodes.values().filter(|node| !node.status.has_left()).flat_map(|node| {
            [node.address.ip(), node.vtep]
                .map(|it| (it.into(), "the address", "of node ", node.name()))
        });
        let routes = self.routes().filter(|(_, service)| service.spec.name != spec.name);
        let routes =
            routes.map(|(it, service)| (it, "the route", "of service ", &*service.spec.name));
        let floating = self.ingress().into_iter().flat_map(|it| it.floating.keys());
        let floating = floating.map(|it| ((*it).into(), "the floating address", "", ""));
        let mut all = subnets.chain(gateways).chain(nodes).chain(floating).chain(routes);
        let (taken, kind, of, owner) = all.find(|(taken, ..)| overlap(*taken, range))?;
        Some(format!("{kind} {taken} {of}{owner}").trim_end().to_owned())
    }

    /// Replaces the routes that a service has `held`.
    pub(super) fn lease_routes(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        held: &Routes,
        routes: &Routes,
    ) {
        for changed @ (network, range) in held.symmetric_difference(routes) {
            let Some(network) = self.networks.get_mut(network) else { continue };
            match routes.contains(changed) {
                true => network.routes.insert(*range, id),
                false => network.routes.remove(range),
            };
            at.touch(&mut network.meta);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::NetworkAttachment;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, network, service, service_id},
        store::floating::tests::propose,
    };

    fn create_network(bench: &mut Bench, number: u128, subnet: &str) -> String {
        let spec = network(&format!("net{number}"), Some(subnet));
        propose(bench, Command::CreateNetwork { id: NetworkId::from_bits(number), spec })
    }

    fn route(bench: &mut Bench, number: u128, network: u128, ranges: &str) -> String {
        let (id, mut spec) = (service_id(number), Box::new(service(&format!("s{number}"), 1, &[])));
        spec.labels.insert(ROUTES_LABEL.into(), ranges.into());
        let network = NetworkId::from_bits(network);
        spec.networks.push(NetworkAttachment { network, aliases: Vec::new() });
        let command = match bench.store.services.contains_key(&id) {
            true => Command::UpdateService { id, version: bench.version(id), spec },
            false => Command::CreateService { id, spec },
        };
        propose(bench, command)
    }

    #[test]
    fn a_route_overlaps_nothing_and_follows_its_service() {
        let mut bench = Bench::with_nodes(2);
        assert_eq!(create_network(&mut bench, 71, "10.71.0.0/24"), "");
        assert_eq!(create_network(&mut bench, 72, "10.72.0.0/24"), "");
        assert_eq!(route(&mut bench, 1, 71, "192.168.0.0/16"), "");
        for (ranges, words) in [
            ("192.168.50.0/24", "the route 192.168.0.0/16 of service s1"),
            ("10.72.0.0/16", "of network net72"),
            ("192.0.2.0/24", "of node n"),
            ("172.16.0.0/16,172.16.1.0/24", "overlaps 172.16.1.0/24"),
            ("fd00:50::/64", "no overlay with that IP version"),
        ] {
            let refusal = route(&mut bench, 2, 72, ranges);
            assert!(refusal.contains(words), "{ranges}: {refusal}");
        }
        assert!(create_network(&mut bench, 73, "192.168.7.0/24").contains("a route of service s1"));
        let leased = |bench: &Bench| {
            [71, 72].map(|id| {
                Vec::from_iter(
                    bench.store.networks[&NetworkId::from_bits(id)]
                        .routes
                        .keys()
                        .map(IpNetwork::prefix),
                )
            })
        };
        assert_eq!(route(&mut bench, 1, 72, "192.168.50.0/24"), "");
        assert_eq!(leased(&bench), [vec![], vec![24]]);
        let (id, version) = (service_id(1), bench.version(service_id(1)));
        assert_eq!(propose(&mut bench, Command::RollBackService { id, version }), "");
        assert_eq!(leased(&bench), [vec![16], vec![]]);
        assert_eq!(propose(&mut bench, Command::RemoveService { id }), "");
        assert_eq!(bench.store.networks.values().filter(|it| !it.routes.is_empty()).count(), 0);
    }
}
