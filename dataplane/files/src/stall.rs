//! Notices operations that hang, and lets their callers go on.
//!
//! A disk that has stalled returns no error, and no timeout can end a write to it. So operations
//! are listed while they run, which costs an idle process nothing.

use std::{
    collections::BTreeMap,
    fmt, io,
    path::{Path, PathBuf},
    sync::{
        Arc, Mutex, MutexGuard, PoisonError,
        atomic::{AtomicUsize, Ordering},
        mpsc,
    },
    thread,
    time::{Duration, Instant},
};

/// How long to wait for a write that other work can do without.
pub const SHORT_WAIT: Duration = Duration::from_millis(500);

/// This process's operations, oldest first.
static PENDING: Mutex<BTreeMap<u64, (Operation, Instant)>> = Mutex::new(BTreeMap::new());
static BUSY_WRITERS: AtomicUsize = AtomicUsize::new(0);

/// Something that may hang.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Operation {
    /// A change in this directory.
    Write(PathBuf),
    /// A run of this program.
    Program(&'static str),
}

/// Keeps an operation in the list of [`pending`] ones until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct Pending(u64);

impl Pending {
    /// Lists an operation that begins now.
    pub fn begin(operation: Operation) -> Self {
        let mut all = lock(&PENDING);
        let number = all.last_key_value().map_or(0, |(last, _)| last + 1);
        all.insert(number, (operation, Instant::now()));
        Self(number)
    }

    /// Lists a write to `file` that begins now.
    pub fn write(file: &Path) -> Self {
        Self::begin(Operation::Write(file.parent().unwrap_or(file).to_owned()))
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        lock(&PENDING).remove(&self.0);
    }
}

/// The operations that began at least `min_age` ago, with their ages, oldest first.
#[must_use]
pub fn pending(min_age: Duration) -> Vec<(Operation, Duration)> {
    let all = lock(&PENDING);
    let old = all.values().take_while(|(_, since)| since.elapsed() >= min_age);
    old.map(|(operation, since)| (operation.clone(), since.elapsed())).collect()
}

/// Writes one file on another thread, which exists only while it has work.
#[derive(Default)]
pub struct Writer(Arc<Mutex<Work>>);

#[derive(Default)]
struct Work {
    busy_since: Option<Instant>,
    next: Option<Box<dyn FnOnce() -> bool + Send>>,
    has_succeeded: bool,
}

impl fmt::Debug for Writer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Writer")
    }
}

impl Writer {
    /// Runs `write` and returns its result, or `None` once it or the write before it has taken
    /// `limit`. So a stall delays only the first call.
    ///
    /// After `None`, the write still runs when the disk answers, unless a later one has taken its
    /// place. That one must therefore write the whole file.
    pub fn run(
        &self,
        limit: Duration,
        write: impl FnOnce() -> io::Result<()> + Send + 'static,
    ) -> Option<io::Result<()>> {
        let mut work = lock(&self.0);
        if work.busy_since.is_none() {
            let shared = Arc::clone(&self.0);
            let thread = thread::Builder::new().name("write".into());
            if let Err(error) = thread.spawn(move || work_off(&shared)) {
                work.has_succeeded = false;
                return Some(Err(error));
            }
            BUSY_WRITERS.fetch_add(1, Ordering::SeqCst);
        }

        let (done, result) = mpsc::channel();
        work.next = Some(Box::new(move || {
            let written = write();
            let has_succeeded = written.is_ok();
            let _ = done.send(written);
            has_succeeded
        }));
        let taken = work.busy_since.get_or_insert_with(Instant::now).elapsed();
        drop(work);

        result.recv_timeout(limit.saturating_sub(taken)).ok()
    }

    /// Whether the latest write has succeeded, however late. `None` until it has ended.
    #[must_use]
    pub fn has_succeeded(&self) -> Option<bool> {
        let work = lock(&self.0);
        work.busy_since.is_none().then_some(work.has_succeeded)
    }
}

/// Blocks until no [`Writer`] has work, so that no late write brings back a file that is deleted.
pub fn wait_for_writers() {
    wait_for_writers_within(Duration::MAX);
}

/// Like [`wait_for_writers`], but gives up after `limit`.
pub fn wait_for_writers_within(limit: Duration) {
    let began = Instant::now();
    while BUSY_WRITERS.load(Ordering::SeqCst) > 0 && began.elapsed() < limit {
        thread::sleep(Duration::from_millis(10));
    }
}

fn work_off(shared: &Mutex<Work>) {
    loop {
        let mut work = lock(shared);
        let Some(write) = work.next.take() else {
            work.busy_since = None;
            BUSY_WRITERS.fetch_sub(1, Ordering::SeqCst);
            return;
        };
        work.busy_since = Some(Instant::now());
        drop(work);

        let has_succeeded = write();
        lock(shared).has_succeeded = has_succeeded;
    }
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONG: Duration = Duration::from_secs(60);

    #[test]
    fn an_operation_is_listed_while_it_runs() {
        let operation = Operation::Write("/listed".into());
        let is_listed = |age| pending(age).iter().any(|(listed, _)| *listed == operation);

        let write = Pending::write(Path::new("/listed/file"));
        assert!(is_listed(Duration::ZERO) && !is_listed(LONG));

        drop(write);
        assert!(!is_listed(Duration::ZERO));
    }

    #[test]
    fn only_the_latest_write_follows_one_that_hung() {
        let writer = Writer::default();
        let (thaw, thawed) = mpsc::channel::<()>();
        let (record, recorded) = mpsc::channel();

        let first = record.clone();
        writer.run(Duration::ZERO, move || {
            first.send(1).unwrap();
            thawed.recv().map_err(io::Error::other)
        });
        assert_eq!(recorded.recv(), Ok(1));

        for number in [2, 3] {
            let record = record.clone();
            let write = move || record.send(number).map_err(io::Error::other);
            assert!(writer.run(Duration::from_millis(1), write).is_none());
        }

        assert_eq!(writer.has_succeeded(), None);
        thaw.send(()).unwrap();
        assert_eq!(recorded.recv(), Ok(3));
        wait_for_writers();
        assert_eq!(writer.has_succeeded(), Some(true));

        assert!(matches!(writer.run(LONG, || Err(io::Error::other("full"))), Some(Err(_))));
        wait_for_writers();
        assert_eq!(writer.has_succeeded(), Some(false));
    }
}
