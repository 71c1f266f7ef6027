//! Tunnel keys: the per-packet metadata that the programs exchange with the kernel's VXLAN devices.

use core::mem::MaybeUninit;

use aya_ebpf::{bindings::BPF_F_ZERO_CSUM_TX, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_abi::{Addr, CONFIG_COPY_DSCP, Config, Counter};
use mesh_ebpf_core::{addr, ecn, family::Address, guard};

use crate::{
    frame::Frame,
    maps::{VTEPS, config, get},
    packet::{skb, tos},
};

const BPF_F_DONT_FRAGMENT: u64 = 4;
/// `BPF_F_TUNINFO_IPV6`.
const TUNNEL_V6: u64 = 1;
/// `-EINVAL`, the error for a packet without a tunnel key. A key of the wrong address family gives
/// `-EPROTO` instead.
const NO_KEY: i64 = -22;

/// Sets the tunnel key so that a VXLAN device sends the packet to `vtep`. On an IPv4 underlay,
/// `oversized` clears the outer header's DF bit, so that the kernel can fragment the tunnel packet.
#[inline(always)]
pub fn send_to(
    ctx: &TcContext,
    config: &Config,
    vni: u32,
    vtep: &Addr,
    oversized: bool,
) -> Result<(), Counter> {
    let over_v6 = guard::is_over_v6(config);
    if addr::is_none(vtep) || addr::is_mapped(vtep) == over_v6 {
        return Err(Counter::DropNoNode);
    }
    let done = if over_v6 {
        set_tunnel_key_v6(ctx, vni, vtep, &config.vtep)
    } else {
        set_tunnel_key(ctx, vni, addr::low(vtep), u32::narrow(config.vtep), flags(oversized))
    };
    if done == 0 { Err(Counter::DropHelper) } else { Ok(()) }
}

/// The flags for [`set_tunnel_key`]: DF is set unless the packet needs fragmenting.
#[inline(always)]
pub fn flags(oversized: bool) -> u64 {
    if oversized { 0 } else { BPF_F_DONT_FRAGMENT }
}

/// The sender of a packet that arrived through a VXLAN device.
#[derive(PartialEq, Eq)]
#[repr(u32)]
pub enum Source {
    /// The sender has been recorded in the [`Frame`].
    Known,
    /// The sender is not a node of the cluster, or its address family differs from this node's
    /// underlay.
    Stranger,
    /// A BPF program on this node redirected the packet to the device. The packet has no tunnel
    /// key, so it cannot have come from another node.
    Program,
}

/// Fills in `frame`'s VNI and sender from the tunnel key. The sender is stored as a node number if
/// the underlay is IPv6 or `resolve` is not 0, and otherwise as a VTEP address.
#[inline(never)]
pub fn source(ctx: &TcContext, config: &Config, frame: &mut Frame, resolve: u32) -> Source {
    let over_v6 = guard::is_over_v6(config);
    let mut key = MaybeUninit::<TunnelKey>::uninit();
    let (at, size) = (key.as_mut_ptr().cast(), size_of::<TunnelKey>() as u32);
    // SAFETY: the helper fills the key, whose size is given, or clears it and fails.
    let (result, key) = unsafe {
        let flags = if over_v6 { TUNNEL_V6 } else { 0 };
        (bpf::bpf_skb_get_tunnel_key(skb(ctx), at, size, flags), key.assume_init_mut())
    };
    if result != 0 {
        return if result == NO_KEY { Source::Program } else { Source::Stranger };
    }
    (frame.vni, frame.vtep, frame.node, frame.tos) = (key.id, 0, 0, 0);
    if !over_v6 {
        // The kernel stores an IPv4 sender in the first word of `remote`, in host order.
        let vtep = u32::from_be_bytes([key.remote[0], key.remote[1], key.remote[2], key.remote[3]]);
        if resolve == 0 {
            frame.vtep = vtep;
            return Source::Known;
        }
        key.remote = vtep.wide();
    }
    let Some(node) = get!(VTEPS, &key.remote) else { return Source::Stranger };
    frame.node = *node;
    Source::Known
}

/// The outer header's DSCP. The VXLAN device adds the ECN bits by itself.
#[inline(always)]
fn dscp(ctx: &TcContext) -> u8 {
    if !config().is_ok_and(|config| config.flags & CONFIG_COPY_DSCP != 0) {
        return 0;
    }
    ecn::outer(tos(ctx), false, true)
}

/// Reduces the packet's hash, by which the device picks its source port, to 256 values.
///
/// Each port takes an entry in the host's conntrack for each peer, so one task's flows could
/// otherwise fill that table. The kernel cannot narrow the port range of an existing device.
#[inline(always)]
fn limit_source_ports(ctx: &TcContext) {
    /// Spreads the values over all bits, since queues and bonds use the hash too.
    const SPREAD: u32 = 0x9e37_79b1;

    // SAFETY: the context is this program's own.
    let hash = unsafe { bpf::bpf_get_hash_recalc(skb(ctx)) };
    // The kernel takes 0 for a missing hash.
    let reduced = (hash.wrapping_mul(SPREAD) >> 24) + 1;
    // SAFETY: as above.
    unsafe { bpf::bpf_set_hash(skb(ctx), reduced.wrapping_mul(SPREAD)) };
}

/// Sets the tunnel key for a VXLAN device over IPv4. Returns 0 on failure.
#[inline(never)]
pub fn set_tunnel_key(ctx: &TcContext, vni: u32, vtep: u32, local: u32, flags: u64) -> u32 {
    limit_source_ports(ctx);

    let mut key = MaybeUninit::<TunnelKey>::uninit();
    let at: *mut u32 = key.as_mut_ptr().cast();
    let ttl = u32::from_ne_bytes([dscp(ctx), 64, 0, 0]);
    // SAFETY: the writes fill the key's eleven words. The key outlives the call, which is given its
    // size. The writes are volatile so that LLVM does not merge the zeros into a `memset` call.
    let result = unsafe {
        at.write_volatile(vni);
        at.add(1).write_volatile(u32::from_be(vtep));
        at.add(2).write_volatile(0);
        at.add(3).write_volatile(0);
        at.add(4).write_volatile(0);
        at.add(5).write_volatile(ttl);
        at.add(6).write_volatile(0);
        at.add(7).write_volatile(u32::from_be(local));
        at.add(8).write_volatile(0);
        at.add(9).write_volatile(0);
        at.add(10).write_volatile(0);
        bpf::bpf_skb_set_tunnel_key(
            skb(ctx),
            at.cast(),
            size_of::<TunnelKey>() as u32,
            u64::from(BPF_F_ZERO_CSUM_TX) | flags,
        )
    };
    u32::from(result == 0)
}

/// [`set_tunnel_key`] over IPv6.
#[inline(never)]
fn set_tunnel_key_v6(ctx: &TcContext, vni: u32, vtep: &Addr, local: &Addr) -> u32 {
    limit_source_ports(ctx);

    let mut key = MaybeUninit::<TunnelKey>::uninit();
    let at: *mut u32 = key.as_mut_ptr().cast();
    let ttl = u32::from_ne_bytes([dscp(ctx), 64, 0, 0]);
    // SAFETY: both addresses are in BPF map values, aligned to eight bytes, so they can be read as
    // `u32`s. Reading them byte by byte would cost a word of the small BPF stack for each byte.
    let [[a, b, c, d], [e, f, g, h]] =
        [vtep, local].map(|addr| unsafe { *addr.as_ptr().cast::<[u32; 4]>() });
    // SAFETY: the writes fill the key's eleven words. The key lives across the call, and its size
    // is given. Unlike IPv4 addresses, IPv6 addresses go into the key in network order.
    let result = unsafe {
        at.write_volatile(vni);
        at.add(1).write_volatile(a);
        at.add(2).write_volatile(b);
        at.add(3).write_volatile(c);
        at.add(4).write_volatile(d);
        at.add(5).write_volatile(ttl);
        at.add(6).write_volatile(0);
        at.add(7).write_volatile(e);
        at.add(8).write_volatile(f);
        at.add(9).write_volatile(g);
        at.add(10).write_volatile(h);
        let flags = u64::from(BPF_F_ZERO_CSUM_TX) | BPF_F_DONT_FRAGMENT | TUNNEL_V6;
        bpf::bpf_skb_set_tunnel_key(skb(ctx), at.cast(), size_of::<TunnelKey>() as u32, flags)
    };
    u32::from(result == 0)
}

/// `struct bpf_tunnel_key` from include/uapi/linux/bpf.h, including the source address that Linux
/// 6.0 added.
#[repr(C)]
struct TunnelKey {
    id: u32,
    remote: Addr,
    /// The TOS, TTL and flags, then the flow label and the source address.
    others: [u32; 6],
}
const _: () = assert!(size_of::<TunnelKey>() == 44);
