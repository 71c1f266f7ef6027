//! ChaCha20-Poly1305 (RFC 8439 section 2.8), built from the crates `chacha20` and `poly1305`. The
//! crate that combines them needs more stack than BPF has.
//!
//! No jump and no address in the functions named `aead_*` may depend on a key or on the text.
//! `ebpf/README.md` lists their jumps, and a test checks the object against that list.

use core::mem::{MaybeUninit, transmute};

use chacha20::{ChaChaCore, KeyIvInit, R20, cipher::StreamCipherCore, variants::Ietf};
use mesh_ebpf_abi::esp::cipher_test::TEXT_MAX;
use poly1305::{
    Poly1305,
    universal_hash::{KeyInit, UniversalHash},
};

use super::load;
use crate::packet::opaque;

const CHACHA_BLOCK: usize = 64;
const POLY_BLOCK: usize = 16;
/// A mask that proves to the verifier that an offset or length is in bounds. It leaves valid values
/// unchanged. A comparison would not work, because older verifiers lose the bound when the compiler
/// copies the register.
const MASK: usize = 2047;
const _: () = assert!(TEXT_MAX + 128 < MASK && TEXT_MAX.is_multiple_of(CHACHA_BLOCK));

/// Masks `len` so that the verifier can see that it is between 1 and 2,048, and accepts it as a BPF
/// helper's size argument.
#[inline(always)]
pub fn helper_len(len: usize) -> u32 {
    opaque(opaque(opaque(len.wrapping_sub(1)) & MASK) + 1) as u32
}

/// A buffer for a plaintext or ciphertext and its tag. Offsets into it are ANDed with [`MASK`], and
/// a whole ChaCha20 block fits after the largest offset. So the verifier can see that every access
/// is in bounds.
#[repr(C)]
pub struct Text([u64; (MASK + 1 + CHACHA_BLOCK) / 8]);

impl Text {
    /// The address of a byte. At least 64 bytes of the buffer follow it.
    #[inline(always)]
    pub fn at(&mut self, offset: usize) -> *mut u8 {
        self.start().wrapping_add(opaque(opaque(offset) & MASK))
    }

    /// The address of the first byte, which is aligned to eight.
    #[inline(always)]
    pub fn start(&mut self) -> *mut u8 {
        self.0.as_mut_ptr().cast()
    }

    /// Reads `N` words at `offset`, which need not be aligned.
    #[inline(always)]
    pub fn read<const N: usize>(&mut self, offset: usize) -> [u64; N] {
        let at = self.at(offset).cast::<u64>();
        // SAFETY: `at` leaves room for eight words in the buffer. `packet::read` explains why
        // unaligned access is allowed. The reads are volatile so that LLVM does not copy byte by
        // byte.
        core::array::from_fn(|word| unsafe { at.add(word).read_volatile() })
    }

    /// Writes `N` words at `offset`, which need not be aligned.
    #[inline(always)]
    pub fn write<const N: usize>(&mut self, offset: usize, words: [u64; N]) {
        let at = self.at(offset).cast::<u64>();
        for (index, word) in words.into_iter().enumerate() {
            // SAFETY: `at` leaves room for eight words in the buffer. `packet::read` explains why
            // unaligned access is allowed. The writes are volatile so that LLVM does not copy byte
            // by byte.
            unsafe { at.add(index).write_volatile(word) };
        }
    }
}

/// A key's bytes. They are aligned, or LLVM would read them one by one.
#[repr(C, align(8))]
pub struct Key([u8; 32]);

/// The cipher's state for one message.
#[repr(C)]
pub struct State {
    keys: Keys,
    /// A buffer for Poly1305 input other than the ciphertext: the additional data or the lengths.
    block: [u64; 2],
    /// The tag that [`State::finish`] computed.
    tag: [u64; 2],
    /// The length of the plaintext or ciphertext, at most [`TEXT_MAX`].
    pub len: usize,
    /// The nonce's bytes.
    pub nonce: [u32; 3],
}

/// The secret state, which is erased after each message.
#[repr(C)]
struct Keys {
    /// The latest block of the key stream.
    stream: [u64; CHACHA_BLOCK / 8],
    /// The second half of Poly1305's key.
    s: [u64; 2],
    chacha: MaybeUninit<ChaChaCore<R20, Ietf>>,
    poly: MaybeUninit<Poly1305>,
}

impl State {
    /// Initialises the cipher for one message, with `key` and [`State::nonce`]. The caller must
    /// next feed the additional authenticated data to Poly1305.
    #[inline(always)]
    pub fn begin(&mut self, key: &Key) {
        aead_chacha_init(self, key);
        aead_chacha_block(self);
        aead_poly_init(self);
    }

    /// Authenticates one block.
    #[inline(always)]
    pub fn absorb_block(&mut self, [a, b, c, d]: [u32; 4]) {
        let join = |low, high| u64::from(low) | u64::from(high) << 32;
        self.block = [join(a, b), join(c, d)];
        aead_poly_block(&mut self.keys, &self.block);
    }

    /// Feeds the first [`State::len`] bytes of `text` to Poly1305. The next 16 bytes are
    /// overwritten with zero padding.
    #[inline(always)]
    pub fn absorb(&mut self, text: &mut Text) {
        aead_absorb(self, text);
    }

    /// Encrypts the text, and writes the tag after it.
    #[inline(always)]
    pub fn encrypt(&mut self, aad_len: usize, text: &mut Text) {
        aead_xor(self, text);
        self.finish(aad_len, text);
        text.write(load!(self.len), self.tag);
        aead_erase(self);
    }

    /// Verifies the tag that follows the ciphertext. If it is valid, decrypts in place and returns
    /// `true`.
    #[inline(always)]
    pub fn decrypt(&mut self, aad_len: usize, text: &mut Text) -> bool {
        let received = text.read(load!(self.len));
        self.finish(aad_len, text);
        let [low, high] = received;
        let authentic = aead_compare(self, low, high) == 0;
        if authentic {
            aead_xor(self, text);
        }
        aead_erase(self);
        authentic
    }

    #[inline(always)]
    fn finish(&mut self, aad_len: usize, text: &mut Text) {
        aead_absorb(self, text);
        self.absorb_block([aad_len as u32, 0, load!(self.len) as u32, 0]);
        aead_poly_finish(self);
    }
}

#[inline(never)]
fn aead_chacha_init(state: &mut State, Key(key): &Key) {
    // SAFETY: the three words are twelve bytes.
    let nonce: &[u8; 12] = unsafe { &*state.nonce.as_ptr().cast() };
    state.keys.chacha.write(ChaChaCore::new(key.into(), nonce.into()));
}

/// Puts the next block of the key stream into [`Keys::stream`].
#[inline(never)]
fn aead_chacha_block(state: &mut State) {
    let Keys { chacha, stream, .. } = &mut state.keys;
    // SAFETY: `begin` has set the cipher up, and the eight words are 64 bytes.
    let (chacha, block): (_, &mut [u8; CHACHA_BLOCK]) =
        unsafe { (chacha.assume_init_mut(), &mut *stream.as_mut_ptr().cast()) };
    chacha.write_keystream_block(block.into());
}

/// Initialises Poly1305 with a key from the ChaCha20 key stream.
///
/// Poly1305 ends by adding `s`, the second half of its key, to the hash. In the `poly1305` crate,
/// LLVM compiles one carry of that addition to a branch on secret data, which is not constant-time.
/// So the crate gets a key with `s` set to zero, and [`aead_poly_finish`] adds the real `s`.
#[inline(never)]
fn aead_poly_init(state: &mut State) {
    let Keys { stream, s, poly, .. } = &mut state.keys;
    *s = [stream[2], stream[3]];
    // SAFETY: four `u64` are 32 bytes, and `Poly1305` consists of exactly 14 `u32`. The writes are
    // volatile so that LLVM does not merge those that store zero into a `memset` call.
    unsafe {
        let key: [u8; 32] = transmute([stream[0], stream[1], 0, 0]);
        let words: [u32; 14] = transmute(Poly1305::new(&key.into()));
        for (index, word) in words.into_iter().enumerate() {
            poly.as_mut_ptr().cast::<u32>().add(index).write_volatile(word);
        }
    }
}

#[inline(never)]
fn aead_poly_block(keys: &mut Keys, block: &[u64; 2]) {
    // SAFETY: `begin` has set Poly1305 up, and the two words are 16 bytes.
    let (poly, block): (_, &[u8; POLY_BLOCK]) =
        unsafe { (keys.poly.assume_init_mut(), &*block.as_ptr().cast()) };
    poly.update(core::slice::from_ref(block.into()));
}

/// Computes [`State::tag`].
#[inline(never)]
fn aead_poly_finish(state: &mut State) {
    // SAFETY: `begin` has set Poly1305 up, and nothing uses it after this.
    let poly = unsafe { state.keys.poly.assume_init_read() };
    let h = u128::from_le_bytes(poly.finalize().into());
    let ([s0, s1], h0, h1) = (state.keys.s, h as u64, (h >> 64) as u64);
    // Add 32 bits at a time in 64-bit registers, so that each carry lands in the high half.
    // `opaque` hides this from the compiler, which would otherwise branch on the secret carry.
    let add = |a: u64, b: u64, below: u64| {
        opaque(opaque(a as u32 as usize) + b as u32 as usize + (below >> 32) as usize) as u64
    };
    let t0 = add(h0, s0, 0);
    let t1 = add(h0 >> 32, s0 >> 32, t0);
    let t2 = add(h1, s1, t1);
    let t3 = add(h1 >> 32, s1 >> 32, t2);
    state.tag = [t0 & 0xffff_ffff | t1 << 32, t2 & 0xffff_ffff | t3 << 32];
}

/// Returns 0 if the computed tag equals these two words.
#[inline(never)]
fn aead_compare(state: &State, low: u64, high: u64) -> usize {
    opaque((state.tag[0] ^ low) as usize) | opaque((state.tag[1] ^ high) as usize)
}

/// Calls `each` with the offset of every block of the message. The verifier needs the loop's
/// constant bound, so `opaque` keeps the compiler from removing that bound or unrolling the loop.
#[inline(always)]
fn blocks(state: &mut State, size: usize, mut each: impl FnMut(&mut State, usize)) {
    let mut offset = opaque(0);
    while offset < TEXT_MAX && offset < load!(state.len) {
        each(state, offset);
        offset = opaque(offset + size);
    }
}

/// Applies the key stream to the text, up to the end of its last block.
#[inline(never)]
fn aead_xor(state: &mut State, text: &mut Text) {
    blocks(state, CHACHA_BLOCK, |state, offset| {
        aead_chacha_block(state);
        let at = text.start().wrapping_add(offset).cast::<u64>();
        for (index, word) in state.keys.stream.iter().enumerate() {
            // SAFETY: the block is aligned, and ends within `TEXT_MAX`.
            unsafe { *at.add(index) ^= word };
        }
    });
}

/// Authenticates the text, padded with zeros to whole blocks.
#[inline(never)]
fn aead_absorb(state: &mut State, text: &mut Text) {
    text.write(load!(state.len), [0; 2]);
    blocks(state, POLY_BLOCK, |state, offset| {
        // SAFETY: the block is aligned, and ends within `TEXT_MAX`.
        aead_poly_block(&mut state.keys, unsafe { &*text.start().add(offset).cast() });
    });
}

/// Erases the keys and the computed tag. After a failed check, that tag is the valid one for the
/// forged message, so it must not leak.
#[inline(never)]
fn aead_erase(state: &mut State) {
    let keys = (&raw mut state.keys).cast::<u64>();
    // SAFETY: `Keys` is aligned to eight, so it consists of whole words. Volatile, or LLVM would
    // call `memset`.
    unsafe {
        for word in 0..size_of::<Keys>() / 8 {
            keys.add(word).write_volatile(0);
        }
        (&raw mut state.tag[0]).write_volatile(0);
        (&raw mut state.tag[1]).write_volatile(0);
    }
}
