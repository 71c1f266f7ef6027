//! Remembers the holders of outgoing addresses, so that a restart interrupts no connection.

use mesh_net_types::egress::Holders;

use super::state_file::{HOLDERS, StateFile, read_persisted};
use crate::Config;

#[derive(Debug)]
pub(super) struct SavedHolders {
    pub(super) file: StateFile,
    /// What the file has, unless it is stale.
    pub(super) holders: Holders,
}

impl SavedHolders {
    pub(super) fn read(config: &Config) -> Self {
        let file = StateFile::new(config, HOLDERS).unsynced();
        Self { holders: read_persisted(&file.path), file }
    }

    pub(super) fn persist(&mut self, holders: Holders) {
        if holders != self.holders || self.file.is_stale() {
            self.file.write(&holders);
            self.holders = holders;
        }
    }
}
