//! Forks a process that takes a task's output from the shim, through a buffer in the kernel.

use std::{
    ffi::CStr,
    fs::File,
    io,
    os::fd::{AsRawFd as _, OwnedFd},
};

use nix::{
    sys::socket::{AddressFamily, SockFlag, SockType, setsockopt, socketpair, sockopt},
    unistd::Pid,
};

use crate::sys::{self, Fork};

/// Runs `serve` in a new process. Returns its id, and the shim's end of the socket between them.
pub(super) fn start(
    name: &CStr,
    buffer_bytes: u64,
    serve: impl FnOnce(&OwnedFd),
) -> io::Result<(Pid, OwnedFd)> {
    let (local, remote) =
        socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;

    // Buffered data takes about twice its size in the kernel's accounting. The kernel doubles the
    // requested buffer size to allow for that.
    let bytes = usize::try_from(buffer_bytes).unwrap_or(usize::MAX);
    if setsockopt(&local, sockopt::SndBufForce, &bytes).is_err() {
        setsockopt(&local, sockopt::SndBuf, &bytes)?;
    }

    if let Fork::Parent(pid) = sys::fork_into(0)? {
        return Ok((pid, local));
    }
    drop(local);
    sys::set_name(name);

    // The daemon reads the shim's output until EOF, and would hang while this process kept it open.
    if let Ok(null) = File::open("/dev/null") {
        let _ = sys::install_fd(null.as_raw_fd(), 0);
        let _ = sys::install_fd(null.as_raw_fd(), 1);
    }
    serve(&remote);
    sys::exit_now(0)
}
