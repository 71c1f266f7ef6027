//! The routes, gateway addresses and broadcast flooding of interfaces on local networks.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_ebpf_abi::{RING_MAX, RING_VNI};
use mesh_types::task::InterfaceSpec;

use super::{Attachment, Builder, task::Interface};
use crate::{
    family::Family,
    host_ports,
    object::{AddressUse, Key, TaskRoute, Value},
};

impl Builder<'_> {
    /// Adds the gateway address and the routes that an interface on a local network needs. `own` is
    /// one of the interface's addresses, and selects the subnet whose gateway is used.
    pub(super) fn local_routes(&mut self, interface: &Interface, own: IpAddr) {
        let Interface { attachment, spec, network, .. } = *interface;
        let (netns, id, family) = (attachment.netns, spec.endpoint, Family::of(own));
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
            let route = TaskRoute { endpoint: id, gateway: Some(gateway), mtu: 0, advmss: 0 };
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

    /// Links the interfaces of each local subnet into a ring, along which the BPF programs flood
    /// broadcast and multicast packets.
    pub(super) fn rings(&mut self) {
        let mut rings: BTreeMap<_, BTreeMap<_, _>> = BTreeMap::new();
        let interfaces = self.input.attachments.iter().flat_map(|it| &it.interfaces);
        for spec in interfaces.filter(|spec| spec.is_local()) {
            let network = self.network(spec).filter(|it| it.local.is_some_and(|local| local.icc));
            let Some(vni) = network.map(|it| it.vni.get() | RING_VNI) else { continue };
            for own in spec.addresses().filter(|it| it.is_ipv4() || !spec.ipv6_disabled) {
                rings.entry((vni, own.broadcast())).or_default().insert(own.ip(), spec.endpoint);
            }
        }
        for ((vni, broadcast), members) in rings {
            let members = members.iter().take(RING_MAX);
            for ((own, _), (_, next)) in members.clone().zip(members.cycle().skip(1)) {
                self.put(
                    Key::MapAddress(vni, *own),
                    Value::MapAddress(AddressUse::Endpoint(*next)),
                );
            }
            if broadcast.is_ipv4() {
                self.put(Key::MapAddress(vni, broadcast), Value::MapAddress(AddressUse::Gateway));
            }
        }
    }

    /// Whether any container on a local network has both an IPv6 address and a published port,
    /// which then accepts IPv6 clients.
    pub(super) fn has_local_ports6(&self) -> bool {
        let mut records = self.local_records.values();
        records.any(|it| !it.host_ports.is_empty() && host_ports::is_local_with_ipv6(it))
    }
}
