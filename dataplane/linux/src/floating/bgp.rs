//! Finds out whether a routing daemon has a BGP session, from the kernel's TCP sockets.
//!
//! BGP closes the connection whenever a session ends, so this needs no daemon's own interface. The
//! formats are in `include/uapi/linux/inet_diag.h`.

use crate::{
    OpError,
    netlink::{Reply, Request, Socket, u32_at},
    sockets::{INODE_AT, SOCK_DIAG_BY_FAMILY},
};

const PORT: u16 = 179;
const TCP_ESTABLISHED: u8 = 1;

/// A `struct inet_diag_sockid`, which begins with the local and the remote port.
type SocketId = [u8; 48];

/// A connection from or to BGP's port, in the calling thread's namespace.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BgpSession {
    family: u8,
    id: SocketId,
}

impl BgpSession {
    /// Finds any session. The `last` one is tried first, because a search makes the kernel walk the
    /// connections of all namespaces.
    ///
    /// # Errors
    /// Fails on a kernel without the module `tcp_diag`.
    pub fn find(last: Option<Self>) -> Result<Option<Self>, OpError> {
        let mut socket = Socket::open(libc::NETLINK_SOCK_DIAG)?;
        if let Some(last) = last
            && let Ok(Some(reply)) = socket.get(query(last.family, &last.id))
            && let Some(session) = Self::parse(&reply)
        {
            return Ok(Some(session));
        }

        for family in [libc::AF_INET, libc::AF_INET6] {
            for port_at in [2, 0] {
                let mut id: SocketId = [0; 48];
                id[port_at..port_at + 2].copy_from_slice(&PORT.to_be_bytes());

                let replies = socket.dump(&query(family as u8, &id))?;
                if let Some(session) = replies.iter().find_map(Self::parse) {
                    return Ok(Some(session));
                }
            }
        }
        Ok(None)
    }

    fn parse(Reply { body }: &Reply) -> Option<Self> {
        // A connection without an inode waits for a daemon that does not accept it.
        if *body.get(1)? != TCP_ESTABLISHED || u32_at(body, INODE_AT)? == 0 {
            return None;
        }
        Some(Self { family: *body.first()?, id: *body.get(4..)?.first_chunk::<48>()? })
    }
}

/// Builds a `struct inet_diag_req_v2`. A dump heeds only those ports of `id` that are not zero.
fn query(family: u8, id: &SocketId) -> Request {
    let mut query = vec![family, libc::IPPROTO_TCP as u8, 0, 0];
    query.extend_from_slice(&(1_u32 << TCP_ESTABLISHED).to_ne_bytes());
    query.extend_from_slice(id);
    Request::new(SOCK_DIAG_BY_FAMILY, 0, &query)
}
