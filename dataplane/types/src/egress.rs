//! Outgoing addresses: the fixed source of a service's connections to the outside.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::ids::NodeNumber;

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
}

impl Egress {
    /// Gives the connections to the ranges `to`, or all if that is empty, one of `addresses`.
    #[must_use]
    pub fn new(addresses: BTreeSet<IpAddr>, to: BTreeSet<IpNetwork>) -> Self {
        Self { addresses, to }
    }

    /// The source address in the family of `other`.
    #[must_use]
    pub fn address_for(&self, other: IpAddr) -> Option<IpAddr> {
        self.addresses.iter().copied().find(|address| address.is_ipv4() == other.is_ipv4())
    }
}
