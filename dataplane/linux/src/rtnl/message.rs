//! Sends and receives `netlink-packet-route` messages over our netlink socket.

use std::net::IpAddr;

use netlink_packet_core::{Emitable, NlaBuffer, NlasIterator};
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use crate::netlink::{NetlinkError, Request, Socket};

/// Encodes a message. The socket adds the flags that ask for an acknowledgement or a dump.
pub(super) fn request(message: &RouteNetlinkMessage, flags: u16) -> Request {
    let mut body = vec![0; message.buffer_len()];
    message.emit(&mut body);
    Request::new(message.message_type(), flags, &body)
}

/// Dumps all objects of one kind, and returns those that `parse` accepts.
pub(super) fn dump<T>(
    socket: &mut Socket,
    message: &RouteNetlinkMessage,
    parse: impl Fn(&[u8]) -> Option<T>,
) -> Result<Vec<T>, NetlinkError> {
    let replies = socket.dump(&request(message, 0))?;
    Ok(replies.iter().filter_map(|reply| parse(&reply.body)).collect())
}

/// Iterates over attributes without parsing them, and stops at the first with an impossible length.
pub(super) fn attributes(bytes: &[u8]) -> impl Iterator<Item = NlaBuffer<&[u8]>> {
    NlasIterator::new(bytes).map_while(Result::ok)
}

/// Iterates over the attributes that follow the header in a message's body.
pub(super) fn attributes_after<'a>(
    header: &impl Emitable,
    body: &'a [u8],
) -> impl Iterator<Item = NlaBuffer<&'a [u8]>> {
    attributes(body.get(header.buffer_len()..).unwrap_or_default())
}

pub(super) fn family_of(address: IpAddr) -> AddressFamily {
    if address.is_ipv4() { AddressFamily::Inet } else { AddressFamily::Inet6 }
}

/// The length of the prefix that holds only this address.
pub(super) fn host_prefix(address: IpAddr) -> u8 {
    if address.is_ipv4() { 32 } else { 128 }
}
