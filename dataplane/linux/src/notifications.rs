//! Receives the kernel's change notifications for network namespaces, so that unchanged namespaces
//! need not be read again.
//!
//! The crate `rtnetlink` cannot do this: it discards the control message that names a
//! notification's namespace, and every notification that it cannot parse.

use std::{
    collections::BTreeSet,
    io::{self, IoSliceMut},
    os::fd::AsRawFd,
};

use nix::{
    cmsg_space,
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{ControlMessageOwned, MsgFlags, recvmsg},
};

use crate::netlink::Socket;

/// `NETLINK_LISTEN_ALL_NSID`, which is both a socket option and a control message type.
const LISTEN_ALL: i32 = 8;
/// The multicast groups (`enum rtnetlink_groups`) for changes to links, tc filters, addresses,
/// routes, routing rules and per-link sysctls.
const GROUPS: [i32; 10] = [1, 4, 5, 7, 8, 9, 11, 19, 24, 25];
/// The receive buffer's size in bytes. It has room for the notifications from starting a few
/// hundred tasks at once.
const RECEIVE_BUFFER: i32 = 8 << 20;

/// The id (nsid) that the node's namespace has for another namespace. Notifications carry it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct PeerId(pub(crate) i32);

/// Receives notifications from every namespace that has an id in the node's namespace.
#[derive(Debug)]
pub(crate) struct Notifications {
    socket: Socket,
}

impl Notifications {
    /// Starts listening. The calling thread must be in the node's namespace.
    ///
    /// # Errors
    /// Fails if the daemon lacks `CAP_NET_BROADCAST`, for example.
    pub(crate) fn open() -> io::Result<Self> {
        let socket = Socket::route()?;
        // A larger buffer helps but is not required.
        let _ = socket.set(libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, &RECEIVE_BUFFER.to_ne_bytes());
        socket.set(libc::SOL_NETLINK, LISTEN_ALL, &1i32.to_ne_bytes())?;
        socket.join(&GROUPS)?;
        Ok(Self { socket })
    }

    /// Whether any namespace, including the node's, has changed since [`Notifications::take`].
    pub(crate) fn is_waiting(&self) -> bool {
        let mut socket = [PollFd::new(self.socket.fd(), PollFlags::POLLIN)];
        poll(&mut socket, PollTimeout::ZERO) != Ok(0)
    }

    /// Returns the namespaces that changed since the last call, or `None` if notifications were
    /// lost.
    pub(crate) fn take(&mut self) -> Option<BTreeSet<PeerId>> {
        let mut changed = Some(BTreeSet::new());
        let mut control = cmsg_space!(i32);
        // Only the namespace that a notification came from matters, so its body may be truncated.
        let mut body = [0; 16];
        loop {
            let mut parts = [IoSliceMut::new(&mut body)];
            let (fd, flags) = (self.socket.fd().as_raw_fd(), MsgFlags::MSG_DONTWAIT);
            match recvmsg::<()>(fd, &mut parts, Some(&mut control), flags) {
                Ok(message) => {
                    let sender = message.cmsgs().ok().and_then(|mut all| all.find_map(peer_id));
                    if let (Some(changed), Some(sender)) = (&mut changed, sender) {
                        changed.insert(sender);
                    }
                }
                Err(Errno::EINTR) => {}
                Err(Errno::EAGAIN) => return changed,
                // The lost notifications may have come from any namespace.
                Err(Errno::ENOBUFS) => changed = None,
                Err(_) => return None,
            }
        }
    }
}

fn peer_id(message: ControlMessageOwned) -> Option<PeerId> {
    let ControlMessageOwned::Unknown(message) = message else { return None };
    let header = message.cmsg_header;
    let ours = (header.cmsg_level, header.cmsg_type) == (libc::SOL_NETLINK, LISTEN_ALL);
    let id = message.data_bytes.get(..4)?.try_into().ok()?;
    ours.then(|| PeerId(i32::from_ne_bytes(id)))
}
