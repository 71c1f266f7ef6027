//! The internet checksum (RFC 1071), fast enough to cover every byte of bulk traffic.
//!
//! The 16-bit words are summed in native byte order. A ones' complement sum works in either order
//! as long as the order is consistent, and converting once at the end is cheaper than converting
//! every word.

/// A multiple of the bytes that one turn of the vectorised loop sums.
const BLOCK: usize = 64;
/// The 16-bit halves of so many bytes' words sum to less than 2³².
const PART: usize = 4 << 16;
/// Inputs of at least this length are summed with vector operations. For shorter inputs, adding up
/// the lanes at the end costs more than vectorising saves.
const LONG: usize = 4 * BLOCK;

/// A ones' complement sum that is not yet folded to 16 bits. The parts of a packet may be added in
/// any order, provided that all but the last have an even length.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Sum(u64);

impl Sum {
    /// Sums `bytes`. An odd length is padded with a zero byte.
    #[must_use]
    pub fn of(bytes: &[u8]) -> Self {
        if bytes.len() < LONG {
            return Self(words(bytes));
        }

        bytes.chunks(PART).fold(Self(0), |sum, part| sum.plus(Self(vectorised(part))))
    }

    /// The sum of a 16-bit number in network byte order.
    #[must_use]
    pub fn of_u16(number: u16) -> Self {
        Self(u64::from(number.to_be()))
    }

    /// The sum of a 32-bit number in network byte order.
    #[must_use]
    pub fn of_u32(number: u32) -> Self {
        Self(u64::from(number.to_be()))
    }

    /// Adds two sums.
    #[must_use]
    pub fn plus(self, other: Self) -> Self {
        Self(u64::from(self.fold32()) + u64::from(other.fold32()))
    }

    fn fold32(self) -> u32 {
        let sum = (self.0 & 0xffff_ffff) + (self.0 >> 32);
        ((sum & 0xffff_ffff) + (sum >> 32)) as u32
    }

    /// The sum folded to 16 bits, as the two bytes that go into a packet.
    #[must_use]
    pub fn folded(self) -> [u8; 2] {
        let sum = self.fold32();
        let sum = (sum & 0xffff) + (sum >> 16);
        let sum = (sum & 0xffff) + (sum >> 16);
        (sum as u16).to_ne_bytes()
    }

    /// The checksum: the value that brings the total sum to −0 (`0xffff`).
    #[must_use]
    pub fn checksum(self) -> [u8; 2] {
        self.folded().map(|byte| !byte)
    }

    /// Whether the summed data contains a correct checksum.
    #[must_use]
    pub fn is_valid(self) -> bool {
        self.folded() == [0xff; 2]
    }
}

/// Sums at most [`PART`] bytes, in a plain reduction that the compiler vectorises. One accumulator
/// adds whole 32-bit words, and another adds their high halves. The sum of the low halves is
/// recovered at the end by subtraction. That takes three vector operations per word, whereas
/// widening the words would take four.
fn vectorised(bytes: &[u8]) -> u64 {
    let (blocks, rest) = bytes.as_chunks::<BLOCK>();
    let mut whole = 0u32;
    let mut high = 0u32;

    for word in blocks.as_flattened().as_chunks::<4>().0 {
        let word = u32::from_ne_bytes(*word);
        whole = whole.wrapping_add(word);
        high = high.wrapping_add(word >> 16);
    }

    let low = whole.wrapping_sub(high << 16);
    u64::from(low) + u64::from(high) + u64::from(Sum(words(rest)).fold32())
}

/// Sums 64-bit words with end-around carry. Once folded, the result equals the ones' complement sum
/// of 16-bit words, because 2⁶⁴ − 1 is a multiple of 2¹⁶ − 1.
#[inline]
fn words(bytes: &[u8]) -> u64 {
    let add = |sum: u64, word: u64| {
        let (sum, carry) = sum.overflowing_add(word);
        sum + u64::from(carry)
    };
    let (words, rest) = bytes.as_chunks::<8>();
    let mut sum = words.iter().fold(0, |sum, word| add(sum, u64::from_ne_bytes(*word)));
    let (words, rest) = rest.as_chunks::<4>();
    for word in words {
        sum = add(sum, u32::from_ne_bytes(*word).into());
    }
    let (words, rest) = rest.as_chunks::<2>();
    for word in words {
        sum = add(sum, u16::from_ne_bytes(*word).into());
    }
    match rest {
        [last] => add(sum, u16::from_ne_bytes([*last, 0]).into()),
        _ => sum,
    }
}

/// Copies `from` to `to` and returns the sum of the bytes. Panics if the lengths differ.
pub fn copy(from: &[u8], to: &mut [u8]) -> Sum {
    to.copy_from_slice(from);
    // Sum the source: reading just-written bytes at a different width would stall the processor.
    Sum::of(from)
}

/// The sum of a pseudo-header (RFC 9293 section 3.1, RFC 8200 section 8.1). `addresses` holds both
/// addresses as they appear in the packet. `len` is the length of the TCP or UDP header and its
/// payload.
#[must_use]
pub fn pseudo(addresses: &[u8], protocol: u8, len: usize) -> Sum {
    Sum::of(addresses).plus(Sum::of_u16(protocol.into())).plus(Sum::of_u32(len as u32))
}

#[cfg(test)]
pub(crate) mod tests {
    use proptest::prelude::*;

    use super::*;

    /// The plain word-by-word algorithm of RFC 1071.
    pub(crate) fn naive(bytes: &[u8]) -> u16 {
        let mut sum = 0u32;
        for pair in bytes.chunks(2) {
            sum += u32::from(pair[0]) << 8 | u32::from(*pair.get(1).unwrap_or(&0));
            if sum > 0xffff {
                sum -= 0xffff;
            }
        }
        sum as u16
    }

    proptest! {
        #[test]
        fn sums_match_the_reference(bytes in prop::collection::vec(any::<u8>(), 0..2000)) {
            let sum = u16::from_be_bytes(Sum::of(&bytes).folded());
            prop_assert_eq!(sum, naive(&bytes));
        }

        #[test]
        fn parts_add_up(
            words in prop::collection::vec(any::<[u8; 2]>(), 0..100),
            rest in prop::collection::vec(any::<u8>(), 0..100),
        ) {
            let first = words.concat();
            let whole = [&first[..], &rest].concat();
            let parts = Sum::of(&first).plus(Sum::of(&rest));
            prop_assert_eq!(parts.folded(), Sum::of(&whole).folded());
            let mut copied = vec![0; rest.len()];
            prop_assert_eq!(copy(&rest, &mut copied).folded(), Sum::of(&rest).folded());
            prop_assert_eq!(copied, rest);
        }
    }

    #[test]
    fn long_inputs_of_all_ones_do_not_overflow() {
        // All-ones bytes bring the 32-bit accumulators closest to overflow. Test exactly one full
        // chunk, and inputs that need several chunks.
        for len in [PART, PART + 77, 9 << 20] {
            let bytes = vec![0xff; len];
            assert_eq!(u16::from_be_bytes(Sum::of(&bytes).folded()), naive(&bytes), "{len}");
        }
    }

    #[test]
    fn numbers_are_summed_in_network_byte_order() {
        assert_eq!(Sum::of_u16(0x1234).folded(), [0x12, 0x34]);
        assert_eq!(Sum::of_u32(0x1000_0234).folded(), [0x12, 0x34]);
        assert_eq!(pseudo(&[1, 2, 3, 4], 17, 0x1_0002).folded(), [0x04, 0x1a]);
    }
}
