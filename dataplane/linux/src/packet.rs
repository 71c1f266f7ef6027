//! A packet socket for frames of one EtherType on one link (packet(7)).

#![allow(unsafe_code, reason = "addresses of packet sockets are built by hand")]

use std::{
    io, mem,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
};

use tokio::io::unix::AsyncFd;

/// A non-blocking packet socket on one link. It receives incoming frames of one EtherType, unless a
/// BPF program on the link has consumed them.
#[derive(Debug)]
pub struct PacketSocket(OwnedFd);

impl PacketSocket {
    /// Opens a socket in the calling thread's network namespace. Index 0 selects every link, and
    /// EtherType 3 (`ETH_P_ALL`) every frame.
    ///
    /// # Errors
    /// Fails if the link does not exist or permission is denied.
    pub fn open(ifindex: u32, ethertype: u16) -> io::Result<Self> {
        let kind = libc::SOCK_RAW | libc::SOCK_CLOEXEC | libc::SOCK_NONBLOCK;
        // SAFETY: no pointers are passed. With protocol 0, nothing is received before `bind`.
        let fd = unsafe { libc::socket(libc::AF_PACKET, kind, 0) };
        if fd < 0 {
            return Err(io::Error::last_os_error());
        }
        // SAFETY: the descriptor was just opened, and nothing else owns it.
        let socket = Self(unsafe { OwnedFd::from_raw_fd(fd) });
        socket.bind(ifindex, ethertype)?;
        Ok(socket)
    }

    pub(crate) fn bind(&self, ifindex: u32, ethertype: u16) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        // SAFETY: all zeros is a valid value of this plain C struct.
        let mut address: libc::sockaddr_ll = unsafe { mem::zeroed() };
        address.sll_family = libc::AF_PACKET as u16;
        address.sll_protocol = ethertype.to_be();
        address.sll_ifindex =
            i32::try_from(ifindex).map_err(|_| io::Error::from(io::ErrorKind::InvalidInput))?;
        let length = size_of::<libc::sockaddr_ll>() as libc::socklen_t;
        // SAFETY: the address lives through the call, and `length` is its size.
        let bound = unsafe { libc::bind(fd, (&raw const address).cast(), length) };
        if bound < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Opens a socket that receives the start of each incoming frame that has `bytes` at offset
    /// `at`.
    ///
    /// It sees the frames of every link, before BPF programs and firewalls do. `at` includes the 14
    /// bytes of an Ethernet header, even on links that have none.
    ///
    /// # Errors
    /// Fails if permission is denied.
    pub fn capture_matching(at: usize, bytes: [u8; 4]) -> io::Result<Self> {
        let socket = Self::open(0, libc::ETH_P_ALL as u16)?;
        crate::probing::attach_match_filter(&socket, at, &bytes)?;
        socket.ignore_outgoing()?;
        Ok(socket)
    }

    /// Opens a send-only socket for probes of the BPF path. Its frames carry a mark that makes the
    /// BPF programs either encrypt or drop them, and never pass them to the packet process.
    ///
    /// # Errors
    /// Fails if the link does not exist or permission is denied.
    pub fn for_bpf_probes(ifindex: u32) -> io::Result<Self> {
        use nix::sys::socket::{setsockopt, sockopt::Mark};
        let socket = Self::open(ifindex, 0)?;
        setsockopt(&socket, Mark, &mesh_ebpf_abi::esp::PROBE_MARK)?;
        Ok(socket)
    }

    /// Ignores outgoing frames, so that a frame that a bridge forwards is seen only once.
    ///
    /// # Errors
    /// See setsockopt(2).
    pub fn ignore_outgoing(&self) -> io::Result<()> {
        /// From `linux/if_packet.h`.
        const PACKET_IGNORE_OUTGOING: libc::c_int = 23;
        let (fd, yes) = (self.0.as_raw_fd(), 1_i32);
        let length = size_of::<i32>() as libc::socklen_t;
        // SAFETY: the value lives through the call, and `length` is its size.
        let result = unsafe {
            let value = (&raw const yes).cast();
            libc::setsockopt(fd, libc::SOL_PACKET, PACKET_IGNORE_OUTGOING, value, length)
        };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Returns how many frames were dropped since the last call because the buffer was full.
    ///
    /// # Errors
    /// See getsockopt(2).
    pub fn take_lost(&self) -> io::Result<u32> {
        // `struct tpacket_stats`: packets, drops.
        let (fd, mut stats) = (self.0.as_raw_fd(), [0_u32; 2]);
        let mut length = size_of_val(&stats) as libc::socklen_t;
        // SAFETY: the values live through the call, and `length` is their size.
        let result = unsafe {
            let value = (&raw mut stats).cast();
            libc::getsockopt(fd, libc::SOL_PACKET, libc::PACKET_STATISTICS, value, &raw mut length)
        };
        if result < 0 { Err(io::Error::last_os_error()) } else { Ok(stats[1]) }
    }

    /// Registers the socket with the current tokio runtime, which then reports when it is readable.
    ///
    /// # Errors
    /// Fails if the runtime cannot register the socket.
    pub fn registered(self) -> io::Result<AsyncFd<Self>> {
        // SAFETY: the socket owns its descriptor until it is dropped, and never replaces it.
        unsafe { AsyncFd::register(self) }.map_err(Into::into)
    }

    /// Sends a whole frame.
    ///
    /// # Errors
    /// See send(2): the queue is full, the link is down or gone, or the frame exceeds its MTU.
    pub fn send(&self, frame: &[u8]) -> io::Result<()> {
        let fd = self.0.as_raw_fd();
        // SAFETY: pointer and length describe `frame`.
        let sent = unsafe { libc::send(fd, frame.as_ptr().cast(), frame.len(), 0) };
        if sent < 0 { Err(io::Error::last_os_error()) } else { Ok(()) }
    }

    /// Receives the next frame, truncated to the buffer's size. Returns the number of bytes stored.
    ///
    /// # Errors
    /// See recv(2): no frame is waiting, or the link is down or gone.
    pub fn receive(&self, buffer: &mut [u8]) -> io::Result<usize> {
        let fd = self.0.as_raw_fd();
        // SAFETY: pointer and length describe `buffer`.
        let received = unsafe { libc::recv(fd, buffer.as_mut_ptr().cast(), buffer.len(), 0) };
        usize::try_from(received).map_err(|_| io::Error::last_os_error())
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
