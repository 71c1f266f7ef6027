//! `bind4`, `bind6`: a host process that binds a published port gets `EADDRINUSE`, as it would for
//! any other port in use. Otherwise it would get a socket that never receives its clients' packets.
//!
//! A socket may still bind an address at which the port does not answer. That includes loopback,
//! unless the port is explicitly published there.
//!
//! Host clients can still send from a published port in two ways: the kernel picks it as an
//! ephemeral port without a `bind` call, or a UDP socket binds it with a reuse option, as DHCP and
//! NTP clients and `dig -b` do. [`crate::host`] ensures that both get their replies.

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
    // SAFETY: the context is valid for the program's run. The read is volatile to keep LLVM from
    // narrowing it to the bytes that are used. The verifier accepts only loads of whole fields.
    check_bind(ctx, unsafe { (&raw const (*ctx.sock_addr).user_ip4).read_volatile() })
}

#[inline(always)]
pub fn v6(ctx: &SockAddrContext) -> i32 {
    // SAFETY: the context is valid for the program's run.
    let [a, b, c, d] = unsafe { (*ctx.sock_addr).user_ip6 };
    // A socket bound to `::` or to an IPv4-mapped address receives IPv4 traffic, so check those
    // binds as IPv4 binds.
    let any = a | b | c | d == 0;
    if any && is_hosts_on_v6(ctx) {
        return ALLOWED;
    }
    if any || (a | b == 0 && c == addr::MAPPED) {
        return check_bind(ctx, d);
    }
    let pair = |low, high| u64::from(high) << 32 | u64::from(low);
    check_bind(ctx, V6 { prefix_be: pair(a, b), interface_be: pair(c, d) })
}

/// Decides whether the socket may bind `address`. The unspecified address is the wildcard.
#[inline(always)]
fn check_bind<A: Address>(ctx: &SockAddrContext, address: A) -> i32 {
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
    // SAFETY: the helper takes only an integer.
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
    // SAFETY: the context is valid for the program's run. The reads are volatile to keep LLVM from
    // narrowing them to the bytes that are used. The verifier accepts only loads of whole fields.
    let (port, protocol) = unsafe {
        (
            (&raw const (*ctx.sock_addr).user_port).read_volatile(),
            (&raw const (*ctx.sock_addr).protocol).read_volatile(),
        )
    };
    // Truncation maps MPTCP's protocol number (262) to TCP's (6), so both are treated alike.
    (protocol as u8, port as u16)
}

/// Whether a host process had already bound the port on IPv6 when the port was published. If so,
/// mesh does not take over the port's IPv6 side, and the process may bind it again after a restart.
#[inline(always)]
fn is_hosts_on_v6(ctx: &SockAddrContext) -> bool {
    let (protocol, port_be) = port_of(ctx);
    published::reserved::<u32>(protocol, port_be)
        .is_some_and(|it| it.flags & (PUBLISHED_BOUND6 | PUBLISHED_IPV6) == PUBLISHED_BOUND6)
}
