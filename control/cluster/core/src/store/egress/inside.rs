//! Finds destinations to which an outgoing address never applies, as they are inside the cluster.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_types::{
    egress::{EGRESS_TO_LABEL, Egress, NODE_SCOPED},
    spec::ServiceSpec,
    subnets::within,
};

use crate::store::Store;

fn consists_of(range: IpNetwork, addresses: &BTreeSet<IpAddr>) -> bool {
    let width: u8 = if range.is_ipv4() { 32 } else { 128 };
    let size = 1_usize.checked_shl(u32::from(width - range.prefix()));

    let members = addresses.range(range.network()..).take_while(|next| range.contains(**next));
    size == Some(members.count())
}

impl Store {
    /// Names a range of `egress` that has no effect, unless the `accepted` lease has it too.
    pub(crate) fn range_inside(
        &self,
        spec: &ServiceSpec,
        egress: &Egress,
        accepted: Option<&Egress>,
    ) -> Option<String> {
        if egress.to.is_empty() {
            return None;
        }

        let nodes = self.nodes.values().filter(|node| !node.is_outbound_only());
        let mut addresses = egress.addresses.clone();
        addresses.extend(nodes.flat_map(|node| [node.address.ip(), node.vtep]));
        addresses.extend(self.floating_addresses().map(|(address, _)| address));
        addresses.extend(self.egress_leases().flat_map(|(_, lease)| &lease.addresses));

        // The subnet of a network that the service does not join may exist outside too.
        let joined = spec.networks.iter().filter_map(|joined| self.networks.get(&joined.network));
        let mut subnets: Vec<IpNetwork> =
            NODE_SCOPED.iter().filter_map(|range| range.parse().ok()).collect();
        for network in joined.chain(self.ingress()) {
            subnets.extend(network.subnets().map(|subnet| subnet.range));

            // A gateway's own tasks reach its ranges from outside the network.
            let own = self.services.named(&spec.name).map(|service| service.id);
            let routes = network.routes.iter().filter(|(_, gateway)| Some(**gateway) != own);
            subnets.extend(routes.map(|(range, _)| *range));
        }

        let is_new = |range: &IpNetwork| accepted.is_none_or(|lease| !lease.to.contains(range));
        let is_inside = |range: &IpNetwork| {
            consists_of(*range, &addresses) || subnets.iter().any(|subnet| within(*range, *subnet))
        };
        let range = egress.to.iter().copied().filter(is_new).find(is_inside)?;
        Some(format!(
            "{range} is inside the cluster, where no outgoing address applies: remove it from \
             {EGRESS_TO_LABEL}"
        ))
    }
}
