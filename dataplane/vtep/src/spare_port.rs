//! A second source port for a node that accepts no inbound connections. The node switches to it if
//! its NAT router is stuck with a broken mapping for the ESP port.
//!
//! The ESP port stays open for peers that reach this node at its private address. All other peers
//! follow the switch, because they reply to the source of this node's authentic packets.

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

/// A second UDP socket, which the node can send from instead of the ESP port. It is created when it
/// is first needed. It does not outlive the packet process, so a restarted process sends from the
/// ESP port again.
#[derive(Debug, Default)]
pub(crate) struct SparePort {
    socket: OnceLock<OwnedFd>,
    in_use: AtomicBool,
}

impl SparePort {
    /// Returns the spare UDP socket while it replaces the ESP port as the source of all outgoing
    /// packets. Otherwise returns `None`.
    pub(crate) fn in_use(&self) -> Option<&OwnedFd> {
        self.socket.get().filter(|_| self.in_use.load(Ordering::Relaxed))
    }

    /// The spare port's number, if the port is in use.
    ///
    /// The number is 0 after [`Self::change`] until the next send assigns a port. It is also 0 for
    /// IPv6, because only the BPF programs need it and they send only over IPv4.
    pub(crate) fn number(&self) -> Option<u16> {
        let name = getsockname::<SockaddrIn>(self.in_use()?.as_raw_fd());
        Some(name.map_or(0, |name| name.port()))
    }

    /// Switches the source port from the ESP port to a new random port, or back. Every second call
    /// returns to the ESP port, because a firewall may block all other ports.
    ///
    /// Call this from one thread only. If it creates the spare socket, it returns that socket, and
    /// the caller must start a thread to receive from it.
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
