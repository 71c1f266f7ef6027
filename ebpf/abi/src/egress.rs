//! The entries for outgoing addresses, which share the maps of other features.
//!
//! A service has a table in [`ROUTES`](crate::map::ROUTES), whose number takes the VNI's place.
//! [`Route::endpoint`](crate::Route::endpoint) then is the holder's node number, or one of the
//! constants here.

/// The table of the destinations to which no outgoing address applies. No VNI is this high.
pub const INSIDE: u32 = 1 << 30;

/// No node has the address.
pub const NO_HOLDER: u64 = 0;
/// The packets leave as those of any other service do.
pub const DIRECT: u64 = 1 << 40;
/// The service has no address of this family.
pub const REFUSED: u64 = 2 << 40;
/// The entry is no destination, but the source to which this node's host translates.
pub const SOURCE: u64 = 3 << 40;

/// The bit of a packet's priority by which the last nft chains say that the packet has passed them.
/// The kernel assigns the tc handles from `8000:` up by itself, so firewalls rarely name them.
pub const STAMP: u32 = 1 << 31;

/// The upper bits of the endpoint id of an egress link. Leases would take 15 years to get here.
const LINKS: u64 = 0x70;

/// The number of a service's table. Entries repeat the identity, so a collision only drops packets.
#[must_use]
#[inline(always)]
pub const fn table(identity: u64) -> u32 {
    identity as u32 | 1 << 31
}

/// The endpoint id of a service's *egress link*, which stands for its remote tasks on the holder.
#[must_use]
#[inline(always)]
pub const fn link(identity: u64) -> u64 {
    LINKS << 32 | table(identity) as u64
}

/// Whether an endpoint id is a result of [`link`].
#[must_use]
#[inline(always)]
pub const fn is_link(endpoint: u64) -> bool {
    endpoint >> 32 == LINKS
}
