//! The process that sends a task's output to a log server. The shim gives it each line and never
//! waits for it: what finds no room is counted, and the server is told how much it missed.
//!
//! It is forked before the shim leaves the host's network, and ends after the shim has.

use std::{
    fs::File,
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    time::{Duration, Instant},
};

use jiff::Timestamp;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{
        AddressFamily, MsgFlags, SockFlag, SockType, recv, send, setsockopt, socketpair, sockopt,
    },
};

use crate::{
    contract::ShimLog,
    log_server::{Message, Sink},
    sys::{self, Fork},
};

/// A line longer than this is written in parts, as Docker's json-file driver does.
pub(super) const PART_BYTES_MAX: usize = 16 * 1024;
/// After the task's end, a server that does not answer is waited for this long.
const FAREWELL: Duration = Duration::from_secs(5);
/// Between two complaints.
const SILENCE: Duration = Duration::from_secs(600);
/// The first pause after a failure.
const RETRY: Duration = Duration::from_millis(100);

/// The shim's end.
#[derive(Debug)]
pub(super) struct Forward {
    socket: OwnedFd,
    /// Lines that found no room since the last one that did.
    dropped: u64,
}

impl Forward {
    /// Starts the process, if the output goes anywhere.
    ///
    /// # Errors
    /// When the driver is not known here, or the process cannot be made.
    pub(super) fn start(log: &ShimLog) -> io::Result<Option<Self>> {
        let checked = log.driver.check().map_err(io::Error::other)?;
        let Some(server) = checked.server else { return Ok(None) };
        let (ours, theirs) =
            socketpair(AddressFamily::Unix, SockType::SeqPacket, None, SockFlag::SOCK_CLOEXEC)?;
        // What the kernel counts is about twice what is in there.
        let bytes = usize::try_from(checked.buffer_bytes).unwrap_or(usize::MAX);
        if setsockopt(&ours, sockopt::SndBufForce, &bytes).is_err() {
            setsockopt(&ours, sockopt::SndBuf, &bytes)?;
        }
        match sys::fork_into(0)? {
            Fork::Parent(_) => Ok(Some(Self { socket: ours, dropped: 0 })),
            Fork::Child => {
                drop(ours);
                sys::set_name(c"mesh-log");
                // Whoever waits for the shim's word reads to the end of its standard output.
                if let Ok(null) = File::open("/dev/null") {
                    let _ = sys::install_fd(null.as_raw_fd(), 0);
                    let _ = sys::install_fd(null.as_raw_fd(), 1);
                }
                serve(&theirs, Sink::new(server, log.writer.clone()));
                sys::exit_now(0)
            }
        }
    }

    /// Gives it a line; what is said in the local copy if that went wrong just now.
    pub(super) fn write(&mut self, stderr: bool, at: Timestamp, entry: &[u8]) -> Option<String> {
        if self.dropped > 0 {
            let missed = format!("[mesh: {} lines were dropped before this one]", self.dropped);
            if self.send(true, false, at, missed.as_bytes()).is_err() {
                self.dropped += 1;
                return None;
            }
        }
        let text = entry.strip_suffix(b"\n");
        let sent = self.send(stderr, text.is_none(), at, text.unwrap_or(entry));
        let dropped = std::mem::take(&mut self.dropped);
        match sent {
            Ok(()) if dropped > 0 => {
                Some(format!("[mesh: the log server is back; it missed {dropped} lines]\n"))
            }
            Ok(()) => None,
            Err(_) => {
                self.dropped = 1;
                let why = "is slow or out of reach: lines are dropped there, and kept here";
                Some(format!("[mesh: the log server {why}]\n"))
            }
        }
    }

    fn send(&self, stderr: bool, partial: bool, at: Timestamp, text: &[u8]) -> nix::Result<()> {
        let at = i64::try_from(at.as_nanosecond()).unwrap_or_default().to_le_bytes();
        let packet = [&[u8::from(stderr), u8::from(partial)], &at[..], text].concat();
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        send(self.socket.as_raw_fd(), &packet, flags).map(drop)
    }
}

/// Sends what comes until the shim is gone and all is sent, or the server stays silent.
fn serve(socket: &OwnedFd, mut sink: Sink) {
    let mut buffer = vec![0; PART_BYTES_MAX + 64];
    let mut gone: Option<Instant> = None;
    // Said once in a while: who comes and goes would fill the shim's own log.
    let mut said: Option<Instant> = None;
    loop {
        let length = match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(0) => return,
            Ok(length) => length,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
        };
        let Some(message) = parse(&buffer[..length]) else { continue };
        let mut pause = RETRY;
        while let Err(error) = sink.send(&message) {
            if said.is_none_or(|said| said.elapsed() > SILENCE) {
                said = Some(Instant::now());
                eprintln!("task shim: the log server does not take the output: {error}");
            }
            if gone.is_none() && is_alone(socket, pause) {
                gone = Some(Instant::now());
            }
            match gone {
                Some(since) if since.elapsed() > FAREWELL => return,
                Some(_) => std::thread::sleep(RETRY),
                None => {}
            }
            pause = (pause * 2).min(sink.retry());
        }
    }
}

/// Waits for the end of the shim, at most so long.
fn is_alone(socket: &OwnedFd, limit: Duration) -> bool {
    // Of a hang-up the kernel tells unasked.
    let mut fds = [PollFd::new(socket.as_fd(), PollFlags::empty())];
    let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
    poll(&mut fds, limit).is_ok_and(|ready| ready > 0)
}

fn parse(packet: &[u8]) -> Option<Message> {
    let (&[stderr, partial], rest) = packet.split_first_chunk()?;
    let (at, text) = rest.split_first_chunk()?;
    let at = Timestamp::from_nanosecond(i64::from_le_bytes(*at).into()).ok()?;
    Some(Message { stderr: stderr != 0, partial: partial != 0, at, text: text.to_vec() })
}
