//! Reads and rewrites the packet that an ICMP error quotes, for errors about flows whose addresses
//! are translated.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::FlowValue;
use mesh_ebpf_core::{
    checksum,
    hash::Tuple,
    icmp, icmp6,
    wire::{IcmpHeader, Ports, has_ports},
};

use crate::{
    ip::{Family, shape},
    packet::{L3, pull},
    translate::End,
};

/// Returns the tuple of the packet that an ICMP error quotes, or `None` if its protocol has no
/// ports. The error's own IP header is at `offset`.
#[inline(always)]
pub fn read<A: Family>(ctx: &TcContext, offset: usize) -> Option<Tuple<A>> {
    quoted::<A>(ctx, offset).filter(|tuple| has_ports(tuple.protocol))
}

/// Like [`read`], for an error that a task sent. Tasks forward nothing, so it counts only if it
/// comes from the receiver of the quoted packet. Translating another would let its sender pose as
/// the service.
#[inline(always)]
pub fn read_own<A: Family>(ctx: &TcContext) -> Option<Tuple<A>> {
    read::<A>(ctx, L3).filter(|quoted| comes_from(ctx, quoted.dst))
}

/// Whether this is the packet's source address now, after any translation.
#[inline(always)]
pub fn comes_from<A: Family>(ctx: &TcContext, address: A) -> bool {
    A::head(ctx, L3).is_some_and(|head| head.tuple.src == address)
}

/// Like [`read`], for any protocol. The ports are 0 if the protocol has none.
#[inline(always)]
pub fn read_any<A: Family>(ctx: &TcContext, offset: usize) -> Option<Tuple<A>> {
    let tuple = quoted::<A>(ctx, offset)?;
    Some(if has_ports(tuple.protocol) {
        tuple
    } else {
        Tuple { sport_be: 0, dport_be: 0, ..tuple }
    })
}

#[inline(always)]
fn quoted<A: Family>(ctx: &TcContext, offset: usize) -> Option<Tuple<A>> {
    let quote = offset + A::HEADER + IcmpHeader::LEN;
    pull(ctx, quote + if A::IS_V6 { icmp6::QUOTE } else { icmp::QUOTE });
    let head = A::head(ctx, quote)?;
    (head.shape & shape::TRANSPORT != 0).then_some(head.tuple)
}

/// The changes that translate an ICMP error. A checksum in the quoted transport header is left as
/// it is, because hosts do not check it.
pub struct Change<A> {
    /// Which address in the ICMP error's own IP header belongs to the service: the source or the
    /// destination. The quoted packet travelled the other way, so there it is the other address.
    pub end: End,
    /// The address to write at the service's end.
    pub addr: A,
    /// The port to write at the service's end.
    pub port_be: u16,
    pub client_port_be: u16,
}

impl<A: Family> Change<A> {
    /// Derives an ICMP error's translation from the entry of the flow that it quotes.
    #[inline(always)]
    pub fn of(end: End, flow: &FlowValue) -> Self {
        let FlowValue { port_be, client_port_be, .. } = *flow;
        Self { end, addr: A::narrow(flow.addr), port_be, client_port_be }
    }

    /// Rewrites the ports of the quoted packet, and updates the ICMP checksum to match.
    #[inline(always)]
    pub fn apply_ports(&self, icmp: &mut IcmpHeader, ports: &mut Ports) {
        let (sport_be, dport_be) = match self.end {
            End::Source => (self.client_port_be, self.port_be),
            End::Destination => (self.port_be, self.client_port_be),
        };
        let sum = checksum::update16(icmp.checksum, ports.sport_be, sport_be);
        icmp.checksum = checksum::update16(sum, ports.dport_be, dport_be);
        *ports = Ports { sport_be, dport_be };
    }
}
