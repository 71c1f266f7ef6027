//! The hash of a flow: the same on every node, so that a client whose packets move to another
//! ingress node keeps its backend.

use crate::family::Address;

/// Addresses and ports of a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Tuple<A = u32> {
    /// Source, network order.
    pub src: A,
    /// Destination, network order.
    pub dst: A,
    /// The source port in network order, or 0 if there are no ports.
    pub sport_be: u16,
    /// The destination port in network order, or 0 if there are no ports.
    pub dport_be: u16,
    /// IP protocol number.
    pub protocol: u8,
}

impl<A: Address> Tuple<A> {
    /// The [`flow`] hash, for either family.
    #[inline(always)]
    #[must_use]
    pub fn hash(&self) -> u32 {
        let Self { src, dst, sport_be, dport_be, protocol } = *self;
        flow(&Tuple { src: src.digest(), dst: dst.digest(), sport_be, dport_be, protocol })
    }
}

// `K0` is 2^64 divided by the golden ratio, for the first mixing step. The other constants are from
// MurmurHash3's finaliser (fmix64).
const K0: u64 = 0x9e37_79b9_7f4a_7c15;
const K1: u64 = 0xff51_afd7_ed55_8ccd;
const K2: u64 = 0xc4ce_b9fe_1a85_ec53;

/// Hashes a flow. This function must never change, because nodes of different versions have to pick
/// the same backend.
#[inline(always)]
#[must_use]
pub const fn flow(tuple: &Tuple) -> u32 {
    let addresses = (u32::from_be(tuple.src) as u64) << 32 | u32::from_be(tuple.dst) as u64;
    // Put the most variable field in the low bits, because multiplication carries only upwards.
    let ports = (tuple.protocol as u64) << 32
        | (u16::from_be(tuple.dport_be) as u64) << 16
        | u16::from_be(tuple.sport_be) as u64;
    let mut h = addresses.wrapping_mul(K0);
    h ^= h >> 32;
    h = (h ^ ports).wrapping_mul(K1);
    h ^= h >> 33;
    h = h.wrapping_mul(K2);
    (h >> 32) as u32
}

/// Maps a hash uniformly to one of `len` slots (Lemire's multiply-shift). Returns 0 if `len` is 0.
#[inline(always)]
#[must_use]
pub const fn slot(hash: u32, len: u32) -> u32 {
    ((hash as u64).wrapping_mul(len as u64) >> 32) as u32
}

/// The outer source port: entropy for ECMP and RSS, in the dynamic range (RFC 7348 section 5).
#[inline(always)]
#[must_use]
pub const fn source_port(hash: u32) -> u16 {
    49152 | (hash & 0x3fff) as u16
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn tuple(host: u32, port: u16) -> Tuple {
        Tuple {
            src: (0x0a00_0000 + host).to_be(),
            dst: 0x0a00_0002_u32.to_be(),
            sport_be: port.to_be(),
            dport_be: 80_u16.to_be(),
            protocol: 6,
        }
    }

    #[test]
    fn the_hash_is_fixed() {
        assert_eq!(flow(&tuple(5, 40_000)), GOLDEN);
    }
    const GOLDEN: u32 = 3_754_163_246;

    /// Clients use consecutive ports and addresses, and their flows must still spread evenly over
    /// 64 slots. For nearly all hosts, chi-square must stay below 103.4, the 0.999 quantile for 63
    /// degrees of freedom.
    #[test]
    fn consecutive_flows_spread_evenly() {
        let mut bad = 0;
        for host in 0..64 {
            let mut slots = [0f64; 64];
            for port in 32_768..32_768 + 6400 {
                slots[slot(flow(&tuple(host, port)), 64) as usize] += 1.0;
            }
            let chi: f64 = slots.iter().map(|n| (n - 100.0) * (n - 100.0) / 100.0).sum();
            bad += u32::from(chi > 103.4);
        }
        assert!(bad <= 2, "{bad} of 64 hosts spread badly");
    }

    proptest! {
        #[test]
        fn slots_and_ports_are_in_range(hash: u32, len in 1u32..) {
            prop_assert!(slot(hash, len) < len);
            prop_assert!(source_port(hash) >= 49_152);
        }
    }
}
