//! Remembers, until the kernel's next tick, the MACs with which a route leaves by the uplink.
//!
//! For the first packet of a tick, the caller looks the route up and calls `bpf_redirect_neigh`,
//! which keeps the neighbour's entry fresh. The others skip both. A changed route or neighbour
//! therefore takes effect after at most one tick, which is 1 to 10 ms.
//!
//! A real-time kernel may preempt a program while it uses an entry. If another route then takes
//! that entry, packets can go to the wrong neighbour for the rest of the tick.

use aya_ebpf::{macros::map, maps::PerCpuArray};
use mesh_ebpf_abi::Config;
use mesh_ebpf_core::{
    family::{Address, V6},
    wire::EthHeader,
};

use crate::{
    fib::Route,
    packet::{settle, tick},
};

/// The width of an index into `RECENT_ROUTES`. It gives the cache 12 KiB for each CPU.
const BITS: u32 = 8;

#[map]
static RECENT_ROUTES: PerCpuArray<Entry> = PerCpuArray::with_max_entries(1 << BITS, 0);

#[repr(C)]
struct Entry {
    /// The tick in which the entry was written. It is 0 while a program writes the entry.
    tick: u64,
    key: Key,
    dst: [u16; 3],
    src: [u16; 3],
    /// The route carries packets of at least this length.
    len: u32,
}

/// What a route depends on.
#[repr(C)]
#[derive(Clone, Copy)]
pub struct Key {
    to: V6,
    from: u32,
    /// Any further value on which the route depends, such as the ports for a multipath route.
    detail: u32,
}

impl Key {
    /// `from` belongs to the node or to one of its tasks, so a digest distinguishes it well enough.
    #[inline(always)]
    pub fn new<A: Address>(from: A, to: A, detail: u32) -> Self {
        Self { to: V6::narrow(to.wide()), from: from.digest(), detail }
    }

    #[inline(always)]
    fn entry(self) -> Option<&'static mut Entry> {
        let mixed = (self.to.digest() ^ self.detail.rotate_left(16)).wrapping_mul(0x9e37_79b1);
        // SAFETY: the entry lives as long as the map, is this CPU's own, and holds only integers.
        RECENT_ROUTES.get_ptr_mut(mixed >> (32 - BITS)).map(|entry| unsafe { &mut *entry })
    }

    /// Fills in `eth` if this route has carried `len` bytes by the uplink in this tick.
    #[inline(always)]
    pub fn recall<A: Address>(self, len: u32, eth: &mut EthHeader) -> bool {
        let Some(entry) = self.entry() else { return false };
        // One test of all differences leaves the verifier a single branch to follow.
        let differs = (entry.tick ^ tick())
            | (entry.key.to.prefix_be ^ self.to.prefix_be)
            | (entry.key.to.interface_be ^ self.to.interface_be)
            | u64::from((entry.key.from ^ self.from) | (entry.key.detail ^ self.detail));
        if differs != 0 || len > entry.len {
            return false;
        }
        *eth = EthHeader { dst: entry.dst, src: entry.src, ethertype_be: A::ETHERTYPE.to_be() };
        true
    }

    /// Stores a route that was looked up for `len` bytes, if it leads to a known neighbour on an
    /// Ethernet uplink. Returns whether it does.
    #[inline(always)]
    pub fn remember(self, config: &Config, route: &Route, len: u32) -> bool {
        let Some((dst, src)) = route.macs_on_uplink(config) else { return false };
        let Some(entry) = self.entry() else { return false };
        // Invalidate the entry first, so that a program that preempts this one cannot match a
        // half-written entry.
        entry.tick = 0;
        settle(entry);
        (entry.key, entry.dst, entry.src, entry.len) = (self, dst, src, len);
        settle(entry);
        entry.tick = tick();
        true
    }
}
