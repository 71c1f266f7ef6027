//! The BPF maps that enforce network policy.
//!
//! The rules of a workload (a service or an attached container) form a *rule set*. A set's id is a
//! hash of its entries, so a set is never edited in place, and the BPF programs can cache verdicts
//! by its id. To change the rules, user space writes a new set and points [`Policy::rules`] at it.
//! It removes the old set once no program can still be reading it.

use core::mem::size_of;

use crate::traffic::Words;

/// hash: identity `u64` -> [`Policy`]. A workload is listed if it has rules, and also has an
/// endpoint or a published port on this node.
pub const POLICIES: &str = "POLICIES";
/// LPM trie: [`RuleKey`] -> `u64`.
pub const RULES: &str = "POLICY_RULES";
/// hash: ifindex `u32` of a veth with policy rules -> the id `i32` of its task's network namespace.
pub const NAMESPACES: &str = "POLICY_NETNS";
/// LRU hash: [`ResolvedKey`] -> [`Resolved`]. The DNS resolver process writes it.
pub const RESOLVED: &str = "POLICY_RESOLVED";
/// LRU hash: [`ConnectionKey`] -> [`Connection`], for TCP. The BPF programs write it.
pub const STREAMS: &str = "POLICY_STREAMS";
/// LRU hash: [`ConnectionKey`] -> [`Connection`], for all protocols but TCP. It is separate from
/// [`STREAMS`] so that many short TCP connections cannot evict its entries.
pub const DATAGRAMS: &str = "POLICY_DGRAMS";
/// The names of all pinned maps of network policy.
pub const MAPS: [&str; 6] = [POLICIES, RULES, NAMESPACES, RESOLVED, STREAMS, DATAGRAMS];

/// The capacity of [`POLICIES`] and [`NAMESPACES`].
pub const POLICIES_CAPACITY: u32 = 1 << 15;
/// The capacity of [`RULES`]. Its entries are allocated on demand.
pub const RULES_CAPACITY: u32 = 1 << 20;
/// The capacity of [`RESOLVED`].
pub const RESOLVED_CAPACITY: u32 = 1 << 14;
/// The capacity of [`STREAMS`].
pub const STREAMS_CAPACITY: u32 = 1 << 15;
/// The capacity of [`DATAGRAMS`].
pub const DATAGRAMS_CAPACITY: u32 = 1 << 16;

/// Connections that the workload accepts.
pub const INBOUND: u8 = 1;
/// Connections that the workload opens.
pub const OUTBOUND: u8 = 2;
/// Audit mode: connections that the rules forbid are counted but not dropped.
pub const AUDIT: u8 = 4;

/// Value of [`POLICIES`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// The id of the rule set, which is never 0.
    pub rules: u64,
    /// A bit set. [`INBOUND`] and [`OUTBOUND`] each deny the connections in that direction that no
    /// rule allows. [`AUDIT`] may be set too.
    pub flags: u64,
}

/// Key of [`RULES`], for either a peer or a port.
///
/// A verdict takes two look-ups. The first finds the longest prefix that matches the peer, which
/// gives the number of a *port set*. The second looks for the port in that set, and any match
/// allows the connection. Only one set is searched, so it must include the ports of all shorter
/// prefixes that also match the peer.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RuleKey {
    /// How many bits of the other fields must match.
    pub bits: u32,
    /// [`INBOUND`] or [`OUTBOUND`] in a key that matches peers, and 0 in a key that matches ports.
    pub direction: u32,
    /// The id of the rule set.
    pub rules: u64,
    /// In a key that matches peers, the kind of peer: a constant of [`peer`]. In a key that matches
    /// ports, the number of the port set.
    pub kind: u64,
    /// In a key that matches peers, the value depends on `kind`: see [`peer`]. In a key that
    /// matches ports, it is the result of [`port_words`].
    pub value: Words,
}

impl RuleKey {
    /// The key prefix length, in bits, that matches every peer in one direction.
    pub const ANY_BITS: u32 = 32 + 64;
    /// The length in bits of the key prefix that ends with `kind`. In a key for peers, this prefix
    /// matches every peer of that kind. In a key for ports, it matches every protocol and port.
    pub const KIND_BITS: u32 = Self::ANY_BITS + 64;
    /// The length of the prefix that matches all ports of a protocol. The prefix for a single port
    /// is 16 bits longer.
    pub const PROTOCOL_BITS: u32 = Self::KIND_BITS + 8;
    /// The length of a whole key.
    pub const BITS: u32 = Self::KIND_BITS + 128;
}

/// The kinds of peers, and what [`RuleKey::value`] holds for each.
pub mod peer {
    /// A service or an attached container. The value is `[identity, 0]`.
    pub const WORKLOAD: u64 = 1;
    /// This node's host. The value is zero.
    pub const NODE: u64 = 2;
    /// An IPv4-mapped address. It has its own kind, so that `::/0` does not cover it.
    pub const IPV4: u64 = 3;
    /// An IPv6 address.
    pub const IPV6: u64 = 4;
    /// A DNS name. The value's first word is its [`Name::id`](super::Name::id), and the second is
    /// 0.
    pub const NAME: u64 = 5;
}

/// The [`RuleKey::value`] of a port: the protocol's byte, and then the port in network order.
#[inline(always)]
#[must_use]
pub const fn port_words(protocol: u8, port_be: u16) -> Words {
    [protocol as u64 | (port_be as u64) << 8, 0]
}

/// Key of [`RESOLVED`]: an address in a DNS answer to a workload.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ResolvedKey {
    /// The workload's identity.
    pub workload: u64,
    /// The address, with IPv4 in IPv4-mapped form.
    pub address: Words,
}

/// Value of [`RESOLVED`]: the DNS names that resolved to the key's address. Only names that appear
/// in the workload's rules are listed. Unused slots come last, and are zero.
pub type Resolved = [Name; 8];

/// Records that a DNS name or wildcard from a policy rule has resolved to an address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct Name {
    /// A hash of the name, which is never 0.
    pub id: u32,
    /// The time until which new connections may use the address, in seconds of `CLOCK_MONOTONIC`.
    pub until_secs: u32,
}

/// Key of [`STREAMS`] and [`DATAGRAMS`]: a connection as a task sees it on one interface.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ConnectionKey {
    /// The peer's address, with IPv4 in mapped form. The key omits the task's own address, because
    /// the interface has only one of each family.
    pub peer: Words,
    /// The ifindex of the veth's host side.
    pub link: u32,
    /// IP protocol number.
    pub protocol: u32,
    /// The task's port in network order, or 0.
    pub own_port_be: u32,
    /// The peer's port in network order, or 0.
    pub peer_port_be: u32,
}

/// Value of [`STREAMS`] and [`DATAGRAMS`]. It holds no verdict, so that every packet is checked
/// against the current rules.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Connection {
    /// The time of the connection's last packet, in nanoseconds of `CLOCK_MONOTONIC`. It is
    /// accurate to about a second.
    pub last_ns: u64,
    /// The direction of the first packet.
    pub direction: u32,
    /// The [`Name::id`] of the DNS name whose rule allowed the connection. The connection keeps
    /// matching that name after the DNS answer has expired.
    ///
    /// Any other outside peer has only the top bit, which all such ids have. A workload has the low
    /// 31 bits of its identity. With 0, the peer is unknown.
    pub name: u32,
}

const _: () = {
    assert!(size_of::<Policy>() == 16);
    assert!(8 * size_of::<RuleKey>() == 32 + RuleKey::BITS as usize);
    assert!(size_of::<ResolvedKey>() == 24);
    assert!(size_of::<ConnectionKey>() == 32);
    assert!(size_of::<Connection>() == 16);
};
