//! The UDP socket on which the kernel decrypts ESP, and the process that holds it open.
//!
//! The kernel decapsulates ESP from UDP only while a socket on the port requests that. Packets must
//! flow without the daemon, so an idle process holds the socket as its standard input and outlives
//! meshd.

#![allow(unsafe_code, reason = "system calls on sockets and processes")]

use std::{
    ffi::OsString,
    fs, io,
    net::{SocketAddr, UdpSocket},
    os::{
        fd::{AsFd as _, AsRawFd, FromRawFd, OwnedFd, RawFd},
        unix::process::CommandExt as _,
    },
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
};

use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
};

const UDP_ENCAP: i32 = 100;
const UDP_ENCAP_ESPINUDP: i32 = 2;
const PID_FILE: &str = "esp-holder.pid";
/// How long to wait for a killed process to exit, in milliseconds.
const EXIT_TIMEOUT_MS: u16 = 5000;

/// The ESP socket, and the idle process that keeps it open while the daemon is down.
#[derive(Debug)]
pub(crate) struct Holder {
    socket: UdpSocket,
    /// The program and arguments of the process that keeps the socket open. If empty, no such
    /// process is started.
    command: Vec<OsString>,
    pid_file: PathBuf,
    process: Option<Process>,
    child: Option<Child>,
}

impl Holder {
    /// Adopts the ESP socket from the process that an earlier daemon started to keep it open. If
    /// there is none, opens a new socket and starts such a process. An earlier process whose socket
    /// is not bound to `local` is killed and replaced.
    pub(crate) fn open(
        local: SocketAddr,
        directory: &Path,
        command: Vec<OsString>,
    ) -> io::Result<Self> {
        let found = match find(directory) {
            Some((process, socket)) if socket.local_addr()? == local => Some((process, socket)),
            Some((process, _)) => {
                process.kill()?;
                None
            }
            None => None,
        };
        let (process, socket) = match found {
            Some((process, socket)) => (Some(process), socket),
            None => (None, open(local)?),
        };
        let pid_file = directory.join(PID_FILE);
        let mut holder = Self { socket, command, pid_file, process, child: None };
        holder.ensure()?;
        Ok(holder)
    }

    /// Restarts the process that keeps the socket open, if it has exited.
    pub(crate) fn ensure(&mut self) -> io::Result<()> {
        if self.process.as_ref().is_some_and(Process::is_running) {
            return Ok(());
        }
        let Some((program, arguments)) = self.command.split_first() else { return Ok(()) };
        if let Some(mut child) = self.child.take() {
            child.wait()?;
        }
        let mut command = Command::new(program);
        command
            .args(arguments)
            .stdin(OwnedFd::from(self.socket.try_clone()?))
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .current_dir("/");
        // SAFETY: setsid(2) may be called between fork and exec.
        unsafe {
            command.pre_exec(|| {
                nix::unistd::setsid()?;
                Ok(())
            });
        }
        let child = self.child.insert(command.spawn()?);
        self.process = Some(Process::open(child.id())?);
        fs::write(&self.pid_file, child.id().to_string())
    }

    /// Closes the ESP socket and kills the process that keeps it open, so the kernel stops
    /// decrypting.
    pub(crate) fn kill(mut self) -> io::Result<()> {
        if let Some(process) = &self.process {
            process.kill()?;
        }
        if let Some(child) = &mut self.child {
            child.wait()?;
        }
        remove_if_exists(&self.pid_file)
    }
}

/// Kills the process that an earlier daemon started to keep the ESP socket open, if any.
pub(crate) fn sweep(directory: &Path) -> io::Result<()> {
    if let Some((process, _)) = find(directory) {
        process.kill()?;
    }
    remove_if_exists(&directory.join(PID_FILE))
}

/// Whether an earlier daemon left a process that keeps an ESP socket open.
pub(crate) fn has_leftover_socket(directory: &Path) -> bool {
    find(directory).is_some()
}

fn remove_if_exists(path: &Path) -> io::Result<()> {
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Finds the process that an earlier daemon started to keep the ESP socket open, and that socket.
/// The pid may have been reused, so this checks that the socket is set up for ESP in UDP.
fn find(directory: &Path) -> Option<(Process, UdpSocket)> {
    let pid = fs::read_to_string(directory.join(PID_FILE)).ok()?;
    let process = Process::open(pid.trim().parse().ok()?).ok()?;
    let socket = UdpSocket::from(process.stdin().ok()?);
    (encap(&socket) == Some(UDP_ENCAP_ESPINUDP)).then_some((process, socket))
}

/// A pidfd, which never refers to a later process with the same pid.
#[derive(Debug)]
struct Process(OwnedFd);

impl Process {
    fn open(pid: u32) -> io::Result<Self> {
        // SAFETY: no memory is passed.
        owned(unsafe { libc::syscall(libc::SYS_pidfd_open, pid, 0) }).map(Self)
    }

    fn stdin(&self) -> io::Result<OwnedFd> {
        // SAFETY: no memory is passed.
        owned(unsafe { libc::syscall(libc::SYS_pidfd_getfd, self.0.as_raw_fd(), 0, 0) })
    }

    fn is_running(&self) -> bool {
        !self.exits_within(PollTimeout::ZERO).unwrap_or(false)
    }

    fn exits_within(&self, time: PollTimeout) -> io::Result<bool> {
        loop {
            match poll(&mut [PollFd::new(self.0.as_fd(), PollFlags::POLLIN)], time) {
                Err(Errno::EINTR) => {}
                other => return Ok(other? > 0),
            }
        }
    }

    /// Kills the process, and waits until it has exited and released its resources.
    fn kill(&self) -> io::Result<()> {
        let (fd, signal) = (self.0.as_raw_fd(), libc::SIGKILL);
        // SAFETY: no memory is passed. The null pointer means that the signal has no `siginfo`.
        let sent = unsafe {
            libc::syscall(libc::SYS_pidfd_send_signal, fd, signal, std::ptr::null::<u8>(), 0)
        };
        // The process may already have exited.
        if sent < 0 && io::Error::last_os_error().raw_os_error() != Some(libc::ESRCH) {
            return Err(io::Error::last_os_error());
        }
        if self.exits_within(PollTimeout::from(EXIT_TIMEOUT_MS))? {
            Ok(())
        } else {
            Err(io::Error::new(io::ErrorKind::TimedOut, "the process did not exit after SIGKILL"))
        }
    }
}

/// Takes ownership of the descriptor that a system call returned.
fn owned(result: libc::c_long) -> io::Result<OwnedFd> {
    match RawFd::try_from(result) {
        // SAFETY: the descriptor was just opened, and nothing else owns it.
        Ok(fd) if fd >= 0 => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// Opens a socket on which the kernel decrypts ESP.
///
/// It must not use `UDP_GRO`. Several datagrams could then arrive in one buffer, merged by GRO or
/// left unsegmented by a veth, and would be treated as a single ESP packet.
pub(crate) fn open(local: SocketAddr) -> io::Result<UdpSocket> {
    let socket = UdpSocket::bind(local)?;
    let value = UDP_ENCAP_ESPINUDP;
    // SAFETY: pointer and length describe `value`.
    let result = unsafe {
        libc::setsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_UDP,
            UDP_ENCAP,
            (&raw const value).cast(),
            size_of_val(&value) as libc::socklen_t,
        )
    };
    if result == 0 { Ok(socket) } else { Err(io::Error::last_os_error()) }
}

fn encap(socket: &UdpSocket) -> Option<i32> {
    let mut value = 0i32;
    let mut len = size_of_val(&value) as libc::socklen_t;
    // SAFETY: pointer and length describe `value`.
    let result = unsafe {
        libc::getsockopt(
            socket.as_raw_fd(),
            libc::IPPROTO_UDP,
            UDP_ENCAP,
            (&raw mut value).cast(),
            &raw mut len,
        )
    };
    (result == 0).then_some(value)
}
