//! Checksums that the kernel has left for a device to finish (`CHECKSUM_PARTIAL`).
//!
//! Once the frame is encrypted, a device would write such a checksum into the ciphertext and
//! corrupt it. So that state must be detected and cleared. No BPF helper does either, so this
//! module uses side effects of other helpers. The kernel tests check these side effects on each
//! kernel.

use aya_ebpf::{
    bindings::{__sk_buff, bpf_adj_room_mode::BPF_ADJ_ROOM_MAC},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_core::checksum;

use super::cipher::Text;
use crate::packet::{L3, opaque, read};

/// The offset of the EtherType.
const ETHERTYPE: usize = L3 - 2;
/// The maximum number of bytes that `bpf_csum_diff` takes in Linux 6.1.
const CHUNK: usize = 512;

/// Returns 1 if the frame's checksum is offloaded and still unfinished, or if that cannot be
/// determined. Otherwise returns 0.
///
/// To find out, this asks `bpf_l4_csum_replace` to update the EtherType as if it were a checksum.
/// The helper skips the update if, and only if, the frame's checksum is unfinished. Any field would
/// show that. The EtherType is used because it is never 0 or 0xffff, so the inverse update restores
/// it exactly.
#[inline(never)]
pub fn is_pending(skb: *mut __sk_buff) -> u32 {
    let ctx = TcContext::new(skb);
    let Some(before) = read::<u16>(&ctx, ETHERTYPE) else { return 1 };
    if ctx.l4_csum_replace(ETHERTYPE, 0, 1, 2).is_err() {
        return 1;
    }
    let Some(after) = read::<u16>(&ctx, ETHERTYPE) else { return 1 };
    u32::from(before == after || ctx.l4_csum_replace(ETHERTYPE, 1, 0, 2).is_err())
}

/// Cancels the packet's checksum offload, at the cost of destroying the first `past` bytes of the
/// IP packet. Returns 0 on failure, for example if the checksummed data starts after those bytes.
///
/// The kernel cancels the offload when the start of the checksummed data is removed from the
/// packet. So this removes `past` bytes, and then inserts as many again, to keep the transport
/// header's offset where drivers and helpers expect it.
#[inline(never)]
pub fn cancel(skb: *mut __sk_buff, past: u32) -> u32 {
    let ctx = TcContext::new(skb);
    let resize = |by| ctx.adjust_room(by, BPF_ADJ_ROOM_MAC, 0).is_ok();
    let past = past as i32;
    u32::from(resize(-past) && resize(past) && is_pending(skb) == 0)
}

/// Computes the checksum that the kernel left for the device to finish. It covers `len` bytes of
/// the frame in `text`, beginning at offset `start`.
///
/// `start` must be below 128, and the checksum field must already hold the sum of the
/// pseudo-header. The eight bytes after the range are overwritten.
#[inline(always)]
pub fn finished(text: &mut Text, start: usize, len: usize) -> u16 {
    text.write(start + len, [0]);
    let start = opaque(opaque(start) & 127);
    let (mut rest, mut sum) = (len.next_multiple_of(4), 0);
    for chunk in 0..3 {
        let size = rest.min(CHUNK);
        let from = text.start().wrapping_add(start + chunk * CHUNK).cast();
        let bounded = opaque(opaque(size) & (2 * CHUNK - 4)) as u32;
        // SAFETY: every chunk ends within the `text` buffer.
        sum = unsafe { bpf::bpf_csum_diff(core::ptr::null_mut(), 0, from, bounded, sum) } as u32;
        rest -= size;
        if rest == 0 {
            break;
        }
    }
    // In UDP, zero would mean that there is no checksum (RFC 768).
    match !checksum::fold(sum) {
        0 => u16::MAX,
        checksum => checksum,
    }
}
const _: () = assert!(mesh_ebpf_abi::esp::FRAME_MAX <= 3 * CHUNK);
