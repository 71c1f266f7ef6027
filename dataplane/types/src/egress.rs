//! Outgoing addresses: the fixed source of a service's connections to the outside.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::{NodeNumber, Revision, ServiceId, floating::parse_addresses, routes::parse_range};

/// The label that lists a service's outgoing addresses, or the further ones that a node offers.
pub const EGRESS_LABEL: &str = "mesh.egress";
/// The service label that lists the destinations for which the outgoing addresses are.
pub const EGRESS_TO_LABEL: &str = "mesh.egress-to";
/// The most services with outgoing addresses in a cluster.
pub const SERVICES_MAX: usize = 256;
/// The most destination ranges of all those services together.
pub const RANGES_MAX: usize = 2048;

/// Groups, link-local addresses and metadata servers. On the holder they would be someone else.
pub const NODE_SCOPED: [&str; 6] =
    ["169.254.0.0/16", "224.0.0.0/4", "255.255.255.255", "fe80::/10", "ff00::/8", "fd00:ec2::/32"];

/// Stands for the service of a floating address at which no port is published. Any number of
/// services may share such an address, so its election must not depend on one of them.
pub const OUTGOING_ONLY: ServiceId = ServiceId::from_bits(u128::MAX);
/// The name of [`OUTGOING_ONLY`] in nodes' reports. No service can have it.
pub const OUTGOING_ONLY_NAME: &str = "(outgoing)";

/// The node that has each outgoing address now. An address without a holder is left out.
pub type Holders = BTreeMap<IpAddr, NodeNumber>;

/// How a service's connections leave the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct Egress {
    /// The source addresses, at most one of each family. A family without one is refused.
    pub addresses: BTreeSet<IpAddr>,
    /// The destinations to which this applies. Empty for all.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub to: BTreeSet<IpNetwork>,
    /// The holders that the managers know, in records only. A floating address may have moved
    /// since, so the data plane gets its holders separately.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub holders: Holders,
    /// For the public address of a holder behind NAT, the private one that its router translates.
    /// In records only.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub private: BTreeMap<IpAddr, IpAddr>,
    /// The public addresses of the nodes behind NAT, which a node's localized records lack in part.
    /// They are inside the cluster for all services, so only the first one's record lists them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub inside: BTreeSet<IpAddr>,
    /// The version of the service's spec, in records only. It makes each update change the record,
    /// so that a holder must acknowledge the update before any task is stopped.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub spec_version: Option<Revision>,
}

impl Egress {
    /// Gives the connections to the ranges `to`, or all if that is empty, one of `addresses`.
    #[must_use]
    pub fn new(addresses: BTreeSet<IpAddr>, to: BTreeSet<IpNetwork>) -> Self {
        Self { addresses, to, ..Self::default() }
    }

    /// Parses the values of [`EGRESS_LABEL`] and [`EGRESS_TO_LABEL`].
    ///
    /// # Errors
    /// The message names the entry, and says what to write.
    pub fn parse(addresses: &str, to: Option<&str>) -> Result<Self, String> {
        let mut egress = Self::new(parse_addresses(addresses)?, BTreeSet::new());
        if egress.addresses.iter().any(|address| egress.address_for(*address) != Some(*address)) {
            return Err("name at most one IPv4 and one IPv6 address".to_owned());
        }

        for entry in to.into_iter().flat_map(|to| to.split(',')).map(str::trim) {
            let range = match entry.parse::<IpNetwork>() {
                Ok(family) if matches!(entry, "0.0.0.0/0" | "::/0") => family,
                _ => parse_range(entry).map_err(|why| format!("in {EGRESS_TO_LABEL}, {why}"))?,
            };
            if egress.address_for(range.ip()).is_none() {
                return Err(format!(
                    "no address has the IP version of {range}: add one, or remove that range from \
                     {EGRESS_TO_LABEL}"
                ));
            }
            egress.to.insert(range);
        }
        Ok(egress)
    }

    /// The source address in the family of `other`.
    #[must_use]
    pub fn address_for(&self, other: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|address| address.is_ipv4() == other.is_ipv4())
    }
}
