//! Uses rtnetlink for the TAP operations that have no ioctl.
//!
//! Each request opens a socket of its own, so it acts in the calling thread's network namespace.

use std::io;

use netlink_packet_core::{
    Emitable, NLM_F_ACK, NLM_F_REQUEST, NetlinkBuffer, NetlinkMessage, NetlinkPayload,
    NlasIterator, ParseableParametrized,
};
use netlink_packet_route::{
    RouteNetlinkMessage,
    link::{LinkAttribute, LinkHeader, LinkMessage},
};
use nix::sys::socket::{AddressFamily, SockFlag, SockProtocol, SockType, socket};

/// The size of the reply buffer, which is enough for the kernel's description of a TAP device.
const REPLY_MAX: usize = 8192;
const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;

pub(crate) fn delete_link(name: &str) -> io::Result<()> {
    exchange(RouteNetlinkMessage::DelLink(link_message(name)?)).map(drop)
}

/// Sets the size limit of the link's GSO frames.
pub(crate) fn set_gso_max_size(name: &str, bytes: u32) -> io::Result<()> {
    let mut message = link_message(name)?;
    message.attributes.push(LinkAttribute::GsoMaxSize(bytes));
    exchange(RouteNetlinkMessage::NewLink(message)).map(drop)
}

/// Returns how many frames the link dropped instead of transmitting them.
pub(crate) fn tx_dropped(name: &str) -> Option<u64> {
    let message = RouteNetlinkMessage::GetLink(link_message(name).ok()?);
    parse_tx_dropped(&exchange(message).ok()?)
}

/// Extracts `tx_dropped` from a link message. It parses only the statistics attribute, because the
/// netlink crate rejects a whole message if it cannot parse any one attribute.
fn parse_tx_dropped(body: &[u8]) -> Option<u64> {
    let header = LinkHeader::parse(body).ok()?;
    let mut attributes = NlasIterator::new(body.get(size_of::<libc::ifinfomsg>()..)?).ok()?;

    let statistics = attributes.find(|attribute| attribute.kind_bare() == libc::IFLA_STATS64)?;
    match LinkAttribute::parse_with_param(&statistics, header.interface_family) {
        Ok(LinkAttribute::Stats64(statistics)) => Some(statistics.tx_dropped),
        _ => None,
    }
}

fn link_message(name: &str) -> io::Result<LinkMessage> {
    let mut message = LinkMessage::default();
    message.header.index = nix::net::if_::if_nametoindex(name)?;
    Ok(message)
}

/// Sends a request, and returns the body of the first reply.
fn exchange(message: RouteNetlinkMessage) -> io::Result<Vec<u8>> {
    let mut request: NetlinkMessage<RouteNetlinkMessage> = message.into();
    request.header.flags = NLM_F_REQUEST | NLM_F_ACK;
    let mut bytes = Vec::new();
    request.emit(&mut bytes).map_err(io::Error::other)?;

    let (kind, protocol) = (SockType::Raw, SockProtocol::NetlinkRoute);
    let netlink = socket(AddressFamily::Netlink, kind, SockFlag::SOCK_CLOEXEC, protocol)?;
    nix::unistd::write(&netlink, &bytes)?;
    let mut reply = vec![0; REPLY_MAX];
    let length = nix::unistd::read(&netlink, &mut reply)?;
    body_of(&reply[..length])
}

/// Returns the body of a reply, or the error that it reports.
fn body_of(reply: &[u8]) -> io::Result<Vec<u8>> {
    let message = NetlinkBuffer::new(reply).map_err(io::Error::other)?;
    if message.message_type() == NLMSG_ERROR {
        let parsed = NetlinkMessage::<RouteNetlinkMessage>::deserialize(reply);
        if let NetlinkPayload::Error(error) = parsed.map_err(io::Error::other)?.payload
            && !error.is_ack()
        {
            return Err(error.to_io());
        }
    }
    Ok(message.payload().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn attribute(kind: u16, value: &[u8]) -> Vec<u8> {
        let length = 4 + value.len() as u16;
        [&length.to_ne_bytes()[..], &kind.to_ne_bytes()[..], value].concat()
    }

    fn acknowledgement(code: i32) -> Vec<u8> {
        let mut reply = vec![0; 36];
        reply[..4].copy_from_slice(&36_u32.to_ne_bytes());
        reply[4..6].copy_from_slice(&NLMSG_ERROR.to_ne_bytes());
        reply[16..20].copy_from_slice(&code.to_ne_bytes());
        reply
    }

    #[test]
    fn drops_are_read_past_an_unparsable_attribute() {
        for count in [23_u64, 40] {
            // Each counter's value is its index, so `tx_dropped`, the eighth counter, is 7.
            let counters: Vec<u8> = (0..count).flat_map(u64::to_ne_bytes).collect();
            let alias = attribute(libc::IFLA_IFALIAS, &[0xff; 4]);
            let body = [vec![0; 16], alias, attribute(libc::IFLA_STATS64, &counters)].concat();
            assert_eq!(parse_tx_dropped(&body), Some(7));
        }
    }

    #[test]
    fn a_refusal_keeps_its_error_number() {
        assert!(body_of(&acknowledgement(0)).is_ok());
        let error = body_of(&acknowledgement(-libc::EPERM)).unwrap_err();
        assert_eq!(error.raw_os_error(), Some(libc::EPERM));
        assert!(body_of(&[]).is_err());
    }
}
