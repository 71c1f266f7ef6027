//! Brings the data of older releases into the form of this one.
//!
//! A rise runs the migration of each level that it passes, whether it comes from the log or from a
//! restore. Rises are replayed like any entry, so what a released migration does must not change.

pub(crate) mod legacy_causes;
mod level_4;
mod level_5;
mod level_6;

use super::{ApplyContext, Store};
use crate::level::Level;

impl Store {
    /// Raises the level, and derives what the new level records from the objects that exist.
    pub(super) fn raise_level(&mut self, at: ApplyContext, level: Level) {
        let before = self.level;
        self.level = before.max(level);

        if !before.limits_deployers() {
            self.limit_deployers();
        }
        if !before.has_homes() && level.has_homes() {
            self.learn_homes(at);
        }
        if !before.awaits_address_release() && level.awaits_address_release() {
            self.note_silent_standbys(at);
        }
        if !before.has_holds() && level.has_holds() {
            self.rename_ignored_labels(at);
            self.note_first_holds(at);
            self.mark_scratch_homes();
        }
    }
}

impl Level {
    fn has_holds(self) -> bool {
        self.get() >= 6
    }
}
