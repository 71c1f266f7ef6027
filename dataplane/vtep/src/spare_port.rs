//! A second source port, for an outbound-only node whose router keeps a dead mapping of the first.
//!
//! The ESP port stays open for neighbours. All other peers follow the source of authentic packets,
//! so they reply to whichever port is in use.

use std::{
    io,
    net::IpAddr,
    os::fd::{AsRawFd as _, OwnedFd},
    sync::{
        OnceLock,
        atomic::{AtomicBool, Ordering},
    },
};

use nix::sys::socket::{SockaddrIn, getsockname};

use crate::socket;

/// The socket with the second port. It is created when it is first needed, and ends with the
/// process, whose successor begins at the ESP port again.
#[derive(Debug, Default)]
pub(crate) struct SparePort {
    socket: OnceLock<OwnedFd>,
    in_use: AtomicBool,
}

impl SparePort {
    /// The socket from which all packets are sent, unless they are sent from the ESP port.
    pub(crate) fn in_use(&self) -> Option<&OwnedFd> {
        self.socket.get().filter(|_| self.in_use.load(Ordering::Relaxed))
    }

    /// The port's number if it is in use. That is 0 between a change and the next send, and for
    /// IPv6, where nobody needs it.
    pub(crate) fn number(&self) -> Option<u16> {
        let name = getsockname::<SockaddrIn>(self.in_use()?.as_raw_fd());
        Some(name.map_or(0, |name| name.port()))
    }

    /// Changes from the ESP port to a new random port, or back. The ESP port is used every second
    /// time, because a firewall may block all other ports. Call this from one thread only. Returns
    /// the socket if it was just created, and so needs a thread that receives from it.
    pub(crate) fn change(&self, local: IpAddr) -> io::Result<Option<&OwnedFd>> {
        if self.in_use.swap(false, Ordering::Relaxed) {
            return Ok(None);
        }
        let created = if let Some(socket) = self.socket.get() {
            socket::release_port(socket)?;
            None
        } else {
            let socket = socket::bind((local, 0).into())?;
            Some(self.socket.get_or_init(|| socket))
        };
        self.in_use.store(true, Ordering::Relaxed);
        Ok(created)
    }
}
