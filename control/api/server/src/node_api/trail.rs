//! One node's audit trail. Records wait in bounded queues, so that no request waits for the disk.

mod files;

use std::{
    io, mem,
    net::IpAddr,
    path::Path,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
};

use jiff::Timestamp;
use mesh_types::audit::{AuditPage, AuditRecord, AuditRequest, AuditResult, RECORDS_MAX};
use parking_lot::Mutex;
use tokio::{runtime::Handle, task::spawn_blocking};

use self::files::{FILE_BYTES, Files};
use crate::error::ApiError;

/// The maximum number of audit records per [`Class`] that are queued for writing.
const QUEUED_MAX: usize = 4096;
/// The maximum size of each text in a record, in bytes.
pub(crate) const TEXT_MAX: usize = 300;
/// The `tracing` target of audit records. Neither the log's filter nor its rate limit applies to
/// it.
pub const AUDIT: &str = "audit";
/// The `tracing` target for rejected requests and logins. Anybody can cause a flood of those, so
/// this target is rate-limited.
const AUDIT_LIMITED: &str = "audit::limited";

/// A category of audit records. Each has its own queue and files, so a flood in one category cannot
/// push out the records of another.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Class {
    /// Requests on the node's unix socket, except refused or invalid ones.
    Local,
    /// Admins' requests, except refused or invalid ones.
    Admins,
    /// Deployers' requests, except refused or invalid ones.
    Deployers,
    /// Forwarded connections, of which ordinary use makes many.
    Forwards,
    /// Requests that were refused or invalid.
    Rejected,
    /// Refused connections, logins, and requests to renew a certificate. The last two belong here
    /// because even a viewer can request them, and so could flood another category.
    Logins,
}

impl Class {
    const ALL: [Self; 6] =
        [Self::Local, Self::Admins, Self::Deployers, Self::Forwards, Self::Rejected, Self::Logins];

    fn name(self) -> &'static str {
        match self {
            Self::Local => "local",
            Self::Admins => "admins",
            Self::Deployers => "deployers",
            Self::Forwards => "forwards",
            Self::Rejected => "rejected",
            Self::Logins => "logins",
        }
    }
}

/// The queue and the files for one [`Class`] of audit records.
#[derive(Debug)]
struct Journal {
    class: Class,
    /// Whether every record is also written to the daemon's log.
    to_log: bool,
    queue: Mutex<Vec<AuditRecord>>,
    files: Mutex<Files>,
    unstored: AtomicU64,
}

/// The audit trail of this node. Clones share it.
#[derive(Debug, Clone)]
pub struct Trail(Arc<[Journal; Class::ALL.len()]>);

impl Trail {
    /// Opens the audit trail in `dir`, keeping existing records. The directory is created when the
    /// first record is written. With `to_log`, each record also goes to the daemon's log.
    #[must_use]
    pub fn new(dir: &Path, to_log: bool) -> Self {
        Self(Arc::new(Class::ALL.map(|class| Journal {
            class,
            to_log,
            queue: Mutex::default(),
            files: Mutex::new(Files {
                dir: dir.into(),
                name: class.name(),
                file_bytes: FILE_BYTES,
            }),
            unstored: AtomicU64::new(0),
        })))
    }

    /// Records that the remote API has turned a client away.
    pub fn record_login(&self, from: IpAddr, error: &ApiError) {
        let record = AuditRecord {
            user: format!("address:{}", from.to_canonical()),
            action: "user login".to_owned(),
            status: Some(error.status.as_u16()),
            reason: error.message.clone(),
            ..AuditRecord::default()
        };
        self.record(Class::Logins, record);
    }

    /// Fills in an audit record's time and result, and queues it for writing.
    pub(crate) fn record(&self, class: Class, mut record: AuditRecord) {
        let AuditRecord { object, reason, details, .. } = &mut record;
        details.values_mut().chain([object, reason]).for_each(shorten);
        record.result = AuditResult::of(record.status);
        let journal = &self.0[class as usize];
        if journal.to_log {
            journal.log(&record);
        }
        let mut queue = journal.queue.lock();
        if queue.len() >= QUEUED_MAX {
            drop(queue);
            return journal.report_unstored(&record, &io::Error::other("the disk is too slow"));
        }
        // The clock is read under the lock, so that the files are in chronological order.
        record.time_nano = Timestamp::now().as_nanosecond().try_into().unwrap_or(i64::MAX);
        queue.push(record);
        // If the queue was not empty, a flush is already scheduled.
        if queue.len() == 1
            && let Ok(runtime) = Handle::try_current()
        {
            let trail = self.clone();
            runtime.spawn_blocking(move || trail.0[class as usize].flush());
        }
    }

    /// Writes the queued records.
    pub async fn flush(&self) {
        let trail = self.clone();
        // This fails only if the tokio runtime is shutting down.
        let _ = spawn_blocking(move || trail.0.iter().for_each(Journal::flush)).await;
    }

    /// Searches the audit trail. Queued records are written first, so the search covers every
    /// request that has been answered.
    ///
    /// # Errors
    /// The files cannot be read.
    pub async fn read(&self, request: AuditRequest) -> io::Result<AuditPage> {
        let (trail, limit) = (self.clone(), request.limit.min(RECORDS_MAX));
        let search = move || -> io::Result<AuditPage> {
            let mut page = AuditPage::default();
            for journal in trail.0.iter() {
                journal.flush();
                let opened = journal.files.lock().open_all()?;
                // Ask for one record more than the limit, to learn whether the page is truncated.
                page.merge(files::search(opened, &request, limit + 1)?, limit);
                page.unstored += journal.unstored.load(Ordering::Relaxed);
            }
            Ok(page)
        };
        spawn_blocking(search).await?.map_err(|error| {
            io::Error::new(error.kind(), format!("cannot read the audit trail: {error}"))
        })
    }
}

impl Journal {
    fn flush(&self) {
        // Lock the files before taking the batch, so that a concurrent flush cannot write later
        // records first.
        let mut files = self.files.lock();
        let batch = mem::take(&mut *self.queue.lock());
        for record in batch {
            if let Err(error) = files.append(&record) {
                self.report_unstored(&record, &error);
            }
        }
    }

    /// Counts and logs a record that could not be stored. The request does not fail, because the
    /// API is needed to free space on a full disk.
    fn report_unstored(&self, record: &AuditRecord, error: &io::Error) {
        self.unstored.fetch_add(1, Ordering::Relaxed);
        tracing::warn!(%error, "cannot store an audit record; writing it only to the log");
        if !self.to_log {
            self.log(record);
        }
    }

    fn log(&self, record: &AuditRecord) {
        let AuditRecord { user, action, object, details, result, status, reason, .. } = record;
        let details = serde_json::to_string(details).ok().filter(|_| !details.is_empty());
        let (result, reason) = (result.name(), (!reason.is_empty()).then_some(reason));
        match self.class {
            Class::Local | Class::Admins | Class::Deployers | Class::Forwards => {
                tracing::info!(target: AUDIT, user, object, details, result, status, "{action}");
            }
            Class::Rejected | Class::Logins => tracing::info!(
                target: AUDIT_LIMITED, user, object, details, result, status, reason, "{action}"
            ),
        }
    }
}

fn shorten(text: &mut String) {
    if text.len() > TEXT_MAX {
        let end = (0..=TEXT_MAX).rfind(|at| text.is_char_boundary(*at)).unwrap_or(0);
        *text = format!("{}…", &text[..end]);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record_for(object: &str) -> AuditRecord {
        AuditRecord { object: object.to_owned(), ..AuditRecord::default() }
    }

    async fn read(trail: &Trail) -> AuditPage {
        trail.read(AuditRequest { limit: 1000, ..AuditRequest::default() }).await.unwrap()
    }

    #[tokio::test]
    async fn a_write_outlasts_a_flood_of_refusals_and_a_restart() {
        let dir = tempfile::tempdir().unwrap();
        let trail = Trail::new(dir.path(), false);
        trail.0.iter().for_each(|journal| journal.files.lock().file_bytes = 1000);
        trail.record(Class::Deployers, record_for("web"));
        (0..100).for_each(|_| trail.record(Class::Rejected, record_for(&"é.€".repeat(9000))));
        trail.flush().await;
        let records = read(&Trail::new(dir.path(), false)).await.records;
        assert_eq!(records[0].object, "web");
        assert!(records.len() < 20 && records[1].object.ends_with('…'), "{records:?}");
    }

    #[tokio::test]
    async fn records_that_cannot_be_stored_are_counted() {
        let dir = tempfile::tempdir().unwrap();
        let trail = Trail::new(&dir.path().join("state/audit"), false);
        trail.record(Class::Local, record_for("lost"));
        trail.flush().await;
        std::fs::create_dir(dir.path().join("state")).unwrap();
        trail.record(Class::Local, record_for("kept"));
        let page = read(&trail).await;
        assert_eq!((page.unstored, page.records.len()), (1, 1));
    }
}
