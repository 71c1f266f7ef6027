//! Addresses in the form that BPF maps use: 16 bytes, with IPv4 in IPv4-mapped form (RFC 4291
//! section 2.5.5.2). An IPv4 address read from a packet is a `u32` in network order.

use mesh_ebpf_abi::{Addr, Subnet};

/// Converts an IPv4 address to its 16-byte mapped form.
#[inline(always)]
#[must_use]
pub const fn wide(v4: u32) -> Addr {
    // Build the address as one `u128`. With a byte array, LLVM would call `memset` for the leading
    // zeros.
    let low = u32::from_be(v4) as u128;
    (0xffff << 32 | low).to_be_bytes()
}

/// Splits an address into four words. Comparing words instead of byte arrays keeps LLVM from
/// calling `memcmp`.
#[inline(always)]
#[must_use]
pub const fn words(addr: &Addr) -> [u32; 4] {
    let [a, b, c, d, e, f, g, h, i, j, k, l, m, n, o, p] = *addr;
    [
        u32::from_ne_bytes([a, b, c, d]),
        u32::from_ne_bytes([e, f, g, h]),
        u32::from_ne_bytes([i, j, k, l]),
        u32::from_ne_bytes([m, n, o, p]),
    ]
}

/// The third word of an IPv4-mapped address.
pub const MAPPED: u32 = 0xffff_u32.to_be();

/// Whether `addr` is this IPv4 address.
#[inline(always)]
#[must_use]
pub const fn is_v4(addr: &Addr, v4: u32) -> bool {
    let [a, b, c, d] = words(addr);
    a | b == 0 && c == MAPPED && d == v4
}

/// Whether `addr` is an IPv4 address.
#[inline(always)]
#[must_use]
pub const fn is_mapped(addr: &Addr) -> bool {
    let [a, b, c, _] = words(addr);
    a | b == 0 && c == MAPPED
}

/// The IPv4 address in `addr`, or 0 if `addr` is IPv6 or unset.
#[inline(always)]
#[must_use]
pub const fn v4(addr: &Addr) -> u32 {
    if is_mapped(addr) { low(addr) } else { 0 }
}

/// Whether the address is unset, which is 16 zero bytes.
#[inline(always)]
#[must_use]
pub const fn is_none(addr: &Addr) -> bool {
    let [a, b, c, d] = words(addr);
    a | b | c | d == 0
}

/// Whether two addresses are the same.
#[inline(always)]
#[must_use]
pub const fn equal(one: &Addr, other: &Addr) -> bool {
    let ([a, b, c, d], [e, f, g, h]) = (words(one), words(other));
    a == e && b == f && c == g && d == h
}

/// The IPv4 address in `addr`; meaningless if it is IPv6.
#[inline(always)]
#[must_use]
pub const fn low(addr: &Addr) -> u32 {
    let [_, _, _, d] = words(addr);
    d
}

/// Copies an address as one integer. LLVM would turn a copy of bytes that might overlap into
/// `memmove`, a loop in the packet path that the verifier walks step by step.
#[inline(always)]
#[must_use]
pub const fn copy(addr: &Addr) -> Addr {
    u128::from_be_bytes(*addr).to_be_bytes()
}

/// Whether an IPv4 address is in a range.
#[inline(always)]
#[must_use]
pub const fn contains(subnet: &Subnet, v4: u32) -> bool {
    let mask = low(&subnet.mask);
    mask != 0 && v4 & mask == low(&subnet.addr) & mask
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    #[test]
    fn all_zeros_means_unset() {
        assert!(is_none(&[0; 16]) && !is_none(&wide(0)));
    }

    proptest! {
        #[test]
        fn wide_is_the_mapped_address(octets: [u8; 4]) {
            let v4 = u32::from_ne_bytes(octets);
            prop_assert_eq!(wide(v4), Ipv4Addr::from(octets).to_ipv6_mapped().octets());
            prop_assert_eq!(low(&wide(v4)), v4);
        }

        #[test]
        fn equality_is_that_of_the_std_types(addr: [u8; 16], octets: [u8; 4], mapped: bool) {
            let v4 = u32::from_ne_bytes(octets);
            let addr = if mapped { wide(v4) } else { addr };
            let found = Ipv6Addr::from(addr).to_ipv4_mapped();
            let expected = found == Some(Ipv4Addr::from(octets));
            prop_assert_eq!(is_mapped(&addr), found.is_some());
            prop_assert_eq!(is_none(&addr), addr == [0; 16]);
            let inside = found.map_or([0; 4], |v4| v4.octets());
            prop_assert_eq!(super::v4(&addr), u32::from_ne_bytes(inside));
            prop_assert_eq!(equal(&addr, &wide(v4)), addr == wide(v4));
            prop_assert_eq!(is_v4(&addr, v4), expected);
        }

        #[test]
        fn ranges_match_prefixes(base: u32, prefix in 0u32..=32, probe: u32, inside: bool) {
            let mask = if prefix == 0 { 0 } else { u32::MAX << (32 - prefix) };
            let probe = if inside { base & mask | probe & !mask } else { probe };
            let subnet = Subnet { addr: wide(base.to_be()), mask: wide(mask.to_be()) };
            prop_assert_eq!(
                contains(&subnet, probe.to_be()),
                prefix != 0 && probe & mask == base & mask
            );
        }
    }
}
