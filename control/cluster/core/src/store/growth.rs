//! Adds subnets to a network before it is full, unless the user chose its IPv4 subnet.
//!
//! A network grows in the transaction whose lease takes its usage to the threshold. A network that
//! could not grow then is tried again whenever an obstacle may have gone: see [`Store::grow_all`].

use ipnetwork::IpNetwork;
use mesh_types::{NetworkId, record::Subnet};

use super::{ApplyContext, Family, Store, subnets};
use crate::{
    level::Level,
    model::{Holder, Network},
};

/// A network grows once this percentage of its addresses is leased. The rest lasts while nodes add
/// the routes to the new subnet.
const CROWDED_PERCENT: u128 = 75;
/// The maximum number of IPv4 subnets of a network. Each is a route in every task. With the default
/// pool, the last is a /10.
const SUBNETS_MAX: usize = 16;

impl Network {
    /// Whether the cluster chose this network's IPv4 addresses, and so may choose more.
    pub(crate) fn is_elastic(&self) -> bool {
        self.spec.subnet.is_none() && self.subnet.is_ipv4()
    }

    fn is_crowded(&self) -> bool {
        let (all, held) = self.usage_of(Family::V4);
        held * 100 >= all * CROWDED_PERCENT
    }
}

impl Store {
    /// Gives a network one more subnet, if it is crowded and can grow.
    pub(super) fn grow(&mut self, at: ApplyContext, id: NetworkId) {
        let crowded = self.networks.get(&id).filter(|it| it.is_elastic() && it.is_crowded());
        let Some(subnet) = crowded.and_then(|network| self.next_subnet(network).ok()) else {
            return;
        };
        if let Some(network) = self.networks.get_mut(&id) {
            network.more_subnets.push(subnet);
            network.leases.insert(subnet.gateway, Holder::Gateway);
            at.touch(&mut network.meta);
        }
    }

    /// Grows every crowded network. Call it after the last old node may have gone, and after
    /// subnets or routes may have been freed.
    pub(super) fn grow_all(&mut self, at: ApplyContext) {
        let all: Vec<NetworkId> = self.networks.keys().copied().collect();
        all.into_iter().for_each(|id| self.grow(at, id));
    }

    /// The subnet by which an [elastic](Network::is_elastic) network would grow now.
    ///
    /// # Errors
    /// Why the network cannot grow, and the remedy.
    pub(crate) fn next_subnet(&self, network: &Network) -> Result<Subnet, String> {
        if let Some(upgrade) = self.required_upgrade(Level::grows_networks, self.level, None) {
            return Err(format!("growing needs this version on all nodes: {upgrade}"));
        }
        if network.subnets_of(Family::V4).count() >= SUBNETS_MAX {
            return Err(format!(
                "a network has at most {SUBNETS_MAX} IPv4 subnets: free addresses"
            ));
        }
        let with_gateway = |range: IpNetwork| {
            let (first, _) = subnets::hosts(range)?;
            Some(Subnet { range, gateway: subnets::address(range.ip(), first) })
        };
        self.find_growth_subnet(network).and_then(with_gateway).ok_or_else(|| {
            "the address pools have no free subnet: remove networks that are not needed".to_owned()
        })
    }

    /// A free subnet as large as the network's subnets together, or else the largest free subnet.
    fn find_growth_subnet(&self, network: &Network) -> Option<IpNetwork> {
        let spec = &self.cluster.as_ref()?.spec;
        let pools: Vec<IpNetwork> =
            spec.address_pools.iter().copied().filter(IpNetwork::is_ipv4).collect();
        let spans = network.subnets_of(Family::V4).map(|subnet| subnets::span(subnet.range));
        let size: u128 = spans.map(|(first, last)| last - first + 1).sum();
        let widest = 32_u8.saturating_sub(u8::try_from(size.checked_ilog2()?).ok()?);
        let mut used = self.used_by_hosts(&pools);
        // Nodes report their single addresses only after the level has risen, and a crowded network
        // grows at that very moment.
        let own = self.nodes.values().flat_map(|node| [node.address.ip(), node.vtep]);
        used.extend(own.map(IpNetwork::from));
        // Growth is automatic and nobody would see a warning, so a network must not grow into a
        // host's link. As a last resort it grows inside a wide route, such as a VPN's, that covers
        // it already.
        [false, true].into_iter().find_map(|last_resort| {
            let is_avoided =
                |used: &IpNetwork| !(last_resort && subnets::within(network.subnet, *used));
            let avoided = used.iter().copied().filter(is_avoided);
            let taken: Vec<IpNetwork> = self.taken_subnets().chain(avoided).collect();
            (widest..=spec.subnet_len).find_map(|prefix| {
                pools.iter().find_map(|pool| subnets::first_free(*pool, prefix, &taken))
            })
        })
    }
}

#[cfg(test)]
#[path = "growth_tests.rs"]
mod tests;
