//! Allocates a network's IPv4 and IPv6 addresses. Choosing an address changes nothing; the caller
//! then leases it.
//!
//! Nothing here walks through addresses one by one, because an IPv6 subnet has 2^64 of them.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use mesh_types::{
    EndpointId,
    record::Subnet,
    task::{EndpointLease, InterfaceKind},
};

use super::subnets::{self, bits};
use crate::model::{Holder, Network};

/// An IP version.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) fn of(address: IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    fn address(self, number: u128) -> IpAddr {
        let unspecified = match self {
            Self::V4 => IpAddr::V4(Ipv4Addr::UNSPECIFIED),
            Self::V6 => IpAddr::V6(Ipv6Addr::UNSPECIFIED),
        };
        subnets::address(unspecified, number)
    }
}

impl Network {
    /// Whether this network's IPv6 addresses are routed outside the cluster, so that tasks use them
    /// for external traffic too.
    pub(crate) fn is_routed(&self) -> bool {
        self.spec.ipv6.is_some_and(|ipv6| ipv6.routed)
    }

    fn is_dual_stack(&self) -> bool {
        self.subnet.is_ipv4() && self.spec.ipv6.is_some()
    }

    /// The network's IP versions. Each interface and each service gets one address of each. IPv4
    /// comes first on a dual-stack network.
    pub(crate) fn families(&self) -> impl Iterator<Item = Family> + use<> {
        std::iter::once(Family::of(self.gateway)).chain(self.is_dual_stack().then_some(Family::V6))
    }

    pub(super) fn subnets_of(&self, family: Family) -> impl Iterator<Item = Subnet> {
        self.subnets().filter(move |subnet| Family::of(subnet.gateway) == family)
    }

    fn ip_range(&self, family: Family) -> Option<IpNetwork> {
        let ipv6_range = self.spec.ipv6.and_then(|ipv6| ipv6.ip_range).map(IpNetwork::V6);
        self.spec
            .ip_range
            .into_iter()
            .chain(ipv6_range)
            .find(|part| Family::of(part.ip()) == family)
    }

    /// The first and last leasable address of each subnet, as numbers and in ascending order.
    fn ranges(&self, family: Family) -> Vec<(u128, u128)> {
        let (low, high) = self.ip_range(family).map_or((0, u128::MAX), subnets::span);
        let hosts = self.subnets_of(family).filter_map(|subnet| subnets::hosts(subnet.range));
        let clipped = hosts.map(|(first, last)| (first.max(low), last.min(high)));
        let mut ranges: Vec<_> = clipped.filter(|(first, last)| first <= last).collect();
        ranges.sort_unstable();
        ranges
    }

    /// How many addresses can be leased to tasks and VIPs, and how many are leased. On a dual-stack
    /// network, only IPv4 counts.
    #[must_use]
    pub fn usage(&self) -> (u128, u128) {
        self.usage_of(Family::of(self.gateway))
    }

    /// [`Self::usage`] for one address family. It iterates over the leases only if the network has
    /// an `ip_range`.
    pub(crate) fn usage_of(&self, family: Family) -> (u128, u128) {
        let ranges = self.ranges(family);
        let size: u128 = ranges.iter().map(|(first, last)| last - first + 1).sum();
        let is_leasable = |subnet: &Subnet| {
            ranges.iter().any(|(first, last)| (*first..=*last).contains(&bits(subnet.gateway)))
        };
        let gateways = self.subnets_of(family).filter(is_leasable).count();
        let held = if self.ip_range(family).is_some() {
            let counts = ranges.iter().map(|range| self.leased_in(family, *range).count());
            counts.sum::<usize>().saturating_sub(gateways)
        } else {
            self.holders()
                + self.auxiliary().filter(|address| Family::of(**address) == family).count()
        };
        (size.saturating_sub(gateways as u128), held as u128)
    }

    /// The number of interfaces and services with addresses on this network. Each has one address
    /// of each of the network's families.
    fn holders(&self) -> usize {
        let reserved = self.subnets().count() + self.auxiliary().count();
        self.leases.len().saturating_sub(reserved) / self.families().count()
    }

    /// The auxiliary addresses that no service has as its VIP.
    fn auxiliary(&self) -> impl Iterator<Item = &IpAddr> {
        let is_vip = |address| matches!(self.leases.get(address), Some(Holder::Vip(_)));
        self.spec.aux_addresses.values().filter(move |address| !is_vip(*address))
    }

    fn leased_in(&self, family: Family, (first, last): (u128, u128)) -> impl Iterator<Item = u128> {
        let leased = self.leases.range(family.address(first)..=family.address(last));
        leased.map(|(address, _)| bits(*address))
    }

    /// Returns a free address of this family, if there is one. The search starts at the network's
    /// allocation cursor and wraps around once.
    pub(super) fn free_address(&self, family: Family) -> Option<IpAddr> {
        if self.ip_range(family).is_none() {
            let (total, held) = self.usage_of(family);
            if held >= total {
                return None;
            }
        }
        let ranges = self.ranges(family);
        let is_primary = family == Family::of(self.gateway);
        let cursor = if is_primary { self.cursor } else { self.cursor6.unwrap_or(0) };
        let from = cursor.min(ranges.last()?.1);
        let ahead = ranges.iter().filter(|(_, last)| from <= *last);
        let ahead = ahead.map(|(first, last)| (from.max(*first), *last));
        ahead.chain(ranges.iter().copied()).find_map(|range| self.first_free(family, range))
    }

    /// The first free address in `from..=to`.
    fn first_free(&self, family: Family, (from, to): (u128, u128)) -> Option<IpAddr> {
        let mut next = from;
        for held in self.leased_in(family, (from, to)) {
            if held > next {
                break;
            }
            next = held.checked_add(1)?;
        }
        (next <= to).then(|| family.address(next))
    }

    /// Takes an address that [`Self::free_address`] chose.
    pub(super) fn lease(&mut self, address: IpAddr, holder: Holder) {
        let before = self.leases.insert(address, holder);
        assert!(before.is_none(), "{address} on network {} has two owners", self.spec.name);
        let next = bits(address).saturating_add(1);
        if address.is_ipv4() == self.subnet.is_ipv4() {
            self.cursor = next;
        } else {
            self.cursor6 = Some(next);
        }
    }

    /// The ranges from which addresses of a family are leased, for messages.
    pub(crate) fn leased_from(&self, family: Family) -> String {
        let part = self.ip_range(family);
        let ranges = self.subnets_of(family).map(|it| part.unwrap_or(it.range).to_string());
        ranges.collect::<Vec<_>>().join(", ")
    }

    /// The error message for when [`Self::free_address`] finds no address.
    pub(super) fn exhausted_message(&self, family: Family) -> String {
        let ((total, held), from) = (self.usage_of(family), self.leased_from(family));
        format!("no free address on network {} ({from}): {held} of {total} in use", self.spec.name)
    }

    /// The lease of an interface, with the address that `choose` returns for each family.
    pub(super) fn interface<E>(
        &self,
        endpoint: EndpointId,
        kind: InterfaceKind,
        choose: impl Fn(Family) -> Result<IpAddr, E>,
    ) -> Result<EndpointLease, E> {
        let address = self.with_prefix(choose(Family::of(self.gateway))?);
        let second = self.is_dual_stack().then(|| choose(Family::V6)).transpose()?;
        let address6 = match second.map(|second| self.with_prefix(second)) {
            Some(IpNetwork::V6(second)) => Some(second),
            Some(IpNetwork::V4(_)) | None => None,
        };
        Ok(EndpointLease { endpoint, kind, address, address6, name: None, fixed_mac: None })
    }

    /// An address with the prefix length of the subnet that it is in.
    fn with_prefix(&self, address: IpAddr) -> IpNetwork {
        let subnet = self.subnets().find(|subnet| subnet.range.contains(address));
        let prefixed = subnet.and_then(|it| IpNetwork::new(address, it.range.prefix()).ok());
        prefixed.unwrap_or_else(|| address.into())
    }
}

#[cfg(test)]
#[path = "families_tests.rs"]
mod tests;
