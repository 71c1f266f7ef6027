//! Reads the packet that an ICMP error quotes, to find the flow that the error is about.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_core::{
    hash::Tuple,
    icmp, icmp6,
    wire::{IcmpHeader, has_ports},
};

use crate::{
    ip::{Family, shape},
    packet::{L3, pull},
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
