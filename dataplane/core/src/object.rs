//! The kernel state of a node as a flat set of keyed objects.
//!
//! Our links are identified by name, not by kernel index: the index is unknown until the link
//! exists, and changes if the link is created again. `mesh-linux` translates between the two
//! ([`LinkRef`]).

mod entries;
pub(crate) mod names;

use std::{
    fmt,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    ops::RangeInclusive,
    sync::Arc,
};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    ids::{EndpointId, NodeNumber},
    lan::Parent,
    mac::Mac,
    net::{Mtu, Protocol},
    traffic::Identity,
};
use serde::{Deserialize, Serialize};

use self::names::table_of;
pub use self::{
    entries::{
        AddressUse, Choice, Config, Egress6, EndpointEntry, Exit, GatewayEntry, NO_ADDRESS,
        NodeEntry, PortEntry, ServiceEntry,
    },
    names::{
        ENCRYPTED_LINK_NAME, LINK_ALIAS, VXLAN_NAME, egress_peer_name, endpoint_of, host_name,
        is_egress_peer,
    },
};
pub use crate::underlay::Forwarding6;
use crate::{family::Family, ports::Answers, reach::Exposure, slot::Slot};

/// The identity of a network namespace: the device and inode of its `nsfs` file. It is unique while
/// the namespace exists.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct NetnsId {
    /// The device of `nsfs`.
    pub dev: u64,
    /// The namespace's inode.
    pub ino: u64,
}

impl fmt::Display for NetnsId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "netns:[{}]", self.ino)
    }
}

/// The network namespace that contains an object.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Ns {
    /// The node's own namespace.
    Node,
    /// A task's namespace.
    Task(NetnsId),
}

/// Identifies a network interface.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum LinkRef {
    /// The host side of this endpoint's veth.
    Veth(EndpointId),
    /// One of our VXLAN devices.
    Vxlan(Tunnel),
    /// An interface by its kernel index. This is for interfaces that are not ours, such as the
    /// uplink, and for those that no longer exist.
    Index(u32),
}

impl fmt::Display for LinkRef {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Veth(endpoint) => f.write_str(&host_name(*endpoint)),
            Self::Vxlan(tunnel) => f.write_str(tunnel.name()),
            Self::Index(index) => write!(f, "{index}"),
        }
    }
}

/// The purpose of one of our VXLAN devices.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Tunnel {
    /// Carries the traffic of unencrypted networks. The BPF programs bypass this device whenever
    /// they add or strip the VXLAN header themselves.
    Clear,
    /// Carries encrypted networks when the kernel does the encryption. All its traffic is inside
    /// ESP.
    Encrypted,
}

impl Tunnel {
    /// Both tunnels.
    pub const ALL: [Self; 2] = [Self::Clear, Self::Encrypted];

    /// The device's name.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Clear => VXLAN_NAME,
            Self::Encrypted => ENCRYPTED_LINK_NAME,
        }
    }
}
/// VXLAN's UDP port inside ESP.
pub const ENCRYPTED_VXLAN_PORT: u16 = 4790;

/// Where a BPF program is attached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Hook {
    /// Ingress of a veth's host side.
    FromTask(EndpointId),
    /// Egress of a veth's host side. It is used only for an interface that has network policy rules
    /// and exchanges packets with the host's stack, as a `gw0` does, and for an egress link.
    ToTask(EndpointId),
    /// Ingress of the uplink, the interface that carries the underlay. An uplink without Ethernet
    /// headers uses [`Hook::FromL3`] instead.
    FromUplink,
    /// Egress of the uplink.
    ///
    /// The host may open a connection from a source port that is also a published port. The program
    /// records such connections, so that their replies are not mistaken for clients of that port.
    /// It also drops cleartext that XFRM should have encrypted.
    ToUplink,
    /// Ingress of an interface, other than the uplink, on which published ports answer. The number
    /// is its kernel index. It runs the same program as [`Hook::FromUplink`].
    FromLink(u32),
    /// Egress of a link, other than the uplink, that published ports answer on. It runs the same
    /// program as [`Hook::ToUplink`].
    ToLink(u32),
    /// Like [`Hook::FromLink`], for an L3 device, which has no Ethernet headers. An uplink that is
    /// an L3 device uses this hook too.
    FromL3(u32),
    /// Like [`Hook::ToLink`], for an L3 device.
    ToL3(u32),
    /// Ingress of the VXLAN device of unencrypted networks.
    FromVxlan,
    /// Ingress of the device that carries encrypted networks, where decrypted packets arrive.
    FromEncrypted,
    /// Egress of the VXLAN device of encrypted networks. It is used only if the kernel does the
    /// encryption.
    ToEncrypted,
    /// Egress of the packet process's TAP device, by its kernel index. It is used only if
    /// encryption in BPF is enabled.
    ToTap(u32),
    /// Ingress of the veth on which packets return from the IPVS namespace.
    FromIpvs,
    /// Egress of a task's `lo`.
    TaskLo(NetnsId),
    /// Ingress of a veth's task side. It is used only if the user chose that interface's MAC.
    ToFixedMac(EndpointId),
    /// Egress of the host's own `lo`.
    HostLo,
}

/// The program that is attached at a [`Hook`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Program {
    /// The right BPF program for the hook, loaded by the running daemon and attached to this
    /// interface.
    Current(LinkRef),
    /// One of our BPF programs, but loaded before the daemon restarted, or attached to an interface
    /// that no longer exists.
    Stale,
}

/// The BPF maps that the daemon fills.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
#[allow(missing_docs, reason = "documented in mesh-ebpf-abi, whose names these are")]
pub enum MapId {
    Addresses,
    Endpoints,
    Ports,
    Nodes,
    Vteps,
    Services,
    Published,
    Bindings,
    SharedPorts,
    LocalAddrs,
    LocalRanges,
    FixedMacs,
    Routes,
    Config,
    Ipvs,
    PolicyNetns,
}

impl MapId {
    /// All BPF maps that the daemon fills.
    pub const ALL: [Self; 16] = [
        Self::Addresses,
        Self::Endpoints,
        Self::Ports,
        Self::Nodes,
        Self::Vteps,
        Self::Services,
        Self::Published,
        Self::Bindings,
        Self::SharedPorts,
        Self::LocalAddrs,
        Self::LocalRanges,
        Self::FixedMacs,
        Self::Routes,
        Self::Config,
        Self::Ipvs,
        Self::PolicyNetns,
    ];

    /// The map's name in the BPF object file.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Addresses => "ADDRESSES",
            Self::Endpoints => "ENDPOINTS",
            Self::Ports => "PORTS",
            Self::Nodes => "NODES",
            Self::Vteps => "VTEPS",
            Self::Services => "SERVICES",
            Self::Published => "PUBLISHED",
            Self::Bindings => "BINDINGS",
            Self::SharedPorts => "SHARED_PORTS",
            Self::LocalAddrs => "LOCAL_ADDRS",
            Self::LocalRanges => "LOCAL_RANGES",
            Self::FixedMacs => "FIXED_MACS",
            Self::Routes => "ROUTES",
            Self::Config => "CONFIG",
            Self::Ipvs => "IPVS",
            Self::PolicyNetns => "POLICY_NETNS",
        }
    }
}

/// A kernel object that is marked as ours by its alias, route protocol or BPF program, but that we
/// would not create. Examples are a copied route and a renamed interface. It is always removed.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Stray {
    /// An interface that has our alias and a type that we create, but a name that we never use, for
    /// example because someone renamed it.
    Link {
        /// The link's kernel index.
        index: u32,
        /// The link's name.
        name: String,
    },
    /// An address on the host side of one of our links, other than a [`Key::HostAddress`].
    Address {
        /// The link's kernel index.
        index: u32,
        /// The address.
        address: IpNetwork,
    },
    /// A route with our protocol number that differs from the routes that we create.
    Route {
        /// The destination. `None` for a default route.
        to: Option<IpNetwork>,
        /// The next hop.
        gateway: Option<IpAddr>,
        /// The link's kernel index.
        oif: Option<u32>,
        /// The route's priority.
        metric: u32,
    },
    /// A tc filter that runs one of our BPF programs, but is not one of the filters that we would
    /// attach.
    Filter {
        /// The link's kernel index.
        index: u32,
        /// The parent handle, which selects ingress or egress.
        parent: u32,
        /// Priority and protocol, as in `tcm_info`.
        info: u32,
        /// The filter's handle.
        handle: u32,
    },
    /// An extra tcx attachment of one of our BPF programs. It was made through a BPF link other
    /// than the one that we keep for the hook, or without any BPF link.
    Tcx {
        /// The interface's kernel index.
        index: u32,
        /// The program's id.
        program: u32,
        /// The id of the BPF link, or 0 if there is none.
        link: u32,
        /// True for egress, false for ingress.
        egress: bool,
    },
}

/// A routing table of a task.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum RouteTable {
    /// The main table.
    Main,
    /// The table that [`Key::ReplyRule`] selects.
    Reply,
    /// A table that is used only for bookkeeping: no routing rule selects it.
    ///
    /// Some routes are installed only once, so that the task may change or delete them. A copy in
    /// this table records that such a route was installed. The copy outlives the daemon, and is
    /// removed with its interface.
    Receipt,
}

/// Uniquely identifies a kernel object that the data plane manages, such as an interface, a route
/// or a BPF map entry.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Key {
    /// A setting under `/proc/sys`, of the namespace or of one link in it.
    Sysctl {
        /// The namespace whose `/proc/sys/net` holds the setting.
        ns: Ns,
        /// The veth that the setting belongs to, if the setting disappears with that veth.
        veth: Option<EndpointId>,
        /// The path below `/proc/sys/`.
        path: String,
    },
    /// A VXLAN device.
    Vxlan(Tunnel),
    /// A veth pair.
    Veth(EndpointId),
    /// A container's `macvlan` or `ipvlan` interface.
    LanLink(EndpointId),
    /// A VLAN link with this name, which is the parent of such an interface.
    Vlan(String),
    /// A task's `lo`, which must be up.
    Loopback(NetnsId),
    /// An address of a task's interface.
    Address(EndpointId, IpNetwork),
    /// An alternative name of a task's interface.
    AltName(EndpointId, &'static str),
    /// A task's route to this destination.
    Route(NetnsId, RouteTable, IpNetwork),
    /// A routing rule in a task's namespace. Packets from this address to this subnet use
    /// [`RouteTable::Reply`].
    ReplyRule(NetnsId, IpAddr, IpNetwork),
    /// A local network's gateway address, on the host side of a veth.
    HostAddress(EndpointId, IpAddr),
    /// The node's route to a `gw0`, or to an interface on a local network.
    HostRoute(IpAddr),
    /// The node's permanent neighbour entry for a `gw0`.
    Neighbour(EndpointId, IpAddr),
    /// Our nft table of this family.
    Nft(Family),
    /// An IPv6 forwarding sysctl that we have enabled. One that the host enabled itself is not
    /// ours, and gets no key.
    Forwarding6(Forwarding6),
    /// An entry of the `NODES` map: a node's tunnel endpoint and next hop.
    Node(NodeNumber),
    /// An entry of the `VTEPS` map: the node that has this tunnel endpoint.
    Vtep(IpAddr),
    /// An entry of the `LOCAL_ADDRS` map: one of this node's addresses.
    LocalAddr(IpAddr),
    /// An entry of the `LOCAL_RANGES` map: a range in which this node may have addresses that
    /// `LOCAL_ADDRS` does not list. The entry says whether published ports answer at them.
    LocalRange(IpNetwork),
    /// An entry of the `FIXED_MACS` map: the MAC that a user chose for this endpoint.
    FixedMac(EndpointId),
    /// The `CONFIG` map, which holds the node's settings.
    Config,
    /// An entry of the `ENDPOINTS` map: an endpoint's addresses and location.
    Endpoint(EndpointId),
    /// An entry of the `PORTS` map: the endpoint that may send on this veth.
    Port(LinkRef),
    /// An entry of the `POLICY_NETNS` map: the namespace at the other end of this veth.
    PolicyNetns(LinkRef),
    /// A service's backend table, by its offset in the `MAGLEV` map.
    Table(u32),
    /// An entry of the `SERVICES` map, by index.
    Service(u32),
    /// An entry of `ADDRESSES`, by VNI and address. VNI 0 holds the node-local `gw0` range, and the
    /// addresses of tasks and services that are routed from outside the cluster.
    MapAddress(u32, IpAddr),
    /// An entry of the `ROUTES` map: the gateway for a range, on the overlay with this VNI.
    Gateway(u32, IpNetwork),
    /// An entry of the `ROUTES` map, in a [table for outgoing addresses](mesh_ebpf_abi::egress).
    Exit(u32, IpNetwork),
    /// An entry of the `PUBLISHED` map: the service behind a published port.
    Published(Protocol, u16),
    /// An entry of the `BINDINGS` map: one of the addresses to which a published port is
    /// restricted.
    Binding(Protocol, u16, IpAddr),
    /// An entry of the `SHARED_PORTS` map. Several containers may publish the same port on
    /// different host addresses. The entry says which container gets new flows at this address.
    SharedPort(Protocol, u16, IpAddr),
    /// The entry of the `IPVS` map: the veth that leads to the IPVS namespace.
    IpvsLink,
    /// A map entry with a key that we would never write.
    Unknown(MapId, Vec<u8>),
    /// An object that looks like ours, but that we would not create. See [`Stray`].
    Stray(Ns, Stray),
    /// An attached BPF program.
    Hook(Hook),
}

/// The state of an object. Each variant names the kinds of [`Key`] that it belongs to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// The object exists and has no other state ([`Key::Loopback`], [`Key::Address`],
    /// [`Key::AltName`], [`Key::ReplyRule`], [`Key::Forwarding6`], [`Key::Stray`]).
    Present,
    /// [`Key::LocalAddr`], [`Key::LocalRange`].
    LocalAddr {
        /// Whether published ports answer at the address.
        answers: bool,
    },
    /// [`Key::Sysctl`], without the trailing newline.
    Sysctl(String),
    /// [`Key::Vxlan`].
    Vxlan(Vxlan),
    /// [`Key::Veth`].
    Veth(Veth),
    /// [`Key::LanLink`].
    LanLink(LanLink),
    /// [`Key::Route`].
    Route(TaskRoute),
    /// [`Key::HostRoute`].
    HostRoute(LinkRef),
    /// [`Key::Neighbour`].
    Neighbour(Mac),
    /// [`Key::FixedMac`].
    FixedMac(Mac),
    /// The value of a [`Key::Nft`]: the body of our nftables table. If another program has changed
    /// the table, the observed body is empty, so that the table is rewritten.
    Nft(String),
    /// [`Key::Node`].
    Node(NodeEntry),
    /// [`Key::Vtep`].
    Vtep(NodeNumber),
    /// [`Key::Config`].
    Config(Box<Config>),
    /// [`Key::Endpoint`].
    Endpoint(EndpointEntry),
    /// [`Key::Port`].
    Port(PortEntry),
    /// [`Key::PolicyNetns`]: the id (nsid) under which the host knows the namespace at the other
    /// end of this veth.
    NetnsBehind(LinkRef),
    /// [`Key::Table`].
    Table(Arc<[Slot]>),
    /// [`Key::Service`].
    Service(ServiceEntry),
    /// [`Key::MapAddress`].
    MapAddress(AddressUse),
    /// [`Key::Gateway`].
    Gateway(GatewayEntry),
    /// [`Key::Exit`], with the service that owns the table.
    Exit(Exit, Identity),
    /// [`Key::Published`] and [`Key::SharedPort`].
    Published {
        /// Index in `SERVICES`.
        service: u32,
        /// The task's port.
        target: u16,
        /// Where the published port answers: everywhere, everywhere but on loopback, or nowhere. It
        /// gives way to a host program that has bound the same port.
        answers: Answers,
        /// The address families in which the port answers, and whether each is restricted to the
        /// addresses in `BINDINGS`.
        exposure: Exposure,
        /// Whether the service is scaled to zero, so that connections are refused at once. See
        /// [`Service::idle`](crate::Service::idle).
        idle: bool,
        /// Whether IPVS chooses the backend for external clients.
        ipvs: bool,
        /// Whether several services share the port. See [`Target::shared`](crate::Target::shared).
        shared: bool,
        /// Whether the outcomes of any service at the port are counted.
        watched: bool,
    },
    /// The value of a [`Key::Binding`]: the kernel index of the interface on which a published port
    /// accepts clients, or [`ANY_LINK`](crate::reach::ANY_LINK).
    Binding(u32),
    /// [`Key::IpvsLink`]: the link's kernel index.
    IpvsLink(u32),
    /// A map value that we would never write, as raw bytes.
    Unknown(Vec<u8>),
    /// [`Key::Hook`].
    Hook(Program),
}

/// A route in a task's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TaskRoute {
    /// The interface that the route uses.
    pub endpoint: EndpointId,
    /// The next hop, or `None` if the destination is on-link.
    pub gateway: Option<IpAddr>,
    /// The route's MTU, or 0 if the interface's MTU applies.
    pub mtu: u32,
    /// The MSS that TCP announces, or 0 if it follows from the MTU.
    pub advmss: u32,
}

/// A VXLAN device with `collect_md`, no learning and no outer UDP checksum.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Vxlan {
    /// UDP port.
    pub port: u16,
    /// The MTU for inner packets.
    pub mtu: Mtu,
    /// Whether the device is administratively up, and has the interface alias that marks it as
    /// ours.
    pub up: bool,
    /// Whether `collect_md` is on and learning is off. Changing this requires recreating the
    /// device.
    pub collects_metadata: bool,
}

/// A veth pair: host side in the node's namespace, the other in the task's.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Veth {
    /// The task's namespace. `None` if the veth's other end is in none, as that of an egress link.
    pub netns: Option<NetnsId>,
    /// The task side's name.
    pub ifname: String,
    /// The task side's MAC.
    pub mac: Mac,
    /// The host side's MAC. It is the gateway's MAC, so that the host's stack accepts frames that
    /// are sent to the gateway.
    pub host_mac: Mac,
    /// The task side's MTU.
    pub mtu: u32,
    /// The host side's MTU.
    pub host_mtu: u32,
    /// The task side is up.
    pub up: bool,
    /// The host side is up.
    pub host_up: bool,
    /// The host side carries our alias.
    pub alias: bool,
    /// The `gso_max_size` of both sides: the largest packet before segmentation, in bytes. In
    /// observed state only, `None` means that the two sides differ.
    pub gso_max: Option<u32>,
    /// The task side's `gso_max_segs`. With 1, the task sends no GSO packets.
    pub gso_segments: u32,
}

/// A `macvlan` or `ipvlan` link in a task's namespace.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LanLink {
    /// The task's namespace.
    pub netns: NetnsId,
    /// The link's name.
    pub ifname: String,
    /// The node's link that it shares.
    pub parent: Parent,
    /// Its MAC, if it does not have the parent's.
    pub mac: Option<Mac>,
    /// Its MTU, if it does not have the parent's.
    pub mtu: Option<Mtu>,
}

/// Linux's default `gso_max_size` (`GSO_LEGACY_MAX_SIZE`, include/linux/netdevice.h).
pub const GSO_MAX: u32 = 65_536;
/// Linux's default `gso_max_segs` (`GSO_MAX_SEGS`).
pub const GSO_SEGMENTS_MAX: u32 = 65_535;

impl Veth {
    /// Whether the observed `self` can be changed into `other` without recreating the pair.
    #[must_use]
    pub fn can_become(&self, other: &Self) -> bool {
        self.netns == other.netns && self.ifname == other.ifname
    }
}

impl Key {
    /// The keys of all bindings of a published port.
    pub(crate) fn bindings_of(protocol: Protocol, port: u16) -> RangeInclusive<Self> {
        let (first, last) = (Ipv4Addr::UNSPECIFIED, Ipv6Addr::from_bits(u128::MAX));
        Self::Binding(protocol, port, first.into())..=Self::Binding(protocol, port, last.into())
    }

    /// The task's interface that this object is tied to, and is removed with.
    #[must_use]
    pub fn veth(&self) -> Option<EndpointId> {
        match self {
            Self::Sysctl { veth, .. } => *veth,
            Self::Address(endpoint, _) | Self::Neighbour(endpoint, _) => Some(*endpoint),
            Self::Hook(Hook::FromTask(endpoint)) | Self::Veth(endpoint) => Some(*endpoint),
            Self::HostAddress(endpoint, _) | Self::LanLink(endpoint) => Some(*endpoint),
            Self::Port(LinkRef::Veth(endpoint)) => Some(*endpoint),
            Self::PolicyNetns(LinkRef::Veth(endpoint)) => Some(*endpoint),
            Self::Hook(Hook::ToTask(endpoint)) => Some(*endpoint),
            Self::Hook(Hook::ToFixedMac(endpoint)) | Self::AltName(endpoint, _) => Some(*endpoint),
            _ => None,
        }
    }

    /// The endpoint, if this key names a veth pair.
    pub(crate) fn pair(&self) -> Option<EndpointId> {
        if let Self::Veth(endpoint) = self { Some(*endpoint) } else { None }
    }

    /// Whether this is a setting of an object that we do not own. It is changed, but never removed.
    pub(crate) fn is_setting(&self) -> bool {
        matches!(self, Self::Sysctl { .. } | Self::Loopback(_))
    }

    /// The order in which kernel objects are created, lowest rank first. Objects that others depend
    /// on come first, and objects that let traffic in come last.
    pub(crate) fn rank(&self) -> u8 {
        match self {
            // The nft table restricts forwarding, so it must exist before the sysctls that enable
            // forwarding.
            Self::Nft(_) => 0,
            Self::Sysctl { veth: None, .. } | Self::Forwarding6(_) | Self::Vxlan(_) => 1,
            Self::Vlan(_) => 1,
            Self::Veth(_) | Self::LanLink(_) => 2,
            Self::Loopback(_) | Self::AltName(..) => 3,
            Self::Sysctl { .. } => 4,
            Self::Address(..) | Self::HostAddress(..) => 5,
            Self::Route(..) => 6,
            Self::ReplyRule(..) | Self::HostRoute(_) => 7,
            Self::Neighbour(..) => 8,
            Self::Node(_) => 9,
            Self::Vtep(_) => 10,
            Self::LocalAddr(_) | Self::FixedMac(_) | Self::PolicyNetns(_) => 11,
            // The /0 range lets published ports answer at any local address, and narrower ranges
            // may be exceptions to it. Create those first and remove them last, so that an excluded
            // address is never exposed.
            Self::LocalRange(range) if range.prefix() > 0 => 11,
            Self::Config | Self::LocalRange(_) => 12,
            // The /0 range may let packets leave directly, so its exceptions come first too.
            Self::Exit(_, range) if range.prefix() > 0 => 12,
            Self::Endpoint(_) | Self::Exit(..) => 13,
            Self::Port(_) => 14,
            Self::Table(_) => 15,
            Self::Service(_) => 16,
            Self::MapAddress(..) | Self::SharedPort(..) | Self::Gateway(..) => 17,
            Self::Published(..) => 18,
            // A new binding makes a published port answer at another address, so the port's entry
            // must already point at the right service.
            Self::Binding(..) | Self::Unknown(..) => 19,
            // Attach these egress programs after all other BPF programs. They take any packet
            // without our mark for the host's own traffic. Programs that are still attached from
            // before an upgrade may not set that mark, so they must be replaced first.
            Self::Hook(Hook::ToUplink | Hook::ToLink(_) | Hook::ToL3(_)) => 21,
            Self::Hook(_) => 20,
            // This entry makes the BPF programs send packets to IPVS. So the program that handles
            // their return must be attached first.
            Self::IpvsLink => 21,
            Self::Stray(..) => 22,
        }
    }

    /// The order in which kernel objects are deleted, lowest rank first. It is the reverse of
    /// creation, except for the BPF programs on tasks' interfaces.
    ///
    /// A veth without its program would pass the task's frames to the host's stack. So the map
    /// entries go first, then the veth, and the program last.
    pub(crate) fn delete_rank(&self) -> u8 {
        match self {
            Self::Hook(Hook::FromTask(_) | Hook::ToTask(_) | Hook::TaskLo(_)) => u8::MAX,
            other => 100 - other.rank(),
        }
    }
}

impl fmt::Display for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sysctl { ns: Ns::Node, path, .. } => write!(f, "sysctl {path}"),
            Self::Sysctl { ns: Ns::Task(ns), path, .. } => write!(f, "sysctl {path} in {ns}"),
            Self::Vxlan(tunnel) => write!(f, "link {}", tunnel.name()),
            Self::Veth(endpoint) => write!(f, "link {}", host_name(*endpoint)),
            Self::LanLink(endpoint) => write!(f, "LAN link of endpoint {endpoint}"),
            Self::Vlan(name) => write!(f, "VLAN link {name}"),
            Self::Loopback(ns) => write!(f, "link lo in {ns}"),
            Self::Address(endpoint, address) => {
                write!(f, "address {address} of endpoint {endpoint}")
            }
            Self::AltName(endpoint, name) => write!(f, "altname {name} of endpoint {endpoint}"),
            Self::Route(ns, table, to) => {
                let family = if to.is_ipv4() { "" } else { "IPv6 " };
                match (table, to.prefix()) {
                    (RouteTable::Main, 0) => write!(f, "{family}default route in {ns}"),
                    (RouteTable::Main, _) => write!(f, "route to {to} in {ns}"),
                    (RouteTable::Receipt, _) => write!(f, "{family}route receipt in {ns}"),
                    (RouteTable::Reply, 0) => write!(f, "{family}reply route in {ns}"),
                    (RouteTable::Reply, _) => write!(f, "reply route to {to} in {ns}"),
                }
            }
            Self::ReplyRule(ns, from, to) => write!(f, "rule from {from} to {to} in {ns}"),
            Self::HostAddress(endpoint, address) => {
                write!(f, "address {address} on {}", host_name(*endpoint))
            }
            Self::HostRoute(to) => write!(f, "route to {to}"),
            Self::Neighbour(endpoint, to) => {
                write!(f, "neighbour {to} on {}", host_name(*endpoint))
            }
            Self::Nft(family) => {
                let (family, name) = table_of(*family);
                write!(f, "nft table {family} {name}")
            }
            Self::Forwarding6(setting) => write!(f, "IPv6 forwarding of {}", setting.name()),
            Self::Node(node) => write!(f, "NODES[{node}]"),
            Self::Vtep(vtep) => write!(f, "VTEPS[{vtep}]"),
            Self::LocalAddr(address) => write!(f, "LOCAL_ADDRS[{address}]"),
            Self::LocalRange(range) => write!(f, "LOCAL_RANGES[{range}]"),
            Self::FixedMac(endpoint) => write!(f, "FIXED_MACS[{endpoint}]"),
            Self::Config => write!(f, "CONFIG"),
            Self::Endpoint(endpoint) => write!(f, "ENDPOINTS[{endpoint}]"),
            Self::Port(link) => write!(f, "PORTS[{link}]"),
            Self::PolicyNetns(link) => write!(f, "POLICY_NETNS[{link}]"),
            Self::Table(offset) => write!(f, "MAGLEV[{offset}..]"),
            Self::Service(index) => write!(f, "SERVICES[{index}]"),
            Self::MapAddress(vni, address) => write!(f, "ADDRESSES[{vni}, {address}]"),
            Self::Gateway(vni, range) | Self::Exit(vni, range) => {
                write!(f, "ROUTES[{vni}, {range}]")
            }
            Self::Published(protocol, port) => write!(f, "PUBLISHED[{port}/{protocol}]"),
            Self::Binding(protocol, port, address) => {
                write!(f, "BINDINGS[{address}, {port}/{protocol}]")
            }
            Self::SharedPort(protocol, port, address) => {
                write!(f, "SHARED_PORTS[{address}, {port}/{protocol}]")
            }
            Self::IpvsLink => write!(f, "IPVS"),
            Self::Hook(Hook::FromIpvs) => write!(f, "program from_ipvs"),
            Self::Unknown(map, key) => write!(f, "{}[{key:02x?}]", map.name()),
            Self::Hook(Hook::FromTask(endpoint)) => {
                write!(f, "program from_task on {}", host_name(*endpoint))
            }
            Self::Hook(Hook::ToTask(endpoint)) => {
                write!(f, "program to_task on {}", host_name(*endpoint))
            }
            Self::Hook(Hook::FromUplink) => write!(f, "program from_uplink"),
            Self::Hook(Hook::ToUplink) => write!(f, "program to_uplink"),
            Self::Hook(Hook::FromLink(index)) => write!(f, "program from_uplink on link {index}"),
            Self::Hook(Hook::ToLink(index)) => write!(f, "program to_uplink on link {index}"),
            Self::Hook(Hook::FromL3(index)) => write!(f, "program from_bare on link {index}"),
            Self::Hook(Hook::ToL3(index)) => write!(f, "program to_bare on link {index}"),
            Self::Hook(Hook::FromVxlan) => write!(f, "program from_vxlan"),
            Self::Hook(Hook::FromEncrypted) => write!(f, "program from_sealed"),
            Self::Hook(Hook::ToEncrypted) => write!(f, "program to_sealed"),
            Self::Hook(Hook::ToTap(index)) => write!(f, "program to_tap on link {index}"),
            Self::Hook(Hook::TaskLo(ns)) => write!(f, "program task_lo in {ns}"),
            Self::Hook(Hook::ToFixedMac(endpoint)) => {
                write!(f, "program to_fixed_mac of endpoint {endpoint}")
            }
            Self::Hook(Hook::HostLo) => write!(f, "program host_lo"),
            Self::Stray(Ns::Node, stray) => write!(f, "stray {stray}"),
            Self::Stray(Ns::Task(ns), stray) => write!(f, "stray {stray} in {ns}"),
        }
    }
}

impl fmt::Display for Stray {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Link { name, .. } => write!(f, "link {name}"),
            Self::Address { index, address } => write!(f, "address {address} on link {index}"),
            Self::Route { to: Some(to), metric, .. } => write!(f, "route to {to} metric {metric}"),
            Self::Route { to: None, metric, .. } => write!(f, "default route metric {metric}"),
            Self::Filter { index, .. } => write!(f, "filter on link {index}"),
            Self::Tcx { index, program, .. } => write!(f, "program {program} on link {index}"),
        }
    }
}
