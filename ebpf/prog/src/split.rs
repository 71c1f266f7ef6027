//! Fragments the packets of an unencrypted tunnel where the kernel's VXLAN device does not. Over
//! IPv6 that device refuses to, and over IPv4 it knows only the link's MTU and not the path's.
//!
//! A BPF program can send only one packet in a run. So the first run encapsulates the packet, and
//! loops one copy for each fragment back to this node's VXLAN device. The program on that device
//! cuts each copy down to its fragment.
//!
//! All copies are queued at once, so the fragments leave together. Linux discards an IPv4 datagram
//! if 64 other fragments of its sender arrive in between (`ipfrag_max_dist`).

mod checksum;
mod over_v4;
mod over_v6;

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_NET},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{Config, Counter};
use mesh_ebpf_core::{
    guard,
    mac::{self, Mac},
};

use crate::{
    encap,
    maps::config,
    packet::{
        INGRESS, REDIRECT, SPLIT, Verdict, encode, is_ipv6, mark, pull, read, resize, segment,
        send_to_self, write,
    },
    way::Way,
};

/// The payload of a fragment of 576 bytes, which every IPv4 path carries.
const CHUNK_MIN: u32 = 552;
const FRAGMENTS_MAX: u32 = 65_535_u32.div_ceil(CHUNK_MIN);
/// The most bytes that `bpf_skb_adjust_room` removes at once.
const REMOVAL_MAX: u32 = 0xfff;
const REMOVALS_MAX: u32 = 65_535_u32.div_ceil(REMOVAL_MAX);

/// The part of the outer packet's payload that a fragment carries. A copy has it in its MAC.
#[derive(Clone, Copy)]
struct Part {
    offset: u16,
    /// The last fragment may be shorter.
    len: u16,
}

impl Part {
    #[inline(always)]
    fn mac(self) -> Mac {
        Mac::new(mac::REMAINDER, u64::from(self.offset) << 16 | u64::from(self.len))
    }

    #[inline(always)]
    fn of(mac: Mac) -> Self {
        Self { offset: (mac.id() >> 16) as u16, len: mac.id() as u16 }
    }

    /// The length of a frame that ends with this part, if its payload begins at `payload`.
    #[inline(always)]
    fn end(self, payload: u32) -> u32 {
        payload.wrapping_add(self.offset.into()).wrapping_add(self.len.into())
    }
}

/// Encapsulates an oversized frame, and queues its fragments. Returns an encoded verdict.
#[inline(never)]
pub fn begin(skb: *mut __sk_buff, way: &Way) -> i32 {
    let can_split = segment(&TcContext::new(skb)) == 0 && checksum::finish(skb) != 0;

    // Over IPv6 there is no fallback, so the resize is tried only with the outer headers. Without
    // them, early releases of Linux 6.1 refuse it for a fragment from the VXLAN device.
    if config().is_ok_and(guard::is_over_v6) {
        if !can_split {
            return encode(Err(Counter::DropTooBig));
        }
        return match over_v6::wrap(skb, way) {
            0 if is_resizable(skb) == 0 => encode(Err(Counter::DropTooBig)),
            0 => queue_fragments(skb, over_v6::PAYLOAD as u32, over_v6::CHUNK),
            code => code,
        };
    }

    if !can_split || is_resizable(skb) == 0 || over_v4::make_room(skb) == 0 {
        return leave_to_device(skb, way);
    }
    match over_v4::wrap(skb, way) {
        0 => queue_fragments(skb, over_v4::PAYLOAD as u32, over_v4::chunk(way).max(CHUNK_MIN)),
        code => code,
    }
}

/// Returns 0 for a packet above about 16 KiB, and for one that is marked as encapsulated.
#[inline(never)]
fn is_resizable(skb: *mut __sk_buff) -> u32 {
    let ctx = &TcContext::new(skb);
    u32::from(resize(ctx, ctx.len()).is_ok())
}

/// Sends a frame that cannot be split over IPv4. The routers on the path may still fragment it.
#[inline(never)]
fn leave_to_device(skb: *mut __sk_buff, way: &Way) -> i32 {
    let ctx = &TcContext::new(skb);
    encode(config().and_then(|config| encap::to_device_v4(ctx, config, way, true)))
}

/// Loops a copy back for each `chunk` bytes from the offset `payload` on. Returns an encoded
/// verdict.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn queue_fragments(skb: *mut __sk_buff, payload: u32, chunk: u32) -> i32 {
    for index in 0..FRAGMENTS_MAX {
        let code = queue_fragment(skb, payload, chunk, index);
        if code != SPLIT {
            return code;
        }
    }
    encode(Err(Counter::DropTooBig))
}

/// Loops one copy back, and returns [`SPLIT`] if more must follow. The packet itself is the last
/// copy. This function is global, so that the verifier does not walk it for each fragment.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn queue_fragment(skb: *mut __sk_buff, payload: u32, chunk: u32, index: u32) -> i32 {
    let ctx = &TcContext::new(skb);
    let part = Part { offset: chunk.wrapping_mul(index) as u16, len: chunk as u16 };

    let queue = |config: &Config| {
        if part.end(payload) < ctx.len() {
            send_to_self(ctx, config, part.mac()).ok_or(Counter::DropHelper)?;
            return Ok(SPLIT);
        }

        write(ctx, 0, part.mac().words())?;
        // SAFETY: the helper takes only integers.
        unsafe { bpf::bpf_redirect(config.vxlan_ifindex, INGRESS) };
        Ok(REDIRECT)
    };
    encode(config().and_then(queue))
}

/// Sends the fragment for which [`begin`] has queued this copy. Returns an encoded verdict.
#[inline(never)]
#[unsafe(no_mangle)]
pub extern "C" fn send_fragment(skb: *mut __sk_buff) -> i32 {
    encode(config().and_then(|config| send(&TcContext::new(skb), config)))
}

#[inline(always)]
fn send(ctx: &TcContext, config: &Config) -> Verdict {
    let part = Part::of(Mac::from_words(read(ctx, 0).ok_or(Counter::DropHelper)?));
    let link = match is_ipv6(ctx) {
        true => over_v6::cut(ctx, config, part)?,
        false => over_v4::cut(ctx, config, part)?,
    };

    mark(ctx);
    // SAFETY: the helper accepts a null next hop, and then looks it up itself.
    unsafe { bpf::bpf_redirect_neigh(link, core::ptr::null_mut(), 0, 0) };
    Ok(REDIRECT)
}

/// Leaves only `part` of the payload that begins at the offset `payload`, and returns whether more
/// had followed. An IPv6 fragment header is overwritten.
///
/// The end goes first, because early releases of Linux 6.1 cannot cut it off after a removal.
#[inline(always)]
fn keep(ctx: &TcContext, payload: usize, part: Part) -> Result<bool, Counter> {
    let end = part.end(payload as u32);
    let has_more = ctx.len() > end;
    if has_more {
        resize(ctx, end)?;
    }

    let mut left = u32::from(part.offset);
    for _ in 0..REMOVALS_MAX {
        if left == 0 {
            break;
        }

        let step = left.min(REMOVAL_MAX);
        let by = (step as i32).wrapping_neg();
        ctx.adjust_room(by, BPF_ADJ_ROOM_NET, 0).map_err(|_| Counter::DropHelper)?;
        left = left.wrapping_sub(step);
    }

    pull(ctx, payload);
    Ok(has_more)
}
