//! Frames of one EtherType on one link (packet(7)).

#![allow(unsafe_code, reason = "addresses of packet sockets are built by hand")]

use std::{
    io, mem,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use tokio::io::unix::AsyncFd;

/// A socket that sends frames by one link, and gets those of one EtherType that come in by it and
/// that the programs there pass on. It never waits.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens one in the calling thread's network namespace. Link 0 is every link of it, EtherType 3
    /// (`ETH_P_ALL`) every frame.
    ///
    /// # Errors
    /// No such link, no right.
    pub fn open(ifindex: u32, ethertype: u16) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: no pointers. With protocol 0 nothing is received before it is bound.
        let fd = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: a descriptor of our own that nobody else has.
        let socket = Self(unsafe { OwnedFd::from_raw_fd(fd) });
        // SAFETY: a plain C struct, for which zeros are a value.
        let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = ethertype.to_be();
        address.sll_ifindex =
            i32::try_from(ifindex).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: the address lives through the call, and `length` is its size.
        let bound = unsafe { libc::bind(fd, (&raw const address).cast(), length) };
        if bound < 0 { Err(io::Error::last_os_error()) } else { Ok(socket) }
    }

    /// Opens one that gets the start of each frame that has these bytes at this place, as it comes
    /// in by any link: before programs and firewalls.
    ///
    /// # Errors
    /// No right.
    pub fn overhear(at: usize, bytes: [u8; 4]) -> io::Result<Self> {
        let socket = Self::open(0, libc::ETH_P_ALL as u16)?;
        crate::probing::keep_only(&socket, at, bytes)?;
        socket.ignore_outgoing()?;
        Ok(socket)
    }

    /// Leaves out what goes out by a link: of what a bridge passes on, each frame is seen once.
    ///
    /// # Errors
    /// As setsockopt(2).
    pub fn ignore_outgoing(&self) -> io::Result<()> {
        /// Of `linux/if_packet.h`.
        const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
        let (fd, yes) = (self.0.as_raw_fd(), 1_i32);
        let length = size_of::<i32>() as libc::socklen_t;
        // SAFETY: the value lives through the call, and `length` is its size.
        let done = unsafe {
            let value = (&raw const yes).cast();
            libc::setsockopt(fd, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, value, length)
        };
        if done < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// How many frames found no room in the socket's buffer, since this was asked last.
    ///
    /// # Errors
    /// As getsockopt(2).
    pub fn take_lost(&self) -> io::Result<u32> {
        // `struct tpacket_stats`: packets, drops.
        let (fd, mut stats) = (self.0.as_raw_fd(), [0_u32; 2]);
        let mut length = size_of_val(&stats) as libc::socklen_t;
        // SAFETY: the values live through the call, and `length` is their size.
        let done = unsafe {
            let value = (&raw mut stats).cast();
            libc::getsockopt(fd, libc::SOL_PACKET, libc::PACKET_STATISTICS, value, &raw mut length)
        };
        if done < 0 { Err(io::Error::last_os_error()) } else { Ok(stats[1]) }
    }

    /// The same in the runtime that this is called in, which says when there is something to read.
    ///
    /// # Errors
    /// The runtime cannot wait for it.
    pub fn registered(self) -> io::Result<AsyncFd<Self>> {
        // SAFETY: the descriptor is the socket's own until that is dropped, and never replaced.
        unsafe { AsyncFd::register(self) }.map_err(Into::into)
    }

    /// Sends a whole frame.
    ///
    /// # Errors
    /// As send(2): the queue is full, the link is down or gone, the frame is larger than it takes.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        // SAFETY: the frame's own memory and length.
        let sent = unsafe { libc::send(fd, frame.as_ptr().cast(), frame.len(), 0) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// The next frame; of a longer one than the buffer the start. Says how much of it was filled.
    ///
    /// # Errors
    /// As recv(2): there is none now, the link is down or gone.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let fd = self.0.as_raw_fd();
        // SAFETY: the buffer's own memory and length.
        let got = unsafe { libc::recv(fd, buffer.as_mut_ptr().cast(), buffer.len(), 0) };
        usize::try_from(got).map_err(|_| io::Error::last_os_error())
    }
}

impl AsFd for PacketSocket {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

impl AsRawFd for PacketSocket {
    fn as_raw_fd(&self) -> std::os::fd::RawFd {
        self.0.as_raw_fd()
    }
}
