//! The interface between the daemon and the copy of the BPF programs that it loads for `meshctl
//! trace`. These maps are not pinned and last only for one trace, so they have no version and may
//! change freely.
//!
//! All fields are in host order.

use crate::Counter;

/// The read-only global (`u64`) that enables tracing in a copy of the programs. If it is 0, the
/// verifier removes all tracing code.
pub const TRACING: &str = "TRACING";
/// array of one [`Filter`].
pub const FILTER: &str = "TRACE_FILTER";
/// queue of [`Event`]s.
pub const EVENTS: &str = "TRACE_EVENTS";

/// Which packets are reported.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Filter {
    /// The deadline (CLOCK_MONOTONIC, nanoseconds). It ends the trace even if the daemon has died.
    pub until_ns: u64,
    /// A packet is reported if it matches either pattern in either direction.
    pub patterns: [Pattern; 2],
    /// The trace also reports ARP requests and neighbour solicitations for this address. 0 turns
    /// that off.
    pub arp: Address,
    /// IP protocol number.
    pub protocol: u32,
    /// The IP version: 4 or 6.
    pub version: u32,
}

/// An address as a number of 128 bits, of which IPv4 uses the lowest 32. It is two words instead of
/// an array, so that LLVM copies and compares it without a loop.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Address {
    /// The upper 64 bits.
    pub high: u64,
    /// The lower 64 bits.
    pub low: u64,
}

impl Address {
    /// Converts a 128-bit integer to an address.
    #[must_use]
    pub const fn from_bits(bits: u128) -> Self {
        Self { high: (bits >> 64) as u64, low: bits as u64 }
    }

    /// Converts the address to a 128-bit integer.
    #[must_use]
    pub const fn to_bits(self) -> u128 {
        (self.high as u128) << 64 | self.low as u128
    }
}

/// The two ends of a flow.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pattern {
    /// The client's address and port. For an ICMP echo, the port field holds the echo's identifier.
    pub client: End,
    /// The server. Its port is 0 for an ICMP echo.
    pub server: End,
}

/// One end of a [`Pattern`]. The masks let the programs apply wildcards without a branch.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct End {
    /// The address.
    pub address: Address,
    /// All ones if the address must match, and 0 otherwise.
    pub address_mask: u64,
    /// The port.
    pub port: u32,
    /// All ones if the port must match, and 0 otherwise.
    pub port_mask: u32,
}

impl End {
    /// An address or port of 0 is a wildcard.
    #[must_use]
    pub const fn new(address: Address, port: u16) -> Self {
        Self {
            address,
            address_mask: if address.to_bits() == 0 { 0 } else { u64::MAX },
            port: port as u32,
            port_mask: if port == 0 { 0 } else { u32::MAX },
        }
    }
}

/// What a program did with one packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// The packet's arrival time (CLOCK_MONOTONIC, nanoseconds).
    pub at_ns: u64,
    /// The BPF program that handled the packet, as an `AT_*` constant.
    pub place: u32,
    /// The link that the program ran on.
    pub ifindex: u32,
    /// What the program returned: `TC_ACT_*`.
    pub action: i32,
    /// The frame's length on arrival, in bytes.
    pub frame: u32,
    /// The headers before the program ran.
    pub before: Headers,
    /// The headers after the program ran.
    pub after: Headers,
    /// How much each [`Counter`] increased while the program handled this packet. This shows what
    /// the program decided.
    pub counted: [u8; Counter::CAPACITY as usize],
}
/// `from_task`.
pub const AT_FROM_TASK: u32 = 1;
/// `from_uplink`.
pub const AT_FROM_UPLINK: u32 = 2;
/// `to_uplink`.
pub const AT_TO_UPLINK: u32 = 3;
/// `from_vxlan`.
pub const AT_FROM_VXLAN: u32 = 4;
/// `from_sealed`.
pub const AT_FROM_SEALED: u32 = 5;
/// `to_sealed`.
pub const AT_TO_SEALED: u32 = 6;
/// `from_bare`.
pub const AT_FROM_BARE: u32 = 7;
/// `to_bare`.
pub const AT_TO_BARE: u32 = 8;
/// `host_lo`.
pub const AT_HOST_LO: u32 = 9;
/// `from_ipvs`.
pub const AT_FROM_IPVS: u32 = 10;
/// The event comes from the BPF program `to_tap`. If that program encrypts the packet,
/// [`Event::after`] describes the resulting ESP packet.
pub const AT_TO_TAP: u32 = 11;
/// `to_task`.
pub const AT_TO_TASK: u32 = 12;
/// All `AT_*` are below this number.
pub const PLACES: u32 = 13;

/// The header fields that a trace records, never the payload. For a tunnel packet they describe the
/// inner packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Headers {
    /// The destination MAC; 0 on a link without Ethernet headers.
    pub to_mac: u64,
    /// The source MAC.
    pub from_mac: u64,
    /// The source address. For an ICMP error, the addresses and ports are those of the quoted
    /// packet.
    pub src: Address,
    /// The destination address. For [`IS_ARP`], the address to resolve.
    pub dst: Address,
    /// The sender of an ICMP error.
    pub reporter: Address,
    /// The source port, or an echo request's identifier.
    pub sport: u16,
    /// The destination port, or an echo reply's identifier.
    pub dport: u16,
    /// Depending on the packet: the TCP or ICMP echo sequence number, SCTP's initiate tag, or the
    /// MTU in an ICMP error.
    pub sequence: u32,
    /// IPv4's identification, or the low bits of IPv6's flow label. Address translation changes
    /// neither, so this helps to recognise a packet at each hop.
    pub id: u16,
    /// The length of the IP packet with its header.
    pub length: u16,
    /// An `IS_*` constant, or 0 for a packet that cannot be traced.
    pub kind: u8,
    /// The IP protocol number. For an ICMP error, the quoted packet's protocol.
    pub protocol: u8,
    /// TCP's flags, the type of SCTP's first chunk, or ICMP's type.
    pub flags: u8,
    /// ICMP's code.
    pub code: u8,
    /// 1 if the packet has outer VXLAN headers.
    pub tunnelled: u32,
    /// The IP version. It is 4 for ARP.
    pub version: u16,
    /// 1 if the packet is the first fragment of a longer datagram.
    pub fragment: u16,
}
/// TCP, UDP, SCTP, or an ICMP echo.
pub const IS_FLOW: u8 = 1;
/// An ICMP error about an [`IS_FLOW`] packet.
pub const IS_ERROR: u8 = 2;
/// An ARP request, or IPv6's neighbour solicitation.
pub const IS_ARP: u8 = 3;

const _: () = {
    assert!(size_of::<End>() == 32);
    assert!(size_of::<Filter>() == 160);
    assert!(size_of::<Headers>() == 88);
    assert!(size_of::<Event>() == 200 + Counter::CAPACITY as usize);
};
