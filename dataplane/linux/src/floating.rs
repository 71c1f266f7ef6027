//! The kernel's side of floating addresses. `mesh_dataplane::floating` decides who holds them.
//!
//! All functions work in the calling thread's network namespace.

use std::{collections::BTreeSet, io, net::IpAddr};

use mesh_dataplane::floating::{Site, frames};

pub use crate::bpf::FlowTable;
use crate::{OpError, PacketSocket, netlink::Socket, probing::attach_match_filter, rtnl};

/// Opens a socket for the election's frames of one EtherType on a link.
///
/// # Errors
/// Fails if the link does not exist or permission is denied.
pub fn socket(link: u32, ethertype: u16) -> io::Result<PacketSocket> {
    let socket = PacketSocket::open(link, ethertype)?;
    if let Some((at, bytes)) = frames::signature(ethertype) {
        attach_match_filter(&socket, at, &bytes)?;
    }
    Ok(socket)
}

/// The floating addresses that the kernel has, each with its link's index.
///
/// # Errors
/// Fails if the kernel did not answer.
pub fn assigned() -> Result<BTreeSet<(u32, IpAddr)>, OpError> {
    Ok(rtnl::floating_addresses(&mut Socket::route()?)?.into_iter().collect())
}

/// Adds an address to its link. Returns `false` if the link has no carrier, which is then the
/// reason why nobody answered for the address.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn assign(address: IpAddr, site: &Site) -> Result<bool, OpError> {
    let mut socket = Socket::route()?;
    let is_running = rtnl::link_named(&mut socket, &site.name)?.is_some_and(|it| it.is_running());
    if is_running {
        rtnl::add_floating_address(&mut socket, site.link, address)?;
    }
    Ok(is_running)
}

/// Removes an address from a link.
///
/// # Errors
/// Fails if the kernel refuses.
pub fn remove((link, address): (u32, IpAddr)) -> Result<(), OpError> {
    Ok(rtnl::delete_address(&mut Socket::route()?, link, address.into())?)
}
