//! Published ports, and the local addresses at which they answer.

use crate::Addr;
#[cfg(doc)]
use crate::{SERVICE_IDLE, map, prog};

/// Value of [`map::LOCAL_ADDRS`]: published ports answer at this address.
pub const ADDR_ANSWERS: u32 = 1;
/// Value of [`map::LOCAL_ADDRS`]: the address is local, but published ports do not answer at it.
pub const ADDR_SILENT: u32 = 2;

/// Key of [`map::LOCAL_RANGES`]: `struct bpf_lpm_trie_key`.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RangeKey {
    /// The prefix length. An IPv4 range is stored as IPv4-mapped IPv6 addresses, so its length is
    /// increased by 96.
    pub bits: u32,
    /// The range's first address.
    pub addr: Addr,
}

/// Key of [`map::PUBLISHED`]: a published port and its protocol.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct PublishedKey {
    /// The port, in network order.
    pub port_be: u16,
    /// IP protocol number.
    pub protocol: u8,
    /// Must be zero.
    pub pad: u8,
}

/// Value of [`map::PUBLISHED`].
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Published {
    /// Index in [`map::SERVICES`].
    pub service: u32,
    /// The task's port, network order.
    pub target_be: u16,
    /// A combination of the `PUBLISHED_*` flags.
    pub flags: u16,
}
/// A host process bound the port first and keeps it on this node. Packets that other nodes forward
/// to local backends are still delivered.
pub const PUBLISHED_HELD: u16 = 1;
/// A host process bound the port on loopback before it was published. The process keeps the port on
/// loopback, and the service answers at the node's other addresses.
pub const PUBLISHED_OUTSIDE: u16 = 2;
/// The service is scaled to zero ([`SERVICE_IDLE`]). Packets are left to the host's stack, which
/// refuses clients as on any closed port.
pub const PUBLISHED_IDLE: u16 = 4;
/// IPVS chooses the backend for external IPv4 clients. This takes effect only if [`map::IPVS`]
/// holds the interface that leads to IPVS.
pub const PUBLISHED_IPVS: u16 = 8;
/// The port answers on IPv6 too.
pub const PUBLISHED_IPV6: u16 = 16;
/// On IPv4, the port answers only at the addresses that [`map::BINDINGS`] lists for it.
pub const PUBLISHED_BOUND4: u16 = 32;
/// The meaning depends on [`PUBLISHED_IPV6`]. If that flag is set too, the port answers only at the
/// IPv6 addresses that [`map::BINDINGS`] lists for it. Otherwise a host process owns the port on
/// IPv6.
pub const PUBLISHED_BOUND6: u16 = 64;
/// Several services publish the port. [`map::SHARED_PORTS`] names the service at each address.
pub const PUBLISHED_SHARED: u16 = 128;
/// A service at this port has its outcomes counted, so its replies' flows are looked up.
pub const PUBLISHED_WATCHED: u16 = 256;

/// Key of [`map::BINDINGS`]: a published port at one address, which may be a loopback address.
#[repr(C)]
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BindingKey {
    /// The address.
    pub addr: Addr,
    /// The port.
    pub port: PublishedKey,
}

/// The capacity of [`map::SHARED_PORTS`].
pub const SHARED_PORTS_CAPACITY: u32 = 8192;

/// IPVS runs in its own network namespace. This is the MAC of that namespace's interface towards
/// the host.
pub const IPVS_MAC: [u8; 6] = [0x0a, 0, 0, 0, 0, 0];

/// The global variable that holds the cookie of the node's network namespace (`SO_NETNS_COOKIE`).
/// [`prog::BIND4`] and [`prog::BIND6`] restrict only sockets in that namespace.
pub const NETNS: &str = "NETNS";

const _: () = {
    assert!(size_of::<RangeKey>() == 20);
    assert!(size_of::<PublishedKey>() == 4);
    assert!(size_of::<Published>() == 8);
    assert!(size_of::<BindingKey>() == 20);
};
