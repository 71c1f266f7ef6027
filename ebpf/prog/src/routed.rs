//! Routed networks, whose tasks use their own IPv6 addresses outside the cluster.
//!
//! A task's routed address is also assigned to its default-route interface `gw0`, which is on the
//! ingress network. All nodes are on that network, so any of them can forward an external packet to
//! the task, as it does for a published port. Unlike a published port, this needs no connection
//! tracking or NAT.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{
    ADDR_ENDPOINT, AddrKey, CONFIG_ROUTED, Config, Counter, EP_ENCRYPTED, Endpoint,
};
use mesh_ebpf_core::{
    family::{Address, V6},
    guard,
    mac::{self, Mac},
};

use crate::{
    interface,
    ip::{Family, Ip},
    ipv6,
    maps::{ADDRESSES, ENDPOINTS, count, get},
    packet::{L3, Verdict, to_peer},
    peer,
    refuse::oversize,
    translate,
    way::{Way, mesh_mtu},
};

/// Looks up an externally routed IPv6 address. Returns the endpoint id of the task interface
/// (`gw0`) that has it.
#[inline(always)]
pub fn owner<A: Family>(config: &Config, address: A) -> Option<u64> {
    if !A::IS_V6 || config.flags & CONFIG_ROUTED == 0 {
        return None;
    }
    let found = get!(ADDRESSES, &AddrKey { vni: 0, addr: address.wide() })?;
    (found.kind == ADDR_ENDPOINT).then_some(found.endpoint)
}

/// Whether `address` is the externally routed IPv6 address of `endpoint`, a task's `gw0` interface.
#[inline(always)]
pub fn is_of<A: Family>(config: &Config, endpoint: &Endpoint, address: A) -> bool {
    A::IS_V6 && A::of_endpoint(endpoint) == address && !guard::is_gateway_peer_any(config, address)
}

/// Acts as a router for an IPv6 packet that enters or leaves the cluster: drops unroutable
/// addresses, such as link-local ones, and decrements the hop limit.
///
/// Neighbour discovery is accepted only with a hop limit of 255. The decrement therefore keeps
/// tasks and the hosts on the node's LAN from sending it to each other.
#[inline(always)]
pub fn pass_hop(ctx: &TcContext) -> Result<(), Counter> {
    let ip = ipv6::ip_header(ctx, L3).ok_or(Counter::DropMalformed)?;
    let is_local = |addr: V6| addr.is_link_local() || addr.is_group() || addr.is_reserved();
    if is_local(ip.src) || is_local(ip.dst) {
        return Err(Counter::DropIpv6);
    }
    // Drop a packet whose source equals its destination, because it could bypass network policy. If
    // the destination task has just gone, the packet may be handled as traffic for a published
    // port. There, equal addresses mark a local client that has already passed the policy (see
    // `mesh::ingress`).
    if { ip.src } == { ip.dst } {
        return Err(Counter::DropSourceAddr);
    }
    if ip.hop_limit <= 1 {
        return Err(Counter::DropTtl);
    }
    ip.hop_limit -= 1;
    // For some NICs the kernel keeps a sum of the packet's bytes (`CHECKSUM_COMPLETE`), which must
    // reflect the lower hop limit. That field is the second byte of a 16-bit word, so subtract `[0,
    // 1]`.
    ipv6::add_to_sum(ctx, !u16::from_ne_bytes([0, 1]));
    Ok(())
}

/// Sends a packet to the task interface (`gw0`) with this endpoint id, on any node.
#[inline(always)]
pub fn deliver<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    way: &mut Way,
    id: u64,
) -> Verdict {
    let endpoint = get!(ENDPOINTS, &id).ok_or(Counter::DropNoEndpoint)?;
    count(Counter::MeshIn);
    if endpoint.ifindex != 0 {
        return to_local(ctx, config, ip, id, endpoint);
    }
    let mtu = mesh_mtu(config, endpoint);
    if let Some(verdict) = oversize(ctx, config, ip, mtu, endpoint.flags & EP_ENCRYPTED != 0) {
        return verdict;
    }
    way.forward(config, id, config.node, endpoint, ip)
}

/// Sends a packet to a task's `gw0` interface on this node.
#[inline(always)]
pub fn to_local<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    id: u64,
    endpoint: &Endpoint,
) -> Verdict {
    translate::ethernet(ctx, Mac::new(mac::ENDPOINT, id), Mac::GATEWAY)?;
    interface::received(ctx, ip, endpoint, peer::ROUTED, 0)?;
    to_peer(ctx, config, endpoint.ifindex)
}
