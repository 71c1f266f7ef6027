//! Reads the closed TCP sockets and the outbound queue of the shim's network namespace.

use std::{
    fmt::Write as _,
    fs,
    os::fd::{AsRawFd as _, OwnedFd},
};

use nix::sys::socket::{
    AddressFamily, MsgFlags, NetlinkAddr, SockFlag, SockProtocol, SockType, bind, recv, send,
    setsockopt, socket, sockopt::RcvBufForce,
};

use super::delivery::{Key, Queue, Sample, Socket};

/// FIN_WAIT1, LAST_ACK and CLOSING, as `/proc/net/tcp` writes them.
const CLOSING_STATES: [&str; 3] = ["04", LAST_ACK, "0B"];
const LAST_ACK: &str = "09";
const PROBE_TIMER: &str = "04:";
/// `SKNLGRP_INET_TCP_DESTROY` and `SKNLGRP_INET6_TCP_DESTROY`, as a mask.
const DESTROY_GROUPS: u32 = 0b101;
/// Room for the ends of about 25,000 sockets between two samples.
const ENDS_BUFFER: usize = 16 << 20;
/// The sizes of `struct nlmsghdr` and `struct tcmsg`.
const HEADER_LEN: usize = 16;
const TCMSG_LEN: usize = 20;
// The offsets in `struct inet_diag_msg`, `struct tcmsg` and `struct tc_stats`.
const IDIAG_SPORT: usize = 4;
const IDIAG_DPORT: usize = 6;
const IDIAG_DST: usize = 24;
const IDIAG_WQUEUE: usize = 60;
const TCM_IFINDEX: usize = 4;
const TCM_PARENT: usize = 12;
const STATS_DROPS: usize = 12;
const STATS_QLEN: usize = 28;
/// `NLM_F_REQUEST | NLM_F_DUMP`.
const REQUEST_DUMP: u16 = 0x301;
const TC_H_ROOT: u32 = u32::MAX;

pub(super) struct Sampler {
    /// The index of the queue's link.
    link: u32,
    /// Receives each socket's last state. In `/proc`, a reset looks like a delivery.
    ends: Option<OwnedFd>,
}

impl Sampler {
    pub(super) fn new(link: u32) -> Self {
        let ends = subscribe_to_ends();
        if let Err(error) = &ends {
            eprintln!("task shim: watch for reset connections: {error}");
        }
        Self { link, ends: ends.ok() }
    }

    pub(super) fn sample(&self) -> Sample {
        let table = read("tcp") + &read("tcp6");
        let sockets = table.lines().filter_map(parse_socket).collect();

        let mut ended = Vec::new();
        let mut buffer = [0; 256];
        while let Some(ends) = &self.ends
            && let Ok(length) = recv(ends.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT)
        {
            ended.extend(buffer.get(HEADER_LEN..length).and_then(parse_end));
        }

        Sample { sockets, ended, queue: read_queue(self.link).unwrap_or_default() }
    }
}

fn read(table: &str) -> String {
    fs::read_to_string(format!("/proc/self/net/{table}")).unwrap_or_default()
}

fn parse_socket(row: &str) -> Option<(Key, Socket)> {
    let fields = Vec::from_iter(row.split_whitespace());
    let [_, local, peer, state, queues, timer, timeouts] = *fields.first_chunk::<7>()?;
    let (_, port) = local.split_once(':')?;
    let (queued, _) = queues.split_once(':')?;

    let unsent = without_fin(u32::from_str_radix(queued, 16).ok()?);
    if unsent == 0 || !CLOSING_STATES.contains(&state) {
        return None;
    }

    let timeouts = u32::from_str_radix(timeouts, 16).ok()?;
    let is_probing = timer.starts_with(PROBE_TIMER);
    let socket = Socket { unsent, timeouts, is_probing, peer_closed_first: state == LAST_ACK };
    Some((format!("{port} {peer}"), socket))
}

/// The FIN counts as one byte.
fn without_fin(queued: u32) -> u32 {
    queued.saturating_sub(1)
}

fn netlink(protocol: SockProtocol) -> nix::Result<OwnedFd> {
    socket(AddressFamily::Netlink, SockType::Datagram, SockFlag::SOCK_CLOEXEC, protocol)
}

fn subscribe_to_ends() -> nix::Result<OwnedFd> {
    let ends = netlink(SockProtocol::NetlinkSockDiag)?;
    bind(ends.as_raw_fd(), &NetlinkAddr::new(0, DESTROY_GROUPS))?;

    // In a user namespace, the default size has to do.
    let _ = setsockopt(&ends, RcvBufForce, &ENDS_BUFFER);
    Ok(ends)
}

/// Returns an ended socket with its unacknowledged bytes.
fn parse_end(message: &[u8]) -> Option<(Key, u32)> {
    let port = u16::from_be(u16_at(message, IDIAG_SPORT)?);
    let peer_port = u16::from_be(u16_at(message, IDIAG_DPORT)?);

    let words = if i32::from(*message.first()?) == libc::AF_INET { 1 } else { 4 };
    let mut peer = String::new();
    for word in 0..words {
        write!(peer, "{:08X}", u32_at(message, IDIAG_DST + 4 * word)?).ok()?;
    }

    let unsent = without_fin(u32_at(message, IDIAG_WQUEUE)?);
    Some((format!("{port:04X} {peer}:{peer_port:04X}"), unsent))
}

/// Returns `None` once the limit is removed. It lists all qdiscs, because the kernel would send its
/// answer about a single qdisc to every listener, and the daemon would take that for a change.
fn read_queue(link: u32) -> Option<Queue> {
    let mut request = [0; HEADER_LEN + TCMSG_LEN];
    let request_length = u32::try_from(request.len()).ok()?;
    request[..4].copy_from_slice(&request_length.to_ne_bytes());
    request[4..6].copy_from_slice(&libc::RTM_GETQDISC.to_ne_bytes());
    request[6..8].copy_from_slice(&REQUEST_DUMP.to_ne_bytes());

    let route = netlink(SockProtocol::NetlinkRoute).ok()?;
    send(route.as_raw_fd(), &request, MsgFlags::empty()).ok()?;

    let mut buffer = vec![0; 32 << 10];
    loop {
        let received = recv(route.as_raw_fd(), &mut buffer, MsgFlags::MSG_DONTWAIT).ok()?;
        let mut rest = &buffer[..received];

        while u16_at(rest, 4) == Some(libc::RTM_NEWQDISC) {
            let length = u32_at(rest, 0)? as usize;
            let qdisc = rest.get(HEADER_LEN..length)?;
            if u32_at(qdisc, TCM_IFINDEX)? == link && u32_at(qdisc, TCM_PARENT)? == TC_H_ROOT {
                return parse_queue(qdisc.get(TCMSG_LEN..)?);
            }
            rest = rest.get(length.next_multiple_of(4)..)?;
        }
    }
}

/// Finds the statistics among a qdisc's attributes.
fn parse_queue(mut attributes: &[u8]) -> Option<Queue> {
    loop {
        let length = usize::from(u16_at(attributes, 0)?);
        let value = attributes.get(4..length)?;
        if u16_at(attributes, 2)? == libc::TCA_STATS {
            let drops = u32_at(value, STATS_DROPS)?;
            return Some(Queue { drops, is_busy: u32_at(value, STATS_QLEN)? > 0 });
        }
        attributes = attributes.get(length.next_multiple_of(4)..)?;
    }
}

fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}

fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(*bytes.get(at..)?.first_chunk()?))
}
