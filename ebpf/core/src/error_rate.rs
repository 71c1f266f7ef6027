//! Limits the rate of the ICMP errors that the programs generate (RFC 4443 section 2.4 f).
//!
//! Receivers share a few token buckets by a hash of their address, so a flood from one address
//! silences few others. Errors that report an MTU have buckets of their own, because connections
//! hang without them.

const HASH_BITS: u32 = 6;
/// The number of buckets.
pub const SLOTS: u32 = 2 << HASH_BITS;
/// Each bucket allows 1,000 errors a second, as Linux does for a whole host.
const INTERVAL_NS: u64 = 1_000_000;
/// How many errors a bucket allows at once.
pub const BURST: u64 = 500;

/// The bucket of an error for the address with this digest.
#[inline(always)]
#[must_use]
pub const fn slot(digest: u32, reports_mtu: bool) -> u32 {
    // 2^32 divided by the golden ratio mixes all input bits into the product's high bits.
    (digest.wrapping_mul(0x9e37_79b9) >> (32 - HASH_BITS)) | (reports_mtu as u32) << HASH_BITS
}

/// Takes a token, if there is one. `due_ns` is when the bucket will be full again.
#[inline(always)]
pub fn take(due_ns: &mut u64, now_ns: u64) -> bool {
    let start_ns = if *due_ns > now_ns { *due_ns } else { now_ns };
    let has_token = start_ns.wrapping_sub(now_ns) < BURST * INTERVAL_NS;
    if has_token {
        *due_ns = start_ns.wrapping_add(INTERVAL_NS);
    }
    has_token
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flood_gets_a_burst_and_then_a_thousand_a_second() {
        let mut due_ns = 0;
        let mut flood = |from_us: u64, to_us: u64| {
            (from_us..to_us).filter(|us| take(&mut due_ns, us * 1000)).count() as u64
        };
        assert_eq!(flood(0, 1_000_000), BURST + 1000);
        assert_eq!(flood(1_000_000, 2_000_000), 1000);
        assert_eq!(flood(9_000_000, 10_000_000), BURST + 1000);
    }
}
