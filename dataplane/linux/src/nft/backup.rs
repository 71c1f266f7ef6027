//! Keeps the script of each of our tables beside the pins, so that a process without the records
//! can undo a firewall's flush.

use std::path::Path;

use super::Nft;
use crate::{PinnedBytes, bpf::nft_pins, error::OpError};

/// The script that makes one table. It exists only while that table should.
#[derive(Debug)]
pub(crate) struct Backup {
    table: (&'static str, &'static str),
    script: PinnedBytes,
}

impl Backup {
    pub(crate) fn new(pin_dir: &Path, table: (&'static str, &'static str)) -> Self {
        let (family, name) = table;
        let path = nft_pins(pin_dir).join(format!("{family}-{name}"));
        Self { table, script: PinnedBytes::new(path) }
    }

    /// Saves the script unless one is saved. The table works without it, so a failure is only
    /// logged, and the next call tries again.
    pub(crate) fn ensure(&self, script: impl FnOnce() -> String) {
        if self.script.exists() {
            return;
        }

        if let Err(error) = self.script.write(script().as_bytes()) {
            tracing::warn!(%error, table = ?self.table, "cannot back up an nft table");
            self.remove();
        }
    }

    /// Call this before the table changes, so that no crash leaves outdated rules to be restored.
    pub(crate) fn remove(&self) {
        self.script.remove();
    }

    /// Whether the calling thread's namespace should have the table, and lacks it.
    pub(crate) fn is_needed(&self) -> Result<bool, OpError> {
        Ok(Nft::open(self.table)?.is_absent() && self.script.exists())
    }

    /// Creates the table if it is needed. Returns whether it did.
    pub(crate) fn restore(&self) -> Result<bool, OpError> {
        if !self.is_needed()? {
            return Ok(false);
        }

        match self.create() {
            Err(error) if self.is_needed()? => Err(error),
            outcome => Ok(outcome.is_ok()),
        }
    }

    fn create(&self) -> Result<(), OpError> {
        let (family, name) = self.table;
        let script = self.script.read()?;

        // If the engine was faster, `create` fails the transaction, and the newer table stays.
        super::run(&format!("create table {family} {name}\n{}", String::from_utf8_lossy(&script)))
    }
}
