//! The control protocol between meshd and the packet process. Each message is one packet on a unix
//! socket, with descriptors attached.
//!
//! meshd may find a packet process of another version, take over its state, and replace it. So all
//! versions must understand [`Request::Hello`] and its reply. That covers [`Setup`], the order of
//! the descriptors, the encoding of [`Tables`] and the layout of the counters. These may only gain
//! fields that have a default.
//!
//! The reply to `Hello` does not carry the BPF maps, because meshd rejects extra descriptors. It
//! sees [`Setup::maps`] and fetches the maps with [`Request::Maps`]. All other messages pass
//! between processes of the same version.

#![allow(unsafe_code, reason = "takes ownership of received descriptors")]

use std::{
    io::{self, IoSlice, IoSliceMut, Write as _},
    net::SocketAddr,
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
};

use mesh_esp::{Peer, Queue, Tables, tables::EndpointChange};
use nix::sys::{
    memfd::{MFdFlags, memfd_create},
    socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

/// The longest message, in bytes.
const MESSAGE_MAX: usize = 64 << 10;
/// The most changes of endpoints that fit into a message.
pub(crate) const CHANGES_MAX: usize = MESSAGE_MAX / 64;
/// The maximum number of descriptors in a message. There is one each for the shared memory and the
/// serialized `Tables`, two for the BPF maps, and a TAP descriptor and a socket for each queue.
const FDS_MAX: usize = 4 + 2 * Queue::MAX;

/// A packet process's configuration. The descriptors are attached in this order: the shared memory
/// (`State`), the serialized `Tables` if there are any, the TAP of each queue, then the socket of
/// each queue.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Setup {
    pub(crate) link: String,
    pub(crate) local: SocketAddr,
    pub(crate) queues: usize,
    pub(crate) tables: bool,
    /// Whether the packet process holds the BPF encryption maps. A release that changes the maps'
    /// layout must rename this field. Other releases then read `false`, and do not take over maps
    /// that they would misread.
    #[serde(default)]
    pub(crate) maps: bool,
    #[serde(default)]
    pub(crate) reserved_ports: Vec<u16>,
}

/// A message from meshd to the packet process.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Request {
    /// Asks for the process's configuration and descriptors.
    Hello,
    /// Asks for the BPF maps, which are attached to [`Reply::Done`].
    Maps,
    /// Starts forwarding with this configuration and the attached descriptors. The descriptors of
    /// the BPF maps come last, after the sockets.
    Adopt(Setup),
    /// Installs new peers, keys and endpoints. The attached memfd holds them as serialized
    /// `Tables`.
    Install,
    /// Makes the packet process switch to another pair of BPF encryption maps, whose descriptors
    /// are attached.
    UseMaps,
    /// Changes these endpoints, at most [`CHANGES_MAX`].
    Endpoints(Vec<EndpointChange>),
    /// Like `Endpoints`, and adds or replaces the peers of the attached `Tables`.
    Peers(Vec<EndpointChange>),
    /// Asks only for [`Reply::Done`].
    Ping,
}

/// A message from the packet process to meshd.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) enum Reply {
    /// Answers [`Request::Hello`] with the packet process's configuration, or `None` if it is not
    /// configured yet. The descriptors that [`Setup`] lists are attached.
    Hello(Option<Setup>),
    /// The request has taken effect: no thread handles packets with the previous configuration any
    /// more.
    Done,
    /// The request failed for this reason.
    Failed(String),
}

/// Sends one message.
pub(crate) fn send(
    socket: &impl AsFd,
    message: &impl Serialize,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let bytes = rmp_serde::to_vec_named(message).map_err(io::Error::other)?;
    let numbers: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let rights = [ControlMessage::ScmRights(&numbers)];
    let rights = if numbers.is_empty() { &[] } else { &rights[..] };
    let parts = [IoSlice::new(&bytes)];
    let socket = socket.as_fd().as_raw_fd();
    sendmsg::<()>(socket, &parts, rights, MsgFlags::MSG_NOSIGNAL, None)?;
    Ok(())
}

/// Waits for one message. Fails with `UnexpectedEof` if the other end has closed the connection.
pub(crate) fn receive<T: DeserializeOwned>(socket: &impl AsFd) -> io::Result<(T, Vec<OwnedFd>)> {
    loop {
        match receive_one(socket) {
            // Retry. The socket has a receive timeout, so any handled signal interrupts the call,
            // even with `SA_RESTART` (signal(7)).
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            received => return received,
        }
    }
}

fn receive_one<T: DeserializeOwned>(socket: &impl AsFd) -> io::Result<(T, Vec<OwnedFd>)> {
    let mut buffer = vec![0; MESSAGE_MAX];
    let mut space = nix::cmsg_space!([RawFd; FDS_MAX]);
    let mut parts = [IoSliceMut::new(&mut buffer)];
    let flags = MsgFlags::MSG_CMSG_CLOEXEC;
    let socket = socket.as_fd().as_raw_fd();
    let message = recvmsg::<()>(socket, &mut parts, Some(&mut space), flags)?;
    let mut fds = Vec::new();
    for control in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(numbers) = control {
            // SAFETY: the kernel created these descriptors for this message; nothing else owns
            // them.
            fds.extend(numbers.into_iter().map(|fd| unsafe { OwnedFd::from_raw_fd(fd) }));
        }
    }
    let length = message.bytes;
    if length == 0 {
        return Err(io::ErrorKind::UnexpectedEof.into());
    }
    let value = rmp_serde::from_slice(buffer.get(..length).unwrap_or_default());
    Ok((value.map_err(io::Error::other)?, fds))
}

/// Serializes tables into a new memfd.
pub(crate) fn pack(tables: &Tables) -> io::Result<OwnedFd> {
    // Reserve enough at once: a reallocation would leave copies of the keys in freed memory.
    let sas = |peer: &Peer| {
        peer.tx.len() + peer.rx.len() + usize::from(peer.bpf_tx.is_some()) + peer.bpf_rx.len()
    };
    let sas: usize = tables.peers.iter().map(sas).sum();
    let capacity = 1024 + 256 * sas + 384 * tables.peers.len() + 64 * tables.endpoints.len();
    let mut bytes = zeroize::Zeroizing::new(Vec::with_capacity(capacity));
    rmp_serde::encode::write_named(&mut *bytes, tables).map_err(io::Error::other)?;
    debug_assert!(bytes.len() <= capacity, "{} bytes in {capacity}", bytes.len());
    let memory = memfd_create("mesh-vtep-tables", MFdFlags::MFD_CLOEXEC)?;
    let mut file = std::fs::File::from(memory);
    file.write_all(&bytes)?;
    Ok(file.into())
}

/// Reads the tables that [`pack`] wrote, in this process or another.
pub(crate) fn unpack(memory: &OwnedFd) -> io::Result<Tables> {
    let length = nix::sys::stat::fstat(memory)?.st_size;
    let length = usize::try_from(length).map_err(io::Error::other)?;
    let mut bytes = zeroize::Zeroizing::new(vec![0; length]);
    let mut read = 0;
    while let Some(rest) = bytes.get_mut(read..).filter(|rest| !rest.is_empty()) {
        // Use `pread`, because the file offset is shared with the other process.
        let at = i64::try_from(read).map_err(io::Error::other)?;
        let more = nix::sys::uio::pread(memory, rest, at)?;
        if more == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        read += more;
    }
    rmp_serde::from_slice(&bytes).map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_of_the_releases_has_no_maps() {
        #[derive(Serialize)]
        struct Released {
            link: &'static str,
            local: SocketAddr,
            queues: usize,
            tables: bool,
        }
        let local = ([192, 0, 2, 1], 4500).into();
        let released = Released { link: "mesh-vtep", local, queues: 2, tables: true };
        let setup: Setup =
            rmp_serde::from_slice(&rmp_serde::to_vec_named(&released).unwrap()).unwrap();
        assert!(setup.tables && !setup.maps);
    }
}
