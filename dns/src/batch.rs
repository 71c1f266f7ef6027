//! Batched UDP: one system call receives many queries, and one sends their replies.
//!
//! Received queries are stored in the *journal*, a memfd that meshd may hold too. If the resolver
//! is killed between the two calls, the queries stay in the journal and the next resolver answers
//! them. The journal is cleared only after the replies are sent, so each query is answered at least
//! once.

#![allow(unsafe_code, reason = "recvmmsg(2), sendmmsg(2) and a mapping for their buffers")]

use std::{
    io,
    net::{Ipv4Addr, Ipv6Addr, SocketAddr},
    num::NonZeroUsize,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    ptr::NonNull,
};

use mesh_net_types::TaskId;
use nix::sys::mman::{MapFlags, ProtFlags, mmap, mmap_anonymous, munmap};

/// The maximum number of datagrams in a batch. A larger batch would delay the first reply without
/// lowering the cost per datagram.
pub(crate) const BATCH: usize = 64;
/// The maximum length of a query, in bytes. DNS over UDP avoids larger datagrams (RFC 9715), and no
/// query needs more.
pub(crate) const QUERY_MAX: usize = 1232;
/// The buffer size for one query. It exceeds [`QUERY_MAX`] so that oversized queries are detected.
const SLOT: usize = QUERY_MAX + 8;
/// The size of a journal, the shared memory that keeps received queries across a restart of the
/// resolver.
pub(crate) const JOURNAL_BYTES: usize = size_of::<Received>().next_multiple_of(4096);

/// The version of the layout of [`Received`]. Raise it when that type changes, because a resolver
/// of another version may have written the journal.
const LAYOUT: u64 = 1;

/// The received queries, one per buffer. If this memory is inherited from an earlier resolver, any
/// field may hold garbage.
#[repr(C)]
struct Received {
    /// The version of this struct's layout. If it differs from [`LAYOUT`], the memory is fresh or
    /// was written by another version of the resolver, and the other fields are meaningless.
    layout: u64,
    /// The id of the task that sent the queries.
    task: [u64; 2],
    /// `recvmmsg` writes each query's length here. Zero means that the slot has no pending query.
    headers: [libc::mmsghdr; BATCH],
    vectors: [libc::iovec; BATCH],
    from: [libc::sockaddr_in6; BATCH],
    queries: [[u8; SLOT]; BATCH],
}

/// The receive and send buffers, which the UDP sockets of all tasks share. A caller must not await
/// between `receive` and `send`, or another socket's queries could overwrite the batch.
pub(crate) struct Batch {
    received: NonNull<Received>,
    count: usize,
    to_send: Box<ToSend>,
    sending: usize,
}

#[repr(C)]
struct ToSend {
    headers: [libc::mmsghdr; BATCH],
    vectors: [libc::iovec; BATCH],
    replies: [[u8; QUERY_MAX]; BATCH],
}

// SAFETY: only this value uses the mapping, and all pointers point into the mapping or into this
// value's own box.
unsafe impl Send for Batch {}

/// The result of handling one query.
pub(crate) enum Outcome {
    /// Send this many bytes from the start of the reply buffer.
    Reply(usize),
    /// Send no reply with this batch. The query is either dropped, or forwarded and answered later.
    Done,
}

impl Batch {
    /// Creates buffers in private memory. Their content is lost when the process exits.
    pub(crate) fn private() -> io::Result<Self> {
        let len = NonZeroUsize::MIN.saturating_add(JOURNAL_BYTES - 1);
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the mapping is new, so nothing else refers to it.
        let pointer = unsafe { mmap_anonymous(None, len, access, MapFlags::MAP_PRIVATE) }?;
        Ok(Self::from_mapping(pointer.cast()))
    }

    /// Uses a journal (a memfd that outlives the resolver) as the buffers. Any queries that an
    /// earlier resolver left in it are kept.
    pub(crate) fn shared(journal: BorrowedFd<'_>) -> io::Result<Self> {
        let size = nix::sys::stat::fstat(journal)?.st_size;
        if u64::try_from(size).unwrap_or(0) < JOURNAL_BYTES as u64 {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!("the journal has {size} bytes, not {JOURNAL_BYTES}"),
            ));
        }
        let len = NonZeroUsize::MIN.saturating_add(JOURNAL_BYTES - 1);
        let access = ProtFlags::PROT_READ | ProtFlags::PROT_WRITE;
        // SAFETY: the mapping is new, so nothing in this process refers to it. meshd has the memfd
        // open too, but only to pass it to the next resolver, and never touches its contents.
        let pointer = unsafe { mmap(None, len, access, MapFlags::MAP_SHARED, journal, 0) }?;
        Ok(Self::from_mapping(pointer.cast()))
    }

    fn from_mapping(received: NonNull<Received>) -> Self {
        // SAFETY: the type has only integers, pointers and arrays of them, so all zeros is valid.
        let to_send = unsafe { Box::<ToSend>::new_zeroed().assume_init() };
        let mut batch = Self { received, count: 0, to_send, sending: 0 };
        let received = batch.received();
        if received.layout != LAYOUT {
            received.layout = LAYOUT;
            for header in &mut received.headers {
                header.msg_len = 0;
            }
        }
        // Set all pointers anew: any that an earlier resolver left in this memory are invalid in
        // this process.
        for slot in 0..BATCH {
            received.vectors[slot].iov_base = received.queries[slot].as_mut_ptr().cast();
            received.vectors[slot].iov_len = SLOT;
            let header = &mut received.headers[slot];
            header.msg_hdr.msg_name = (&raw mut received.from[slot]).cast();
            header.msg_hdr.msg_iov = &raw mut received.vectors[slot];
            header.msg_hdr.msg_iovlen = 1;
            header.msg_hdr.msg_control = std::ptr::null_mut();
            header.msg_hdr.msg_controllen = 0;
        }
        batch
    }

    fn received(&mut self) -> &mut Received {
        // SAFETY: the memory is mapped for as long as this value lives, starts zeroed and is
        // page-aligned. Every bit pattern is valid for integers and pointers.
        unsafe { self.received.as_mut() }
    }

    /// Receives up to [`BATCH`] queued datagrams from a socket, and returns their number.
    ///
    /// # Errors
    /// Any error of `recvmmsg`; `WouldBlock` if the queue is empty.
    pub(crate) fn receive(&mut self, task: TaskId, socket: impl AsFd) -> io::Result<usize> {
        let bits = task.bits();
        let received = self.received();
        received.task = [(bits >> 64) as u64, bits as u64];
        for header in &mut received.headers {
            header.msg_len = 0;
            header.msg_hdr.msg_namelen = size_of::<libc::sockaddr_in6>() as libc::socklen_t;
        }
        let fd = socket.as_fd().as_raw_fd();
        let headers = received.headers.as_mut_ptr();
        // SAFETY: there are `BATCH` headers, and `from_mapping` pointed each header at its buffers.
        let count = unsafe {
            libc::recvmmsg(
                fd,
                headers,
                BATCH as libc::c_uint,
                libc::MSG_DONTWAIT as _,
                std::ptr::null_mut(),
            )
        };
        self.count = usize::try_from(count).map_err(|_| io::Error::last_os_error())?;
        Ok(self.count)
    }

    /// Resumes the batch of queries that a previous resolver process received but did not answer.
    /// Returns the task that sent them, or `None` if there are none.
    pub(crate) fn recover(&mut self) -> Option<TaskId> {
        let received = self.received();
        let [high, low] = received.task;
        let last = received.headers.iter().rposition(|header| header.msg_len > 0)?;
        for header in &mut received.headers {
            let name = header.msg_hdr.msg_namelen as usize;
            if name > size_of::<libc::sockaddr_in6>() {
                header.msg_len = 0;
            }
        }
        self.count = last + 1;
        Some(TaskId::from_bits(u128::from(high) << 64 | u128::from(low)))
    }

    /// Calls `decide` for each query of the batch, in order of arrival. It gets the query, its
    /// sender and a buffer for the reply. An oversized query is cut to [`QUERY_MAX`] + 1 bytes, so
    /// that `decide` can still tell that it was too long.
    pub(crate) fn each(
        &mut self,
        mut decide: impl FnMut(&[u8], &Source<'_>, &mut [u8; QUERY_MAX]) -> Outcome,
    ) {
        // SAFETY: the memory is mapped for as long as `self` lives, is page-aligned, and is valid
        // with any bit pattern. The other fields of `self` are outside the mapping.
        let received = unsafe { self.received.as_mut() };
        let to_send = &mut *self.to_send;
        self.sending = 0;
        for slot in 0..self.count.min(BATCH) {
            let (header, from) = (&received.headers[slot], &mut received.from[slot]);
            let len = (header.msg_len as usize).min(QUERY_MAX + 1);
            let query = received.queries[slot].get(..len).unwrap_or_default();
            let reply = &mut to_send.replies[self.sending];
            let outcome = decide(query, &Source(from), reply);
            if let Outcome::Reply(len) = outcome {
                to_send.vectors[self.sending] = libc::iovec {
                    iov_base: reply.as_mut_ptr().cast(),
                    iov_len: len.min(QUERY_MAX),
                };
                let vector = &raw mut to_send.vectors[self.sending];
                let out = &mut to_send.headers[self.sending].msg_hdr;
                out.msg_name = std::ptr::from_mut(from).cast();
                out.msg_namelen = header.msg_hdr.msg_namelen;
                out.msg_iov = vector;
                out.msg_iovlen = 1;
                self.sending += 1;
            }
        }
    }

    /// Sends the replies and clears the batch. A reply that cannot be sent is dropped, as UDP
    /// allows.
    pub(crate) fn send(&mut self, socket: impl AsFd) {
        let fd = socket.as_fd().as_raw_fd();
        let mut next = 0;
        while next < self.sending {
            let headers = &mut self.to_send.headers[next..self.sending];
            let (pointer, count) = (headers.as_mut_ptr(), headers.len() as libc::c_uint);
            // SAFETY: there are `count` headers, and `each` pointed them at buffers that still
            // live.
            let sent = unsafe { libc::sendmmsg(fd, pointer, count, libc::MSG_DONTWAIT as _) };
            // If the call sent nothing, skip the reply that failed.
            next += usize::try_from(sent).unwrap_or(0).max(1);
        }
        self.forget();
    }

    /// Clears the batch, so that a restarted resolver does not answer its queries again.
    pub(crate) fn forget(&mut self) {
        let count = self.count.min(BATCH);
        for header in &mut self.received().headers[..count] {
            header.msg_len = 0;
        }
        (self.count, self.sending) = (0, 0);
    }
}

/// The sender of a datagram.
pub(crate) struct Source<'a>(&'a libc::sockaddr_in6);

impl Source<'_> {
    /// Returns `None` if the address is neither IPv4 nor IPv6.
    pub(crate) fn address(&self) -> Option<SocketAddr> {
        match i32::from(self.0.sin6_family) {
            libc::AF_INET => {
                // SAFETY: the kernel wrote a `sockaddr_in` into the larger `sockaddr_in6`. Both
                // begin with the family, and every bit pattern is valid for both.
                let v4 = unsafe { &*std::ptr::from_ref(self.0).cast::<libc::sockaddr_in>() };
                let ip = Ipv4Addr::from(u32::from_be(v4.sin_addr.s_addr));
                Some((ip, u16::from_be(v4.sin_port)).into())
            }
            libc::AF_INET6 => {
                let ip = Ipv6Addr::from(self.0.sin6_addr.s6_addr);
                Some((ip, u16::from_be(self.0.sin6_port)).into())
            }
            _ => None,
        }
    }
}

impl Drop for Batch {
    fn drop(&mut self) {
        // SAFETY: this value created the mapping with this length, and nothing borrows it any more.
        let _ = unsafe { munmap(self.received.cast(), JOURNAL_BYTES) };
    }
}

#[cfg(test)]
mod tests {
    use std::{net::UdpSocket, time::Duration};

    use super::*;
    use crate::handover::journal;

    fn sockets() -> (UdpSocket, UdpSocket) {
        let server = UdpSocket::bind("127.0.0.1:0").unwrap();
        let client = UdpSocket::bind("127.0.0.1:0").unwrap();
        client.connect(server.local_addr().unwrap()).unwrap();
        client.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
        (server, client)
    }

    /// Echoes every query, except those whose first byte is 0.
    fn echo(batch: &mut Batch, from: SocketAddr) {
        batch.each(|query, source, reply| {
            assert_eq!(source.address(), Some(from));
            reply[..query.len()].copy_from_slice(query);
            if query[0] == 0 { Outcome::Done } else { Outcome::Reply(query.len()) }
        });
    }

    fn receive(client: &UdpSocket) -> Option<Vec<u8>> {
        let mut buffer = [0; 2048];
        let length = client.recv(&mut buffer).ok()?;
        Some(buffer[..length].to_vec())
    }

    #[test]
    fn each_query_gets_its_own_answer() {
        let (server, client) = sockets();
        let task = TaskId::from_bits(7);
        let mut batch = Batch::private().unwrap();
        let nothing = batch.receive(task, &server).unwrap_err();
        assert_eq!(nothing.kind(), io::ErrorKind::WouldBlock);
        for round in 1..=3_u8 {
            for number in 0..=BATCH as u8 {
                client.send(&[number, round]).unwrap();
            }
            assert_eq!(batch.receive(task, &server).unwrap(), BATCH);
            echo(&mut batch, client.local_addr().unwrap());
            batch.send(&server);
            for number in 1..BATCH as u8 {
                assert_eq!(receive(&client), Some(vec![number, round]));
            }
            // The query that did not fit in the first batch arrives in the second.
            assert_eq!(batch.receive(task, &server).unwrap(), 1);
            echo(&mut batch, client.local_addr().unwrap());
            batch.send(&server);
            assert_eq!(receive(&client), Some(vec![BATCH as u8, round]));
        }
        assert_eq!(receive(&client), None);
    }

    #[test]
    fn an_oversized_query_is_detected() {
        let (server, client) = sockets();
        let mut batch = Batch::private().unwrap();
        for length in [QUERY_MAX, QUERY_MAX + 1, 9000] {
            client.send(&vec![1; length]).unwrap();
        }
        assert_eq!(batch.receive(TaskId::from_bits(1), &server).unwrap(), 3);
        let mut lengths = Vec::new();
        batch.each(|query, _, _| {
            lengths.push(query.len());
            Outcome::Done
        });
        assert_eq!(lengths, [QUERY_MAX, QUERY_MAX + 1, QUERY_MAX + 1]);
    }

    #[test]
    fn the_next_resolver_answers_the_queries_in_the_journal() {
        let (server, client) = sockets();
        let (task, journal) = (TaskId::from_bits(u128::MAX - 5), journal().unwrap());
        let mut first = Batch::shared(journal.as_fd()).unwrap();
        assert_eq!(first.recover(), None);
        for number in 1..=9 {
            client.send(&[number]).unwrap();
        }
        assert_eq!(first.receive(task, &server).unwrap(), 9);
        drop(first);

        let mut second = Batch::shared(journal.as_fd()).unwrap();
        assert_eq!(second.recover(), Some(task));
        echo(&mut second, client.local_addr().unwrap());
        second.send(&server);
        for number in 1..=9 {
            assert_eq!(receive(&client), Some(vec![number]));
        }
        // The queries are answered now, so a restarted resolver must not recover them from the
        // shared memory.
        drop(second);
        assert_eq!(Batch::shared(journal.as_fd()).unwrap().recover(), None);
    }

    #[test]
    fn garbage_in_a_journal_does_no_harm() {
        let (server, client) = sockets();
        let journal = journal().unwrap();
        let mut batch = Batch::shared(journal.as_fd()).unwrap();
        {
            let received = batch.received();
            for header in &mut received.headers {
                header.msg_len = u32::MAX;
                header.msg_hdr.msg_namelen = u32::MAX;
            }
            received.headers[3].msg_hdr.msg_namelen = 28;
        }
        drop(batch);
        let mut batch = Batch::shared(journal.as_fd()).unwrap();
        assert!(batch.recover().is_some());
        batch.each(|query, source, _| {
            assert!(query.len() <= QUERY_MAX + 1 && source.address().is_none());
            Outcome::Reply(usize::MAX)
        });
        batch.send(&server);
        assert_eq!(receive(&client), None);
        let short = nix::sys::memfd::memfd_create("short", nix::sys::memfd::MFdFlags::empty());
        assert!(Batch::shared(short.unwrap().as_fd()).is_err());
    }
}
