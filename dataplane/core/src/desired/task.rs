//! The desired kernel objects for a task's network namespace and its interfaces.

use std::{collections::BTreeSet, net::IpAddr};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    EndpointId, ipv6,
    mac::Mac,
    net::Mtu,
    record::NetworkRecord,
    task::{InterfaceSpec, LinkUse},
    traffic::Identity,
};

use super::{Builder, LOOPBACK_IFINDEX, canonical};
use crate::{
    family::{Addresses, Family},
    input::{Attachment, Input},
    object::{
        AddressUse, Egress6, EndpointEntry, GSO_MAX, GSO_SEGMENTS_MAX, Hook, Key, LinkRef, NetnsId,
        NodeEntry, Ns, PortEntry, RouteTable, TaskRoute, Value, Veth, host_name,
    },
};

/// The length of the IPv6 and TCP headers, which an MSS excludes.
const TCP_HEADERS_V6: u32 = 40 + 20;

/// A task's interface, with the settings that are derived from its network's record and the
/// underlay.
pub(super) struct Interface<'a> {
    pub(super) attachment: &'a Attachment,
    pub(super) spec: &'a InterfaceSpec,
    pub(super) network: Option<&'a NetworkRecord>,
    /// Whether the interface is a `gw0` on the ingress network.
    ingress: bool,
    /// The leased addresses. A `gw0` may also have an IPv6 address that is derived from its
    /// endpoint id.
    addresses: Vec<IpNetwork>,
    egress6: Egress6,
    /// The largest IP packet that fits the tunnel.
    tunnel_mtu: Mtu,
}

impl Interface<'_> {
    pub(super) fn has_ipv6(&self) -> bool {
        self.addresses.iter().any(IpNetwork::is_ipv6)
    }

    /// Whether the host's stack exchanges packets of this family with the interface.
    pub(super) fn reaches_host(&self, family: Family) -> bool {
        self.spec.leads_to_host() && (family == Family::V4 || self.egress6 != Egress6::Refused)
    }

    /// Whether the network's other endpoints may send to the interface.
    fn has_peers(&self) -> bool {
        if self.spec.is_local() {
            self.network
                .and_then(|network| network.local.as_ref())
                .is_some_and(|options| options.icc)
        } else {
            self.spec.vni.is_some()
        }
    }

    fn is_encrypted(&self) -> bool {
        self.network.is_some_and(|network| network.encrypted)
    }

    /// The MTU of the veth pair. With IPv6 it is at least 1,280 bytes, even if the tunnel's MTU is
    /// lower.
    fn mtu(&self) -> Mtu {
        if self.has_ipv6() { self.tunnel_mtu.max(Mtu::MIN) } else { self.tunnel_mtu }
    }

    /// The largest GSO frame. On an encrypted network, TCP then makes frames that fit one send.
    ///
    /// A gateway forwards frames that others made, and the kernel would cut each larger one into
    /// single packets.
    fn gso_max(&self) -> u32 {
        let mut gateways = self.network.into_iter().flat_map(|network| network.routes.values());
        let is_gateway = gateways.any(|id| Identity::of_service(*id) == self.spec.identity);
        if self.is_encrypted() && !is_gateway { self.mtu().gso_inside_esp() } else { GSO_MAX }
    }

    /// The default route through a task's gateway interface (`gw0`).
    ///
    /// If the tunnel's MTU is lower than the interface's, the route keeps TCP segments small enough
    /// for the tunnel. An IPv4 route gets the tunnel's MTU. An IPv6 route cannot have an MTU below
    /// 1,280, so it lowers the advertised MSS instead.
    fn default_route(&self, family: Family) -> TaskRoute {
        let route_mtu = if self.tunnel_mtu < self.mtu() { self.tunnel_mtu.get() } else { 0 };
        let (gateway, mtu, advmss) = match family {
            Family::V4 => (self.spec.gateway, route_mtu, 0),
            Family::V6 => (ipv6::GATEWAY.into(), 0, route_mtu.saturating_sub(TCP_HEADERS_V6)),
        };
        TaskRoute { endpoint: self.spec.endpoint, gateway: Some(gateway), mtu, advmss }
    }
}

impl<'a> Builder<'a> {
    /// Adds the objects of one task's namespace.
    pub(super) fn namespace(&mut self, attachment: &'a Attachment) {
        let netns = attachment.netns;
        self.put(Key::Loopback(netns), Value::Present);
        // Set `rp_filter` for `all` too, because the kernel uses the larger of that value and the
        // interface's own.
        let mode =
            if attachment.interfaces.iter().any(|it| it.loose_rp_filter) { "2" } else { "0" };
        self.sysctl(Ns::Task(netns), None, "net/ipv4/conf/all/rp_filter".to_owned(), mode);
        // The index of `lo` is 1 in every namespace (net/core/dev.c, `dev_new_index`).
        self.hook(Hook::TaskLo(netns), LinkRef::Index(LOOPBACK_IFINDEX));
        for spec in &attachment.interfaces {
            if self.local.insert(spec.endpoint) {
                let interface = self.interface(attachment, spec);
                if let Some(parent) = &spec.parent {
                    self.lan_link(&interface, parent);
                    continue;
                }
                self.veth(&interface);
                self.settings(&interface);
                self.addressing(&interface);
                self.entries(&interface);
            }
        }
    }

    fn interface(&self, attachment: &'a Attachment, spec: &'a InterfaceSpec) -> Interface<'a> {
        let Input { underlay, .. } = self.input;
        let network = self.network(spec);
        let ingress =
            spec.default_route && spec.vni.is_some_and(|vni| vni.get() == self.ingress_vni);
        let mut addresses: Vec<IpNetwork> = spec.addresses().collect();
        let mut egress6 = Egress6::Refused;
        let has_nat = underlay.ipv6.as_ref().is_some_and(|host| !host.lacks_nat);
        if spec.is_local() {
            addresses.retain(|address| address.is_ipv4() || !spec.ipv6_disabled);
            // Allow IPv6 egress only once the network's record has arrived. The network may turn
            // out to be internal, and without the record the nft table lacks the rule that blocks
            // its traffic.
            if has_nat && network.is_some() && addresses.iter().any(IpNetwork::is_ipv6) {
                egress6 = Egress6::Masqueraded;
            }
            if self.needs_port_address(attachment, spec) {
                addresses.push(IpNetwork::V6(ipv6::gateway_address(spec.endpoint).into()));
            }
        } else if spec.default_route && spec.address6.is_some() {
            egress6 = Egress6::Routed;
        } else if spec.default_route && !spec.ipv6_disabled && underlay.ipv6.is_some() {
            let has_network = attachment.interfaces.iter().any(|it| {
                it.addresses().any(|address| address.is_ipv6())
                    && self.network(it).is_some_and(|network| !network.internal)
            });
            let has_egress = has_network || (ingress && self.has_outgoing_ipv6(spec.identity));
            if has_egress || (ingress && self.publishes_ipv6()) {
                addresses.push(IpNetwork::V6(ipv6::gateway_address(spec.endpoint).into()));
            }
            // Masquerade only if the host has an IPv6 address. Otherwise the task needs an ICMPv6
            // error to fall back to IPv4, and a host without an address cannot send one. So
            // `egress6` stays `Refused`, as on a host without IPv6 NAT, which makes the BPF
            // programs send the error.
            if has_egress && has_nat && underlay.addresses.keys().any(|address| address.is_ipv6()) {
                egress6 = Egress6::Masqueraded;
            }
        }
        let tunnel_mtu = self.tunnel_mtu(spec, network);
        Interface { attachment, spec, network, ingress, addresses, egress6, tunnel_mtu }
    }

    /// The network of an interface, once the network's record has arrived.
    pub(super) fn network(&self, spec: &InterfaceSpec) -> Option<&'a NetworkRecord> {
        self.input.records.networks.values().find(|network| Some(network.vni) == spec.vni)
    }

    /// The smallest of three MTUs: the interface spec's, the tunnel's, and the one that the user
    /// set for the network. The tunnel also limits `gw0`, the default-route interface, because
    /// replies from published ports are tunnelled back to the node that the client called.
    fn tunnel_mtu(&self, spec: &InterfaceSpec, network: Option<&NetworkRecord>) -> Mtu {
        let limits = [Some(spec.mtu), network.and_then(|network| network.mtu)];
        let tunnel = if spec.is_local() { Mtu::MAX } else { self.network_mtu(network) };
        limits.into_iter().flatten().fold(tunnel, Mtu::min)
    }

    /// The largest IP packet that fits an overlay's tunnel.
    pub(super) fn network_mtu(&self, network: Option<&NetworkRecord>) -> Mtu {
        let Input { underlay, encrypted_link, .. } = self.input;
        match encrypted_link {
            _ if network.is_none_or(|network| !network.encrypted) => self.clear_mtu(),
            Some(link) => link.mtu,
            None => underlay.mtu.inside_esp(underlay.vtep.is_ipv6()),
        }
    }

    fn veth(&mut self, interface: &Interface) {
        let Interface { attachment, spec, tunnel_mtu, .. } = *interface;
        let (mtu, encrypted) = (interface.mtu(), interface.is_encrypted());

        // The BPF programs fragment the tunnel packets that the kernel does not. They cannot do so
        // with GSO packets, so GSO is turned off where such fragments may be needed.
        let has_low_link_mtu = self.input.underlay.vtep.is_ipv6() && tunnel_mtu < Mtu::MIN;
        let is_fragmented = interface.has_ipv6()
            && !encrypted
            && !spec.is_local()
            && (has_low_link_mtu || self.splits_below_ipv6_mtu);

        self.put(
            Key::Veth(spec.endpoint),
            Value::Veth(Veth {
                netns: Some(attachment.netns),
                ifname: spec.ifname.clone(),
                mac: spec.mac(),
                host_mac: Mac::GATEWAY,
                mtu: mtu.get(),
                host_mtu: mtu.get(),
                up: true,
                host_up: true,
                alias: true,
                gso_max: Some(interface.gso_max()),
                gso_segments: if is_fragmented { 1 } else { GSO_SEGMENTS_MAX },
            }),
        );
        if let Some(name) = spec.altname() {
            self.put(Key::AltName(spec.endpoint, name), Value::Present);
        }
    }

    /// Adds the sysctls of both ends of the veth. A link's sysctls are written in alphabetical
    /// order, so `disable_ipv6 = 0` enables IPv6 only after `accept_*` and `addr_gen_mode` have
    /// taken effect.
    fn settings(&mut self, interface: &Interface) {
        let Interface { attachment, spec, egress6, .. } = *interface;
        let host_name = host_name(spec.endpoint);
        let (host, task) =
            ((Ns::Node, host_name.as_str()), (Ns::Task(attachment.netns), spec.ifname.as_str()));
        // A link whose MTU is too small for IPv6 has no IPv6 sysctls.
        let has_ipv6_settings = self.input.underlay.ipv6.is_some() && interface.mtu() >= Mtu::MIN;
        let has_egress = self.has_egress(spec);
        let mut set = |(ns, link): (Ns, &str), version: u8, name: &str, value: &str| {
            let path = format!("net/ipv{version}/conf/{link}/{name}");
            self.sysctl(ns, Some(spec.endpoint), path, value);
        };
        set(host, 4, "rp_filter", "0");
        set(task, 4, "rp_filter", "0");
        if spec.leads_to_host() {
            set(host, 4, "forwarding", if has_egress { "1" } else { "0" });
        } else {
            // `accept_local` skips the kernel's check of each packet's source, which the BPF
            // programs have already done. With our routing rules in the namespace, the kernel's
            // check would cost a second route look-up (`fib_validate_source`).
            set(task, 4, "accept_local", "1");
        }
        if !has_ipv6_settings {
            return;
        }
        // Ignore router advertisements, which also keeps the task from sending router
        // solicitations.
        set(task, 6, "accept_ra", "0");
        if interface.has_ipv6() {
            set(task, 6, "accept_dad", "0");
            set(task, 6, "disable_ipv6", "0");
        } else {
            set(task, 6, "disable_ipv6", "1");
        }
        if interface.needs_link_local() {
            set(task, 6, "addr_gen_mode", "1");
        }
        if egress6 == Egress6::Refused {
            set(host, 6, "disable_ipv6", "1");
        } else {
            set(host, 6, "accept_ra", "0");
            // The host's end gets no link-local address. It needs no neighbour discovery, because
            // its neighbour entry for the task is permanent.
            set(host, 6, "addr_gen_mode", "1");
            set(host, 6, "disable_ipv6", "0");
        }
    }

    /// Adds the interface's addresses, and the routes that use the interface.
    pub(super) fn addressing(&mut self, interface: &Interface) {
        let Interface { attachment, spec, .. } = *interface;
        for address in &interface.addresses {
            self.put(Key::Address(spec.endpoint, *address), Value::Present);
            let own = address.ip();
            if spec.is_local() {
                self.local_routes(interface, own);
            } else if spec.default_route {
                self.gateway_routes(interface, own);
            }
            if interface.reaches_host(Family::of(own)) {
                self.host_route(spec.endpoint, own);
            }
        }
        self.added_addresses(interface);
        self.overlay_routes(interface);
        for subnet in self.other_subnets(spec) {
            let route = TaskRoute { endpoint: spec.endpoint, gateway: None, mtu: 0, advmss: 0 };
            self.put(Key::Route(attachment.netns, RouteTable::Main, subnet), Value::Route(route));
        }
    }

    /// Lets the host's stack send to an address of a task's interface.
    pub(super) fn host_route(&mut self, id: EndpointId, address: IpAddr) {
        self.put(Key::HostRoute(address), Value::HostRoute(LinkRef::Veth(id)));
        self.put(Key::Neighbour(id, address), Value::Neighbour(id.into()));
    }

    /// A network can have several subnets per address family. Returns those that do not contain the
    /// interface's own address, and so need an explicit route.
    fn other_subnets(&self, spec: &InterfaceSpec) -> Vec<IpNetwork> {
        let is_other = |range: &IpNetwork| {
            spec.addresses()
                .any(|own| own.is_ipv4() == range.is_ipv4() && !range.contains(own.ip()))
        };
        let subnets = self.network(spec).into_iter().flat_map(|network| network.subnets());
        subnets.map(|subnet| canonical(subnet.range)).filter(is_other).collect()
    }

    /// Adds the task's routes for one address of a `gw0`.
    fn gateway_routes(&mut self, interface: &Interface, own: IpAddr) {
        let Interface { attachment, ingress, egress6, .. } = *interface;
        let (netns, family) = (attachment.netns, Family::of(own));
        let route = interface.default_route(family);
        // `reply_rules` makes replies from `own` leave through `gw0`. Skip that for an IPv6 address
        // that is routed from outside the cluster. Another interface of the task has the same
        // address, and replies to that interface's peers must not be diverted.
        let is_routed = family == Family::V6 && egress6 == Egress6::Routed;
        if ingress && !is_routed {
            self.reply_rules(netns, own, route, attachment.interfaces.iter());
        }
        self.default_route(interface, family, route);
    }

    /// Adds a task's default route.
    ///
    /// If the interface has `owns_route` set, the task may change or delete this route, as a VPN
    /// client does. A copy in [`RouteTable::Receipt`] then records that the route was installed
    /// once, so that reconciliation does not undo the task's change.
    pub(super) fn default_route(
        &mut self,
        interface: &Interface,
        family: Family,
        route: TaskRoute,
    ) {
        let key = |table| Key::Route(interface.attachment.netns, table, family.everything());
        self.put(key(RouteTable::Main), Value::Route(route));
        if interface.spec.owns_route && self.input.options.policy_routing.contains(&family) {
            self.put(key(RouteTable::Receipt), Value::Route(route));
        }
    }

    /// Adds routing rules so that packets from the address `own` to the subnets and routes of
    /// `interfaces` take `route`.
    ///
    /// An external client of a published port may have an address in one of those subnets, and the
    /// main table would send its replies out of the wrong interface. Other destinations are left to
    /// the main table, which may have the task's own routes to a VPN or to nested containers.
    pub(super) fn reply_rules<'s>(
        &mut self,
        netns: NetnsId,
        own: IpAddr,
        route: TaskRoute,
        interfaces: impl Iterator<Item = &'s InterfaceSpec>,
    ) {
        let family = Family::of(own);
        if !self.input.options.policy_routing.contains(&family) {
            return;
        }
        let mut subnets = BTreeSet::new();
        for spec in interfaces {
            subnets.extend(spec.addresses().map(canonical).chain(self.other_subnets(spec)));
            subnets.extend(self.network(spec).into_iter().flat_map(|it| it.routes.keys()));
        }
        for to in subnets.into_iter().filter(|to| to.is_ipv4() == own.is_ipv4()) {
            self.put(
                Key::Route(netns, RouteTable::Reply, family.everything()),
                Value::Route(route),
            );
            self.put(Key::ReplyRule(netns, own, to), Value::Present);
        }
    }

    /// Adds the interface's BPF map entries, and the hooks that attach BPF programs to it.
    fn entries(&mut self, interface: &Interface) {
        let Interface { attachment, spec, network, ingress, egress6, tunnel_mtu, .. } = *interface;
        let (id, vni) = (spec.endpoint, spec.vni.map_or(0, |vni| vni.get()));
        let addresses: Addresses = interface.addresses.iter().map(IpNetwork::ip).collect();
        // Without its record, the network may be internal, and the nft table lacks its rules.
        let is_local = network.is_some_and(NetworkRecord::is_local);
        let link_use = if is_local { spec.link_use } else { LinkUse::Plain };
        let multicast = network.and_then(|network| network.multicast);
        let open = link_use >= LinkUse::Open || multicast.is_some();
        self.has_masquerade6 |= egress6 == Egress6::Masqueraded;
        self.put(
            Key::Port(LinkRef::Veth(id)),
            Value::Port(PortEntry {
                addresses,
                endpoint: id,
                vni,
                mtu: tunnel_mtu.get(),
                gateway: spec.leads_to_host(),
                local: spec.is_local(),
                ingress: ingress || spec.is_local(),
                egress: false,
                egress6,
                identity: spec.identity,
                filtered: false,
                open,
                router: link_use == LinkUse::Routing && interface.has_peers(),
                routes: network.is_some_and(|network| !network.routes.is_empty()),
                multicast_ns: multicast.map_or(0, |rate| 1_000_000_000 / rate),
            }),
        );
        // A network whose record has not arrived yet may be encrypted, so it must not use the
        // unencrypted tunnel.
        let is_clear = spec.vni.is_none()
            || spec.is_local()
            || network.is_some_and(|network| !network.encrypted);
        let vtep = self.input.underlay.vtep;
        let clear = NodeEntry { vtep, next_hop: vtep, mtu: 0, shared: None };
        self.put(
            Key::Endpoint(id),
            Value::Endpoint(EndpointEntry {
                addresses,
                node: self.input.node,
                clear: is_clear.then_some(clear),
                vni,
                link: Some(LinkRef::Veth(id)),
                ingress,
                egress: false,
                draining: false,
                withdrawn: false,
                closed: attachment.closed,
                mtu: 0,
                identity: spec.identity,
                filtered: false,
            }),
        );
        self.put(Key::MapAddress(vni, spec.gateway), Value::MapAddress(AddressUse::Gateway));
        if interface.has_peers() {
            for address in spec.addresses() {
                self.leased_address(id, vni, spec.is_gateway(), address.ip());
            }
            if open && interface.has_ipv6() {
                self.own_link_local(interface, vni);
            }
        }
        self.hook(Hook::FromTask(id), LinkRef::Veth(id));
        if let Some(mac) = spec.fixed_mac {
            self.put(Key::FixedMac(id), Value::FixedMac(mac));
            self.hook(Hook::ToFixedMac(id), LinkRef::Veth(id));
        }
    }
}
