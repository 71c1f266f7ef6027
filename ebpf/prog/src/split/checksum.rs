//! Finishes an offloaded checksum, because a device cannot do so once the packet is fragmented.

use aya_ebpf::{bindings::__sk_buff, helpers::generated as bpf, programs::TcContext};
use mesh_ebpf_core::{
    checksum,
    family::{Address, V6},
    wire::{PROTOCOL_TCP, PROTOCOL_UDP},
};

use crate::{
    esp::offload,
    ip::Family,
    packet::{L3, is_ipv6, opaque},
    translate::{TCP_CHECKSUM, UDP_CHECKSUM},
};

/// How many bytes each `bpf_csum_diff` call sums when an offloaded checksum is computed.
const BLOCK: usize = 256;
/// The largest packet whose checksum this code can compute, in units of `BLOCK` bytes. It is enough
/// for a jumbo frame.
const BLOCKS: usize = 36;

/// Returns 0 if the checksum stays offloaded. The packet is then unchanged.
#[inline(never)]
pub fn finish(skb: *mut __sk_buff) -> u32 {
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
        let checksum = checksum_to_end(skb, start as u32) as u16;

        // The offload cannot be cancelled if it belongs to a packet inside a task's own tunnel.
        if checksum == 0 || cancel(skb, past) == 0 {
            return None;
        }
        ctx.store(field, &checksum, 0).ok()
    };
    u32::from(offload::is_pending(skb) == 0 || finish().is_some())
}

/// Cancels the packet's checksum offload. [`offload::cancel`] destroys the start of the IP packet,
/// so this saves those bytes and restores them. Returns 0 on failure.
#[inline(never)]
fn cancel(skb: *mut __sk_buff, past: u32) -> u32 {
    let ctx = TcContext::new(skb);
    let Ok(first) = ctx.load::<[u64; V6::PAST_CHECKSUM as usize / 8]>(L3) else { return 0 };

    let is_cancelled = offload::cancel(skb, past) != 0;
    let is_restored = ctx.store(L3, &first, 0).is_ok();
    u32::from(is_cancelled && is_restored)
}

/// Computes the checksum of the packet from offset `start` to its end. A valid result is never 0,
/// so 0 means failure.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn checksum_to_end(skb: *mut __sk_buff, start: u32) -> u32 {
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
