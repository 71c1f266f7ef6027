//! Pseudo-terminals for programs that run in tasks.
//!
//! The process that will run the program creates the terminal itself, so that the terminal's path
//! exists in the program's mount namespace. It then sends the terminal's master over a socket to
//! the process that asked to start the program.

use std::{
    fs::{File, OpenOptions},
    io::{self, IoSlice, IoSliceMut},
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd, RawFd},
        linux::fs::MetadataExt as _,
        unix::{fs::FileTypeExt as _, fs::OpenOptionsExt as _},
    },
};

use nix::{
    errno::Errno,
    sys::{
        socket::{ControlMessage, ControlMessageOwned, MsgFlags, recvmsg, sendmsg},
        stat::makedev,
        statfs::{DEVPTS_SUPER_MAGIC, fstatfs},
    },
    unistd::setsid,
};

use crate::sys;

/// The pseudo-terminal multiplexer of the process's own mount namespace.
const PTMX: &str = "/dev/pts/ptmx";

/// A request to create a terminal.
#[derive(Debug)]
pub(crate) struct Terminal {
    /// The socket on which the master is sent.
    pub(crate) socket: OwnedFd,
    /// Columns and rows.
    pub(crate) size: (u16, u16),
}

impl Terminal {
    /// Creates the terminal, and makes it the calling process's standard streams and controlling
    /// terminal.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn install(&self) -> Result<(), String> {
        let try_install = || -> io::Result<()> {
            // Ignore a failure, which means that the process leads a session already.
            let _ = setsid();
            let master = master()?;
            sys::resize(master.as_fd(), self.size)?;
            let terminal = sys::open_peer(master.as_fd())?;
            sys::control_terminal(terminal.as_fd())?;
            (0..3).try_for_each(|stream| sys::install_fd(terminal.as_raw_fd(), stream))?;
            send_fd(self.socket.as_fd(), master.as_fd())
        };
        try_install().map_err(|error| format!("cannot create a terminal: {error}"))
    }
}

/// Opens a new pseudo-terminal master. A container may have replaced `/dev/pts/ptmx` with another
/// file, so the opened file is checked before any use, and refused if it is not the multiplexer.
fn master() -> io::Result<File> {
    let flags = libc::O_NOCTTY | libc::O_NOFOLLOW | libc::O_NONBLOCK;
    let file = OpenOptions::new().read(true).write(true).custom_flags(flags).open(PTMX);
    let file = file.map_err(|error| io::Error::new(error.kind(), format!("{PTMX}: {error}")))?;
    let metadata = file.metadata()?;
    let is_ptmx = metadata.file_type().is_char_device()
        && metadata.st_rdev() == makedev(5, 2)
        && fstatfs(&file)?.filesystem_type() == DEVPTS_SUPER_MAGIC;
    if is_ptmx {
        Ok(file)
    } else {
        Err(io::Error::other(format!("{PTMX} is not a terminal multiplexer")))
    }
}

/// Sends a descriptor.
pub(crate) fn send_fd(socket: BorrowedFd<'_>, fd: BorrowedFd<'_>) -> io::Result<()> {
    let fds = [fd.as_raw_fd()];
    let rights = [ControlMessage::ScmRights(&fds)];
    let (bytes, flags) = ([IoSlice::new(b"t")], MsgFlags::MSG_NOSIGNAL);
    sendmsg::<()>(socket.as_raw_fd(), &bytes, &rights, flags, None)?;
    Ok(())
}

/// Receives a descriptor, or `None` if the peer closed the socket without sending one.
///
/// # Errors
/// `WouldBlock` while nothing has arrived.
pub(crate) fn receive_fd(socket: BorrowedFd<'_>) -> io::Result<Option<OwnedFd>> {
    let mut byte = [0];
    let mut bytes = [IoSliceMut::new(&mut byte)];
    let mut space = nix::cmsg_space!([RawFd; 1]);
    let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
    let message = match recvmsg::<()>(socket.as_raw_fd(), &mut bytes, Some(&mut space), flags) {
        Err(Errno::ECONNRESET) => return Ok(None),
        message => message?,
    };
    let mut received = Vec::new();
    for part in message.cmsgs()? {
        if let ControlMessageOwned::ScmRights(fds) = part {
            received.extend(sys::adopt_fds(&fds));
        }
    }
    Ok(received.pop())
}
