//! `bind4`, `bind6`: a program of this host that binds a published port is told that it is in use.
//! As with a port of any other program: a socket that would never hear from its clients is worse
//! than none.
//!
//! What is bound to the loopback alone is in nobody's way, unless the port is published there.
//! Nor is an address where the port does not answer.
//!
//! A port of the kernel's choice comes without a call of `bind` for that port: who
//! asks from there is answered (`host`). So is a UDP socket that offers to share its port, as
//! clients with a fixed one do: those of DHCP and NTP, and `dig -b`.

use aya_ebpf::{Global, helpers::generated as bpf, programs::SockAddrContext};
use mesh_ebpf_abi::{PUBLISHED_BOUND6, PUBLISHED_IPV6, PublishedKey};
use mesh_ebpf_core::{
    addr,
    family::{Address, V6},
};

use crate::{local, published};

/// The cookie of the node's network namespace; set by the loader.
#[unsafe(no_mangle)]
static NETNS: Global<u64> = Global::new(0);

/// `EADDRINUSE`.
const IN_USE: i32 = 98;
const UDP: u8 = 17;
const SOL_SOCKET: i32 = 1;
const SO_REUSEADDR: i32 = 2;
const SO_REUSEPORT: i32 = 15;
const REFUSED: i32 = 0;
const ALLOWED: i32 = 1;

#[inline(always)]
pub fn v4(ctx: &SockAddrContext) -> i32 {
    // SAFETY: the context is valid for the program's run. Volatile here and below: the verifier
    // wants whole fields, and LLVM would read the bytes that count.
    judge(ctx, unsafe { (&raw const (*ctx.sock_addr).user_ip4).read_volatile() })
}

#[inline(always)]
pub fn v6(ctx: &SockAddrContext) -> i32 {
    // SAFETY: as above.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).user_ip6 };
    // All addresses, which are those of IPv4 too; or one of IPv4.
    let any = a | b | c | d == 0;
    if any && is_hosts_on_v6(ctx) {
        return ALLOWED;
    }
    if any || (a | b == 0 && c == addr::MAPPED) {
        return judge(ctx, d);
    }
    let pair = |low, high| u64::from(high) << 32 | u64::from(low);
    judge(ctx, V6 { prefix_be: pair(a, b), interface_be: pair(c, d) })
}

/// The unspecified `address` stands for all.
#[inline(always)]
fn judge<A: Address>(ctx: &SockAddrContext, address: A) -> i32 {
    let (protocol, port_be) = port_of(ctx);
    let Some(found) = published::reserved::<A>(protocol, port_be) else { return ALLOWED };
    // SAFETY: the helper takes the context.
    let here = unsafe { bpf::bpf_get_netns_cookie(ctx.sock_addr.cast()) } == NETNS.load();
    let answers = || {
        let port = PublishedKey { port_be, protocol, pad: 0 };
        if published::is_bound::<A>(found) {
            published::is_bound_to(port, address, 0)
        } else {
            local::is_listed(address)
        }
    };
    if !here || (address != A::NONE && !answers()) {
        return ALLOWED;
    }
    if protocol == UDP && (is_set(ctx, SO_REUSEADDR) || is_set(ctx, SO_REUSEPORT)) {
        return ALLOWED;
    }
    // SAFETY: takes a plain number.
    unsafe { bpf::bpf_set_retval(-IN_USE) };
    REFUSED
}

/// Whether the socket has an option turned on.
#[inline(always)]
fn is_set(ctx: &SockAddrContext, option: i32) -> bool {
    let mut value = 0i32;
    // SAFETY: the helper takes the context, and writes the four bytes of `value`.
    unsafe {
        bpf::bpf_getsockopt(ctx.sock_addr.cast(), SOL_SOCKET, option, (&raw mut value).cast(), 4);
    }
    value != 0
}

/// The protocol and the port that a socket asks for.
#[inline(always)]
fn port_of(ctx: &SockAddrContext) -> (u8, u16) {
    // SAFETY: as in `v4`.
    let (port, protocol) = unsafe {
        (
            (&raw const (*ctx.sock_addr).user_port).read_volatile(),
            (&raw const (*ctx.sock_addr).protocol).read_volatile(),
        )
    };
    // Of MPTCP's number the low byte is TCP's.
    (protocol as u8, port as u16)
}

/// Whether a host program had the port first on IPv6, and so may bind it again after a restart.
#[inline(always)]
fn is_hosts_on_v6(ctx: &SockAddrContext) -> bool {
    let (protocol, port_be) = port_of(ctx);
    published::reserved::<u32>(protocol, port_be)
        .is_some_and(|it| it.flags & (PUBLISHED_BOUND6 | PUBLISHED_IPV6) == PUBLISHED_BOUND6)
}
