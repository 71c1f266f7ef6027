//! Holds the state of one packet's policy check: the question for the rules, and their answer.

use mesh_ebpf_abi::policy::{self, Policy, port_words};
use mesh_ebpf_core::family::{Address, V6};

use crate::peer;

pub(super) const AUDIT: u32 = policy::AUDIT as u32;

/// The per-packet state that the steps of the network policy filter share.
///
/// It lives in a map, because the verifier does not track a map's contents. The verifier therefore
/// walks each step once, instead of once for each possible state.
#[repr(C)]
pub struct Check {
    pub(super) query: Query,
    /// The identity of the interface's task.
    pub(super) own: u64,
    /// The peer's identity, if the peer is a [`peer::TASK`].
    pub(super) other: u64,
    /// The packet's direction, and the bits of [`peer`].
    pub(super) bits: u32,
    pub(super) link: u32,
    /// A constant of [`mod@mesh_ebpf_core::policy::relation`].
    pub(super) relation: u32,
    /// A constant of [`super::connections::source`].
    pub(super) source: u32,
    /// The direction whose rules forbid the connection, or 0 if it is allowed. [`AUDIT`] is set too
    /// if the violation is only counted.
    pub(super) violation: u32,
}

impl Check {
    #[inline(always)]
    pub(super) fn passes(&self) -> bool {
        self.violation == 0 || self.violation & AUDIT != 0
    }

    #[inline(always)]
    pub(super) fn place(&self) -> u64 {
        peer::place(self.link, self.bits & !peer::FILTER_BITS)
    }
}

/// A connection to check against the rules of one of its two ends.
#[repr(C)]
pub struct Query {
    /// The identity of the end whose rules apply.
    pub workload: u64,
    /// The peer's identity, or 0.
    pub peer: u64,
    /// The peer's address. An IPv4 address is stored in its IPv4-mapped form.
    pub(super) address: V6,
    /// [`policy::peer::IPV4`] or [`policy::peer::IPV6`], or 0 if rules for address ranges and DNS
    /// names do not apply to this peer.
    pub address_kind: u64,
    /// The protocol and the server's port, encoded as the first word of [`port_words`].
    pub(super) port: u64,
    /// A copy of the workload's entry in `POLICIES`. `violation` sets this field, so callers need
    /// not.
    pub policy: Policy,
    /// The direction in which the connection was opened.
    pub direction: u32,
    /// The bits of [`also`].
    pub also: u32,
    /// If a rule for a DNS name allowed the connection, the id of that name, and otherwise 0.
    /// `violation` updates it.
    pub name: u32,
}

/// Flags for additional ways in which a connection may be allowed.
pub mod also {
    /// The connection's peer is this node itself, so rules that allow the node, such as `own-node`,
    /// match.
    pub const NODE: u32 = 1;
    /// The connection's peer may be this node itself. If its address is one of the host's
    /// addresses, this flag acts like [`NODE`].
    pub const NODE_IF_LOCAL: u32 = 2;
    /// Rules for DNS names match even if the DNS answer has expired. This flag is for checking
    /// connections that are already open.
    pub const EXPIRED_NAMES: u32 = 4;
    /// Allows the connection if the workload has no entry in `POLICIES`. Without this bit, a
    /// missing entry denies all the workload's connections.
    pub const NO_POLICY: u32 = 8;
}

impl Query {
    #[inline(always)]
    pub fn set_port(&mut self, protocol: u8, port_be: u16) {
        [self.port, _] = port_words(protocol, port_be);
    }

    #[inline(always)]
    pub fn set_address<A: Address>(&mut self, address: A) {
        self.address = V6::narrow(address.wide());
        self.address_kind = if A::IS_V6 { policy::peer::IPV6 } else { policy::peer::IPV4 };
    }
}
