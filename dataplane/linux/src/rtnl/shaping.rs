//! Traffic control for bandwidth limits: token buckets, and the filters that redirect to them.

use mesh_dataplane::bucket::Bucket;
use netlink_packet_core::{NLM_F_CREATE, NLM_F_REPLACE};
use netlink_packet_route::{
    RouteNetlinkMessage,
    tc::{TcHandle, TcHeader, TcMessage},
};

use super::{
    message::{Header as _, dump, request},
    tc::{
        FILTER_HANDLE, FILTER_INFO, delete_filter_at, filter_message, header_of_kind, tc_message,
    },
};
use crate::netlink::{NetlinkError, Request, Socket, attrs, u32_at};

// From linux/pkt_sched.h. The offsets are those in `struct tc_tbf_qopt`.
const TCA_TBF_PARMS: u16 = 1;
const TCA_TBF_BURST: u16 = 6;
const TC_LINKLAYER_ETHERNET: u8 = 1;
const TBF_LINKLAYER: usize = 1;
const TBF_RATE: usize = 8;
const TBF_LIMIT: usize = 24;
const TBF_BUFFER: usize = 28;
const TBF_SIZE: usize = 36;
const TICKS_PER_SECOND: u64 = 1_000_000_000 / 64;

// From linux/pkt_cls.h and linux/tc_act/tc_mirred.h. The offsets are those in `struct tc_mirred`.
const TCA_BPF_ACT: u16 = 1;
const TCA_BPF_OPS_LEN: u16 = 4;
const TCA_BPF_OPS: u16 = 5;
const FIRST_ACTION: u16 = 1;
const TCA_ACT_KIND: u16 = 1;
const TCA_ACT_OPTIONS: u16 = 2;
const TCA_MIRRED_PARMS: u16 = 2;
const TC_ACT_STOLEN: u32 = 4;
const TCA_EGRESS_REDIR: u32 = 1;
const MIRRED_ACTION: usize = 8;
const MIRRED_EACTION: usize = 20;
const MIRRED_IFINDEX: usize = 24;
const MIRRED_SIZE: usize = 28;

/// The kernel changes a bucket of the same handle in place, and replaces one of another handle.
const BUCKET_HANDLES: [u32; 2] = [0x6d65_0000, 0x6d66_0000];
/// The priority after that of our programs. A packet that returns from its queue passes no filter
/// again, so a fixed MAC must be restored first.
const REDIRECT_INFO: u32 = FILTER_INFO + (1 << 16);

/// Classic BPF that matches all frames but ARP and neighbour discovery, whose loss in a full queue
/// would stop all traffic. A row has the opcode, the jumps if true and if false, and the operand.
const MATCH_LIMITED: [(u16, u8, u8, u32); 12] = [
    (0x80, 0, 0, 0),        // Load the length.
    (0x25, 8, 0, 128),      // A longer frame matches.
    (0x28, 0, 0, 12),       // Load the EtherType.
    (0x15, 7, 0, 0x0806),   // ARP does not match.
    (0x15, 0, 5, 0x86dd),   // All but IPv6 matches.
    (0x30, 0, 0, 20),       // Load the next header.
    (0x15, 0, 3, 58),       // All but ICMPv6 matches.
    (0x30, 0, 0, 54),       // Load its type.
    (0x15, 2, 0, 135),      // A neighbour solicitation does not match.
    (0x15, 1, 0, 136),      // Nor does an advertisement.
    (0x06, 0, 0, u32::MAX), // Return a match.
    (0x06, 0, 0, 0),        // Return no match.
];

/// A link's root queueing discipline of the kind `tbf`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Tbf {
    link: u32,
    handle: u32,
    pub(crate) bucket: Bucket,
}

pub(crate) fn tbf(socket: &mut Socket, link: u32) -> Result<Option<Tbf>, NetlinkError> {
    let message = RouteNetlinkMessage::GetQdisc(TcMessage::default());
    let all = dump(socket, &message, parse_tbf)?;
    Ok(all.into_iter().find(|found| found.link == link))
}

fn parse_tbf(body: &[u8]) -> Option<Tbf> {
    let header = header_of_kind(body, "tbf").filter(|header| header.parent == TcHandle::ROOT)?;
    let options = nested(body.get(TcHeader::SIZE..)?, &[libc::TCA_OPTIONS, TCA_TBF_PARMS])?;
    let rate = u32_at(options, TBF_RATE)?;
    let queue = u32_at(options, TBF_LIMIT)?;

    let bytes = u64::from(u32_at(options, TBF_BUFFER)?) * u64::from(rate) / TICKS_PER_SECOND;
    let unit = u64::from(Bucket::BURST_UNIT);
    let burst = u32::try_from((bytes + unit / 2) / unit * unit).unwrap_or(u32::MAX);

    let bucket = Bucket { rate, burst, queue };
    Some(Tbf { link: header.index.cast_unsigned(), handle: header.handle.into(), bucket })
}

/// Makes `bucket` the link's root queueing discipline, in one step.
pub(crate) fn set_tbf(
    socket: &mut Socket,
    link: u32,
    bucket: Bucket,
    old: Option<Tbf>,
) -> Result<(), NetlinkError> {
    // A waiting GSO frame that exceeds the new burst would never get its tokens, and would block
    // the queue for good. So a smaller burst begins with a new queue.
    let handle = match old {
        Some(old) if old.bucket.burst <= bucket.burst => old.handle,
        Some(old) if old.handle == BUCKET_HANDLES[0] => BUCKET_HANDLES[1],
        _ => BUCKET_HANDLES[0],
    };

    let mut settings = structure(TBF_SIZE, &[(TBF_RATE, bucket.rate), (TBF_LIMIT, bucket.queue)]);
    settings[TBF_LINKLAYER] = TC_LINKLAYER_ETHERNET;
    let options =
        |options: Request| options.attr(TCA_TBF_PARMS, &settings).u32(TCA_TBF_BURST, bucket.burst);

    let message = tc_message(link, handle, TcHandle::ROOT.into(), 0);
    let message = RouteNetlinkMessage::NewQdisc(message);
    let change = request(&message, NLM_F_CREATE | NLM_F_REPLACE)?.text(libc::TCA_KIND, "tbf");
    socket.change(change.nest(libc::TCA_OPTIONS, &[], options))
}

/// The link to which our filter under `parent` redirects. It is 0 if that link is gone.
pub(crate) fn redirect(
    socket: &mut Socket,
    link: u32,
    parent: u32,
) -> Result<Option<u32>, NetlinkError> {
    let message = RouteNetlinkMessage::GetFilter(tc_message(link, 0, parent, 0));
    match dump(socket, &message, parse_redirect) {
        // The link has no clsact queueing discipline.
        Err(error) if error.is(libc::EINVAL) || error.is(libc::ENOENT) => Ok(None),
        targets => Ok(targets?.pop()),
    }
}

fn parse_redirect(body: &[u8]) -> Option<u32> {
    let header = header_of_kind(body, "bpf")?;
    if header.info != REDIRECT_INFO || u32::from(header.handle) != FILTER_HANDLE {
        return None;
    }

    let path = [libc::TCA_OPTIONS, TCA_BPF_ACT, FIRST_ACTION, TCA_ACT_OPTIONS, TCA_MIRRED_PARMS];
    u32_at(nested(body.get(TcHeader::SIZE..)?, &path)?, MIRRED_IFINDEX)
}

/// Adds or replaces the filter that redirects a link's packets to the link `target`.
pub(crate) fn set_redirect(
    socket: &mut Socket,
    link: u32,
    parent: u32,
    target: u32,
) -> Result<(), NetlinkError> {
    let mut program: Vec<u8> = Vec::new();
    for (opcode, if_true, if_false, operand) in MATCH_LIMITED {
        program.extend(opcode.to_ne_bytes());
        program.extend([if_true, if_false]);
        program.extend(operand.to_ne_bytes());
    }

    let fields = [
        (MIRRED_ACTION, TC_ACT_STOLEN),
        (MIRRED_EACTION, TCA_EGRESS_REDIR),
        (MIRRED_IFINDEX, target),
    ];
    let mirred = |mirred: Request| mirred.attr(TCA_MIRRED_PARMS, &structure(MIRRED_SIZE, &fields));
    let action =
        |action: Request| action.text(TCA_ACT_KIND, "mirred").nest(TCA_ACT_OPTIONS, &[], mirred);
    let options = |options: Request| {
        options
            .attr(TCA_BPF_OPS_LEN, &(MATCH_LIMITED.len() as u16).to_ne_bytes())
            .attr(TCA_BPF_OPS, &program)
            .nest(TCA_BPF_ACT, &[], |actions| actions.nest(FIRST_ACTION, &[], action))
    };

    let message = filter_message(link, FILTER_HANDLE, parent, REDIRECT_INFO);
    let message = RouteNetlinkMessage::NewFilter(message);
    let change = request(&message, NLM_F_CREATE | NLM_F_REPLACE)?;
    socket.change(change.nest(libc::TCA_OPTIONS, &[], options))
}

pub(crate) fn delete_redirect(
    socket: &mut Socket,
    link: u32,
    parent: u32,
) -> Result<(), NetlinkError> {
    delete_filter_at(socket, link, parent, REDIRECT_INFO, FILTER_HANDLE)
}

/// A C structure that is zero but for these fields, each given by its offset.
fn structure(size: usize, fields: &[(usize, u32)]) -> Vec<u8> {
    let mut bytes = vec![0; size];
    for &(offset, value) in fields {
        bytes[offset..offset + 4].copy_from_slice(&value.to_ne_bytes());
    }
    bytes
}

/// The value at the end of a path of nested attributes.
fn nested<'a>(mut bytes: &'a [u8], path: &[u16]) -> Option<&'a [u8]> {
    for step in path {
        let (_, value) = attrs(bytes).find(|(kind, _)| kind == step)?;
        bytes = value;
    }
    Some(bytes)
}
