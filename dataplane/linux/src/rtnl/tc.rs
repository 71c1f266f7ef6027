//! Traffic control: the clsact queueing discipline and the BPF filters under it.

use std::{
    collections::BTreeSet,
    os::fd::{AsRawFd, BorrowedFd},
};

use netlink_packet_core::{NLM_F_CREATE, NLM_F_EXCL, NLM_F_REPLACE, Parseable};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{
        TcAttribute, TcBpfFlags, TcFilterBpf, TcFilterBpfOption, TcHandle, TcHeader, TcMessage,
        TcOption, TcStats,
    },
};

use super::message::{attributes, attributes_after, dump, request};
use crate::netlink::{NetlinkError, Socket, text_of};

/// The handle of the clsact queueing discipline, `ffff:`.
const CLSACT_HANDLE: u32 = 0xffff_0000;
/// The parent of a link's ingress filters.
pub(crate) const INGRESS: u32 = CLSACT_HANDLE | TcHandle::MIN_INGRESS as u32;
/// The parent of a link's egress filters.
pub(crate) const EGRESS: u32 = CLSACT_HANDLE | TcHandle::MIN_EGRESS as u32;
/// The priority of our tc filters. Unlike BPF links, tc filters cannot be pinned, so a restarted
/// daemon recognises ours by their priority and handle.
const FILTER_PRIORITY: u32 = 0x6d65;
pub(super) const FILTER_HANDLE: u32 = 1;
/// The `tcm_info` of our filters: their priority, and all protocols.
pub(super) const FILTER_INFO: u32 =
    (FILTER_PRIORITY << 16) | (libc::ETH_P_ALL as u16).to_be() as u32;

/// Adds the clsact queueing discipline. Succeeds if it already exists.
pub(crate) fn add_clsact(socket: &mut Socket, index: u32) -> Result<(), NetlinkError> {
    let mut message = tc_message(index, CLSACT_HANDLE, TcHandle::CLSACT.into(), 0);
    message.attributes.push(TcAttribute::Kind("clsact".to_owned()));
    let message = RouteNetlinkMessage::NewQdisc(message);
    match socket.change(request(&message, NLM_F_CREATE | NLM_F_EXCL)?) {
        Err(error) if error.is(libc::EEXIST) => Ok(()),
        other => other,
    }
}

/// Lists the links that have the older `ingress` queueing discipline instead of clsact. On such a
/// link, the kernel silently attaches an egress filter to the ingress side.
pub(crate) fn ingress_only(socket: &mut Socket) -> Result<BTreeSet<u32>, NetlinkError> {
    let message = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let links = dump(socket, &message, |body| {
        header_of_kind(body, "ingress").map(|header| header.index.cast_unsigned())
    })?;
    Ok(links.into_iter().collect())
}

/// The counters of each link's root queueing discipline, which include those of its children.
pub(crate) fn root_qdiscs(socket: &mut Socket) -> Result<Vec<(u32, TcStats)>, NetlinkError> {
    let message = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    dump(socket, &message, |body| {
        let header = TcHeader::parse(body).ok().filter(|it| it.parent == TcHandle::ROOT)?;
        let stats = attributes_after(&header, body).find(|it| it.kind_bare() == libc::TCA_STATS)?;
        Some((header.index.cast_unsigned(), TcStats::parse(stats.value()).ok()?))
    })
}

/// Adds our filter, or replaces its program in one step.
pub(crate) fn set_filter(
    socket: &mut Socket,
    index: u32,
    parent: u32,
    program: BorrowedFd,
    name: &str,
) -> Result<(), NetlinkError> {
    let mut message = filter_message(index, FILTER_HANDLE, parent, FILTER_INFO);
    message.attributes.push(TcAttribute::Options(vec![
        TcOption::Bpf(TcFilterBpfOption::ProgFd(program.as_raw_fd().cast_unsigned())),
        TcOption::Bpf(TcFilterBpfOption::ProgName(name.to_owned())),
        TcOption::Bpf(TcFilterBpfOption::Flags(TcBpfFlags::DirectAction)),
    ]));
    let flags = NLM_F_CREATE | NLM_F_REPLACE;
    socket.change(request(&RouteNetlinkMessage::NewFilter(message), flags)?)
}

pub(crate) fn delete_filter(
    socket: &mut Socket,
    index: u32,
    parent: u32,
) -> Result<(), NetlinkError> {
    delete_filter_at(socket, index, parent, FILTER_INFO, FILTER_HANDLE)
}

/// Deletes a BPF filter of any priority and handle.
pub(crate) fn delete_filter_at(
    socket: &mut Socket,
    index: u32,
    parent: u32,
    info: u32,
    handle: u32,
) -> Result<(), NetlinkError> {
    let message = filter_message(index, handle, parent, info);
    socket.change(request(&RouteNetlinkMessage::DelFilter(message), 0)?)
}

/// A BPF filter.
#[derive(Debug, Clone)]
pub(crate) struct Filter {
    /// Whether the filter has our priority and handle.
    pub(crate) ours: bool,
    /// The filter's priority and protocol (`tcm_info`).
    pub(crate) info: u32,
    pub(crate) handle: u32,
    /// The id of its program.
    pub(crate) program: Option<u32>,
    /// The filter's name. For our filters, it identifies the hook.
    pub(crate) name: String,
}

/// The BPF filters under a parent.
pub(crate) fn filters(
    socket: &mut Socket,
    index: u32,
    parent: u32,
) -> Result<Vec<Filter>, NetlinkError> {
    let message = RouteNetlinkMessage::GetFilter(tc_message(index, 0, parent, 0));
    match dump(socket, &message, parse_filter) {
        // The link has no clsact queueing discipline.
        Err(error) if error.is(libc::EINVAL) || error.is(libc::ENOENT) => Ok(Vec::new()),
        other => other,
    }
}

fn parse_filter(body: &[u8]) -> Option<Filter> {
    let header = header_of_kind(body, TcFilterBpf::KIND)?;
    // Skip messages without options. The kernel sends one for each priority in use, and it
    // describes no filter.
    let options =
        attributes_after(&header, body).find(|found| found.kind_bare() == libc::TCA_OPTIONS)?;
    let (info, handle) = (header.info, u32::from(header.handle));
    let ours = info >> 16 == FILTER_PRIORITY && handle == FILTER_HANDLE;
    let mut filter = Filter { ours, info, handle, program: None, name: String::new() };
    for option in attributes(options.value()) {
        match TcFilterBpfOption::parse(&option) {
            Ok(TcFilterBpfOption::ProgId(id)) => filter.program = Some(id),
            Ok(TcFilterBpfOption::ProgName(name)) => filter.name = name,
            _ => {}
        }
    }
    Some(filter)
}

/// Returns the header of a queueing discipline or a filter, if it is of this kind.
pub(super) fn header_of_kind(body: &[u8], kind: &str) -> Option<TcHeader> {
    let header = TcHeader::parse(body).ok()?;
    let found =
        attributes_after(&header, body).find(|found| found.kind_bare() == libc::TCA_KIND)?;
    (text_of(found.value()) == kind).then_some(header)
}

pub(super) fn tc_message(index: u32, handle: u32, parent: u32, info: u32) -> TcMessage {
    let mut message = TcMessage::with_index(index.cast_signed());
    message.header.handle = handle.into();
    message.header.parent = parent.into();
    message.header.info = info;
    message
}

pub(super) fn filter_message(index: u32, handle: u32, parent: u32, info: u32) -> TcMessage {
    let mut message = tc_message(index, handle, parent, info);
    message.attributes.push(TcAttribute::Kind(TcFilterBpf::KIND.to_owned()));
    message
}
