//! The values of the BPF maps that the daemon fills.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    ids::{EndpointId, NodeNumber},
    mac::Mac,
    traffic::Identity,
};

use super::LinkRef;
use crate::family::Addresses;

/// A value of `NODES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NodeEntry {
    /// The node's tunnel endpoint, or [`NO_ADDRESS`] if there is no unencrypted tunnel to the node.
    pub vtep: IpAddr,
    /// The next hop towards the tunnel endpoint on the uplink. [`NO_ADDRESS`] means that packets go
    /// through the VXLAN device, which uses the host's routes.
    pub next_hop: IpAddr,
    /// The path MTU to the node on the ingress network. 0 means that no limit below the uplink's
    /// MTU is known.
    pub mtu: u32,
    /// The node's private address. It is set only if another node has the same private address, as
    /// nodes behind different NAT routers can.
    pub shared: Option<Ipv4Addr>,
}

/// Stands for a missing address. It is stored as all zeros in a BPF map.
pub const NO_ADDRESS: IpAddr = IpAddr::V6(Ipv6Addr::UNSPECIFIED);

/// A value of `ENDPOINTS`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct EndpointEntry {
    /// The endpoint's addresses.
    pub addresses: Addresses,
    /// The endpoint's node.
    pub node: NodeNumber,
    /// The unencrypted tunnel to the endpoint's node. `None` if the network is encrypted, or if the
    /// network's record has not arrived yet.
    pub clear: Option<NodeEntry>,
    /// The endpoint's VNI. It is 0 for a task's gateway interface (`gw0`) that is not on the
    /// ingress network.
    pub vni: u32,
    /// The host end of the endpoint's veth pair, if the endpoint is on this node.
    pub link: Option<LinkRef>,
    /// Whether the endpoint is a task's gateway interface (`gw0`) on the ingress network.
    pub ingress: bool,
    /// Whether it is a `gw0` whose service has an outgoing address.
    pub egress: bool,
    /// Whether the endpoint is draining, and so gets no new flows.
    pub draining: bool,
    /// Whether the endpoint's node is unreachable, or it is ejected. If so, the BPF programs choose
    /// a new backend for each flow to this endpoint that has not seen a reply yet.
    pub withdrawn: bool,
    /// Whether the endpoint is on this node and about to stop. New flows then go to other backends,
    /// even if another node chose this endpoint.
    pub closed: bool,
    /// The path MTU to the endpoint's node, through the tunnel that the endpoint's network uses. 0
    /// means that no limit below the uplink's MTU is known.
    pub mtu: u32,
    /// The number by which the BPF programs know the endpoint's service or container.
    pub identity: Identity,
    /// Whether the endpoint is on this node, and its service or container has network policy rules.
    pub filtered: bool,
}

/// A value of `PORTS`, the map that describes each task interface on this node.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PortEntry {
    /// The only source addresses that the task may use.
    pub addresses: Addresses,
    /// The endpoint, which determines the only source MAC that the task may use.
    pub endpoint: EndpointId,
    /// The endpoint's VNI. It is 0 for a task's gateway interface (`gw0`) that is not on the
    /// ingress network.
    pub vni: u32,
    /// The largest IP packet that fits the tunnel.
    pub mtu: u32,
    /// Whether the task reaches the host through this interface. That is true of its gateway
    /// interface (`gw0`), and of interfaces on local networks.
    pub gateway: bool,
    /// Whether the interface is on a local network.
    pub local: bool,
    /// Whether connections to published ports may be delivered to this interface.
    pub ingress: bool,
    /// Whether it is a `gw0` whose service has an outgoing address.
    pub egress: bool,
    /// How IPv6 packets leave the cluster through this interface.
    pub egress6: Egress6,
    /// The number by which the BPF programs know the endpoint's service or container.
    pub identity: Identity,
    /// Whether the endpoint's service or container has network policy rules.
    pub filtered: bool,
    /// Whether the task may send broadcast and multicast of every protocol.
    pub open: bool,
    /// Whether the container may use further addresses on its local network.
    pub router: bool,
    /// Whether the interface's overlay has routes.
    pub routes: bool,
    /// The interval at which the task may send multicast, in nanoseconds, or 0 for no limit.
    pub multicast_ns: u32,
}

/// A value of `ROUTES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct GatewayEntry {
    /// The endpoint that gets the range's packets.
    pub endpoint: Option<EndpointId>,
    /// The service whose endpoints may use the range's addresses.
    pub identity: Identity,
}

/// How the packets of a service with an outgoing address leave for a range.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Exit {
    /// Through the node that has the address. Without one they are dropped.
    Holder(Option<NodeNumber>),
    /// As those of any other service do.
    Direct,
    /// Not at all, because the service has no address of that family.
    Refused,
    /// The range is no destination, but the source with which the packets leave this node.
    Source,
}

/// How an interface's IPv6 packets leave the cluster. It does not apply to replies to the clients
/// of published ports.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Egress6 {
    /// The packets cannot leave the cluster.
    Refused,
    /// The host routes and masquerades the packets.
    Masqueraded,
    /// The BPF programs send the packets with the task's own address, without NAT.
    Routed,
}

/// A value of `SERVICES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ServiceEntry {
    /// The start of the service's slice of `MAGLEV`.
    pub offset: u32,
    /// How many entries the service has in `MAGLEV`, the BPF map that holds all services' backend
    /// tables. 0 means that no backend is active.
    pub len: u32,
    /// The service's first VIP, if it has one.
    pub vip: Option<IpAddr>,
    /// The VNI of the service's backends.
    pub vni: u32,
    /// Whether the service is scaled to zero, so that connections are refused at once. See
    /// [`Service::idle`](crate::Service::idle).
    pub idle: bool,
    /// Whether the outcomes of connections are counted.
    pub watched: bool,
    /// Whether the service has no active backend, but draining backends may still hold connections.
    pub draining: bool,
    /// How the BPF programs pick a backend for a new flow.
    pub choice: Choice,
    /// The id of this service and network in `AFFINITY`, the BPF map that remembers each client's
    /// last backend. 0 if the service does not use affinity.
    pub affinity_id: u64,
    /// How long a client keeps its backend after its last new flow, in seconds. 0 without affinity.
    pub affinity_secs: u32,
    /// The number that identifies the service's backends in network policy and traffic counts.
    pub identity: Identity,
}

/// How the BPF programs choose a slot of a service's backend table for a new flow.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Choice {
    /// By the flow's hash.
    ByFlow,
    /// By the hash of the client's address.
    BySource,
    /// Round-robin: one slot after the other.
    InTurn,
    /// The slot whose backend has the fewest flows relative to its weight.
    LeastLoaded,
}

/// A value of `ADDRESSES`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AddressUse {
    /// The address belongs to this endpoint.
    Endpoint(EndpointId),
    /// The address is the VIP of the service with this index in `SERVICES`.
    Vip(u32),
    /// The network's gateway.
    Gateway,
}

/// The value of `CONFIG`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Config {
    /// This node's tunnel endpoint.
    pub vtep: IpAddr,
    /// This node.
    pub node: NodeNumber,
    /// The ingress network's VNI, or 0 if there is no ingress network.
    pub ingress_vni: u32,
    /// Whether the ingress network is encrypted.
    pub ingress_encrypted: bool,
    /// The uplink's kernel index.
    pub uplink: u32,
    /// The VXLAN device. A node outside a cluster has none, and uses the interface index 0.
    pub vxlan: LinkRef,
    /// The device that carries the frames of encrypted networks, and its MTU. `None` if the node
    /// has no such device.
    pub encrypted_link: Option<(LinkRef, u32)>,
    /// The uplink's MTU, in bytes.
    pub uplink_mtu: u32,
    /// VXLAN's UDP port.
    pub vxlan_port: u16,
    /// ESP's UDP port.
    pub esp_port: u16,
    /// The gossip port, or 0 for the default.
    pub gossip_port: u16,
    /// The uplink's MAC.
    pub uplink_mac: Mac,
    /// Whether the kernel's VXLAN device encapsulates packets, instead of the BPF programs.
    pub via_device: bool,
    /// Whether a packet's DSCP is copied to the tunnel's outer header.
    pub copy_dscp: bool,
    /// Whether the BPF programs must call `bpf_skb_change_type` before `redirect_peer`. Kernels
    /// before 6.15 keep the type `PACKET_OTHERHOST`, so the receiver would drop the packet.
    pub change_type: bool,
    /// The address ranges of tasks' gateway interfaces (`gw0`), which tasks may not send to: the
    /// node-local range, then the ingress network's first subnet. The BPF programs block only these
    /// two ranges. nftables rules block any further subnets of the ingress network.
    pub gateway_ranges: [Option<IpNetwork>; 2],
    /// The client address that backends see when this host connects to a published port at
    /// 127.0.0.1. `None` if the node has IPv4 addresses, but published ports answer at none of
    /// them.
    pub own: Option<Ipv4Addr>,
    /// Whether published ports stay closed on the uplink. See
    /// [`Underlay::uplink_closed`](crate::Underlay::uplink_closed).
    pub uplink_closed: bool,
    /// Whether this node is behind NAT.
    pub behind_nat: bool,
    /// Whether two nodes behind different NATs have the same private address
    /// ([`NodeEntry::shared`]), or the cluster has floating addresses.
    pub shared_addresses: bool,
    /// Whether any task has an IPv6 address that is routed from outside the cluster.
    pub routed: bool,
    /// Whether the node has our nft table for IPv6.
    pub nft6: bool,
}
