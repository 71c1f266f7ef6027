//! Admits the replies to a multicast that a task has sent from its IPv6 link-local address.
//!
//! Where multicast passes, `ADDRESSES` has each endpoint's link-local address. It carries no other
//! unicast, because programs and firewalls often trust such addresses.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{AddrKey, FLOW_LINK_LOCAL, FlowKey};
use mesh_ebpf_core::{
    family::{Address, V6},
    flow, icmp6,
    wire::PROTOCOL_UDP,
};

use crate::{
    flows,
    global::global,
    ip::{Family, Ip, shape},
    maps::{ADDRESSES, ENDPOINTS, get},
    packet::{ifindex, zero},
};

/// The id of the endpoint that has this link-local address. The gateway's is 0.
#[inline(always)]
pub fn owner<A: Address>(vni: u32, address: A) -> Option<u64> {
    if !A::IS_V6 || !V6::narrow(address.wide()).is_link_local() {
        return None;
    }
    get!(ADDRESSES, &AddrKey { vni, addr: address.wide() }).map(|found| found.endpoint)
}

global! {
    /// Opens the source of a multicast for replies. Returns 0 if it is not the link-local address
    /// of the endpoint `id`.
    pub fn expect_replies(ctx, ip: &mut Ip<A>; vni: u32, id: u64)
    = try_expect_replies as expect_replies4, expect_replies6
}

#[inline(always)]
fn try_expect_replies<A: Family>(ctx: &TcContext, ip: &Ip<A>, vni: u32, id: u64) -> u32 {
    if owner(vni, ip.tuple.src) != Some(id) {
        return 0;
    }

    let now = flows::now();
    let key = key(vni, ip.tuple.protocol, ip.tuple.src, ip.tuple.sport_be);
    if flows::find(&key, now).is_none_or(|entry| flow::is_stale(now, entry.value())) {
        flows::note(&key, now, ifindex(ctx));
    }
    1
}

/// Whether a packet replies to a multicast from the link-local address of the endpoint `id`. Only
/// that endpoint's node knows its multicasts, so other nodes check just the kind of packet.
#[inline(always)]
pub fn is_reply<A: Family>(ip: &Ip<A>, vni: u32, id: u64) -> bool {
    if owner(vni, ip.tuple.dst) != Some(id) {
        return false;
    }
    let Some(to) = get!(ENDPOINTS, &id) else { return false };

    // A later fragment is of no use without the first.
    if ip.is(shape::LATER) {
        return true;
    }

    let protocol = ip.tuple.protocol;
    let is_echo = protocol == A::ICMP && ip.icmp[0] == icmp6::ECHO_REPLY;
    if !ip.is(shape::TRANSPORT) || protocol != PROTOCOL_UDP && !is_echo {
        return false;
    }

    let key = key(vni, protocol, ip.tuple.dst, ip.tuple.dport_be);
    to.ifindex == 0 || flows::find(&key, flows::now()).is_some()
}

#[inline(always)]
fn key<A: Address>(vni: u32, protocol: u8, asker: A, port_be: u16) -> FlowKey {
    FlowKey {
        src: V6 { prefix_be: zero(), interface_be: zero() }.wide(),
        dst: asker.wide(),
        vni,
        sport_be: 0,
        dport_be: port_be,
        protocol,
        kind: FLOW_LINK_LOCAL,
        pad: 0,
    }
}
