//! Chooses, leases and releases the virtual addresses (VIPs) of services.

use std::net::IpAddr;

use mesh_types::{
    NetworkId, ServiceId,
    spec::{EndpointMode, ServiceSpec},
};

use super::{ApplyContext, Family, Store};
use crate::{command::Rejection, level::Level, model::Holder};

impl Store {
    /// Chooses a service's VIPs: one for each address family of each of its networks. VIPs in `old`
    /// are kept.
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

    /// Releases the VIPs that are no longer needed, and leases the new ones.
    pub(super) fn move_vips(
        &mut self,
        at: ApplyContext,
        id: ServiceId,
        old: &[(NetworkId, IpAddr)],
        new: &[(NetworkId, IpAddr)],
    ) {
        for (network, vip) in old.iter().filter(|held| !new.contains(held)) {
            if let Some(network) = self.networks.get_mut(network) {
                network.leases.remove(vip);
            }
        }
        for (network, vip) in new.iter().filter(|held| !old.contains(held)) {
            if let Some(network) = self.networks.get_mut(network) {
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
