//! Who listens to what the task's program writes, beside the log.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Write},
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    time::{Duration, Instant},
};

use crate::sys::nonblocking;

/// The program waits for a listener that reads slowly, as it does for a terminal; one that reads
/// nothing for this long is let go.
const PATIENCE: Duration = Duration::from_secs(10);

/// One of them.
#[derive(Debug)]
pub(super) struct Listener {
    stdout: File,
    stderr: File,
    /// What it has not taken yet, and whether that is of standard error.
    waiting: VecDeque<(bool, Vec<u8>)>,
    /// When it took something last, or had to.
    moved: Instant,
    gone: bool,
}

impl Listener {
    pub(super) fn new(stdout: OwnedFd, stderr: OwnedFd) -> io::Result<Self> {
        nonblocking(&stdout)?;
        nonblocking(&stderr)?;
        let (waiting, moved) = (VecDeque::new(), Instant::now());
        Ok(Self { stdout: stdout.into(), stderr: stderr.into(), waiting, moved, gone: false })
    }

    /// What has to become writable before there can be more.
    pub(super) fn blocked(&self) -> Option<BorrowedFd<'_>> {
        let (stderr, _) = self.waiting.front().filter(|_| !self.gone)?;
        Some(if *stderr { self.stderr.as_fd() } else { self.stdout.as_fd() })
    }

    /// When it is let go, if it takes nothing.
    pub(super) fn deadline(&self) -> Option<Instant> {
        self.blocked().map(|_| self.moved + PATIENCE)
    }

    /// It left, or took nothing for too long.
    pub(super) fn is_gone(&self) -> bool {
        self.gone
    }

    pub(super) fn tell(&mut self, stderr: bool, bytes: &[u8]) {
        if self.gone {
            return;
        }
        if self.waiting.is_empty() {
            self.moved = Instant::now();
        }
        self.waiting.push_back((stderr, bytes.to_vec()));
        self.go_on();
    }

    /// Gives it as much as it takes.
    pub(super) fn go_on(&mut self) {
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
                    self.gone = self.moved.elapsed() >= PATIENCE;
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
        listener.tell(false, &much);
        listener.tell(true, b"then this");
        assert!(listener.blocked().is_some() && listener.deadline().is_some());
        let (mut out, mut err, mut read) = (File::from(out), File::from(err), 0);
        let mut chunk = vec![0; 10_000];
        while read < much.len() {
            read += out.read(&mut chunk).unwrap();
            listener.go_on();
        }
        assert_eq!(read, much.len());
        let length = err.read(&mut chunk).unwrap();
        assert_eq!(&chunk[..length], b"then this");
        drop((out, err));
        listener.tell(false, &much);
        assert!(listener.blocked().is_none());
    }
}
