//! `from_ipvs`: handles the packets that come back from [IPVS](crate::ipvs).

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::{
    mac::{self, Mac},
    wire::EthHeader,
};

use crate::{
    ip::Family,
    local,
    maps::config,
    mesh,
    packet::{L3, Verdict, carries, pull, read},
    published,
    work::Work,
};

#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, Work { ip, way, .. }: &mut Work<A>) -> Verdict {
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
