//! The routes and gateway addresses of interfaces on local networks.

use std::net::IpAddr;

use mesh_net_types::{
    ipv6,
    net::Mtu,
    record::EndpointRecord,
    task::{InterfaceSpec, LinkUse},
};

use super::{Builder, task::Interface};
use crate::{
    family::Family,
    host_ports::{self, Owner},
    input::{Attachment, Input},
    object::{AddressUse, Key, TaskRoute, Value},
};

impl Builder<'_> {
    /// Adds the gateway address and the routes that an interface on a local network needs. `own` is
    /// one of the interface's addresses, and selects the subnet whose gateway is used.
    pub(super) fn local_routes(&mut self, interface: &Interface, own: IpAddr) {
        let Interface { attachment, spec, network, .. } = *interface;
        let (netns, id, family) = (attachment.netns, spec.endpoint, Family::of(own));
        if own == ipv6::gateway_address(id) {
            let route =
                TaskRoute { endpoint: id, gateway: Some(ipv6::GATEWAY.into()), mtu: 0, advmss: 0 };
            let vni = spec.vni.map_or(0, |vni| vni.get());
            let gateway = Key::MapAddress(vni, ipv6::GATEWAY.into());
            self.put(gateway, Value::MapAddress(AddressUse::Gateway));
            self.reply_rules(netns, own, route, attachment.interfaces.iter());
            return self.default_route(interface, family, route);
        }
        let gateway = if own == spec.address.ip() {
            Some(spec.gateway)
        } else {
            let mut subnets = network.into_iter().flat_map(|network| network.subnets());
            subnets.find(|subnet| subnet.range.contains(own)).map(|subnet| subnet.gateway)
        };
        let Some(gateway) = gateway else { return };
        if interface.reaches_host(family) {
            // There is no bridge to hold the gateway address, so the host side of each veth has it.
            // That also makes it the source address of the host's own connections to the container.
            self.put(Key::HostAddress(id, gateway), Value::Present);
        }
        if self.default_interface(attachment, family).is_some_and(|default| default.endpoint == id)
        {
            let has_gateway = spec.parent.as_ref().is_none_or(|it| it.mode.has_gateway());
            let gateway = has_gateway.then_some(gateway);
            let route = TaskRoute { endpoint: id, gateway, mtu: 0, advmss: 0 };
            self.default_route(interface, family, route);
            let others = attachment.interfaces.iter().filter(|other| other.endpoint != id);
            self.reply_rules(netns, own, route, others);
        }
    }

    /// Whether the host forwards an interface's packets to destinations outside the cluster.
    pub(super) fn has_egress(&self, spec: &InterfaceSpec) -> bool {
        spec.default_route
            || (spec.is_local() && self.network(spec).is_some_and(|network| !network.internal))
    }

    /// The interface that carries a family's default route. If the interface marked `default_route`
    /// has no address of the family, an interface on another local network is used.
    fn default_interface<'s>(
        &self,
        attachment: &'s Attachment,
        family: Family,
    ) -> Option<&'s InterfaceSpec> {
        let has_family = |spec: &InterfaceSpec| {
            spec.is_gateway() || spec.addresses().any(|address| Family::of(address.ip()) == family)
        };
        let candidates =
            attachment.interfaces.iter().filter(|it| self.has_egress(it) && has_family(it));
        candidates.min_by_key(|spec| !spec.default_route)
    }

    /// Lets the host reach the addresses that a routing container has added.
    pub(super) fn added_addresses(&mut self, interface: &Interface) {
        let Interface { spec, network, .. } = *interface;
        let Some(network) = network.filter(|_| spec.link_use == LinkUse::Routing) else { return };
        let Input { layer2, attachments, .. } = *self.input;
        for (&address, _) in layer2.added.iter().filter(|(_, id)| **id == spec.endpoint) {
            let leased =
                attachments.iter().flat_map(|it| &it.interfaces).flat_map(InterfaceSpec::addresses);
            let mut taken = leased.map(|it| it.ip()).chain(network.subnets().map(|it| it.gateway));
            if interface.reaches_host(Family::of(address)) && taken.all(|it| it != address) {
                self.host_route(spec.endpoint, address);
            }
        }
    }

    /// Whether any container on a local network has a published port that accepts IPv6 clients.
    pub(super) fn has_local_ports6(&self) -> bool {
        self.local_records.values().any(|record| self.has_ports6(record))
    }

    fn has_ports6(&self, record: &EndpointRecord) -> bool {
        !record.host_ports.is_empty() && host_ports::is_local_with_ipv6(self.input.records, record)
    }

    /// Whether an interface needs an IPv6 address, like that of a `gw0`, only for the clients of
    /// its published ports. The container's IPv6 default route must be free for the replies.
    pub(super) fn needs_port_address(&self, attachment: &Attachment, spec: &InterfaceSpec) -> bool {
        let has_ipv6 = |it: &InterfaceSpec| it.addresses().any(|address| address.is_ipv6());
        let endpoints = &self.input.records.endpoints;
        let record = self.network(spec).and_then(|it| endpoints.get(&(it.id, spec.endpoint)));
        let invites_ipv6 = |endpoint: &EndpointRecord| {
            let mut owners = endpoint.host_ports.iter().map(|&port| Owner { endpoint, port });
            owners.any(|owner| owner.addresses().iter().any(IpAddr::is_ipv6))
        };
        record.is_some_and(|record| self.has_ports6(record) && invites_ipv6(record))
            && self.input.underlay.ipv6.is_some()
            && !spec.ipv6_disabled
            && spec.mtu >= Mtu::MIN
            && !attachment.interfaces.iter().any(|it| has_ipv6(it) && self.has_egress(it))
    }
}
