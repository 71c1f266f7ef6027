//! Passes the tasks' DNS sockets between meshd and the resolver, so that they survive a restart of
//! either.
//!
//! Both processes hold every socket of every task. While one is down, the other's descriptors keep
//! the sockets bound. The kernel queues the tasks' queries, and the next resolver takes over the
//! sockets with their queues.
//!
//! The descriptors are sent with the first byte of a [`control`](crate::control) frame
//! (`SCM_RIGHTS`, unix(7)). For each task that the frame lists, there is a UDP socket and then a
//! TCP listener. A process that does not expect descriptors can still read the frame, and the
//! kernel closes them.
//!
//! Queries that a resolver has received but not yet answered are kept in shared memory, the
//! [`journal`]. meshd creates it and passes it to each resolver in turn.

#![allow(unsafe_code, reason = "takes ownership of received descriptors")]

use std::{
    io::{self, IoSlice, IoSliceMut},
    os::fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd, RawFd},
    path::PathBuf,
};

use mesh_net_types::TaskId;
use nix::{
    sys::{
        memfd::{MFdFlags, memfd_create},
        socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg},
    },
    unistd::ftruncate,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _, Interest},
    net::{
        UnixStream,
        unix::{OwnedReadHalf, OwnedWriteHalf},
    },
};

use crate::{
    batch::JOURNAL_BYTES,
    control::{self, MAX_FRAME},
};

/// The maximum number of tasks whose sockets are sent in one control frame. Each task has two, and
/// the kernel passes at most 253 descriptors at once.
pub const PER_FRAME: usize = 100;
const FDS_MAX: usize = 253;

/// Creates a journal: shared memory for the queries that a resolver is about to answer.
///
/// # Errors
/// Fails if `memfd_create` or `ftruncate` fails.
pub fn journal() -> io::Result<OwnedFd> {
    let journal = memfd_create("mesh-dns-journal", MFdFlags::MFD_CLOEXEC)?;
    ftruncate(&journal, JOURNAL_BYTES as i64)?;
    Ok(journal)
}

/// Identifies a task whose DNS sockets are attached to a control frame.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SocketsOf {
    /// The task.
    pub task: TaskId,
    /// The task's network namespace, to which the sockets belong.
    pub netns: PathBuf,
}

/// The UDP socket and the TCP listener on which one task's DNS queries arrive.
#[derive(Debug)]
pub struct Sockets {
    /// The task's network namespace, to which the sockets belong.
    pub netns: PathBuf,
    /// The UDP socket.
    pub udp: OwnedFd,
    /// The TCP listener.
    pub tcp: OwnedFd,
}

impl Sockets {
    /// Returns the descriptors in the order in which they are sent.
    #[must_use]
    pub fn fds(&self) -> [BorrowedFd<'_>; 2] {
        [self.udp.as_fd(), self.tcp.as_fd()]
    }

    /// Pairs each task listed in a message between meshd and the resolver with its UDP socket and
    /// TCP listener, which arrived in `fds`.
    ///
    /// # Errors
    /// `InvalidData` unless there are exactly two descriptors for each task.
    pub fn pair(tasks: Vec<SocketsOf>, fds: Vec<OwnedFd>) -> io::Result<Vec<(TaskId, Self)>> {
        if fds.len() != 2 * tasks.len() {
            return Err(io::Error::new(
                io::ErrorKind::InvalidData,
                format!(
                    "received {} descriptors for the sockets of {} tasks",
                    fds.len(),
                    tasks.len()
                ),
            ));
        }
        let mut fds = fds.into_iter();
        let mut next_pair = || fds.next().zip(fds.next());
        let paired = tasks.into_iter().filter_map(|SocketsOf { task, netns }| {
            let (udp, tcp) = next_pair()?;
            Some((task, Self { netns, udp, tcp }))
        });
        Ok(paired.collect())
    }
}

/// Writes one frame like [`control::write_frame`], and sends descriptors with it.
///
/// # Errors
/// As [`control::write_frame`].
pub async fn send(
    stream: &mut OwnedWriteHalf,
    value: &impl Serialize,
    fds: &[BorrowedFd<'_>],
) -> io::Result<()> {
    let frame = control::encode(value)?;
    let raw_fds: Vec<RawFd> = fds.iter().map(AsRawFd::as_raw_fd).collect();
    let socket: &UnixStream = stream.as_ref();
    let sent = socket
        .async_io(Interest::WRITABLE, || {
            let rights = [ControlMessage::ScmRights(&raw_fds)];
            let rights = if raw_fds.is_empty() { &[] } else { &rights[..] };
            let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
            let fd = socket.as_raw_fd();
            sendmsg::<()>(fd, &[IoSlice::new(&frame)], rights, flags, None).map_err(io::Error::from)
        })
        .await?;
    stream.write_all(frame.get(sent..).unwrap_or_default()).await
}

/// Reads one frame like [`control::read_frame`], and receives the descriptors sent with it.
///
/// # Errors
/// As [`control::read_frame`].
pub async fn receive<T: DeserializeOwned>(
    stream: &mut OwnedReadHalf,
) -> io::Result<Option<(T, Vec<OwnedFd>)>> {
    let (mut header, mut filled, mut fds) = ([0; 4], 0, Vec::new());
    // Read no more than the header here, so that the next frame's descriptors are not received too.
    while filled < header.len() {
        let socket: &UnixStream = stream.as_ref();
        let rest = &mut header[filled..];
        let read =
            socket.async_io(Interest::READABLE, || receive_some(socket, rest, &mut fds)).await?;
        if read == 0 {
            return Ok(None);
        }
        filled += read;
    }
    let length = u32::from_be_bytes(header) as usize;
    if length > MAX_FRAME {
        return Err(control::too_long(length));
    }
    let mut body = vec![0; length];
    stream.read_exact(&mut body).await?;
    serde_json::from_slice(&body)
        .map(|value| Some((value, fds)))
        .map_err(|error| io::Error::new(io::ErrorKind::InvalidData, error))
}

fn receive_some(socket: &UnixStream, into: &mut [u8], fds: &mut Vec<OwnedFd>) -> io::Result<usize> {
    let mut slices = [IoSliceMut::new(into)];
    let mut control = nix::cmsg_space!([RawFd; FDS_MAX]);
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = recvmsg::<()>(socket.as_raw_fd(), &mut slices, Some(&mut control), flags)?;
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(raw_fds) = part {
            // SAFETY: the kernel has just created these descriptors for this message, so nothing
            // else in this process owns them.
            fds.extend(raw_fds.iter().map(|fd| unsafe { OwnedFd::from_raw_fd(*fd) }));
        }
    }
    Ok(message.bytes)
}

#[cfg(test)]
mod tests {
    use std::net::UdpSocket;

    use super::*;

    fn sockets() -> Sockets {
        let udp = UdpSocket::bind("127.0.0.1:0").unwrap();
        let tcp = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        Sockets { netns: "/n".into(), udp: udp.into(), tcp: tcp.into() }
    }

    #[tokio::test]
    async fn descriptors_stay_with_their_frame() {
        let (left, right) = UnixStream::pair().unwrap();
        let (mut reader, _a) = left.into_split();
        let (_b, mut writer) = right.into_split();
        let many: Vec<_> = (0..PER_FRAME).map(|_| sockets()).collect();
        let fds: Vec<_> = many.iter().flat_map(Sockets::fds).collect();
        send(&mut writer, &1, &[]).await.unwrap();
        send(&mut writer, &2, &fds).await.unwrap();
        control::write_frame(&mut writer, &3).await.unwrap();
        send(&mut writer, &4, &fds[..2]).await.unwrap();
        for (number, count) in [(1, 0), (2, fds.len()), (3, 0), (4, 2)] {
            let (value, fds) = receive::<i32>(&mut reader).await.unwrap().unwrap();
            assert_eq!((value, fds.len()), (number, count));
        }
        // A reader that does not expect descriptors can still read the frames.
        send(&mut writer, &5, &fds).await.unwrap();
        send(&mut writer, &6, &[]).await.unwrap();
        drop(writer);
        for number in [5, 6] {
            assert_eq!(control::read_frame::<i32>(&mut reader).await.unwrap(), Some(number));
        }
    }

    #[test]
    fn two_descriptors_for_each_task() {
        let tasks = |n| SocketsOf { task: TaskId::from_bits(n), netns: "/n".into() };
        let fds = || {
            let Sockets { udp, tcp, .. } = sockets();
            vec![udp, tcp]
        };
        assert_eq!(Sockets::pair(vec![tasks(1)], fds()).unwrap().len(), 1);
        assert!(Sockets::pair(vec![tasks(1), tasks(2)], fds()).is_err());
        assert!(Sockets::pair(Vec::new(), fds()).is_err());
    }
}
