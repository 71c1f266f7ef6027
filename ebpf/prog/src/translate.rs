//! Rewriting addresses and ports, checksums included.

use aya_ebpf::{
    bindings::{BPF_F_MARK_MANGLED_0, BPF_F_PSEUDO_HDR},
    programs::TcContext,
};
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::{
    mac::Mac,
    wire::{EthHeader, PROTOCOL_SCTP, PROTOCOL_TCP},
};

use crate::{
    ip::{End, Family, Ip},
    packet::{header, settle},
};

/// The offsets of the checksums in their headers.
pub const TCP_CHECKSUM: usize = 16;
pub const UDP_CHECKSUM: usize = 6;

/// Rewrites the source or destination address and port of a packet that [has ports](Ip::has_ports).
#[inline(always)]
pub fn end<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    end: End,
    addr: A,
    port_be: u16,
) -> Result<(), Counter> {
    match end {
        End::Source => (ip.tuple.src, ip.tuple.sport_be) = (addr, port_be),
        End::Destination => (ip.tuple.dst, ip.tuple.dport_be) = (addr, port_be),
    }
    settle(ip);
    if A::translate(ctx, end, addr, port_be) == 0 { Err(Counter::DropHelper) } else { Ok(()) }
}

/// Rewrites one port of a packet that [has ports](Ip::has_ports), unless it has that value already.
#[inline(always)]
pub fn port<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    which: End,
    port_be: u16,
) -> Result<(), Counter> {
    let (from, addr) = match which {
        End::Source => (ip.tuple.sport_be, ip.tuple.src),
        End::Destination => (ip.tuple.dport_be, ip.tuple.dst),
    };
    if from == port_be { Ok(()) } else { end(ctx, ip, which, addr, port_be) }
}

/// Updates the checksum of the transport header at `at`, after an address has changed by
/// `difference` and a port has changed. Returns 0 on failure.
#[inline(always)]
pub fn update_checksum(
    ctx: &TcContext,
    at: usize,
    protocol: u8,
    difference: u16,
    from_port: u16,
    port_be: u16,
) -> u32 {
    // SCTP's CRC does not cover the addresses, so it needs no update. A changed port would require
    // recomputing it, so that case fails.
    if protocol == PROTOCOL_SCTP {
        return u32::from(from_port == port_be);
    }
    let (offset, flags) = match protocol {
        PROTOCOL_TCP => (at + TCP_CHECKSUM, 0),
        _ => (at + UDP_CHECKSUM, u64::from(BPF_F_MARK_MANGLED_0)),
    };
    // Let the kernel's `l4_csum_replace` update the checksum, because only the kernel knows whether
    // it is offloaded. The address and the port need separate calls, because only the address is in
    // the pseudo-header. Passing `BPF_F_PSEUDO_HDR` for the port would corrupt a received packet's
    // checksum state.
    let pseudo = flags | u64::from(BPF_F_PSEUDO_HDR) | 4;
    if ctx.l4_csum_replace(offset, 0, difference.into(), pseudo).is_err() {
        return 0;
    }
    u32::from(
        from_port == port_be
            || ctx.l4_csum_replace(offset, from_port.into(), port_be.into(), flags | 2).is_ok(),
    )
}

/// Rewrites the Ethernet addresses.
#[inline(always)]
pub fn ethernet(ctx: &TcContext, dst: Mac, src: Mac) -> Result<(), Counter> {
    let at = header::<EthHeader>(ctx, 0).ok_or(Counter::DropHelper)?;
    // SAFETY: `header` has just checked that the Ethernet header lies within the packet. See
    // `packet::read` about alignment.
    let eth = unsafe { &mut *at };
    eth.dst = dst.words();
    eth.src = src.words();
    Ok(())
}
