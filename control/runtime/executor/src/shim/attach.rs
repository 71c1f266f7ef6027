//! How a shim attaches clients to its task's program, and dismisses them.

use std::os::fd::{AsFd, OwnedFd};

use nix::poll::{PollFd, PollFlags, PollTimeout, poll};

use super::{Phase, Shim, listener::Listener, until};
use crate::{
    contract::{Request, Response},
    terminal,
};

impl Shim {
    /// Attaches a client to the program's output, and to its input if that stays open.
    pub(super) fn attach(
        &mut self,
        request: &Request,
        fds: Vec<OwnedFd>,
    ) -> Result<Listener, String> {
        let wants_input = match (request, &self.phase) {
            (Request::AttachEarly { stdin }, Phase::Created | Phase::Running(_)) => *stdin,
            (_, Phase::Running(_)) => true,
            _ => return Err("the task is not running".to_owned()),
        };
        let [socket, stdout, stderr] = <[OwnedFd; 3]>::try_from(fds)
            .map_err(|fds| format!("attach got {} descriptors", fds.len()))?;
        let listener = Listener::new(stdout, stderr)
            .map_err(|error| format!("cannot attach to the task: {error}"))?;
        if wants_input && self.spec.container.as_ref().is_some_and(|asked| asked.stdin) {
            self.input_requests.push(socket);
            self.give_input();
        }
        Ok(if self.spec.standalone.is_some() { listener.with_long_timeout() } else { listener })
    }

    /// Sends a running program's input to the clients that wait for it.
    pub(super) fn give_input(&mut self) {
        if !matches!(self.phase, Phase::Running(_)) {
            return;
        }
        let sockets = std::mem::take(&mut self.input_requests);
        let Some(input) = &self.input else { return };
        let mut given = false;
        for socket in sockets {
            given |= terminal::give(socket.as_fd(), input.as_fd()).is_ok();
        }
        let once = self.spec.standalone.as_ref().is_some_and(|run| run.stdin_once);
        let tty = self.spec.container.as_ref().is_some_and(|asked| asked.tty);
        if given && once && !tty {
            // The program reads EOF when the clients have closed their copies.
            self.input = None;
        }
    }

    /// Sends attached clients the remaining output, as long as they keep reading, and then the exit
    /// status.
    pub(super) fn dismiss_listeners(&mut self) {
        let code = match &self.phase {
            Phase::Ended(exit) => exit.code,
            _ => 128 + libc::SIGKILL,
        };
        for conn in &mut self.conns {
            let Some(listener) = &mut conn.listener else { continue };
            listener.make_room();
            while let Some(pipe) = listener.blocked() {
                let left = listener.deadline().map(until);
                let mut fds = [PollFd::new(pipe, PollFlags::POLLOUT)];
                let _ = poll(&mut fds, left.unwrap_or(PollTimeout::ZERO));
                listener.flush();
            }
            conn.answer(&Response::Exited { code });
        }
    }

    /// Closes the connections of listeners that were dropped, which would otherwise keep waiting.
    pub(super) fn dismiss_gone(&mut self) {
        self.conns.retain_mut(|conn| {
            let gone = conn.listener.as_ref().is_some_and(Listener::is_gone);
            if gone {
                let message = "the task's output was not read for too long: attach again";
                conn.answer(&Response::error(message));
            }
            !gone
        });
    }
}
