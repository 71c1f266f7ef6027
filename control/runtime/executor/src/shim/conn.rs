//! One connection to a shim's socket. Requests and responses are lines of JSON. A request has a
//! maximum length, and may carry descriptors.

use std::{
    fs::File,
    io::{self, IoSliceMut, Read, Write},
    os::{
        fd::{AsFd, AsRawFd, BorrowedFd, OwnedFd},
        unix::net::UnixStream,
    },
    time::Duration,
};

use nix::{
    errno::Errno,
    sys::socket::{ControlMessageOwned, MsgFlags, recvmsg},
    unistd::Pid,
};

use super::attached_client::AttachedClient;
use crate::{
    contract::{LINE_BYTES_MAX, Request, Response},
    sys,
};

/// The write timeout, which keeps a stalled meshd from blocking the shim. A client that does not
/// read for this long loses its response.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(500);

/// The result of reading from a connection.
pub(super) enum Input {
    Nothing,
    Request(Request, Vec<OwnedFd>),
    Closed,
}

/// One connection.
#[derive(Debug)]
pub(super) struct Conn {
    stream: UnixStream,
    pending: Vec<u8>,
    fds: Vec<OwnedFd>,
    /// The peer waits for the task's exit.
    pub(super) awaits_exit: bool,
    /// The helper process that supervises this connection's `exec` command.
    pub(super) exec: Option<Pid>,
    /// Whether the connection was used for an `exec`. Unlike the field `exec`, this stays set after
    /// the command has exited.
    pub(super) is_exec: bool,
    /// A pipe that reaches EOF once the `exec` command runs. If the start fails, it carries the
    /// reason.
    pub(super) start: Option<File>,
    /// The client has requested the status, but the shim delays the response until this
    /// connection's `exec` command has started.
    pub(super) awaits_start: bool,
    /// Set if the peer is attached to the task's output.
    pub(super) client: Option<AttachedClient>,
}

impl Conn {
    pub(super) fn new(stream: UnixStream) -> io::Result<Self> {
        // Make the socket blocking, so that writes wait up to the timeout. Reads still never block,
        // because they pass `MSG_DONTWAIT`.
        stream.set_nonblocking(false)?;
        stream.set_write_timeout(Some(RESPONSE_TIMEOUT))?;
        Ok(Self {
            stream,
            pending: Vec::new(),
            fds: Vec::new(),
            awaits_exit: false,
            exec: None,
            is_exec: false,
            start: None,
            awaits_start: false,
            client: None,
        })
    }

    pub(super) fn as_fd(&self) -> BorrowedFd<'_> {
        self.stream.as_fd()
    }

    /// Reads the next request. A line that is too long or is not a request closes the connection.
    pub(super) fn next(&mut self) -> Input {
        loop {
            if let Some(end) = self.pending.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = self.pending.drain(..=end).collect();
                return match serde_json::from_slice(&line) {
                    Ok(request) => Input::Request(request, std::mem::take(&mut self.fds)),
                    Err(error) => self.refuse(&format!("not a request: {error}")),
                };
            }
            if self.pending.len() > LINE_BYTES_MAX {
                return self.refuse(&format!("a request exceeds {LINE_BYTES_MAX} bytes"));
            }
            match self.receive() {
                Ok(0) => return Input::Closed,
                Ok(_) => {}
                Err(Errno::EAGAIN) => return Input::Nothing,
                Err(Errno::EINTR) => {}
                Err(_) => return Input::Closed,
            }
        }
    }

    fn refuse(&mut self, message: &str) -> Input {
        self.respond(&Response::error(message));
        Input::Closed
    }

    fn receive(&mut self) -> Result<usize, Errno> {
        let mut buffer = [0; 16 * 1024];
        let mut slices = [IoSliceMut::new(&mut buffer)];
        let mut control = nix::cmsg_space!([std::os::fd::RawFd; 3]);
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_CMSG_CLOEXEC;
        let fd = self.stream.as_raw_fd();
        let message = recvmsg::<()>(fd, &mut slices, Some(&mut control), flags)?;
        let length = message.bytes;
        for part in message.cmsgs()? {
            if let ControlMessageOwned::ScmRights(fds) = part {
                self.fds.extend(sys::adopt_fds(&fds));
            }
        }
        self.pending.extend_from_slice(&buffer[..length]);
        Ok(length)
    }

    /// Checks whether this connection's `exec` command has started. If the start failed, sends the
    /// error to the client. If it succeeded and the client is waiting for the status, sends
    /// `status`.
    pub(super) fn poll_start(&mut self, status: &Response) {
        let Some(start) = &mut self.start else { return };
        let mut reason = Vec::new();
        let read = start.read_to_end(&mut reason);
        if reason.is_empty() && read.is_err_and(|e| e.kind() == io::ErrorKind::WouldBlock) {
            return;
        }
        self.start = None;
        if let Some(failure) = crate::start_pipe::decode(&reason) {
            self.exec = None;
            self.respond(&Response::error(failure));
        } else if std::mem::take(&mut self.awaits_start) {
            self.respond(&self.with_command(status.clone()));
        }
    }

    /// Adds the process id of this connection's command to a status. If the command has ended
    /// already, that of its supervisor stands in.
    pub(super) fn with_command(&self, mut status: Response) -> Response {
        if let Response::Status(crate::contract::ShimStatus::Running { exec, .. }) = &mut status
            && let Some(helper) = self.exec
        {
            let children =
                std::fs::read_to_string(format!("/proc/{helper}/task/{helper}/children"));
            let command = children.ok().and_then(|all| all.split(' ').next()?.parse().ok());
            *exec = command.or(Some(helper.as_raw().cast_unsigned()));
        }
        status
    }

    /// Sends a response as one line. The response is dropped if the peer is gone or does not read
    /// in time.
    pub(super) fn respond(&mut self, response: &Response) {
        let Ok(mut line) = serde_json::to_vec(response) else { return };
        line.push(b'\n');
        let _ = self.stream.write_all(&line);
    }
}
