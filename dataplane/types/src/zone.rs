//! The DNS zone in which clients outside the cluster find services.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use serde::{Deserialize, Serialize};

use crate::plain_text::quoted;

/// The service label that lists the service's names in the zone.
pub const NAME_LABEL: &str = "mesh.dns-name";
/// The node label that lists the addresses at which outside clients reach the node.
pub const PUBLIC_ADDRESS_LABEL: &str = "mesh.dns-address";
/// Stands for the zone's own name.
pub const APEX: &str = "@";
/// The name of the nodes that serve the zone. No service can have it.
pub const SERVERS: &str = "ns";
/// The most names of a cluster.
pub const NAMES_MAX: usize = 1024;
/// The longest name, and the longest part of one (RFC 1035 section 2.3.4).
const NAME_MAX: usize = 253;
const PART_MAX: usize = 63;

/// Parses a host name, and returns it in lower case and without a final dot.
///
/// # Errors
/// The message quotes the text.
pub fn host_name(text: &str) -> Result<String, String> {
    let name = text.strip_suffix('.').unwrap_or(text);
    let is_valid = |part: &str| {
        (1..=PART_MAX).contains(&part.len())
            && part.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
            && !part.starts_with('-')
    };
    if name.len() <= NAME_MAX && name.split('.').all(is_valid) {
        return Ok(name.to_ascii_lowercase());
    }
    Err(format!(
        "{} is not a DNS name: use letters, digits, `-` and `_`, in parts of at most {PART_MAX} \
         with dots between them",
        quoted(text)
    ))
}

/// Parses one entry of [`NAME_LABEL`]: a name, [`APEX`], or a wildcard such as `*.shop`.
///
/// # Errors
/// The message quotes the text.
pub fn service_name(text: &str) -> Result<String, String> {
    match (text, text.strip_prefix("*.")) {
        (APEX | "*", _) => Ok(text.to_owned()),
        (_, Some(parent)) => Ok(format!("*.{}", host_name(parent)?)),
        (_, None) => host_name(text),
    }
}

/// Parses the value of [`NAME_LABEL`].
///
/// # Errors
/// The message quotes the first entry that is not a name.
pub fn parse_names(text: &str) -> Result<BTreeSet<String>, String> {
    text.split(',').map(str::trim).map(service_name).collect()
}

/// An entry of [`NAME_LABEL`] without the zone's name, which it may end with.
#[must_use]
pub fn relative<'a>(name: &'a str, origin: &str) -> &'a str {
    match name.strip_suffix(origin) {
        Some("") => APEX,
        rest => rest.and_then(|rest| rest.strip_suffix('.')).unwrap_or(name),
    }
}

/// Whether clients on the internet cannot reach an address.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    match address {
        // Carriers and VPNs use 100.64.0.0/10.
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// What a node reports for the zone, while any service has a name there.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeAddresses {
    /// The addresses at which published ports answer, each with its link. Those that suit outside
    /// clients best come first.
    pub answering: Vec<(IpAddr, String)>,
    /// The addresses that would be `answering` if their links had a carrier.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub without_carrier: Vec<(IpAddr, String)>,
    /// Those of `answering` that clients may not reach: the node has no default route for its
    /// replies, or a foreign program gets the link's packets first.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub obstructed: Vec<IpAddr>,
    /// The addresses at which the node serves the zone.
    pub serving: Vec<IpAddr>,
    /// The name of that zone.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<String>,
}

impl NodeAddresses {
    /// The most addresses of each kind.
    pub const MAX: usize = 16;

    /// Whether nothing is reported.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.answering.is_empty() && self.without_carrier.is_empty() && self.serving.is_empty()
    }
}

/// What the zone's servers know about a node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneNode {
    /// The node's report.
    pub own: NodeAddresses,
    /// The addresses that clients must use instead of the node's own, such as its NAT router's.
    pub public: BTreeSet<IpAddr>,
    /// The published ports, such as `80/tcp`, that a program of the host has.
    pub held_ports: BTreeSet<String>,
}

/// The names in the zone, each with its service.
pub type Names = BTreeMap<String, crate::ServiceId>;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_normalised_or_refused() {
        let names = parse_names("Shop, *.Shop.example.com.,@,*,shop").unwrap();
        assert_eq!(Vec::from_iter(names), ["*", "*.shop.example.com", "@", "shop"]);
        for text in ["", "a,", "a..b", "a b", "a.*", "*a", "-a", "bücher", ".", &"a".repeat(64)] {
            assert!(parse_names(text).is_err(), "{text}");
        }
    }
}
