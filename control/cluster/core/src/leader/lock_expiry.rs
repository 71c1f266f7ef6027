//! Ends the volume locks that are no longer renewed, so that their services start again.

use std::collections::BTreeMap;

use mesh_types::LockId;

use crate::{
    command::{Command, VolumeChange},
    model::VolumeLock,
    store::Store,
};

const TIMEOUT_MS: u64 = VolumeLock::TIMEOUT.as_secs() * 1000;

/// For each lock, its last renewal and when this leader first saw that. The renewal's own time is
/// from the holder's clock, which may be wrong.
#[derive(Debug, Clone, Default)]
pub(super) struct Renewals(BTreeMap<LockId, (u64, u64)>);

impl Renewals {
    /// Returns the commands that end expired locks, and when the next lock expires.
    pub(super) fn expire(&mut self, store: &Store, now_ms: u64) -> (Vec<Command>, Option<u64>) {
        self.0.retain(|id, (renewed_ms, seen_ms)| {
            let lock = store.volume_locks.get(id);
            *seen_ms <= now_ms && lock.is_some_and(|lock| lock.renewed_ms == *renewed_ms)
        });

        let (mut commands, mut deadlines) = (Vec::new(), Vec::new());
        for (&id, lock) in &store.volume_locks {
            let (_, seen_ms) = self.0.entry(id).or_insert((lock.renewed_ms, now_ms));
            let deadline_ms = seen_ms.saturating_add(TIMEOUT_MS);
            if now_ms < deadline_ms {
                deadlines.push(deadline_ms);
            } else {
                commands.push(Command::ChangeVolumes(VolumeChange::Unlock { id }));
            }
        }
        (commands, deadlines.into_iter().min())
    }
}
