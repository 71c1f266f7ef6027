//! The BPF path: encrypts and decrypts isolated packets in BPF, while bulk traffic goes to the
//! packet process. `mesh_ebpf_abi::esp` describes the maps that the two share.
//!
//! A packet is copied to a [`Buffer`], processed there, and copied back.
//!
//! The verifier of Linux 6.1 walks every iteration of the cipher's loops, once for each state in
//! which it reaches them. To keep those states few, each stage is a separate function that leaves
//! its results in the buffer, whose contents the verifier does not track.

mod cipher;
pub mod cipher_test;
pub mod offload;
pub mod receive;
pub mod send;
pub mod shortcut;

use core::intrinsics::{AtomicOrdering, atomic_xadd};

use aya_ebpf::{
    Global,
    bindings::BPF_F_MMAPABLE,
    macros::map,
    maps::{Array, PerCpuArray},
};
use mesh_ebpf_abi::esp::{INBOUND_CAPACITY, Inbound, PEERS_CAPACITY, Peer, Secret};
use mesh_ebpf_core::{
    path::{BUCKETS, Bucket},
    wire::{EthHeader, Ipv4Header, UdpHeader},
};

use self::cipher::{State, Text};
use crate::{fib::NextHop, maps::load, scratch::Slots};

/// The `tc_index` of a frame that exceeds the tunnel's MTU. It tells `to_tap` to leave the frame to
/// the packet process, which can fragment the outer packet.
pub const OVERSIZED: u32 = 0x6d66;

/// Nonzero if the BPF programs may encrypt and decrypt packets themselves. The loader sets it.
#[unsafe(no_mangle)]
static ESP_ENABLED: Global<u64> = Global::new(0);

#[map]
static ESP_PEERS: Array<Peer> = Array::with_max_entries(PEERS_CAPACITY, BPF_F_MMAPABLE);
#[map]
static ESP_INBOUND: Array<Inbound> = Array::with_max_entries(INBOUND_CAPACITY, BPF_F_MMAPABLE);
/// The per-flow state that decides whether a packet is encrypted in BPF or by the packet process.
/// It is not per CPU, because a flow's packets may be sent from several CPUs.
#[map]
static ESP_BUCKETS: Array<Bucket> = Array::with_max_entries(BUCKETS, 0);
#[map]
static ESP_SCRATCH: PerCpuArray<Slots<Buffer>> = PerCpuArray::with_max_entries(1, 0);

/// Whether encryption in BPF is enabled. This is a load-time constant, so the verifier removes the
/// branch that is not taken.
#[inline(always)]
pub fn is_enabled() -> bool {
    ESP_ENABLED.load() != 0
}

/// A copy of one packet, and the state that is passed between the stages of its encryption or
/// decryption.
#[repr(C)]
struct Buffer {
    cipher: State,
    /// The length of the inner frame.
    frame_len: usize,
    /// The index in [`ESP_PEERS`].
    peer: u32,
    /// The packet's SA: an index into [`Peer::outbound`] when sending, and into [`ESP_INBOUND`]
    /// when receiving.
    sa: u32,
    /// The inner frame's network.
    vni: u32,
    /// Sending: the offset in the frame of a checksum that is still to be finished, or 0.
    checksum_at: u32,
    /// Sending: the offset in the frame of the first byte that the unfinished checksum covers.
    transport_at: u32,
    /// Sending: how far the packet's source port is above the ESP port.
    port_offset: u32,
    /// Sending: the link by which the packet leaves.
    link: u32,
    /// Sending: not 0 if `headers` has the next hop's MAC, so that `next_hop` is not needed.
    has_macs: u32,
    /// Sending: the next hop on the outgoing link.
    next_hop: NextHop,
    /// The outer headers. `text` follows them without a gap, so together they form the packet as it
    /// is on the wire.
    headers: Headers,
    text: Text,
}

/// The unencrypted headers that precede the ciphertext.
#[repr(C, align(8))]
struct Headers {
    /// Padding that aligns `ip` and the fields after it.
    unused: [u16; 3],
    eth: EthHeader,
    ip: Ipv4Header,
    udp: UdpHeader,
    spi_be: u32,
    sequence_be: u32,
    iv: [u32; 2],
}
const _: () = {
    assert!(size_of::<Headers>() == 6 + EthHeader::LEN + mesh_ebpf_core::esp::HEADERS);
    assert!(core::mem::offset_of!(Buffer, text) - core::mem::offset_of!(Buffer, headers) == 64);
};

impl Buffer {
    /// Sets up the cipher for the packet in [`Buffer::headers`] (RFC 7634 section 2). The
    /// additional data are the SPI and the extended sequence number, whose high half is 0.
    #[inline(always)]
    fn begin(&mut self, secret: &Secret) {
        let Headers { spi_be, sequence_be, iv: [high, low], .. } = self.headers;
        self.cipher.nonce = [u32::from_ne_bytes(secret.salt), high, low];
        // SAFETY: the key is the start of the secret, which is aligned as `Key` is.
        self.cipher.begin(unsafe { &*secret.key.as_ptr().cast() });
        self.cipher.absorb_block([spi_be, 0, sequence_be, 0]);
    }
}

/// The length of ESP's additional data.
const AAD_LEN: usize = 12;

/// Adds to a counter of a [`Peer`].
macro_rules! add {
    ($place:expr, $amount:expr) => {
        // SAFETY: the counter is an aligned integer in a map's entry, which outlives the program's
        // run.
        unsafe { $crate::esp::add_relaxed(&raw mut $place, $amount) }
    };
}
use add;

/// # Safety
/// `at` must be valid and aligned.
#[inline(always)]
unsafe fn add_relaxed(at: *mut u64, amount: u64) {
    // SAFETY: guaranteed by the caller.
    unsafe { atomic_xadd::<u64, u64, { AtomicOrdering::Relaxed }>(at, amount) };
}
