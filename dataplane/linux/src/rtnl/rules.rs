//! The routing rules that send replies of published ports out by `gw0`
//! (`include/uapi/linux/fib_rules.h`).

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::{
    netlink::{NLM_F_CREATE, NLM_F_EXCL, NetlinkError, Request, Socket, attrs, u32_at},
    rtnl::{ROUTE_PROTOCOL, address_of, family, octets},
};

/// The table that the rules select. The number is far from those that programs commonly choose.
pub(crate) const REPLY_TABLE: u32 = 28_005;
/// The last priority before the main table's rule. Rules that a task adds itself come first.
const PRIORITY: u32 = 32_765;

const FRA_DST: u16 = 1;
const FRA_SRC: u16 = 2;
const FRA_PRIORITY: u16 = 6;
const FRA_TABLE: u16 = 15;
const FRA_PROTOCOL: u16 = 21;
const FR_ACT_TO_TBL: u8 = 1;
/// The size of `struct fib_rule_hdr`.
const HEADER: usize = 12;

/// Whether the kernel has rules (`CONFIG_IP_MULTIPLE_TABLES`). A kernel without them would put a
/// route for [`REPLY_TABLE`] into the main table.
pub(crate) fn are_supported(socket: &mut Socket) -> bool {
    // A kernel that has rules lists at least that of the main table.
    socket.dump(&listing()).map_or_else(|error| !is_unsupported(&error), |all| !all.is_empty())
}

/// The source and the destination of each rule of ours.
pub(crate) fn list(socket: &mut Socket) -> Result<Vec<(IpAddr, IpNetwork)>, NetlinkError> {
    match socket.dump(&listing()) {
        Ok(replies) => Ok(replies.iter().filter_map(|reply| our_rule(&reply.body)).collect()),
        Err(error) if is_unsupported(&error) => Ok(Vec::new()),
        Err(error) => Err(error),
    }
}

pub(crate) fn add(socket: &mut Socket, from: IpAddr, to: IpNetwork) -> Result<(), NetlinkError> {
    socket.change(request(libc::RTM_NEWRULE, NLM_F_CREATE | NLM_F_EXCL, from, to))
}

pub(crate) fn delete(socket: &mut Socket, from: IpAddr, to: IpNetwork) -> Result<(), NetlinkError> {
    socket.change(request(libc::RTM_DELRULE, 0, from, to))
}

fn is_unsupported(error: &NetlinkError) -> bool {
    error.is(libc::EOPNOTSUPP) || error.is(libc::EAFNOSUPPORT)
}

fn listing() -> Request {
    let mut header = [0; HEADER];
    header[0] = libc::AF_INET as u8;
    Request::new(libc::RTM_GETRULE, 0, &header)
}

fn header(from: IpAddr, to: IpNetwork) -> [u8; HEADER] {
    let mut header = [0; HEADER];
    header[0] = family(from);
    header[1] = to.prefix();
    header[2] = if from.is_ipv4() { 32 } else { 128 };
    header[7] = FR_ACT_TO_TBL;
    header
}

fn request(kind: u16, flags: u16, from: IpAddr, to: IpNetwork) -> Request {
    Request::new(kind, flags, &header(from, to))
        .attr(FRA_DST, &octets(to.ip()))
        .attr(FRA_SRC, &octets(from))
        .u32(FRA_PRIORITY, PRIORITY)
        .u32(FRA_TABLE, REPLY_TABLE)
        .u8(FRA_PROTOCOL, ROUTE_PROTOCOL)
}

/// The source and the destination of a rule, if the rule is one that [`add`] makes.
fn our_rule(body: &[u8]) -> Option<(IpAddr, IpNetwork)> {
    let (fixed, rest) = body.split_at_checked(HEADER)?;
    let attr = |wanted: u16| attrs(rest).find(|(kind, _)| *kind == wanted).map(|(_, value)| value);
    let from = address_of(attr(FRA_SRC)?)?;
    let to = IpNetwork::new(address_of(attr(FRA_DST)?)?, fixed[1]).ok()?;
    let ours = fixed[..4] == header(from, to)[..4]
        && *attr(FRA_PROTOCOL)? == [ROUTE_PROTOCOL]
        && u32_at(attr(FRA_PRIORITY)?, 0)? == PRIORITY
        && u32_at(attr(FRA_TABLE)?, 0)? == REPLY_TABLE;
    ours.then_some((from, to))
}
