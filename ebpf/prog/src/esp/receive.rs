//! Decrypts incoming ESP packets in BPF, if their SA is in the BPF maps. This is a step of the
//! programs `from_uplink` and `from_bare`.
//!
//! A decrypted frame goes to the TAP's ingress, as if the packet process had written it. Any other
//! packet is either dropped, or passed unchanged to the stack and so to the packet process.

use core::intrinsics::{AtomicOrdering::SeqCst, atomic_cxchg, atomic_xadd};

use aya_ebpf::{
    bindings::{__sk_buff, BPF_CSUM_LEVEL_RESET, BPF_F_INVALIDATE_HASH},
    helpers::generated as bpf,
    programs::TcContext,
};
use mesh_ebpf_abi::{
    CONFIG_ENCRYPTED_DEVICE, Config, Counter,
    esp::{Destination, Inbound, PLACES, Peer, inbound_index, window},
};
use mesh_ebpf_core::{
    ecn,
    esp::{self, Content, TAG, TUNNEL, Tunnel},
    guard,
    path::{self, BULK_HOLD_NS, SMALL_HOLD_NS},
    wire::{EthHeader, PROTOCOL_UDP},
};

use super::{
    AAD_LEN, Buffer, ESP_INBOUND, ESP_PEERS, ESP_SCRATCH, add, cipher::helper_len, is_enabled,
    load, offload, shortcut,
};
use crate::{
    ip::{Family, Head, shape},
    maps::{ENDPOINTS, config, count, get},
    packet::{
        DECRYPT, DECRYPTED, L3_DEVICE, Outer, PASS, Verdict, add_ethernet, encode, opaque, segment,
        to_ingress,
    },
    scratch, trace,
};

/// Decryption runs as a series of stages. A stage returns either the packet's verdict, or this
/// value to continue with the next stage.
const NEXT: i32 = 0;
/// An invalid index of [`ESP_INBOUND`], which means that no SA was found.
const NO_SA: u32 = u32::MAX;
/// The maximum number of compare-and-swap attempts to record a packet in the replay window.
const ATTEMPTS: usize = 4;

/// The verdict on a packet that is not for a published port: `DECRYPT` if it may be ESP that BPF
/// can decrypt, and otherwise `PASS`.
#[inline(always)]
pub fn or_pass<A: Family>(config: &Config, Head { tuple, shape }: &Head<A>) -> Verdict {
    let esp = !A::IS_V6
        && is_enabled()
        && tuple.dport_be == config.esp_port_be
        && tuple.protocol == PROTOCOL_UDP
        && *shape == shape::TRANSPORT
        && guard::is_vtep_any(config, tuple.dst);
    Ok(if esp { DECRYPT } else { PASS })
}

/// Tries to decrypt the packet whose IP header is at offset `at`. Returns an encoded verdict.
#[inline(always)]
pub fn run(skb: *mut __sk_buff, at: usize) -> i32 {
    let sa = find(skb, at);
    if sa == NO_SA {
        return PASS;
    }
    let Some(mut buffer) = scratch::claim_atomically(&ESP_SCRATCH) else { return PASS };
    let buffer = &mut *buffer;
    buffer.sa = sa;
    let mut code = copy(skb, at, buffer);
    if code == NEXT {
        code = decrypt(buffer);
    }
    if code == NEXT {
        code = accept(buffer);
    }
    if code == NEXT { deliver(skb, at, buffer) } else { code }
}

/// Returns the index of the packet's SA in `ESP_INBOUND`, or [`NO_SA`]. A miss is normal: the SAs
/// for bulk traffic are known only to the packet process.
#[inline(never)]
fn find(skb: *mut __sk_buff, at: usize) -> u32 {
    let mut spi_be = 0_u32;
    let offset = (at + size_of::<Outer>()) as u32;
    // SAFETY: the helper fills the four bytes, or clears them and fails.
    unsafe { bpf::bpf_skb_load_bytes(skb.cast(), offset, (&raw mut spi_be).cast(), 4) };
    // SPI 0 would match an unused entry.
    if spi_be == 0 {
        return NO_SA;
    }
    let holds = |index: &u32| {
        ESP_INBOUND.get_ptr_mut(*index).is_some_and(|sa| load!((*sa).spi_be) == spi_be)
    };
    (0..PLACES).map(|nth| inbound_index(u32::from_be(spi_be), nth)).find(holds).unwrap_or(NO_SA)
}

/// The packet's SA.
#[inline(always)]
fn inbound(buffer: &Buffer) -> Result<*mut Inbound, Counter> {
    ESP_INBOUND.get_ptr_mut(load!(buffer.sa)).ok_or(Counter::DropHelper)
}

/// The packet's sender.
#[inline(always)]
fn sender(buffer: &Buffer) -> Result<*mut Peer, Counter> {
    ESP_PEERS.get_ptr_mut(load!(buffer.peer)).ok_or(Counter::DropHelper)
}

/// Returns a pointer into the SA's replay window, and the packet's sequence number. The pointer is
/// to the word that tracks that number.
#[inline(always)]
fn window_of(sa: *mut Inbound, buffer: &Buffer) -> (*mut u64, u32) {
    let sequence = u32::from_be(load!(buffer.headers.sequence_be));
    let index = opaque(window::index(sequence)) % window::WORDS;
    // SAFETY: the entry lives as long as the map, and the index is within its window.
    (unsafe { (&raw mut (*sa).window).cast::<u64>().add(index) }, sequence)
}

/// Copies the packet into the buffer, unless it is a replay or must go to the packet process.
#[inline(never)]
fn copy(skb: *mut __sk_buff, at: usize, buffer: &mut Buffer) -> i32 {
    encode(try_copy(&TcContext::new(skb), at, buffer))
}

#[inline(always)]
fn try_copy(ctx: &TcContext, at: usize, buffer: &mut Buffer) -> Verdict {
    let (skb, config, sa) = (ctx.skb.skb, config()?, inbound(buffer)?);
    let to = (&raw mut buffer.headers).cast::<u8>();
    let to = to.wrapping_add(core::mem::offset_of!(super::Headers, ip)).cast();
    // SAFETY: `to` points at `headers.ip`, and `esp::HEADERS` bytes reach exactly to the end of
    // `headers`.
    if unsafe { bpf::bpf_skb_load_bytes(skb.cast(), at as u32, to, esp::HEADERS as u32) } != 0
        || config.sealed_ifindex == 0
        || config.flags & CONFIG_ENCRYPTED_DEVICE != 0
    {
        return Ok(PASS);
    }
    let (word, sequence) = window_of(sa, buffer);
    // SAFETY: the word is aligned and alive.
    //
    // Adding 0 atomically reads the word with a full memory barrier. The packet process fills in an
    // SA's entry before it sets the SPI, so the reads below see the complete entry.
    let seen = unsafe { atomic_xadd::<u64, u64, { SeqCst }>(word, opaque(0) as u64) };
    let replayed = window::record(seen, sequence) == 0;
    buffer.peer = load!((*sa).peer);
    let peer = sender(buffer)?;
    let from = Destination::decode(load!((*peer).destination));
    // An unexpected source address may mean that the peer's address has changed, which only the
    // packet process handles. So pass this packet on. Do not call `hold`, which would divert the
    // SA's later packets too: this packet is not authenticated, so anyone who knows the SPI could
    // turn off decryption in BPF.
    if !esp::is_from(&buffer.headers.ip, &buffer.headers.udp, from) {
        return Ok(PASS);
    }
    let present = (ctx.len() as usize).wrapping_sub(at);
    let len = esp::received(&buffer.headers.ip, &buffer.headers.udp, present, from);
    // Leave the packet to the packet process if it is malformed, or merged by GRO.
    let Some(len) = len.filter(|_| segment(ctx) == 0) else {
        hold(sa, BULK_HOLD_NS);
        return Ok(PASS);
    };
    if replayed {
        add!((*peer).replayed, 1);
        return Err(Counter::DropEspReplay);
    }
    buffer.cipher.len = len;
    if is_held(sa) {
        hold(sa, SMALL_HOLD_NS);
        return Ok(PASS);
    }
    let (offset, len) = ((at + esp::HEADERS) as u32, helper_len(load!(buffer.cipher.len) + TAG));
    // Resizing the packet to its current length changes nothing, but tests whether the kernel will
    // allow the resize after decryption.
    // SAFETY: `buffer.text` has room for any length that `helper_len` gives.
    let copied = unsafe {
        bpf::bpf_skb_change_tail(skb, ctx.len(), 0) == 0
            && bpf::bpf_skb_load_bytes(skb.cast(), offset, buffer.text.start().cast(), len) == 0
    };
    Ok(if copied { NEXT } else { PASS })
}

/// Diverts this SA's packets to the packet process for the given time. If BPF decrypted them, they
/// could overtake the current packet, which is going to that process.
#[inline(always)]
fn hold(sa: *mut Inbound, nanoseconds: u64) {
    let held_until = load!((*sa).held_until_ns);
    // SAFETY: the clock helper takes no arguments, and the field is aligned and alive.
    unsafe {
        let until = path::extended(held_until, bpf::bpf_ktime_get_ns(), nanoseconds);
        (&raw mut (*sa).held_until_ns).write_volatile(until);
    }
}

/// Whether `hold` is still diverting this SA's packets to the packet process, to keep them in
/// order. An expired deadline is cleared, so that later packets need not read the clock.
#[inline(always)]
fn is_held(sa: *mut Inbound) -> bool {
    let held_until = load!((*sa).held_until_ns);
    // SAFETY: the clock helper takes no arguments, and the field is aligned and alive.
    unsafe {
        if held_until == 0 {
            return false;
        }
        if bpf::bpf_ktime_get_ns() < held_until {
            return true;
        }
        (&raw mut (*sa).held_until_ns).write_volatile(0);
    }
    false
}

/// Verifies the authentication tag, and decrypts `buffer.text` in place.
#[inline(never)]
fn decrypt(buffer: &mut Buffer) -> i32 {
    encode(inbound(buffer).and_then(|sa| {
        // SAFETY: the entry lives as long as the map, and any bytes are a valid key.
        buffer.begin(unsafe { &(*sa).secret });
        if buffer.cipher.decrypt(AAD_LEN, &mut buffer.text) {
            // A program that was preempted for long may have read an erased key, which all know.
            let is_current = load!((*sa).spi_be) == load!(buffer.headers.spi_be);
            return if is_current { Ok(NEXT) } else { Err(Counter::DropHelper) };
        }
        let peer = sender(buffer)?;
        add!((*peer).forged, 1);
        Err(Counter::DropEspForged)
    }))
}

/// Records an authenticated packet in the replay window. Then checks that the sending node is
/// allowed to send the decrypted frame.
#[inline(never)]
fn accept(buffer: &mut Buffer) -> i32 {
    encode(try_accept(buffer))
}

#[inline(always)]
fn try_accept(buffer: &mut Buffer) -> Verdict {
    let len = load!(buffer.cipher.len);
    let [last] = buffer.text.read(len.wrapping_sub(8));
    let text = buffer.text.start();
    // SAFETY: `buffer.text` is aligned, and longer than these two headers.
    let (head, eth) =
        unsafe { (&*text.cast::<Tunnel>(), &mut *text.add(TUNNEL).cast::<EthHeader>()) };
    (buffer.vni, buffer.frame_len) = match esp::content(head, u64::from_le(last), len) {
        Content::Frame { vni, len } => (vni, len),
        Content::Padded => return Ok(PASS),
        Content::Invalid => (0, 0),
    };
    let (config, peer) = (config()?, sender(buffer)?);
    // The packet process must follow a peer whose ESP port has changed, as behind a NAT router.
    let port_be = Destination::decode(load!((*peer).destination)).port_be;
    if load!(buffer.headers.udp.sport_be) != port_be && !head.is_from_elsewhere() {
        return Ok(PASS);
    }
    // Record every authentic packet in the replay window, even if its content is refused below.
    if record(buffer) == 0 {
        add!((*peer).replayed, 1);
        return Err(Counter::DropEspReplay);
    }
    let admitted = if load!(buffer.frame_len) == 0 {
        Err(Counter::DropEspInner)
    } else {
        esp::admit(config, load!((*peer).node), buffer.vni, eth, |id| get!(ENDPOINTS, &id))
    };
    if let Err(reason) = admitted {
        add!((*peer).refused, 1);
        return Err(reason);
    }
    add!((*peer).rx_packets, 1);
    add!((*peer).rx_bytes, buffer.frame_len as u64);
    Ok(NEXT)
}

/// Records the packet in the replay window. Returns 0 if it is a replay, or if every
/// compare-and-swap attempt lost a race with another CPU.
#[inline(never)]
fn record(buffer: &Buffer) -> u32 {
    let Ok(sa) = inbound(buffer) else { return 0 };
    let (word, sequence) = window_of(sa, buffer);
    let mut seen = load!(*word);
    for _ in 0..ATTEMPTS {
        let recorded = window::record(seen, sequence);
        if recorded == 0 {
            break;
        }
        // SAFETY: the word is aligned and alive.
        let (found, swapped) =
            unsafe { atomic_cxchg::<u64, { SeqCst }, { SeqCst }>(word, seen, recorded) };
        if swapped {
            return 1;
        }
        seen = found;
    }
    0
}

/// Replaces the ESP packet with the decrypted frame, and redirects it to the TAP's ingress program,
/// `from_sealed`.
#[inline(never)]
fn deliver(skb: *mut __sk_buff, at: usize, buffer: &mut Buffer) -> i32 {
    encode(try_deliver(&TcContext::new(skb), at, buffer))
}

#[inline(always)]
fn try_deliver(ctx: &TcContext, at: usize, buffer: &mut Buffer) -> Verdict {
    let skb = ctx.skb.skb;
    if at == L3_DEVICE {
        add_ethernet::<u32>(ctx)?;
    }
    // A packet from a virtual link may still have its outer checksum marked for offload. Cancel
    // that, or the mark would apply to the decrypted frame.
    if offload::is_pending(skb) != 0 && offload::cancel(skb, u32::PAST_CHECKSUM) == 0 {
        return Err(Counter::DropHelper);
    }
    let frame = buffer.text.start().wrapping_add(TUNNEL);
    // SAFETY: `buffer.text` is longer than the tunnel's headers and the start of a frame.
    if ecn::is_congested(buffer.headers.ip.tos) && !ecn::mark(unsafe { &mut *frame.cast() }) {
        return Err(Counter::DropCongested);
    }
    let frame = frame.cast();
    let len = helper_len(load!(buffer.frame_len));
    // The NIC's checksum status and hash describe the outer packet, so clear them. The receiving
    // stack then verifies the inner checksum itself. `bpf_skb_change_tail` clears
    // `CHECKSUM_COMPLETE`, and `bpf_csum_level` clears `CHECKSUM_UNNECESSARY`.
    // SAFETY: `buffer.text` has room for any length that `helper_len` gives, and `skb` is this
    // program's own context.
    unsafe {
        if bpf::bpf_skb_change_tail(skb, len, 0) != 0
            || bpf::bpf_skb_store_bytes(skb, 0, frame, len, BPF_F_INVALIDATE_HASH.into()) != 0
        {
            return Err(Counter::DropHelper);
        }
        bpf::bpf_csum_level(skb, BPF_CSUM_LEVEL_RESET.into());
        (*skb).mark = 0;
    }
    count(Counter::BpfDecrypted);
    trace::mark_decrypted(skb);
    let config = config()?;
    let redirect = to_ingress(config.sealed_ifindex)?;
    Ok(if shortcut::may_skip_ingress(ctx, config) { DECRYPTED } else { redirect })
}
