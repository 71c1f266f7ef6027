//! `host_lo`: the host's connections to its own published ports, at a local address or on loopback.
//!
//! The host is treated like a task that connects to its own node (`gateway::from_here`), except
//! that requests and replies use `lo`. A packet that a host socket would receive is left alone.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, FLOW_SELF, PUBLISHED_OUTSIDE, Published};
use mesh_ebpf_core::{
    family::{Address, V6},
    mac::Mac,
    wire::{EthHeader, PROTOCOL_TCP, TCP_ACK, TCP_SYN},
};

use crate::{
    flows, gateway, host, interface,
    ip::{End, Family, Ip, shape},
    local,
    maps::config,
    packet::{L3, LOOPBACK, PASS, Verdict, carries, pull, pull_for_head, read, to_ingress, zero},
    published, translate,
    work::Work,
};

#[inline(always)]
pub fn run<A: Family>(ctx: &TcContext, Work { ip, way, .. }: &mut Work<A>) -> Verdict {
    pull_for_head::<A>(ctx, L3);
    let head = read::<EthHeader>(ctx, 0).filter(carries::<A>).and_then(|_| A::head(ctx, L3));
    let Some(head) = head.filter(|head| head.shape == shape::TRANSPORT) else { return Ok(PASS) };
    let Some(published) = published::called(&head.tuple, 0) else { return Ok(PASS) };
    let config = config()?;
    let node = address(ctx, config, published, head.tuple.dst);
    if node == A::NONE {
        return Ok(PASS);
    }
    pull(ctx, L3 + A::PARSED);
    if ip.parse(ctx, L3).is_err() {
        return Ok(PASS);
    }
    let begins = ip.tuple.protocol != PROTOCOL_TCP || ip.tcp_flags & (TCP_SYN | TCP_ACK) == TCP_SYN;
    let key = ip.key(FLOW_SELF, 0);
    if flows::find(key, flows::now()).is_none()
        && (!begins || host::socket::<A>(ctx.skb.skb, key) != 0)
    {
        return Ok(PASS);
    }
    interface::sent_by_host(ctx, ip)?;
    gateway::from_here(ctx, config, ip, way, published, 0, node)
}

/// Returns an address of this node. It stands in for the loopback address when a host program
/// connects to a published port on `localhost`.
#[inline(always)]
pub fn own<A: Address>(config: &Config) -> A {
    A::narrow(if A::IS_V6 { V6::of_node(config.node).wide() } else { config.own.wide() })
}

/// Maps `called`, the address that the host connected to, to an address of this node. Only a
/// loopback address changes. Returns the unspecified address if the published port does not answer
/// at `called`.
#[inline(always)]
fn address<A: Family>(ctx: &TcContext, config: &Config, published: &Published, called: A) -> A {
    if called.is_loopback() {
        if published.flags & PUBLISHED_OUTSIDE == 0 { own(config) } else { A::NONE }
    } else if local::answers(ctx, called) {
        called
    } else {
        A::NONE
    }
}

/// Delivers a reply from a published port to the host program that connected to it. The source is
/// rewritten to `called`, the address that the program connected to. The destination is rewritten
/// to `client` and `port_be`.
#[inline(always)]
pub fn deliver<A: Family>(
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
