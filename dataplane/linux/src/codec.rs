//! Converts BPF map entries between the typed objects of `mesh-dataplane` and the byte layouts of
//! `mesh-ebpf-abi`.
//!
//! Each decoded entry is checked by encoding it again. Bytes that we would not write ourselves
//! decode to [`Key::Unknown`] or [`Value::Unknown`]. So a corrupted entry never equals the desired
//! state, and gets repaired.

#![allow(unsafe_code, reason = "structs of the BPF contract as bytes")]

use std::{collections::BTreeMap, net::Ipv6Addr};

use ipnetwork::IpNetwork;
use mesh_dataplane::{
    AddressUse, Addresses, Answers, Choice, Config, Egress6, EndpointEntry, Exposure, Key, LinkRef,
    MapId, NodeEntry, PortEntry, ServiceEntry, Slot, Tunnel, Value,
    object::{ENCRYPTED_VXLAN_PORT, Exit, GatewayEntry},
};
use mesh_ebpf_abi as abi;
use mesh_net_types::{
    ids::{EndpointId, NodeNumber},
    mac::Mac,
    net::Protocol,
    record::{from_wide, wide},
    traffic::Identity,
};

use crate::{notifications::PeerId, rtnl::Link};

const _: () = assert!(ENCRYPTED_VXLAN_PORT == abi::ENCRYPTED_VXLAN_PORT);
const _: () = assert!(Slot::WEIGHT_SHIFT == abi::SLOT_WEIGHT_SHIFT);

/// The length of the prefix of IPv4-mapped IPv6 addresses.
const MAPPED_BITS: u32 = 96;

/// Maps our links to their kernel indexes, and back.
#[derive(Debug, Default, Clone)]
pub(crate) struct LinkTable {
    index_of: BTreeMap<LinkRef, u32>,
    link_of: BTreeMap<u32, LinkRef>,
    /// The namespace at the other end of each veth.
    netns_of: BTreeMap<LinkRef, PeerId>,
}

impl LinkTable {
    pub(crate) fn insert(&mut self, link: LinkRef, index: u32) {
        self.index_of.insert(link, index);
        self.link_of.insert(index, link);
    }

    /// Registers the host end of a veth, and the id of the namespace at its other end. The kernel
    /// assigns that id when it first reports the link over netlink.
    pub(crate) fn insert_veth(&mut self, endpoint: EndpointId, link: &Link) {
        let veth = LinkRef::Veth(endpoint);
        self.insert(veth, link.index);
        self.netns_of.extend(link.peer_netns.map(|netns| (veth, netns)));
    }

    pub(crate) fn remove(&mut self, link: LinkRef) {
        self.netns_of.remove(&link);
        if let Some(index) = self.index_of.remove(&link) {
            self.link_of.remove(&index);
        }
    }

    pub(crate) fn index(&self, link: LinkRef) -> Option<u32> {
        match link {
            LinkRef::Index(index) => Some(index),
            link => self.index_of.get(&link).copied(),
        }
    }

    /// Whether the link with this index is one of ours.
    pub(crate) fn is_ours(&self, index: u32) -> bool {
        self.link_of.contains_key(&index)
    }

    pub(crate) fn link(&self, index: u32) -> LinkRef {
        self.link_of.get(&index).copied().unwrap_or(LinkRef::Index(index))
    }
}

/// A type of the BPF ABI that can be converted to and from raw bytes.
///
/// # Safety
/// The type must be `repr(C)` without padding, and every bit pattern must be valid.
pub(crate) unsafe trait Plain: Copy {}
macro_rules! plain {
    ($($name:ty),*) => { $(
        // SAFETY: `mesh-ebpf-abi` asserts that these have no implicit padding; all fields are
        // integers or arrays of them.
        unsafe impl Plain for $name {}
    )* };
}
plain!(
    abi::AddrKey,
    abi::AddrValue,
    abi::Endpoint,
    abi::Port,
    abi::Node,
    abi::Service,
    abi::Load,
    abi::Outcomes,
    abi::RangeKey,
    abi::RouteKey,
    abi::Route,
    abi::PublishedKey,
    abi::Published,
    abi::BindingKey,
    abi::Config,
    abi::FlowKey,
    abi::Flow,
    abi::policy::Policy,
    abi::policy::RuleKey,
    abi::traffic::Key,
    abi::traffic::Counts,
    abi::traffic::Event
);
// SAFETY: integers and byte arrays have no padding and no invalid bit patterns.
unsafe impl Plain for u32 {}
// SAFETY: an integer has no padding and no invalid bit patterns.
unsafe impl Plain for u64 {}
// SAFETY: a byte array has no padding and no invalid bit patterns.
unsafe impl Plain for abi::Addr {}

pub(crate) fn bytes<T: Plain>(value: &T) -> Vec<u8> {
    // SAFETY: `Plain` has no padding, so all bytes are initialised.
    unsafe { std::slice::from_raw_parts((value as *const T).cast::<u8>(), size_of::<T>()) }.to_vec()
}

pub(crate) fn parse<T: Plain>(bytes: &[u8]) -> Option<T> {
    // SAFETY: the length is checked, the read is unaligned, every bit pattern is valid.
    (bytes.len() == size_of::<T>()).then(|| unsafe { bytes.as_ptr().cast::<T>().read_unaligned() })
}

/// Key and value sizes of a map.
pub(crate) fn sizes(map: MapId) -> (usize, usize) {
    match map {
        MapId::Addresses => (size_of::<abi::AddrKey>(), size_of::<abi::AddrValue>()),
        MapId::Endpoints => (8, size_of::<abi::Endpoint>()),
        MapId::Ports => (4, size_of::<abi::Port>()),
        MapId::Nodes => (8, size_of::<abi::Node>()),
        MapId::Vteps => (16, 8),
        MapId::Services => (4, size_of::<abi::Service>()),
        MapId::Published => (size_of::<abi::PublishedKey>(), size_of::<abi::Published>()),
        MapId::Bindings => (size_of::<abi::BindingKey>(), 4),
        MapId::SharedPorts => (size_of::<abi::BindingKey>(), size_of::<abi::Published>()),
        MapId::LocalAddrs => (16, 4),
        MapId::LocalRanges => (size_of::<abi::RangeKey>(), 4),
        MapId::FixedMacs => (8, 6),
        MapId::Routes => (size_of::<abi::RouteKey>(), size_of::<abi::Route>()),
        MapId::Config => (4, size_of::<abi::Config>()),
        MapId::Ipvs | MapId::PolicyNetns => (4, 4),
    }
}

/// Returns an object's map and key bytes, or `None` if the object is not a map entry or names a
/// link that does not exist.
pub(crate) fn encode_key(key: &Key, links: &LinkTable) -> Option<(MapId, Vec<u8>)> {
    Some(match key {
        Key::MapAddress(vni, address) => {
            (MapId::Addresses, bytes(&abi::AddrKey { vni: *vni, addr: wide(*address) }))
        }
        Key::Endpoint(id) => (MapId::Endpoints, bytes(&id.get())),
        Key::Port(link) => (MapId::Ports, bytes(&links.index(*link)?)),
        Key::PolicyNetns(link) => (MapId::PolicyNetns, bytes(&links.index(*link)?)),
        Key::Node(number) => (MapId::Nodes, bytes(&number.get())),
        Key::Vtep(vtep) => (MapId::Vteps, bytes(&wide(*vtep))),
        Key::Service(index) => (MapId::Services, bytes(index)),
        Key::Published(protocol, port) => (MapId::Published, bytes(&port_key(*protocol, *port))),
        Key::Binding(protocol, port, address) => {
            let key = abi::BindingKey { addr: wide(*address), port: port_key(*protocol, *port) };
            (MapId::Bindings, bytes(&key))
        }
        Key::SharedPort(protocol, port, address) => {
            let key = abi::BindingKey { addr: wide(*address), port: port_key(*protocol, *port) };
            (MapId::SharedPorts, bytes(&key))
        }
        Key::LocalAddr(address) => (MapId::LocalAddrs, bytes(&wide(*address))),
        Key::LocalRange(range) => (MapId::LocalRanges, bytes(&range_key(*range))),
        Key::Gateway(vni, range) | Key::Exit(vni, range) => {
            let abi::RangeKey { bits, addr } = range_key(*range);
            (MapId::Routes, bytes(&abi::RouteKey { bits: u32::BITS + bits, vni: *vni, addr }))
        }
        Key::FixedMac(endpoint) => (MapId::FixedMacs, bytes(&endpoint.get())),
        Key::Config => (MapId::Config, bytes(&0u32)),
        Key::IpvsLink => (MapId::Ipvs, bytes(&0u32)),
        Key::Unknown(map, key) => (*map, key.clone()),
        _ => return None,
    })
}

fn range_key(range: IpNetwork) -> abi::RangeKey {
    let bits = u32::from(range.prefix()) + if range.is_ipv4() { MAPPED_BITS } else { 0 };
    abi::RangeKey { bits, addr: wide(range.ip()) }
}

fn range_in(key: abi::RangeKey) -> Option<IpNetwork> {
    let address = from_wide(key.addr);
    let prefix = key.bits.checked_sub(if address.is_ipv4() { MAPPED_BITS } else { 0 })?;
    IpNetwork::new(address, prefix.try_into().ok()?).ok()
}

fn port_key(protocol: Protocol, port: u16) -> abi::PublishedKey {
    abi::PublishedKey { port_be: port.to_be(), protocol: protocol.number(), pad: 0 }
}

fn flag<T: Default>(on: bool, bit: T) -> T {
    if on { bit } else { T::default() }
}

/// Encodes the IPv4 address for the BPF maps, as an IPv4-mapped IPv6 address. A missing address is
/// all zeros.
fn addr4(addresses: Addresses) -> abi::Addr {
    addresses.v4.map_or([0; 16], |v4| wide(v4.into()))
}

fn addr6(addresses: Addresses) -> abi::Addr {
    addresses.v6.map_or([0; 16], |v6| v6.octets())
}

fn addresses_of(addr: abi::Addr, addr6: abi::Addr) -> Addresses {
    let v6 = Some(Ipv6Addr::from(addr6)).filter(|v6| !v6.is_unspecified());
    Addresses { v4: Ipv6Addr::from(addr).to_ipv4_mapped(), v6 }
}

/// Returns a value's bytes, or `None` in the same cases as [`encode_key`].
pub(crate) fn encode_value(value: &Value, links: &LinkTable) -> Option<Vec<u8>> {
    Some(match value {
        Value::Present => bytes(&1u32),
        Value::MapAddress(used) => {
            let (kind, service, endpoint) = match used {
                AddressUse::Endpoint(id) => (abi::ADDR_ENDPOINT, 0, id.get()),
                AddressUse::Vip(index) => (abi::ADDR_VIP, *index, 0),
                AddressUse::Gateway => (abi::ADDR_GATEWAY, 0, 0),
            };
            bytes(&abi::AddrValue { kind, service, endpoint })
        }
        Value::Endpoint(entry) => bytes(&abi::Endpoint {
            addr: addr4(entry.addresses),
            vtep: entry.clear.map_or([0; 16], |clear| wide(clear.vtep)),
            next_hop: entry.clear.map_or([0; 16], |clear| wide(clear.next_hop)),
            node: entry.node.get(),
            vni: entry.vni,
            ifindex: entry.link.map_or(Some(0), |link| links.index(link))?,
            flags: flag(entry.ingress, abi::EP_INGRESS)
                | flag(entry.egress, abi::EP_EGRESS)
                | flag(entry.draining, abi::EP_DRAINING)
                | flag(entry.withdrawn, abi::EP_WITHDRAWN)
                | flag(entry.closed, abi::EP_CLOSED)
                | flag(entry.filtered, abi::EP_FILTERED)
                | flag(entry.clear.is_none(), abi::EP_ENCRYPTED),
            mtu: entry.mtu,
            addr6: addr6(entry.addresses),
            identity: entry.identity.bits(),
        }),
        Value::Port(port) => bytes(&abi::Port {
            addr: addr4(port.addresses),
            endpoint: port.endpoint.get(),
            vni: port.vni,
            mtu: port.mtu,
            flags: flag(port.gateway, abi::PORT_GATEWAY)
                | flag(port.local, abi::PORT_LOCAL)
                | flag(port.ingress, abi::PORT_INGRESS)
                | flag(port.egress, abi::PORT_EGRESS)
                | flag(port.filtered, abi::PORT_FILTERED)
                | flag(port.egress6 == Egress6::Masqueraded, abi::PORT_MASQUERADED6)
                | flag(port.egress6 == Egress6::Routed, abi::PORT_ROUTED)
                | flag(port.open, abi::PORT_OPEN)
                | flag(port.router, abi::PORT_ROUTER)
                | flag(port.routes, abi::PORT_ROUTES),
            multicast_ns: port.multicast_ns,
            addr6: addr6(port.addresses),
            identity: port.identity.bits(),
        }),
        Value::Gateway(entry) => bytes(&abi::Route {
            endpoint: entry.endpoint.map_or(0, EndpointId::get),
            identity: entry.identity.bits(),
        }),
        Value::Exit(exit, identity) => bytes(&abi::Route {
            endpoint: match exit {
                Exit::Holder(node) => node.map_or(abi::egress::NO_HOLDER, NodeNumber::get),
                Exit::Direct => abi::egress::DIRECT,
                Exit::Refused => abi::egress::REFUSED,
                Exit::Source => abi::egress::SOURCE,
            },
            identity: identity.bits(),
        }),
        Value::NetnsBehind(link) => links.netns_of.get(link)?.0.to_ne_bytes().to_vec(),
        Value::Node(node) => bytes(&abi::Node {
            vtep: wide(node.vtep),
            next_hop: wide(node.next_hop),
            mtu: node.mtu,
            shared_be: node.shared.map_or(0, |shared| u32::from(shared).to_be()),
        }),
        Value::Vtep(number) => bytes(&number.get()),
        Value::Service(entry) => bytes(&abi::Service {
            maglev_offset: entry.offset,
            maglev_len: entry.len,
            vip: entry.vip.map_or([0; 16], wide),
            vni: entry.vni,
            flags: flag(entry.idle, abi::SERVICE_IDLE)
                | flag(entry.watched, abi::SERVICE_WATCHED)
                | flag(entry.draining, abi::SERVICE_DRAINING)
                | match entry.choice {
                    Choice::ByFlow => 0,
                    Choice::BySource => abi::SERVICE_BY_SOURCE,
                    Choice::InTurn => abi::SERVICE_IN_TURN,
                    Choice::LeastLoaded => abi::SERVICE_LEAST_LOADED,
                },
            affinity_id: entry.affinity_id,
            affinity_secs: entry.affinity_secs,
            pad: 0,
            identity: entry.identity.bits(),
        }),
        Value::Published { service, target, answers, exposure, idle, ipvs, shared, watched } => {
            bytes(&abi::Published {
                service: *service,
                target_be: target.to_be(),
                flags: flag(*answers == Answers::Nowhere, abi::PUBLISHED_HELD)
                    | flag(*answers == Answers::Outside, abi::PUBLISHED_OUTSIDE)
                    | flag(*idle, abi::PUBLISHED_IDLE)
                    | flag(*ipvs, abi::PUBLISHED_IPVS)
                    | flag(*shared, abi::PUBLISHED_SHARED)
                    | flag(*watched, abi::PUBLISHED_WATCHED)
                    | flag(exposure.ipv6, abi::PUBLISHED_IPV6)
                    | flag(exposure.bound4, abi::PUBLISHED_BOUND4)
                    | flag(exposure.bound6, abi::PUBLISHED_BOUND6),
            })
        }
        Value::Binding(index) | Value::IpvsLink(index) => bytes(index),
        Value::LocalAddr { answers } => {
            bytes(if *answers { &abi::ADDR_ANSWERS } else { &abi::ADDR_SILENT })
        }
        Value::FixedMac(mac) => mac.0.to_vec(),
        Value::Config(config) => bytes(&encode_config(config, links)?),
        Value::Unknown(value) => value.clone(),
        _ => return None,
    })
}

fn encode_config(config: &Config, links: &LinkTable) -> Option<abi::Config> {
    // The ingress network's VNI goes into `sealed_ingress_vni` if the network is encrypted, and
    // otherwise into `ingress_vni`. The other field is 0.
    let vni = |encrypted: bool| {
        if config.ingress_encrypted == encrypted { config.ingress_vni } else { 0 }
    };
    let encrypted = match config.encrypted_link {
        Some((link, mtu)) => Some((link, links.index(link)?, mtu)),
        None => None,
    };
    let device = encrypted.is_some_and(|(link, ..)| link == LinkRef::Vxlan(Tunnel::Encrypted));
    Some(abi::Config {
        vtep: wide(config.vtep),
        node: config.node.get(),
        ingress_vni: vni(false),
        uplink_ifindex: config.uplink,
        vxlan_ifindex: links.index(config.vxlan)?,
        uplink_mtu: config.uplink_mtu,
        vxlan_port_be: config.vxlan_port.to_be(),
        uplink_mac: config.uplink_mac.0,
        flags: flag(config.via_device, abi::CONFIG_VIA_DEVICE)
            | flag(config.copy_dscp, abi::CONFIG_COPY_DSCP)
            | flag(config.change_type, abi::CONFIG_CHANGE_TYPE)
            | flag(device, abi::CONFIG_ENCRYPTED_DEVICE)
            | flag(config.uplink_closed, abi::CONFIG_UPLINK_CLOSED)
            | flag(config.behind_nat, abi::CONFIG_BEHIND_NAT)
            | flag(config.shared_addresses, abi::CONFIG_SHARED_ADDRESSES)
            | flag(config.routed, abi::CONFIG_ROUTED)
            | flag(config.nft6, abi::CONFIG_NFT6),
        sealed_ifindex: encrypted.map_or(0, |(_, index, _)| index),
        gateway_subnets: config.gateway_ranges.map(|range| range.map(subnet).unwrap_or_default()),
        sealed_ingress_vni: vni(true),
        sealed_mtu: encrypted.map_or(0, |(.., mtu)| mtu),
        esp_port_be: config.esp_port.to_be(),
        gossip_port_be: config.gossip_port.to_be(),
        own: config.own.map_or(0, |own| u32::from(own).to_be()),
    })
}

fn subnet(range: IpNetwork) -> abi::Subnet {
    let mut mask = wide(range.mask());
    if range.is_ipv4() {
        mask[..12].fill(0xff);
    }
    abi::Subnet { addr: wide(range.network()), mask }
}

fn range_of(subnet: &abi::Subnet) -> Option<IpNetwork> {
    let ones = u128::from_be_bytes(subnet.mask).leading_ones() as u8;
    match from_wide(subnet.addr) {
        std::net::IpAddr::V4(v4) => IpNetwork::new(v4.into(), ones.checked_sub(96)?).ok(),
        v6 if ones > 0 => IpNetwork::new(v6, ones).ok(),
        _ => None,
    }
}

/// Decodes a map entry into an object.
pub(crate) fn decode(map: MapId, key: &[u8], value: &[u8], links: &LinkTable) -> (Key, Value) {
    let typed = decode_key(map, key, links)
        .filter(|typed| encode_key(typed, links) == Some((map, key.to_vec())));
    let Some(typed) = typed else {
        return (Key::Unknown(map, key.to_vec()), Value::Unknown(value.to_vec()));
    };
    let decoded = decode_value(map, key, value, links)
        .filter(|decoded| encode_value(decoded, links).as_deref() == Some(value));
    (typed, decoded.unwrap_or_else(|| Value::Unknown(value.to_vec())))
}

pub(crate) fn protocol_of(number: u8) -> Option<Protocol> {
    let all = [Protocol::Tcp, Protocol::Udp, Protocol::Sctp];
    all.into_iter().find(|protocol| protocol.number() == number)
}

/// Whether a key of `ROUTES` belongs to outgoing addresses, and not to an overlay.
pub(crate) fn is_exit(key: &[u8]) -> bool {
    parse::<abi::RouteKey>(key).is_some_and(|key| key.vni >= abi::egress::INSIDE)
}

fn decode_key(map: MapId, key: &[u8], links: &LinkTable) -> Option<Key> {
    Some(match map {
        MapId::Addresses => {
            let key: abi::AddrKey = parse(key)?;
            Key::MapAddress(key.vni, from_wide(key.addr))
        }
        MapId::Endpoints => Key::Endpoint(EndpointId::new(parse(key)?).ok()?),
        MapId::Ports => Key::Port(links.link(parse(key)?)),
        MapId::PolicyNetns => Key::PolicyNetns(links.link(parse(key)?)),
        MapId::Nodes => Key::Node(NodeNumber::new(parse(key)?).ok()?),
        MapId::Vteps => Key::Vtep(from_wide(parse(key)?)),
        MapId::Services => Key::Service(parse(key)?),
        MapId::Published => {
            let key: abi::PublishedKey = parse(key)?;
            Key::Published(protocol_of(key.protocol)?, u16::from_be(key.port_be))
        }
        MapId::Bindings => {
            let abi::BindingKey { addr, port } = parse(key)?;
            Key::Binding(protocol_of(port.protocol)?, u16::from_be(port.port_be), from_wide(addr))
        }
        MapId::SharedPorts => {
            let abi::BindingKey { addr, port } = parse(key)?;
            Key::SharedPort(
                protocol_of(port.protocol)?,
                u16::from_be(port.port_be),
                from_wide(addr),
            )
        }
        MapId::LocalAddrs => Key::LocalAddr(from_wide(parse(key)?)),
        MapId::LocalRanges => Key::LocalRange(range_in(parse(key)?)?),
        MapId::Routes => {
            let abi::RouteKey { bits, vni, addr } = parse(key)?;
            let range = range_in(abi::RangeKey { bits: bits.checked_sub(u32::BITS)?, addr })?;
            if is_exit(key) { Key::Exit(vni, range) } else { Key::Gateway(vni, range) }
        }
        MapId::FixedMacs => Key::FixedMac(EndpointId::new(parse(key)?).ok()?),
        MapId::Config => Key::Config,
        MapId::Ipvs => Key::IpvsLink,
    })
}

fn decode_value(map: MapId, key: &[u8], value: &[u8], links: &LinkTable) -> Option<Value> {
    Some(match map {
        MapId::Addresses => {
            let value: abi::AddrValue = parse(value)?;
            Value::MapAddress(match value.kind {
                abi::ADDR_ENDPOINT => AddressUse::Endpoint(EndpointId::new(value.endpoint).ok()?),
                abi::ADDR_VIP => AddressUse::Vip(value.service),
                abi::ADDR_GATEWAY => AddressUse::Gateway,
                _ => return None,
            })
        }
        MapId::Endpoints => {
            let value: abi::Endpoint = parse(value)?;
            Value::Endpoint(EndpointEntry {
                addresses: addresses_of(value.addr, value.addr6),
                node: NodeNumber::new(value.node).ok()?,
                clear: (value.flags & abi::EP_ENCRYPTED == 0).then(|| NodeEntry {
                    vtep: from_wide(value.vtep),
                    next_hop: from_wide(value.next_hop),
                    mtu: 0,
                    shared: None,
                }),
                vni: value.vni,
                link: (value.ifindex != 0).then(|| links.link(value.ifindex)),
                ingress: value.flags & abi::EP_INGRESS != 0,
                egress: value.flags & abi::EP_EGRESS != 0,
                draining: value.flags & abi::EP_DRAINING != 0,
                withdrawn: value.flags & abi::EP_WITHDRAWN != 0,
                closed: value.flags & abi::EP_CLOSED != 0,
                filtered: value.flags & abi::EP_FILTERED != 0,
                mtu: value.mtu,
                identity: Identity::from_bits(value.identity),
            })
        }
        MapId::Ports => {
            let value: abi::Port = parse(value)?;
            Value::Port(PortEntry {
                addresses: addresses_of(value.addr, value.addr6),
                endpoint: EndpointId::new(value.endpoint).ok()?,
                vni: value.vni,
                mtu: value.mtu,
                gateway: value.flags & abi::PORT_GATEWAY != 0,
                local: value.flags & abi::PORT_LOCAL != 0,
                ingress: value.flags & abi::PORT_INGRESS != 0,
                egress: value.flags & abi::PORT_EGRESS != 0,
                filtered: value.flags & abi::PORT_FILTERED != 0,
                open: value.flags & abi::PORT_OPEN != 0,
                router: value.flags & abi::PORT_ROUTER != 0,
                routes: value.flags & abi::PORT_ROUTES != 0,
                multicast_ns: value.multicast_ns,
                egress6: match value.flags & (abi::PORT_MASQUERADED6 | abi::PORT_ROUTED) {
                    abi::PORT_MASQUERADED6 => Egress6::Masqueraded,
                    abi::PORT_ROUTED => Egress6::Routed,
                    _ => Egress6::Refused,
                },
                identity: Identity::from_bits(value.identity),
            })
        }
        MapId::Routes if is_exit(key) => {
            let route: abi::Route = parse(value)?;
            let exit = match route.endpoint {
                abi::egress::DIRECT => Exit::Direct,
                abi::egress::REFUSED => Exit::Refused,
                abi::egress::SOURCE => Exit::Source,
                node => Exit::Holder(NodeNumber::new(node).ok()),
            };
            Value::Exit(exit, Identity::from_bits(route.identity))
        }
        MapId::Routes => {
            let abi::Route { endpoint, identity } = parse(value)?;
            let endpoint = EndpointId::new(endpoint).ok();
            Value::Gateway(GatewayEntry { endpoint, identity: Identity::from_bits(identity) })
        }
        MapId::Nodes => {
            let value: abi::Node = parse(value)?;
            let (vtep, next_hop) = (from_wide(value.vtep), from_wide(value.next_hop));
            let shared = (value.shared_be != 0).then(|| u32::from_be(value.shared_be).into());
            Value::Node(NodeEntry { vtep, next_hop, mtu: value.mtu, shared })
        }
        MapId::Vteps => Value::Vtep(NodeNumber::new(parse(value)?).ok()?),
        MapId::Services => {
            let value: abi::Service = parse(value)?;
            Value::Service(ServiceEntry {
                offset: value.maglev_offset,
                len: value.maglev_len,
                vip: (value.vip != [0; 16]).then(|| from_wide(value.vip)),
                vni: value.vni,
                idle: value.flags & abi::SERVICE_IDLE != 0,
                watched: value.flags & abi::SERVICE_WATCHED != 0,
                draining: value.flags & abi::SERVICE_DRAINING != 0,
                choice: match value.flags & abi::SERVICE_ALGORITHM {
                    abi::SERVICE_BY_SOURCE => Choice::BySource,
                    abi::SERVICE_IN_TURN => Choice::InTurn,
                    abi::SERVICE_LEAST_LOADED => Choice::LeastLoaded,
                    _ => Choice::ByFlow,
                },
                affinity_id: value.affinity_id,
                affinity_secs: value.affinity_secs,
                identity: Identity::from_bits(value.identity),
            })
        }
        MapId::Published | MapId::SharedPorts => {
            let value: abi::Published = parse(value)?;
            Value::Published {
                service: value.service,
                target: u16::from_be(value.target_be),
                idle: value.flags & abi::PUBLISHED_IDLE != 0,
                ipvs: value.flags & abi::PUBLISHED_IPVS != 0,
                shared: value.flags & abi::PUBLISHED_SHARED != 0,
                watched: value.flags & abi::PUBLISHED_WATCHED != 0,
                exposure: Exposure {
                    ipv6: value.flags & abi::PUBLISHED_IPV6 != 0,
                    bound4: value.flags & abi::PUBLISHED_BOUND4 != 0,
                    bound6: value.flags & abi::PUBLISHED_BOUND6 != 0,
                },
                answers: match value.flags & (abi::PUBLISHED_HELD | abi::PUBLISHED_OUTSIDE) {
                    abi::PUBLISHED_HELD => Answers::Nowhere,
                    abi::PUBLISHED_OUTSIDE => Answers::Outside,
                    0 => Answers::Everywhere,
                    _ => return None,
                },
            }
        }
        // The key is a veth, and the only correct value is the id of the namespace at its other
        // end. So assume that value instead of parsing it. `decode` encodes the result again, and
        // so notices if the map holds something else.
        MapId::PolicyNetns => Value::NetnsBehind(links.link(parse(key)?)),
        MapId::Bindings => Value::Binding(parse(value)?),
        MapId::Ipvs => Value::IpvsLink(parse(value)?),
        MapId::FixedMacs => Value::FixedMac(Mac(value.try_into().ok()?)),
        MapId::LocalAddrs | MapId::LocalRanges => match parse::<u32>(value)? {
            abi::ADDR_ANSWERS => Value::LocalAddr { answers: true },
            abi::ADDR_SILENT => Value::LocalAddr { answers: false },
            _ => return None,
        },
        MapId::Config => {
            let value: abi::Config = parse(value)?;
            Value::Config(Box::new(Config {
                vtep: from_wide(value.vtep),
                node: NodeNumber::new(value.node).ok()?,
                ingress_vni: value.ingress_vni | value.sealed_ingress_vni,
                ingress_encrypted: value.sealed_ingress_vni != 0,
                uplink: value.uplink_ifindex,
                vxlan: links.link(value.vxlan_ifindex),
                encrypted_link: (value.sealed_ifindex != 0)
                    .then(|| (links.link(value.sealed_ifindex), value.sealed_mtu)),
                uplink_mtu: value.uplink_mtu,
                vxlan_port: u16::from_be(value.vxlan_port_be),
                esp_port: u16::from_be(value.esp_port_be),
                gossip_port: u16::from_be(value.gossip_port_be),
                uplink_mac: Mac(value.uplink_mac),
                via_device: value.flags & abi::CONFIG_VIA_DEVICE != 0,
                copy_dscp: value.flags & abi::CONFIG_COPY_DSCP != 0,
                change_type: value.flags & abi::CONFIG_CHANGE_TYPE != 0,
                gateway_ranges: [
                    range_of(&value.gateway_subnets[0]),
                    range_of(&value.gateway_subnets[1]),
                ],
                own: (value.own != 0).then(|| u32::from_be(value.own).into()),
                uplink_closed: value.flags & abi::CONFIG_UPLINK_CLOSED != 0,
                behind_nat: value.flags & abi::CONFIG_BEHIND_NAT != 0,
                shared_addresses: value.flags & abi::CONFIG_SHARED_ADDRESSES != 0,
                routed: value.flags & abi::CONFIG_ROUTED != 0,
                nft6: value.flags & abi::CONFIG_NFT6 != 0,
            }))
        }
    })
}

/// Decodes a flow's key.
pub(crate) fn flow_key(key: &[u8]) -> Option<abi::FlowKey> {
    parse(key)
}

/// Decodes a value from any version of the flow tables. Fields that an earlier version lacks are
/// set to zero.
pub(crate) fn flow(value: &[u8]) -> Option<abi::Flow> {
    let mut padded = [0; size_of::<abi::Flow>()];
    padded.get_mut(..value.len())?.copy_from_slice(value);
    parse(&padded)
}

/// Encodes a flow's value.
pub(crate) fn flow_value_bytes(flow: &abi::Flow) -> Vec<u8> {
    bytes(flow)
}

/// Decodes a backend's load.
pub(crate) fn load(value: &[u8]) -> Option<abi::Load> {
    parse(value)
}

/// Decodes an entry of `OUTCOMES`.
pub(crate) fn outcomes(key: &[u8], value: &[u8]) -> Option<(u64, abi::Outcomes)> {
    parse(key).zip(parse(value))
}

/// Encodes a flow's key.
pub(crate) fn flow_bytes(key: &abi::FlowKey) -> Vec<u8> {
    bytes(key)
}

#[cfg(test)]
mod tests;
