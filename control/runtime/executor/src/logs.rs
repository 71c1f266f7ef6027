//! Reads a task's output while its shim writes and rotates the two log files ([`crate::contract`]).
//! Reads use blocking IO but do not wait for new output, so a follower must poll.

use std::{
    collections::VecDeque,
    fs::File,
    io::{self, Read, Seek as _},
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use serde::Deserialize;

use crate::{
    log_gzip::{self, Decoder},
    log_position,
};

/// The longest entry that a shim writes, with room for JSON escapes. A longer line cannot be a
/// valid entry.
const LINE_BYTES_MAX: usize = 256 * 1024;

/// One line of output, or a part of a long one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LogEntry {
    /// Whether the entry is from standard error rather than standard output.
    pub stderr: bool,
    /// When the shim read the entry, in nanoseconds since the Unix epoch.
    pub at_ns: i64,
    /// The text, including any newline.
    pub text: Vec<u8>,
}

/// Selects entries of a task's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LogFilter {
    /// Standard output.
    pub stdout: bool,
    /// Standard error.
    pub stderr: bool,
    /// Skips entries before this time, in nanoseconds since the Unix epoch.
    pub since_ns: i64,
    /// Limits the entries that already exist when the reader is opened: only this many of the
    /// newest are returned.
    pub tail: Option<u64>,
}

impl LogFilter {
    /// Selects every entry.
    pub const ALL: Self = Self { stdout: true, stderr: true, since_ns: i64::MIN, tail: None };

    fn matches(&self, entry: &LogEntry) -> bool {
        entry.at_ns >= self.since_ns && if entry.stderr { self.stderr } else { self.stdout }
    }
}

/// Reads a task's output in order.
#[derive(Debug)]
pub struct LogReader {
    old: PathBuf,
    current: PathBuf,
    filter: LogFilter,
    /// The files to read, in order. Only the last one may still grow.
    files: VecDeque<Source>,
    /// The number of lines that the task wrote before the next line to read, if that is known.
    position: Option<u64>,
    /// Lines that were rotated away unread. A notice about them precedes the next entry.
    gap: Option<Gap>,
    /// This reader continues an earlier reader, and has not read a line yet.
    resumes: bool,
    /// Bytes that were read but do not form a whole line yet.
    pending: Vec<u8>,
    /// How many entries remain to be skipped, so that only the last `filter.tail` are returned.
    skip: u64,
}

#[derive(Debug)]
struct Source {
    file: File,
    /// Set once the reading of a compressed file has begun.
    decoder: Option<Decoder>,
    /// Part of the file has been read.
    started: bool,
    /// Other files may have been rotated away between the previous file and this one.
    may_follow_gap: bool,
}

impl Source {
    fn new(file: File, may_follow_gap: bool) -> Self {
        Self { file, decoder: None, started: false, may_follow_gap }
    }

    /// Reads the next bytes. There are none at the end of the file.
    fn chunk(&mut self) -> io::Result<Vec<u8>> {
        const BYTES: u16 = 32 * 1024;
        if !self.started && self.decoder.is_none() {
            self.decoder = Decoder::of(&self.file)?;
        }
        let mut chunk = Vec::with_capacity(BYTES.into());
        match &mut self.decoder {
            Some(decoder) => decoder.take(BYTES.into()).read_to_end(&mut chunk)?,
            None => (&self.file).take(BYTES.into()).read_to_end(&mut chunk)?,
        };
        Ok(chunk)
    }

    /// Counts the lines of a file that is still unread, and leaves it so.
    fn count_lines(&mut self) -> io::Result<u64> {
        let mut count = 0;
        while let chunk @ [_, ..] = &self.chunk()?[..] {
            count += chunk.iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        self.decoder = None;
        self.file.rewind().map(|()| count)
    }
}

/// Lines that were rotated away before they were read.
#[derive(Debug, Clone, Copy)]
enum Gap {
    Lines(u64),
    /// Lines may be missing, but the log files do not tell whether or how many.
    Unknown,
}

impl Gap {
    /// The notice that replaces the missing lines, just before the entry `next`.
    fn notice(self, next: &LogEntry, filter: &LogFilter) -> LogEntry {
        let missing = match self {
            Self::Lines(1) => "1 line is".to_owned(),
            Self::Lines(lines) => format!("{lines} lines are"),
            Self::Unknown => "lines may be".to_owned(),
        };
        let text = format!(
            "[mesh: {missing} missing here: the log was rotated faster than it was read; \
             read faster, or keep more with --log-driver and --log-opt max-size]\n"
        );
        // Date the notice 1 ns before `next`, so that a client that resumes just after the notice's
        // time still gets `next`.
        LogEntry { stderr: filter.stderr, at_ns: next.at_ns.saturating_sub(1), text: text.into() }
    }
}

fn open(path: &Path) -> io::Result<Option<File>> {
    match File::open(path) {
        Ok(file) => Ok(Some(file)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

/// Identifies a file by device and inode, which a rename does not change.
fn identity(file: &File) -> io::Result<(u64, u64)> {
    file.metadata().map(|metadata| (metadata.dev(), metadata.ino()))
}

/// Whether `other` is `file`, or its compressed form.
fn is_same_file(file: &File, other: &File) -> io::Result<bool> {
    let (device, inode) = identity(file)?;
    Ok(identity(other)? == (device, inode) || log_gzip::original_inode(other) == Some(inode))
}

/// Opens the old and the current log file as a consistent pair. If the shim rotates between the two
/// opens, the reader would miss the file that was renamed. So the opens are repeated until `old` is
/// the same file before and after `current` is opened.
fn open_both(
    old: &Path,
    current: &Path,
    mut open: impl FnMut(&Path) -> io::Result<Option<File>>,
) -> io::Result<VecDeque<Source>> {
    const ATTEMPTS: usize = 8;
    let sources =
        |files: [Option<File>; 2]| files.into_iter().flatten().map(|file| Source::new(file, false));
    let mut older = open(old)?;
    for _ in 0..ATTEMPTS {
        let (newer, reopened) = (open(current)?, open(old)?);
        if older.as_ref().map(identity).transpose()?
            == reopened.as_ref().map(identity).transpose()?
        {
            return Ok(sources([older, newer]).collect());
        }
        older = reopened;
    }
    // The log rotated during every attempt. Start with the older file alone: the reader looks for
    // the next file when it reaches the end.
    Ok(sources([older, None]).collect())
}

impl LogReader {
    /// Opens the files that [`crate::Executor::logs`] names, oldest first. They may not exist yet.
    ///
    /// # Errors
    /// File system errors.
    pub fn open([old, current]: [PathBuf; 2], filter: LogFilter) -> io::Result<Self> {
        let files = open_both(&old, &current, open)?;
        let mut reader = Self {
            old,
            current,
            filter,
            files,
            position: None,
            gap: None,
            resumes: false,
            pending: Vec::new(),
            skip: 0,
        };
        if let Some(tail) = filter.tail {
            let lines: io::Result<u64> = reader.files.iter_mut().map(Source::count_lines).sum();
            reader.skip = lines?.saturating_sub(tail);
        }
        Ok(reader)
    }

    /// Marks the reader as the successor of an earlier reader for the same client. Lines after
    /// `since_ns` that were rotated away in between are then reported as missing.
    #[must_use]
    pub fn resumed(self) -> Self {
        if self.filter.since_ns == i64::MIN {
            Self { position: Some(0), ..self }
        } else {
            Self { resumes: true, ..self }
        }
    }

    /// Reads the available entries, up to about `bytes_max` bytes. The result is empty if there are
    /// no new entries. A notice replaces lines that were rotated away before they were read.
    ///
    /// # Errors
    /// File system errors.
    pub fn read(&mut self, bytes_max: usize) -> io::Result<Vec<LogEntry>> {
        let (mut entries, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max {
            if self.files.is_empty() && !self.follow()? {
                break;
            }
            let Some(source) = self.files.front_mut() else { break };
            let chunk = source.chunk()?;
            if chunk.is_empty() {
                if self.files.len() > 1 {
                    // Move on to the next file. Discard a partial last line, since a rotated file
                    // will never complete it.
                    self.files.pop_front();
                    self.pending.clear();
                } else if !self.follow()? {
                    break;
                }
                continue;
            }
            if !std::mem::replace(&mut source.started, true) {
                let (position, may_follow_gap) =
                    (log_position::get(&source.file), source.may_follow_gap);
                self.begin_file(position, may_follow_gap);
            }
            self.pending.extend_from_slice(&chunk);
            bytes += self.take_lines(&mut entries);
        }
        Ok(entries)
    }

    /// Starts on the next log file. If rotation deleted lines before this reader got to them,
    /// records the gap. `position` is the number of lines that the task wrote before this file.
    fn begin_file(&mut self, position: Option<u64>, may_follow_gap: bool) {
        let gap = match (self.position, position) {
            (Some(read), Some(next)) => (next > read).then(|| Gap::Lines(next - read)),
            (None, Some(1..)) if self.resumes => Some(Gap::Unknown),
            _ => may_follow_gap.then_some(Gap::Unknown),
        };
        self.gap = match (self.gap, gap) {
            (Some(Gap::Lines(a)), Some(Gap::Lines(b))) => Some(Gap::Lines(a.saturating_add(b))),
            (Some(_), Some(_)) => Some(Gap::Unknown),
            (earlier, gap) => earlier.or(gap),
        };
        self.position = position;
    }

    /// Parses the complete lines in `pending`, and returns the number of text bytes added.
    fn take_lines(&mut self, entries: &mut Vec<LogEntry>) -> usize {
        let (mut from, mut bytes) = (0, 0);
        while let Some(length) = self.pending[from..].iter().position(|byte| *byte == b'\n') {
            let line = &self.pending[from..from + length];
            from += length + 1;
            self.position = self.position.map(|position| position.saturating_add(1));
            self.resumes = false;
            if self.skip > 0 {
                self.skip -= 1;
                self.gap = None;
                continue;
            }
            let Some(entry) = parse(line) else { continue };
            if let Some(gap) = self.gap.take().filter(|_| entry.at_ns >= self.filter.since_ns) {
                entries.push(gap.notice(&entry, &self.filter));
            }
            if self.filter.matches(&entry) {
                bytes += entry.text.len();
                entries.push(entry);
            }
        }
        self.pending.drain(..from);
        if self.pending.len() > LINE_BYTES_MAX {
            self.pending.clear();
        }
        bytes
    }

    /// Checks whether the shim has moved on to another file. Returns whether there is more to read.
    fn follow(&mut self) -> io::Result<bool> {
        let Some(newer) = open(&self.current)? else { return Ok(false) };
        let last = self.files.back().map(|source| &source.file);
        let is_last = |file: &File| last.map_or(Ok(false), |last| is_same_file(last, file));
        if is_last(&newer)? {
            return Ok(false);
        }
        // The rotated file (`self.old`) is normally the next to read. But after a failed rotation
        // it may be older than the file that was just read, and must then be skipped.
        let is_stale = |file: &File| {
            let positions = log_position::get(file).zip(last.and_then(log_position::get));
            positions.is_some_and(|(file_start, last_start)| file_start < last_start)
        };
        // Queue the rotated file if it has not been read yet, and otherwise `newer`. Never queue
        // both: the shim may have rotated again since `newer` was opened, so the two files may not
        // be consecutive.
        let next = match open(&self.old)? {
            Some(older) if !is_last(&older)? && !is_stale(&older) => {
                Source::new(older, last.is_some())
            }
            _ => Source::new(newer, false),
        };
        if last.is_none() && self.position.is_none() && !self.resumes {
            // This is the first log file, and it was created after the reader was opened. The
            // reader should therefore see every line, so its position starts at line 0.
            self.position = Some(0);
        }
        self.files.push_back(next);
        Ok(true)
    }
}

#[derive(Deserialize)]
struct Line {
    log: String,
    stream: String,
    time: jiff::Timestamp,
}

/// Parses a shim's log line. Returns `None` for anything else, such as a line that a power cut
/// truncated.
fn parse(line: &[u8]) -> Option<LogEntry> {
    let Line { log, stream, time } = serde_json::from_slice(line).ok()?;
    let at_ns = i64::try_from(time.as_nanosecond()).ok()?;
    Some(LogEntry { stderr: stream == "stderr", at_ns, text: log.into_bytes() })
}

/// Parses arbitrary bytes as a log line, for fuzzing.
#[cfg(feature = "fuzz")]
pub fn fuzz_line(line: &[u8]) {
    let _ = parse(line);
}

/// Merges the output of several tasks, ordering the available entries by time.
#[derive(Debug)]
pub struct MergedLogs<Id> {
    readers: Vec<(Id, LogReader, VecDeque<LogEntry>)>,
}

impl<Id: Copy + PartialEq> MergedLogs<Id> {
    /// Starts without any task.
    #[must_use]
    pub fn new() -> Self {
        Self { readers: Vec::new() }
    }

    /// Adds a task's reader.
    pub fn add(&mut self, id: Id, reader: LogReader) {
        self.readers.push((id, reader, VecDeque::new()));
    }

    /// Drops the readers for which `predicate` returns false, unless they have buffered entries.
    pub fn retain(&mut self, predicate: impl Fn(Id) -> bool) {
        self.readers.retain(|(id, _, buffered)| !buffered.is_empty() || predicate(*id));
    }

    /// Whether no reader is left.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.readers.is_empty()
    }

    /// Reads the available entries of all tasks, oldest first, up to about `bytes_max` bytes. See
    /// [`LogReader::read`].
    ///
    /// # Errors
    /// File system errors.
    pub fn read(&mut self, bytes_max: usize) -> io::Result<Vec<(Id, LogEntry)>> {
        let (mut out, mut bytes) = (Vec::new(), 0);
        while bytes < bytes_max {
            for (_, reader, buffered) in self.readers.iter_mut().filter(|(.., w)| w.is_empty()) {
                buffered.extend(reader.read(8 * 1024)?);
            }
            let times = self.readers.iter().enumerate();
            let times = times.filter_map(|(n, (.., buffered))| Some((buffered.front()?.at_ns, n)));
            let Some((_, first)) = times.min() else { break };
            let Some((id, _, buffered)) = self.readers.get_mut(first) else { break };
            let Some(entry) = buffered.pop_front() else { break };
            bytes += entry.text.len();
            out.push((*id, entry));
        }
        Ok(out)
    }
}

impl<Id: Copy + PartialEq> Default for MergedLogs<Id> {
    fn default() -> Self {
        Self::new()
    }
}

#[cfg(test)]
mod tests {
    use std::{fs, io::Write as _};

    use proptest::prelude::*;

    use super::*;

    /// A temporary log directory. The flag says whether each file records the number of its first
    /// line (`log_position`). Turning it off simulates a shim of an older release.
    struct Dir(PathBuf, bool);

    impl Dir {
        fn new(name: &str) -> Self {
            let dir = std::env::temp_dir().join(format!("mesh-logs-{}-{name}", std::process::id()));
            let _ = fs::remove_dir_all(&dir);
            fs::create_dir_all(&dir).unwrap();
            Self(dir, true)
        }

        fn paths(&self) -> [PathBuf; 2] {
            [self.0.join("log.json.1"), self.0.join("log.json")]
        }

        /// Appends one entry for each timestamp in `seconds`. Every third entry is from standard
        /// error.
        fn write(&self, seconds: std::ops::Range<i64>) {
            let [_, current] = self.paths();
            let mut file = fs::OpenOptions::new().append(true).create(true).open(current).unwrap();
            // A new file records the number of its first line. In these tests, line N has the
            // timestamp N, so that number is `seconds.start`.
            if self.1 && file.metadata().unwrap().len() == 0 {
                log_position::set(&file, seconds.start.unsigned_abs());
            }
            for second in seconds {
                let stream = if second % 3 == 0 { "stderr" } else { "stdout" };
                let time = jiff::Timestamp::from_second(second).unwrap();
                let line = serde_json::json!({
                    "log": format!("{second}\n"), "stream": stream, "time": time.to_string(),
                });
                writeln!(file, "{line}").unwrap();
            }
        }

        fn rotate(&self) {
            let [old, current] = self.paths();
            fs::rename(current, old).unwrap();
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn seconds(entries: Vec<LogEntry>) -> Vec<i64> {
        entries.iter().map(|entry| entry.at_ns / 1_000_000_000).collect()
    }

    #[test]
    fn output_is_read_once_and_in_order_across_rotations() {
        let dir = Dir::new("turns");
        let mut reader = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
        assert_eq!(reader.read(1 << 20).unwrap(), []);
        dir.write(0..3);
        dir.rotate();
        dir.write(3..5);
        let mut late = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
        assert_eq!(seconds(reader.read(1 << 20).unwrap()), [0, 1, 2, 3, 4]);
        assert_eq!(seconds(late.read(1 << 20).unwrap()), [0, 1, 2, 3, 4]);
        dir.write(5..6);
        dir.rotate();
        dir.write(6..8);
        assert_eq!(seconds(reader.read(1 << 20).unwrap()), [5, 6, 7]);
        // Two rotations between reads must lose nothing: the reader has the deleted file open, and
        // the two newer files still exist.
        dir.write(8..9);
        dir.rotate();
        dir.write(9..10);
        dir.rotate();
        dir.write(10..11);
        assert_eq!(seconds(reader.read(1 << 20).unwrap()), [8, 9, 10]);
        assert_eq!(reader.read(1 << 20).unwrap(), []);
    }

    #[test]
    fn a_rotation_while_the_files_are_opened_skips_none() {
        for rotate_before in 1..=3 {
            let dir = Dir::new("opening");
            let [old, current] = dir.paths();
            dir.write(0..1);
            dir.rotate();
            dir.write(1..2);
            let mut opens = 0;
            let files = open_both(&old, &current, |path| {
                opens += 1;
                if opens == rotate_before {
                    dir.rotate();
                    dir.write(2..3);
                }
                open(path)
            });
            let files = files.unwrap();
            let positions: Vec<_> =
                files.iter().map(|source| log_position::get(&source.file)).collect();
            assert_eq!(positions, [Some(1), Some(2)], "before open {rotate_before}");
        }
    }

    /// Reads the entries' texts, without their newlines. A notice about missing lines is cut off
    /// before the word "missing", to keep the assertions short.
    fn texts(reader: &mut LogReader) -> Vec<String> {
        let text = |entry: LogEntry| {
            let text = String::from_utf8(entry.text).unwrap();
            text.split(" missing").next().unwrap().trim_end().to_owned()
        };
        reader.read(1 << 20).unwrap().into_iter().map(text).collect()
    }

    #[test]
    fn a_gap_is_reported_with_its_size_if_the_files_have_positions() {
        for (positions, notice) in [(true, "[mesh: 3 lines are"), (false, "[mesh: lines may be")] {
            let mut dir = Dir::new("gap");
            dir.1 = positions;
            dir.write(0..1);
            let mut reader = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
            for seconds in [1..4, 4..5, 5..6] {
                dir.rotate();
                dir.write(seconds);
            }
            assert_eq!(texts(&mut reader), ["0", notice, "4", "5"]);
            dir.rotate();
            dir.write(6..7);
            assert_eq!(texts(&mut reader), ["6"]);
        }
    }

    #[test]
    fn an_older_file_that_a_rotation_left_behind_is_not_read_again() {
        let dir = Dir::new("stale");
        dir.write(0..1);
        dir.rotate();
        dir.write(1..2);
        let mut reader = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
        assert_eq!(texts(&mut reader), ["0", "1"]);
        for second in 2..4 {
            fs::remove_file(&dir.paths()[1]).unwrap();
            dir.write(second..second + 1);
            assert_eq!(texts(&mut reader), [second.to_string()]);
        }
    }

    #[test]
    fn only_a_resumed_reader_reports_lines_lost_before_it_opened() {
        let dir = Dir::new("resumed");
        dir.write(7..9);
        let open = |since_ns| {
            LogReader::open(dir.paths(), LogFilter { since_ns, ..LogFilter::ALL }).unwrap()
        };
        assert_eq!(texts(&mut open(i64::MIN)), ["7", "8"]);
        assert_eq!(texts(&mut open(1)), ["7", "8"]);
        assert_eq!(texts(&mut open(i64::MIN).resumed()), ["[mesh: 7 lines are", "7", "8"]);
        assert_eq!(texts(&mut open(1).resumed()), ["[mesh: lines may be", "7", "8"]);
        assert_eq!(texts(&mut open(7_000_000_001).resumed()), ["8"]);
    }

    #[test]
    fn a_tail_spans_both_files_and_counts_only_existing_lines() {
        let dir = Dir::new("tail");
        dir.write(0..4);
        dir.rotate();
        dir.write(4..6);
        let open = |tail| {
            LogReader::open(dir.paths(), LogFilter { tail: Some(tail), ..LogFilter::ALL }).unwrap()
        };
        let (mut three, mut none, mut all) = (open(3), open(0), open(99));
        assert_eq!(seconds(three.read(1 << 20).unwrap()), [3, 4, 5]);
        assert!(none.read(1 << 20).unwrap().is_empty());
        assert_eq!(seconds(all.read(1 << 20).unwrap()), [0, 1, 2, 3, 4, 5]);
        dir.write(6..7);
        assert_eq!(seconds(none.read(1 << 20).unwrap()), [6]);
    }

    #[test]
    fn entries_are_filtered_by_stream_and_time() {
        let dir = Dir::new("chosen");
        dir.write(0..7);
        let since_ns = 2_000_000_000;
        let filter = LogFilter { stderr: false, since_ns, ..LogFilter::ALL };
        let mut reader = LogReader::open(dir.paths(), filter).unwrap();
        assert_eq!(seconds(reader.read(1 << 20).unwrap()), [2, 4, 5]);
    }

    #[test]
    fn a_torn_line_is_left_out_and_an_unfinished_one_waited_for() {
        let dir = Dir::new("torn");
        let [_, current] = dir.paths();
        fs::write(&current, "{\"log\":\"half\n").unwrap();
        dir.write(1..2);
        let mut reader = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
        assert_eq!(seconds(reader.read(1 << 20).unwrap()), [1]);
        let mut file = fs::OpenOptions::new().append(true).open(&current).unwrap();
        write!(file, r#"{{"log":"x","stream":"stderr","time":"1970-01"#).unwrap();
        assert_eq!(reader.read(1 << 20).unwrap(), []);
        writeln!(file, r#"-01T00:00:09Z"}}"#).unwrap();
        let entry = LogEntry { stderr: true, at_ns: 9_000_000_000, text: b"x".to_vec() };
        assert_eq!(reader.read(1 << 20).unwrap(), [entry]);
    }

    #[test]
    fn merged_logs_are_ordered_by_time() {
        let (a, b) = (Dir::new("merge-a"), Dir::new("merge-b"));
        a.write(0..2);
        b.write(1..3);
        a.write(3..5);
        let mut merged = MergedLogs::new();
        for (id, dir) in [('a', &a), ('b', &b)] {
            merged.add(id, LogReader::open(dir.paths(), LogFilter::ALL).unwrap());
        }
        let read = merged.read(1 << 20).unwrap();
        let order: Vec<_> = read.iter().map(|(id, e)| (*id, e.at_ns / 1_000_000_000)).collect();
        assert_eq!(order, [('a', 0), ('a', 1), ('b', 1), ('b', 2), ('a', 3), ('a', 4)]);
        merged.retain(|id| id == 'b');
        a.write(9..10);
        assert_eq!(merged.read(1 << 20).unwrap(), []);
    }

    proptest! {
        #[test]
        fn arbitrary_bytes_do_not_break_the_reader(bytes: Vec<u8>) {
            let _ = parse(&bytes);
            let dir = Dir::new("any");
            let [_, current] = dir.paths();
            fs::write(&current, &bytes).unwrap();
            let mut reader = LogReader::open(dir.paths(), LogFilter::ALL).unwrap();
            while !reader.read(64).unwrap().is_empty() {}
        }
    }
}
