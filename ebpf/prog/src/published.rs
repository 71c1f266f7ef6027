//! Which ports are published, and at which addresses.

use mesh_ebpf_abi::{
    BindingKey, PUBLISHED_BOUND4, PUBLISHED_BOUND6, PUBLISHED_HELD, PUBLISHED_IDLE, PUBLISHED_IPV6,
    Published, PublishedKey,
};
use mesh_ebpf_core::{family::Address, hash::Tuple, wire::has_ports};

use crate::maps::{BINDINGS, PUBLISHED, get};

/// What a port is published for in this family, unless a program of this host had it first.
#[inline(always)]
pub fn reserved<A: Address>(protocol: u8, port_be: u16) -> Option<&'static Published> {
    if !has_ports(protocol) {
        return None;
    }
    let found = get!(PUBLISHED, &PublishedKey { port_be, protocol, pad: 0 })?;
    let in_family = !A::IS_V6 || found.flags & PUBLISHED_IPV6 != 0;
    if found.flags & PUBLISHED_HELD == 0 && in_family { Some(found) } else { None }
}

/// The same, unless the port is this host's own for now, because nobody is there to serve it.
#[inline(always)]
pub fn port<A: Address>(protocol: u8, port_be: u16) -> Option<&'static Published> {
    reserved::<A>(protocol, port_be).filter(|found| found.flags & PUBLISHED_IDLE == 0)
}

/// What a packet's destination port is published for, unless the port is bound to other places.
/// `link` is the link that a client came in by, or 0 for this host and its tasks. The caller must
/// still check that the address is local.
#[inline(always)]
pub fn called<A: Address>(tuple: &Tuple<A>, link: u32) -> Option<&'static Published> {
    let found = port::<A>(tuple.protocol, tuple.dport_be)?;
    let key = PublishedKey { port_be: tuple.dport_be, protocol: tuple.protocol, pad: 0 };
    (!is_bound::<A>(found) || is_bound_to(key, tuple.dst, link)).then_some(found)
}

/// Whether a port answers only at its bindings in this family.
#[inline(always)]
pub fn is_bound<A: Address>(published: &Published) -> bool {
    published.flags & if A::IS_V6 { PUBLISHED_BOUND6 } else { PUBLISHED_BOUND4 } != 0
}

/// Whether a port has a binding for this address and link.
#[inline(always)]
pub fn is_bound_to<A: Address>(port: PublishedKey, address: A, link: u32) -> bool {
    get!(BINDINGS, &BindingKey { addr: address.wide(), port })
        .is_some_and(|only| *only == 0 || link == 0 || *only == link)
}
