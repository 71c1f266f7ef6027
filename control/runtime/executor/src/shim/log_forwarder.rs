//! The process that sends a task's output to a log server. The shim passes it each line and never
//! waits for it. Lines that do not fit into the buffer are dropped and counted, and the count is
//! reported to the server.
//!
//! The process is forked before the shim leaves the host's network namespace, and exits after the
//! shim.

use std::{
    io,
    os::fd::{AsFd, AsRawFd, OwnedFd},
    time::{Duration, Instant},
};

use jiff::Timestamp;
use nix::{
    errno::Errno,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sys::socket::{MsgFlags, recv, send},
};

use super::log_process;
use crate::{
    contract::ShimLog,
    log_server::{Message, Part, Sink},
};

/// A line longer than this is written in parts, as Docker's json-file driver does.
pub(super) const PART_BYTES_MAX: usize = 16 * 1024;
/// How long to keep retrying an unreachable server after the shim has exited.
const FLUSH_TIMEOUT: Duration = Duration::from_secs(5);
/// The minimum interval between two error messages.
const ERROR_INTERVAL: Duration = Duration::from_secs(600);
/// The first retry delay after a failure.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// The shim's end of the socket to the process that sends output to the log server.
#[derive(Debug)]
pub(super) struct LogForwarder {
    socket: OwnedFd,
    /// The lines dropped since the last line that fit into the buffer.
    dropped: u64,
    parts: Parts,
}

/// Turns log entries into messages, and numbers the parts of long lines. Parts are numbered before
/// a full buffer can drop any, so the log server never joins parts of different lines.
#[derive(Debug, Default)]
struct Parts {
    /// How many lines were split.
    lines: u64,
    /// The unfinished long line, if any, of standard output and of standard error. Each entry has
    /// the line's latest part, and the time of its first part. All parts of a line carry that time.
    open: [Option<(Part, Timestamp)>; 2],
}

impl Parts {
    fn message(&mut self, stderr: bool, now: Timestamp, entry: &[u8]) -> Message {
        let line = entry.strip_suffix(b"\n");
        let last = line.is_some();
        let open = &mut self.open[usize::from(stderr)];
        let (part, at) = match *open {
            Some((part, at)) => (Some(Part { ordinal: part.ordinal + 1, last, ..part }), at),
            None if last => (None, now),
            None => {
                self.lines += 1;
                (Some(Part { line: self.lines, ordinal: 1, last }), now)
            }
        };
        *open = part.filter(|_| !last).map(|part| (part, at));
        Message { stderr, part, at, text: line.unwrap_or(entry).to_vec() }
    }
}

impl LogForwarder {
    /// Starts the forwarding process. Returns `None` if the log driver has no server.
    ///
    /// # Errors
    /// When the driver is unknown to this shim, or the process cannot be created.
    pub(super) fn start(log: &ShimLog) -> io::Result<Option<Self>> {
        let checked = log.driver.check().map_err(io::Error::other)?;
        let Some(server) = checked.server else { return Ok(None) };

        let forward = |socket: &OwnedFd| serve(socket, Sink::new(server, log.writer.clone()));
        let (_, socket) = log_process::start(c"mesh-log", checked.buffer_bytes, forward)?;
        Ok(Some(Self { socket, dropped: 0, parts: Parts::default() }))
    }

    /// Passes an entry to the forwarding process, or drops it if the socket's buffer is full.
    /// Returns a notice for the local log file when a run of drops begins or ends.
    pub(super) fn write(&mut self, stderr: bool, at: Timestamp, entry: &[u8]) -> Option<String> {
        let message = self.parts.message(stderr, at, entry);
        if self.dropped > 0 {
            let missed = format!("[mesh: {} lines were dropped before this one]", self.dropped);
            if self.send(&Message { stderr: true, part: None, at, text: missed.into() }).is_err() {
                self.dropped += 1;
                return None;
            }
        }
        let sent = self.send(&message);
        let dropped = std::mem::take(&mut self.dropped);
        match sent {
            Ok(()) if dropped > 0 => {
                Some(format!("[mesh: the log server is back; it missed {dropped} lines]\n"))
            }
            Ok(()) => None,
            Err(_) => {
                self.dropped = 1;
                let reason = "is slow or out of reach: lines are dropped there, and kept here";
                Some(format!("[mesh: the log server {reason}]\n"))
            }
        }
    }

    fn send(&self, message: &Message) -> nix::Result<()> {
        let flags = MsgFlags::MSG_DONTWAIT | MsgFlags::MSG_NOSIGNAL;
        send(self.socket.as_raw_fd(), &packet(message), flags).map(drop)
    }
}

/// Forwards the shim's messages to the log server. After the shim has exited, returns once all
/// messages are sent, or if the server stays unreachable.
fn serve(socket: &OwnedFd, mut sink: Sink) {
    let mut buffer = vec![0; PART_BYTES_MAX + 64];
    let mut shim_exited_at: Option<Instant> = None;
    // Rate-limit the errors, or a flapping server would fill the shim's own log.
    let mut logged_at: Option<Instant> = None;
    loop {
        let length = match recv(socket.as_raw_fd(), &mut buffer, MsgFlags::empty()) {
            Ok(0) => return,
            Ok(length) => length,
            Err(Errno::EINTR) => continue,
            Err(_) => return,
        };
        let Some(message) = parse(&buffer[..length]) else { continue };
        let mut delay = RETRY_DELAY;
        while let Err(error) = sink.send(&message) {
            if logged_at.is_none_or(|logged_at| logged_at.elapsed() > ERROR_INTERVAL) {
                logged_at = Some(Instant::now());
                eprintln!("task shim: cannot send output to the log server: {error}");
            }
            if shim_exited_at.is_none() && shim_has_exited(socket, delay) {
                shim_exited_at = Some(Instant::now());
            }
            match shim_exited_at {
                Some(since) if since.elapsed() > FLUSH_TIMEOUT => return,
                Some(_) => std::thread::sleep(RETRY_DELAY),
                None => {}
            }
            delay = (delay * 2).min(sink.retry());
        }
    }
}

/// Waits at most `limit` for the shim to exit, and returns whether it has.
fn shim_has_exited(socket: &OwnedFd, limit: Duration) -> bool {
    // poll(2) reports a hang-up even if no events are requested.
    let mut fds = [PollFd::new(socket.as_fd(), PollFlags::empty())];
    let limit = PollTimeout::try_from(limit).unwrap_or(PollTimeout::MAX);
    poll(&mut fds, limit).is_ok_and(|ready| ready > 0)
}

/// Encodes a log message that the shim sends to the forwarding process. The parts of a long line
/// are numbered from 1, so an `ordinal` of 0 marks a line that was not split.
fn packet(message: &Message) -> Vec<u8> {
    let unsplit = Part { line: 0, ordinal: 0, last: false };
    let Part { line, ordinal, last } = message.part.unwrap_or(unsplit);
    let at = i64::try_from(message.at.as_nanosecond()).unwrap_or_default();
    let mut packet = vec![u8::from(message.stderr), u8::from(last)];
    packet.extend([line.to_le_bytes(), ordinal.to_le_bytes(), at.to_le_bytes()].as_flattened());
    packet.extend(&message.text);
    packet
}

fn parse(packet: &[u8]) -> Option<Message> {
    let (&[stderr, last], rest) = packet.split_first_chunk()?;
    let (line, rest) = rest.split_first_chunk()?;
    let (ordinal, rest) = rest.split_first_chunk()?;
    let (at, text) = rest.split_first_chunk()?;
    let (line, ordinal) = (u64::from_le_bytes(*line), u64::from_le_bytes(*ordinal));
    let part = (ordinal > 0).then_some(Part { line, ordinal, last: last != 0 });
    let at = Timestamp::from_nanosecond(i64::from_le_bytes(*at).into()).ok()?;
    Some(Message { stderr: stderr != 0, part, at, text: text.to_vec() })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parts_are_numbered_by_line_and_stream_and_share_one_time() {
        let mut parts = Parts::default();
        let part = |line, ordinal, last| Some(Part { line, ordinal, last });
        for (now, (stderr, entry, expected, second)) in (0..).zip([
            (false, "whole\n", None, 0),
            (false, "a", part(1, 1, false), 1),
            (true, "between\n", None, 2),
            (true, "x", part(2, 1, false), 3),
            (false, "b", part(1, 2, false), 1),
            (false, "\n", part(1, 3, true), 1),
            (true, "y\n", part(2, 2, true), 3),
            (false, "whole\n", None, 7),
            (false, "no newline", part(3, 1, false), 8),
        ]) {
            let now = Timestamp::from_second(now).unwrap();
            let sent = parse(&packet(&parts.message(stderr, now, entry.as_bytes()))).unwrap();
            assert_eq!((sent.stderr, sent.part, sent.at.as_second()), (stderr, expected, second));
            assert_eq!(sent.text, entry.trim_end().as_bytes());
        }
    }
}
