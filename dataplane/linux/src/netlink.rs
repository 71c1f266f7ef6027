//! A blocking netlink socket, and an encoder for the IPVS, XFRM, nftables and netconf messages,
//! which `netlink-packet-route` lacks.
//!
//! We implement the socket ourselves because it is opened on threads that enter other namespaces,
//! and is used without an async runtime. The formats are in `include/uapi/linux/netlink.h`. Parsing
//! checks every length.

#![allow(unsafe_code, reason = "system calls on sockets")]

#[cfg(test)]
pub(crate) mod fake;

use std::{
    ffi::CStr,
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use netlink_packet_core::{
    NLA_F_NESTED, NLA_TYPE_MASK, NLM_F_ACK, NLM_F_DUMP, NLM_F_DUMP_INTR, NLM_F_REQUEST,
    NetlinkBuffer,
};
use nix::sys::socket::{MsgFlags, NetlinkAddr, bind, recv, send};
use zeroize::Zeroize as _;

use crate::error::OpError;

pub(crate) const NLMSG_ERROR: u16 = libc::NLMSG_ERROR as u16;
pub(crate) const NLMSG_DONE: u16 = libc::NLMSG_DONE as u16;
const NLMSG_MIN_TYPE: u16 = libc::NLMSG_MIN_TYPE as u16;
const NLMSGERR_ATTR_MSG: u16 = 1;
const HEADER: usize = 16;
/// The kernel returns up to 32 KiB of a dump per read (`netlink_dump`).
const RECEIVE_BUFFER: usize = 64 * 1024;
const DUMP_RETRIES: usize = 8;

/// An error from the kernel, with its explanation if there is one (extended ACK).
#[derive(Debug, thiserror::Error)]
#[error("{source}{}{message}", if message.is_empty() { "" } else { ": " })]
pub struct NetlinkError {
    /// The error number.
    #[source]
    pub source: io::Error,
    /// The kernel's explanation; may be empty.
    pub message: String,
}

impl From<io::Error> for NetlinkError {
    fn from(source: io::Error) -> Self {
        Self { source, message: String::new() }
    }
}

impl From<rtnetlink::Error> for NetlinkError {
    fn from(error: rtnetlink::Error) -> Self {
        let rtnetlink::Error::NetlinkError(reply) = error else {
            return io::Error::other(error).into();
        };

        let message = reply.extended_ack_message().unwrap_or_default().to_owned();
        Self { source: reply.to_io(), message }
    }
}

impl NetlinkError {
    pub(crate) fn is(&self, errno: i32) -> bool {
        self.source.raw_os_error() == Some(errno)
    }
}

/// The initial capacity of a request's buffer. It fits the longest request that carries encryption
/// keys, because a reallocation would leave a copy of the keys in freed memory.
const REQUEST_CAPACITY: usize = 1024;

/// A request under construction.
#[derive(Debug, Clone)]
pub(crate) struct Request {
    kind: u16,
    flags: u16,
    /// Begins with room for the header, which [`Request::finish`] fills.
    buffer: Vec<u8>,
}

impl Request {
    pub(crate) fn new(kind: u16, flags: u16, fixed: &[u8]) -> Self {
        let mut buffer = Vec::with_capacity(REQUEST_CAPACITY);
        buffer.resize(HEADER, 0);
        buffer.extend_from_slice(fixed);

        let mut request = Self { kind, flags: flags | NLM_F_REQUEST, buffer };
        request.align();
        request
    }

    /// The bytes after the netlink header.
    #[cfg(test)]
    pub(crate) fn body(&self) -> &[u8] {
        &self.buffer[HEADER..]
    }

    fn align(&mut self) {
        self.buffer.resize(self.buffer.len().next_multiple_of(4), 0);
    }

    pub(crate) fn attr(mut self, kind: u16, payload: &[u8]) -> Self {
        self.push(kind, payload);
        self
    }

    pub(crate) fn u16_be(self, kind: u16, value: u16) -> Self {
        self.attr(kind, &value.to_be_bytes())
    }

    pub(crate) fn u32_be(self, kind: u16, value: u32) -> Self {
        self.attr(kind, &value.to_be_bytes())
    }

    pub(crate) fn u32(self, kind: u16, value: u32) -> Self {
        self.attr(kind, &value.to_ne_bytes())
    }

    /// Adds a string with its terminating zero.
    pub(crate) fn text(self, kind: u16, value: &str) -> Self {
        let mut bytes = value.as_bytes().to_vec();
        bytes.push(0);
        self.attr(kind, &bytes)
    }

    fn push(&mut self, kind: u16, payload: &[u8]) {
        let len = (4 + payload.len()) as u16;
        self.buffer.extend_from_slice(&len.to_ne_bytes());
        self.buffer.extend_from_slice(&kind.to_ne_bytes());
        self.buffer.extend_from_slice(payload);
        self.align();
    }

    /// Adds a nested attribute that starts with the `fixed` bytes.
    pub(crate) fn nest(mut self, kind: u16, fixed: &[u8], fill: impl FnOnce(Self) -> Self) -> Self {
        let start = self.buffer.len();
        self.push(kind | NLA_F_NESTED, fixed);
        let mut filled = fill(self);
        let len = (filled.buffer.len() - start) as u16;
        filled.buffer[start..start + 2].copy_from_slice(&len.to_ne_bytes());
        filled
    }

    fn finish(&mut self, sequence: u32, flags: u16) -> &[u8] {
        let len = self.buffer.len() as u32;
        let flags = self.flags | flags;

        // These are the fields of `struct nlmsghdr`. The last one, the port id, stays zero.
        self.buffer[0..4].copy_from_slice(&len.to_ne_bytes());
        self.buffer[4..6].copy_from_slice(&self.kind.to_ne_bytes());
        self.buffer[6..8].copy_from_slice(&flags.to_ne_bytes());
        self.buffer[8..12].copy_from_slice(&sequence.to_ne_bytes());
        &self.buffer
    }
}

/// One message of a reply, without the netlink header.
#[derive(Debug, Clone)]
pub(crate) struct Reply {
    pub(crate) body: Vec<u8>,
}

/// A socket, bound to the namespace of the thread that opened it.
#[derive(Debug)]
pub(crate) struct Socket {
    fd: OwnedFd,
    sequence: u32,
    buffer: Vec<u8>,
}

impl Socket {
    /// Opens a socket of a netlink protocol (`NETLINK_ROUTE`, `NETLINK_NETFILTER`).
    pub(crate) fn open(protocol: i32) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC;
        // SAFETY: no memory is passed; the descriptor is checked before it is owned.
        let fd = unsafe { libc::socket(libc::AF_NETLINK, kind, protocol) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: `fd` is open, and nothing else owns it.
        let fd = unsafe { OwnedFd::from_raw_fd(fd) };
        let socket = Self { fd, sequence: 0, buffer: vec![0; RECEIVE_BUFFER] };
        for option in [libc::NETLINK_EXT_ACK, libc::NETLINK_CAP_ACK] {
            // Ignore failures: these options only improve error messages.
            let _ = socket.set(libc::SOL_NETLINK, option, &1i32.to_ne_bytes());
        }
        // The kernel queues its reply before `send` returns, so a read should never block. Set a
        // timeout anyway, so that a bug cannot hang the caller.
        let mut timeout = [0u8; 16];
        timeout[..8].copy_from_slice(&5i64.to_ne_bytes());
        socket.set(libc::SOL_SOCKET, libc::SO_RCVTIMEO, &timeout)?;
        Ok(socket)
    }

    /// A socket for links, addresses, routes and filters.
    pub(crate) fn route() -> io::Result<Self> {
        Self::open(libc::NETLINK_ROUTE)
    }

    pub(crate) fn fd(&self) -> BorrowedFd<'_> {
        self.fd.as_fd()
    }

    /// Returns another handle to the same socket.
    pub(crate) fn try_clone(&self) -> io::Result<Self> {
        Ok(Self {
            fd: self.fd.try_clone()?,
            sequence: self.sequence,
            buffer: vec![0; RECEIVE_BUFFER],
        })
    }

    /// Subscribes to these multicast groups.
    pub(crate) fn join(&self, groups: &[i32]) -> io::Result<()> {
        // Bind first, to get a port id. An unbound socket has port id 0, like the kernel. A
        // multicast skips sockets with its sender's port id, so an unbound socket would miss the
        // kernel's notifications.
        bind(self.fd.as_raw_fd(), &NetlinkAddr::new(0, 0))?;
        groups.iter().try_for_each(|group| {
            self.set(libc::SOL_NETLINK, libc::NETLINK_ADD_MEMBERSHIP, &group.to_ne_bytes())
        })
    }

    pub(crate) fn set(&self, level: i32, option: i32, value: &[u8]) -> io::Result<()> {
        // SAFETY: pointer and length describe `value`.
        let result = unsafe {
            libc::setsockopt(
                self.fd.as_raw_fd(),
                level,
                option,
                value.as_ptr().cast(),
                value.len() as libc::socklen_t,
            )
        };
        if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
    }

    fn send(&mut self, request: &mut Request, flags: u16) -> io::Result<u32> {
        self.sequence = self.sequence.wrapping_add(1);
        let bytes = request.finish(self.sequence, flags);
        // SAFETY: pointer and length describe `bytes`.
        let sent =
            unsafe { libc::send(self.fd.as_raw_fd(), bytes.as_ptr().cast(), bytes.len(), 0) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(self.sequence) }
    }

    fn receive(&mut self) -> io::Result<usize> {
        loop {
            // SAFETY: pointer and length describe `self.buffer`. MSG_TRUNC returns the true length.
            let received = unsafe {
                libc::recv(
                    self.fd.as_raw_fd(),
                    self.buffer.as_mut_ptr().cast(),
                    self.buffer.len(),
                    libc::MSG_TRUNC,
                )
            };
            let Ok(received) = usize::try_from(received) else {
                let error = io::Error::last_os_error();
                if error.kind() == io::ErrorKind::Interrupted {
                    continue;
                }
                return Err(error);
            };
            if received > self.buffer.len() {
                return Err(io::Error::other("the netlink reply is larger than the buffer"));
            }
            return Ok(received);
        }
    }

    /// Sends a request that changes something, and waits for the acknowledgement.
    pub(crate) fn change(&mut self, mut request: Request) -> Result<(), NetlinkError> {
        let sent = self.send(&mut request, NLM_F_ACK);
        // Wipe the request, because it may hold encryption keys.
        request.buffer.zeroize();
        self.collect(sent?, false).map(|_| ())
    }

    /// Sends all requests in one datagram, as an nfnetlink transaction requires, and returns the
    /// first error. The kernel handles them before `send` returns, so if no reply is queued by
    /// then, all have succeeded.
    pub(crate) fn change_all(&mut self, requests: Vec<Request>) -> Result<(), NetlinkError> {
        self.sequence = self.sequence.wrapping_add(1);
        let mut bytes = Vec::new();
        for mut request in requests {
            bytes.extend_from_slice(request.finish(self.sequence, 0));
        }
        send(self.fd.as_raw_fd(), &bytes, MsgFlags::empty()).map_err(io::Error::from)?;
        match self.next_queued()? {
            Some((NLMSG_ERROR, body)) => error_of(body).map_or(Ok(()), Err),
            _ => Ok(()),
        }
    }

    /// Returns the type and body of the first message of the next datagram, without waiting.
    pub(crate) fn next_queued(&mut self) -> io::Result<Option<(u16, &[u8])>> {
        match recv(self.fd.as_raw_fd(), &mut self.buffer, MsgFlags::MSG_DONTWAIT) {
            Ok(received) => {
                Ok(split_message(&self.buffer[..received])
                    .map(|(kind, _, _, body, _)| (kind, body)))
            }
            Err(nix::errno::Errno::EAGAIN) => Ok(None),
            Err(errno) => Err(errno.into()),
        }
    }

    /// Sends a request without waiting. [`Socket::wait_for`] receives the acknowledgement.
    pub(crate) fn post(&mut self, mut request: Request) -> io::Result<()> {
        self.send(&mut request, NLM_F_ACK).map(drop)
    }

    /// Waits for an acknowledgement, or for a message whose type and body satisfy `is_awaited`.
    pub(crate) fn wait_for(
        &mut self,
        is_awaited: impl Fn(u16, &[u8]) -> bool,
    ) -> Result<(), NetlinkError> {
        loop {
            let received = self.receive()?;
            let mut rest = &self.buffer[..received];
            while let Some((kind, _, _, body, next)) = split_message(rest) {
                if kind == NLMSG_ERROR {
                    return error_of(body).map_or(Ok(()), Err);
                }
                if is_awaited(kind, body) {
                    return Ok(());
                }
                rest = next;
            }
        }
    }

    /// Zeroes the receive buffer.
    pub(crate) fn wipe(&mut self) {
        self.buffer.as_mut_slice().zeroize();
    }

    /// Sends a request that has a single reply.
    pub(crate) fn get(&mut self, mut request: Request) -> Result<Option<Reply>, NetlinkError> {
        let sequence = self.send(&mut request, NLM_F_ACK)?;
        Ok(self.collect(sequence, false)?.0.into_iter().next())
    }

    /// Requests all objects of one kind.
    pub(crate) fn dump(&mut self, request: &Request) -> Result<Vec<Reply>, NetlinkError> {
        for _ in 0..DUMP_RETRIES {
            let sequence = self.send(&mut request.clone(), NLM_F_DUMP)?;
            let (replies, interrupted) = self.collect(sequence, true)?;
            if !interrupted {
                return Ok(replies);
            }
        }
        Err(io::Error::other("the objects kept changing during the dump").into())
    }

    /// Like [`Socket::dump`], for a table that is too large to keep and never stops changing.
    pub(crate) fn dump_each(
        &mut self,
        mut request: Request,
        visit: impl FnMut(&[u8]),
    ) -> Result<(), NetlinkError> {
        let sequence = self.send(&mut request, NLM_F_DUMP)?;
        self.read_replies(sequence, true, visit).map(drop)
    }

    fn collect(&mut self, sequence: u32, dump: bool) -> Result<(Vec<Reply>, bool), NetlinkError> {
        let mut replies = Vec::new();
        let keep = |body: &[u8]| replies.push(Reply { body: body.to_vec() });
        let interrupted = self.read_replies(sequence, dump, keep)?;
        Ok((replies, interrupted))
    }

    /// Passes each reply's body to `visit`. Returns whether a change has interrupted the dump.
    fn read_replies(
        &mut self,
        sequence: u32,
        dump: bool,
        mut visit: impl FnMut(&[u8]),
    ) -> Result<bool, NetlinkError> {
        let mut interrupted = false;
        loop {
            let received = self.receive()?;
            let mut rest = &self.buffer[..received];
            while let Some((kind, flags, seq, body, next)) = split_message(rest) {
                rest = next;
                if seq != sequence {
                    continue;
                }
                interrupted |= flags & NLM_F_DUMP_INTR != 0;
                match kind {
                    NLMSG_DONE if dump => {
                        return dump_error_of(body).map_or(Ok(interrupted), Err);
                    }
                    NLMSG_ERROR => {
                        return match error_of(body) {
                            None => Ok(interrupted),
                            Some(error) => Err(error),
                        };
                    }
                    kind if kind >= NLMSG_MIN_TYPE => visit(body),
                    _ => {}
                }
            }
        }
    }
}

type Parts<'a> = (u16, u16, u32, &'a [u8], &'a [u8]);

/// Splits off the first message: its type, flags, sequence number and body, and the remaining
/// bytes.
fn split_message(bytes: &[u8]) -> Option<Parts<'_>> {
    let message = NetlinkBuffer::new(bytes).ok()?;
    let length = message.length() as usize;

    let body = bytes.get(HEADER..length)?;
    let next = bytes.get(length.next_multiple_of(4)..).unwrap_or_default();
    Some((message.message_type(), message.flags(), message.sequence_number(), body, next))
}

/// The error in an `NLMSG_ERROR`, or `None` for an acknowledgement.
fn error_of(body: &[u8]) -> Option<NetlinkError> {
    // `struct nlmsgerr` holds the error code and the request's header. `NETLINK_CAP_ACK` omits the
    // request's body, so the attributes follow directly.
    decode_error(body, 4 + HEADER)
}

/// The error in an `NLMSG_DONE`. A dump that fails reports it there, after an incomplete list.
fn dump_error_of(body: &[u8]) -> Option<NetlinkError> {
    decode_error(body, 4)
}

/// Decodes a negative error number, and the explanation among the attributes at `attrs_at`.
fn decode_error(body: &[u8], attrs_at: usize) -> Option<NetlinkError> {
    let code = u32_at(body, 0)? as i32;
    if code >= 0 {
        return None;
    }
    let message = attrs(body.get(attrs_at..).unwrap_or_default())
        .find(|(kind, _)| *kind == NLMSGERR_ATTR_MSG)
        .map(|(_, text)| text_of(text))
        .unwrap_or_default();
    Some(NetlinkError { source: io::Error::from_raw_os_error(code.saturating_neg()), message })
}

/// Iterates over the attributes in `bytes`, stopping at the first malformed one.
pub(crate) fn attrs(mut bytes: &[u8]) -> impl Iterator<Item = (u16, &[u8])> {
    std::iter::from_fn(move || {
        let len = usize::from(u16_at(bytes, 0)?);
        let kind = u16_at(bytes, 2)? & NLA_TYPE_MASK;
        let payload = bytes.get(4..len)?;
        bytes = bytes.get(len.next_multiple_of(4)..).unwrap_or_default();
        Some((kind, payload))
    })
}

pub(crate) fn u16_at(bytes: &[u8], at: usize) -> Option<u16> {
    Some(u16::from_ne_bytes(bytes.get(at..at + 2)?.try_into().ok()?))
}

pub(crate) fn u32_at(bytes: &[u8], at: usize) -> Option<u32> {
    Some(u32::from_ne_bytes(bytes.get(at..at + 4)?.try_into().ok()?))
}

/// Decodes a string up to its terminating zero.
pub(crate) fn text_of(bytes: &[u8]) -> String {
    CStr::from_bytes_until_nul(bytes)
        .map(|text| text.to_string_lossy().into_owned())
        .unwrap_or_else(|_| String::from_utf8_lossy(bytes).into_owned())
}

pub(crate) fn octets(address: IpAddr) -> Vec<u8> {
    match address {
        IpAddr::V4(v4) => v4.octets().to_vec(),
        IpAddr::V6(v6) => v6.octets().to_vec(),
    }
}

pub(crate) fn family(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(_) => libc::AF_INET as u8,
        IpAddr::V6(_) => libc::AF_INET6 as u8,
    }
}

pub(crate) fn address_of(bytes: &[u8]) -> Option<IpAddr> {
    if let Ok(v4) = <[u8; 4]>::try_from(bytes) {
        return Some(Ipv4Addr::from(v4).into());
    }
    <[u8; 16]>::try_from(bytes).ok().map(|v6| Ipv6Addr::from(v6).into())
}

/// Treats the deletion of an object that no longer exists as a success. That includes `ENXIO`: the
/// kernel has removed IPv6 from the interface, and its IPv6 addresses with it.
pub(crate) fn ignore_missing(result: Result<(), NetlinkError>) -> Result<(), OpError> {
    match result {
        Err(error)
            if [libc::ENODEV, libc::ESRCH, libc::ENOENT, libc::EADDRNOTAVAIL, libc::ENXIO]
                .iter()
                .any(|errno| error.is(*errno)) =>
        {
            Ok(())
        }
        other => Ok(other?),
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn nests_have_their_length() {
        let mut request = Request::new(16, 0, &[0; 4])
            .nest(18, &[], |r| r.text(1, "veth").nest(2, &[9, 9, 9, 9], |r| r.u32(3, 7)));
        let bytes = request.finish(1, 0).to_vec();
        let (_, _, _, body, rest) = split_message(&bytes).unwrap();
        assert!(rest.is_empty());
        let outer: Vec<_> = attrs(&body[4..]).collect();
        assert_eq!(outer.len(), 1);
        let inner: Vec<_> = attrs(outer[0].1).collect();
        assert_eq!(inner[0], (1, &b"veth\0"[..]));
        assert_eq!(inner[1].0, 2);
        assert_eq!(attrs(&inner[1].1[4..]).collect::<Vec<_>>(), [(3, &7u32.to_ne_bytes()[..])]);
    }

    fn dump_ending_with(done: Vec<u8>) -> Result<Vec<Reply>, NetlinkError> {
        let replies = [(16, vec![0; 16]), (NLMSG_DONE, done)];
        fake::exchange(&replies, |socket| socket.dump(&Request::new(18, 0, &[0; 16]))).0
    }

    #[test]
    fn a_dump_that_ends_with_an_error_fails() {
        let code = (-libc::EMSGSIZE).to_ne_bytes().to_vec();
        let done = [code, fake::attr(NLMSGERR_ATTR_MSG, b"too long\0")].concat();
        let error = dump_ending_with(done).unwrap_err();
        assert!(error.is(libc::EMSGSIZE));
        assert_eq!(error.message, "too long");
    }

    #[test]
    fn a_dump_that_ends_without_an_error_succeeds() {
        assert_eq!(dump_ending_with(vec![0; 4]).unwrap().len(), 1);
        assert_eq!(dump_ending_with(Vec::new()).unwrap().len(), 1);
    }

    proptest! {
        #[test]
        fn garbage_does_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
            let mut rest = &bytes[..];
            let mut budget = 100;
            while let Some((_, _, _, body, next)) = split_message(rest) {
                let _ = attrs(body).count();
                let _ = error_of(body);
                let _ = dump_error_of(body);
                rest = next;
                budget -= 1;
                prop_assert!(budget > 0);
            }
        }
    }
}
