//! Keeps the persisted records and settings in step with those in use, also after a write that
//! failed or hung.

use std::{io, path::PathBuf, sync::Arc, time::Duration};

use mesh_executor::persist::{
    RETRY, may_block, note,
    stall::{SHORT_WAIT, Writer},
};
use mesh_types::record::{Delta, RecordSet};
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use crate::node::{
    base::{
        persist::{self, PersistedRecords, Settings, sets_rules},
        unsaved::UnsavedRecords,
    },
    network::records::Records,
};

/// How long new rules and settings wait for the disk. After that it is safer to enforce the rules
/// unwritten than to keep the earlier ones.
const LONG_WAIT: Duration = Duration::from_secs(3);

/// Writes a member's records and settings. A stalled disk delays the session only once.
pub(super) struct Persister {
    dir: PathBuf,
    pinned: UnsavedRecords,
    records: Arc<Records>,
    settings: watch::Receiver<Arc<Settings>>,
    records_file: Arc<Mutex<PersistedRecords>>,
    records_writer: Writer,
    settings_writer: Writer,
    unsaved: Mutex<Unsaved>,
    failed: Notify,
}

/// What the files may lack.
#[derive(Clone, Copy, Default)]
struct Unsaved {
    records: bool,
    rules: bool,
    settings: bool,
}

impl Persister {
    pub(super) fn new(
        dir: PathBuf,
        pinned: UnsavedRecords,
        records: Arc<Records>,
        settings: watch::Receiver<Arc<Settings>>,
    ) -> Self {
        // What the previous daemon could not write must reach the disk even without a manager.
        let mut unsaved = Unsaved::default();
        let failed = Notify::new();
        if pinned.exist() && !records.current().nodes.is_empty() {
            unsaved.records = true;
            unsaved.rules = persist::records(&dir).policies != records.current().policies;
            failed.notify_one();
        }

        Self {
            records_file: Arc::new(Mutex::new(PersistedRecords::new(&dir))),
            dir,
            pinned,
            records,
            settings,
            records_writer: Writer::default(),
            settings_writer: Writer::default(),
            unsaved: Mutex::new(unsaved),
            failed,
        }
    }

    /// Applies a delta to the records in use, and persists it.
    ///
    /// Rules of network policy are first persisted, or else pinned. Otherwise a daemon that died in
    /// between would put the earlier rules back into the kernel. Other changes do not wait for the
    /// disk.
    pub(super) fn apply(&self, delta: Delta) {
        if sets_rules(&delta) {
            let before = self.records.as_sent();
            let change = delta.clone();
            self.save_records(Some(delta.clone()), move || {
                let mut all = RecordSet::clone(&before);
                all.apply(change.clone());
                Arc::new(all)
            });
            self.records.apply(delta);
        } else {
            self.records.apply(delta.clone());
            self.save_records_in_use(Some(delta));
        }
    }

    pub(super) fn save_settings(&self) {
        let settings = Arc::clone(&self.settings.borrow());
        let dir = self.dir.clone();
        let write = move || persist::save_settings(&dir, &settings).map_err(root_cause);

        let result = may_block(|| self.settings_writer.run(LONG_WAIT, write));
        self.note_settings(result);
    }

    fn note_settings(&self, result: Option<io::Result<()>>) {
        self.unsaved.lock().settings = self.needs_retry(persist::SETTINGS, result);
    }

    /// Repeats the writes that failed, until they succeed. Never returns.
    ///
    /// A write that was only late is not repeated, or a slow disk would never come to rest.
    pub(super) async fn retry(&self) {
        loop {
            self.failed.notified().await;
            tokio::time::sleep(RETRY).await;

            let unsaved = *self.unsaved.lock();
            if unsaved.records {
                match self.records_writer.has_succeeded() {
                    None => self.failed.notify_one(),
                    Some(false) => self.save_records_in_use(None),
                    Some(true) => self.note_records(Some(Ok(())), false),
                }
            }
            if unsaved.settings {
                match self.settings_writer.has_succeeded() {
                    None => self.failed.notify_one(),
                    Some(false) => self.save_settings(),
                    Some(true) => self.note_settings(Some(Ok(()))),
                }
            }
        }
    }

    fn save_records_in_use(&self, delta: Option<Delta>) {
        let records = Arc::clone(&self.records);
        self.save_records(delta, move || records.as_sent());
    }

    /// Appends `delta`, or writes `all` records if the file may lack an earlier one.
    fn save_records(
        &self,
        delta: Option<Delta>,
        all: impl Fn() -> Arc<RecordSet> + Clone + Send + 'static,
    ) {
        let before = *self.unsaved.lock();
        let has_rules = before.rules || delta.as_ref().is_some_and(sets_rules);

        let to_pin = all.clone();
        let pin = || may_block(|| self.pinned.set(&to_pin()));
        if before.records && delta.is_some() {
            pin();
        }

        let file = Arc::clone(&self.records_file);
        let write = move || {
            let mut file = file.lock();
            if let Some(delta) = delta
                && !before.records
            {
                return file.append(&delta, all).map_err(root_cause);
            }

            let result = file.rewrite(&all());
            if result.is_err() && has_rules {
                file.discard();
            }
            result.map_err(root_cause)
        };

        // A disk that is merely slow must get the time to catch up, or each retry would cause
        // another.
        let limit = if has_rules || before.records { LONG_WAIT } else { SHORT_WAIT };
        let result = may_block(|| self.records_writer.run(limit, write));

        if !before.records && !matches!(result, Some(Ok(()))) {
            pin();
        }
        self.note_records(result, has_rules);
    }

    fn note_records(&self, result: Option<io::Result<()>>, has_rules: bool) {
        let mut unsaved = self.unsaved.lock();
        unsaved.records = self.needs_retry(persist::RECORDS, result);
        unsaved.rules = unsaved.records && has_rules;

        if !unsaved.records {
            self.pinned.clear();
        }
    }

    /// A write that hangs has no result, and gets a warning of its own.
    fn needs_retry(&self, file: &str, result: Option<io::Result<()>>) -> bool {
        let needs_retry = result.and_then(|result| note(&self.dir.join(file), result)).is_none();
        if needs_retry {
            self.failed.notify_one();
        }
        needs_retry
    }
}

fn root_cause(error: anyhow::Error) -> io::Error {
    io::Error::other(error.root_cause().to_string())
}
