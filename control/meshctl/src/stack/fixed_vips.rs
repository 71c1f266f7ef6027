//! Makes a service's `ipv4_address` and `ipv6_address` its VIPs.
//!
//! Docker ignores both keys, so files have them where they cannot work. A deployment therefore
//! falls back to leased VIPs, with a warning.

use std::{collections::BTreeSet, net::IpAddr};

use mesh_api::{NetworkCreate, ServiceSpec};
use mesh_types::{
    spec::VIP_LABEL,
    subnets::{bits, hosts, is_host},
};

use super::yaml::Node;
use crate::output::warning;

/// The names of the services whose label `mesh.vip` was made from those keys.
#[derive(Debug, Default)]
pub(super) struct FixedVips(BTreeSet<String>);

pub(super) fn warn(service: &str, why: &str) {
    warning(format!("service {service}: `ipv4_address` and `ipv6_address` are ignored: {why}"));
}

impl FixedVips {
    /// Labels a service that has these options for its networks, unless the user has.
    pub(super) fn label<'a>(
        &mut self,
        spec: &mut ServiceSpec,
        options: impl Iterator<Item = &'a Node>,
    ) {
        let keys = options.flat_map(|it| [it.text("ipv4_address"), it.text("ipv6_address")]);
        let addresses: Vec<String> = keys.flatten().collect();
        if !addresses.is_empty() && !spec.labels.contains_key(VIP_LABEL) {
            spec.labels.insert(VIP_LABEL.to_owned(), addresses.join(","));
            self.0.insert(spec.name.clone());
        }
    }

    /// Removes the labels that would have no effect, or would move the VIP of a service that was
    /// deployed without one. Its clients may have resolved its name only once.
    pub(super) fn retain_usable(&self, specs: &mut [ServiceSpec], existing: &[mesh_api::Service]) {
        for spec in specs.iter_mut().filter(|spec| self.0.contains(&spec.name)) {
            let deployed = existing.iter().find(|it| it.spec["Name"] == *spec.name);
            let why = if spec.endpoint_spec.as_ref().is_some_and(|it| it.mode == "dnsrr") {
                "with endpoint mode dnsrr it has no VIP".to_owned()
            } else if deployed.is_some_and(|it| it.spec["Labels"][VIP_LABEL].is_null()) {
                format!("it keeps its VIP; to move that, set the label {VIP_LABEL}")
            } else {
                continue;
            };
            warn(&spec.name, &why);
            spec.labels.remove(VIP_LABEL);
        }
    }

    fn addresses<'a>(&self, spec: &'a ServiceSpec) -> Option<&'a String> {
        spec.labels.get(VIP_LABEL).filter(|_| self.0.contains(&spec.name))
    }

    /// The spec to deploy if `spec` is refused for its VIPs.
    pub(super) fn fallback(&self, spec: &ServiceSpec) -> Option<ServiceSpec> {
        let mut plain = self.addresses(spec).map(|_| spec.clone())?;
        plain.labels.remove(VIP_LABEL);
        Some(plain)
    }

    /// Reserves the addresses in a new network, so that the tasks of earlier services do not take
    /// them.
    pub(super) fn reserve(&self, network: &mut NetworkCreate, specs: &[ServiceSpec]) {
        for label in specs.iter().filter_map(|spec| self.addresses(spec)) {
            for address in label.split(',').filter_map(|it| it.parse().ok()) {
                reserve(network, address);
            }
        }
    }
}

/// Leaves out an address for which the daemon would refuse the network.
fn reserve(network: &mut NetworkCreate, address: IpAddr) {
    for pool in &mut network.ipam.config {
        let subnet = pool.subnet.parse().ok().filter(|subnet| is_host(address, *subnet));
        let Some((first, _)) = subnet.and_then(hosts) else { continue };
        let is_gateway = pool.gateway.parse().map_or(first, bits) == bits(address);
        if !is_gateway && !pool.auxiliary_addresses.values().any(|it| it.parse() == Ok(address)) {
            pool.auxiliary_addresses.insert(format!("vip-{address}"), address.to_string());
        }
    }
}
