//! Keeps the script of each of our tables beside the pins, so that a process without the records
//! can undo a firewall's reload.
//!
//! A reload may also bring back a copy that was saved with the host's rules long ago. The kernel
//! gives each new table a new handle, so a backup begins with the handle of the true table.

use std::path::Path;

use super::Nft;
use crate::{PinnedBytes, bpf::nft_pins, error::OpError};

/// The script that makes one table. It exists only while that table should. All calls must come
/// from the table's namespace.
#[derive(Debug)]
pub(crate) struct Backup {
    pub(crate) table: (&'static str, &'static str),
    pin: PinnedBytes,
    /// The handle of a table that needs no repair either: the one found first, or made by
    /// [`Self::restore`].
    accepted: Option<u64>,
}

impl Backup {
    pub(crate) fn new(pin_dir: &Path, table: (&'static str, &'static str)) -> Self {
        let (family, name) = table;
        let path = nft_pins(pin_dir).join(format!("{family}-{name}"));
        Self { table, pin: PinnedBytes::new(path), accepted: None }
    }

    /// Saves the script of the present table. That works without a backup, so a failure is only
    /// logged, and [`Self::ensure`] tries again.
    pub(crate) fn save(&self, script: &str) {
        if let Err(error) = self.write(script) {
            let (family, name) = self.table;
            tracing::warn!(%error, "cannot back up the nft table {family} {name}");
            self.remove();
        }
    }

    /// Saves the script unless one is saved.
    pub(crate) fn ensure(&self, script: impl FnOnce() -> String) {
        if !self.pin.exists() {
            self.save(&script());
        }
    }

    pub(crate) fn remove(&self) {
        self.pin.remove();
    }

    /// Call this before a script runs, so that no crash leaves outdated rules to be restored.
    pub(crate) fn remove_unless(&self, script: &str) {
        if self.read().is_none_or(|(_, saved)| saved != script) {
            self.remove();
        }
    }

    /// Leaves the present table alone from now on.
    pub(crate) fn accept(&mut self) -> Result<(), OpError> {
        self.accepted = self.handle()?;
        Ok(())
    }

    /// Whether the table is missing or replaced.
    pub(crate) fn is_needed(&self) -> Result<bool, OpError> {
        Ok(self.repair()?.is_some())
    }

    /// Loads the script if it is needed, with `ending` in the same transaction. Returns whether it
    /// did.
    pub(crate) fn restore(&mut self, ending: &str) -> Result<bool, OpError> {
        let Some(script) = self.repair()? else { return Ok(false) };

        match super::run(&(script + ending)) {
            Ok(()) => self.accept().map(|()| true),
            Err(error) if self.is_needed()? => Err(error),
            Err(_) => Ok(false),
        }
    }

    fn repair(&self) -> Result<Option<String>, OpError> {
        // In this order, the script is never older than the table.
        let present = self.handle()?;
        let Some((saved, script)) = self.read() else { return Ok(None) };

        // If the engine is faster, this command fails the transaction, and its table stays.
        let (family, name) = self.table;
        let first = match present {
            Some(handle) if handle == saved || present == self.accepted => return Ok(None),
            Some(handle) => format!("delete table {family} handle {handle}"),
            None => format!("create table {family} {name}"),
        };
        Ok(Some(format!("{first}\n{script}")))
    }

    fn handle(&self) -> Result<Option<u64>, OpError> {
        Nft::open(self.table)?.handle()
    }

    fn write(&self, script: &str) -> Result<(), OpError> {
        // No table has the handle 0.
        let handle = self.handle()?.unwrap_or(0);
        Ok(self.pin.write(&[&handle.to_ne_bytes(), script.as_bytes()].concat())?)
    }

    fn read(&self) -> Option<(u64, String)> {
        let bytes = self.pin.read().ok()?;
        let (handle, script) = bytes.split_first_chunk()?;
        Some((u64::from_ne_bytes(*handle), str::from_utf8(script).ok()?.to_owned()))
    }
}
