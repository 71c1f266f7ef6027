//! Captures the packets of all links of a network namespace, also of those that come later.

#![allow(unsafe_code, reason = "nix can neither name a socket's links nor read its filter")]

mod filter;

use std::{
    io::{self, IoSliceMut},
    mem,
    net::IpAddr,
    os::fd::AsRawFd as _,
};

use mesh_net_types::bandwidth::is_queue;
use nix::{
    errno::Errno,
    net::if_::if_nameindex,
    sys::{
        socket::{ControlMessageOwned, LinkAddr, MsgFlags, recvmsg, setsockopt, sockopt},
        time::{TimeVal, TimeValLike as _},
    },
};

use crate::{PacketSocket, probing::set};

/// The kernel doubles this for its own bookkeeping.
const RECEIVE_BUFFER: usize = 2 << 20;
/// The kernel's `BPF_MAXINSNS`.
const STEPS_MAX: libc::socklen_t = 4096;

/// What the kernel knows about a captured packet.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct Captured {
    /// The index of its link.
    pub link: u32,
    /// Whether it begins with an Ethernet header.
    pub is_ethernet: bool,
    /// Whether it leaves the namespace.
    pub is_outgoing: bool,
    /// When it passed, in microseconds since the Unix epoch.
    pub time_us: u64,
    /// Its whole length, which may exceed the buffer's.
    pub length: u32,
}

impl PacketSocket {
    /// Captures the packets from or to `port` and `host` in the calling thread's namespace. The
    /// queues of a limit on bandwidth are skipped, if they exist already.
    ///
    /// # Errors
    /// Fails if permission is denied.
    pub fn capture(port: Option<u16>, host: Option<IpAddr>) -> io::Result<Self> {
        // The socket receives nothing before its filter is in place.
        let socket = Self::open(0, 0)?;
        socket.set_filter(filter::selecting(port, host))?;
        setsockopt(&socket, sockopt::ReceiveTimestamp, &true)?;

        for link in &if_nameindex()? {
            if link.name().to_str().is_ok_and(is_queue) {
                socket.skip_link(link.index())?;
            }
        }

        // In a user namespace, the host's maximum cannot be exceeded.
        if setsockopt(&socket, sockopt::RcvBufForce, &RECEIVE_BUFFER).is_err() {
            setsockopt(&socket, sockopt::RcvBuf, &RECEIVE_BUFFER)?;
        }

        socket.bind(0, libc::ETH_P_ALL as u16)?;
        Ok(socket)
    }

    /// Captures no further packets. Those in the buffer can still be received.
    ///
    /// # Errors
    /// See setsockopt(2).
    pub fn stop_capture(&self) -> io::Result<()> {
        self.set_filter(vec![filter::REJECT])
    }

    /// Captures no further packets of a link, so that they take no room and never count as lost.
    /// A capture that has stopped stays so.
    ///
    /// # Errors
    /// Fails if the filter has become too long for the kernel.
    pub fn skip_link(&self, index: u32) -> io::Result<()> {
        let mut steps = filter::skipping(index);
        steps.extend(self.current_filter()?);
        self.set_filter(steps)
    }

    fn current_filter(&self) -> io::Result<Vec<libc::sock_filter>> {
        let mut steps = vec![filter::REJECT; STEPS_MAX as usize];
        let mut count = STEPS_MAX;

        // SAFETY: the length of this option counts steps, and `steps` has room for that many.
        let result = unsafe {
            libc::getsockopt(
                self.as_raw_fd(),
                libc::SOL_SOCKET,
                libc::SO_GET_FILTER,
                steps.as_mut_ptr().cast(),
                &raw mut count,
            )
        };
        Errno::result(result)?;

        steps.truncate(count as usize);
        Ok(steps)
    }

    fn set_filter(&self, mut steps: Vec<libc::sock_filter>) -> io::Result<()> {
        let program = libc::sock_fprog { len: steps.len() as u16, filter: steps.as_mut_ptr() };
        set(self, libc::SOL_SOCKET, libc::SO_ATTACH_FILTER, &program)
    }

    /// Receives the start of the next packet, if one is waiting.
    ///
    /// # Errors
    /// See recvmsg(2).
    pub fn receive_captured(&self, buffer: &mut [u8]) -> io::Result<Option<Captured>> {
        let mut control = nix::cmsg_space!(TimeVal);
        let mut parts = [IoSliceMut::new(buffer)];
        let flags = MsgFlags::MSG_TRUNC;
        let received = recvmsg::<LinkAddr>(self.as_raw_fd(), &mut parts, Some(&mut control), flags);
        let message = match received {
            Err(Errno::EAGAIN) => return Ok(None),
            other => other?,
        };

        let from = message.address.ok_or(io::ErrorKind::InvalidData)?;
        let Some(ControlMessageOwned::ScmTimestamp(time)) = message.cmsgs()?.next() else {
            return Err(io::ErrorKind::InvalidData.into());
        };

        Ok(Some(Captured {
            link: u32::try_from(from.ifindex()).unwrap_or(0),
            is_ethernet: matches!(from.hatype(), libc::ARPHRD_ETHER | libc::ARPHRD_LOOPBACK),
            is_outgoing: from.pkttype() == libc::PACKET_OUTGOING,
            time_us: u64::try_from(time.num_microseconds()).unwrap_or(0),
            length: u32::try_from(message.bytes).unwrap_or(u32::MAX),
        }))
    }

    /// The name of a link in the socket's namespace, unless the link is gone.
    #[must_use]
    pub fn link_name(&self, index: u32) -> Option<String> {
        // SAFETY: all zeros is a valid value of this plain C struct.
        let mut request: libc::ifreq = unsafe { mem::zeroed() };
        request.ifr_ifru.ifru_ifindex = i32::try_from(index).ok()?;

        // SAFETY: this ioctl reads and writes one `ifreq`, which lives through the call.
        let result =
            unsafe { libc::ioctl(self.as_raw_fd(), libc::SIOCGIFNAME as _, &raw mut request) };
        if result < 0 {
            return None;
        }

        let bytes = request.ifr_name.map(|byte| byte.to_ne_bytes()[0]);
        let name = bytes.split(|byte| *byte == 0).next()?;
        Some(String::from_utf8_lossy(name).into_owned())
    }
}
