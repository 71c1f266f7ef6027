//! The two address families. Packet logic is generic over [`Address`], and is compiled once for
//! each family, so IPv4 packets never handle 16-byte addresses that they do not need.

use mesh_ebpf_abi::{Addr, Endpoint, GATEWAY_NODE, GATEWAY_PREFIX, Port};

use crate::{
    addr, checksum, icmp_types,
    wire::{
        ETHERTYPE_IPV4, ETHERTYPE_IPV6, Ipv4Header, Ipv6Header, PROTOCOL_ICMP, PROTOCOL_ICMPV6,
    },
};

/// An IP address in network order, as it appears in a packet: `u32` for IPv4, or [`V6`] for IPv6.
pub trait Address: Copy + PartialEq {
    /// Whether the family is IPv6.
    const IS_V6: bool;
    /// The unspecified address.
    const NONE: Self;
    /// The family's EtherType.
    const ETHERTYPE: u16;
    /// The length of the IP header without options or extension headers.
    const HEADER: usize;
    /// The protocol number of the family's ICMP.
    const ICMP: u8;
    /// The ICMP type of an echo request.
    const ECHO: u8;

    /// Converts the address to the 16-byte form that BPF maps use.
    fn wide(self) -> Addr;

    /// Converts an address from the 16-byte form that BPF maps use: the inverse of [`Self::wide`].
    ///
    /// `addr` is passed by value. The compiler then knows the alignment of the struct field that it
    /// comes from, and does not read it byte by byte.
    fn narrow(addr: Addr) -> Self;

    /// The endpoint's address of this family, or [`Self::NONE`].
    fn of_endpoint(endpoint: &Endpoint) -> Self;

    /// The source address of this family that a task may use on the veth, or [`Self::NONE`].
    fn of_port(port: &Port) -> Self;

    /// Reduces the address to 32 bits, as input for flow hashes. This function must never change,
    /// because nodes of different releases must choose the same backend.
    fn digest(self) -> u32;

    /// The sum of the address's 16-bit words, for checksums.
    fn sum(self) -> u32;

    /// Whether this is a loopback address.
    fn is_loopback(self) -> bool;

    /// Whether this is a multicast address, or the limited broadcast address.
    fn is_group(self) -> bool;

    /// Whether an ICMP message of this type is an error about another packet.
    fn is_error(kind: u8) -> bool;
}

impl Address for u32 {
    const IS_V6: bool = false;
    const NONE: Self = 0;
    const ETHERTYPE: u16 = ETHERTYPE_IPV4;
    const HEADER: usize = Ipv4Header::LEN;
    const ICMP: u8 = PROTOCOL_ICMP;
    const ECHO: u8 = icmp_types::v4::ECHO;

    #[inline(always)]
    fn wide(self) -> Addr {
        addr::wide(self)
    }

    #[inline(always)]
    fn narrow(addr: Addr) -> Self {
        (u128::from_le_bytes(addr) >> 96) as Self
    }

    #[inline(always)]
    fn of_endpoint(endpoint: &Endpoint) -> Self {
        Self::narrow(endpoint.addr)
    }

    #[inline(always)]
    fn of_port(port: &Port) -> Self {
        Self::narrow(port.addr)
    }

    #[inline(always)]
    fn digest(self) -> u32 {
        self
    }

    #[inline(always)]
    fn sum(self) -> u32 {
        checksum::sum32(self)
    }

    #[inline(always)]
    fn is_loopback(self) -> bool {
        Self::from_be(self) >> 24 == 127
    }

    #[inline(always)]
    fn is_group(self) -> bool {
        Self::from_be(self) >> 24 >= 224
    }

    #[inline(always)]
    fn is_error(kind: u8) -> bool {
        icmp_types::v4::is_error(kind)
    }
}

// The conversions in this file read an address's bytes as little-endian integers.
const _: () = assert!(cfg!(target_endian = "little"));

/// An IPv6 address as two `u64`s that hold its bytes in network order. LLVM keeps those in
/// registers, whereas it would call `memmove` and `memcmp` for a byte array.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct V6 {
    /// The first eight bytes.
    pub prefix_be: u64,
    /// The last eight bytes.
    pub interface_be: u64,
}

impl V6 {
    /// `::1`.
    pub const LOOPBACK: Self = Self { prefix_be: 0, interface_be: 1_u64.to_be() };

    /// [`Address::narrow`] as a `const fn`.
    #[inline(always)]
    #[must_use]
    pub const fn from_octets(addr: Addr) -> Self {
        let bits = u128::from_le_bytes(addr);
        Self { prefix_be: bits as u64, interface_be: (bits >> 64) as u64 }
    }

    /// The address that replaces `::1` when a node connects to its own published port over
    /// loopback.
    #[inline(always)]
    #[must_use]
    pub const fn of_node(node: u64) -> Self {
        Self { prefix_be: GATEWAY_PREFIX.to_be(), interface_be: (GATEWAY_NODE | node).to_be() }
    }

    /// Whether the address is in `GATEWAY_PREFIX`, from which tasks' gateway interfaces (`gw0`) get
    /// their IPv6 addresses.
    #[inline(always)]
    #[must_use]
    pub const fn is_gateway(self) -> bool {
        self.prefix_be == GATEWAY_PREFIX.to_be()
    }

    /// Whether the address is in `fe80::/10`.
    #[inline(always)]
    #[must_use]
    pub const fn is_link_local(self) -> bool {
        u64::from_be(self.prefix_be) >> 54 == 0xfe80 >> 6
    }

    /// Whether the address is in `::/64`, which holds the unspecified, loopback and IPv4-mapped
    /// addresses. They must not appear on the wire (RFC 4291 section 2.5). An IPv6 packet with a
    /// mapped address would wrongly match IPv4 entries in the BPF maps.
    #[inline(always)]
    #[must_use]
    pub const fn is_reserved(self) -> bool {
        self.prefix_be == 0
    }
}

impl Address for V6 {
    const IS_V6: bool = true;
    const NONE: Self = Self { prefix_be: 0, interface_be: 0 };
    const ETHERTYPE: u16 = ETHERTYPE_IPV6;
    const HEADER: usize = Ipv6Header::LEN;
    const ICMP: u8 = PROTOCOL_ICMPV6;
    const ECHO: u8 = icmp_types::v6::ECHO;

    #[inline(always)]
    fn wide(self) -> Addr {
        (u128::from(self.interface_be) << 64 | u128::from(self.prefix_be)).to_le_bytes()
    }

    #[inline(always)]
    fn narrow(addr: Addr) -> Self {
        Self::from_octets(addr)
    }

    #[inline(always)]
    fn of_endpoint(endpoint: &Endpoint) -> Self {
        Self::narrow(endpoint.addr6)
    }

    #[inline(always)]
    fn of_port(port: &Port) -> Self {
        Self::narrow(port.addr6)
    }

    #[inline(always)]
    fn digest(self) -> u32 {
        // 2^64 divided by the golden ratio. Multiplying by it mixes all input bits into the
        // product's high bits.
        const ODD: u64 = 0x9e37_79b9_7f4a_7c15;
        let prefix = u64::from_be(self.prefix_be).wrapping_mul(ODD).rotate_left(32);
        ((prefix ^ u64::from_be(self.interface_be)).wrapping_mul(ODD) >> 32) as u32
    }

    #[inline(always)]
    fn sum(self) -> u32 {
        checksum::sum64(self.prefix_be).wrapping_add(checksum::sum64(self.interface_be))
    }

    #[inline(always)]
    fn is_loopback(self) -> bool {
        self == Self::LOOPBACK
    }

    #[inline(always)]
    fn is_group(self) -> bool {
        u64::from_be(self.prefix_be) >> 56 == 0xff
    }

    #[inline(always)]
    fn is_error(kind: u8) -> bool {
        icmp_types::v6::is_error(kind)
    }
}

#[cfg(test)]
mod tests {
    use std::net::{Ipv4Addr, Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn v6(text: &str) -> V6 {
        V6::narrow(text.parse::<Ipv6Addr>().unwrap().octets())
    }

    #[test]
    fn special_addresses_are_those_of_their_rfcs() {
        assert!(v6("::1").is_loopback() && v6("::ffff:10.0.0.1").is_reserved());
        assert!(v6("febf::1").is_link_local() && !v6("fec0::1").is_link_local());
        assert_eq!(V6::of_node(5), v6("fd7c:91e3:5b26:0:1::5"));
        assert!(V6::of_node(5).is_gateway() && !v6("fd7c:91e3:5b26:1::5").is_gateway());
    }

    /// The digest must never change, or nodes of different releases would choose different backends
    /// for one client.
    #[test]
    fn the_digest_is_fixed() {
        assert_eq!(v6("2001:db8:2::7").digest(), 458_994_760);
    }

    proptest! {
        #[test]
        fn addresses_agree_with_the_standard_library(four: [u8; 4], sixteen: [u8; 16]) {
            let (short, long) = (u32::from_ne_bytes(four), V6::narrow(sixteen));
            prop_assert_eq!((u32::narrow(short.wide()), long.wide()), (short, sixteen));
            prop_assert_eq!(short.is_loopback(), Ipv4Addr::from(four).is_loopback());
            prop_assert_eq!(long.is_group(), Ipv6Addr::from(sixteen).is_multicast());
            let words = sixteen.chunks(2).map(|it| u32::from(u16::from_ne_bytes([it[0], it[1]])));
            prop_assert_eq!(long.sum(), words.sum::<u32>());
        }
    }
}
