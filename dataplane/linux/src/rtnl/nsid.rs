//! Reads and assigns the ids (nsid) by which one network namespace refers to another.

use std::{
    io,
    os::fd::{AsRawFd, BorrowedFd},
};

use netlink_packet_core::Parseable;
use netlink_packet_route::{
    RouteNetlinkMessage,
    nsid::{NsIdAttribute, NsIdHeader, NsIdMessage},
};

use super::message::{attributes_after, request};
use crate::{
    netlink::{NetlinkError, Socket},
    notifications::PeerId,
};

/// `NETNSA_NSID_NOT_ASSIGNED`. In a request, it asks the kernel to choose an id.
const NO_PEER_ID: i32 = -1;

/// Returns the id that the socket's namespace has for `netns`, assigning one if necessary.
pub(crate) fn peer_id(socket: &mut Socket, netns: BorrowedFd) -> Result<PeerId, NetlinkError> {
    if let Some(id) = assigned_id(socket, netns)? {
        return Ok(id);
    }
    let mut message = nsid_message(netns);
    message.attributes.push(NsIdAttribute::Id(NO_PEER_ID));
    match socket.change(request(&RouteNetlinkMessage::NewNsId(message), 0)?) {
        // `EEXIST` means that the kernel assigned an id in the meantime.
        Err(error) if !error.is(libc::EEXIST) => return Err(error),
        _ => {}
    }
    let id = assigned_id(socket, netns)?;
    id.ok_or_else(|| io::Error::other("the kernel assigned no id to a network namespace").into())
}

fn assigned_id(socket: &mut Socket, netns: BorrowedFd) -> Result<Option<PeerId>, NetlinkError> {
    let reply = socket.get(request(&RouteNetlinkMessage::GetNsId(nsid_message(netns)), 0)?)?;
    Ok(reply.and_then(|reply| parse_id(&reply.body)))
}

fn parse_id(body: &[u8]) -> Option<PeerId> {
    let header = NsIdHeader::parse(body).ok()?;
    attributes_after(&header, body).find_map(|attribute| match NsIdAttribute::parse(&attribute) {
        Ok(NsIdAttribute::Id(id)) if id != NO_PEER_ID => Some(PeerId(id)),
        _ => None,
    })
}

fn nsid_message(netns: BorrowedFd) -> NsIdMessage {
    let mut message = NsIdMessage::default();
    message.attributes.push(NsIdAttribute::Fd(netns.as_raw_fd().cast_unsigned()));
    message
}
