//! What this node says about its routed addresses, to the operator and to its peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_control::warnings::listed;
use mesh_dataplane::floating::routed::Unfit;
use mesh_types::record::RecordSet;

use super::cover::Ranks;
use crate::rpc::messages::CoverResponse;

#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub(crate) struct Report {
    /// The addresses, by whether the node announces them and what speaks against that.
    pub(super) addresses: BTreeMap<(bool, Option<Unfit>), BTreeSet<IpAddr>>,
    /// For the addresses that it announces and can serve.
    pub(super) ranks: Ranks,
    pub(super) arp_failure: Option<String>,
    /// Whether there are more open connections than this node copies.
    pub(super) lacks_room: bool,
}

impl Report {
    /// Answers a peer that would rather not announce `addresses`. `records` must be current.
    pub(crate) fn covered(
        &self,
        records: &RecordSet,
        addresses: BTreeSet<IpAddr>,
    ) -> CoverResponse {
        let mut response = CoverResponse::default();
        for address in addresses {
            let has_ended =
                records.ingress().is_some_and(|ingress| !ingress.routed.contains(&address));
            let rank = self.ranks.get(&address).copied();

            if has_ended || rank == Some(0) {
                response.addresses.insert(address);
            } else if let Some(rank) = rank {
                response.ranks.insert(address, rank);
            }
        }
        response
    }

    /// The texts of the warnings, each after what tells it from the others.
    pub(crate) fn problems(&self) -> Vec<(&'static str, String)> {
        let mut problems = Vec::new();
        for (&(is_announced, unfit), addresses) in &self.addresses {
            let reason = match unfit {
                // These are intended, or have a warning of their own.
                None | Some(Unfit::Retiring | Unfit::NoTask | Unfit::Unmanaged) => continue,
                Some(unfit) => explain(unfit),
            };

            let addresses = Vec::from_iter(addresses.iter().map(IpAddr::to_string));
            let addresses = listed(&addresses);
            let text = if is_announced {
                format!("keeps routed address {addresses} for lack of a fit node, but {reason}")
            } else {
                format!("does not announce routed address {addresses}: {reason}")
            };
            problems.push((reason, text));
        }

        if let Some(why) = &self.arp_failure {
            let text = format!("cannot keep routed addresses out of ARP: {why}");
            problems.push(("arp", text));
        }
        if self.lacks_room {
            let text = "has no room for copies of all connections to routed addresses, so some may \
                        break when the router moves them here; raise its conntrack_entries";
            problems.push(("copies", text.to_owned()));
        }
        problems
    }
}

pub(super) fn explain(unfit: Unfit) -> &'static str {
    match unfit {
        Unfit::OnLink => "one of its links has that subnet; choose an address outside it",
        Unfit::NoRoom => "its maps have no room for the service's ports; publish fewer",
        Unfit::Preparing => "its kernel does not lead to that service yet; see its log",
        Unfit::NoBackend => "it reaches none of the tasks; `meshctl doctor` checks each path",
        Unfit::Retiring => "it is drained, shuts down or leaves",
        Unfit::NoTask => "the service has no task that is ready",
        Unfit::Drained => "it is drained; another node must announce it before this one stops",
        Unfit::PortHeld => "another program has one of the service's ports; give it another",
        Unfit::NoDefaultRoute => "it has no default route in that family; add one",
        Unfit::LinkClosed => "its publish_on closes the link to its router; add that link",
        Unfit::CutOff => "it reaches no other node; `meshctl doctor` checks each path",
        Unfit::Lagging => "its kernel does not follow the cluster's changes; see its log",
        Unfit::NoSession => {
            "it has no BGP session; start BIRD or FRR there, or see their log. With OSPF or static \
             routes, give the node the label mesh.bgp=false"
        }
        Unfit::Unmanaged => "it has no manager",
    }
}
