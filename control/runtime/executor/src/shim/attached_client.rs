//! Clients that are attached to a task's output. Each gets a copy, and the output is still logged.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Write},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use nix::fcntl::{FcntlArg, fcntl};

use crate::sys::nonblocking;

/// An attached client that reads no output for this long is disconnected. Until then it blocks the
/// program's writes, as a slow terminal would.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a client of a standalone container may read nothing before it is disconnected. It is
/// long because the output may be piped into a pager.
const LONG_STALL_TIMEOUT: Duration = Duration::from_secs(7 * 86400);
/// The size to which a slow client's pipes grow when the program ends, so that the remaining output
/// fits into them.
const LAST_OUTPUT_BYTES: i32 = 1 << 20;

/// One attached client.
#[derive(Debug)]
pub(super) struct AttachedClient {
    stdout: File,
    stderr: File,
    /// The chunks of output that are not yet written to the client's pipes. The flag is true for
    /// standard error.
    queue: VecDeque<(bool, Vec<u8>)>,
    /// When the client last read something, or when output began to wait for it.
    last_progress: Instant,
    stall_timeout: Duration,
    disconnected: bool,
}

impl AttachedClient {
    pub(super) fn new(stdout: OwnedFd, stderr: OwnedFd) -> io::Result<Self> {
        nonblocking(&stdout)?;
        nonblocking(&stderr)?;
        let (queue, last_progress) = (VecDeque::new(), Instant::now());
        Ok(Self {
            stdout: stdout.into(),
            stderr: stderr.into(),
            queue,
            last_progress,
            stall_timeout: STALL_TIMEOUT,
            disconnected: false,
        })
    }

    /// Lets the client stop reading for days without being disconnected. The program's writes block
    /// meanwhile, as they would on an ordinary pipe.
    pub(super) fn with_long_timeout(self) -> Self {
        Self { stall_timeout: LONG_STALL_TIMEOUT, ..self }
    }

    /// Enlarges the pipes for the rest of an ended program's output. A slow client then gets all of
    /// it, even if the container is removed at once.
    pub(super) fn grow_pipes(&mut self) {
        if self.blocked().is_some() {
            for pipe in [&self.stdout, &self.stderr] {
                let _ = fcntl(pipe, FcntlArg::F_SETPIPE_SZ(LAST_OUTPUT_BYTES));
            }
            self.flush();
        }
    }

    /// The pipe that must become writable before more output can be sent.
    pub(super) fn blocked(&self) -> Option<BorrowedFd<'_>> {
        let (stderr, _) = self.queue.front().filter(|_| !self.disconnected)?;
        Some(if *stderr { self.stderr.as_fd() } else { self.stdout.as_fd() })
    }

    /// The time at which the client is disconnected if it still reads nothing. `None` if no output
    /// is waiting for it.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.blocked().map(|_| self.last_progress + self.stall_timeout)
    }

    /// Whether the client has left, or has read nothing for too long.
    pub(super) fn is_disconnected(&self) -> bool {
        self.disconnected
    }

    pub(super) fn send(&mut self, stderr: bool, bytes: &[u8]) {
        if self.disconnected {
            return;
        }
        if self.queue.is_empty() {
            self.last_progress = Instant::now();
        }
        self.queue.push_back((stderr, bytes.to_vec()));
        self.flush();
    }

    /// Writes as much of the waiting output as the pipes accept.
    pub(super) fn flush(&mut self) {
        while let Some((stderr, bytes)) = self.queue.front_mut() {
            let pipe = if *stderr { &mut self.stderr } else { &mut self.stdout };
            match pipe.write(bytes) {
                Ok(length) => {
                    self.last_progress = Instant::now();
                    bytes.drain(..length);
                    if bytes.is_empty() {
                        self.queue.pop_front();
                    }
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.disconnected = self.last_progress.elapsed() >= self.stall_timeout;
                    break;
                }
                Err(_) => {
                    self.disconnected = true;
                    break;
                }
            }
        }
        if self.disconnected {
            self.queue.clear();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read as _;

    use nix::{fcntl::OFlag, unistd::pipe2};

    use super::*;

    #[test]
    fn a_slow_client_gets_all_output_and_a_closed_client_blocks_nothing() {
        let pipe = || pipe2(OFlag::O_CLOEXEC).unwrap();
        let ((out, stdout), (err, stderr)) = (pipe(), pipe());
        let mut client = AttachedClient::new(stdout, stderr).unwrap();
        assert!(client.blocked().is_none());
        let output = vec![b'x'; 200_000];
        client.send(false, &output);
        client.send(true, b"then this");
        assert!(client.blocked().is_some() && client.deadline().is_some());
        let (mut out, mut err, mut read) = (File::from(out), File::from(err), 0);
        let mut chunk = vec![0; 10_000];
        while read < output.len() {
            read += out.read(&mut chunk).unwrap();
            client.flush();
        }
        assert_eq!(read, output.len());
        let length = err.read(&mut chunk).unwrap();
        assert_eq!(&chunk[..length], b"then this");
        drop((out, err));
        client.send(false, &output);
        assert!(client.blocked().is_none());
    }
}
