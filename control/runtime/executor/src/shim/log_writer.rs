//! The process that writes the log files with `mode=non-blocking`, so that only it waits for the
//! disk. A thread would not do, because the shim forks.
//!
//! A burst of output fills the buffer even on a sound disk. So the shim waits for a writer that
//! only needs CPU time, and drops lines when the writer waits for something else.

use std::{
    fs, io, mem,
    os::fd::{AsRawFd as _, OwnedFd},
    thread,
    time::{Duration, Instant},
};

use jiff::Timestamp;
use nix::{
    errno::Errno,
    sys::socket::{MsgFlags, Shutdown, recv, send, shutdown},
    unistd::Pid,
};

use super::{log::LogFile, log_forwarder::PART_BYTES_MAX, log_process, pace};
use crate::contract::TaskDir;

/// Entries are sent together up to this size, since each packet takes some 700 bytes of the buffer.
const BATCH_BYTES: usize = 8 * 1024;
const PACKET_BYTES_MAX: usize = BATCH_BYTES + PART_BYTES_MAX + 64;
/// The packet that stands for [`pace::mark_waiting`]. It is shorter than any entry.
const WAITING: &[u8] = &[0];

/// The shim waits for room in steps of this length, and for one packet at most [`STEPS_MAX`].
const STEP: Duration = Duration::from_millis(1);
const STEPS_MAX: u32 = 1000;
/// The steps in each [`DISK_PERIOD`] that may go to the disk. A sound one has short pauses too.
const DISK_STEPS: u32 = 100;
const DISK_PERIOD: Duration = Duration::from_secs(10);

/// The shim's end of the socket to the writer.
#[derive(Debug)]
pub(super) struct LogWriter {
    pid: Pid,
    socket: OwnedFd,
    batch: Vec<u8>,
    batch_lines: u64,
    /// The dropped lines that the log does not mention yet, and the time of the last.
    dropped: u64,
    dropped_at: Timestamp,
    disk_steps: u32,
    period_began: Instant,
    is_gone: bool,
}

impl LogWriter {
    pub(super) fn start(file: &mut LogFile, dir: &TaskDir, buffer_bytes: u64) -> io::Result<Self> {
        let write = |socket: &OwnedFd| serve(socket, file, dir);
        let (pid, socket) = log_process::start(c"mesh-log-file", buffer_bytes, write)?;
        file.close();

        Ok(Self {
            pid,
            socket,
            batch: Vec::new(),
            batch_lines: 0,
            dropped: 0,
            dropped_at: Timestamp::UNIX_EPOCH,
            disk_steps: 0,
            period_began: Instant::now(),
            is_gone: false,
        })
    }

    pub(super) fn append(&mut self, stream: &str, bytes: &[u8], at: Timestamp) {
        encode(&mut self.batch, stream, bytes, at);
        self.batch_lines += 1;

        if self.batch.len() >= BATCH_BYTES {
            self.flush();
        }
    }

    /// Sends or drops the appended entries.
    pub(super) fn flush(&mut self) {
        self.report_drops(MsgFlags::MSG_DONTWAIT);

        let batch = mem::take(&mut self.batch);
        let lines = mem::take(&mut self.batch_lines);
        if lines > 0 && (self.is_dropping() || !self.send_soon(&batch)) {
            self.dropped += lines;
            self.dropped_at = Timestamp::now();
        }
    }

    pub(super) fn is_dropping(&self) -> bool {
        self.dropped > 0
    }

    /// Whether the process was killed.
    pub(super) fn is_gone(&self) -> bool {
        self.is_gone
    }

    pub(super) fn mark_waiting(&mut self) {
        self.send(WAITING, MsgFlags::MSG_DONTWAIT);
    }

    /// Waits until the files are complete.
    pub(super) fn finish(&mut self) {
        self.flush();
        self.report_drops(MsgFlags::empty());

        let socket = self.socket.as_raw_fd();
        let _ = shutdown(socket, Shutdown::Write);
        while recv(socket, &mut [0], MsgFlags::empty()) == Err(Errno::EINTR) {}
    }

    fn report_drops(&mut self, flags: MsgFlags) {
        if !self.is_dropping() {
            return;
        }

        let notice =
            format!("[mesh: {} lines were dropped here: the disk was slow]\n", self.dropped);
        let mut packet = Vec::new();
        encode(&mut packet, "stderr", notice.as_bytes(), self.dropped_at);
        if self.send(&packet, flags) {
            self.dropped = 0;
        }
    }

    fn send_soon(&mut self, packet: &[u8]) -> bool {
        for _ in 0..STEPS_MAX {
            if self.send(packet, MsgFlags::MSG_DONTWAIT) {
                return true;
            }
            if self.is_gone || !(self.is_runnable() || self.take_disk_step()) {
                break;
            }
            thread::sleep(STEP);
        }
        false
    }

    fn send(&mut self, packet: &[u8], flags: MsgFlags) -> bool {
        let result = send(self.socket.as_raw_fd(), packet, flags | MsgFlags::MSG_NOSIGNAL);
        self.is_gone |= matches!(result, Err(Errno::EPIPE | Errno::ECONNRESET));
        result.is_ok()
    }

    fn is_runnable(&self) -> bool {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.pid)).unwrap_or_default();
        stat.rsplit_once(") ").is_some_and(|(_, fields)| fields.starts_with('R'))
    }

    fn take_disk_step(&mut self) -> bool {
        if self.period_began.elapsed() >= DISK_PERIOD {
            self.period_began = Instant::now();
            self.disk_steps = 0;
        }

        self.disk_steps += 1;
        self.disk_steps <= DISK_STEPS
    }
}

fn serve(socket: &OwnedFd, file: &mut LogFile, dir: &TaskDir) {
    let mut buffer = vec![0; PACKET_BYTES_MAX];
    loop {
        let flags = if file.compress_some() { MsgFlags::MSG_DONTWAIT } else { MsgFlags::empty() };
        let mut packet = match recv(socket.as_raw_fd(), &mut buffer, flags) {
            Err(Errno::EINTR | Errno::EAGAIN) => continue,
            Ok(0) | Err(_) => break,
            Ok(length) => &buffer[..length],
        };

        if packet == WAITING {
            pace::mark_waiting(dir);
        }
        while let Some(rest) = write_first(packet, file) {
            packet = rest;
        }
    }
    while file.compress_some() {}
}

fn encode(packet: &mut Vec<u8>, stream: &str, bytes: &[u8], at: Timestamp) {
    const { assert!(PART_BYTES_MAX <= u16::MAX as usize) };

    packet.push(u8::from(stream == "stderr"));
    packet.extend(i64::try_from(at.as_nanosecond()).unwrap_or_default().to_le_bytes());
    packet.extend((bytes.len() as u16).to_le_bytes());
    packet.extend(bytes);
}

/// Writes the first entry of a packet, and returns the others.
fn write_first<'a>(packet: &'a [u8], file: &mut LogFile) -> Option<&'a [u8]> {
    let (is_stderr, rest) = packet.split_first()?;
    let (at, rest) = rest.split_first_chunk()?;
    let (length, rest) = rest.split_first_chunk()?;
    let (bytes, rest) = rest.split_at_checked(u16::from_le_bytes(*length).into())?;

    let at = Timestamp::from_nanosecond(i64::from_le_bytes(*at).into()).ok()?;
    file.append(if *is_stderr == 0 { "stdout" } else { "stderr" }, bytes, at);
    Some(rest)
}
