//! The anti-replay window, which accepts each packet of an SA once, in any order (RFC 4303 section
//! 3.4.3).

use core::{
    fmt,
    sync::atomic::{Ordering, compiler_fence},
};

/// The number of bits in a word.
const BITS: u64 = 64;
/// The number of words in the bitmap.
const WORDS: usize = 128;

/// Records which recent sequence numbers have been received. It consists of plain words, so it can
/// live in memory that outlives the process. Zeroed memory is an empty window.
///
/// A packet's header carries only the low half of its sequence number. To receive a packet:
/// 1. [`Window::infer`] the full number and [`Window::check`] it, which is cheap;
/// 2. authenticate and decrypt the packet, whose tag covers the full number;
/// 3. [`Window::accept`] the number, and use the packet only if the number was new.
///
/// The bitmap is circular: a number's bit is the number modulo [`Window::SIZE`]. A packet that
/// arrives in order sets one bit and clears none.
#[repr(C)]
pub struct Window {
    /// The highest accepted sequence number, or 0 if there is none.
    top: u64,
    words: [u64; WORDS],
}

impl Window {
    /// How far a packet may lag behind the highest number: the window covers the numbers in
    /// `top - SIZE + 1 ..= top`.
    pub const SIZE: u64 = WORDS as u64 * BITS;

    /// An empty window.
    #[must_use]
    pub const fn new() -> Self {
        Self { top: 0, words: [0; WORDS] }
    }

    /// The highest accepted sequence number, or 0 if there is none.
    #[must_use]
    pub const fn top(&self) -> u64 {
        self.top
    }

    /// Infers the 64-bit sequence number from the low 32 bits that a packet carries.
    ///
    /// The result is the first number with those low bits, counting up from the bottom of the
    /// window (RFC 4303 appendix A). Near `u64::MAX` it may wrap to a number that [`Window::check`]
    /// rejects.
    #[must_use]
    pub const fn infer(&self, low: u32) -> u64 {
        let bottom = self.top.saturating_sub(Self::SIZE - 1);
        bottom.wrapping_add(low.wrapping_sub(bottom as u32) as u64)
    }

    /// Whether `sequence` is acceptable: it has not been received, it is not behind the window, and
    /// it is not 0, which no packet uses.
    #[must_use]
    pub const fn check(&self, sequence: u64) -> bool {
        if sequence > self.top {
            return true;
        }
        let (word, bit) = bit_position(sequence);
        sequence != 0 && self.top - sequence < Self::SIZE && self.words[word] & bit == 0
    }

    /// Records that an authentic packet with this number has been received. Returns whether the
    /// number was new. If it was not, the packet must not be used.
    ///
    /// If the process is killed during this call, the window may reject a few numbers that were
    /// never received, but it never accepts a replay.
    #[must_use]
    pub fn accept(&mut self, sequence: u64) -> bool {
        if !self.check(sequence) {
            return false;
        }
        let (word, bit) = bit_position(sequence);
        if sequence > self.top {
            let old_top = core::mem::replace(&mut self.top, sequence);
            // The bitmap is circular, so `clear` erases the bits of the oldest numbers to reuse
            // them. `top` must be written first, which puts those numbers behind the window.
            // Otherwise they could be replayed if the process were killed between the two writes.
            compiler_fence(Ordering::SeqCst);
            self.clear(old_top, sequence);
        }
        self.words[word] |= bit;
        true
    }

    /// Clears the bits of the numbers strictly between `after` and `before`.
    fn clear(&mut self, after: u64, before: u64) {
        let count = before - after - 1;
        if count == 0 {
            return;
        }
        if count >= Self::SIZE {
            self.words = [0; WORDS];
            return;
        }
        let (first, last) = (after + 1, before - 1);
        let from_first = !0 << (first % BITS);
        let to_last = !0 >> (BITS - 1 - last % BITS);
        let ((mut word, _), (end, _)) = (bit_position(first), bit_position(last));
        if first / BITS == last / BITS {
            self.words[word] &= !(from_first & to_last);
            return;
        }
        self.words[word] &= !from_first;
        loop {
            word = (word + 1) % WORDS;
            if word == end {
                break;
            }
            self.words[word] = 0;
        }
        self.words[end] &= !to_last;
    }
}

/// The index of the word that holds a number's bit, and the bit's mask.
const fn bit_position(sequence: u64) -> (usize, u64) {
    ((sequence / BITS) as usize % WORDS, 1 << (sequence % BITS))
}

impl Default for Window {
    fn default() -> Self {
        Self::new()
    }
}

impl fmt::Debug for Window {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Window").field("top", &self.top).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_number_is_accepted_once() {
        let mut window = Window::new();
        assert!(!window.accept(0));
        for sequence in [1, 3, 2, 8200, 9, 70_000, 70_000 - (Window::SIZE - 1)] {
            assert!(window.check(sequence), "{sequence}");
            assert!(window.accept(sequence), "{sequence}");
            assert!(!window.check(sequence), "{sequence}");
            assert!(!window.accept(sequence), "{sequence}");
        }
        assert!(!window.check(70_000 - Window::SIZE));
        assert_eq!(window.top(), 70_000);
    }
    /// `accept` updates the window in several writes, and the process may be killed between any
    /// two. Each intermediate state must still reject all sequence numbers that were received
    /// before.
    #[test]
    fn an_interrupted_accept_allows_no_replay() {
        let received = || (1..20_000_u64).filter(|sequence| sequence % 3 != 0);
        for ahead in [1, 2, 63, 64, 65, 1000, 8191, 8192, 8193, 20_000] {
            let mut window = Window::new();
            assert!(received().all(|sequence| window.accept(sequence)));
            let old_top = window.top;
            window.top = old_top + ahead;
            assert!(received().all(|sequence| !window.check(sequence)));
            window.clear(old_top, old_top + ahead);
            assert!(received().all(|sequence| !window.check(sequence)));
        }
    }
}
