//! Reads neighbour entries, adds and deletes permanent ones, and tunes address resolution.

use std::{net::IpAddr, time::Duration};

use mesh_dataplane::{
    Family,
    floating::silent_link::{Neighbour, Reachability},
};
use mesh_net_types::mac::Mac;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE, ParseableParametrized};
use netlink_packet_route::{
    RouteNetlinkMessage,
    neighbour::{
        NeighbourAddress, NeighbourAttribute, NeighbourCacheInfo, NeighbourHeader,
        NeighbourMessage, NeighbourState,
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
/// The unit of an entry's ages: `USER_HZ` is 100 on all supported architectures.
const TICK: Duration = Duration::from_millis(10);

/// Permanent neighbour entries: link, address, MAC.
pub(crate) fn neighbours(socket: &mut Socket) -> Result<Vec<(u32, IpAddr, Mac)>, NetlinkError> {
    dump(socket, &RouteNetlinkMessage::GetNeighbour(NeighbourMessage::default()), parse_permanent)
}

fn parse_permanent(body: &[u8]) -> Option<(u32, IpAddr, Mac)> {
    let header = NeighbourHeader::parse(body).ok()?;
    if !header.state.contains(NeighbourState::Permanent) {
        return None;
    }

    let entry = Attributes::parse(&header, body);
    Some((header.ifindex, entry.address?, entry.mac?))
}

/// The neighbours on one link for which the kernel has asked.
pub(crate) fn asked_neighbours(
    socket: &mut Socket,
    index: u32,
    family: Family,
) -> Result<Vec<Neighbour>, NetlinkError> {
    let mut message = NeighbourMessage::default();
    message.header.family = family_of(family.unspecified());
    message.attributes.push(NeighbourAttribute::IfIndex(index));

    dump(socket, &RouteNetlinkMessage::GetNeighbour(message), parse_asked)
}

fn parse_asked(body: &[u8]) -> Option<Neighbour> {
    let header = NeighbourHeader::parse(body).ok()?;
    let entry = Attributes::parse(&header, body);
    let ages = entry.ages?;

    let reachability = match u16::from(header.state) {
        libc::NUD_REACHABLE | libc::NUD_DELAY | libc::NUD_PROBE => {
            Reachability::InUse(TICK * ages.confirmed)
        }
        libc::NUD_STALE => Reachability::Idle(TICK * ages.confirmed),
        libc::NUD_INCOMPLETE => Reachability::Asked(TICK * ages.updated),
        libc::NUD_FAILED => Reachability::Failed(TICK * ages.updated),
        _ => return None,
    };
    Some(Neighbour { address: entry.address?, reachability })
}

#[derive(Default)]
struct Attributes {
    address: Option<IpAddr>,
    mac: Option<Mac>,
    ages: Option<NeighbourCacheInfo>,
}

impl Attributes {
    fn parse(header: &NeighbourHeader, body: &[u8]) -> Self {
        let mut found = Self::default();

        for attribute in attributes_after(header, body) {
            match NeighbourAttribute::parse_with_param(&attribute, header.family) {
                Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet(v4))) => {
                    found.address = Some(IpAddr::V4(v4));
                }
                Ok(NeighbourAttribute::Destination(NeighbourAddress::Inet6(v6))) => {
                    found.address = Some(IpAddr::V6(v6));
                }
                Ok(NeighbourAttribute::LinkLayerAddress(bytes)) => {
                    found.mac = bytes.try_into().ok().map(Mac);
                }
                Ok(NeighbourAttribute::CacheInfo(ages)) => found.ages = Some(ages),
                _ => {}
            }
        }
        found
    }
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
