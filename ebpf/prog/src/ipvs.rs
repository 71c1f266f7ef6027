//! The detour through IPVS, on nodes where it balances published ports.
//!
//! IPVS is at the other end of a veth pair. It returns each packet unchanged, except that the
//! destination MAC (of the kind `MESH_FORWARD`) names the backend that it chose. `from_ipvs`
//! continues as if the BPF programs had made that choice.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, IPVS_MAC, PUBLISHED_IPVS, Published};
use mesh_ebpf_core::mac::Mac;

use crate::{
    ip::{Family, Ip},
    local,
    maps::{IPVS, get},
    packet::{Verdict, to_peer},
    translate,
};

/// Returns the link to IPVS if IPVS should balance this packet. The destination must be an IPv4
/// address in `LOCAL_ADDRS`, because IPVS knows no others. Fragments are excluded, because IPVS
/// would wait to reassemble them.
#[inline(always)]
pub fn link<A: Family>(published: &Published, ip: &Ip<A>) -> Option<u32> {
    if A::IS_V6
        || published.flags & PUBLISHED_IPVS == 0
        || ip.is_fragment()
        || !local::is_listed(ip.tuple.dst)
    {
        return None;
    }
    // A reference to a constant would get a map of its own, and a program may have only 64.
    get!(IPVS, 0).copied()
}

/// Redirects the packet to IPVS.
#[inline(always)]
pub fn divert(ctx: &TcContext, config: &Config, link: u32) -> Verdict {
    const INNER: Mac = Mac::new(IPVS_MAC[0], 0);
    translate::ethernet(ctx, INNER, Mac::GATEWAY)?;
    to_peer(ctx, config, link)
}
