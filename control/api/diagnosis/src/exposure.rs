//! Computes the addresses at which a published port is reachable, from the label `mesh.publish-on`
//! and the cluster's settings. `meshctl doctor` and `meshctl trace` expect responses only at those
//! addresses.

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
};

use mesh_control::{model::Network, store::Store};
use mesh_types::{
    binding::{Bindings, Place},
    spec::PortSpec,
};

use super::listed::listed;

/// The command that makes published ports answer on IPv6.
pub(crate) const PUBLISH_IPV6: &str = "`meshctl swarm update --publish-ipv6`";

/// An address family.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub enum Family {
    V4,
    V6,
}

impl Family {
    pub(crate) const ALL: [Self; 2] = [Self::V4, Self::V6];

    pub fn of(address: IpAddr) -> Self {
        if address.is_ipv6() { Self::V6 } else { Self::V4 }
    }

    /// Whether a network has addresses of this family.
    pub(crate) fn is_on(self, network: &Network) -> bool {
        network.subnets().any(|subnet| Self::of(subnet.range.ip()) == self)
    }

    pub(crate) fn unspecified(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::UNSPECIFIED.into(),
            Self::V6 => Ipv6Addr::UNSPECIFIED.into(),
        }
    }

    pub(crate) fn loopback(self) -> IpAddr {
        match self {
            Self::V4 => Ipv4Addr::LOCALHOST.into(),
            Self::V6 => Ipv6Addr::LOCALHOST.into(),
        }
    }
}

impl fmt::Display for Family {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        })
    }
}

/// Whether the cluster publishes ports on IPv6.
pub(crate) fn publishes_ipv6(store: &Store) -> bool {
    store.cluster.as_ref().is_some_and(|cluster| cluster.spec.publish_ipv6)
}

/// The addresses and interfaces on which one published port accepts traffic.
#[derive(Debug, Clone)]
pub(crate) struct Exposure {
    /// The addresses and interfaces that the port is restricted to. Empty means no restriction.
    places: Vec<Place>,
    publish_ipv6: bool,
}

impl Exposure {
    pub(crate) fn new(bindings: &Bindings, port: PortSpec, publish_ipv6: bool) -> Self {
        Self { places: bindings.of(port).cloned().collect(), publish_ipv6 }
    }

    /// Whether the label `mesh.publish-on` allows the port on this address family. It ignores
    /// whether the cluster publishes ports on IPv6.
    pub(crate) fn bindings_allow(&self, family: Family) -> bool {
        let allows = |place: &Place| match place {
            Place::Address(address) => Family::of(*address) == family,
            Place::Link(_) => true,
        };
        self.places.is_empty() || self.places.iter().any(allows)
    }

    /// Whether the port can be published on at least one address of this family, given its label
    /// and the cluster's settings.
    pub(crate) fn has(&self, family: Family) -> bool {
        self.bindings_allow(family) && (family == Family::V4 || self.publish_ipv6)
    }

    /// Whether the port answers at all addresses of this family.
    pub(crate) fn covers(&self, family: Family) -> bool {
        self.has(family)
            && (self.places.is_empty()
                || self.places.contains(&Place::Address(family.unspecified())))
    }

    /// Whether the port accepts traffic to this address, whichever interface the traffic arrives
    /// on.
    pub(crate) fn answers_at(&self, address: IpAddr) -> bool {
        let family = Family::of(address);
        let is_named = self.places.contains(&Place::Address(address))
            || (address == family.loopback() && self.names_link("lo"));
        self.covers(family) || (self.has(family) && is_named)
    }

    /// Whether `mesh.publish-on` lists the interface `link` for this port.
    pub(crate) fn names_link(&self, link: &str) -> bool {
        self.places.iter().any(|place| matches!(place, Place::Link(name) if name == link))
    }

    /// Formats the addresses and interfaces that the port is restricted to.
    pub(crate) fn places(&self) -> String {
        listed(&self.places)
    }
}

#[cfg(test)]
impl Exposure {
    /// Builds the `Exposure` of a port from a value of the label `mesh.publish-on`, which may be
    /// empty.
    pub(crate) fn from_label(label: &str, publish_ipv6: bool) -> Self {
        let port = PortSpec { protocol: mesh_types::Protocol::Tcp, target: 80, published: 8080 };
        let bindings = if label.is_empty() { Bindings::default() } else { label.parse().unwrap() };
        Self::new(&bindings, port, publish_ipv6)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_port_answers_where_its_bindings_and_the_cluster_allow() {
        for (label, publish_ipv6, wanted) in [
            ("", true, [true, true, true]),
            ("", false, [true, true, false]),
            ("0.0.0.0", true, [true, true, false]),
            ("127.0.0.1,[::]", true, [true, false, true]),
            ("[::1]", false, [false, false, false]),
            ("lo", true, [true, false, true]),
            ("eth1", true, [false, false, false]),
            ("127.0.0.1:9090", true, [true, true, true]),
        ] {
            let exposure = Exposure::from_label(label, publish_ipv6);
            let answers = |address: &str| exposure.answers_at(address.parse().unwrap());
            assert_eq!(["127.0.0.1", "192.0.2.1", "::1"].map(answers), wanted, "{label}");
        }
    }
}
