//! The addresses and network interfaces at which a service's published ports answer.
//!
//! They are stored only in a service label, because Docker's CLI drops the address from `--publish`
//! before it sends a spec.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr},
    ops::RangeInclusive,
    str::FromStr,
};

use serde::{Deserialize, Serialize};

use crate::{labels::Labels, net::Protocol, spec::PortSpec};

/// What the name of a published port's holder begins with if the holder is a standalone container.
pub const CONTAINER_HOLDER: &str = "container ";

/// Stands in for the holder of a published port that does not fit. The node warns of that itself.
pub const NO_ROOM: &str = "whatever fills the node's maps";

/// The service label that holds the [`Bindings`].
pub const BINDINGS_LABEL: &str = "mesh.publish-on";

/// Why the value of [`BINDINGS_LABEL`] is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BindingError {
    /// The entry begins with neither an address nor a link's name.
    #[error(
        "{0:?} is neither an address nor the name of a link: write 127.0.0.1, [::1] or eth1, for \
         example"
    )]
    Place(String),
    /// Published ports cannot answer at this kind of address, such as a multicast address.
    #[error("ports cannot be published on {0}: it is a multicast, broadcast or link-local address")]
    Unusable(IpAddr),
    /// The text after the address or link is not a valid port.
    #[error("{0:?} has an invalid port: write PLACE[:PUBLISHED[:TARGET]][/PROTOCOL]")]
    Port(String),
    /// The list is too long.
    #[error("more than {max} places are named: name links or ranges of ports", max = Bindings::MAX)]
    TooMany,
}

/// Where a published port answers on each node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum Place {
    /// At this address, on the nodes that have it. `0.0.0.0` and `::` stand for all addresses of
    /// their family.
    Address(IpAddr),
    /// At the addresses of the link with this name, for clients that arrive by that link.
    Link(String),
}

impl Place {
    /// Parses the address or link name at the start of a text, and returns it with the rest of the
    /// text. The rest is empty or begins with `:` or `/`. An IPv6 address needs brackets unless it
    /// is the whole text.
    ///
    /// # Errors
    /// The text does not begin with a usable address or with a valid name of a link.
    pub fn split(text: &str) -> Result<(Self, &str), BindingError> {
        let invalid = || BindingError::Place(text.to_owned());
        let (place, rest) = if let Ok(address) = text.parse() {
            (Self::Address(address), "")
        } else if let Some(bracketed) = text.strip_prefix('[') {
            let (address, rest) = bracketed.split_once(']').ok_or_else(invalid)?;
            (Self::Address(IpAddr::V6(address.parse().map_err(|_| invalid())?)), rest)
        } else {
            let (name, rest) = text.split_at(text.find([':', '/']).unwrap_or(text.len()));
            match name.parse() {
                Ok(address) => (Self::Address(address), rest),
                Err(_) if is_link_name(name) => (Self::Link(name.to_owned()), rest),
                Err(_) => return Err(invalid()),
            }
        };
        match place {
            _ if !rest.is_empty() && !rest.starts_with([':', '/']) => Err(invalid()),
            Self::Address(address) if !is_usable(address.to_canonical()) => {
                Err(BindingError::Unusable(address))
            }
            Self::Address(address) => Ok((Self::Address(address.to_canonical()), rest)),
            link => Ok((link, rest)),
        }
    }
}

/// Whether `name` is a valid Linux interface name that looks neither like a mistyped address nor
/// like a host name.
fn is_link_name(name: &str) -> bool {
    const LENGTH_MAX: usize = 15;
    name.len() <= LENGTH_MAX
        && name != "localhost"
        && name.bytes().any(|byte| byte.is_ascii_alphabetic())
        && name.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.@+".contains(&byte))
}

fn is_usable(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => !v4.is_multicast() && !v4.is_broadcast(),
        IpAddr::V6(v6) => !v6.is_multicast() && !v6.is_unicast_link_local(),
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Address(IpAddr::V4(address)) => write!(f, "{address}"),
            Self::Address(IpAddr::V6(address)) => write!(f, "[{address}]"),
            Self::Link(name) => f.write_str(name),
        }
    }
}

/// An address or link ([`Place`]), and the published ports that answer there.
///
/// It is written like the value of `--publish`, as `PLACE[:PUBLISHED[:TARGET]][/PROTOCOL]`. A part
/// that is left out or empty matches every port.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Binding {
    /// Where the ports answer.
    pub place: Place,
    /// The ports that clients connect to.
    pub published: Option<RangeInclusive<u16>>,
    /// The ports that the tasks listen on. Matching on these is useful if the cluster picks the
    /// published port, so that its number is not known in advance.
    pub target: Option<RangeInclusive<u16>>,
    /// The ports' protocol.
    pub protocol: Option<Protocol>,
}

impl Binding {
    /// Whether this binding applies to the port.
    #[must_use]
    pub fn matches(&self, port: &PortSpec) -> bool {
        self.published.as_ref().is_none_or(|ports| ports.contains(&port.published))
            && self.target.as_ref().is_none_or(|ports| ports.contains(&port.target))
            && self.protocol.is_none_or(|protocol| protocol == port.protocol)
    }

    /// Whether the binding is limited to certain published or target port numbers.
    #[must_use]
    pub fn names_ports(&self) -> bool {
        self.published.is_some() || self.target.is_some()
    }
}

impl FromStr for Binding {
    type Err = BindingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let invalid = || BindingError::Port(text.to_owned());
        let (place, rest) = Place::split(text)?;
        let (ports, protocol) = match rest.split_once('/') {
            Some((ports, protocol)) => (ports, Some(protocol.parse().map_err(|_| invalid())?)),
            None => (rest, None),
        };
        let mut parts = ports.splitn(3, ':').skip(1).map(|part| match part {
            "" => Ok(None),
            part => port_range(part).map(Some).ok_or_else(invalid),
        });
        let published = parts.next().transpose()?.flatten();
        let target = parts.next().transpose()?.flatten();
        let binding = Self { place, published, target, protocol };
        if ports.is_empty() || binding.names_ports() { Ok(binding) } else { Err(invalid()) }
    }
}

fn port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let (first, last) = (first.parse().ok()?, last.parse().ok()?);
    (0 < first && first <= last).then_some(first..=last)
}

impl fmt::Display for Binding {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ports = |f: &mut fmt::Formatter<'_>, ports: &Option<RangeInclusive<u16>>| match ports {
            None => f.write_str(":"),
            Some(ports) if ports.start() == ports.end() => write!(f, ":{}", ports.start()),
            Some(ports) => write!(f, ":{}-{}", ports.start(), ports.end()),
        };
        self.place.fmt(f)?;
        if self.names_ports() {
            ports(f, &self.published)?;
        }
        if self.target.is_some() {
            ports(f, &self.target)?;
        }
        self.protocol.map_or(Ok(()), |protocol| write!(f, "/{protocol}"))
    }
}

/// The bindings of a service, written as a list: `127.0.0.1:8080,[::1]:8080,eth1`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Bindings(pub Vec<Binding>);

impl Bindings {
    /// The maximum number of bindings of a service.
    pub const MAX: usize = 256;

    /// Parses the bindings from a service's labels.
    ///
    /// # Errors
    /// The label has an invalid value.
    pub fn from_labels(labels: &Labels) -> Result<Self, BindingError> {
        labels.get(BINDINGS_LABEL).map_or_else(|| Ok(Self::default()), |value| value.parse())
    }

    /// Whether there are no bindings, so that no published port is restricted to an address or a
    /// link.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether ignoring the bindings would publish the ports at the wrong addresses.
    ///
    /// The ports would then answer at all IPv4 addresses. That is correct only if every binding
    /// names `0.0.0.0`.
    #[must_use]
    pub fn needs_support(&self) -> bool {
        self.0.iter().any(|binding| binding.place != Place::Address(Ipv4Addr::UNSPECIFIED.into()))
    }

    /// The addresses and links at which a port answers. An empty result means everywhere. Bindings
    /// that name the port by number take precedence over bindings for all ports.
    pub fn of(&self, port: PortSpec) -> impl Iterator<Item = &Place> {
        let matching = self.0.iter().filter(move |binding| binding.matches(&port));
        let has_specific = matching.clone().any(Binding::names_ports);
        matching
            .filter(move |binding| binding.names_ports() == has_specific)
            .map(|binding| &binding.place)
    }

    /// The addresses at which a port answers, if another service may have the port at the others.
    ///
    /// The backend's node tells the services apart by a packet's destination. So this is `None` for
    /// a port at a link or at all addresses, and for one at a loopback address, which the client's
    /// node replaces with its own.
    #[must_use]
    pub fn shareable(&self, port: PortSpec) -> Option<BTreeSet<IpAddr>> {
        let address = |place: &Place| match *place {
            Place::Address(it) if !it.is_unspecified() && !it.is_loopback() => Some(it),
            _ => None,
        };
        self.of(port).map(address).collect::<Option<BTreeSet<_>>>().filter(|all| !all.is_empty())
    }

    /// Whether a port's [shareable](Self::shareable) addresses leave `address` to another service.
    #[must_use]
    pub fn is_elsewhere(&self, port: PortSpec, address: IpAddr) -> bool {
        self.shareable(port).is_some_and(|own| !own.contains(&address))
    }
}

impl FromStr for Bindings {
    type Err = BindingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        if text.split(',').count() > Self::MAX {
            return Err(BindingError::TooMany);
        }
        text.split(',').map(|entry| entry.trim().parse()).collect::<Result<_, _>>().map(Self)
    }
}

impl fmt::Display for Bindings {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0.iter().map(Binding::to_string).collect::<Vec<_>>().join(","))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn places(label: &str, published: u16, target: u16, protocol: Protocol) -> Vec<String> {
        let bindings: Bindings = label.parse().unwrap();
        bindings.of(PortSpec { protocol, target, published }).map(Place::to_string).collect()
    }

    #[test]
    fn a_binding_that_names_a_port_overrides_those_for_all_ports() {
        let label = "eth1, 127.0.0.1:8080, [::1]:8080-8081/tcp, 192.0.2.1::53";
        assert_eq!(places(label, 8080, 80, Protocol::Tcp), ["127.0.0.1", "[::1]"]);
        assert_eq!(places(label, 8080, 80, Protocol::Udp), ["127.0.0.1"]);
        assert_eq!(places(label, 30_000, 53, Protocol::Udp), ["192.0.2.1"]);
        assert_eq!(places(label, 443, 443, Protocol::Tcp), ["eth1"]);
        assert!(places("::1", 1, 1, Protocol::Tcp) == ["[::1]"]);
        assert!(places("lo:8080", 443, 443, Protocol::Tcp).is_empty());
    }

    #[test]
    fn bad_bindings_are_refused() {
        for text in [
            "",
            "8080",
            "127.0.0.256",
            "localhost",
            "[::1",
            "[::1]8080",
            "[127.0.0.1]",
            "fe80::1",
            "224.0.0.1",
            "eth1:",
            "eth1:0",
            "eth1:9-8",
            "eth1:1:2:3",
            "eth1/icmp",
            "10.0.0.0/8",
            "a-name-of-sixteen",
            "eth1,",
        ] {
            assert!(text.parse::<Bindings>().is_err(), "{text}");
        }
    }

    proptest! {
        #[test]
        fn bindings_round_trip(
            text in r"(eth1|10\.0\.0\.1|\[?::1\]?)(:[0-9]{0,2}(-[0-9]{2})?){0,2}(/udp)?",
        ) {
            if let Ok(bindings) = text.parse::<Bindings>() {
                prop_assert_eq!(bindings.to_string().parse(), Ok(bindings));
            }
        }
    }
}
