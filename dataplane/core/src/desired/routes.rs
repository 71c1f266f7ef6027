//! An overlay's routes: to the ranges behind its gateway services, and to its multicast groups.

use std::{collections::BTreeMap, net::Ipv4Addr};

use ipnetwork::{IpNetwork, Ipv4Network};
use mesh_net_types::{
    record::{EndpointRecord, EndpointState},
    subnets::within,
    traffic::Identity,
};

use super::{Builder, canonical, task::Interface};
use crate::object::{GatewayEntry, Key, RouteTable, TaskRoute, Value};

/// A program that names no interface would otherwise send to these ranges by its default route.
const GROUPS: [(Ipv4Addr, u8); 2] = [(Ipv4Addr::new(224, 0, 0, 0), 4), (Ipv4Addr::BROADCAST, 32)];

impl Builder<'_> {
    /// Adds a task's routes by one overlay. If several have a route, the task's first one wins.
    pub(super) fn overlay_routes(&mut self, interface: &Interface) {
        let Interface { attachment, spec, network, .. } = *interface;
        let Some(network) = network else { return };
        // The gateway's own tasks reach the range in their own way, such as through a VPN.
        let others =
            network.routes.iter().filter(|(_, id)| Identity::of_service(**id) != spec.identity);
        let via_gateway = others.filter_map(|(range, _)| {
            let own = spec.addresses().find(|own| own.is_ipv4() == range.is_ipv4())?;
            let subnet = network.subnets().find(|subnet| subnet.range.contains(own.ip()))?;
            // The managers do not know the subnets of local networks.
            let mut on_link = attachment.interfaces.iter().flat_map(|it| it.addresses());
            on_link
                .all(|it| !within(*range, canonical(it)))
                .then_some((*range, Some(subnet.gateway)))
        });
        // A container is put on a LAN to discover the devices there.
        let is_on_lan = attachment.interfaces.iter().any(|it| it.parent.is_some());
        let has_groups = network.multicast.is_some() && spec.address.is_ipv4() && !is_on_lan;
        let groups = GROUPS.into_iter().filter(|_| has_groups);
        let groups = groups.filter_map(|(first, bits)| Ipv4Network::new(first, bits).ok());
        for (range, gateway) in via_gateway.chain(groups.map(|it| (IpNetwork::V4(it), None))) {
            let route = TaskRoute { endpoint: spec.endpoint, gateway, mtu: 0, advmss: 0 };
            let key = Key::Route(attachment.netns, RouteTable::Main, range);
            self.objects.entry(key).or_insert(Value::Route(route));
        }
    }

    /// Chooses the endpoint that gets each route's packets. Call it after adding the endpoints.
    ///
    /// All nodes choose the oldest that is ready and reachable. So both directions of a connection
    /// pass one task, which may translate or filter it.
    pub(super) fn gateways(&mut self) {
        let records = self.input.records;
        for network in records.networks.values().filter(|network| !network.routes.is_empty()) {
            let mut best: BTreeMap<_, _> = network.routes.values().map(|id| (*id, None)).collect();
            let withdrawn = self.input.withdrawn_on(network);
            let rank = |it: &EndpointRecord| {
                (withdrawn.contains(&it.node), it.state != EndpointState::Ready, it.id)
            };
            for endpoint in records.endpoints_on(network.id) {
                if let Some(best) = best.get_mut(&endpoint.service)
                    && endpoint.state != EndpointState::Starting
                    && self.objects.contains_key(&Key::Endpoint(endpoint.id))
                    && best.is_none_or(|best| rank(endpoint) < best)
                {
                    *best = Some(rank(endpoint));
                }
            }
            for (range, service) in &network.routes {
                let endpoint = best[service].map(|(.., id)| id);
                let entry = GatewayEntry { endpoint, identity: Identity::of_service(*service) };
                self.put(Key::Gateway(network.vni.get(), *range), Value::Gateway(entry));
            }
        }
    }
}
