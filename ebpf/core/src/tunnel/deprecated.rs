//! Functions that release 0.3 exported, and that the programs no longer use.

#![allow(deprecated, reason = "one function calls the other")]

use crate::{checksum, ecn, wire::Ipv4Header};

/// Whether the outer header has a congestion mark, and the inner one is ECN-capable but unmarked.
#[doc(hidden)]
#[deprecated(note = "use the module `ecn`")]
#[must_use]
pub const fn passes_congestion(outer_tos: u8, inner_tos: u8) -> bool {
    ecn::is_congested(outer_tos) && matches!(inner_tos & ecn::MASK, 1 | 2)
}

/// The inner header's new type of service and checksum, if it takes the outer congestion mark.
#[doc(hidden)]
#[deprecated(note = "use the module `ecn`")]
#[must_use]
pub const fn congestion(outer_tos: u8, inner: &Ipv4Header) -> Option<(u8, u16)> {
    if !passes_congestion(outer_tos, inner.tos) {
        return None;
    }

    let tos = inner.tos | ecn::MASK;
    let from = u16::from_ne_bytes([inner.version_ihl, inner.tos]);
    let to = u16::from_ne_bytes([inner.version_ihl, tos]);
    Some((tos, checksum::update16(inner.checksum, from, to)))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use crate::{checksum, tunnel::congestion, wire::Ipv4Header};

    proptest! {
        #[test]
        fn congestion_marks_survive(bytes: [u8; 20], outer_tos: u8) {
            let mut inner = Ipv4Header::from_bytes(&bytes).unwrap();
            inner.checksum = checksum::ipv4(&inner);
            let before = inner.tos;
            if let Some((tos, sum)) = congestion(outer_tos, &inner) {
                inner.tos = tos;
                inner.checksum = sum;
            }
            let marked = outer_tos & 3 == 3 && before & 3 != 0;
            prop_assert_eq!(inner.tos, if marked { before | 3 } else { before });
            // Compare modulo 0xffff, because 0 and 0xffff are equal in one's complement.
            prop_assert_eq!(inner.checksum % 0xffff, checksum::ipv4(&inner) % 0xffff);
        }
    }
}
