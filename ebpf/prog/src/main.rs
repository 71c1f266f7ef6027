//! The BPF programs of the data plane: shells around `mesh-ebpf-core`. See `../README.md` for what
//! each does with a packet, look-up by look-up.
//!
//! They keep to what Linux 6.1 has: no kfuncs, no later helpers. Loops are bounded, calls are few.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch, core_intrinsics)]
#![allow(internal_features, reason = "atomic operations; the compiler is pinned")]

mod balance;
mod bind;
mod errors;
mod esp;
mod fib;
mod fixed_mac;
mod flows;
mod from_task;
mod host;
mod host_lo;
mod ipvs;
mod link;
mod local;
mod maps;
mod mesh;
mod packet;
mod probe;
mod quote;
mod reset;
mod route;
mod scope;
mod scratch;
mod task_lo;
mod trace;
mod translate;
mod tunnel;
mod vip;

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT},
    macros::{cgroup_sock_addr, classifier},
    programs::{SockAddrContext, TcContext},
};
use mesh_ebpf_abi::Counter;

use crate::{
    maps::{PACKETS, config, count},
    packet::{BARE, DECRYPT, L3, ROUTE, TUNNEL, Verdict, Way, Work, encapsulate},
    trace::traced,
};

/// Decides in a call of its own, goes the way that was decided, and counts the drop if it is one.
/// The steps follow each other, so their frames do not add up on the stack.
///
/// A program that may meet ESP gives the offset of its packets' IP header as `esp_at`.
macro_rules! finish {
    ($ctx:expr, $decide:path $(, esp_at = $at:expr)?) => {{
        #[inline(never)]
        fn decide(skb: *mut __sk_buff, work: &mut Work) -> i32 {
            encode($decide(&TcContext::new(skb), &mut work.ip, &mut work.way))
        }
        host::unmark(&$ctx);
        let skb = $ctx.skb.skb;
        let code = match scratch::claim(&PACKETS) {
            Some(mut work) => {
                let mut code = decide(skb, &mut work);
                if code == ROUTE {
                    code = route(skb, &mut work);
                }
                if code == TUNNEL { leave(skb, &work.way) } else { code }
            }
            None => encode(Err(Counter::DropHelper)),
        };
        $(let code = match code {
            DECRYPT if esp::is_enabled() => esp::receive::run(skb, $at),
            code => code,
        };)?
        act(code)
    }};
}

/// Out of the cluster.
#[inline(never)]
fn route(skb: *mut __sk_buff, Work { ip, way }: &mut Work) -> i32 {
    encode(config().and_then(|config| route::to_client(&TcContext::new(skb), config, ip, way)))
}

/// Into the tunnel.
#[inline(never)]
fn leave(skb: *mut __sk_buff, way: &Way) -> i32 {
    encode(config().and_then(|config| encapsulate(&TcContext::new(skb), config, way)))
}

/// A verdict in one register: BPF functions give no more.
#[inline(always)]
fn encode(verdict: Verdict) -> i32 {
    match verdict {
        Ok(action) => action,
        Err(reason) => DROP + reason as i32,
    }
}
/// Above every action. One is below zero: [`packet::PASS`].
const DROP: i32 = 0x1000;

/// The action of an encoded verdict. Counts the drop if it is one.
#[inline(always)]
fn act(code: i32) -> i32 {
    if code >= DROP {
        count((code - DROP) as u32);
        return TC_ACT_SHOT;
    }
    code
}

/// Ingress of a task veth's host side.
#[classifier]
pub fn from_task(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_TASK, finish!(ctx, from_task::run))
}

/// Ingress of the underlay link.
#[classifier]
pub fn from_uplink(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_UPLINK, finish!(ctx, link::from_link::<L3>, esp_at = L3))
}

/// Ingress of the VXLAN device.
#[classifier]
pub fn from_vxlan(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_VXLAN, finish!(ctx, tunnel::from_vxlan))
}

/// Ingress of the sealed link.
#[classifier]
pub fn from_sealed(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_SEALED, finish!(ctx, tunnel::from_sealed))
}

/// Egress of the sealed link, where it is a device.
#[classifier]
pub fn to_sealed(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_SEALED, act(encode(tunnel::to_sealed(&ctx))))
}

/// Egress of the sealed link, where it is a TAP.
#[classifier]
pub fn to_tap(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_TAP, act(encode(esp::send::to_tap(&ctx))))
}

/// Never attached: runs the cipher on a test vector.
#[classifier]
pub fn cipher_test(ctx: TcContext) -> i32 {
    esp::cipher_test::run(ctx.skb.skb) as i32
}

/// Egress of the underlay link.
#[classifier]
pub fn to_uplink(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_UPLINK, act(encode(link::to_link::<L3>(&ctx))))
}

/// Ingress of a link without Ethernet headers.
#[classifier]
pub fn from_bare(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_BARE, finish!(ctx, link::from_link::<BARE>, esp_at = BARE))
}

/// Egress of a link without Ethernet headers.
#[classifier]
pub fn to_bare(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_BARE, act(encode(link::to_link::<BARE>(&ctx))))
}

/// Ingress of the link to IPVS.
#[classifier]
pub fn from_ipvs(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_IPVS, finish!(ctx, ipvs::from_ipvs))
}

/// Egress of a task's `lo`.
#[classifier]
pub fn task_lo(ctx: TcContext) -> i32 {
    act(encode(task_lo::run(&ctx)))
}

/// Ingress of a task's own end of a veth, if it has a fixed MAC.
#[classifier]
pub fn to_fixed_mac(ctx: TcContext) -> i32 {
    fixed_mac::inward(&ctx)
}

/// Egress of the host's own `lo`.
#[classifier]
pub fn host_lo(ctx: TcContext) -> i32 {
    traced!(ctx, AT_HOST_LO, finish!(ctx, host_lo::run))
}

/// A socket of IPv4 is bound.
#[cgroup_sock_addr(bind4)]
pub fn bind4(ctx: SockAddrContext) -> i32 {
    bind::v4(&ctx)
}

/// A socket of IPv6 is bound.
#[cgroup_sock_addr(bind6)]
pub fn bind6(ctx: SockAddrContext) -> i32 {
    bind::v6(&ctx)
}

#[cfg(not(test))]
#[panic_handler]
fn panic(_: &core::panic::PanicInfo<'_>) -> ! {
    // No code path panics; if one did, the verifier would reject this loop.
    loop {}
}

/// The kernel checks this for some helpers; ours need none of those.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";
