//! Everything from which a node's desired state is computed.

use std::collections::{BTreeMap, BTreeSet};

use ipnetwork::IpNetwork;
use mesh_net_types::{
    ids::NodeNumber,
    net::Mtu,
    record::{NetworkRecord, RecordSet},
    task::InterfaceSpec,
};

use crate::{
    egress::Holding, eject::BackendKey, family::Family, layer2::Layer2, object::NetnsId,
    ports::Ports, underlay::Underlay,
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

/// The network device through which this node sends and receives the traffic of all encrypted
/// networks.
///
/// The frames on the device are still plain Ethernet, and their MACs encode each frame's kind. The
/// packet process or the kernel's XFRM encrypts them after they leave the device, and decrypts them
/// before they arrive on it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EncryptedLink {
    /// Whether the packet process or the kernel does the encryption.
    pub kind: EncryptedLinkKind,
    /// The largest inner IP packet that fits the underlay.
    pub mtu: Mtu,
}

/// The backend that encrypts and decrypts packets.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum EncryptedLinkKind {
    /// The packet process, at the other end of a TAP device that it created.
    Tap {
        /// The TAP's kernel index.
        ifindex: u32,
        /// The TAP's name.
        name: String,
    },
    /// The kernel, through XFRM policies that match the UDP port of a VXLAN device. That device is
    /// part of the desired state.
    Vxlan,
}

/// A node's settings.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Options {
    /// VXLAN's UDP port, or `NO_TUNNEL`.
    pub vxlan_port: u16,
    /// The VXLAN port of the cluster that a machine with `NO_TUNNEL` is still a member of. Its
    /// peers accept its frames, and their addresses are unknown, so no task may send to that port.
    pub awaited_vxlan_port: Option<u16>,
    /// ESP's UDP port, which is off limits to tasks.
    pub esp_port: u16,
    /// Whether the kernel's VXLAN device encapsulates and decapsulates packets, instead of the BPF
    /// programs.
    pub via_device: bool,
    /// Whether a packet's DSCP is copied to the tunnel's outer header.
    pub copy_dscp: bool,
    /// Whether the BPF programs encrypt isolated packets themselves, to lower latency. Bulk traffic
    /// always goes to the packet process.
    pub encrypt_in_bpf: bool,
    /// Whether the BPF programs must call `bpf_skb_change_type` before `redirect_peer`, as kernels
    /// before 6.15 require.
    pub change_type: bool,
    /// The families in which the kernel supports routing rules and multiple routing tables.
    pub policy_routing: BTreeSet<Family>,
    /// The range from which a `gw0` gets its address if it is not on the ingress network. A `gw0`
    /// is a task's interface for its default route. These addresses are local to the node.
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
    /// Nodes that are unreachable through the unencrypted tunnel. Their endpoints get no new flows
    /// while the service has other endpoints.
    pub withdrawn: &'a BTreeSet<NodeNumber>,
    /// Nodes that are unreachable through the encrypted tunnel. For endpoints on encrypted networks
    /// this set applies instead of `withdrawn`.
    pub withdrawn_encrypted: &'a BTreeSet<NodeNumber>,
    /// The backends that this node has [ejected](crate::eject).
    pub ejected: &'a BTreeSet<BackendKey>,
    /// The draining backends that [get new flows](crate::service::LastResorts) if no other can.
    pub last_resorts: &'a BTreeSet<BackendKey>,
    /// The network device that carries encrypted networks. Without it, their packets cannot leave
    /// this node.
    pub encrypted_link: Option<&'a EncryptedLink>,
    /// The largest inner IP packet that reaches each node through the encrypted tunnel. A node is
    /// listed only if that size is below [`EncryptedLink::mtu`].
    pub path_mtu: &'a BTreeMap<NodeNumber, Mtu>,
    /// Like `path_mtu`, for the unencrypted tunnel.
    pub clear_path_mtu: &'a BTreeMap<NodeNumber, Mtu>,
    /// Says for each published port whether mesh serves it on this node, or a host program has
    /// bound it.
    pub ports: &'a Ports,
    /// The node's settings.
    pub options: &'a Options,
    /// The kernel index of the veth that leads to the IPVS namespace. It is set only if IPVS
    /// balances published ports and is ready.
    pub ipvs: Option<u32>,
    /// What multicast and routing containers need.
    pub layer2: &'a Layer2,
    /// The node that has each outgoing address.
    pub holders: &'a Holding,
}

impl Input<'_> {
    /// The nodes that are unreachable on this network.
    pub(crate) fn withdrawn_on(&self, network: &NetworkRecord) -> &BTreeSet<NodeNumber> {
        if network.encrypted { self.withdrawn_encrypted } else { self.withdrawn }
    }
}
