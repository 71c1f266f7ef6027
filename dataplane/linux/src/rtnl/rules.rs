//! The routing rules that make a task's replies to clients of published ports leave through its
//! gateway interface, `gw0`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use mesh_dataplane::Family;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, Parseable};
use netlink_packet_route::{
    AddressFamily, RouteNetlinkMessage,
    rule::{RuleAction, RuleAttribute, RuleHeader, RuleMessage},
};

use super::{
    message::{attributes_after, dump, family_of, host_prefix, request},
    route::ROUTE_PROTOCOL,
};
use crate::netlink::{NetlinkError, Socket};

/// The routing table that our rules select. Its number is unusual, to avoid the tables of other
/// software.
pub(crate) const REPLY_TABLE: u32 = 28_005;
/// A routing table that is used only for bookkeeping. A copy of a route in it records that we
/// installed the route once, so that we do not restore it if the task deletes it. See
/// [`mesh_dataplane::RouteTable::Receipt`].
pub(crate) const RECEIPT_TABLE: u32 = 28_006;
/// Our rules' priority. They come right before the main table's rule, so rules that a task adds
/// itself take precedence.
const PRIORITY: u32 = 32_765;

/// Whether the kernel supports routing rules for an address family (`CONFIG_IP_MULTIPLE_TABLES`,
/// and its IPv6 equivalent). A kernel that does not would put a route for [`REPLY_TABLE`] into the
/// main table.
pub(crate) fn are_supported(socket: &mut Socket, family: Family) -> bool {
    // A kernel that supports rules lists at least one: the rule for the main table.
    let listed = dump(socket, &listing(family_of(family.unspecified())), |_| Some(()));
    listed.map_or_else(|error| !is_unsupported(&error), |all| !all.is_empty())
}

/// The source and the destination of each rule of ours, in both families.
pub(crate) fn list(socket: &mut Socket) -> Result<Vec<(IpAddr, IpNetwork)>, NetlinkError> {
    match dump(socket, &listing(AddressFamily::Unspec), our_rule) {
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        other => other,
    }
}

pub(crate) fn add(socket: &mut Socket, from: IpAddr, to: IpNetwork) -> Result<(), NetlinkError> {
    let message = RouteNetlinkMessage::NewRule(rule_message(from, to));
    socket.change(request(&message, NLM_F_CREATE | NLM_F_EXCL)?)
}

pub(crate) fn delete(socket: &mut Socket, from: IpAddr, to: IpNetwork) -> Result<(), NetlinkError> {
    socket.change(request(&RouteNetlinkMessage::DelRule(rule_message(from, to)), 0)?)
}

fn is_unsupported(error: &NetlinkError) -> bool {
    error.is(libc::EOPNOTSUPP) || error.is(libc::EAFNOSUPPORT)
}

fn listing(family: AddressFamily) -> RouteNetlinkMessage {
    let mut message = RuleMessage::default();
    message.header.family = family;
    RouteNetlinkMessage::GetRule(message)
}

fn rule_message(from: IpAddr, to: IpNetwork) -> RuleMessage {
    let mut message = RuleMessage::default();
    message.header.family = family_of(from);
    message.header.dst_len = to.prefix();
    message.header.src_len = host_prefix(from);
    message.header.action = RuleAction::ToTable;
    message.attributes = vec![
        RuleAttribute::Destination(to.ip()),
        RuleAttribute::Source(from),
        RuleAttribute::Priority(PRIORITY),
        RuleAttribute::Table(REPLY_TABLE),
        RuleAttribute::Protocol(ROUTE_PROTOCOL.into()),
    ];
    message
}

/// The source and the destination of a rule, if the rule is one that [`add`] makes.
fn our_rule(body: &[u8]) -> Option<(IpAddr, IpNetwork)> {
    let header = RuleHeader::parse(body).ok()?;
    let (mut from, mut to, mut priority, mut table, mut protocol) = (None, None, None, None, None);
    for attribute in attributes_after(&header, body) {
        match RuleAttribute::parse(&attribute) {
            Ok(RuleAttribute::Source(ip)) => from = Some(ip),
            Ok(RuleAttribute::Destination(ip)) => to = Some(ip),
            Ok(RuleAttribute::Priority(value)) => priority = Some(value),
            Ok(RuleAttribute::Table(value)) => table = Some(value),
            Ok(RuleAttribute::Protocol(value)) => protocol = Some(u8::from(value)),
            _ => {}
        }
    }
    let (from, to) = (from?, IpNetwork::new(to?, header.dst_len).ok()?);
    let ours = (header.family, header.src_len, header.tos)
        == (family_of(from), host_prefix(from), 0)
        && (priority?, table?, protocol?) == (PRIORITY, REPLY_TABLE, ROUTE_PROTOCOL);
    ours.then_some((from, to))
}
