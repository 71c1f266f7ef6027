//! Computes the kernel state that this node should have from records, attachments and the underlay.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::IpNetwork;
use mesh_types::{
    ids::{EndpointId, NodeNumber},
    mac::Mac,
    net::Mtu,
    record::{EndpointRecord, EndpointState, NetworkRecord, RecordSet},
    task::InterfaceSpec,
};

use crate::{
    nft,
    object::{
        AddressUse, Config, EndpointEntry, GSO_MAX, Hook, Key, LinkRef, NetnsId, NodeEntry, Ns,
        PortEntry, Program, SEALED_PORT, Tunnel, Value, Veth, Vxlan, host_name,
    },
    peers::Peers,
    ports::Ports,
    service::{self, Service},
};

/// A network namespace and the interfaces that are attached to it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Attachment {
    /// The namespace.
    pub netns: NetnsId,
    /// The namespace's interfaces.
    pub interfaces: Vec<InterfaceSpec>,
    /// Whether the task is about to stop. It keeps its existing flows and gets no new ones.
    pub closed: bool,
}

/// The underlay, as read from the kernel in this round.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Underlay {
    /// The uplink's kernel index.
    pub ifindex: u32,
    /// The uplink's name.
    pub name: String,
    /// The uplink's MTU.
    pub mtu: Mtu,
    /// The uplink's MAC.
    pub mac: Mac,
    /// This node's tunnel endpoint, which is one of its addresses.
    pub vtep: IpAddr,
    /// All addresses of the node on links that are not ours, except loopback. The value says
    /// whether published ports answer at the address.
    pub addresses: BTreeMap<IpAddr, bool>,
    /// Ranges of addresses that the host may have without `addresses` listing them. The value says
    /// whether published ports answer at those that the kernel finds to be local. The narrowest
    /// range counts.
    pub ranges: BTreeMap<IpNetwork, bool>,
    /// Whether published ports stay closed on the uplink. It is then an L3 device, where earlier
    /// releases did not answer.
    pub uplink_closed: bool,
    /// The kernel indexes of links, other than the uplink, on which clients reach published ports
    /// and peers get answers to their probes.
    pub entrances: BTreeSet<u32>,
    /// The kernel indexes of L3 devices, whose packets have no Ethernet header.
    pub bare: BTreeSet<u32>,
    /// The kernel indexes of links that cannot have an egress program.
    pub one_way: BTreeSet<u32>,
    /// The next hop towards each known tunnel endpoint. An endpoint without an entry is on-link.
    pub next_hops: BTreeMap<IpAddr, IpAddr>,
    /// The tunnel endpoints that the host routes by another link than the uplink, each with that
    /// link's MTU.
    pub detours: BTreeMap<IpAddr, Mtu>,
    /// Foreign links on which replies to tasks may arrive, but on which the host itself has not
    /// enabled forwarding.
    pub unforwarded: BTreeSet<String>,
}

impl Underlay {
    /// Whether the uplink is an L3 device, such as a VPN's.
    #[must_use]
    pub fn is_bare(&self) -> bool {
        self.bare.contains(&self.ifindex)
    }
}

/// The value that we write to a link's `forwarding` sysctl to enable it. The kernel treats any
/// nonzero number as enabled, and writes 1 when forwarding is enabled for all links. So this value
/// marks the setting as ours, even if all our other state is lost.
pub const FORWARDING: &str = "2";

/// The sysctls that we enable for the host's own `lo`, below `net/ipv4/conf/lo/`. When the host
/// connects to itself, the replies arrive on `lo` from the host's own addresses. Nobody else can
/// send packets to that link.
pub const LOOPBACK_SETTINGS: [&str; 2] = ["accept_local", "route_localnet"];
/// The value that marks those sysctls as enabled by us. Any nonzero number enables them.
pub const LOOPBACK_ON: &str = "3";

/// The link that carries the traffic of encrypted networks in both directions. A node has one. It
/// is plain Ethernet, and the MACs encode each frame's kind. The backend behind the link encrypts
/// and decrypts.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SealedLink {
    /// The encryption backend behind the link.
    pub kind: SealedKind,
    /// The largest inner IP packet that fits the underlay.
    pub mtu: Mtu,
}

/// The backend that encrypts and decrypts packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SealedKind {
    /// The packet process, at the other end of a TAP device that it created.
    Tap {
        /// The TAP's kernel index.
        ifindex: u32,
        /// The TAP's name.
        name: String,
    },
    /// The kernel, through XFRM policies on the port of a VXLAN device. That device is part of the
    /// desired state.
    Vxlan,
}

/// A node's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// VXLAN's UDP port.
    pub vxlan_port: u16,
    /// ESP's UDP port, which is off limits to tasks.
    pub esp_port: u16,
    /// Whether packets are encapsulated and decapsulated by the VXLAN device.
    pub via_device: bool,
    /// Whether the programs encrypt single packets in place of the packet process.
    pub encrypt_in_bpf: bool,
    /// Whether the kernel needs `bpf_skb_change_type` before `redirect_peer`.
    pub change_type: bool,
    /// Whether the kernel supports routing rules and multiple routing tables.
    pub policy_routing: bool,
    /// The range that node-local `gw0` addresses come from.
    pub gateway_range: IpNetwork,
}

/// All inputs that determine the desired state.
#[derive(Debug, Clone, Copy)]
pub struct Input<'a> {
    /// This node.
    pub node: NodeNumber,
    /// The records from the revision stream.
    pub records: &'a RecordSet,
    /// The underlay, as read from the kernel.
    pub underlay: &'a Underlay,
    /// The namespaces that are attached on this node.
    pub attachments: &'a [Attachment],
    /// Nodes that are unreachable through the clear tunnel. Their endpoints get no new flows while
    /// the service has other endpoints.
    pub withdrawn: &'a BTreeSet<NodeNumber>,
    /// Nodes that are unreachable through the encrypted tunnel. For endpoints on encrypted networks
    /// this set applies instead of `withdrawn`.
    pub withdrawn_sealed: &'a BTreeSet<NodeNumber>,
    /// The encrypted link. If there is none, packets of encrypted networks cannot leave this node.
    pub sealed: Option<&'a SealedLink>,
    /// The largest inner IP packet that reaches each node through the encrypted tunnel. Only nodes
    /// whose path MTU is below the link's MTU are listed.
    pub path_mtu: &'a BTreeMap<NodeNumber, Mtu>,
    /// Like `path_mtu`, for the clear tunnel.
    pub clear_path_mtu: &'a BTreeMap<NodeNumber, Mtu>,
    /// The owners of the published ports on this node.
    pub ports: &'a Ports,
    /// The node's settings.
    pub options: &'a Options,
    /// The kernel index of the link to IPVS, if IPVS balances published ports and is ready.
    pub ipvs: Option<u32>,
}

impl Input<'_> {
    /// The nodes that are unreachable on this network.
    pub(crate) fn withdrawn_on(&self, network: &NetworkRecord) -> &BTreeSet<NodeNumber> {
        if network.encrypted { self.withdrawn_sealed } else { self.withdrawn }
    }
}

/// The kernel state that this node should have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    /// All objects except those that depend on a service's position in the BPF maps.
    pub objects: BTreeMap<Key, Value>,
    /// Services, in a fixed order. Each balancer derives its own objects from them.
    pub services: Vec<Service>,
}

/// Computes the desired state. This is pure and never fails: contradictory records only cause
/// entries to be left out.
#[must_use]
pub fn desired(input: &Input) -> Desired {
    let mut out = Builder {
        input,
        peers: Peers::new(input),
        ingress_vni: input.records.ingress().map_or(0, |network| network.vni.get()),
        objects: BTreeMap::new(),
        local: BTreeSet::new(),
    };
    out.node();
    for attachment in input.attachments {
        out.namespace(attachment);
    }
    out.cluster();
    for endpoint in input.records.endpoints.values() {
        out.endpoint(endpoint);
    }
    let services = service::services(input, &out.objects);
    Desired { objects: out.objects, services }
}

struct Builder<'a> {
    input: &'a Input<'a>,
    peers: Peers<'a>,
    ingress_vni: u32,
    objects: BTreeMap<Key, Value>,
    /// Endpoints that are attached on this node.
    local: BTreeSet<EndpointId>,
}

impl Builder<'_> {
    fn put(&mut self, key: Key, value: Value) {
        self.objects.insert(key, value);
    }

    fn sysctl(&mut self, ns: Ns, veth: Option<EndpointId>, path: String, value: &str) {
        self.put(Key::Sysctl { ns, veth, path }, Value::Sysctl(value.to_owned()));
    }

    /// Adds the node's own objects.
    fn node(&mut self) {
        let Input { underlay, options, records, .. } = self.input;
        let ingress = records.ingress().map(|network| network.subnet);
        let ranges: Vec<IpNetwork> =
            [Some(options.gateway_range), ingress].into_iter().flatten().collect();
        for link in &underlay.unforwarded {
            let path = format!("net/ipv4/conf/{link}/forwarding");
            self.sysctl(Ns::Node, None, path, FORWARDING);
        }
        self.vxlan(Tunnel::Clear, options.vxlan_port, self.clear_mtu());
        let sealed = self.encrypted_link();
        let table = nft::table(&ranges, &underlay.unforwarded);
        if !table.is_empty() {
            self.put(Key::Nft, Value::Nft(table));
        }
        self.put(
            Key::Config,
            Value::Config(Box::new(Config {
                vtep: underlay.vtep,
                node: self.input.node,
                ingress_vni: self.ingress_vni,
                ingress_sealed: records.ingress().is_some_and(|network| network.encrypted),
                uplink: underlay.ifindex,
                vxlan: LinkRef::Vxlan(Tunnel::Clear),
                sealed,
                uplink_mtu: underlay.mtu.get(),
                vxlan_port: options.vxlan_port,
                esp_port: options.esp_port,
                uplink_mac: underlay.mac,
                // The BPF programs can only write IPv4 outer headers.
                via_device: options.via_device || underlay.vtep.is_ipv6(),
                change_type: options.change_type,
                gateway_ranges: [Some(options.gateway_range), ingress]
                    .map(|range| range.map(canonical)),
                own: own_address(underlay).or_else(|| offline_address(underlay, options)),
                uplink_closed: underlay.uplink_closed,
                behind_nat: self.peers.is_behind_nat(),
                shared_addresses: self.peers.share_addresses(),
            })),
        );
        for setting in LOOPBACK_SETTINGS {
            self.sysctl(Ns::Node, None, format!("net/ipv4/conf/lo/{setting}"), LOOPBACK_ON);
        }
        self.hook(Hook::HostLo, LinkRef::Index(LOOPBACK_IFINDEX));
        for (address, answers) in &underlay.addresses {
            self.put(Key::LocalAddr(*address), Value::LocalAddr { answers: *answers });
        }
        for (range, answers) in &underlay.ranges {
            self.put(Key::LocalRange(*range), Value::LocalAddr { answers: *answers });
        }
        // A cluster on loopback has no tunnels, and `HostLo` serves published ports on that link.
        let on_loopback = underlay.vtep.is_loopback() && underlay.ifindex == LOOPBACK_IFINDEX;
        for &index in underlay.entrances.iter().chain((!on_loopback).then_some(&underlay.ifindex)) {
            let (from, to) = if underlay.bare.contains(&index) {
                (Hook::FromBare(index), Hook::ToBare(index))
            } else if index == underlay.ifindex {
                (Hook::FromUplink, Hook::ToUplink)
            } else {
                (Hook::FromLink(index), Hook::ToLink(index))
            };
            self.hook(from, LinkRef::Index(index));
            if !underlay.one_way.contains(&index) {
                self.hook(to, LinkRef::Index(index));
            }
        }
        self.hook(Hook::FromVxlan, LinkRef::Vxlan(Tunnel::Clear));
        if let Some(index) = self.input.ipvs {
            self.hook(Hook::FromIpvs, LinkRef::Index(index));
            self.put(Key::IpvsLink, Value::IpvsLink(index));
        }
    }

    fn hook(&mut self, hook: Hook, link: LinkRef) {
        self.put(Key::Hook(hook), Value::Hook(Program::Current(link)));
    }

    fn vxlan(&mut self, tunnel: Tunnel, port: u16, mtu: Mtu) {
        let device = Vxlan { port, mtu, up: true, collects_metadata: true };
        self.put(Key::Vxlan(tunnel), Value::Vxlan(device));
    }

    /// Adds the objects of the encrypted link, and returns the link with its MTU.
    fn encrypted_link(&mut self) -> Option<(LinkRef, u32)> {
        let SealedLink { kind, mtu } = self.input.sealed?;
        let link = match kind {
            SealedKind::Tap { ifindex, name } => {
                // With IPv6 enabled, the kernel would send packets of its own on the link.
                let path = format!("net/ipv6/conf/{name}/disable_ipv6");
                if *mtu >= Mtu::MIN {
                    self.sysctl(Ns::Node, None, path, "1");
                }
                let link = LinkRef::Index(*ifindex);
                if self.input.options.encrypt_in_bpf {
                    self.hook(Hook::ToTap(*ifindex), link);
                }
                link
            }
            SealedKind::Vxlan => {
                let link = LinkRef::Vxlan(Tunnel::Sealed);
                self.vxlan(Tunnel::Sealed, SEALED_PORT, *mtu);
                self.hook(Hook::ToSealed, link);
                link
            }
        };
        self.hook(Hook::FromSealed, link);
        Some((link, mtu.get()))
    }

    /// Adds the objects of one task's namespace.
    fn namespace(&mut self, attachment: &Attachment) {
        let netns = attachment.netns;
        let ns = Ns::Task(netns);
        self.put(Key::Loopback(netns), Value::Present);
        // The kernel uses the larger of `all` and the interface's own value.
        self.sysctl(ns, None, "net/ipv4/conf/all/rp_filter".to_owned(), "0");
        // The index of `lo` is 1 in every namespace (net/core/dev.c, `dev_new_index`).
        self.hook(Hook::TaskLo(netns), LinkRef::Index(LOOPBACK_IFINDEX));
        for interface in &attachment.interfaces {
            self.interface(attachment, interface);
        }
    }

    fn interface(&mut self, attachment: &Attachment, spec: &InterfaceSpec) {
        let (id, netns, closed) = (spec.endpoint, attachment.netns, attachment.closed);
        if !self.local.insert(id) {
            return;
        }
        let network = self.network(spec);
        let encrypted = network.is_some_and(|network| network.encrypted);
        // A network whose record has not arrived yet may be encrypted, so it does not count as
        // clear.
        let is_clear = spec.vni.is_none() || (network.is_some() && !encrypted);
        let mtu = self.mtu(spec, network);
        let gso_max = if encrypted { mtu.gso_inside_esp() } else { GSO_MAX };
        let mtu = mtu.get();
        self.put(
            Key::Veth(id),
            Value::Veth(Veth {
                netns: Some(netns),
                ifname: spec.ifname.clone(),
                mac: spec.mac(),
                host_mac: Mac::GATEWAY,
                mtu,
                host_mtu: mtu,
                up: true,
                host_up: true,
                alias: true,
                gso_max: Some(gso_max),
            }),
        );
        if let Some(name) = spec.altname() {
            self.put(Key::AltName(id, name), Value::Present);
        }
        let host = host_name(id);
        let (node, task) = (Ns::Node, Ns::Task(netns));
        // A link whose MTU is too small for IPv6 has no IPv6 sysctls.
        let has_ipv6 = mtu >= Mtu::MIN.get();
        if has_ipv6 {
            self.sysctl(node, Some(id), format!("net/ipv6/conf/{host}/disable_ipv6"), "1");
        }
        self.sysctl(node, Some(id), format!("net/ipv4/conf/{host}/rp_filter"), "0");
        let conf = |family: u8, name: &str| format!("net/ipv{family}/conf/{}/{name}", spec.ifname);
        self.sysctl(task, Some(id), conf(4, "rp_filter"), "0");
        if has_ipv6 {
            self.sysctl(task, Some(id), conf(6, "accept_ra"), "0");
        }
        if has_ipv6 && spec.address.is_ipv4() {
            self.sysctl(task, Some(id), conf(6, "disable_ipv6"), "1");
        }
        self.put(Key::Address(id, spec.address), Value::Present);
        let ingress = spec.default_route && spec.vni.map_or(0, |vni| vni.get()) == self.ingress_vni;
        let ingress = ingress && spec.vni.is_some();
        if spec.default_route {
            let route = Value::DefaultRoute { endpoint: id, gateway: spec.gateway };
            if ingress && self.input.options.policy_routing {
                // A client of a published port may have an address in one of the task's subnets,
                // where the main table would look for it. Other destinations are left to the main
                // table, which may have the task's own routes to a VPN or to nested containers.
                self.put(Key::ReplyRoute(netns), route.clone());
                let from = spec.address.ip();
                let subnets = attachment.interfaces.iter().map(|it| canonical(it.address));
                for to in subnets.filter(|to| to.is_ipv4() == from.is_ipv4()) {
                    self.put(Key::ReplyRule(netns, from, to), Value::Present);
                }
            }
            self.put(Key::DefaultRoute(netns), route);
            self.put(Key::HostRoute(spec.address.ip()), Value::HostRoute(LinkRef::Veth(id)));
            self.put(Key::Neighbour(id, spec.address.ip()), Value::Neighbour(id.into()));
            self.sysctl(node, Some(id), format!("net/ipv4/conf/{host}/forwarding"), "1");
        }
        let vni = spec.vni.map_or(0, |vni| vni.get());
        self.put(
            Key::Port(LinkRef::Veth(id)),
            Value::Port(PortEntry {
                address: spec.address.ip(),
                endpoint: id,
                vni,
                mtu,
                gateway: spec.default_route,
                ingress,
            }),
        );
        let vtep = self.input.underlay.vtep;
        let clear = NodeEntry { vtep, next_hop: vtep, mtu: 0, shared: None };
        self.put(
            Key::Endpoint(id),
            Value::Endpoint(EndpointEntry {
                address: spec.address.ip(),
                node: self.input.node,
                clear: is_clear.then_some(clear),
                vni,
                link: Some(LinkRef::Veth(id)),
                ingress,
                draining: false,
                withdrawn: false,
                closed,
                mtu: 0,
            }),
        );
        self.put(Key::MapAddress(vni, spec.gateway), Value::MapAddress(AddressUse::Gateway));
        if spec.vni.is_some() {
            let used = Value::MapAddress(AddressUse::Endpoint(id));
            self.put(Key::MapAddress(vni, spec.address.ip()), used);
        }
        self.hook(Hook::FromTask(id), LinkRef::Veth(id));
        if let Some(mac) = spec.fixed_mac {
            self.put(Key::FixedMac(id), Value::FixedMac(mac));
            self.hook(Hook::ToFixedMac(id), LinkRef::Veth(id));
        }
    }

    /// An interface's MTU: the minimum of its spec's MTU, the tunnel's MTU and the MTU that the
    /// user set for the network. The tunnel limits `gw0` too, because replies from published ports
    /// return through the ingress node.
    fn mtu(&self, spec: &InterfaceSpec, network: Option<&NetworkRecord>) -> Mtu {
        let limits = [Some(spec.mtu), network.and_then(|network| network.mtu)];
        let Input { underlay, sealed, .. } = self.input;
        let tunnel = match sealed {
            _ if network.is_none_or(|network| !network.encrypted) => self.clear_mtu(),
            Some(link) => link.mtu,
            None => underlay.mtu.inside_esp(underlay.vtep.is_ipv6()),
        };
        limits.into_iter().flatten().fold(tunnel, Mtu::min)
    }

    /// The largest inner IP packet of a clear network.
    fn clear_mtu(&self) -> Mtu {
        let Underlay { mtu, vtep, .. } = self.input.underlay;
        mtu.inside_vxlan(vtep.is_ipv6())
    }

    /// The network of an interface, once the network's record has arrived.
    fn network(&self, spec: &InterfaceSpec) -> Option<&NetworkRecord> {
        self.input.records.networks.values().find(|network| Some(network.vni) == spec.vni)
    }

    /// Adds the map entries for all nodes and gateways.
    fn cluster(&mut self) {
        for node in self.input.records.nodes.values() {
            self.put(Key::Node(node.number), Value::Node(self.peers.entry(node)));
        }
        for (source, node) in self.peers.sources() {
            self.put(Key::Vtep(source), Value::Vtep(node));
        }
        for network in self.input.records.networks.values() {
            let key = Key::MapAddress(network.vni.get(), network.gateway);
            self.put(key, Value::MapAddress(AddressUse::Gateway));
        }
    }

    fn endpoint(&mut self, record: &EndpointRecord) {
        let Some(network) = self.input.records.networks.get(&record.network) else { return };
        let draining = record.state == EndpointState::Draining;
        if self.local.contains(&record.id) {
            if let Some(Value::Endpoint(entry)) = self.objects.get_mut(&Key::Endpoint(record.id)) {
                entry.draining = draining;
            }
            return;
        }
        // An endpoint on this node that is not attached (yet, or any more) gets no entry, because
        // there is no link to deliver to.
        let Some(node) = self.input.records.nodes.get(&record.node) else { return };
        if record.node == self.input.node {
            return;
        }
        let withdrawn = self.input.withdrawn_on(network).contains(&record.node);
        // The record stays until its node reports, which a crashed node never does. Leaving the
        // entry out ends the endpoint's flows. The managers' verdict alone is not enough for that,
        // because the managers may be the ones that were cut off.
        if node.lost && draining && withdrawn {
            return;
        }
        let clear = self.peers.clear(node).filter(|_| !network.encrypted);
        if clear.is_none() && !network.encrypted {
            return;
        }
        self.put(
            Key::Endpoint(record.id),
            Value::Endpoint(EndpointEntry {
                address: record.address,
                node: record.node,
                clear,
                vni: network.vni.get(),
                link: None,
                ingress: network.ingress,
                draining,
                withdrawn,
                closed: false,
                mtu: self.peers.path_mtu(node, network.encrypted),
            }),
        );
        let key = Key::MapAddress(network.vni.get(), record.address);
        self.put(key, Value::MapAddress(AddressUse::Endpoint(record.id)));
    }
}

/// An IPv4 address at which published ports answer. The tunnel endpoint is preferred.
fn own_address(underlay: &Underlay) -> Option<Ipv4Addr> {
    let known = std::iter::once(&underlay.vtep).chain(underlay.addresses.keys());
    let mut answering = known.filter(|address| underlay.addresses.get(address) == Some(&true));
    answering.find_map(|address| match address {
        IpAddr::V4(v4) => Some(*v4),
        IpAddr::V6(_) => None,
    })
}

/// The client address that tasks see when `localhost` connects to a published port, in a cluster on
/// loopback whose machine has no IPv4 address. It is the address of the tasks' gateway.
fn offline_address(underlay: &Underlay, options: &Options) -> Option<Ipv4Addr> {
    let offline = underlay.vtep.is_loopback() && !underlay.addresses.keys().any(IpAddr::is_ipv4);
    match options.gateway_range {
        IpNetwork::V4(range) if offline => range.nth(1),
        _ => None,
    }
}

/// Clears the host bits, as the BPF maps require.
fn canonical(range: IpNetwork) -> IpNetwork {
    IpNetwork::new(range.network(), range.prefix()).unwrap_or(range)
}

/// The index of `lo` in every namespace.
pub const LOOPBACK_IFINDEX: u32 = 1;
