//! The BPF programs of the data plane: thin wrappers around `mesh-ebpf-core`. `../README.md`
//! describes what each does with a packet, and which map look-ups that takes.
//!
//! They use only features of Linux 6.1: no kfuncs, and no later helpers. All loops are bounded, and
//! calls are few. A program is a sequence of functions called steps. Each step is compiled for both
//! IPv4 and IPv6, and the program calls the version that matches the packet.

#![no_std]
#![no_main]
#![feature(asm_experimental_arch, core_intrinsics)]
#![allow(internal_features, reason = "atomic operations; the compiler is pinned")]

mod affinity;
mod balance;
mod bind;
mod btf;
mod device;
mod egress;
mod encap;
mod errors;
mod esp;
mod fib;
mod fixed_mac;
mod flood;
mod flows;
mod forwarders;
mod fragments;
mod frame;
mod from_ipvs;
mod from_task;
mod gateway;
mod global;
mod host;
mod host_lo;
mod interface;
mod ip;
mod ipv4;
mod ipv6;
mod ipvs;
mod link;
mod link_local;
mod loads;
mod local;
mod maps;
mod mesh;
mod neighbours;
mod node_ports;
mod outcomes;
mod packet;
mod peer;
mod policy;
mod probe;
mod published;
mod quote;
mod reassigned;
mod refuse;
mod reply;
mod resets;
mod route;
mod route_cache;
mod routed;
mod routes;
mod scope;
mod scratch;
mod share;
mod source_ports;
mod split;
mod task_lo;
mod to_task;
mod trace;
mod traffic;
mod translate;
mod tunnel;
mod vip;
mod way;
mod withheld;
mod work;

use aya_ebpf::{
    bindings::{__sk_buff, TC_ACT_SHOT},
    macros::{cgroup_sock_addr, classifier},
    programs::{SockAddrContext, TcContext},
};
use mesh_ebpf_abi::Counter;
use mesh_ebpf_core::family::V6;

use crate::{
    encap::encapsulate,
    esp::shortcut,
    fragments::datagram::role,
    frame::Frame,
    ip::Family,
    link::{CLIENT, UNDERLAY},
    maps::{config, count},
    packet::{
        DECRYPT, DROP, FLOOD, FOLLOW, L3, L3_DEVICE, REMAINDER, REPLAY, ROUTE, SPLIT, TUNNEL,
        carries, encode, is_ipv6, unmark,
    },
    trace::traced,
    way::Way,
    work::{PACKETS, Work},
};

/// Defines a step: a function that is compiled for each family, is never inlined, and returns an
/// encoded verdict.
macro_rules! step {
    ($name:ident = $decide:expr) => {
        #[inline(never)]
        fn $name<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>) -> i32 {
            encode($decide(&TcContext::new(skb), work))
        }
    };
}

/// Expands to the body of a tc program that calls `$decide` for the packet's address family and
/// carries out its verdict. Evaluates to the tc action. `$floods` is as in [`proceed`].
macro_rules! decided_by {
    ($ctx:expr, $decide:expr, $floods:expr) => {{
        step!(decide = $decide);
        let code = with_work(
            &$ctx,
            #[inline(always)]
            |skb, work| {
                if is_ipv6(&$ctx) {
                    let code = decide(skb, work);
                    proceed(skb, work, code, $floods)
                } else {
                    let code = decide(skb, work.of::<u32>());
                    proceed(skb, work.of::<u32>(), code, $floods)
                }
            },
        );
        act(shortcut::take(&$ctx, code))
    }};
}

/// The body of a host link's ingress program, with the IP header at offset `$at`. Evaluates to the
/// tc action.
macro_rules! from_link {
    ($ctx:expr, $at:ident) => {{
        #[inline(never)]
        fn sort(skb: *mut __sk_buff, frame: &mut Frame) -> i32 {
            encode(link::sort::<$at>(&TcContext::new(skb), frame))
        }
        step!(client = link::from_client::<A, $at>);
        #[inline(always)]
        fn decide<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>, tunnelled: bool) -> i32 {
            let code = if tunnelled { underlay(skb, work) } else { client(skb, work) };
            proceed(skb, work, code, $at != L3_DEVICE)
        }
        let code = with_work(
            &$ctx,
            #[inline(always)]
            |skb, work| {
                let (v6, tunnelled) = match sort(skb, &mut work.frame) {
                    UNDERLAY if $at != L3_DEVICE => (carries::<V6>(&work.frame.eth), true),
                    CLIENT => (is_ipv6(&$ctx), false),
                    code => return code,
                };
                if v6 {
                    decide(skb, work, tunnelled)
                } else {
                    decide(skb, work.of::<u32>(), tunnelled)
                }
            },
        );
        let code = match code {
            DECRYPT if esp::is_enabled() => esp::receive::run($ctx.skb.skb, $at),
            code => code,
        };
        if matches!(code, packet::REDIRECT | packet::ENCRYPT | packet::DECRYPTED) {
            packet::untag(&$ctx);
        }
        act(shortcut::take(&$ctx, code))
    }};
}

step!(underlay = tunnel::from_underlay);
step!(deny = policy::deny::run);
step!(copy = flood::run);

/// Runs `steps`, a program's logic, with scratch memory for the packet. Then sends the packet into
/// the tunnel if the verdict asks for that. Tunnelling happens here, after `steps` has returned, so
/// that the stack frames of the two do not add up.
#[inline(always)]
fn with_work(ctx: &TcContext, steps: impl FnOnce(*mut __sk_buff, &mut Work<V6>) -> i32) -> i32 {
    unmark(ctx);
    let skb = ctx.skb.skb;
    let Some(mut work) = scratch::claim(&PACKETS) else { return encode(Err(Counter::DropHelper)) };
    work.datagram.role = role::NONE;
    match steps(skb, &mut work) {
        TUNNEL => match leave(skb, &work.way) {
            SPLIT => split::begin(skb, &work.way),
            code => code,
        },
        REMAINDER => split::send_fragment(skb),
        code => code,
    }
}

/// Does the follow-up work that the verdict `code` asks for: fragment handling, routing, or
/// handling a network policy denial. Unlike tunnelling, this work depends on the address family.
///
/// Only a program that `floods` gets the code for copying, which would cost the others' verifier.
#[inline(always)]
fn proceed<A: Family>(skb: *mut __sk_buff, work: &mut Work<A>, mut code: i32, floods: bool) -> i32 {
    if floods && code == FLOOD {
        return copy(skb, work);
    }
    if code == REPLAY {
        code = fragments::replay(skb, work);
    }
    if code == FOLLOW {
        code = fragments::follow(skb, work);
    } else if work.datagram.role == role::FIRST {
        fragments::decided(skb, work, code);
    }
    if code == ROUTE {
        code = route(skb, work);
    }
    if code == encode(Err(policy::deny::DENIED)) { deny(skb, work) } else { code }
}

/// Sends a packet to a client outside the cluster, using the host's routing table.
#[inline(never)]
fn route<A: Family>(skb: *mut __sk_buff, Work { ip, way, .. }: &mut Work<A>) -> i32 {
    encode(config().and_then(|config| route::to_client(&TcContext::new(skb), config, ip, way)))
}

/// The step that sends a packet into the tunnel.
#[inline(never)]
fn leave(skb: *mut __sk_buff, way: &Way) -> i32 {
    encode(config().and_then(|config| encapsulate(&TcContext::new(skb), config, way)))
}

/// Converts an encoded verdict to a tc action, and counts drops.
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
    traced!(ctx, AT_FROM_TASK, decided_by!(ctx, from_task::run, true))
}

/// Egress of the host side of a task's gateway interface (`gw0`), if the task has policy rules.
#[classifier]
pub fn to_task(ctx: TcContext) -> i32 {
    if to_task::is_from_program(&ctx) {
        return packet::PASS;
    }
    traced!(ctx, AT_TO_TASK, decided_by!(ctx, to_task::run, false))
}

/// Ingress of the underlay link.
#[classifier]
pub fn from_uplink(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_UPLINK, from_link!(ctx, L3))
}

/// Ingress of the VXLAN device.
#[classifier]
pub fn from_vxlan(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_VXLAN, decided_by!(ctx, tunnel::from_vxlan, true))
}

/// Ingress of the encrypted link.
#[classifier]
pub fn from_sealed(ctx: TcContext) -> i32 {
    let action = traced!(ctx, AT_FROM_SEALED, decided_by!(ctx, tunnel::from_sealed, true));
    shortcut::confine(&ctx, action)
}

/// Egress of the encrypted link, if it is a VXLAN device.
#[classifier]
pub fn to_sealed(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_SEALED, act(encode(tunnel::to_sealed(&ctx))))
}

/// Egress of the encrypted link, if it is a TAP.
#[classifier]
pub fn to_tap(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_TAP, act(encode(shortcut::to_tap(&ctx))))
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
    traced!(ctx, AT_FROM_BARE, from_link!(ctx, L3_DEVICE))
}

/// Egress of a link without Ethernet headers.
#[classifier]
pub fn to_bare(ctx: TcContext) -> i32 {
    traced!(ctx, AT_TO_BARE, act(encode(link::to_link::<L3_DEVICE>(&ctx))))
}

/// Ingress of the link to IPVS.
#[classifier]
pub fn from_ipvs(ctx: TcContext) -> i32 {
    traced!(ctx, AT_FROM_IPVS, decided_by!(ctx, from_ipvs::run, false))
}

/// Egress of a task's `lo`.
#[classifier]
pub fn task_lo(ctx: TcContext) -> i32 {
    act(encode(task_lo::run(&ctx)))
}

/// Runs on ingress of an interface inside a task, if that interface has a user-specified MAC.
#[classifier]
pub fn to_fixed_mac(ctx: TcContext) -> i32 {
    fixed_mac::inward(&ctx)
}

/// Egress of the host's own `lo`.
#[classifier]
pub fn host_lo(ctx: TcContext) -> i32 {
    traced!(ctx, AT_HOST_LO, decided_by!(ctx, host_lo::run, false))
}

/// Runs when an IPv4 socket is bound.
#[cgroup_sock_addr(bind4)]
pub fn bind4(ctx: SockAddrContext) -> i32 {
    bind::v4(&ctx)
}

/// Runs when an IPv6 socket is bound.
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

/// The kernel allows some helpers, such as `bpf_fib_lookup`, only in GPL-compatible programs.
#[unsafe(link_section = "license")]
#[unsafe(no_mangle)]
static LICENSE: [u8; 4] = *b"GPL\0";
