//! The maps of the BPF path, on which the programs encrypt and decrypt single packets.
//!
//! Both maps are arrays that the packet process maps into its memory and writes. The programs may
//! read an entry at any time, so the writer follows three rules:
//!
//! 1. It fills an entry, and then publishes it with one release store ([`Peer::node`],
//!    [`Peer::active`] or [`Inbound::spi_be`]).
//! 2. It unpublishes an entry, waits for an RCU grace period, and only then erases the entry. So no
//!    program pairs one SA's key with another SA's counter, or encrypts with an erased key.
//! 3. It writes each SA once. An SA whose entry is gone has lost its counter or its replay window,
//!    and the pair of nodes needs new keys.

#![expect(
    missing_debug_implementations,
    reason = "the entries hold keys, which must not be printed"
)]

use core::mem::size_of;

/// The name of the read-only variable (`u64`) that enables encryption in the BPF programs. If it is
/// 0, the verifier removes the cipher as dead code.
pub const ENABLED: &str = "ESP_ENABLED";
/// mmapable array of [`PEERS_CAPACITY`] [`Peer`] entries, searched by node number.
pub const PEERS: &str = "ESP_PEERS";
/// mmapable array of [`INBOUND_CAPACITY`] [`Inbound`] entries, searched by SPI (see
/// [`inbound_index`]).
pub const INBOUND: &str = "ESP_INBOUND";
/// Array of the programs to which others jump instead of passing the TAP. It is not pinned, so each
/// loaded copy of the programs has its own.
pub const SHORTCUTS: &str = "ESP_SHORTCUTS";
/// The index of `to_tap` in [`SHORTCUTS`].
pub const SHORTCUT_TO_TAP: u32 = 0;
/// The index of `from_sealed` in [`SHORTCUTS`].
pub const SHORTCUT_FROM_SEALED: u32 = 1;

/// The number of entries in [`PEERS`].
pub const PEERS_CAPACITY: u32 = 2048;
/// The number of entries in [`INBOUND`].
pub const INBOUND_CAPACITY: u32 = 4096;
/// How many consecutive array entries are searched for a peer or an inbound SA. If all of them are
/// taken, the peer or SA is not stored, and the packet process handles its packets.
pub const PLACES: u32 = 4;

/// The index of a node's `nth` candidate entry in [`PEERS`], which uses linear probing.
#[must_use]
pub const fn peer_index(node: u64, nth: u32) -> u32 {
    (node as u32).wrapping_add(nth) % PEERS_CAPACITY
}

/// The index of an SPI's `nth` candidate entry in [`INBOUND`], which uses linear probing. `spi` is
/// in host order.
#[must_use]
pub const fn inbound_index(spi: u32, nth: u32) -> u32 {
    ((spi >> 4) + nth) % INBOUND_CAPACITY
}

/// The highest sequence number that the BPF programs use. It fits in 32 bits, so the high half of
/// their 64-bit extended sequence numbers is always 0.
pub const SEQUENCE_MAX: u64 = u32::MAX as u64;

/// The packet mark (`SO_MARK`) of a probe that tests encryption in the BPF programs. They encrypt
/// such a probe even while [`Peer::verified`] is 0, and drop it if they cannot. Probes without the
/// mark go to the packet process.
pub const PROBE_MARK: u32 = 0x6d00_0000;

/// The most source ports from which a node sends, counted from its ESP port.
pub const PORTS_MAX: u16 = 16;

/// An SA's key and salt, as raw bytes from the key derivation, without any byte swapping.
#[repr(C, align(8))]
pub struct Secret {
    /// The ChaCha20 key.
    pub key: [u8; 32],
    /// The first four bytes of each nonce.
    pub salt: [u8; 4],
    /// Must be zero.
    pub pad: u32,
}

/// An outbound SA.
#[repr(C)]
pub struct Outbound {
    /// The SA's id, or 0 if the entry is erased. The BPF programs do not read it.
    pub id: u64,
    /// The last sequence number that was used. The BPF programs increment it atomically.
    pub sequence: u64,
    /// The keys.
    pub secret: Secret,
    /// The SPI.
    pub spi_be: u32,
    /// Must be zero.
    pub pad: u32,
}

/// A node with which this node shares keys.
#[repr(C)]
pub struct Peer {
    /// The node's number. While it is 0, the BPF programs do not find this entry.
    pub node: u64,
    /// Where the BPF programs send this peer's packets, encoded as a [`Destination`]. It is 0 if
    /// only the packet process can reach the peer.
    pub destination: u64,
    /// The index of the active SA in [`Peer::outbound`] plus one, or 0 if no SA is active.
    pub active: u32,
    /// Non-zero while probes show that the peer receives what the BPF programs encrypt. While it is
    /// 0, they encrypt only those probes and leave other packets to the packet process.
    pub verified: u32,
    /// Packets that the BPF programs encrypted. All counters of a peer are updated atomically.
    pub tx_packets: u64,
    /// Bytes in the inner frames of the packets counted in `tx_packets`.
    pub tx_bytes: u64,
    /// How the outer headers of this peer's packets may vary, encoded as a [`Variation`].
    pub variation: u32,
    /// Bit `n` is set when a task's packet belongs to the ESP port plus `n`. The packet process
    /// clears the bits, and probes those ports.
    pub wanted_ports: u32,
    /// Must be zero.
    pub pad: [u64; 2],
    /// Packets that the BPF programs decrypted and accepted.
    pub rx_packets: u64,
    /// Bytes in the inner frames of the packets counted in `rx_packets`.
    pub rx_bytes: u64,
    /// Packets that the replay window refused.
    pub replayed: u64,
    /// Packets that failed authentication.
    pub forged: u64,
    /// Authentic packets that were dropped because the inner frame was invalid, or the peer was not
    /// allowed to send it.
    pub refused: u64,
    /// Must be zero.
    pub more_pad: [u64; 3],
    /// The SA in use, and room for the next one.
    pub outbound: [Outbound; 2],
}

/// The address to which a peer's ESP packets are sent, and from which its packets are expected. It
/// fits in one word, so that the packet process can update it atomically when a NAT gives the peer
/// a new address or port.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Destination {
    /// The peer's IPv4 address.
    pub address_be: u32,
    /// The peer's UDP port.
    pub port_be: u16,
    /// The UDP port from which this node sends.
    pub local_port_be: u16,
}

impl Destination {
    /// Encodes the value of [`Peer::destination`].
    #[must_use]
    pub const fn encode(self) -> u64 {
        self.address_be as u64 | (self.port_be as u64) << 32 | (self.local_port_be as u64) << 48
    }

    /// Decodes the value of [`Peer::destination`].
    #[must_use]
    pub const fn decode(word: u64) -> Self {
        Self {
            address_be: word as u32,
            port_be: (word >> 32) as u16,
            local_port_be: (word >> 48) as u16,
        }
    }
}

/// How the outer headers of the packets to a peer may vary. With all zeros, every packet leaves
/// from one port and without ECN, which is what a peer of any release accepts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Variation {
    /// Bit `n` is set if packets may leave from the ESP port plus `n`.
    pub proven: u16,
    /// The number of this node's queues.
    pub queues: u8,
    /// The number of ports, which is that of the packet process's SAs for the peer.
    pub ports: u8,
    /// Whether the peer copies congestion marks to the inner packet.
    pub ecn: bool,
}

impl Variation {
    /// Encodes the value of [`Peer::variation`].
    #[must_use]
    pub const fn encode(self) -> u32 {
        self.proven as u32
            | (self.queues as u32) << 16
            | (self.ports as u32 & 31) << 24
            | (self.ecn as u32) << 31
    }

    /// Decodes the value of [`Peer::variation`].
    #[must_use]
    pub const fn decode(word: u32) -> Self {
        let (queues, ports) = ((word >> 16) as u8, (word >> 24) as u8 & 31);
        Self { proven: word as u16, queues, ports, ecn: word >> 31 != 0 }
    }

    /// How far a flow's port is above the ESP port. The packet process gets the same result: the
    /// TAP chooses a queue by the low 16 bits of the hash, and the queues take the SAs in turn.
    #[must_use]
    pub const fn port(self, hash: u32) -> u32 {
        let Some(queue) = (hash & 0xffff).checked_rem(self.queues as u32) else { return 0 };
        match queue.checked_rem(self.ports as u32) {
            Some(port) => port % PORTS_MAX as u32,
            None => 0,
        }
    }
}

/// An inbound SA.
#[repr(C)]
pub struct Inbound {
    /// The SPI. While it is 0, the BPF programs do not find this entry.
    pub spi_be: u32,
    /// The sending node's index in [`PEERS`]. That entry stays valid for as long as the BPF
    /// programs can find this SA.
    pub peer: u32,
    /// The SA's id, or 0 if the entry is erased. The BPF programs do not read it.
    pub id: u64,
    /// The keys.
    pub secret: Secret,
    /// The time (`CLOCK_MONOTONIC`, in nanoseconds) until which the BPF programs leave this SA's
    /// packets to the packet process. A packet decrypted in BPF could otherwise overtake an earlier
    /// packet that is still queued for that process.
    pub held_until_ns: u64,
    /// The replay [`window`], which the BPF programs and the packet process share.
    pub window: [u64; window::WORDS],
}

/// A replay window that needs no lock (RFC 4303 section 3.4.3, laid out as in RFC 6479).
///
/// Sequence numbers form blocks of 32. Each word holds a block's number in its high half, and the
/// block's bitmap in its low half. The block number in a word never decreases, and each update is
/// one compare-and-swap. So no sequence number is accepted twice, even if a process is killed
/// during an update. Zeroed memory is an empty window.
pub mod window {
    /// The number of words in the window. Each covers a block of 32 sequence numbers, so a packet
    /// that is up to 63 blocks behind the newest packet is never too old.
    pub const WORDS: usize = 64;

    /// The index of the replay window's word that holds the bit for this sequence number.
    #[must_use]
    pub const fn index(sequence: u32) -> usize {
        (sequence >> 5) as usize % WORDS
    }

    /// Marks `sequence` as received in a word of the replay window, and returns the new word.
    /// Returns 0 if the packet must be dropped, because its sequence number is a duplicate, is too
    /// old, or is 0.
    #[must_use]
    pub const fn record(word: u64, sequence: u32) -> u64 {
        let (block, bit) = ((sequence >> 5) as u64, 1_u64 << (sequence & 31));
        if sequence == 0 || block < word >> 32 {
            0
        } else if block > word >> 32 {
            block << 32 | bit
        } else if word & bit == 0 {
            word | bit
        } else {
            0
        }
    }
}

/// The maximum length of an inner frame that the BPF programs encrypt or decrypt, in bytes.
pub const FRAME_MAX: usize = 1514;

/// The packet format of [`prog::CIPHER_TEST`](crate::prog::CIPHER_TEST), which runs
/// ChaCha20-Poly1305 (RFC 8439) under `BPF_PROG_TEST_RUN`, whatever the value of [`ENABLED`].
///
/// | offset | bytes | field |
/// |---|---|---|
/// | 0 | 15 | zeros, because the kernel requires an Ethernet header |
/// | 15 | 1 | [`ENCRYPT`](cipher_test::ENCRYPT) or [`DECRYPT`](cipher_test::DECRYPT) |
/// | 16 | 32 | the key |
/// | 48 | 12 | the nonce |
/// | 60 | 2 | the length of the additional data, in network order |
/// | 62 | 2 | the length of the text, in network order |
/// | 64 | 16 | the tag: an output of encryption, and an input of decryption |
/// | 80 | | the additional data, and directly after it the text |
///
/// The program replaces the text in place. Either length may be 0.
///
/// It calls the same functions as the attached programs. None of them is inlined, and the symbol of
/// each contains [`SYMBOL`](cipher_test::SYMBOL). `ebpf/README.md` lists their conditional jumps.
pub mod cipher_test {
    /// The offset of the byte that selects [`ENCRYPT`] or [`DECRYPT`].
    pub const DIRECTION: usize = 15;
    /// The offset of the key.
    pub const KEY: usize = 16;
    /// The offset of the nonce.
    pub const NONCE: usize = 48;
    /// The offset of the additional data's length.
    pub const AAD_LEN: usize = 60;
    /// The offset of the length of the plaintext or ciphertext.
    pub const TEXT_LEN: usize = 62;
    /// The offset of the tag.
    pub const TAG: usize = 64;
    /// The offset of the additional data.
    pub const AAD: usize = 80;

    /// The maximum length of the additional data.
    pub const AAD_MAX: usize = 528;
    /// The maximum length of the plaintext or ciphertext.
    pub const TEXT_MAX: usize = 1536;

    /// Direction: encrypt the text and write the tag.
    pub const ENCRYPT: u8 = 0;
    /// Direction: check the tag, and then decrypt the text.
    pub const DECRYPT: u8 = 1;

    /// Return value: the packet holds the result.
    pub const DONE: u32 = 0;
    /// Return value: the tag is wrong, and the packet is unchanged.
    pub const FORGED: u32 = 1;
    /// Return value: the direction or a length is invalid, and the packet is unchanged.
    pub const MALFORMED: u32 = 2;

    /// A substring that identifies the cipher's functions in the BPF object. It occurs in all their
    /// mangled symbols, and in no other function's symbol.
    pub const SYMBOL: &str = "aead_";
}

const _: () = {
    assert!(size_of::<Secret>() == 40);
    assert!(size_of::<Outbound>() == 64);
    assert!(size_of::<Peer>() == 256);
    assert!(size_of::<Inbound>() == 576);
};
