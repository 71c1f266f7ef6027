//! Which ports are published, and at which addresses.

use mesh_ebpf_abi::{
    BindingKey, FlowKey, PUBLISHED_BOUND4, PUBLISHED_BOUND6, PUBLISHED_HELD, PUBLISHED_IDLE,
    PUBLISHED_IPV6, PUBLISHED_SHARED, Published, PublishedKey,
};
use mesh_ebpf_core::{
    addr::MAPPED,
    family::{Address, V6},
    hash::Tuple,
    wire::has_ports,
};

use crate::maps::{BINDINGS, PUBLISHED, SHARED_PORTS, get};

/// Returns a port's entry if it is published in this family, and no host process bound it first.
#[inline(always)]
pub fn reserved<A: Address>(protocol: u8, port_be: u16) -> Option<&'static Published> {
    if !has_ports(protocol) {
        return None;
    }
    let found = get!(PUBLISHED, &PublishedKey { port_be, protocol, pad: 0 })?;
    let in_family = !A::IS_V6 || found.flags & PUBLISHED_IPV6 != 0;
    if found.flags & PUBLISHED_HELD == 0 && in_family { Some(found) } else { None }
}

/// Like [`reserved`], but excludes the ports of services that are scaled to zero. Their packets are
/// left to the host's stack.
#[inline(always)]
pub fn port<A: Address>(protocol: u8, port_be: u16) -> Option<&'static Published> {
    reserved::<A>(protocol, port_be).filter(|found| found.flags & PUBLISHED_IDLE == 0)
}

/// Looks up the published port that a packet is addressed to. Returns `None` if the port is
/// restricted to other addresses or interfaces.
///
/// `link` is the index of the interface on which the packet arrived, or 0 if this host or one of
/// its tasks sent it. The caller must still check that the destination address is local.
#[inline(always)]
pub fn called<A: Address>(tuple: &Tuple<A>, link: u32) -> Option<&'static Published> {
    let found = port::<A>(tuple.protocol, tuple.dport_be)?;
    let key = PublishedKey { port_be: tuple.dport_be, protocol: tuple.protocol, pad: 0 };
    (!is_bound::<A>(found) || is_bound_to(key, tuple.dst, link)).then_some(found)
}

/// Whether a port is restricted to specific addresses or links in this family.
#[inline(always)]
pub fn is_bound<A: Address>(published: &Published) -> bool {
    published.flags & if A::IS_V6 { PUBLISHED_BOUND6 } else { PUBLISHED_BOUND4 } != 0
}

/// Whether a published port with an address restriction answers at `address`. `link` is the index
/// of the interface on which the packet arrived, or 0 for a client on this host.
#[inline(always)]
pub fn is_bound_to<A: Address>(port: PublishedKey, address: A, link: u32) -> bool {
    get!(BINDINGS, &BindingKey { addr: address.wide(), port })
        .is_some_and(|only| *only == 0 || link == 0 || *only == link)
}

/// Returns the service and the target port that a published port leads to at the local address
/// `address`. The result's `flags` are always 0.
#[inline(always)]
pub fn owner<A: Address>(protocol: u8, port_be: u16, address: A) -> Option<Published> {
    let V6 { prefix_be, interface_be } = V6::narrow(address.wide());
    let found = port_owner(prefix_be, interface_be, protocol.into(), port_be.into());
    let (service, target_be) = (found as u32, (found >> 32) as u16);
    (found != 0).then_some(Published { service, target_be, flags: 0 })
}

/// Like [`owner`], for a flow that entered at another node. A container of this node may have the
/// port here, so only a port that services share is looked up by its address.
#[inline(always)]
pub fn forwarded_owner(key: &FlowKey, port: &Published) -> Published {
    if port.flags & PUBLISHED_SHARED == 0 {
        return *port;
    }
    owner(key.protocol, key.dport_be, V6::narrow(key.dst)).unwrap_or(*port)
}

/// Implements [`owner`] as a [global](crate::global) function, with the result packed into one
/// integer. Returns 0 if the port is not published.
#[inline(never)]
#[unsafe(no_mangle)]
extern "C" fn port_owner(prefix_be: u64, interface_be: u64, protocol: u32, port_be: u32) -> u64 {
    let port = PublishedKey { port_be: port_be as u16, protocol: protocol as u8, pad: 0 };
    let mut key = BindingKey { addr: V6 { prefix_be, interface_be }.wide(), port };
    let mut found = get!(SHARED_PORTS, &key);
    if found.is_none() {
        let is_ipv4 = prefix_be == 0 && interface_be as u32 == MAPPED;
        key.addr =
            V6 { prefix_be: 0, interface_be: if is_ipv4 { MAPPED.into() } else { 0 } }.wide();
        found = get!(SHARED_PORTS, &key).or_else(|| get!(PUBLISHED, &key.port));
    }
    found.map_or(0, |it| 1 << 48 | u64::from(it.target_be) << 32 | u64::from(it.service))
}
