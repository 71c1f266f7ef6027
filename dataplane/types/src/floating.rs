//! Floating addresses: addresses of a LAN that one node holds at a time, and at which a service's
//! published ports answer. A routed one is served by all fit nodes at once, behind a router.

use std::{collections::BTreeSet, net::IpAddr, ops::RangeInclusive, str::FromStr};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::{EndpointId, net::Protocol, plain_text::quoted};

/// The service label that lists the service's floating addresses.
pub const ADDRESS_LABEL: &str = "mesh.address";
/// The cluster label that holds the [`AddressPool`].
pub const POOL_LABEL: &str = "mesh.address-pool";
/// The node label that is `false` if routers reach the node's routed addresses without BGP.
pub const BGP_LABEL: &str = "mesh.bgp";
/// The most floating addresses of a cluster, and the most entries of each label.
pub const ADDRESSES_MAX: usize = 256;
/// What precedes the routed entries of an [`AddressPool`].
const ROUTED_MARK: &str = "routed:";

/// Whether a node with this value of [`BGP_LABEL`] needs a session for its routed addresses.
#[must_use]
pub fn needs_bgp(label: Option<&str>) -> bool {
    label != Some("false")
}

fn entries(text: &str) -> Result<impl Iterator<Item = &str>, String> {
    if text.split(',').count() > ADDRESSES_MAX {
        return Err(format!("it has more than {ADDRESSES_MAX} entries"));
    }
    Ok(text.split(',').map(str::trim))
}

fn address(text: &str) -> Result<IpAddr, String> {
    let address: IpAddr = text
        .parse()
        .map_err(|_| format!("{} is not an address such as 192.0.2.100", quoted(text)))?;
    let is_local = match address {
        IpAddr::V4(v4) => v4.is_link_local() || v4.is_broadcast(),
        IpAddr::V6(v6) => v6.is_unicast_link_local() || v6.to_ipv4_mapped().is_some(),
    };
    if is_local || address.is_loopback() || address.is_multicast() || address.is_unspecified() {
        return Err(format!("{address} is not an ordinary unicast address"));
    }
    Ok(address)
}

/// Parses the value of [`ADDRESS_LABEL`].
///
/// # Errors
/// The message quotes the entry that is not a usable address.
pub fn parse_addresses(text: &str) -> Result<BTreeSet<IpAddr>, String> {
    entries(text)?.map(address).collect()
}

/// The addresses that services may lease, written as a list of addresses, ranges and prefixes:
/// `192.0.2.9,192.0.2.100-192.0.2.120,routed:2001:db8::100/120`.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct AddressPool {
    elected: Vec<RangeInclusive<IpAddr>>,
    routed: Vec<RangeInclusive<IpAddr>>,
}

impl AddressPool {
    /// Whether the pool has this address.
    #[must_use]
    pub fn contains(&self, address: IpAddr) -> bool {
        self.elected.iter().chain(&self.routed).any(|range| range.contains(&address))
    }

    /// Whether the pool has this address as one whose holder the nodes elect.
    #[must_use]
    pub fn is_elected(&self, address: IpAddr) -> bool {
        self.elected.iter().any(|range| range.contains(&address))
    }

    /// Whether the pool has this address as a routed one.
    #[must_use]
    pub fn is_routed(&self, address: IpAddr) -> bool {
        self.routed.iter().any(|range| range.contains(&address))
    }

    /// Whether the pool has any routed address.
    #[must_use]
    pub fn has_routed(&self) -> bool {
        !self.routed.is_empty()
    }
}

impl FromStr for AddressPool {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let range = |entry: &str| {
            let (first, last) = match (entry.split_once('-'), entry.parse::<IpNetwork>()) {
                (Some((first, last)), _) => (address(first)?, address(last)?),
                (None, Ok(net)) if net.ip() != net.network() => {
                    return Err(format!("{net} should be {}/{}", net.network(), net.prefix()));
                }
                // The address is parsed again, because `IpNetwork` accepts abbreviations.
                (None, Ok(net)) => {
                    (address(entry.split('/').next().unwrap_or(entry))?, net.broadcast())
                }
                (None, Err(_)) => (address(entry)?, address(entry)?),
            };
            if first.is_ipv4() != last.is_ipv4() || first > last {
                return Err(format!("{entry} must lead upwards, within one IP version"));
            }
            Ok(first..=last)
        };

        let mut pool = Self::default();
        for entry in entries(text)? {
            match entry.strip_prefix(ROUTED_MARK) {
                Some(entry) => pool.routed.push(range(entry)?),
                None => pool.elected.push(range(entry)?),
            }
        }

        // Of two ranges that overlap, one has the other's first address.
        for first in pool.elected.iter().chain(&pool.routed).map(RangeInclusive::start) {
            if pool.is_routed(*first) && pool.elected.iter().any(|range| range.contains(first)) {
                return Err(format!("it has {first} both with and without `{ROUTED_MARK}`"));
            }
        }
        Ok(pool)
    }
}

/// An open connection to a floating address, as the backend's node tracks it.
///
/// It is a tuple, because a node sends many thousands at once: the client's address and port, the
/// floating address and its port, the protocol, and the backend.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Connection(pub (IpAddr, u16), pub (IpAddr, u16), pub Protocol, pub EndpointId);

/// A [`Connection`] whose backend is not known.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Ends(pub (IpAddr, u16), pub (IpAddr, u16), pub Protocol);

impl Connection {
    /// What tells the connection from all others.
    #[must_use]
    pub fn ends(&self) -> Ends {
        Ends(self.0, self.1, self.2)
    }
}

/// A backend's reset for a connection to a routed address, which the client has not received.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldReset {
    /// The connection, with the backend that does not know it.
    pub connection: Connection,
    /// The reset's sequence number. `None` if the backend has sent an ACK instead, for an earlier
    /// connection with the same ports. The client then gets no reset.
    pub sequence: Option<u32>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_has_its_addresses_ranges_and_prefixes() {
        let pool: AddressPool =
            "192.0.2.9, 192.0.2.100-192.0.2.120,2001:db8::100/120".parse().unwrap();
        let has = |address: &str| pool.contains(address.parse().unwrap());
        assert!(["192.0.2.9", "192.0.2.100", "192.0.2.120", "2001:db8::1ff"].into_iter().all(has));
        assert!(!["192.0.2.10", "192.0.2.121", "2001:db8::200", "::1"].into_iter().any(has));
    }

    #[test]
    fn unusable_entries_are_refused() {
        let pools = ["", "eth0", "10/8", "192.0.2.1/24", "10.0.0.9-10.0.0.1", "10.0.0.1-fd00::1"];
        for text in pools {
            assert!(text.parse::<AddressPool>().is_err(), "{text}");
        }
        let many = vec!["192.0.2.1"; ADDRESSES_MAX + 1].join(",");
        for text in ["", "127.0.0.1", "fe80::1", "::ffff:10.0.0.1", "10.0.0.1/24", "::", &many] {
            assert!(parse_addresses(text).is_err(), "{text}");
        }
    }
}
