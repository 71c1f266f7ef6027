//! Holds the state that a program's steps share about one packet.

use aya_ebpf::{macros::map, maps::PerCpuArray};
use mesh_ebpf_core::family::V6;

use crate::{
    flood::progress::Flood,
    fragments::datagram::Datagram,
    frame::Frame,
    ip::{Family, Ip},
    scratch::Slots,
    way::Way,
};

#[map]
pub static PACKETS: PerCpuArray<Slots<Work<V6>>> = PerCpuArray::with_max_entries(1, 0);

/// A program's per-packet state. It lives in [scratch](crate::scratch) space, so adding fields
/// costs no BPF stack.
#[repr(C)]
pub struct Work<A> {
    /// How the packet arrived. Valid only if it came through a tunnel.
    pub frame: Frame,
    /// Where to tunnel the packet. Valid once the verdict is [`TUNNEL`](crate::packet::TUNNEL).
    pub way: Way,
    /// The fragment tracking state. Valid only if the packet is a fragment.
    pub datagram: Datagram,
    /// Who gets copies. Valid once the verdict is [`FLOOD`](crate::packet::FLOOD).
    pub flood: Flood,
    /// The packet's headers, once they are parsed. This field comes last because its size depends
    /// on the address family.
    pub ip: Ip<A>,
}

impl Work<V6> {
    /// Reinterprets this memory as the state for a packet of the family `A`.
    #[inline(always)]
    pub fn of<A: Family>(&mut self) -> &mut Work<A> {
        const { assert!(size_of::<Work<A>>() <= size_of::<Self>()) };
        // SAFETY: `Work<A>` is no larger than `Self`, needs no stricter alignment, and holds only
        // integers.
        unsafe { &mut *(&raw mut *self).cast() }
    }
}
