//! `cipher_test`: runs test vectors through the cipher. It is never attached.
//! `mesh_ebpf_abi::esp::cipher_test` has the packet format.

use aya_ebpf::{bindings::__sk_buff, helpers::generated as bpf};
use mesh_ebpf_abi::esp::cipher_test::{
    AAD, AAD_LEN, AAD_MAX, DECRYPT, DIRECTION, DONE, ENCRYPT, FORGED, KEY, MALFORMED, NONCE, TAG,
    TEXT_LEN, TEXT_MAX,
};

use super::{Buffer, ESP_SCRATCH, cipher::helper_len, load};
use crate::scratch;

/// Runs the test vector in the packet. Returns `DONE`, `FORGED` or `MALFORMED`.
#[inline(always)]
pub fn run(skb: *mut __sk_buff) -> u32 {
    let Some(mut buffer) = scratch::claim_atomically(&ESP_SCRATCH) else { return MALFORMED };
    let buffer = &mut *buffer;
    if begin(skb, buffer) == 0 {
        return MALFORMED;
    }
    fetch(skb, buffer, AAD);
    buffer.cipher.absorb(&mut buffer.text);
    // The cipher has absorbed the additional authenticated data, and the message comes next.
    // `frame_len` is only spare storage here. The swap moves the message's length into
    // `cipher.len`, and saves the additional data's length in `frame_len`.
    core::mem::swap(&mut buffer.cipher.len, &mut buffer.frame_len);
    fetch(skb, buffer, AAD + load!(buffer.frame_len));
    let aad_len = load!(buffer.frame_len);
    if load!(buffer.sa) == u32::from(ENCRYPT) {
        buffer.cipher.encrypt(aad_len, &mut buffer.text);
        let tag = buffer.text.at(load!(buffer.cipher.len));
        // SAFETY: the buffer has at least 16 bytes after any address that `Text::at` returns.
        unsafe { bpf::bpf_skb_store_bytes(skb, TAG as u32, tag.cast(), 16, 0) };
    } else if !buffer.cipher.decrypt(aad_len, &mut buffer.text) {
        return FORGED;
    }
    store(skb, buffer);
    DONE
}

/// Checks the packet, and sets the cipher up with its key and nonce. Returns 0 if it is malformed.
#[inline(never)]
fn begin(skb: *mut __sk_buff, buffer: &mut Buffer) -> u32 {
    let start = buffer.text.start();
    // SAFETY: `buffer.text` is longer than the packet's fixed fields, and each field's offset is
    // aligned for its type.
    let (direction, aad_len, text_len) = unsafe {
        if bpf::bpf_skb_load_bytes(skb.cast(), 0, start.cast(), AAD as u32) != 0 {
            return 0;
        }
        let len = |at| usize::from(u16::from_be(*start.add(at).cast::<u16>()));
        buffer.cipher.nonce = *start.add(NONCE).cast();
        (*start.add(DIRECTION), len(AAD_LEN), len(TEXT_LEN))
    };
    // SAFETY: the context is valid for the program's run.
    let present = unsafe { (*skb).len } as usize;
    if !matches!(direction, ENCRYPT | DECRYPT)
        || aad_len > AAD_MAX
        || text_len > TEXT_MAX
        || AAD + aad_len + text_len > present
    {
        return 0;
    }
    (buffer.sa, buffer.cipher.len, buffer.frame_len) = (direction.into(), aad_len, text_len);
    // SAFETY: the key is among the bytes that were loaded.
    buffer.cipher.begin(unsafe { &*start.add(KEY).cast() });
    1
}

/// Copies `cipher.len` bytes from `offset` in the packet to `buffer.text`, and appends the packet's
/// authentication tag.
#[inline(never)]
fn fetch(skb: *mut __sk_buff, buffer: &mut Buffer, offset: usize) {
    let len = load!(buffer.cipher.len);
    // SAFETY: `buffer.text` has room for any length that `helper_len` gives, and for 16 bytes after
    // any offset. `begin` has checked that the packet has these bytes.
    unsafe {
        if len != 0 {
            let to = buffer.text.start().cast();
            bpf::bpf_skb_load_bytes(skb.cast(), offset as u32, to, helper_len(len));
        }
        bpf::bpf_skb_load_bytes(skb.cast(), TAG as u32, buffer.text.at(len).cast(), 16);
    }
}

/// Writes the cipher's output over its input in the packet.
#[inline(never)]
fn store(skb: *mut __sk_buff, buffer: &mut Buffer) {
    let (offset, len) = (AAD + load!(buffer.frame_len), load!(buffer.cipher.len));
    if len != 0 {
        let from = buffer.text.start().cast();
        // SAFETY: `buffer.text` has room for any length that `helper_len` gives.
        unsafe { bpf::bpf_skb_store_bytes(skb, offset as u32, from, helper_len(len), 0) };
    }
}
