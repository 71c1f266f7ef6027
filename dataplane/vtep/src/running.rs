//! meshd's connection to a running packet process, with the means to kill it and wait for it.

#![allow(unsafe_code, reason = "nix does not wrap the pidfd calls")]

use std::{
    fs, io,
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, FromRawFd, OwnedFd},
        unix::fs::MetadataExt as _,
    },
    path::Path,
    time::Duration,
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::{
        signal::Signal,
        socket::{
            AddressFamily, SockFlag, SockType, UnixAddr, connect, getsockopt, setsockopt, socket,
            sockopt,
        },
        time::TimeVal,
        wait::{Id, WaitPidFlag, waitid},
    },
};

use crate::{
    control::{Reply, Request, receive, send},
    process::SOCKET,
};

/// How long the process may take to start listening, to reply, or to exit.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(3);

/// The process at the other end of a control connection. Dropping this leaves the process running.
#[derive(Debug)]
pub(crate) struct Running {
    connection: OwnedFd,
    pid: i32,
    /// A pidfd, which refers to this process even if its pid is reused.
    process: OwnedFd,
}

impl Running {
    /// Connects to the process that listens in this directory.
    pub(crate) fn dial(dir: &Path) -> io::Result<Self> {
        let connection =
            socket(AddressFamily::Unix, SockType::SeqPacket, SockFlag::SOCK_CLOEXEC, None)?;
        connect(connection.as_raw_fd(), &UnixAddr::new(&dir.join(SOCKET))?)?;
        let timeout = TimeVal::new(TIMEOUT.as_secs() as i64, 0);
        setsockopt(&connection, sockopt::ReceiveTimeout, &timeout)?;
        let pid = getsockopt(&connection, sockopt::PeerCredentials)?.pid();
        // SAFETY: the call takes only integers.
        let fd = Errno::result(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) })?;
        // SAFETY: the kernel has just created the descriptor, and nothing else owns it.
        let process = unsafe { OwnedFd::from_raw_fd(fd as i32) };
        Ok(Self { connection, pid, process })
    }

    /// Whether the process is running the file that is now at `program`. This is false after an
    /// upgrade has replaced that file.
    pub(crate) fn runs(&self, program: &Path) -> bool {
        let file = |path: &Path| fs::metadata(path).map(|file| (file.dev(), file.ino())).ok();
        file(format!("/proc/{}/exe", self.pid).as_ref()) == file(program)
    }

    /// Sends a request and waits for the reply. On a timeout or any other error the process is
    /// killed. So a late reply is never mistaken for the next reply, and a hung process is
    /// replaced.
    pub(crate) fn call(
        &self,
        request: &Request,
        fds: &[BorrowedFd<'_>],
    ) -> io::Result<(Reply, Vec<OwnedFd>)> {
        let answer = send(&self.connection, request, fds).and_then(|()| receive(&self.connection));
        answer.map_err(|error| {
            let _ = self.kill();
            match error.kind() {
                io::ErrorKind::WouldBlock => io::Error::new(
                    io::ErrorKind::TimedOut,
                    "the packet process did not answer and was killed",
                ),
                _ => error,
            }
        })
    }

    /// Sends a request that is answered by `Done`. Fails with `InvalidData` if the process rejects
    /// it.
    pub(crate) fn execute(&self, request: &Request, fds: &[BorrowedFd<'_>]) -> io::Result<()> {
        match self.call(request, fds)?.0 {
            Reply::Done => Ok(()),
            Reply::Failed(why) => Err(io::Error::new(io::ErrorKind::InvalidData, why)),
            Reply::Hello(_) => Err(io::Error::new(io::ErrorKind::InvalidData, "unexpected reply")),
        }
    }

    /// Kills the process. It needs no clean shutdown, because all lasting state is outside the
    /// process.
    pub(crate) fn kill(&self) -> io::Result<()> {
        let (fd, signal) = (self.process.as_raw_fd(), Signal::SIGKILL as i32);
        let none = std::ptr::null::<libc::siginfo_t>();
        // SAFETY: the call takes integers and a null `siginfo` pointer, which is allowed.
        let sent = unsafe { libc::syscall(libc::SYS_pidfd_send_signal, fd, signal, none, 0) };
        match Errno::result(sent) {
            Ok(_) | Err(Errno::ESRCH) => Ok(()),
            Err(error) => Err(error.into()),
        }
    }

    /// Kills the process, and waits until it has exited and its descriptors are closed.
    pub(crate) fn end(&self) -> io::Result<()> {
        self.kill()?;
        if !has_exited(&self.process, PollTimeout::try_from(TIMEOUT).unwrap_or(PollTimeout::MAX))? {
            return Err(io::Error::new(
                io::ErrorKind::TimedOut,
                format!("process {} was killed but has not exited", self.pid),
            ));
        }
        // Reap the process if it is our child. If an earlier meshd started it, this call fails
        // harmlessly.
        let _ = waitid(Id::PIDFd(self.process.as_fd()), WaitPidFlag::WEXITED);
        Ok(())
    }

    /// Returns a copy of the pidfd, for [`wait`].
    pub(crate) fn process(&self) -> io::Result<OwnedFd> {
        self.process.try_clone()
    }
}

/// Waits at most `limit` for the process with this pidfd to exit. Returns false if it still runs.
pub(crate) fn wait(process: &OwnedFd, limit: Duration) -> bool {
    has_exited(process, PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX)).unwrap_or(true)
}

fn has_exited(process: &OwnedFd, timeout: PollTimeout) -> io::Result<bool> {
    loop {
        match poll(&mut [PollFd::new(process.as_fd(), PollFlags::POLLIN)], timeout) {
            Err(Errno::EINTR) => {}
            polled => return Ok(polled? > 0),
        }
    }
}
