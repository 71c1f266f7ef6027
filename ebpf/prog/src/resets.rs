//! Keeps the host from resetting its tasks' outside connections while our nft table is missing.
//!
//! `nft flush ruleset` ends all NAT. A peer's segment then goes to the host itself, which has no
//! socket for it and answers with a reset. If that reset is lost, the peer repeats its segment, and
//! the connection goes on once the table is back. So the table stamps such resets, and those
//! without the stamp are dropped.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{CONFIG_NFT6, Config, Counter};
use mesh_ebpf_core::wire::{PROTOCOL_TCP, TCP_RST, TcpHeader};

use crate::{
    ip::{Family, Head},
    local,
    packet::{arrived_by, mark, read, take_stamp},
};

/// Checks a packet that leaves the host. Its IP header is at offset `AT`.
#[inline(always)]
pub fn check<A: Family, const AT: usize>(
    ctx: &TcContext,
    config: &Config,
    Head { tuple, .. }: &Head<A>,
) -> Result<(), Counter> {
    if tuple.protocol != PROTOCOL_TCP || arrived_by(ctx) != 0 {
        return Ok(());
    }

    // An abort, or the refusal of a SYN, also has the flag ACK.
    let flags = read::<TcpHeader>(ctx, AT + A::HEADER).map(|tcp| tcp.flags);
    if flags != Some(TCP_RST) {
        return Ok(());
    }

    // The resets of a macvlan's namespace leave by this link too, and never pass the table.
    let has_table = !A::IS_V6 || config.flags & CONFIG_NFT6 != 0;
    if !has_table || !local::is_own(tuple.src) {
        return Ok(());
    }

    if !take_stamp(ctx) {
        return Err(Counter::DropResetUnchecked);
    }

    // A link below this one, such as a VLAN's, must not miss the stamp.
    mark(ctx);
    Ok(())
}
