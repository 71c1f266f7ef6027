//! Sends and receives `netlink-packet-route` messages over our netlink socket.

use std::{io, iter, net::IpAddr};

use netlink_packet_core::{Emitable as _, NlaBuffer};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage, address::AddressHeader, link::LinkHeader,
    neighbour::NeighbourHeader, nsid::NsIdHeader, route::RouteHeader, rule::RuleHeader,
    tc::TcHeader,
};

use crate::netlink::{NetlinkError, Request, Socket};

/// The fixed structure that precedes a message's attributes.
pub(super) trait Header {
    /// The structure's size with its padding, as `linux/rtnetlink.h` and its siblings define it.
    const SIZE: usize;
}

impl Header for AddressHeader {
    const SIZE: usize = 8;
}

impl Header for LinkHeader {
    const SIZE: usize = 16;
}

impl Header for NeighbourHeader {
    const SIZE: usize = 12;
}

impl Header for NsIdHeader {
    const SIZE: usize = 4;
}

impl Header for RouteHeader {
    const SIZE: usize = 12;
}

impl Header for RuleHeader {
    const SIZE: usize = 12;
}

impl Header for TcHeader {
    const SIZE: usize = 20;
}

/// Encodes a message. The socket adds the flags that ask for an acknowledgement or a dump.
pub(super) fn request(message: &RouteNetlinkMessage, flags: u16) -> io::Result<Request> {
    let mut body = Vec::new();
    message.emit(&mut body).map_err(io::Error::other)?;

    Ok(Request::new(message.message_type(), flags, &body))
}

/// Dumps all objects of one kind, and returns those that `parse` accepts.
pub(super) fn dump<T>(
    socket: &mut Socket,
    message: &RouteNetlinkMessage,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, NetlinkError> {
    let replies = socket.dump(&request(message, 0)?)?;
    Ok(replies.iter().filter_map(|reply| parse(&reply.body)).collect())
}

/// Iterates over attributes without parsing them, and stops at the first with an impossible length.
/// `NlasIterator` would refuse the attributes before that one too.
///
/// Compare their `kind_bare`, because `kind` includes flags that differ between kernels.
pub(super) fn attributes(mut bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<'_>> {
    iter::from_fn(move || {
        let attribute = NlaBuffer::new(bytes).ok()?;

        let next = usize::from(attribute.length()).next_multiple_of(4);
        bytes = bytes.get(next..).unwrap_or_default();
        Some(attribute)
    })
}

/// Iterates over the attributes that follow the header in a message's body.
pub(super) fn attributes_after<'a, H: Header>(
    _: &H,
    body: &'a [u8],
) -> impl Iterator<Item = NlaBuffer<'a>> {
    attributes(body.get(H::SIZE..).unwrap_or_default())
}

pub(super) fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// The length of the prefix that holds only this address.
pub(super) fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}
