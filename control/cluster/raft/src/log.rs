//! openraft's log storage: segment files of encrypted entries ([`crate::segment`]), written by one
//! thread.
//!
//! An appended entry is readable from memory at once, and is acknowledged when it is on disk.
//! Entries that are appended during a write are written and synced together in the next batch. So
//! the disks of the leader and its followers work in parallel, and one sync serves many writes.
//! Votes go through the same thread, because raft needs votes and entries persisted in order.

mod writer;

use std::{
    collections::VecDeque,
    fmt::Debug,
    fs::{self, File},
    io,
    ops::{Bound, Range, RangeBounds},
    os::unix::fs::FileExt as _,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread::{self, JoinHandle},
};

use mesh_files::Replacement;
use openraft::{
    RaftLogReader,
    storage::{IOFlushed, LogState, RaftLogStorage},
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};

use crate::{
    disk::{Disk, DiskError, blocking},
    encryption::RecordCipher,
    segment::{self, Damage},
    stall::is_stalled,
    types::{Entry, LogId, Types, Vote, decode_entry, encode},
};

/// The size of a segment file, unless a single entry needs more. Files are preallocated, so that a
/// sync does not also have to update the file's size.
const FILE_BYTES: u64 = 1 << 20;
/// The approximate size of the in-memory entry cache, counted in encrypted bytes.
const MEMORY_BYTES: usize = 1 << 20;
/// The limit, in KiB, on the writer's queue. Each job counts at least one, and a single append may
/// exceed it. Further jobs wait, so that a hanging disk stalls writes instead of filling memory.
const UNWRITTEN_KIB: u32 = 32 << 10;
/// The writer thread merges queued appends into one write and one sync, until the batch reaches
/// this size.
const BATCH_BYTES: usize = 4 << 20;
/// The approximate maximum size of an append to a follower. A single entry may exceed it.
pub(crate) const APPEND_BYTES: usize = 4 << 20;

/// The log on the disk.
#[derive(Debug)]
pub(crate) struct Log {
    shared: Arc<Shared>,
    jobs: Option<mpsc::Sender<Job>>,
    unwritten: Arc<Semaphore>,
    writer: Option<JoinHandle<()>>,
}

impl Drop for Log {
    fn drop(&mut self) {
        self.jobs = None;
        // If the writer panicked, there is nothing left to wait for.
        let _ = self.writer.take().map(JoinHandle::join);
    }
}

#[derive(Debug)]
struct Shared {
    dir: PathBuf,
    cipher: Arc<RecordCipher>,
    state: Mutex<State>,
}

/// The in-memory state of the log: which entries exist, and where they are stored.
#[derive(Debug, Default)]
struct State {
    purged: Option<LogId>,
    last: Option<LogId>,
    /// The segment files, oldest first. Appends go to the last one.
    segments: VecDeque<Segment>,
    /// The latest entries with their encrypted sizes. This includes all entries not yet written.
    recent: VecDeque<(Entry, usize)>,
    recent_bytes: usize,
    /// Bytes appended since the last snapshot.
    bytes_since_snapshot: u64,
}

/// One segment file.
#[derive(Debug, Clone)]
struct Segment {
    first: u64,
    path: PathBuf,
    file: Arc<File>,
    bytes: u64,
    /// The byte range of each encrypted entry.
    records: Vec<Range<u32>>,
    end: u32,
}

impl Segment {
    fn next(&self) -> u64 {
        self.first + self.records.len() as u64
    }
}

impl State {
    fn next(&self) -> u64 {
        self.last.map_or(0, |last| last.index + 1)
    }

    /// The index of the first entry in memory.
    fn recent_from(&self) -> u64 {
        self.recent.front().map_or(self.next(), |(entry, _)| entry.log_id.index)
    }

    fn written(&self) -> u64 {
        self.segments.back().map_or(0, Segment::next)
    }

    /// Evicts the oldest entries while the cache is over its limit. Only entries below `written`
    /// are evicted, because those are in the files.
    fn evict(&mut self, written: u64) {
        while self.recent_bytes > MEMORY_BYTES && self.recent_from() < written {
            let Some((_, bytes)) = self.recent.pop_front() else { break };
            self.recent_bytes -= bytes;
        }
    }

    fn retain_recent(&mut self, predicate: impl Fn(u64) -> bool) {
        self.recent.retain(|(entry, _)| predicate(entry.log_id.index));
        self.recent_bytes = self.recent.iter().map(|(_, bytes)| bytes).sum();
    }
}

/// An append that is not yet on disk. It holds the completion callback, and a permit that counts
/// its size against [`UNWRITTEN_KIB`].
struct PendingAppend {
    notify: IOFlushed<Types>,
    _permit: OwnedSemaphorePermit,
}

enum Job {
    /// Appends consecutive entries, starting at index `first`.
    Append {
        first: u64,
        ciphertext: Vec<Vec<u8>>,
        done: PendingAppend,
    },
    Other(Box<dyn FnOnce(&mut Writer) + Send>),
}

/// Where a reader finds an entry.
#[allow(clippy::large_enum_variant, reason = "short-lived; a box would cost each read")]
enum Location {
    Memory(Entry),
    File(u64, Arc<File>, Range<u32>),
}

impl Shared {
    fn io_error(&self, path: &Path) -> impl Fn(io::Error) -> DiskError {
        let path = path.to_owned();
        move |source| DiskError::Log { path: path.clone(), source }
    }

    /// Creates a segment file and syncs its directory entry.
    fn create(&self, first: u64, bytes: u64) -> Result<Segment, DiskError> {
        let path = self.dir.join(format!("{first:020}.log"));
        let created = Replacement::of(&path).mode(0o600).write_with(|file| {
            file.write_all_at(&segment::header(first), 0)?;
            reserve(file, bytes)
        });
        let file = Arc::new(created.map_err(self.io_error(&path))?);
        Ok(Segment { first, path, file, bytes, records: Vec::new(), end: segment::HEADER as u32 })
    }
}

/// Extends a file with zeros to `bytes`, and allocates its blocks if the file system supports that.
fn reserve(file: &File, bytes: u64) -> io::Result<()> {
    file.set_len(bytes)?;
    let length = i64::try_from(bytes).map_err(io::Error::other)?;
    match nix::fcntl::fallocate(file, nix::fcntl::FallocateFlags::empty(), 0, length) {
        Ok(()) | Err(nix::errno::Errno::EOPNOTSUPP) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

fn sync_directory(dir: &Path) -> io::Result<()> {
    File::open(dir)?.sync_all()
}

/// Lists a directory's segment files, sorted by first index. Removes unfinished `.new` files.
fn list(dir: &Path) -> io::Result<Vec<(u64, PathBuf)>> {
    let mut found = Vec::new();
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        if name.ends_with(".new") {
            fs::remove_file(&path)?;
        } else if let Some(first) = name.strip_suffix(".log").and_then(|first| first.parse().ok()) {
            found.push((first, path));
        }
    }
    found.sort_unstable();
    Ok(found)
}

impl Log {
    /// Opens the segment files in `dir` and validates every entry. `fresh` says that the log is
    /// being created. Otherwise a directory without segment files means that the log was lost,
    /// which is an error.
    pub(crate) fn open(
        dir: &Path,
        cipher: Arc<RecordCipher>,
        purged: Option<LogId>,
        fresh: bool,
    ) -> Result<Self, DiskError> {
        let state = Mutex::new(State { purged, last: purged, ..State::default() });
        let shared = Arc::new(Shared { dir: dir.to_owned(), cipher, state });
        let found = match list(dir) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            found => found.map_err(shared.io_error(dir))?,
        };
        if found.is_empty() && !fresh {
            return Err(DiskError::Lost { path: dir.to_owned() });
        }
        use std::os::unix::fs::DirBuilderExt as _;
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(shared.io_error(dir))?;
        shared.load(&found)?;
        let (jobs, queue) = mpsc::channel();
        let mut writer = Writer { shared: Arc::clone(&shared), broken: None };
        let thread = thread::Builder::new().name("raft-log".into());
        let writer = thread.spawn(move || writer.run(&queue)).map_err(shared.io_error(dir))?;
        let unwritten = Arc::new(Semaphore::new(UNWRITTEN_KIB as usize));
        Ok(Self { shared, jobs: Some(jobs), unwritten, writer: Some(writer) })
    }

    /// Bytes appended since the last snapshot.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.shared.state.lock().bytes_since_snapshot
    }

    /// Resets the count of appended bytes after a snapshot.
    pub(crate) fn reset_snapshot_bytes(&self) {
        self.shared.state.lock().bytes_since_snapshot = 0;
    }

    pub(crate) fn log_state(&self) -> LogState<Types> {
        let state = self.shared.state.lock();
        LogState { last_purged_log_id: state.purged, last_log_id: state.last }
    }

    fn send(&self, job: Job) -> io::Result<()> {
        let sent = self.jobs.as_ref().map(|jobs| jobs.send(job));
        sent.is_some_and(|sent| sent.is_ok()).then_some(()).ok_or_else(writer_stopped)
    }

    /// Queues `work` for the writer thread, as soon as the queue has room.
    async fn enqueue(&self, work: impl FnOnce(&mut Writer) + Send + 'static) -> io::Result<()> {
        let permit = Arc::clone(&self.unwritten).acquire_owned().await;
        let permit = permit.map_err(|_| writer_stopped())?;

        self.send(Job::Other(Box::new(move |writer| {
            work(writer);
            drop(permit);
        })))
    }

    /// Runs `work` on the writer thread, after all jobs that were queued before.
    async fn ordered<T: Send + 'static>(
        &self,
        work: impl FnOnce(&mut Writer) -> Result<T, DiskError> + Send + 'static,
    ) -> io::Result<T> {
        let (notify, notified) = oneshot::channel();
        self.enqueue(move |writer| {
            // The work is done even if the caller has stopped waiting.
            let _ = notify.send(match &writer.broken {
                Some(why) => Err(io::Error::other(why.clone())),
                None => work(writer).map_err(io::Error::from),
            });
        })
        .await?;
        notified.await.map_err(|_| writer_stopped())?
    }

    async fn append(&self, entries: Vec<Entry>, notify: IOFlushed<Types>) -> Result<(), DiskError> {
        let Some(first) = entries.first().map(|entry| entry.log_id.index) else {
            notify.io_completed(Ok(()));
            return Ok(());
        };
        let mut ciphertext = Vec::with_capacity(entries.len());
        for entry in &entries {
            let index = entry.log_id.index;
            ciphertext.push(self.shared.encrypt(index, entry)?);
        }
        let kib = ciphertext.iter().map(Vec::len).sum::<usize>().div_ceil(1024);
        let kib = u32::try_from(kib).unwrap_or(u32::MAX).min(UNWRITTEN_KIB);
        let permit = Arc::clone(&self.unwritten).acquire_many_owned(kib).await;
        let permit =
            permit.map_err(|_| self.shared.io_error(&self.shared.dir)(writer_stopped()))?;
        let done = PendingAppend { notify, _permit: permit };
        let mut state = self.shared.state.lock();
        for (entry, ciphertext) in entries.into_iter().zip(&ciphertext) {
            let (id, next) = (entry.log_id, state.next());
            if state.last.is_some() && id.index != next {
                let why = format!("refused: the log continues at {next}");
                return Err(self.shared.malformed(id.index, &why));
            }
            state.last = Some(id);
            state.bytes_since_snapshot += ciphertext.len() as u64;
            state.recent_bytes += ciphertext.len();
            state.recent.push_back((entry, ciphertext.len()));
        }
        drop(state);
        self.send(Job::Append { first, ciphertext, done })
            .map_err(self.shared.io_error(&self.shared.dir))
    }

    /// Locates the entries in a range, up to `limit` bytes. The first entry is always included.
    fn locations(&self, range: (Bound<u64>, Bound<u64>), limit: usize) -> Vec<Location> {
        let state = self.shared.state.lock();
        let first = state.segments.front().map_or(state.recent_from(), |segment| segment.first);
        let first = first.max(state.purged.map_or(0, |id| id.index + 1));
        let from = match range.0 {
            Bound::Included(from) => from,
            Bound::Excluded(from) => from.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.1 {
            Bound::Included(to) => to.saturating_add(1),
            Bound::Excluded(to) => to,
            Bound::Unbounded => u64::MAX,
        };
        let (mut locations, mut bytes) = (Vec::new(), 0);
        let recent_from = state.recent_from();
        for index in from.max(first)..to.min(state.next()) {
            let (location, length) = if index >= recent_from {
                let Some((entry, length)) = state.recent.get((index - recent_from) as usize) else {
                    break;
                };
                (Location::Memory(entry.clone()), *length)
            } else {
                let at = state.segments.partition_point(|segment| segment.first <= index);
                let Some(seg) = at.checked_sub(1).and_then(|at| state.segments.get(at)) else {
                    break;
                };
                let Some(record) = seg.records.get((index - seg.first) as usize) else { break };
                let location = Location::File(index, Arc::clone(&seg.file), record.clone());
                (location, record.len())
            };
            bytes += length;
            if !locations.is_empty() && bytes > limit {
                break;
            }
            locations.push(location);
        }
        locations
    }
}

fn writer_stopped() -> io::Error {
    io::Error::other("the log's writer has stopped")
}

impl Shared {
    fn encrypt(&self, index: u64, entry: &Entry) -> Result<Vec<u8>, DiskError> {
        let plain = encode(entry).map_err(|e| self.malformed(index, &e.to_string()))?;
        let ciphertext = self.cipher.seal(&entry_label(index), plain);
        ciphertext.map_err(|source| DiskError::Undecryptable {
            path: self.dir.clone(),
            record: entry_label(index),
            source,
        })
    }

    fn decrypt(&self, index: u64, ciphertext: &[u8]) -> Result<Entry, DiskError> {
        let opened = self.cipher.open(&entry_label(index), ciphertext);
        let plain = opened.map_err(|source| DiskError::Undecryptable {
            path: self.dir.clone(),
            record: entry_label(index),
            source,
        })?;
        let entry = decode_entry(&plain).map_err(|e| self.malformed(index, &e.to_string()))?;
        if entry.log_id.index != index {
            return Err(self.malformed(index, &format!("it has the log id {}", entry.log_id)));
        }
        Ok(entry)
    }

    fn malformed(&self, index: u64, why: &str) -> DiskError {
        DiskError::Malformed {
            path: self.dir.clone(),
            record: entry_label(index),
            why: why.to_owned(),
        }
    }

    /// Reads the segment files in `found`, and records in `State` where each entry is stored.
    fn load(&self, found: &[(u64, PathBuf)]) -> Result<(), DiskError> {
        let mut state = self.state.lock();
        let purged_to = state.purged.map_or(0, |id| id.index + 1);
        for (at, (first, path)) in found.iter().enumerate() {
            let later = found.get(at + 1).map(|(later, _)| *later);
            if later.is_some_and(|later| later <= purged_to) {
                // All entries in this file were purged, but the daemon crashed before it deleted
                // the file.
                fs::remove_file(path).map_err(self.io_error(path))?;
                continue;
            }
            let segment = self.read(*first, path, later, &mut state)?;
            state.segments.push_back(segment);
        }
        // Check that no entries are missing between the last purged entry and the first file. A log
        // that was never purged may start at any index, so it cannot be checked.
        if state.purged.is_some()
            && state.segments.front().is_some_and(|segment| segment.first > purged_to)
        {
            return Err(self.malformed(purged_to, "it is missing: the first file is gone"));
        }
        if state.written() < purged_to {
            // The log was purged beyond its last entry, which happens when the leader's snapshot is
            // installed. The daemon then stopped before it replaced the old files with an empty
            // one, so do that now.
            let fresh = self.create(purged_to, FILE_BYTES)?;
            for segment in state.segments.drain(..).filter(|segment| segment.path != fresh.path) {
                fs::remove_file(&segment.path).map_err(self.io_error(&segment.path))?;
            }
            state.segments.push_back(fresh);
            state.recent.clear();
            state.recent_bytes = 0;
        }
        if state.segments.is_empty() {
            let segment = self.create(purged_to, FILE_BYTES)?;
            state.segments.push_back(segment);
        }
        let written = state.written();
        state.evict(written);
        Ok(())
    }

    fn read(
        &self,
        first: u64,
        path: &Path,
        later: Option<u64>,
        state: &mut State,
    ) -> Result<Segment, DiskError> {
        let io_error = self.io_error(path);
        let bytes = fs::read(path).map_err(&io_error)?;
        let damaged = |why: String| DiskError::Malformed {
            path: path.to_owned(),
            record: "the log".to_owned(),
            why: format!(
                "{why}. The store is not loaded. Remove this manager from the cluster on another \
                 manager and join again, or restore a backup"
            ),
        };
        let (mut opened, mut first_error) = (Vec::new(), None);
        let scan = segment::scan(&bytes, first, |index, ciphertext| {
            match self.decrypt(index, ciphertext) {
                Ok(entry) => {
                    opened.push((entry, ciphertext.len()));
                    true
                }
                Err(error) => {
                    first_error.get_or_insert(error);
                    false
                }
            }
        });
        let scan = scan.map_err(|damage| match damage {
            Damage::NotALog => damaged("its header is invalid".to_owned()),
            Damage::Header(at) => damaged(format!("the record at byte {at} is damaged")),
            Damage::Lost(at) => damaged(format!("there are records missing from byte {at} on")),
            Damage::Record(index) => {
                first_error.unwrap_or_else(|| self.malformed(index, "it is damaged"))
            }
        })?;
        let next = first + scan.records.len() as u64;
        match later {
            Some(later) if scan.torn || later != next => {
                return Err(self.malformed(next, "an entry is missing before the next file"));
            }
            _ => {}
        }
        let file = File::options().read(true).write(true).open(path).map_err(&io_error)?;
        if scan.torn {
            let (path, at) = (path.display(), scan.end);
            tracing::warn!(%path, at, "discarding a torn, unacknowledged write");
            zero_tail(&file, scan.end as u64, bytes.len() as u64).map_err(&io_error)?;
        }
        let purged = state.purged.map_or(0, |id| id.index + 1);
        for (entry, length) in opened {
            if entry.log_id.index >= purged {
                state.last = Some(entry.log_id);
                state.bytes_since_snapshot += length as u64;
                state.recent_bytes += length;
                state.recent.push_back((entry, length));
            }
        }
        // All loaded entries are in files, so any of them may be evicted.
        state.evict(u64::MAX);
        let (file, bytes) = (Arc::new(file), bytes.len() as u64);
        let (path, end) = (path.to_owned(), scan.end as u32);
        Ok(Segment { first, path, file, bytes, records: scan.records, end })
    }
}

/// Replaces everything from offset `end` with zeros, and syncs the file. The file is then `bytes`
/// long.
fn zero_tail(file: &File, end: u64, bytes: u64) -> io::Result<()> {
    file.set_len(end)?;
    reserve(file, bytes)?;
    file.sync_all()
}

fn entry_label(index: u64) -> String {
    format!("log entry {index}")
}

/// The state of the writer thread.
struct Writer {
    shared: Arc<Shared>,
    /// Set when a write or a sync has failed. The disk's state is then unknown, so nothing more is
    /// written.
    broken: Option<String>,
}

/// Implements openraft's log storage on top of [`Disk`].
#[derive(Debug, Clone)]
pub(crate) struct LogStore {
    pub(crate) disk: Arc<Disk>,
}

impl LogStore {
    async fn entries(&self, range: impl RangeBounds<u64>, limit: usize) -> io::Result<Vec<Entry>> {
        let range = (range.start_bound().cloned(), range.end_bound().cloned());
        let locations = self.disk.log().locations(range, limit);
        let in_memory = |location: Location| match location {
            Location::Memory(entry) => Some(entry),
            Location::File(..) => None,
        };
        if locations.iter().all(|location| matches!(location, Location::Memory(_))) {
            return Ok(locations.into_iter().filter_map(in_memory).collect());
        }
        blocking(&self.disk, move |disk| {
            let shared = &disk.log().shared;
            let read = |location| match location {
                Location::Memory(entry) => Ok(entry),
                Location::File(index, file, at) => {
                    let mut ciphertext = vec![0; at.len()];
                    let read = file.read_exact_at(&mut ciphertext, at.start.into());
                    read.map_err(shared.io_error(&shared.dir))?;
                    shared.decrypt(index, &ciphertext)
                }
            };
            locations.into_iter().map(read).collect()
        })
        .await
    }
}

impl RaftLogReader<Types> for LogStore {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        self.entries(range, usize::MAX).await
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        blocking(&self.disk, |disk| disk.meta().vote()).await
    }

    /// Reads entries to send to a follower. Their total size is limited, so that the request stays
    /// within the transport's size limit.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        self.entries(start..end, APPEND_BYTES).await
    }
}

impl RaftLogStorage<Types> for LogStore {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        Ok(self.disk.log().log_state())
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        // The closure runs on the writer thread, so it captures only the database, not the whole
        // `Disk`. If it dropped the last reference to `Disk`, the thread would try to join itself.
        let (vote, meta) = (*vote, Arc::clone(self.disk.meta()));
        self.disk.log().ordered(move |_| meta.save_vote(&vote)).await
    }

    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        let Some(committed) = committed else { return Ok(()) };

        // Raft sends no heartbeats while it waits here, so the others elect a new leader.
        if is_stalled(&self.disk.log().shared.dir) {
            self.disk.log().ordered(|_| Ok(())).await?;
        }
        blocking(&self.disk, move |disk| disk.save_committed(&committed)).await
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        // The commit index is saved without a sync. After a power cut it may be missing, or point
        // past the log's last entry. Report no commit index in both cases.
        let last = self.disk.log().log_state().last_log_id.map(|id| id.index);
        Ok(self.disk.committed().filter(|committed| Some(committed.index) <= last))
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + Send,
        I::IntoIter: Send,
    {
        let entries: Vec<Entry> = entries.into_iter().collect();
        Ok(self.disk.log().append(entries, callback).await?)
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        self.disk.log().ordered(move |writer| writer.truncate(last)).await
    }

    async fn purge(&mut self, upto: LogId) -> io::Result<()> {
        let meta = Arc::clone(self.disk.meta());
        let purge = move |writer: &mut Writer| {
            // Record the purge before deleting any file. Otherwise a restart in between would
            // report the deleted entries as lost.
            meta.save_purged(&upto)?;
            writer.purge(upto)
        };

        let log = self.disk.log();
        if log.log_state().last_log_id.is_none_or(|last| last.index <= upto.index) {
            return log.ordered(purge).await;
        }

        // Raft sends no heartbeat during this call, so it must not wait for the disk. The next
        // write reports a failure.
        log.shared.state.lock().purged = Some(upto);
        log.enqueue(move |writer| {
            if writer.broken.is_none() {
                writer.broken = purge(writer).err().map(|error| error.to_string());
            }
        })
        .await
    }
}

#[cfg(test)]
#[path = "log_tests.rs"]
mod tests;
