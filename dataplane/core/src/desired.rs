//! Computes the kernel state that this node should have from records, attachments and the underlay.

mod egress;
mod identity;
mod lan;
mod local;
mod multicast;
mod routes;
mod task;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    egress::Egress,
    ids::{EndpointId, NodeNumber},
    ipv6,
    net::Mtu,
    record::{EndpointRecord, EndpointState, RecordSet},
    traffic::Identity,
};

use crate::{
    egress::Translations,
    family::Family,
    index::EndpointIndex,
    nft,
    object::{
        AddressUse, Config, ENCRYPTED_VXLAN_PORT, EndpointEntry, Hook, Key, LinkRef, Ns, Program,
        Tunnel, Value, Vxlan,
    },
    peers::Peers,
    service::{self, Service, SlotKey},
    underlay::Forwarding6,
};
pub use crate::{
    input::{Attachment, EncryptedLink, EncryptedLinkKind, Input, Options},
    underlay::{HostIpv6, Underlay},
};

/// The value that we write to an interface's `forwarding` sysctl to enable it.
///
/// The kernel treats any nonzero number as enabled. When the host enables forwarding globally, the
/// kernel writes 1 to each interface. So a 2 shows that we made the setting, even if all our other
/// state is lost.
pub const FORWARDING: &str = "2";

/// The sysctls that we enable for the host's own `lo`, below `net/ipv4/conf/lo/`.
///
/// When the host connects to one of its own published ports, the task's replies arrive on `lo` with
/// a source address of the host. The kernel accepts them only with these settings. This is safe
/// because nobody else can send packets to `lo`.
pub const LOOPBACK_SETTINGS: [&str; 2] = ["accept_local", "route_localnet"];
/// The value that we write to the [`LOOPBACK_SETTINGS`]. Any nonzero number enables them, and this
/// unusual one shows that we made the setting.
pub const LOOPBACK_ON: &str = "3";

/// The [`Options::vxlan_port`] of a machine outside any cluster.
pub const NO_TUNNEL: u16 = 0;

/// The kernel state that this node should have.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Desired {
    /// All kernel objects except the services' BPF map entries. The planner derives those entries
    /// from `services`, because it must first assign each service an index and a range of slots in
    /// the maps.
    pub objects: BTreeMap<Key, Value>,
    /// The services, in a fixed order. The BPF balancer and IPVS each derive their own entries from
    /// them.
    pub services: Vec<Service>,
    /// Whether two records claim the same map entry. If the winning record changes, the losing one
    /// may take effect, so the state cannot be updated incrementally.
    pub contested: bool,
    /// An index of the endpoint records, so that an incremental update need not scan them all.
    pub index: EndpointIndex,
}

/// Computes the desired state. This is pure and never fails: contradictory records only cause
/// entries to be left out.
#[must_use]
pub fn desired(input: &Input) -> Desired {
    let peers = Peers::new(input);
    let nodes = peers.objects();
    build(input, peers, nodes)
}

/// Like [`desired`], without the entries of `NODES` and `VTEPS`.
pub(crate) fn without_nodes(input: &Input) -> Desired {
    build(input, Peers::new(input), BTreeMap::new())
}

fn build<'a>(input: &'a Input<'a>, peers: Peers<'a>, objects: BTreeMap<Key, Value>) -> Desired {
    let egress = input.records.ingress().into_iter().flat_map(|ingress| &ingress.egress);
    let mut builder = Builder {
        input,
        splits_below_ipv6_mtu: peers.splits_below_ipv6_mtu(),
        peers,
        ingress_vni: input.records.ingress().map_or(0, |network| network.vni.get()),
        objects,
        local: BTreeSet::new(),
        local_records: BTreeMap::new(),
        egress: egress.map(|(id, egress)| (Identity::of_service(*id), egress)).collect(),
        remote_senders: BTreeMap::new(),
        has_masquerade6: false,
        has_routed: false,
        contested: false,
    };
    for attachment in input.attachments {
        builder.namespace(attachment);
    }
    builder.lists();
    builder.subnets();
    for endpoint in input.records.endpoints.values() {
        builder.endpoint(endpoint);
    }
    for attachment in input.attachments {
        builder.identify(attachment);
    }
    builder.gateways();
    builder.routed_addresses();
    let translations = builder.outgoing_addresses();
    builder.node(translations.as_ref());
    let (services, contested) = service::services(input, &builder.objects);
    builder.bindings(&services);
    let (contested, index) = (contested || builder.contested, EndpointIndex::new(input));
    Desired { objects: builder.objects, services, contested, index }
}

/// The IPv4 ranges that `gw0` addresses come from: the node-local range, and all subnets of the
/// ingress network.
#[must_use]
pub fn gateway_ranges(local: IpNetwork, records: &RecordSet) -> Vec<IpNetwork> {
    let ingress = records.ingress().into_iter().flat_map(|network| network.subnets());
    std::iter::once(local).chain(ingress.map(|subnet| subnet.range)).collect()
}

struct Builder<'a> {
    input: &'a Input<'a>,
    peers: Peers<'a>,
    /// Whether the unencrypted tunnel to some node has a path MTU below IPv6's minimum.
    splits_below_ipv6_mtu: bool,
    ingress_vni: u32,
    objects: BTreeMap<Key, Value>,
    /// Endpoints that are attached on this node.
    local: BTreeSet<EndpointId>,
    /// The records of the endpoints that are attached on this node. An endpoint is missing until
    /// its record has arrived.
    local_records: BTreeMap<EndpointId, &'a EndpointRecord>,
    /// The services with an outgoing address.
    egress: BTreeMap<Identity, &'a Egress>,
    /// The `gw0`s of their tasks on other nodes.
    remote_senders: BTreeMap<Identity, Vec<&'a EndpointRecord>>,
    /// Whether any task added to this builder so far needs the host to masquerade its IPv6 packets.
    has_masquerade6: bool,
    /// Whether any endpoint added to this builder so far has a routed address: an IPv6 address that
    /// it uses outside the cluster without NAT.
    has_routed: bool,
    /// Whether two records have claimed the same map entry. See [`Desired::contested`].
    contested: bool,
}

impl<'a> Builder<'a> {
    fn put(&mut self, key: Key, value: Value) {
        if matches!(key, Key::Endpoint(_) | Key::MapAddress(..)) {
            self.contested |= self.objects.get(&key).is_some_and(|old| *old != value);
        }
        self.objects.insert(key, value);
    }

    fn sysctl(&mut self, ns: Ns, veth: Option<EndpointId>, path: String, value: &str) {
        self.put(Key::Sysctl { ns, veth, path }, Value::Sysctl(value.to_owned()));
    }

    fn publishes_ipv6(&self) -> bool {
        self.input.records.ingress().is_some_and(|network| network.publish_ipv6)
    }

    /// Adds the kernel objects that exist once per node, such as tunnel devices and nft tables. Add
    /// the endpoints first, because they determine whether IPv6 forwarding and masquerading are
    /// needed.
    fn node(&mut self, translations: Option<&Translations>) {
        let Input { underlay, options, records, .. } = self.input;
        for link in &underlay.unforwarded {
            let path = format!("net/ipv4/conf/{link}/forwarding");
            self.sysctl(Ns::Node, None, path, FORWARDING);
        }
        let (vxlan, ranges) = match self.clear_link() {
            Some(link) => (link, gateway_ranges(options.gateway_range, records)),
            None => (LinkRef::Index(0), Vec::new()),
        };
        let encrypted_link = self.encrypted_link();
        let exceptions = nft::Exceptions::new(records, self.input.attachments);
        let egress = |family| translations.map(|all| all.chains(family)).unwrap_or_default();
        let table = exceptions.table(&ranges, &underlay.unforwarded) + &egress(Family::V4);
        self.put(Key::Nft(Family::V4), Value::Nft(table));
        let mut entrances = underlay.entrances.clone();
        if let Some(host) = &underlay.ipv6 {
            if self.has_masquerade6 {
                let table = exceptions.table6(host) + &egress(Family::V6);
                self.put(Key::Nft(Family::V6), Value::Nft(table));
                self.forwarding6(host, Forwarding6::All);
            }
            if self.has_routed || self.publishes_ipv6() || self.has_local_ports6() {
                self.forwarding6(host, Forwarding6::Loopback);
                entrances.extend(&host.entrances);
            }
        }
        let gossip_port = records.nodes.get(&self.input.node).map(|own| own.gossip_port);
        self.put(
            Key::Config,
            Value::Config(Box::new(Config {
                vtep: underlay.vtep,
                node: self.input.node,
                ingress_vni: self.ingress_vni,
                ingress_encrypted: records.ingress().is_some_and(|network| network.encrypted),
                uplink: underlay.ifindex,
                vxlan,
                encrypted_link,
                uplink_mtu: underlay.mtu.get(),
                vxlan_port: options.awaited_vxlan_port.unwrap_or(options.vxlan_port),
                esp_port: options.esp_port,
                gossip_port: gossip_port.filter(|port| !port.is_default()).map_or(0, |port| port.0),
                uplink_mac: underlay.mac,
                via_device: options.via_device,
                copy_dscp: options.copy_dscp,
                change_type: options.change_type,
                gateway_ranges: [0, 1].map(|at| ranges.get(at).copied().map(canonical)),
                own: own_address(underlay).or_else(|| stand_in_address(underlay, self.input.node)),
                uplink_closed: underlay.uplink_closed,
                behind_nat: self.peers.is_behind_nat() || options.awaited_vxlan_port.is_some(),
                shared_addresses: self.peers.share_addresses()
                    || self.input.records.ingress().is_some_and(|it| !it.floating.is_empty()),
                routed: self.has_routed && underlay.ipv6.is_some(),
                nft6: self.has_masquerade6 && underlay.ipv6.is_some(),
            })),
        );
        for setting in LOOPBACK_SETTINGS {
            self.sysctl(Ns::Node, None, format!("net/ipv4/conf/lo/{setting}"), LOOPBACK_ON);
        }
        // Tasks count as well as ports, so that the hook does not come and go with each port.
        if !self.input.attachments.is_empty() || !self.input.ports.known().is_empty() {
            self.hook(Hook::HostLo, LinkRef::Index(LOOPBACK_IFINDEX));
        }
        for (address, answers) in underlay.gateways.iter().chain(&underlay.addresses) {
            self.put(Key::LocalAddr(*address), Value::LocalAddr { answers: *answers });
        }
        for (range, answers) in underlay.ranges.iter().filter(|(range, _)| !aliases_ipv4(**range)) {
            self.put(Key::LocalRange(*range), Value::LocalAddr { answers: *answers });
        }
        // In a one-node cluster that advertises a loopback address, the uplink is `lo`. Do not
        // attach the uplink's BPF programs to it: such a cluster has no tunnels, and the `HostLo`
        // hook already serves published ports there.
        let on_loopback = underlay.vtep.is_loopback() && underlay.ifindex == LOOPBACK_IFINDEX;
        for index in entrances.into_iter().chain((!on_loopback).then_some(underlay.ifindex)) {
            let (from, to) = if underlay.l3_devices.contains(&index) {
                (Hook::FromL3(index), Hook::ToL3(index))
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
        if let Some(index) = self.input.ipvs {
            self.hook(Hook::FromIpvs, LinkRef::Index(index));
            self.put(Key::IpvsLink, Value::IpvsLink(index));
        }
    }

    fn forwarding6(&mut self, host: &HostIpv6, setting: Forwarding6) {
        if !host.forwarding.contains(&setting) {
            self.put(Key::Forwarding6(setting), Value::Present);
        }
    }

    fn hook(&mut self, hook: Hook, link: LinkRef) {
        self.put(Key::Hook(hook), Value::Hook(Program::Current(link)));
    }

    fn vxlan(&mut self, tunnel: Tunnel, port: u16, mtu: Mtu) {
        let device = Vxlan { port, mtu, up: true, collects_metadata: true };
        self.put(Key::Vxlan(tunnel), Value::Vxlan(device));
    }

    /// Adds the VXLAN device of unencrypted networks and returns it, if the machine is in a
    /// cluster.
    fn clear_link(&mut self) -> Option<LinkRef> {
        let (port, link) = (self.input.options.vxlan_port, LinkRef::Vxlan(Tunnel::Clear));
        if port == NO_TUNNEL {
            return None;
        }
        self.vxlan(Tunnel::Clear, port, self.clear_mtu());
        self.hook(Hook::FromVxlan, link);
        Some(link)
    }

    /// Adds the objects for the device that carries encrypted networks, and returns that device
    /// with its MTU.
    fn encrypted_link(&mut self) -> Option<(LinkRef, u32)> {
        let EncryptedLink { kind, mtu } = self.input.encrypted_link?;
        let link = match kind {
            EncryptedLinkKind::Tap { ifindex, name } => {
                // Disable IPv6 on the TAP, or the kernel would send packets of its own there, such
                // as router solicitations.
                let path = format!("net/ipv6/conf/{name}/disable_ipv6");
                if self.input.underlay.ipv6.is_some() && *mtu >= Mtu::MIN {
                    self.sysctl(Ns::Node, None, path, "1");
                }
                let link = LinkRef::Index(*ifindex);
                if self.input.options.encrypt_in_bpf {
                    self.hook(Hook::ToTap(*ifindex), link);
                }
                link
            }
            EncryptedLinkKind::Vxlan => {
                let link = LinkRef::Vxlan(Tunnel::Encrypted);
                self.vxlan(Tunnel::Encrypted, ENCRYPTED_VXLAN_PORT, *mtu);
                self.hook(Hook::ToEncrypted, link);
                link
            }
        };
        self.hook(Hook::FromEncrypted, link);
        Some((link, mtu.get()))
    }

    /// The largest inner IP packet of an unencrypted network.
    fn clear_mtu(&self) -> Mtu {
        let Underlay { mtu, vtep, .. } = self.input.underlay;
        mtu.inside_vxlan(vtep.is_ipv6())
    }

    /// Adds the map entries for the subnets' gateways.
    fn subnets(&mut self) {
        for network in self.input.records.networks.values() {
            for subnet in network.subnets() {
                let key = Key::MapAddress(network.vni.get(), subnet.gateway);
                self.put(key, Value::MapAddress(AddressUse::Gateway));
            }
        }
    }

    fn endpoint(&mut self, record: &'a EndpointRecord) {
        let Some(network) = self.input.records.networks.get(&record.network) else { return };
        let draining = record.state == EndpointState::Draining;
        let ejected = self.input.ejected.contains(&(record.network, record.id));
        if self.local.contains(&record.id) {
            if let Some(Value::Endpoint(entry)) = self.objects.get_mut(&Key::Endpoint(record.id)) {
                (entry.draining, entry.withdrawn) = (draining, ejected);
            }
            if record.node == self.input.node {
                self.local_records.insert(record.id, record);
            }
            return;
        }
        // Attached local endpoints were handled above. Any other endpoint of this node is not
        // attached yet or was already detached. It gets no map entry, because there is no veth to
        // deliver to.
        let Some(node) = self.input.records.nodes.get(&record.node) else { return };
        if record.node == self.input.node {
            return;
        }
        let withdrawn = self.input.withdrawn_on(network).contains(&record.node);
        // Give no map entry to a draining endpoint on a lost node, so that its flows end. Waiting
        // for its record to disappear would not work, because the record stays until the crashed
        // node reports again. Do this only if we cannot reach the node either: the managers may
        // consider it lost merely because they are cut off themselves.
        if node.lost && draining && withdrawn {
            return;
        }
        let clear = self.peers.clear(node).filter(|_| !network.encrypted);
        if clear.is_none() && !network.encrypted {
            return;
        }

        let identity = Identity::of_endpoint(record);
        let egress = network.ingress && self.egress.contains_key(&identity);
        if egress {
            self.remote_senders.entry(identity).or_default().push(record);
        }

        // To serve published ports over IPv6, an ingress endpoint gets an address that is derived
        // from its id. An IPv6 address in the record takes precedence, because it is listed first
        // and the map entry keeps only one.
        let needs_ipv6 = network.publish_ipv6 || self.has_outgoing_ipv6(identity);
        let derived = (network.ingress && needs_ipv6 && node.ipv6)
            .then(|| IpAddr::V6(ipv6::gateway_address(record.id)));
        self.put(
            Key::Endpoint(record.id),
            Value::Endpoint(EndpointEntry {
                addresses: record.addresses().chain(derived).collect(),
                node: record.node,
                clear,
                vni: network.vni.get(),
                link: None,
                ingress: network.ingress,
                egress,
                draining,
                withdrawn: withdrawn || ejected,
                closed: false,
                mtu: self.peers.path_mtu(node, network.encrypted),
                identity,
                filtered: false,
            }),
        );
        // Skip the IPv4 addresses of the ingress network. The BPF programs never look them up: on a
        // task's `gw0` they answer every neighbour request with the gateway's MAC. These entries
        // would fill a third of `ADDRESSES`. Enlarging that map would cost memory even in the
        // smallest cluster, because the kernel allocates all its buckets up front.
        for address in record.addresses().filter(|it| !network.ingress || it.is_ipv6()) {
            self.leased_address(record.id, network.vni.get(), network.ingress, address);
        }
        if network.multicast.is_some() && record.addresses().any(|address| address.is_ipv6()) {
            self.link_local(record.id, network.vni.get());
        }
    }

    /// Adds an endpoint's address to `ADDRESSES`. The leased IPv6 address of a `gw0` is stored
    /// under VNI 0, because packets to it are routed in from outside the cluster and have no VNI.
    fn leased_address(&mut self, id: EndpointId, vni: u32, is_gateway: bool, address: IpAddr) {
        let is_routed = is_gateway && address.is_ipv6();
        self.has_routed |= is_routed;
        let key = Key::MapAddress(if is_routed { 0 } else { vni }, address);
        self.put(key, Value::MapAddress(AddressUse::Endpoint(id)));
    }

    /// Lists the services' routed addresses, whose connections a router may move between nodes. A
    /// node that takes no clients there may still have backends, and withholds their resets.
    fn routed_addresses(&mut self) {
        let Some(ingress) = self.input.records.ingress() else { return };

        for address in &ingress.routed {
            let key = Key::MapAddress(0, *address);
            self.objects.entry(key).or_insert(Value::MapAddress(AddressUse::Gateway));
        }
    }

    /// Adds the `BINDINGS` entries of the published ports that answer only at certain addresses.
    fn bindings(&mut self, services: &[Service]) {
        // A shared port stays open for the other services, so it is closed address by address.
        let idle = services.iter().filter(|it| it.idle).flat_map(|it| it.keys.keys());
        let idle: BTreeSet<&SlotKey> = idle.collect();
        for key in services.iter().flat_map(|service| service.keys.keys()) {
            let SlotKey::Published(protocol, port) = *key else { continue };
            let (_, reach) = self.input.ports.opening((protocol, port));
            for (address, link) in reach.addresses {
                if !idle.contains(&SlotKey::Shared(protocol, port, address)) {
                    self.put(Key::Binding(protocol, port, address), Value::Binding(link));
                }
            }
        }
    }
}

/// Whether an IPv6 range overlaps `::ffff:0:0/96`. The BPF maps store IPv4 addresses in that form,
/// so such a range would match them too.
fn aliases_ipv4(range: IpNetwork) -> bool {
    let IpNetwork::V6(range) = range else { return false };
    range.contains(Ipv4Addr::UNSPECIFIED.to_ipv6_mapped()) || range.ip().to_ipv4_mapped().is_some()
}

/// Returns one of this node's IPv4 addresses on which published ports answer, preferably the
/// address of its tunnel endpoint.
fn own_address(underlay: &Underlay) -> Option<Ipv4Addr> {
    let known = std::iter::once(&underlay.vtep).chain(underlay.addresses.keys());
    let mut answering = known.filter(|address| underlay.addresses.get(address) == Some(&true));
    answering.find_map(|address| match address {
        IpAddr::V4(v4) => Some(*v4),
        IpAddr::V6(_) => None,
    })
}

/// The client address that tasks see when `127.0.0.1` connects to a published port on an IPv6-only
/// node.
///
/// It differs between nodes, so that a task can tell their connections apart. It is link-local (RFC
/// 3927), and stays below the addresses of cloud metadata servers.
fn stand_in_address(underlay: &Underlay, node: NodeNumber) -> Option<Ipv4Addr> {
    const FIRST: Ipv4Addr = Ipv4Addr::new(169, 254, 1, 0);
    const COUNT: u64 = 1 << 15;
    let has_ipv4 = underlay.addresses.keys().any(IpAddr::is_ipv4);
    (!has_ipv4).then(|| Ipv4Addr::from_bits(FIRST.to_bits() + (node.get() % COUNT) as u32))
}

/// Clears the host bits, as the BPF maps require.
fn canonical(range: IpNetwork) -> IpNetwork {
    IpNetwork::new(range.network(), range.prefix()).unwrap_or(range)
}

/// The index of `lo` in every namespace.
pub const LOOPBACK_IFINDEX: u32 = 1;
