//! Splits a task's output into lines, and writes them to two rotating files in Docker's json-file
//! format.

use std::{
    fs::{self, File, OpenOptions},
    io::{self, BufRead as _, BufReader, Write},
    path::PathBuf,
};

use jiff::Timestamp;
use mesh_types::{container::LogDriver, spec::Labels};
use serde::Serialize;

use super::log_forwarder::PART_BYTES_MAX;
use crate::{contract::ShimSpec, log_gzip::Compression, log_links, log_position};

/// Cuts a stream of bytes into log entries. An entry is a line with its newline, or one part of a
/// line that exceeds `PART_BYTES_MAX`.
#[derive(Debug, Default)]
pub(super) struct Splitter {
    pending: Vec<u8>,
}

impl Splitter {
    /// Adds bytes, and passes every complete entry to `emit`.
    pub(super) fn push(&mut self, bytes: &[u8], mut emit: impl FnMut(&[u8])) {
        self.pending.extend_from_slice(bytes);
        let mut rest = self.pending.as_slice();
        while let Some(end) = entry_end(rest) {
            let (entry, after) = rest.split_at(end);
            emit(entry);
            rest = after;
        }
        let remaining = rest.len();
        self.pending.drain(..self.pending.len() - remaining);
    }

    /// Emits the remaining bytes when the stream has ended.
    pub(super) fn finish(&mut self, emit: impl FnOnce(&[u8])) {
        if !self.pending.is_empty() {
            emit(&self.pending);
            self.pending.clear();
        }
    }
}

/// Where the first entry ends, if there is a whole one.
fn entry_end(bytes: &[u8]) -> Option<usize> {
    let window = &bytes[..bytes.len().min(PART_BYTES_MAX)];
    if let Some(newline) = window.iter().position(|byte| *byte == b'\n') {
        return Some(newline + 1);
    }
    // Cut a long line only when the byte after the limit has arrived, since that byte shows whether
    // the cut would split a UTF-8 character.
    if bytes.len() <= PART_BYTES_MAX {
        return None;
    }
    // Do not cut inside a UTF-8 character: back up over its continuation bytes, 0b10xxxxxx (RFC
    // 3629).
    let cut = (PART_BYTES_MAX - 3..=PART_BYTES_MAX)
        .rev()
        .find(|at| bytes.get(*at).is_none_or(|byte| byte & 0b1100_0000 != 0b1000_0000));
    Some(cut.unwrap_or(PART_BYTES_MAX))
}

#[derive(Serialize)]
struct Entry<'a> {
    log: &'a str,
    stream: &'a str,
    #[serde(skip_serializing_if = "Option::is_none")]
    attrs: Option<&'a Labels>,
    time: String,
}

/// The two rotating log files. A full disk loses output, but never blocks or ends the task.
#[derive(Debug)]
pub(super) struct LogFile {
    current: PathBuf,
    old: PathBuf,
    bytes_max: u64,
    file: Option<File>,
    bytes: u64,
    /// The number of lines written so far, including those in files that were rotated away.
    lines: u64,
    /// The container labels and environment variables that are written to each line's `attrs`
    /// field.
    attributes: Option<Labels>,
    /// Whether the files are left unwritten, because the log driver stores no output locally.
    disabled: bool,
    /// The directory that gets hard links to the log files. It has Docker's layout, which log
    /// collectors expect.
    links: Option<PathBuf>,
    /// Whether a rotated file is compressed.
    compresses: bool,
    compression: Option<Compression>,
}

impl LogFile {
    /// Appends to `current`; when that exceeds `bytes_max` it becomes `old`.
    pub(super) fn open(current: PathBuf, old: PathBuf, bytes_max: u64) -> io::Result<Self> {
        let file = OpenOptions::new().read(true).append(true).create(true).open(&current)?;
        let bytes = file.metadata()?.len();
        // A restarted task appends to the file of its earlier run, so resume the line count from
        // that file.
        let mut lines = log_position::get(&file).unwrap_or_default();
        log_position::set(&file, lines);
        let mut earlier = BufReader::new(&file);
        while earlier.skip_until(b'\n')? > 0 {
            lines += 1;
        }
        Ok(Self {
            current,
            old,
            bytes_max,
            file: Some(file),
            bytes,
            lines,
            attributes: None,
            disabled: false,
            links: None,
            compresses: false,
            compression: None,
        })
    }

    /// Applies the task's log settings: the hard links for log collectors, and each line's
    /// attributes.
    pub(super) fn configure(&mut self, spec: &ShimSpec) {
        self.links.clone_from(&spec.log_links);
        self.link();
        let Some(log) = &spec.log else { return };
        self.compresses = log.driver.compresses();
        let attributes = &log.writer.attributes;
        let has_attributes = log.driver.name == "json-file" && !attributes.is_empty();
        self.attributes = has_attributes.then(|| attributes.clone());
        if stores_nothing(&log.driver) {
            let name = &log.driver.name;
            let line = format!("[mesh: the log driver is {name}: no output is kept here]\n");
            self.write("stderr", line.as_bytes());
            self.disabled = true;
        }
    }

    /// Leaves the files to another process. An open one would keep its space after its rotation.
    pub(super) fn close(&mut self) {
        self.file = None;
    }

    /// Continues where the other process has stopped.
    pub(super) fn reopen(&mut self) {
        if let Ok(found) = Self::open(self.current.clone(), self.old.clone(), self.bytes_max) {
            self.file = found.file;
            self.bytes = found.bytes;
            self.lines = found.lines;
        }
    }

    /// Writes one entry of the present time.
    pub(super) fn write(&mut self, stream: &str, bytes: &[u8]) {
        self.append(stream, bytes, Timestamp::now());
    }

    pub(super) fn append(&mut self, stream: &str, bytes: &[u8], at: Timestamp) {
        if self.disabled {
            return;
        }

        let entry = Entry {
            log: &String::from_utf8_lossy(bytes),
            stream,
            attrs: self.attributes.as_ref(),
            time: at.to_string(),
        };
        let Ok(mut line) = serde_json::to_vec(&entry) else { return };
        line.push(b'\n');
        if self.bytes > 0 && self.bytes + line.len() as u64 > self.bytes_max {
            self.rotate();
        } else if self.file.is_none() {
            // Try again to create the log file. The disk had no room for it at the last rotation.
            self.create();
        }
        if let Some(file) = &mut self.file
            && file.write_all(&line).is_ok()
        {
            self.bytes += line.len() as u64;
            self.lines += 1;
        }
    }

    /// Compresses a part of the rotated file, if that is due. Returns whether more remains. After a
    /// failure, such as a full disk, the file stays plain.
    pub(super) fn compress_some(&mut self) -> bool {
        let Some(compression) = &mut self.compression else { return false };
        match compression.step() {
            Ok(false) => return true,
            Ok(true) => drop(self.links.as_deref().map(log_links::remove_old)),
            Err(error) => self.report_compression(&error),
        }
        self.compression = None;
        false
    }

    fn report_compression(&self, error: &io::Error) {
        let _ = writeln!(io::stderr(), "task shim: compress {}: {error}", self.old.display());
    }

    fn rotate(&mut self) {
        self.compression = None;
        if fs::rename(&self.current, &self.old).is_err() {
            // If the rename fails, delete both files to stay within the size limit. Delete the
            // older file first, or a reader that follows the log would mistake it for the file that
            // was just rotated.
            let _ = fs::remove_file(&self.old);
            let _ = fs::remove_file(&self.current);
        } else if self.compresses {
            let begun = Compression::begin(&self.old);
            self.compression = begun.inspect_err(|error| self.report_compression(error)).ok();
        }
        self.bytes = 0;
        self.create();
    }

    fn create(&mut self) {
        self.file = File::create(&self.current).ok();
        if let Some(file) = &self.file {
            log_position::set(file, self.lines);
            self.link();
        }
    }

    /// Links the current file into the directory for log collectors. A failure is only logged,
    /// since the output is stored anyway.
    fn link(&self) {
        let Some(dir) = &self.links else { return };
        if let Err(error) = log_links::add(dir, &self.current) {
            // Avoid `eprintln!`, which panics if the write fails. Standard error is a file, and the
            // disk may be full.
            let _ = writeln!(io::stderr(), "task shim: link to {}: {error}", dir.display());
        }
    }
}

/// Whether the driver stores no output on this node.
fn stores_nothing(driver: &LogDriver) -> bool {
    driver.check().is_ok_and(|logging| logging.kept_bytes.is_none())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::logs::{LogFilter, LogReader};

    fn entries(chunks: &[Vec<u8>]) -> Vec<Vec<u8>> {
        let mut splitter = Splitter::default();
        let mut out = Vec::new();
        for chunk in chunks {
            splitter.push(chunk, |entry| out.push(entry.to_vec()));
        }
        splitter.finish(|entry| out.push(entry.to_vec()));
        out
    }

    #[test]
    fn lines_are_whole_however_they_arrive() {
        let chunks = [b"on".to_vec(), b"e\ntwo\nth".to_vec(), b"ree".to_vec()];
        assert_eq!(entries(&chunks), [b"one\n".to_vec(), b"two\n".to_vec(), b"three".to_vec()]);
    }

    #[test]
    fn a_long_line_is_cut_between_characters() {
        let text = "ä".repeat(PART_BYTES_MAX);
        let parts = entries(&[format!("x{text}").into_bytes()]);
        assert!(parts.len() > 1);
        for part in parts {
            assert!(part.len() <= PART_BYTES_MAX);
            assert!(String::from_utf8(part).is_ok());
        }
    }

    #[test]
    fn files_stay_bounded_and_retain_the_newest_lines() {
        let dir = std::env::temp_dir().join(format!("mesh-log-{}", std::process::id()));
        fs::create_dir_all(&dir).unwrap();
        let (current, old) = (dir.join("log.json"), dir.join("log.json.1"));
        let mut log = LogFile::open(current.clone(), old.clone(), 1000).unwrap();
        let links = dir.join("ab");
        log.links = Some(links.clone());
        for number in 0..100 {
            log.write("stdout", format!("line {number}\n").as_bytes());
        }
        assert!(fs::metadata(&current).unwrap().len() <= 1000);
        assert!(fs::metadata(&old).unwrap().len() <= 1000);
        let text = fs::read_to_string(&current).unwrap();
        let last: serde_json::Value = serde_json::from_str(text.lines().last().unwrap()).unwrap();
        assert_eq!(last["log"], "line 99\n");
        assert_eq!(last["stream"], "stdout");
        assert_eq!(fs::read_to_string(links.join("ab-json.log")).unwrap(), text);
        assert_eq!(fs::read(links.join("ab-json.log.1")).unwrap(), fs::read(&old).unwrap());
        log_links::remove(&links).unwrap();
        assert!(!links.exists());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_slow_reader_gets_the_number_of_missed_lines() {
        let dir = tempfile::tempdir().unwrap();
        let (current, old) = (dir.path().join("log.json"), dir.path().join("log.json.1"));
        let mut reader = LogReader::open([old.clone(), current.clone()], LogFilter::ALL).unwrap();
        let (mut written, mut next, mut gaps) = (0, 0, 0);
        // Each burst of lines reopens the log, as a restarted task would. A log file holds about 13
        // lines, so the long bursts rotate lines away before they are read.
        for burst in [1, 5, 20, 100, 3, 26, 39, 14, 500, 1] {
            let mut log = LogFile::open(current.clone(), old.clone(), 1000).unwrap();
            for _ in 0..burst {
                log.write("stdout", format!("{written}\n").as_bytes());
                written += 1;
            }
            for entry in reader.read(1 << 20).unwrap() {
                let text = String::from_utf8(entry.text).unwrap();
                if let Some(notice) = text.strip_prefix("[mesh: ") {
                    next += notice.split(' ').next().unwrap().parse::<u64>().unwrap();
                    gaps += 1;
                } else {
                    assert_eq!(text, format!("{next}\n"));
                    next += 1;
                }
            }
            assert_eq!(next, written);
        }
        assert!(gaps >= 2, "{gaps}");
    }

    #[test]
    fn a_compressed_file_is_smaller_and_each_line_is_read_once() {
        let dir = tempfile::tempdir().unwrap();
        let (current, old) = (dir.path().join("log.json"), dir.path().join("log.json.1"));
        let mut log = LogFile::open(current.clone(), old.clone(), 3 << 20).unwrap();
        (log.compresses, log.links) = (true, Some(dir.path().join("ab")));
        let open = |tail| {
            let filter = LogFilter { tail, ..LogFilter::ALL };
            LogReader::open([old.clone(), current.clone()], filter).unwrap()
        };
        let numbers = |mut reader: LogReader| -> Vec<u32> {
            let entries = reader.read(usize::MAX).unwrap().into_iter();
            entries.map(|it| str::from_utf8(&it.text).unwrap().trim().parse().unwrap()).collect()
        };
        let follower = open(None);
        (0..400).for_each(|number| log.write("stdout", format!("{number:10000}\n").as_bytes()));
        assert!(log.compress_some(), "one step compressed the whole file");
        let meanwhile = open(None);
        while log.compress_some() {}
        let bytes = fs::read(&old).unwrap();
        assert!(bytes.len() < 100_000 && !dir.path().join("ab/ab-json.log.1").exists());
        for reader in [follower, meanwhile, open(None)] {
            assert_eq!(numbers(reader), Vec::from_iter(0..400));
        }
        assert_eq!(numbers(open(Some(390))), Vec::from_iter(10..400));
        // A truncated file does not hide the lines after it.
        fs::write(&old, &bytes[..bytes.len() / 2]).unwrap();
        assert_eq!(numbers(open(Some(2))), [398, 399]);
    }

    #[test]
    fn a_rotation_that_fails_leaves_no_older_file() {
        let dir = tempfile::tempdir().unwrap();
        let (current, old) = (dir.path().join("log.json"), dir.path().join("log.json.1"));
        let mut log = LogFile::open(current.clone(), old.clone(), 100).unwrap();
        log.write("stdout", b"first\n");
        log.write("stdout", b"second\n");
        assert!(old.exists());
        fs::remove_file(&current).unwrap();
        log.write("stdout", b"third\n");
        assert!(!old.exists() && fs::read_to_string(current).unwrap().contains("third"));
    }

    #[test]
    fn logging_resumes_once_a_file_can_be_created() {
        let dir = tempfile::tempdir().unwrap();
        let (logs, moved) = (dir.path().join("here"), dir.path().join("away"));
        fs::create_dir(&logs).unwrap();
        let mut log = LogFile::open(logs.join("log.json"), logs.join("log.json.1"), 100).unwrap();
        log.write("stdout", b"first\n");
        fs::rename(&logs, &moved).unwrap();
        log.write("stdout", b"lost\n");
        fs::rename(&moved, &logs).unwrap();
        log.write("stdout", b"later\n");
        assert!(fs::read_to_string(logs.join("log.json")).unwrap().contains("later"));
    }

    proptest! {
        #[test]
        fn nothing_is_lost(chunks: Vec<Vec<u8>>) {
            let joined: Vec<u8> = chunks.concat();
            let out = entries(&chunks);
            prop_assert_eq!(out.concat(), joined);
            for entry in out {
                prop_assert!(entry.len() <= PART_BYTES_MAX);
                let newlines = entry.iter().filter(|byte| **byte == b'\n').count();
                prop_assert!(newlines == 0 || (newlines == 1 && entry.ends_with(b"\n")));
            }
        }
    }
}
