//! The detour through IPVS, on nodes where it balances published ports.
//!
//! IPVS is at the other end of a veth pair. It returns each packet unchanged, except that the
//! destination MAC (of the kind `MESH_FORWARD`) names the backend that it chose. `from_ipvs`
//! continues as if the BPF programs had made that choice.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, Counter, IPVS_MAC, PUBLISHED_IPVS, Published};
use mesh_ebpf_core::{
    mac::{self, Mac},
    wire::EthHeader,
};

use crate::{
    ip::{Family, Ip},
    local,
    maps::{IPVS, config, get},
    mesh,
    packet::{L3, Verdict, carries, pull, read, to_peer},
    published, translate,
    work::Work,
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
    get!(IPVS, &0).copied()
}

/// Redirects the packet to IPVS.
#[inline(always)]
pub fn divert(ctx: &TcContext, config: &Config, link: u32) -> Verdict {
    const INNER: Mac = Mac::new(IPVS_MAC[0], 0);
    translate::ethernet(ctx, INNER, Mac::GATEWAY)?;
    to_peer(ctx, config, link)
}

#[inline(always)]
pub fn from_ipvs<A: Family>(ctx: &TcContext, Work { ip, way, .. }: &mut Work<A>) -> Verdict {
    if A::IS_V6 {
        return Err(Counter::DropEtherType);
    }
    pull(ctx, L3 + A::PARSED);
    let eth: EthHeader = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if !carries::<A>(&eth) {
        return Err(Counter::DropEtherType);
    }
    let dst = Mac::from_words(eth.dst);
    if dst.kind() != mac::MESH_FORWARD {
        // The frame names no backend, so it is a rejection from IPVS's namespace: IPVS has no
        // backend, or has lost its configuration. Drop it, because a reset would end connections
        // that can continue once IPVS is configured again.
        return Err(Counter::DropNoBackend);
    }
    ip.parse(ctx, L3)?;
    let published = published::called(&ip.tuple, 0)
        .filter(|_| ip.has_ports() && local::answers(ctx, ip.tuple.dst));
    let published = published.ok_or(Counter::DropMesh)?;
    mesh::ingress::<A, { mesh::FROM_IPVS }>(ctx, config()?, ip, way, published, dst.id())
}
