//! `to_task`: applies network policy to the packets that the host's stack sends or routes to a
//! task's default-route interface (`gw0`). It runs only for tasks that have rules, and at
//! [egress links](crate::egress).

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Counter, egress};
use mesh_ebpf_core::wire::EthHeader;

use crate::{
    flood, interface,
    ip::{Family, shape},
    maps::{PORTS, get},
    packet::{L3, PASS, Verdict, arrived_by, carries, ifindex, is_marked, pull, read, to_ingress},
    peer,
    work::Work,
};

/// Whether one of mesh's BPF programs sent the packet, so that it needs no policy check. It is then
/// an answer that `from_task` generated, or a packet that `host_lo` or `flood` has already checked.
#[inline(always)]
pub fn is_from_program(ctx: &TcContext) -> bool {
    arrived_by(ctx) == ifindex(ctx) || arrived_by(ctx) == 0 && is_marked(ctx) || flood::is_copy(ctx)
}

#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, Work { ip, .. }: &mut Work<A>) -> Verdict {
    let port = get!(PORTS, &ifindex(ctx)).ok_or(Counter::DropNoEndpoint)?;
    if egress::is_link(port.endpoint) {
        // `from_task` has the code for the tunnels.
        return to_ingress(ifindex(ctx));
    }

    pull(ctx, L3 + A::PARSED);
    let eth: EthHeader = read(ctx, 0).ok_or(Counter::DropMalformed)?;
    if !carries::<A>(&eth) {
        return Ok(PASS);
    }
    ip.parse(ctx, L3)?;
    // Apply network policy only to whole packets and first fragments. Later fragments are safe to
    // pass: the host's stack created them, and the task cannot use them without the first fragment.
    if !ip.is(shape::LATER) {
        let forwarded = if arrived_by(ctx) == 0 { 0 } else { peer::IS_FORWARDED };
        interface::routed_by_host(ctx, ip, port, peer::HOST | forwarded)?;
    }
    Ok(PASS)
}
