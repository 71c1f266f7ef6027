//! Turning a packet into the ICMP error or the TCP reset that answers it.

use aya_ebpf::{bindings::BPF_F_PSEUDO_HDR, macros::map, maps::Array, programs::TcContext};
use mesh_ebpf_abi::{CONFIG_ENCRYPTED_DEVICE, Config, Counter};
use mesh_ebpf_core::{
    error_rate, guard, icmp6, reset,
    wire::{PROTOCOL_TCP, TCP_ACK, TCP_RST, TcpHeader},
};

use crate::{
    encap, flows,
    global::global,
    ip::{Family, Ip, Refusal, shape},
    maps::count,
    packet::{L3, LOOPBACK, Verdict, header, ifindex, resize, to_link, turn_ethernet},
    translate::TCP_CHECKSUM,
};

/// The results of [`write_error`], besides 0 for a failure.
const WRITTEN: u32 = 1;
const LIMITED: u32 = 2;

/// The state of the rate limit of ICMP errors: see [`error_rate`].
#[map]
static ERRORS_DUE: Array<u64> = Array::with_max_entries(error_rate::SLOTS, 0);

/// Checks a packet against a tunnel's MTU. A packet that is too big is dropped or answered with an
/// ICMP error. Returns `None` if the caller should send the packet, because it fits or because the
/// outer packet may be fragmented.
#[inline(always)]
pub fn oversize<A: Family>(
    ctx: &TcContext,
    config: &Config,
    ip: &mut Ip<A>,
    mtu: u32,
    encrypted: bool,
) -> Option<Verdict> {
    if encap::fits(ctx, ip.headers, mtu) {
        return None;
    }
    // Two kinds of packet must be sent in fragments instead of being answered with "too big". One
    // is an IPv6 packet of at most 1280 bytes, because IPv6 senders accept no lower MTU. The other
    // is any packet from `lo`, where the error would lower the MTU for all of the host's traffic to
    // itself.
    let must_carry =
        ifindex(ctx) == LOOPBACK || A::IS_V6 && encap::fits(ctx, ip.headers, icmp6::MTU_MIN);
    // The outer packet cannot be fragmented if the kernel (XFRM) encrypts and the underlay is IPv6.
    // Packets then go through a VXLAN device, and Linux does not fragment that device's IPv6
    // packets.
    let can_carry =
        !(encrypted && config.flags & CONFIG_ENCRYPTED_DEVICE != 0 && guard::is_over_v6(config));
    if can_carry && (must_carry || !ip.is(shape::DONT_FRAGMENT)) {
        return None;
    }
    if must_carry {
        return Some(Err(Counter::DropTooBig));
    }
    Some(too_big(ctx, ip, mtu).and_then(|()| to_link(ifindex(ctx))))
}

/// Turns a packet into the ICMP error that reports the MTU. The caller sends it.
#[inline(always)]
pub fn too_big<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, mtu: u32) -> Result<(), Counter> {
    if ip.is(shape::LATER) || ip.is_error() || ip.tuple.src.is_group() {
        return Err(Counter::DropTooBig);
    }
    let mtu = if A::IS_V6 { mtu.max(icmp6::MTU_MIN) } else { mtu };
    error(ctx, ip, Refusal::TooBig, mtu)?;
    count(Counter::TooBigSent);
    Ok(())
}

/// Rewrites a packet into an ICMP error that quotes it. The caller sends the error.
#[inline(always)]
pub fn error<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    refusal: Refusal,
    mtu: u32,
) -> Result<(), Counter> {
    match write_error::<A>(ctx, refusal as u32, mtu) {
        WRITTEN => {}
        LIMITED => return Err(Counter::DropErrorRate),
        _ => return Err(Counter::DropHelper),
    }
    ip.reverse();
    (ip.tuple.protocol, ip.tcp_flags, ip.shape) = (A::ICMP, 0, 0);
    Ok(())
}

global! {
    fn write_error(ctx; refusal: u32, mtu: u32) = try_write_error as write_error4, write_error6
}

#[inline(always)]
fn try_write_error<A: Family>(ctx: &TcContext, refusal: u32, mtu: u32) -> u32 {
    let refusal = match refusal {
        0 => Refusal::TooBig,
        1 => Refusal::Closed,
        _ => Refusal::NoRoute,
    };
    let sender = A::head(ctx, L3).map_or(0, |head| head.tuple.src.digest());
    if let Some(due) = ERRORS_DUE.get_ptr_mut(error_rate::slot(sender, refusal == Refusal::TooBig))
    {
        // SAFETY: the entry lives as long as the map, and any value is valid. A race between CPUs
        // lets one more error pass.
        if !error_rate::take(unsafe { &mut *due }, flows::now()) {
            return LIMITED;
        }
    }
    u32::from(A::write_error(ctx, refusal, mtu as u16).and_then(|()| turn_ethernet(ctx)).is_some())
}

/// Rewrites a packet into a refusal, so that its sender fails at once and can try another address.
/// Increments the counter `reason`. The caller must send the refusal.
///
/// TCP gets a reset, because Linux ignores an ICMP error that arrives while `connect` still runs.
/// Other protocols get an ICMP error.
#[inline(always)]
pub fn at_once<A: Family>(
    ctx: &TcContext,
    ip: &mut Ip<A>,
    refusal: Refusal,
    reason: Counter,
) -> Result<(), Counter> {
    if ip.is_error()
        || ip.is(shape::LATER)
        || ip.tcp_flags & TCP_RST != 0
        || ip.tuple.src.is_group()
        || ip.tuple.dst.is_group()
    {
        return Err(reason);
    }
    if ip.tuple.protocol == PROTOCOL_TCP {
        return reset(ctx, ip, reason);
    }
    error(ctx, ip, refusal, 0)?;
    count(reason);
    Ok(())
}

/// Rewrites a TCP segment into the reset that answers it, and increments the counter `reason`. The
/// caller must send the reset.
#[inline(always)]
pub fn reset<A: Family>(ctx: &TcContext, ip: &mut Ip<A>, reason: Counter) -> Result<(), Counter> {
    // The reset is written at a fixed offset, so the packet must have no fragment header.
    if ip.is_fragment() || A::IS_V6 && !ip.is(shape::DONT_FRAGMENT) {
        return Err(reason);
    }
    ip.reverse();
    ip.tcp_flags = TCP_RST;
    if rewrite(ctx, ip) == 0 {
        return Err(Counter::DropHelper);
    }
    count(reason);
    Ok(())
}

global! {
    fn rewrite(ctx, ip: &mut Ip<A>) = try_rewrite as write_reset4, write_reset6
}

#[inline(always)]
fn try_rewrite<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> u32 {
    u32::from(write_reset(ctx, ip).is_some())
}

#[inline(always)]
fn write_reset<A: Family>(ctx: &TcContext, ip: &Ip<A>) -> Option<()> {
    let at = L3 + A::HEADER;
    resize(ctx, (at + TcpHeader::LEN) as u32).ok()?;
    A::write_reset_header(ctx, ip.tuple.src, ip.tuple.dst)?;
    // SAFETY: within the packet, as just checked; see `packet::read` about alignment.
    let tcp = unsafe { &mut *header::<TcpHeader>(ctx, at)? };
    *tcp = if tcp.flags & TCP_ACK != 0 { reset::tcp_header(tcp) } else { reset::refusal(tcp) };
    let (pseudo, own) = reset::sums_between(ip.tuple.src, ip.tuple.dst, tcp);
    turn_ethernet(ctx)?;
    // The reset reuses the original segment's buffer, so checksum offload may be on, and only the
    // kernel knows. Pass the two sums separately. The kernel always adds the pseudo-header's sum
    // (`pseudo`), but adds the TCP header's sum (`own`) only if the checksum is not offloaded.
    let at = at + TCP_CHECKSUM;
    ctx.l4_csum_replace(at, 0, pseudo.into(), u64::from(BPF_F_PSEUDO_HDR) | 2).ok()?;
    ctx.l4_csum_replace(at, 0, own.into(), 2).ok()
}
