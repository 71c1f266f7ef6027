//! Outgoing addresses: where a task's node sends its packets, and what their holder needs.

use std::net::IpAddr;

use mesh_ebpf_abi::egress as abi;
use mesh_net_types::{
    EndpointId, NodeNumber, egress::Egress, ipv6::gateway_address, mac::Mac, net::Mtu,
    traffic::Identity,
};

use super::Builder;
use crate::{
    egress::{Senders, Translations, can_hold, inside, link_of, source, source_ports},
    family::{Addresses, Family},
    object::{
        Egress6, EndpointEntry, Exit, GSO_MAX, GSO_SEGMENTS_MAX, Hook, Key, LinkRef, Ns, PortEntry,
        Value, Veth, egress_peer_name, host_name,
    },
};

impl Builder<'_> {
    /// Adds the objects for outgoing addresses. It edits those of the tasks, so call it later.
    /// Returns `None` if no packet with such an address can pass this node.
    pub(super) fn outgoing_addresses(&mut self) -> Option<Translations> {
        let mut senders = Vec::new();
        for (identity, egress) in self.egress.clone() {
            let mut links = self.mark_tasks(identity);
            if let Some(link) = self.egress_link(identity, egress) {
                links.push(link);
            }
            if links.is_empty() {
                continue;
            }

            self.exits(identity, egress);

            let node = self.input.node;
            let sources = egress.addresses.iter().map(|address| source(egress, *address, node));
            senders.push(Senders {
                links: links.into_iter().map(host_name).collect(),
                sources: sources.collect(),
                to: egress.to.iter().copied().collect(),
            });
        }
        if senders.is_empty() {
            return None;
        }

        let inside = inside(self.input.records);
        for range in &inside {
            self.put(Key::Exit(abi::INSIDE, *range), Value::Exit(Exit::Direct, Identity::UNKNOWN));
        }

        let ports = source_ports(self.input);
        Some(Translations { senders, inside, ports })
    }

    /// Whether a workload has an outgoing IPv6 address, for which its `gw0` needs IPv6.
    pub(super) fn has_outgoing_ipv6(&self, identity: Identity) -> bool {
        let egress = self.egress.get(&identity);
        egress.is_some_and(|egress| egress.addresses.iter().any(IpAddr::is_ipv6))
    }

    /// Flags the `gw0` of each of a service's tasks on this node, and returns them.
    fn mark_tasks(&mut self, identity: Identity) -> Vec<EndpointId> {
        let interfaces = self.input.attachments.iter().flat_map(|task| &task.interfaces);
        let mut marked = Vec::new();

        for id in interfaces.filter(|spec| spec.is_gateway()).map(|spec| spec.endpoint) {
            let link = LinkRef::Veth(id);
            let Some(Value::Port(port)) = self.objects.get_mut(&Key::Port(link)) else { continue };

            // A task that is not on the ingress network is older than the label.
            if port.identity != identity || !port.ingress {
                continue;
            }

            port.egress = true;
            if let Some(Value::Endpoint(entry)) = self.objects.get_mut(&Key::Endpoint(id)) {
                entry.egress = true;
            }

            // The holder's host delivers the replies, and a trace sees that only at this hook.
            self.hook(Hook::ToTask(id), link);
            marked.push(id);
        }
        marked
    }

    fn exits(&mut self, identity: Identity, egress: &Egress) {
        let table = abi::table(identity.bits());
        let everything = Family::ALL.map(Family::everything);

        for range in everything.iter().chain(&egress.to) {
            let applies = egress.to.is_empty() || egress.to.contains(range);
            let exit = match egress.address_for(range.ip()) {
                _ if !applies => Exit::Direct,
                Some(address) => Exit::Holder(self.holder(egress, address)),
                None => Exit::Refused,
            };
            self.put(Key::Exit(table, *range), Value::Exit(exit, identity));
        }

        for &address in &egress.addresses {
            if can_hold(self.input, egress, address) {
                let own = source(egress, address, self.input.node);
                self.put(Key::Exit(table, own.into()), Value::Exit(Exit::Source, identity));
            }
        }
    }

    fn holder(&self, egress: &Egress, address: IpAddr) -> Option<NodeNumber> {
        let holder = *self.input.holders.nodes.get(&address)?;
        let has_failed = self.input.holders.failed.contains(&Family::of(address));
        let translates = can_hold(self.input, egress, address) && !has_failed;
        if holder == self.input.node && !translates {
            return None;
        }
        Some(holder)
    }

    /// Adds the link by which the host exchanges packets with a service's remote tasks. Each node
    /// that could hold the address has it, so that a failover changes only `ROUTES`.
    fn egress_link(&mut self, identity: Identity, egress: &Egress) -> Option<EndpointId> {
        let mut held = egress.addresses.clone();
        held.retain(|address| can_hold(self.input, egress, *address));
        if held.is_empty() {
            return None;
        }

        let id = link_of(identity)?;
        let has_ipv6 = held.iter().any(IpAddr::is_ipv6);
        self.has_masquerade6 |= has_ipv6;
        self.egress_veth(id, has_ipv6);
        self.egress_link_entries(id, identity);
        self.guard_links();

        for task in self.remote_senders.remove(&identity).unwrap_or_default() {
            let mut addresses = vec![task.address];
            if has_ipv6 {
                addresses.push(IpAddr::V6(gateway_address(task.id)));
            }

            for address in addresses {
                self.put(Key::HostRoute(address), Value::HostRoute(LinkRef::Veth(id)));
                self.put(Key::Neighbour(id, address), Value::Neighbour(task.id.into()));
            }
        }
        Some(id)
    }

    /// Has each of the host's links drop untranslated packets, even if it serves no published port.
    fn guard_links(&mut self) {
        let input = self.input;
        for &index in input.holders.links.difference(&input.underlay.one_way) {
            if input.underlay.l3_devices.contains(&index) {
                self.hook(Hook::ToL3(index), LinkRef::Index(index));
            } else if index != input.underlay.ifindex {
                self.hook(Hook::ToLink(index), LinkRef::Index(index));
            }
        }
    }

    /// No packet reaches the other end, which only gives the link its carrier. A dummy link would
    /// need one more kernel module.
    fn egress_veth(&mut self, id: EndpointId, has_ipv6: bool) {
        let mtu = self.network_mtu(self.input.records.ingress()).max(Mtu::MIN).get();
        let name = host_name(id);
        let peer = egress_peer_name(id);

        let mut settings = vec![(4, &name, "forwarding", "1")];
        if self.input.underlay.ipv6.is_some() {
            settings.push((6, &name, "accept_ra", "0"));
            settings.push((6, &name, "addr_gen_mode", "1"));
            settings.push((6, &name, "disable_ipv6", if has_ipv6 { "0" } else { "1" }));
            settings.push((6, &peer, "disable_ipv6", "1"));
        }
        for (version, link, setting, value) in settings {
            let path = format!("net/ipv{version}/conf/{link}/{setting}");
            self.sysctl(Ns::Node, Some(id), path, value);
        }

        let veth = Veth {
            netns: None,
            ifname: peer,
            mac: id.into(),
            host_mac: Mac::GATEWAY,
            mtu,
            host_mtu: mtu,
            up: true,
            host_up: true,
            alias: true,
            gso_max: Some(GSO_MAX),
            gso_segments: GSO_SEGMENTS_MAX,
        };
        self.put(Key::Veth(id), Value::Veth(veth));
        self.hook(Hook::FromTask(id), LinkRef::Veth(id));
        self.hook(Hook::ToTask(id), LinkRef::Veth(id));
    }

    /// The link is on no network and has no address, so no frame can be addressed to it.
    fn egress_link_entries(&mut self, id: EndpointId, identity: Identity) {
        let port = PortEntry {
            addresses: Addresses::default(),
            endpoint: id,
            vni: 0,
            mtu: 0,
            gateway: false,
            local: false,
            ingress: false,
            egress: false,
            egress6: Egress6::Refused,
            identity,
            filtered: false,
            open: false,
            router: false,
            routes: false,
            multicast_ns: 0,
        };
        self.put(Key::Port(LinkRef::Veth(id)), Value::Port(port));

        let endpoint = EndpointEntry {
            addresses: Addresses::default(),
            node: self.input.node,
            clear: None,
            vni: 0,
            link: Some(LinkRef::Veth(id)),
            ingress: false,
            egress: false,
            draining: false,
            withdrawn: false,
            closed: false,
            mtu: 0,
            identity,
            filtered: false,
        };
        self.put(Key::Endpoint(id), Value::Endpoint(endpoint));
    }
}
