//! Checksums that the kernel has left for a device to finish (`CHECKSUM_PARTIAL`).
//!
//! No device can finish a checksum that is encrypted, and it would write its result into the
//! ciphertext. No helper reads or clears that state, so both are done by side effects of other
//! helpers. The kernel tests check these side effects on each kernel.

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

/// Returns 0 if no checksum of the frame is left to finish. A failure counts as an unfinished one.
///
/// `bpf_l4_csum_replace` leaves a field alone if the packet's checksum is unfinished, and does not
/// care which field it is given. The EtherType is a suitable field, since it is neither of the two
/// zeros of one's complement, and so the inverse change restores it.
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

/// Withdraws the request to finish a checksum, and overwrites `past` bytes from the IP header on.
/// Returns 0 if the request remains, as it does if the checksum starts further into the frame.
///
/// The kernel forgets the request when the bytes at which the checksum starts are removed. Putting
/// as many back leaves the offset of the transport header where drivers and helpers expect it.
#[inline(never)]
pub fn cancel(skb: *mut __sk_buff, past: u32) -> u32 {
    let ctx = TcContext::new(skb);
    let resize = |by| ctx.adjust_room(by, BPF_ADJ_ROOM_MAC, 0).is_ok();
    let past = past as i32;
    u32::from(resize(-past) && resize(past) && is_pending(skb) == 0)
}

/// The checksum of the `len` bytes of the text at `start`, which is below 128, as a device would
/// finish it: the checksum's field holds the sum of the pseudo-header. Overwrites the eight bytes
/// after them.
#[inline(always)]
pub fn finished(text: &mut Text, start: usize, len: usize) -> u16 {
    text.write(start + len, [0]);
    let start = opaque(opaque(start) & 127);
    let (mut rest, mut sum) = (len.next_multiple_of(4), 0);
    for chunk in 0..3 {
        let size = rest.min(CHUNK);
        let from = text.start().wrapping_add(start + chunk * CHUNK).cast();
        let bounded = opaque(opaque(size) & (2 * CHUNK - 4)) as u32;
        // SAFETY: the text is longer than any of these chunks can reach.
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
