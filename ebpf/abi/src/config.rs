//! The node-wide settings that the BPF programs read.

use crate::Addr;
#[cfg(doc)]
use crate::{Node, PORT_ROUTED, map};

/// The node-wide settings that the BPF programs read. This is the only entry of [`map::CONFIG`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Config {
    /// This node's VTEP address.
    pub vtep: Addr,
    /// This node's number.
    pub node: u64,
    /// The ingress network's VNI, or 0 if that network is missing or encrypted.
    pub ingress_vni: u32,
    /// The ifindex of the uplink, the node's interface to the underlay.
    pub uplink_ifindex: u32,
    /// The ifindex of the VXLAN device, or 0 if the node is not in a cluster.
    pub vxlan_ifindex: u32,
    /// The underlay's MTU, in bytes.
    pub uplink_mtu: u32,
    /// VXLAN's UDP port, in network order.
    pub vxlan_port_be: u16,
    /// The uplink's MAC.
    pub uplink_mac: [u8; 6],
    /// A combination of the `CONFIG_*` flags.
    pub flags: u32,
    /// The ifindex of the encrypted link, the device that carries the traffic of encrypted
    /// networks. If it is 0, such traffic to other nodes is dropped.
    pub sealed_ifindex: u32,
    /// The two subnets from which tasks' gateway interfaces (`gw0`) get their addresses: the
    /// node-local one, and the ingress network's. A task cannot send to these subnets directly.
    /// Through `gw0`, it reaches other tasks only at their published ports.
    pub gateway_subnets: [Subnet; 2],
    /// The ingress network's VNI if that network is encrypted, otherwise 0.
    pub sealed_ingress_vni: u32,
    /// The MTU of the device that carries the traffic of encrypted networks, in bytes.
    pub sealed_mtu: u32,
    /// ESP's UDP port, in network order.
    pub esp_port_be: u16,
    /// The gossip port in network order, or 0 if it is among [`crate::NODE_PORTS`].
    pub gossip_port_be: u16,
    /// A local IPv4 address, in network order, that replaces 127.0.0.1 when the host connects to a
    /// published port on loopback. If it is 0, published ports do not answer on loopback.
    pub own: u32,
}

/// A range of addresses. A mask of zeros matches nothing.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Subnet {
    /// The network address. An IPv4 address is in its IPv4-mapped IPv6 form.
    pub addr: Addr,
    /// The mask. For an IPv4 range, the first 12 bytes are `ff`.
    pub mask: Addr,
}

/// Fall back to the kernel's VXLAN device to encapsulate and decapsulate, instead of doing that in
/// the BPF programs.
pub const CONFIG_VIA_DEVICE: u32 = 1;
/// Call `bpf_skb_change_type` before `redirect_peer`, as kernels before 6.15 require.
pub const CONFIG_CHANGE_TYPE: u32 = 2;
/// Set if encrypted networks use a VXLAN device that the kernel encrypts. Each packet's tunnel key
/// then carries the VNI and the peer. Without this flag they use the packet process's TAP, and that
/// process derives the VNI and the peer from the MACs.
pub const CONFIG_ENCRYPTED_DEVICE: u32 = 4;
/// Set if the uplink has no Ethernet headers. Published ports then do not answer on it.
pub const CONFIG_UPLINK_CLOSED: u32 = 8;
/// This node is behind NAT.
pub const CONFIG_BEHIND_NAT: u32 = 16;
/// Set if nodes behind different NATs have the same private IPv4 address (see [`Node::shared_be`]),
/// or if the cluster has floating addresses.
pub const CONFIG_SHARED_ADDRESSES: u32 = 32;
/// Set if any task's IPv6 address is routed to and from outside the cluster without NAT. See
/// [`PORT_ROUTED`].
pub const CONFIG_ROUTED: u32 = 64;
/// Copy a packet's DSCP to the tunnel's outer header.
pub const CONFIG_COPY_DSCP: u32 = 128;
/// Set if the node should have our nft table for IPv6. That for IPv4 exists on every node.
pub const CONFIG_NFT6: u32 = 256;

const _: () = assert!(size_of::<Config>() == 136);
