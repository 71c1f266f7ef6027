//! Defines what is remembered about a fragmented datagram, and about its current fragment.

use mesh_ebpf_abi::Addr;
use mesh_ebpf_core::wire::EthHeader;

use crate::way::Way;

/// Identifies a fragmented datagram, by the header fields that it arrives with and by its sender.
///
/// Later fragments skip the checks that the first fragment has passed. The key therefore includes
/// the sending node and MAC, so that another sender cannot use the entry to bypass those checks.
#[derive(Clone, Copy)]
#[repr(C)]
pub(super) struct Key {
    pub(super) src: Addr,
    pub(super) dst: Addr,
    pub(super) origin: Origin,
    pub(super) id: u32,
    pub(super) protocol: u32,
}

impl Key {
    const WORDS: usize = size_of::<Self>() / 8;

    /// Stores this key as the entry's `owner`, by which readers detect that the entry was reused
    /// for another datagram. The writes are volatile so that they happen before the entry's other
    /// fields change.
    #[inline(always)]
    pub(super) fn write_to(&self, entry: *mut Entry) {
        for word in 0..Self::WORDS {
            // SAFETY: RCU keeps the entry alive, and it starts with a key, which consists of whole
            // words.
            unsafe { entry.cast::<u64>().add(word).write_volatile(self.word(word)) };
        }
    }

    /// Whether the entry still belongs to this key. The LRU map may have reused its memory for
    /// another datagram.
    #[inline(always)]
    pub(super) fn owns(&self, entry: *mut Entry) -> bool {
        // SAFETY: RCU keeps the entry alive, and it starts with a key, which consists of whole
        // words.
        let differs =
            |word| unsafe { entry.cast::<u64>().add(word).read_volatile() } ^ self.word(word);
        (0..Self::WORDS).fold(0, |bits, word| bits | differs(word)) == 0
    }

    #[inline(always)]
    fn word(&self, word: usize) -> u64 {
        // SAFETY: a key is aligned to eight bytes and has no padding, and callers pass a `word`
        // below `WORDS`.
        unsafe { core::ptr::from_ref(self).cast::<u64>().add(word).read() }
    }
}

/// Where a fragment came from. All fields are zero for an external client.
#[derive(Clone, Copy)]
#[repr(C)]
pub struct Origin {
    /// For a fragment from a tunnel, the sending node's number or IPv4 VTEP.
    pub node: u64,
    /// The frame's source MAC.
    pub mac: u64,
}

/// The state of a fragmented datagram.
#[repr(C)]
pub(super) struct Entry {
    /// The entry's key. `FRAGMENTS` is an LRU map, and may give this memory to another datagram
    /// while a BPF program still reads it. Readers check this field to detect that.
    owner: Key,
    /// The time from which the entry's expiry is counted. It is set when the entry is created, and
    /// again when the datagram's first fragment is handled.
    pub(super) since_ns: u64,
    /// The head of the list of fragments that wait for the first fragment, as a position in
    /// `HELD_FRAGMENTS`. 0 if none waits.
    pub(super) held: u64,
    /// The number of payload bytes that have passed.
    pub(super) passed: u64,
    /// The length of the whole datagram's payload. It is 0 until the final fragment has been
    /// forwarded.
    pub(super) len: u32,
    /// Where the first fragment went: a constant of [`exit`]. The fields below have the details.
    pub(super) exit: u32,
    pub(super) src: Addr,
    pub(super) dst: Addr,
    pub(super) way: Way,
    pub(super) eth: EthHeader,
}

/// The values of [`Entry::exit`].
pub(super) mod exit {
    pub const UNKNOWN: u32 = 0;
    pub const DROP: u32 = 1;
    pub const STACK: u32 = 2;
    /// The fragment went to the endpoint on this node that its destination MAC names, or to the
    /// host itself.
    pub const LOCAL: u32 = 3;
    pub const ROUTE: u32 = 4;
    pub const TUNNEL: u32 = 5;
}

/// The state that a program's steps share about the current fragment.
#[repr(C)]
pub struct Datagram {
    pub(super) key: Key,
    /// The length of the fragment's payload.
    pub(super) len: u32,
    /// If this is the datagram's final fragment, the length of the whole datagram's payload.
    /// Otherwise 0.
    pub(super) end: u32,
    /// The offset of the IP header.
    pub(super) at: u32,
    /// A constant of [`role`].
    pub role: u32,
    /// For a first fragment, where it went: a constant of [`exit`].
    pub(super) exit: u32,
    /// The template for a new entry. Only `since_ns` is ever written, so the rest stays zero.
    pub(super) blank: Entry,
}

/// The values of [`Datagram::role`].
pub mod role {
    /// The packet is not a fragment, or is not tracked.
    pub const NONE: u32 = 0;
    pub const FIRST: u32 = 1;
    /// A fragment other than the first, which must wait for the first fragment's verdict.
    pub const LATER: u32 = 2;
    /// A fragment other than the first, whose datagram may be for the host itself.
    ///
    /// If it arrives before the first fragment, it is both stored in `HELD_FRAGMENTS` and passed to
    /// the host's stack. So the host loses none of its own fragments if that buffer overflows.
    pub const LATER_OR_HOSTS: u32 = 3;
    pub const REPLAYED: u32 = 4;
}
