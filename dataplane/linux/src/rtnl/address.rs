//! Reads, adds and deletes the IP addresses of links.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE, ParseableParametrized};
use netlink_packet_route::{
    RouteNetlinkMessage,
    address::{
        AddressAttribute, AddressCacheInfo, AddressFlags, AddressHeader, AddressHeaderFlags,
        AddressMessage, AddressScope,
    },
};

use super::{
    ROUTE_PROTOCOL,
    message::{attributes_after, dump, family_of, request},
};
use crate::netlink::{NetlinkError, Socket};

/// The attribute that says who added an address. Floating addresses have [`ROUTE_PROTOCOL`] there.
const IFA_PROTO: u16 = 11;

/// All addresses except the floating ones, with the index of their link.
pub(crate) fn addresses(socket: &mut Socket) -> Result<Vec<(u32, IpNetwork)>, NetlinkError> {
    let all = addresses_with_state(socket)?.into_iter();
    Ok(all.map(|(index, address, _)| (index, address)).collect())
}

/// Like [`addresses`], but also returns whether each address is tentative, meaning that duplicate
/// address detection is still running or has failed.
pub(crate) fn addresses_with_state(
    socket: &mut Socket,
) -> Result<Vec<(u32, IpNetwork, bool)>, NetlinkError> {
    let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    dump(socket, &message, |body| parse_address(body, false))
}

/// The floating addresses that this node has added, with the index of their link.
pub(crate) fn floating_addresses(socket: &mut Socket) -> Result<Vec<(u32, IpAddr)>, NetlinkError> {
    let message = RouteNetlinkMessage::GetAddress(AddressMessage::default());
    dump(socket, &message, |body| parse_address(body, true).map(|(link, it, _)| (link, it.ip())))
}

/// Returns `None` unless the address is, or is not, a floating one, as `floating` says.
fn parse_address(body: &[u8], floating: bool) -> Option<(u32, IpNetwork, bool)> {
    let header = AddressHeader::parse(body).ok()?;
    let mut all = attributes_after(&header, body);
    if all.any(|it| it.kind_bare() == IFA_PROTO && it.value() == [ROUTE_PROTOCOL]) != floating {
        return None;
    }
    let (mut local, mut address) = (None, None);
    let needed = attributes_after(&header, body)
        .filter(|attribute| matches!(attribute.kind_bare(), libc::IFA_LOCAL | libc::IFA_ADDRESS));
    for attribute in needed {
        match AddressAttribute::parse_with_param(&attribute, header.family) {
            Ok(AddressAttribute::Local(ip)) => local = Some(ip),
            Ok(AddressAttribute::Address(ip)) => address = Some(ip),
            _ => {}
        }
    }
    // Prefer `IFA_LOCAL`, because on a point-to-point link `IFA_ADDRESS` is the peer's address. On
    // other links, IPv6 reports only `IFA_ADDRESS`.
    let address = IpNetwork::new(local.or(address)?, header.prefix_len).ok()?;
    let unusable = AddressHeaderFlags::Tentative | AddressHeaderFlags::DadFailed;
    Some((header.index, address, header.flags.intersects(unusable)))
}

pub(crate) fn add_address(
    socket: &mut Socket,
    index: u32,
    address: IpNetwork,
) -> Result<(), NetlinkError> {
    let mut message = address_message(index, address);
    message.attributes.push(AddressAttribute::Address(address.ip()));
    message.attributes.push(AddressAttribute::Flags(AddressFlags::NoDad));
    // Set the subnet's broadcast address too: applications and scripts expect one on an Ethernet
    // link.
    if let IpNetwork::V4(subnet) = address
        && subnet.prefix() < 31
        && !subnet.ip().is_loopback()
    {
        message.attributes.push(AddressAttribute::Broadcast(subnet.broadcast()));
    }
    socket.change(request(&RouteNetlinkMessage::NewAddress(message), NLM_F_CREATE | NLM_F_REPLACE)?)
}

/// Describes a floating address, which the host never chooses as the source of its own connections:
/// it has no subnet, and on IPv6 it is deprecated.
pub(crate) fn floating_address_message(index: u32, address: IpAddr) -> AddressMessage {
    let mut message = address_message(index, address.into());
    message.attributes.push(AddressAttribute::Address(address));
    message.attributes.push(AddressAttribute::Protocol(ROUTE_PROTOCOL.into()));
    if address.is_ipv6() {
        let mut lifetimes = AddressCacheInfo::default();
        lifetimes.ifa_valid = u32::MAX;
        let flags = AddressFlags::NoDad | AddressFlags::NoPrefixRoute;
        message.attributes.push(AddressAttribute::Flags(flags));
        message.attributes.push(AddressAttribute::CacheInfo(lifetimes));
    }
    message
}

pub(crate) fn delete_address(
    socket: &mut Socket,
    index: u32,
    address: IpNetwork,
) -> Result<(), NetlinkError> {
    socket.change(request(&RouteNetlinkMessage::DelAddress(address_message(index, address)), 0)?)
}

pub(crate) fn address_message(index: u32, address: IpNetwork) -> AddressMessage {
    let mut message = AddressMessage::default();
    message.header.family = family_of(address.ip());
    message.header.prefix_len = address.prefix();
    message.header.index = index;
    if address.ip().is_loopback() {
        message.header.scope = AddressScope::Host;
    }
    message.attributes.push(AddressAttribute::Local(address.ip()));
    message
}
