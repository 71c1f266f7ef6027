//! Clients that are attached to a task's output, which they receive in addition to the log.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Write},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::fcntl::{FcntlArg, fcntl};

use crate::sys::nonblocking;

/// A slow listener blocks the program, as a terminal does. A listener that reads nothing for this
/// long is disconnected.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// The same for a standalone container, whose output may be piped into a pager.
const LONG_STALL_TIMEOUT: Duration = Duration::from_secs(7 * 86400);
/// Room for the output that is still on its way when a program ends.
const LAST_OUTPUT_BYTES: i32 = 1 << 20;

/// One attached client.
#[derive(Debug)]
pub(super) struct Listener {
    stdout: File,
    stderr: File,
    /// The output that the client has yet to read, each chunk with whether it is from standard
    /// error.
    waiting: VecDeque<(bool, Vec<u8>)>,
    /// When the client last read something, or when output began to wait for it.
    moved: Instant,
    stall_timeout: Duration,
    gone: bool,
}

impl Listener {
    pub(super) fn new(stdout: OwnedFd, stderr: OwnedFd) -> io::Result<Self> {
        nonblocking(&stdout)?;
        nonblocking(&stderr)?;
        let (waiting, moved) = (VecDeque::new(), Instant::now());
        Ok(Self {
            stdout: stdout.into(),
            stderr: stderr.into(),
            waiting,
            moved,
            stall_timeout: STALL_TIMEOUT,
            gone: false,
        })
    }

    /// Lets the client hold up the program as the reader of a pipe does.
    pub(super) fn with_long_timeout(self) -> Self {
        Self { stall_timeout: LONG_STALL_TIMEOUT, ..self }
    }

    /// Enlarges the pipes for the rest of an ended program's output. A slow client then gets all of
    /// it, even if the container is removed at once.
    pub(super) fn make_room(&mut self) {
        if self.blocked().is_some() {
            for pipe in [&self.stdout, &self.stderr] {
                let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(LAST_OUTPUT_BYTES));
            }
            self.flush();
        }
    }

    /// The pipe that must become writable before more output can be sent.
    pub(super) fn blocked(&self) -> Option<BorrowedFd<'_>> {
        let (stderr, _) = self.waiting.front().filter(|_| !self.gone)?;
        Some(if *stderr { self.stderr.as_fd() } else { self.stdout.as_fd() })
    }

    /// When the client is disconnected unless it reads.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.blocked().map(|_| self.moved + self.stall_timeout)
    }

    /// Whether the client has left, or has read nothing for too long.
    pub(super) fn is_gone(&self) -> bool {
        self.gone
    }

    pub(super) fn send(&mut self, stderr: bool, bytes: &[u8]) {
        if self.gone {
            return;
        }
        if self.waiting.is_empty() {
            self.moved = Instant::now();
        }
        self.waiting.push_back((stderr, bytes.to_vec()));
        self.flush();
    }

    /// Writes as much of the waiting output as the pipes accept.
    pub(super) fn flush(&mut self) {
        while let Some((stderr, bytes)) = self.waiting.front_mut() {
            let pipe = if *stderr { &mut self.stderr } else { &mut self.stdout };
            match pipe.write(bytes) {
                Ok(length) => {
                    self.moved = Instant::now();
                    bytes.drain(..length);
                    if bytes.is_empty() {
                        self.waiting.pop_front();
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.gone = self.moved.elapsed() >= self.stall_timeout;
                    break;
                }
                Err(_) => {
                    self.gone = true;
                    break;
                }
            }
        }
        if self.gone {
            self.waiting.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use nix::{fcntl::OFlag, unistd::pipe2};

    use super::*;

    #[test]
    fn a_slow_listener_gets_all_and_one_that_left_nothing() {
        let pipe = || pipe2(OFlag::O_CLOEXEC).unwrap();
        let ((out, stdout), (err, stderr)) = (pipe(), pipe());
        let mut listener = Listener::new(stdout, stderr).unwrap();
        assert!(listener.blocked().is_none());
        let much = vec![b'x'; 200_000];
        listener.send(false, &much);
        listener.send(true, b"then this");
        assert!(listener.blocked().is_some() && listener.deadline().is_some());
        let (mut out, mut err, mut read) = (File::from(out), File::from(err), 0);
        let mut chunk = vec![0; 10_000];
        while read < much.len() {
            read += out.read(&mut chunk).unwrap();
            listener.flush();
        }
        assert_eq!(read, much.len());
        let length = err.read(&mut chunk).unwrap();
        assert_eq!(&chunk[..length], b"then this");
        drop((out, err));
        listener.send(false, &much);
        assert!(listener.blocked().is_none());
    }
}
