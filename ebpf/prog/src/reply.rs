//! Hands a published port's reply to its client, on the node that the client connected to.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, Counter, FLOW_SELF_REPLY};
use mesh_ebpf_core::{
    flow,
    mac::{self, Mac},
};

use crate::{
    flows, interface,
    ip::{End, Family, Ip},
    maps::{ENDPOINTS, count, get},
    packet::{LOOPBACK, ROUTE, Verdict, to_ingress, to_peer, zero},
    peer, translate,
};

/// Handles a reply from a published port's backend, on the node that the client connected to. The
/// reply leaves the cluster, unless the client is a local task or this host.
#[inline(always)]
pub fn leave<A: Family>(ctx: &TcContext, config: &Config, ip: &mut Ip<A>) -> Verdict {
    count(Counter::MeshOut);
    if ip.tuple.src != ip.tuple.dst {
        return Ok(ROUTE);
    }
    let now = flows::now();
    let flags = ip.tcp_flags;
    let key = ip.key(FLOW_SELF_REPLY, 0);
    let entry = flows::find(key, now).ok_or(Counter::DropMesh)?;
    let value = entry.value();
    let (client, port_be, id) = (A::narrow(value.addr), value.client_port_be, value.endpoint);
    let called = A::narrow(flow::called_address(key, value));
    entry.advance(key, true, flags, now);
    if id == 0 {
        return to_host(ctx, ip, called, client, port_be);
    }
    let endpoint = get!(ENDPOINTS, &id).ok_or(Counter::DropNoEndpoint)?;
    if endpoint.ifindex == 0 {
        return Err(Counter::DropNoEndpoint);
    }
    translate::end(ctx, ip, End::Destination, client, port_be)?;
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, id), Mac::GATEWAY)?;
    interface::received(ctx, ip, endpoint, peer::OWN_PORT, 0)?;
    to_peer(ctx, config, endpoint.ifindex)
}

/// Delivers a reply from a published port to the host program that connected to it. The source is
/// rewritten to `called`, the address that the program connected to. The destination is rewritten
/// to `client` and `port_be`.
#[inline(always)]
fn to_host<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    called: A,
    client: A,
    port_be: u16,
) -> Verdict {
    let sport_be = ip.tuple.sport_be;
    translate::end(ctx, ip, End::Source, called, sport_be)?;
    translate::end(ctx, ip, End::Destination, client, port_be)?;
    interface::received_by_host(ctx, ip)?;
    translate::ethernet(ctx, Mac(zero()), Mac(zero()))?;
    to_ingress(LOOPBACK)
}
