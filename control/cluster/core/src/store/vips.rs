//! Chooses, leases and releases the virtual addresses (VIPs) of services.

use std::net::IpAddr;

use mesh_types::{
    NetworkId, ServiceId,
    spec::{EndpointMode, ServiceSpec, VIP_LABEL},
    template::quoted,
};

use super::{ApplyContext, Family, Store, sets_label, subnets};
use crate::{
    command::Rejection,
    level::Level,
    model::{Holder, Network, Service},
};

/// The most entries of [`VIP_LABEL`]: one of each IP version for each network that a service may
/// join.
const ENTRIES_MAX: usize = 256;

fn invalid(reason: &str) -> Rejection {
    Rejection::Invalid(format!("label {VIP_LABEL}: {reason}"))
}

/// What the label [`VIP_LABEL`] gives a service.
#[derive(Default)]
pub(super) struct FixedVips {
    pub(super) vips: Vec<(NetworkId, IpAddr)>,
    /// Why each of the label's other entries has no effect.
    pub(super) unmet: Vec<Rejection>,
}

impl FixedVips {
    /// Fails unless every entry of the label has its effect.
    pub(super) fn all(self) -> Result<Self, Rejection> {
        self.unmet.first().cloned().map_or(Ok(self), Err)
    }
}

impl Store {
    /// Evaluates the label [`VIP_LABEL`]. An unchanged label moves no VIP, because an older release
    /// may have stored it without acting on it.
    pub(super) fn fixed_vips(&self, spec: &ServiceSpec, old: Option<&Service>) -> FixedVips {
        let label = spec.labels.get(VIP_LABEL).filter(|_| self.level.fixes_vips());
        let held = old.map_or(&[][..], |old| &old.vips);
        let kept = if sets_label(VIP_LABEL, spec, old) { &[][..] } else { held };
        let mut fixed = FixedVips::default();
        let entries = label.into_iter().flat_map(|label| label.split(','));
        if entries.clone().nth(ENTRIES_MAX).is_some() {
            fixed.unmet.push(invalid(&format!("it has more than {ENTRIES_MAX} entries")));
            return fixed;
        }
        for entry in entries {
            let vip = self.locate_vip(spec, entry.trim()).and_then(|(network, address)| {
                let (vip, family) = ((network.id, address), Family::of(address));
                let is_rival = |it: &&(_, _)| it.0 == network.id && Family::of(it.1) == family;
                let kept = kept.iter().filter(|it| **it != vip);
                if let Some((_, other)) = fixed.vips.iter().chain(kept).find(is_rival) {
                    return Err(invalid(&format!(
                        "the service's VIP on network {} is {other}, and it can have only one of \
                         each IP version there: change or remove {address}",
                        network.spec.name
                    )));
                }
                let is_reserved = network.leases.get(&address) == Some(&Holder::Auxiliary);
                if !held.contains(&vip) && !is_reserved {
                    self.choose_address(network, family, Some(address))?;
                }
                Ok(vip)
            });
            match vip {
                Ok(vip) => fixed.vips.push(vip),
                Err(rejection) => fixed.unmet.push(rejection),
            }
        }
        fixed
    }

    /// Parses one entry of the label, and finds the service's network that has the address.
    fn locate_vip(&self, spec: &ServiceSpec, entry: &str) -> Result<(&Network, IpAddr), Rejection> {
        if spec.endpoint_mode == EndpointMode::Dnsrr {
            return Err(invalid("a service with endpoint mode dnsrr has no VIP: use mode vip"));
        }
        let not_an_address = |_| invalid(&format!("{} is not an IP address", quoted(entry)));
        let address: IpAddr = entry.parse().map_err(not_an_address)?;
        let joined = spec.networks.iter().filter_map(|it| self.networks.get(&it.network));
        let ranges = joined.flat_map(|it| it.subnets().map(move |subnet| (it, subnet.range)));
        let ranges: Vec<_> = ranges.collect();
        if let Some((network, _)) = ranges.iter().find(|(_, it)| subnets::is_host(address, *it)) {
            return Ok((network, address));
        }
        let all: Vec<_> = ranges.iter().map(|(_, range)| range.to_string()).collect();
        let remedy = match all.is_empty() {
            true => "give the service a --network".to_owned(),
            false => format!("choose one in {}", all.join(" or ")),
        };
        Err(invalid(&format!("{address} is no host address of the service's networks: {remedy}")))
    }

    /// Chooses a service's VIPs: one for each address family of each of its networks. VIPs in `old`
    /// are kept. If it has several of a family for one network, the first is.
    ///
    /// A service with published ports also gets a VIP on the ingress network, but only because API
    /// clients display it. No traffic to that VIP is balanced.
    pub(super) fn choose_vips(
        &self,
        spec: &ServiceSpec,
        old: &[(NetworkId, IpAddr)],
    ) -> Result<Vec<(NetworkId, IpAddr)>, Rejection> {
        if spec.endpoint_mode == EndpointMode::Dnsrr {
            return Ok(Vec::new());
        }
        // Managers of release 1 lease no VIP on the ingress network, and all managers must compute
        // the same leases. So that VIP is leased only once all managers are newer. Services created
        // before then get it at their next update.
        let published = !spec.ports.is_empty() && self.level > Level::FIRST;
        let ingress = self.ingress().filter(|_| published).map(|network| network.id);
        let joined = spec.networks.iter().map(|attachment| attachment.network);
        let mut vips = Vec::new();
        for id in joined.chain(ingress) {
            let network = self
                .networks
                .get(&id)
                .ok_or_else(|| Rejection::NotFound(format!("network {id} not found")))?;
            for family in network.families() {
                let held = old.iter().find(|(on, vip)| *on == id && Family::of(*vip) == family);
                match held.map(|(_, vip)| *vip).or_else(|| network.free_address(family)) {
                    Some(vip) => vips.push((id, vip)),
                    None if self.is_vip_optional(network) => {}
                    None => {
                        return Err(Rejection::Exhausted(format!(
                            "could not find an available IP while allocating VIP: {}",
                            network.exhausted_message(family)
                        )));
                    }
                }
            }
        }
        Ok(vips)
    }

    /// Releases the VIPs that are no longer needed, and leases the new ones. `fixed` are those of
    /// them that the user chose.
    pub(super) fn move_vips(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        old: &[(NetworkId, IpAddr)],
        new: &[(NetworkId, IpAddr)],
        fixed: &[(NetworkId, IpAddr)],
    ) {
        for (network, vip) in old.iter().filter(|held| !new.contains(held)) {
            let Some(network) = self.networks.get_mut(network) else { continue };
            match network.spec.aux_addresses.values().any(|aux| aux == vip) {
                true => network.leases.insert(*vip, Holder::Auxiliary),
                false => network.leases.remove(vip),
            };
        }
        for held @ (network, vip) in new.iter().filter(|held| !old.contains(held)) {
            let Some(network) = self.networks.get_mut(network) else { continue };
            if fixed.contains(held) {
                // Leave the cursor where it is. Otherwise the service's tasks would take the next
                // addresses, which the user is likely to choose for other services.
                network.leases.insert(*vip, Holder::Vip(id));
            } else {
                network.lease(*vip, Holder::Vip(id));
            }
        }
        // Add subnets to nearly full networks only after all VIPs are leased. A dual-stack network
        // computes its usage by halving its number of leases, so the result would be too low
        // between a service's IPv4 lease and its IPv6 lease.
        for (network, _) in new {
            self.grow(at, *network);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, network, network_id, service, service_id},
    };

    fn with_vip(name: &str, label: &str) -> ServiceSpec {
        let mut spec = service(name, 2, &[network_id(1)]);
        spec.labels.insert(VIP_LABEL.to_owned(), label.to_owned());
        spec
    }

    #[test]
    fn an_auxiliary_address_is_kept_for_a_fixed_vip() {
        let (mut bench, address) = (Bench::with_nodes(1), IpAddr::from([10, 9, 0, 2]));
        let mut spec = network("app", Some("10.9.0.0/24"));
        spec.aux_addresses.insert("db".to_owned(), address);
        bench.create_network(1, spec);
        let holder = |bench: &Bench| bench.store.networks[&network_id(1)].leases[&address];
        bench.create_service(1, with_vip("db", "10.9.0.2"));
        assert_eq!(holder(&bench), Holder::Vip(service_id(1)));
        bench.apply(Command::RemoveService { id: service_id(1) }).unwrap();
        assert_eq!(holder(&bench), Holder::Auxiliary);
    }

    fn cluster() -> Bench {
        let mut bench = Bench::with_nodes(1);
        bench.create_network(1, network("app", Some("10.9.0.0/24")));
        bench
    }

    fn update(bench: &mut Bench, id: ServiceId, spec: ServiceSpec) -> String {
        format!("{:?}", bench.update_service(id, |old| *old = spec).unwrap())
    }

    fn vip(bench: &Bench, id: ServiceId) -> String {
        bench.store.services[&id].vips[0].1.to_string()
    }

    #[test]
    fn the_label_sets_and_moves_a_vip_and_tasks_leave_its_neighbours_free() {
        let mut bench = cluster();
        let web = bench.create_service(1, with_vip("web", "10.9.0.200"));
        bench.run();
        let db = bench.create_service(2, with_vip("db", "10.9.0.201"));
        assert_eq!([vip(&bench, web), vip(&bench, db)], ["10.9.0.200", "10.9.0.201"]);
        update(&mut bench, web, with_vip("web", "10.9.0.202"));
        update(&mut bench, db, with_vip("db", "10.9.0.200"));
        // Another spelling of the address that the service has is no conflict.
        update(&mut bench, db, with_vip("db", " 10.9.0.200"));
        update(&mut bench, web, service("web", 2, &[network_id(1)]));
        assert_eq!([vip(&bench, web), vip(&bench, db)], ["10.9.0.202", "10.9.0.200"]);
    }

    #[test]
    fn an_address_that_cannot_be_had_is_refused() {
        let mut bench = cluster();
        bench.create_service(1, with_vip("web", "10.9.0.200"));
        let create = |spec| Command::CreateService { id: service_id(2), spec: Box::new(spec) };
        let dnsrr = EndpointMode::Dnsrr;
        for (spec, expected) in [
            (with_vip("db", "10.9.0.200"), "taken by a service's VIP"),
            (with_vip("db", "10.9.0.1"), "taken by the gateway"),
            (with_vip("db", "10.9.0.255"), "choose one in 10.9.0.0/24"),
            (with_vip("db", "fd00::9"), "choose one in 10.9.0.0/24"),
            (with_vip("db", "10.9.0.7,10.9.0.8"), "remove 10.9.0.8"),
            (with_vip("db", ""), "not an IP address"),
            (ServiceSpec { networks: Vec::new(), ..with_vip("db", "10.9.0.7") }, "--network"),
            (ServiceSpec { endpoint_mode: dnsrr, ..with_vip("db", "10.9.0.7") }, "dnsrr"),
        ] {
            let message = bench.apply(create(spec)).unwrap_err().to_string();
            assert!(message.contains(expected), "{message}");
        }
    }

    #[test]
    fn a_rollback_restores_the_vip_if_it_is_still_free() {
        let mut bench = cluster();
        let id = bench.create_service(1, with_vip("web", "10.9.0.200"));
        let roll_back = |bench: &mut Bench| {
            let command = Command::RollBackService { id, version: bench.version(id) };
            format!("{:?}", bench.apply(command).unwrap())
        };
        update(&mut bench, id, with_vip("web", "10.9.0.201"));
        roll_back(&mut bench);
        assert_eq!(vip(&bench, id), "10.9.0.200");
        bench.create_service(2, with_vip("db", "10.9.0.201"));
        assert!(roll_back(&mut bench).contains("is taken"));
        assert_eq!(vip(&bench, id), "10.9.0.200");
    }

    #[test]
    fn a_label_from_before_the_upgrade_moves_nothing() {
        for label in ["10.9.0.200", "yes"] {
            let (mut bench, id) = (cluster(), service_id(1));
            bench.create_service(1, service("web", 2, &[network_id(1)]));
            bench.store.services.get_mut(&id).unwrap().spec = with_vip("web", label);
            assert!(update(&mut bench, id, with_vip("web", label)).contains(VIP_LABEL));
            assert_eq!(vip(&bench, id), "10.9.0.2");
        }
    }
}
