//! Describes how a frame has arrived through a tunnel, and which node sent it.

use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::{addr, wire::EthHeader};

use crate::maps::{VTEPS, get};

/// The frame came directly from the underlay, and still has its outer headers.
pub const DIRECT: u8 = 0;
/// The frame came through the VXLAN device.
pub const DEVICE: u8 = 1;
/// The frame came through the encrypted link.
pub const ENCRYPTED: u8 = 2;

/// A frame that arrived through a tunnel.
#[repr(C)]
pub struct Frame {
    pub eth: EthHeader,
    /// The frame's VNI.
    ///
    /// Frames from the packet process's TAP device carry no VNI. For them, this field holds the
    /// ingress network's VNI, or 0 if that network is not encrypted. Only routing mesh frames rely
    /// on that value, and decryption has already checked that they belong to the ingress network.
    /// For other frames from the TAP, the VNI is taken from their endpoint.
    pub vni: u32,
    /// The outer source address of an unencrypted frame over IPv4.
    pub vtep: u32,
    /// The sending node, identified by its keys or by its outer IPv6 source. This is 0 for an
    /// unencrypted frame over IPv4, and for a frame from the packet process's TAP, whose sender was
    /// checked during decryption.
    pub node: u64,
    /// The DSCP and ECN bits of the outer IP header. This is 0 if the frame came from a VXLAN or
    /// TAP device, where the outer header has already been handled.
    pub tos: u8,
}

impl Frame {
    /// Whether a frame that still has its outer headers came over IPv6.
    #[inline(always)]
    pub fn is_over_v6(&self) -> bool {
        self.node != 0
    }
}

/// Returns the number of the node that sent a frame. Returns 0 for a frame from the packet
/// process's TAP device, whose sender was already checked during decryption (see [`Frame::node`]).
#[inline(always)]
pub fn sender<const VIA: u8>(frame: &Frame) -> Result<u64, Counter> {
    if VIA == ENCRYPTED || frame.node != 0 {
        return Ok(frame.node);
    }
    get!(VTEPS, &addr::wide(frame.vtep)).copied().ok_or(Counter::DropTunnelSource)
}
