//! Translates ICMP errors about connections to published ports, and forwards them to the
//! connection's backend or client.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, Counter, FLOW_MESH, FLOW_MESH_REPLY};
use mesh_ebpf_core::{
    flow, icmp,
    mac::{self, Mac},
};

use crate::{
    flows,
    global::global,
    interface,
    ip::{Change, End, Family, Ip},
    maps::{ENDPOINTS, config, count, get},
    packet::{L3, L3_DEVICE, Verdict, add_ethernet, to_peer},
    peer, published, quote, scope, translate,
    way::Way,
};

/// Handles an ICMP error from outside the cluster. If it quotes a reply from a published port, it
/// is forwarded to the backend. Otherwise returns `None`. The IP header is at `AT`.
#[inline(always)]
pub fn from_client<A: Family, const AT: usize>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
) -> Option<Verdict> {
    let quoted = quote::read::<A>(ctx, AT)?;
    if quoted.src != ip.tuple.dst {
        return None;
    }
    ip.tuple = quoted;
    published::port::<A>(quoted.protocol, quoted.sport_be)?;
    let key = scope::apply(config, ip.reversed_key(FLOW_MESH, 0), config.node);
    let id = flows::find(key, flows::now())?.value().endpoint;
    let endpoint = get!(ENDPOINTS, &id)?;
    if AT == L3_DEVICE
        && let Err(reason) = add_ethernet::<A>(ctx)
    {
        return Some(Err(reason));
    }
    if endpoint.ifindex != 0 {
        return Some(to_backend(ctx, config, ip, config.node));
    }
    Some(way.forward(config, id, config.node, endpoint, ip))
}

/// Delivers an ICMP error to a local backend of a published port. The error quotes a reply that
/// this backend sent. `node` is the node that the client connected to.
#[inline(always)]
pub fn to_backend<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    node: u64,
) -> Verdict {
    let mut id = 0;
    translate_in::<A>(ctx, &mut id, node);
    let endpoint = get!(ENDPOINTS, &id).ok_or(Counter::DropMesh)?;
    if endpoint.ifindex == 0 {
        return Err(Counter::DropMesh);
    }
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, id), Mac::GATEWAY)?;
    // Check the ICMP error against network policy. Matching a flow entry is not enough, because
    // even a denied client gets one.
    ip.parse(ctx, L3)?;
    interface::received(ctx, ip, endpoint, peer::CLIENT, 0)?;
    count(Counter::IcmpRelayed);
    to_peer(ctx, config, endpoint.ifindex)
}

global! {
    /// Translates an ICMP error that goes to a backend, and stores the backend's endpoint id in
    /// `id`.
    fn translate_in(ctx, id: &mut u64; node: u64)
    = try_translate_in as error_to_backend4, error_to_backend6
}

#[inline(always)]
fn try_translate_in<A: Family>(ctx: &TcContext, id: &mut u64, node: u64) -> u32 {
    let Ok(config) = config() else { return 0 };
    let Some(quoted) = quote::read::<A>(ctx, L3) else { return 0 };
    let mut key = flow::key_any(FLOW_MESH, 0, &icmp::reversed(&quoted));
    let Some(entry) = flows::find(scope::apply(config, &mut key, node), flows::now()) else {
        return 0;
    };
    let value = entry.value();
    if A::translate_error(ctx, &Change::of(End::Destination, value)).is_none() {
        return 0;
    }
    *id = value.endpoint;
    1
}

global! {
    /// Translates an ICMP error that a backend sends about a routing mesh client's packet. Sets
    /// `node` to the number of the node that the client connected to.
    pub fn from_backend(ctx, node: &mut u64)
    = try_from_backend as error_from_backend4, error_from_backend6
}

#[inline(always)]
fn try_from_backend<A: Family>(ctx: &TcContext, node: &mut u64) -> u32 {
    let Some(quoted) = quote::read_own::<A>(ctx) else { return 0 };
    let key = flow::key_any(FLOW_MESH_REPLY, 0, &icmp::reversed(&quoted));
    let Some(entry) = flows::find(&key, flows::now()) else { return 0 };
    let value = entry.value();
    if A::translate_error(ctx, &Change::of(End::Source, value)).is_none() {
        return 0;
    }
    count(Counter::IcmpRelayed);
    *node = value.node;
    1
}
