//! Adds subnets to a network before it is full, unless the user chose its IPv4 subnet.
//!
//! When a lease brings a network's usage to `CROWDED_PERCENT`, the same transaction adds a subnet.
//! That fails if a node runs an older release, or if no subnet is free. [`Store::grow_all`] tries
//! again whenever either may have changed.

use ipnetwork::IpNetwork;
use mesh_types::{NetworkId, record::Subnet};

use super::{ApplyContext, Family, Store, subnets};
use crate::{
    level::Level,
    model::{Holder, Network},
};

/// A network grows once this percentage of its addresses is leased. The remaining addresses serve
/// new tasks while nodes add their routes to the new subnet.
const CROWDED_PERCENT: u128 = 75;
/// The maximum number of IPv4 subnets of a network. Each subnet adds a route to every task. Each
/// also doubles the network's size, so with the default pool the last subnet is a /10.
const SUBNETS_MAX: usize = 16;

impl Network {
    /// Whether the cluster may add IPv4 subnets to this network. It may if it chose the first
    /// subnet itself.
    pub(crate) fn is_elastic(&self) -> bool {
        self.spec.subnet.is_none() && self.subnet.is_ipv4()
    }

    fn is_crowded(&self) -> bool {
        let (all, held) = self.usage_of(Family::V4);
        held * 100 >= all * CROWDED_PERCENT
    }
}

impl Store {
    /// Gives a network one more subnet, if its usage has reached `CROWDED_PERCENT` and it can grow.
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

    /// Grows every network whose usage has reached `CROWDED_PERCENT`. Call it whenever growth may
    /// have become possible: a node of an older release was upgraded or removed, or subnets or
    /// routes were freed.
    pub(super) fn grow_all(&mut self, at: ApplyContext) {
        let all: Vec<NetworkId> = self.networks.keys().copied().collect();
        all.into_iter().for_each(|id| self.grow(at, id));
    }

    /// Chooses the next subnet to add to a network that [may grow](Network::is_elastic).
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

    /// Finds a free subnet that would double the network's size, or failing that, the largest free
    /// subnet.
    fn find_growth_subnet(&self, network: &Network) -> Option<IpNetwork> {
        let spec = &self.cluster.as_ref()?.spec;
        let pools: Vec<IpNetwork> =
            spec.address_pools.iter().copied().filter(IpNetwork::is_ipv4).collect();
        let spans = network.subnets_of(Family::V4).map(|subnet| subnets::span(subnet.range));
        let size: u128 = spans.map(|(first, last)| last - first + 1).sum();
        let widest = 32_u8.saturating_sub(u8::try_from(size.checked_ilog2()?).ok()?);
        let mut used = self.used_by_hosts(&pools);
        // The new subnet must not contain a node's address. Nodes normally report their addresses
        // in `extra_routes`. But right after an upgrade, a nearly full network grows before those
        // reports arrive, so add the addresses here too.
        let own = self.nodes.values().flat_map(|node| [node.address.ip(), node.vtep]);
        used.extend(own.map(IpNetwork::from));
        // The new subnet must not overlap a range that a host uses, such as its LAN. A warning
        // would not do, because no user is there to see it. As a last resort, the subnet may lie
        // inside a host's wide route, such as a VPN's, if that route already covers the network's
        // first subnet.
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
