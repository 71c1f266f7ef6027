//! Where a task's lines go: to its log server, and to its files, directly or through their writer.

use std::{
    io,
    time::{Duration, Instant},
};

use jiff::Timestamp;

use super::{log::LogFile, log_forwarder::LogForwarder, log_writer::LogWriter, pace};
use crate::contract::{ShimSpec, TaskDir};

/// How often the count of dropped lines is offered to the writer, in case no more output comes.
const REPORT_RETRY: Duration = Duration::from_millis(500);

#[derive(Debug)]
pub(super) struct LogSink {
    forwarder: Option<LogForwarder>,
    /// The shim uses this only while there is no `writer`.
    file: LogFile,
    writer: Option<LogWriter>,
}

impl LogSink {
    pub(super) fn open(
        dir: &TaskDir,
        spec: &ShimSpec,
        forwarder: Option<LogForwarder>,
    ) -> io::Result<Self> {
        let mut file = LogFile::open(dir.log(), dir.log_old(), spec.log_bytes_max)?;
        file.configure(spec);

        let writer = match &spec.log {
            Some(log) if log.driver.is_non_blocking() => {
                let checked = log.driver.check().map_err(io::Error::other)?;
                Some(LogWriter::start(&mut file, dir, checked.buffer_bytes)?)
            }
            _ => None,
        };
        Ok(Self { forwarder, file, writer })
    }

    /// Takes one entry. It may wait in memory until [`Self::flush`].
    pub(super) fn write(&mut self, stream: &str, bytes: &[u8]) {
        let at = Timestamp::now();
        let forwarder = self.forwarder.as_mut();
        let notice = forwarder.and_then(|forwarder| forwarder.write(stream == "stderr", at, bytes));

        self.store(stream, bytes, at);
        if let Some(notice) = notice {
            self.store("stderr", notice.as_bytes(), at);
        }
    }

    pub(super) fn flush(&mut self) {
        if let Some(writer) = &mut self.writer {
            writer.flush();
        }

        if self.writer.take_if(|writer| writer.is_gone()).is_some() {
            self.file.reopen();
            self.file.write("stderr", b"[mesh: lines are missing here: their writer was killed]\n");
        }
    }

    /// Does some of the work that needs no new output. Returns when the shim must wake for more.
    pub(super) fn step(&mut self) -> Option<Instant> {
        match &self.writer {
            Some(writer) => writer.is_dropping().then(|| Instant::now() + REPORT_RETRY),
            None => self.file.compress_some().then(Instant::now),
        }
    }

    pub(super) fn mark_waiting(&mut self, dir: &TaskDir) {
        match &mut self.writer {
            Some(writer) => writer.mark_waiting(),
            None => pace::mark_waiting(dir),
        }
    }

    /// Completes the files, so that whoever learns of the task's end finds all of its output.
    pub(super) fn finish(&mut self) {
        self.flush();
        match &mut self.writer {
            Some(writer) => writer.finish(),
            None => while self.file.compress_some() {},
        }
    }

    fn store(&mut self, stream: &str, bytes: &[u8], at: Timestamp) {
        match &mut self.writer {
            Some(writer) => writer.append(stream, bytes, at),
            None => self.file.append(stream, bytes, at),
        }
    }
}
