//! Keeps the persisted records and settings in step with those in use, also after a failed write.

use std::{path::PathBuf, sync::Arc};

use mesh_executor::persist::{RETRY, note};
use mesh_types::record::Delta;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, watch},
    task::block_in_place,
};

use crate::node::{
    base::persist::{self, PersistedRecords, Settings, sets_rules},
    network::records::Records,
};

/// Writes a member's records and settings. Each write first moves tokio's other tasks off its
/// thread, because the runtime has few threads and raft's heartbeats must not wait for the disk.
pub(super) struct Persister {
    dir: PathBuf,
    records: Arc<Records>,
    settings: watch::Receiver<Arc<Settings>>,
    files: Mutex<Files>,
    failed: Notify,
}

struct Files {
    records: PersistedRecords,
    records_failed: bool,
    settings_failed: bool,
}

impl Persister {
    pub(super) fn new(
        dir: PathBuf,
        records: Arc<Records>,
        settings: watch::Receiver<Arc<Settings>>,
    ) -> Self {
        let file = PersistedRecords::new(&dir);
        let files = Files { records: file, records_failed: false, settings_failed: false };
        Self { dir, records, settings, files: Mutex::new(files), failed: Notify::new() }
    }

    /// Applies a delta to the records in use, and persists it.
    ///
    /// Rules of network policy are persisted first. Otherwise a daemon that died in between would
    /// put the earlier rules back into the kernel. Other changes do not wait for the disk.
    pub(super) fn apply(&self, delta: Delta) {
        if sets_rules(&delta) {
            self.save_records(|file| {
                file.append(&delta, || {
                    let mut all = self.records.as_sent();
                    Arc::make_mut(&mut all).apply(delta.clone());
                    all
                })
            });
            self.records.apply(delta);
        } else {
            self.records.apply(delta.clone());
            self.save_records(|file| file.append(&delta, || self.records.as_sent()));
        }
    }

    pub(super) fn save_settings(&self) {
        let settings = Arc::clone(&self.settings.borrow());
        let result = block_in_place(|| persist::save_settings(&self.dir, &settings));
        self.files.lock().settings_failed = self.has_failed(persist::SETTINGS, result);
    }

    /// Repeats the writes that failed, until they succeed. Never returns.
    pub(super) async fn retry(&self) {
        loop {
            self.failed.notified().await;
            tokio::time::sleep(RETRY).await;
            if self.files.lock().records_failed {
                self.save_records(|file| file.rewrite(&self.records.as_sent()));
            }
            if self.files.lock().settings_failed {
                self.save_settings();
            }
        }
    }

    fn save_records(&self, write: impl FnOnce(&mut PersistedRecords) -> anyhow::Result<()>) {
        let mut files = self.files.lock();
        let result = block_in_place(|| write(&mut files.records));
        files.records_failed = self.has_failed(persist::RECORDS, result);
    }

    fn has_failed(&self, file: &str, result: anyhow::Result<()>) -> bool {
        let result = result.map_err(|error| error.root_cause().to_string());
        let has_failed = note(&self.dir.join(file), result).is_none();
        if has_failed {
            self.failed.notify_one();
        }
        has_failed
    }
}
