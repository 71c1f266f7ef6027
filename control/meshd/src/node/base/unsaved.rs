//! Keeps the records for the next daemon while the disk is full or stalled.
//!
//! The copy is pinned beside the maps. So it lasts as long as the kernel's state, which older
//! records would undo.

use std::{fs, io};

use mesh_driver::dataplane;
use mesh_linux::PinnedBytes;
use mesh_types::record::RecordSet;

use super::persist;
use crate::options::Options;

/// The records in use, while their file may lack some.
#[derive(Debug)]
pub(crate) struct UnsavedRecords(PinnedBytes);

impl UnsavedRecords {
    pub(crate) fn new(options: &Options) -> Self {
        Self(PinnedBytes::new(options.pin_dir.join("unsaved")))
    }

    pub(crate) fn exist(&self) -> bool {
        self.0.exists()
    }

    pub(crate) fn set(&self, records: &RecordSet) {
        if let Err(error) = persist::snapshot(records).and_then(|bytes| self.0.write(&bytes)) {
            tracing::error!(%error, "cannot keep the unsaved records in the kernel");
        }
    }

    pub(crate) fn clear(&self) {
        self.0.remove();
    }

    fn get(&self) -> io::Result<RecordSet> {
        rmp_serde::from_slice(&self.0.read()?).map_err(io::Error::other)
    }
}

/// The records that the previous daemon used last.
pub(crate) fn latest_records(options: &Options) -> RecordSet {
    let persisted = persist::records(&options.state_dir);
    let unsaved = UnsavedRecords::new(options);
    if !unsaved.exist() {
        return persisted;
    }

    match unsaved.get() {
        Ok(records) if records.revision >= persisted.revision => records,
        // Without records, the data plane leaves the tasks' rules alone until a manager answers. A
        // node without tasks has no rules to keep, and would stop forwarding.
        Err(error) if dataplane::serves_cluster(&options.state_dir) => {
            tracing::warn!(%error, "the latest records are lost, and older ones are not used");
            RecordSet::default()
        }
        Ok(_) | Err(_) => persisted,
    }
}

/// Deletes the copy, and the directory of the pins if that held nothing else.
pub(crate) fn remove(options: &Options) {
    let unsaved = UnsavedRecords::new(options);
    if unsaved.exist() {
        unsaved.clear();
        let _ = fs::remove_dir(&options.pin_dir);
    }
}
