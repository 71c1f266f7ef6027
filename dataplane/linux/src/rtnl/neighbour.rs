//! Reads, adds and deletes permanent neighbour entries, and tunes address resolution.

use std::net::IpAddr;

use mesh_dataplane::Family;
use mesh_types::mac::Mac;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE, ParseableParametrized};
use netlink_packet_route::{
    RouteNetlinkMessage,
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourHeader, NeighbourMessage, NeighbourState,
    },
    neighbour_table::{NeighbourTableAttribute, NeighbourTableMessage, NeighbourTableParameter},
};

use super::message::{attributes_after, dump, family_of, request};
use crate::netlink::{NetlinkError, Socket};

/// The interval between an interface's ARP requests or neighbour solicitations, in milliseconds.
///
/// A request for a new task's address goes unanswered until the node has learned of that task. By
/// default the kernel sends 3 requests, 1000 ms apart, so one unanswered request would delay a
/// connection by a full second. The BPF programs answer locally, so frequent requests cost little.
const PROBE_INTERVAL: u64 = 100;
/// The number of requests before address resolution fails. They span three seconds, as with the
/// kernel's defaults.
const PROBES: u32 = 30;

/// Permanent neighbour entries: link, address, MAC.
pub(crate) fn neighbours(socket: &mut Socket) -> Result<Vec<(u32, IpAddr, Mac)>, NetlinkError> {
    dump(socket, &RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), parse_permanent)
}

fn parse_permanent(body: &[u8]) -> Option<(u32, IpAddr, Mac)> {
    let header = NeighbourHeader::parse(body).ok()?;
    if u16::from(header.state) & libc::NUD_PERMANENT == 0 {
        return None;
    }
    let (mut address, mut mac) = (None, None);
    for attribute in attributes_after(&header, body) {
        match NeighbourAttribute::parse_with_param(&attribute, header.family) {
            Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet(v4))) => {
                address = Some(IpAddr::V4(v4));
            }
            Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6))) => {
                address = Some(IpAddr::V6(v6));
            }
            Ok(NeighbourAttribute::LinkLayerAddress(bytes)) => mac = bytes.try_into().ok().map(Mac),
            _ => {}
        }
    }
    Some((header.ifindex, address?, mac?))
}

pub(crate) fn add_neighbour(
    socket: &mut Socket,
    index: u32,
    address: IpAddr,
    mac: Mac,
) -> Result<(), NetlinkError> {
    let mut message = neighbour_message(index, address);
    message.attributes.push(NeighbourAttribute::LinkLayerAddress(mac.0.to_vec()));
    let flags = NLM_F_CREATE | NLM_F_REPLACE;
    socket.change(request(&RouteNetlinkMessage::NewNeighbour(message), flags)?)
}

pub(crate) fn delete_neighbour(
    socket: &mut Socket,
    index: u32,
    address: IpAddr,
) -> Result<(), NetlinkError> {
    socket
        .change(request(&RouteNetlinkMessage::DelNeighbour(neighbour_message(index, address)), 0)?)
}

fn neighbour_message(index: u32, address: IpAddr) -> NeighbourMessage {
    let mut message = NeighbourMessage::default();
    message.header.family = family_of(address);
    message.header.ifindex = index;
    message.header.state = NeighbourState::Permanent;
    message.attributes.push(NeighbourAttribute::Destination(address.into()));
    message
}

/// Makes a link retry ARP requests, or neighbour solicitations, more often.
pub(crate) fn speed_up_resolution(
    socket: &mut Socket,
    index: u32,
    family: Family,
) -> Result<(), NetlinkError> {
    let table = if family == Family::V4 { "arp_cache" } else { "ndisc_cache" };
    let mut message = NeighbourTableMessage::default();
    message.header.family = family_of(family.unspecified());
    message.attributes = vec![
        NeighbourTableAttribute::Name(table.to_owned()),
        NeighbourTableAttribute::Params(vec![
            NeighbourTableParameter::IfIndex(index),
            NeighbourTableParameter::RetransTime(PROBE_INTERVAL),
            NeighbourTableParameter::McastProbes(PROBES),
        ]),
    ];
    socket.change(request(&RouteNetlinkMessage::SetNeighbourTable(message), 0)?)
}
