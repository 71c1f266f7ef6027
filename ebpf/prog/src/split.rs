//! Fragments the packets of an unencrypted tunnel over IPv6, because the kernel's VXLAN device
//! refuses to.
//!
//! Each run of a BPF program sends one fragment, and loops a copy of the packet back to this node's
//! VXLAN device. The program on that device strips the bytes that were already sent. It then sends
//! the next fragment in the same way, until nothing is left.

use aya_ebpf::{
    bindings::{
        __sk_buff,
        bpf_adj_room_mode::{BPF_ADJ_ROOM_MAC, BPF_ADJ_ROOM_NET},
    },
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::{
    checksum,
    family::{Address, V6},
    icmp6,
    mac::{self, Mac},
    wire::{FragmentHeader, IPV6_MORE, PROTOCOL_FRAGMENT, PROTOCOL_TCP, PROTOCOL_UDP},
};

use crate::{
    encap::{self, ENCAP_V6},
    esp::offload,
    fib,
    ip::Family,
    ipv6::ip_header,
    maps::config,
    packet::{
        L3, L4_V6, REDIRECT, Verdict, encode, is_ipv6, mark, opaque, pull, read, resize, retype,
        segment, send_to_self, write,
    },
    translate::{TCP_CHECKSUM, UDP_CHECKSUM},
    way::Way,
};

/// The offset of a fragment's payload.
const PAYLOAD: usize = L4_V6 + FragmentHeader::LEN;
/// The length of a fragment's payload. Fragments have IPv6's minimum MTU, so they fit every path.
const CHUNK: usize = icmp6::MTU_MIN as usize - V6::HEADER - FragmentHeader::LEN;
/// How many bytes each `bpf_csum_diff` call sums when an offloaded checksum is computed.
const BLOCK: usize = 256;
/// The largest packet whose checksum this code can compute, in units of `BLOCK` bytes. It is enough
/// for a jumbo frame.
const BLOCKS: usize = 36;

/// Encapsulates an oversized frame, and sends the first fragment of the result. Returns an encoded
/// verdict.
#[inline(always)]
pub fn begin(skb: *mut __sk_buff, way: &Way) -> i32 {
    if segment(&TcContext::new(skb)) != 0 || finish_checksum(skb) == 0 {
        return encode(Err(Counter::DropTooBig));
    }
    match wrap(skb, way) {
        0 => send(skb),
        code => code,
    }
}

/// Sends the next fragment. `skb` is the copy that was queued when the previous fragment was sent.
/// Returns an encoded verdict.
#[inline(always)]
pub fn resume(skb: *mut __sk_buff) -> i32 {
    if advance(skb) == 0 { encode(Err(Counter::DropHelper)) } else { send(skb) }
}

/// Computes an offloaded checksum now, because a device cannot do so once the packet is fragmented.
/// Returns 0 on failure.
#[inline(never)]
fn finish_checksum(skb: *mut __sk_buff) -> u32 {
    let ctx = &TcContext::new(skb);
    let finish = || {
        let (start, protocol, past) = if is_ipv6(ctx) {
            (L3 + V6::HEADER, V6::head(ctx, L3)?.tuple.protocol, V6::PAST_CHECKSUM)
        } else {
            let head = u32::head(ctx, L3).filter(|head| head.shape != 0)?;
            (L3 + u32::HEADER, head.tuple.protocol, u32::PAST_CHECKSUM)
        };
        let field = match protocol {
            PROTOCOL_TCP => start + TCP_CHECKSUM,
            PROTOCOL_UDP => start + UDP_CHECKSUM,
            _ => return None,
        };
        let checksum = finished(skb, start as u32) as u16;
        if checksum == 0 {
            return None;
        }
        ctx.store(field, &checksum, 0).ok()?;
        (cancel(skb, past) != 0).then_some(())
    };
    u32::from(offload::is_pending(skb) == 0 || finish().is_some())
}

/// Cancels the packet's checksum offload. [`offload::cancel`] destroys the start of the IP packet,
/// so this saves those bytes and restores them. Returns 0 on failure.
#[inline(never)]
fn cancel(skb: *mut __sk_buff, past: u32) -> u32 {
    let ctx = TcContext::new(skb);
    let Ok(first) = ctx.load::<[u64; V6::PAST_CHECKSUM as usize / 8]>(L3) else { return 0 };
    u32::from(offload::cancel(skb, past) != 0 && ctx.store(L3, &first, 0).is_ok())
}

/// Computes the checksum of the packet from offset `start` to its end. A valid result is never 0,
/// so 0 means failure.
#[inline(never)]
fn finished(skb: *mut __sk_buff, start: u32) -> u32 {
    let mut block = core::mem::MaybeUninit::<[u64; BLOCK / 8]>::uninit();
    let (block, mut sum, mut at) = (block.as_mut_ptr().cast::<u64>(), 0, start);
    // One extra iteration is needed to notice the end of the packet after the last block.
    for _ in 0..BLOCKS + 1 {
        let rest = opaque(TcContext::new(skb).len().saturating_sub(at) as usize);
        if rest == 0 {
            // In UDP, zero would mean that there is no checksum (RFC 768).
            return match !checksum::fold(sum) {
                0 => u16::MAX,
                checksum => checksum,
            }
            .into();
        }
        let len = opaque(opaque(rest.min(BLOCK) - 1) & (BLOCK - 1)) + 1;
        // SAFETY: all words are within the block. The writes are volatile so that LLVM does not
        // call `memset`.
        unsafe {
            (0..BLOCK / 8).for_each(|word| block.add(word).write_volatile(0));
            if bpf::bpf_skb_load_bytes(skb.cast(), at, block.cast(), len as u32) != 0 {
                return 0;
            }
            sum = bpf::bpf_csum_diff(core::ptr::null_mut(), 0, block.cast(), BLOCK as u32, sum)
                as u32;
        }
        at += BLOCK as u32;
    }
    0
}

/// Adds the outer headers, including an IPv6 fragment header, but does not split the packet yet.
/// Returns 0 on success, or a drop reason packed by `encode`.
#[inline(never)]
fn wrap(skb: *mut __sk_buff, way: &Way) -> i32 {
    let ctx = &TcContext::new(skb);
    let wrap = || {
        let config = config()?;
        let (_, vtep, _) = encap::receiver_v6(config, way)?;
        // Pass no encapsulation flags, because the kernel would then refuse to resize the packet
        // into fragments.
        let room = (ENCAP_V6 + FragmentHeader::LEN) as i32;
        ctx.adjust_room(room, BPF_ADJ_ROOM_MAC, 0).map_err(|_| Counter::DropTooBig)?;
        if retype(skb, V6::ETHERTYPE.to_be().into()) == 0 {
            return Err(Counter::DropHelper);
        }
        encap::write_v6(ctx, config, way, vtep, PAYLOAD)?;
        // SAFETY: the helper takes no arguments.
        let id = unsafe { bpf::bpf_get_prandom_u32() };
        write(
            ctx,
            L4_V6,
            FragmentHeader { next_header: PROTOCOL_UDP, reserved: 0, offset_be: 0, id },
        )?;
        Ok(0)
    };
    encode(wrap())
}

/// Removes the bytes that the previous fragment carried, and advances the fragment offset. Returns
/// 0 on failure.
#[inline(never)]
fn advance(skb: *mut __sk_buff) -> u32 {
    let ctx = &TcContext::new(skb);
    let advance = || {
        pull(ctx, PAYLOAD);
        let fragment: FragmentHeader = read(ctx, L4_V6)?;
        ctx.adjust_room(-(CHUNK as i32), BPF_ADJ_ROOM_NET, 0).ok()?;
        pull(ctx, PAYLOAD);
        let offset_be = fragment.offset().checked_add(CHUNK as u16)?.to_be();
        write(ctx, L4_V6, FragmentHeader { offset_be, ..fragment }).ok()
    };
    u32::from(advance().is_some())
}

/// Sends one fragment. If more payload remains, it also loops a copy of the packet back to this
/// node, where `resume` continues. Returns a verdict packed by `encode`.
#[inline(never)]
fn send(skb: *mut __sk_buff) -> i32 {
    encode(config().and_then(|config| send_fragment(&TcContext::new(skb), config)))
}

#[inline(always)]
fn send_fragment(ctx: &TcContext, config: &Config) -> Verdict {
    if ctx.len() as usize > PAYLOAD + CHUNK {
        send_to_self(ctx, config, Mac::new(mac::REMAINDER, 0)).ok_or(Counter::DropHelper)?;
        resize(ctx, (PAYLOAD + CHUNK) as u32)?;
        let fragment: FragmentHeader = read(ctx, L4_V6).ok_or(Counter::DropHelper)?;
        let offset_be = fragment.offset_be | IPV6_MORE.to_be();
        write(ctx, L4_V6, FragmentHeader { offset_be, ..fragment })?;
    }
    let len = ctx.len().wrapping_sub(L4_V6 as u32) as u16;
    let ip = ip_header(ctx, L3).ok_or(Counter::DropHelper)?;
    (ip.next_header, ip.payload_len_be) = (PROTOCOL_FRAGMENT, len.to_be());
    let link = fib::lookup(ctx.skb.skb, config.uplink_ifindex, ip.src, ip.dst, 0).link;
    mark(ctx);
    // SAFETY: the helper accepts a null next hop, and then looks it up itself.
    unsafe { bpf::bpf_redirect_neigh(link, core::ptr::null_mut(), 0, 0) };
    Ok(REDIRECT)
}
