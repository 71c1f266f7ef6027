//! Works out at which of this node's addresses a published port answers. A service can restrict a
//! port to certain addresses and interface names, which are called its *places*.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_net_types::binding::Place;
use serde::{Deserialize, Serialize};

use crate::{family::Family, underlay::Underlay};

/// Stands in for a link index if a port accepts clients from every link.
pub const ANY_LINK: u32 = 0;

/// Says for each address family whether a published port answers at all addresses, or only at those
/// in the `BINDINGS` map. IPv6 can also be off. The default is all IPv4 addresses and no IPv6,
/// which is what a stored port without this value means.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Exposure {
    /// Whether the port answers on IPv6.
    pub ipv6: bool,
    /// Whether, on IPv4, the port answers only at the addresses listed for it in the `BINDINGS`
    /// map.
    pub bound4: bool,
    /// Whether, on IPv6, the port answers only at the addresses listed for it in the `BINDINGS`
    /// map.
    ///
    /// If `ipv6` is false, this flag means instead that a host program uses the port on IPv6. mesh
    /// must then not block that program from binding the port again.
    pub bound6: bool,
}

impl Exposure {
    /// Whether, in this family, the port answers only at the addresses listed for it in the
    /// `BINDINGS` map.
    #[must_use]
    pub fn is_bound(self, family: Family) -> bool {
        match family {
            Family::V4 => self.bound4,
            Family::V6 => self.bound6,
        }
    }

    /// Whether the port answers at all addresses of this family.
    fn is_open(self, family: Family) -> bool {
        (family == Family::V4 || self.ipv6) && !self.is_bound(family)
    }

    /// Combines the restrictions of `self` and `other`, so that the port answers only where both
    /// allow it.
    pub(crate) fn intersection(self, other: Self) -> Self {
        Self {
            ipv6: self.ipv6 && other.ipv6,
            bound4: self.bound4 || other.bound4,
            bound6: self.bound6 || (self.ipv6 && other.bound6),
        }
    }
}

/// The addresses and interfaces at which a published port answers on this node. This does not
/// consider whether a program on the host has already bound the port.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct Reach {
    /// The address families in which the port answers, and which of them are restricted to
    /// `addresses`.
    pub exposure: Exposure,
    /// The port's addresses, for the families that `exposure` restricts. Each address maps to the
    /// index of the interface on which clients must arrive, or to [`ANY_LINK`].
    pub addresses: BTreeMap<IpAddr, u32>,
}

impl Reach {
    /// Works out where a published port answers on this node. `places` lists the addresses and
    /// interface names to which the port is restricted, and is empty if there is no restriction. An
    /// address that the node's `publish_on` setting excludes is left out, even if `places` names
    /// it.
    #[must_use]
    pub fn of(places: &BTreeSet<Place>, underlay: &Underlay, publish_ipv6: bool) -> Self {
        let ipv6 = publish_ipv6 && underlay.ipv6.is_some();
        let is_bound = |family: Family| {
            !places.is_empty() && !places.contains(&Place::Address(family.unspecified()))
        };
        let exposure =
            Exposure { ipv6, bound4: is_bound(Family::V4), bound6: ipv6 && is_bound(Family::V6) };
        let mut addresses = BTreeMap::new();
        for place in places {
            match place {
                Place::Address(address) => {
                    addresses.insert(*address, ANY_LINK);
                }
                Place::Link(name) if name == "lo" => {
                    addresses.extend(Family::ALL.map(|family| (family.localhost(), ANY_LINK)));
                }
                Place::Link(name) => {
                    let Some((index, assigned)) = underlay.links.get(name) else { continue };
                    for address in assigned {
                        addresses.entry(*address).or_insert(*index);
                    }
                }
            }
        }
        addresses.retain(|address, _| {
            let listed = underlay.addresses.get(address).or(underlay.gateways.get(address));
            let answers = address.is_loopback() || listed == Some(&true);
            answers && exposure.is_bound(Family::of(*address))
        });
        Self { exposure, addresses }
    }

    fn bound_in(&self, family: Family) -> impl Iterator<Item = IpAddr> {
        self.addresses.keys().copied().filter(move |address| Family::of(*address) == family)
    }

    /// Whether the port answers anywhere in this family.
    #[must_use]
    pub fn has(&self, family: Family) -> bool {
        self.exposure.is_open(family) || self.bound_in(family).next().is_some()
    }

    /// Whether the port answers at no address.
    pub(crate) fn is_nowhere(&self) -> bool {
        !Family::ALL.iter().any(|family| self.has(*family))
    }

    /// Whether the published port answers at `address`. This assumes that `address` belongs to the
    /// node.
    pub(crate) fn covers(&self, address: IpAddr) -> bool {
        self.exposure.is_open(Family::of(address)) || self.addresses.contains_key(&address)
    }

    /// Whether the port answers only at IPv4 loopback addresses.
    pub(crate) fn is_ipv4_loopback(&self) -> bool {
        !self.has(Family::V6)
            && self.exposure.bound4
            && self.addresses.keys().all(IpAddr::is_loopback)
    }

    /// Whether `self` lets the port answer at some address of `family` at which `other` does not.
    pub(crate) fn exceeds(&self, other: &Self, family: Family) -> bool {
        (self.exposure.is_open(family) && !other.exposure.is_open(family))
            || self.bound_in(family).any(|address| !other.covers(address))
    }

    /// The intersection with `other`.
    pub(crate) fn intersection(&self, other: &Self) -> Self {
        let mut addresses = self.addresses.clone();
        addresses.extend(&other.addresses);
        addresses.retain(|address, _| self.covers(*address) && other.covers(*address));
        Self { exposure: self.exposure.intersection(other.exposure), addresses }
    }
}
