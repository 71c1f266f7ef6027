//! The interface between the daemon and the traced copy of the programs. These maps are not pinned
//! and last only for one trace, so they have no version and may change freely.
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
    /// IP protocol number.
    pub protocol: u32,
    /// ARP requests for this address are also reported, unless it is 0.
    pub arp: u32,
}

/// The two ends of a flow. An address or port of 0 is a wildcard.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Pattern {
    /// The client's address.
    pub client: u32,
    /// The server's address.
    pub server: u32,
    /// The client's port, or the identifier of an ICMP echo.
    pub client_port: u16,
    /// The server's port, or 0 for an ICMP echo.
    pub server_port: u16,
}

/// What a program did with one packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Event {
    /// The packet's arrival time (CLOCK_MONOTONIC, nanoseconds).
    pub at_ns: u64,
    /// The program: `AT_*`.
    pub place: u32,
    /// The link that the program ran on.
    pub ifindex: u32,
    /// What the program returned: `TC_ACT_*`.
    pub action: i32,
    /// The frame's length when it came, in bytes.
    pub frame: u32,
    /// The headers before the program ran.
    pub before: Headers,
    /// The headers after the program ran.
    pub after: Headers,
    /// The increase of each [`Counter`] during the run, which shows what the program decided.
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
/// `to_tap`. If it encrypts the packet, [`Event::after`] describes the ESP packet.
pub const AT_TO_TAP: u32 = 11;

/// The header fields that a trace records, never the payload. For a tunnel packet they describe the
/// inner packet.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Headers {
    /// The destination MAC; 0 on a link without Ethernet headers.
    pub to_mac: u64,
    /// The source MAC.
    pub from_mac: u64,
    /// The source address. For an ICMP error, this and the next three fields describe the quoted
    /// packet.
    pub src: u32,
    /// The destination address; of ARP, the one that is asked for.
    pub dst: u32,
    /// The source port; of an echo request, its identifier.
    pub sport: u16,
    /// The destination port; of an echo reply, its identifier.
    pub dport: u16,
    /// The sender of an ICMP error.
    pub reporter: u32,
    /// The sequence number of TCP or of an echo; the MTU that an ICMP error names.
    pub sequence: u32,
    /// IP's identification, which no translation changes.
    pub id: u16,
    /// IP's total length.
    pub length: u16,
    /// `IS_*`; 0: nothing that is traced.
    pub kind: u8,
    /// IP protocol number; of an ICMP error, the quoted packet's.
    pub protocol: u8,
    /// TCP's flags, or ICMP's type.
    pub flags: u8,
    /// ICMP's code.
    pub code: u8,
    /// 1: it has the outer headers of VXLAN.
    pub tunnelled: u32,
}
/// TCP, UDP, or an ICMP echo.
pub const IS_FLOW: u8 = 1;
/// An ICMP error about one of those.
pub const IS_ERROR: u8 = 2;
/// An ARP request.
pub const IS_ARP: u8 = 3;

const _: () = {
    assert!(size_of::<Pattern>() == 12);
    assert!(size_of::<Filter>() == 40);
    assert!(size_of::<Headers>() == 48);
    assert!(size_of::<Event>() == 120 + Counter::CAPACITY as usize);
};
