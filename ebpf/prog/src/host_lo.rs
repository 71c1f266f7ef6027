//! `host_lo`: the host's connections to its own published ports, at a local address or on loopback.
//!
//! The host is treated like a task that connects to its own node (`gateway::from_here`), except
//! that requests and replies use `lo`. A packet that a host socket would receive is left alone.

use aya_ebpf::programs::TcContext;
use mesh_ebpf_abi::{Config, FLOW_SELF, PUBLISHED_OUTSIDE, Published};
use mesh_ebpf_core::wire::{EthHeader, PROTOCOL_TCP, TCP_ACK, TCP_SYN};

use crate::{
    flows, gateway, host, interface,
    ip::{Family, shape},
    local,
    maps::config,
    packet::{L3, PASS, Verdict, carries, pull, pull_for_head, read},
    published,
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

/// Maps `called`, the address that the host connected to, to an address of this node. Only a
/// loopback address changes. Returns the unspecified address if the published port does not answer
/// at `called`.
#[inline(always)]
fn address<A: Family>(ctx: &TcContext, config: &Config, published: &Published, called: A) -> A {
    if called.is_loopback() {
        if published.flags & PUBLISHED_OUTSIDE == 0 { local::own(config) } else { A::NONE }
    } else if local::answers(ctx, called) {
        called
    } else {
        A::NONE
    }
}
