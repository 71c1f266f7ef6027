//! How a shim attaches clients to its task's program, and disconnects them.

use std::os::fd::{AsFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{Phase, Shim, attached_client::AttachedClient, timeout_until};
use crate::{
    contract::{Request, Response},
    terminal,
};

impl Shim {
    /// Attaches a client to the program's output. If the container keeps its standard input open,
    /// the client can write to that too.
    pub(super) fn attach(
        &mut self,
        request: &Request,
        fds: Vec<OwnedFd>,
    ) -> Result<AttachedClient, String> {
        let wants_input = match (request, &self.phase) {
            (Request::AttachEarly { stdin }, Phase::Created | Phase::Running(_)) => *stdin,
            (_, Phase::Running(_)) => true,
            _ => return Err("the task is not running".to_owned()),
        };
        let [socket, stdout, stderr] = <[OwnedFd; 3]>::try_from(fds)
            .map_err(|fds| format!("attach got {} descriptors", fds.len()))?;
        let client = AttachedClient::new(stdout, stderr)
            .map_err(|error| format!("cannot attach to the task: {error}"))?;
        if wants_input && self.spec.container.as_ref().is_some_and(|container| container.stdin) {
            self.input_requests.push(socket);
            self.send_input();
        }
        Ok(if self.spec.standalone.is_some() { client.with_long_timeout() } else { client })
    }

    /// Sends the write end of the program's standard input to the clients that asked for it. Does
    /// nothing until the program runs.
    pub(super) fn send_input(&mut self) {
        if !matches!(self.phase, Phase::Running(_)) {
            return;
        }
        let sockets = std::mem::take(&mut self.input_requests);
        let Some(input) = &self.input else { return };
        let mut sent = false;
        for socket in sockets {
            sent |= terminal::send_fd(socket.as_fd(), input.as_fd()).is_ok();
        }
        let once = self.spec.standalone.as_ref().is_some_and(|run| run.stdin_once);
        let tty = self.spec.container.as_ref().is_some_and(|container| container.tty);
        if sent && once && !tty {
            // Close the shim's copy of the descriptor, so that the program reads EOF once the
            // clients have closed theirs.
            self.input = None;
        }
    }

    /// Sends attached clients the remaining output, as long as they keep reading, and then the exit
    /// status.
    pub(super) fn finish_clients(&mut self) {
        let code = match &self.phase {
            Phase::Ended(exit) => exit.code,
            _ => 128 + libc::SIGKILL,
        };
        for conn in &mut self.conns {
            let Some(client) = &mut conn.client else { continue };
            client.grow_pipes();
            while let Some(pipe) = client.blocked() {
                let timeout = client.deadline().map(timeout_until);
                let mut fds = [PollFd::new(pipe, PollFlags::POLLOUT)];
                let _ = poll(&mut fds, timeout.unwrap_or(PollTimeout::ZERO));
                client.flush();
            }
            conn.respond(&Response::Exited { code });
        }
    }

    /// Closes the connection of each attached client that has left or has stopped reading the
    /// output. Otherwise a stalled client would keep waiting for output that is no longer sent.
    pub(super) fn drop_disconnected_clients(&mut self) {
        self.conns.retain_mut(|conn| {
            let disconnected = conn.client.as_ref().is_some_and(AttachedClient::is_disconnected);
            if disconnected {
                let message = "the task's output was not read for too long: attach again";
                conn.respond(&Response::error(message));
            }
            !disconnected
        });
    }
}
