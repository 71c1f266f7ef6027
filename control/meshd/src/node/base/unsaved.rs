//! Lets the next daemon know that the kernel has newer records than the disk.
//!
//! The mark is an empty directory beside the pins, named after the revision. So it needs no disk,
//! and lasts as long as the state that it describes.

use std::{
    fs,
    path::{Path, PathBuf},
};

use mesh_types::{Revision, record::RecordSet};

/// The revision of the records in use, while their file may lack it.
#[derive(Debug)]
pub(crate) struct UnsavedMark(PathBuf);

impl UnsavedMark {
    pub(crate) fn new(pin_dir: &Path) -> Self {
        Self(pin_dir.join("unsaved"))
    }

    pub(crate) fn set(&self, revision: Revision) {
        let path = |number: u64| self.0.join(number.to_string());
        let result = match self.get() {
            Some(before) => fs::rename(path(before), path(revision.get())),
            None => fs::create_dir_all(path(revision.get())),
        };

        if let Err(error) = result {
            tracing::error!(path = %self.0.display(), %error, "cannot mark the records as unsaved");
        }
    }

    /// Also removes the directory of the pins, if the mark was the last thing in it.
    pub(crate) fn clear(&self) {
        if fs::remove_dir_all(&self.0).is_ok() {
            let _ = self.0.parent().map(fs::remove_dir);
        }
    }

    /// Whether these records would undo changes that the kernel has.
    pub(crate) fn outdates(&self, persisted: &RecordSet) -> bool {
        self.get().is_some_and(|marked| marked > persisted.revision.get())
    }

    /// Returns no records in place of outdated ones. The data plane then leaves the tasks' rules
    /// alone until a manager answers.
    pub(crate) fn unless_outdated(&self, persisted: RecordSet) -> RecordSet {
        if self.outdates(&persisted) {
            tracing::warn!("the persisted records are older than the kernel's, and are not used");
            return RecordSet::default();
        }
        persisted
    }

    fn get(&self) -> Option<u64> {
        let mut entries = fs::read_dir(&self.0).ok()?.flatten();
        entries.find_map(|entry| entry.file_name().to_str()?.parse().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn records_count_once_their_late_write_has_ended() {
        let dir = tempfile::tempdir().unwrap();
        let mark = UnsavedMark::new(dir.path());
        let at =
            |number| RecordSet { revision: Revision::new(number).unwrap(), ..RecordSet::default() };

        for number in [7, 9, 9] {
            mark.set(at(number).revision);
        }
        assert_eq!(mark.unless_outdated(at(7)), RecordSet::default());
        assert_eq!(mark.unless_outdated(at(9)), at(9));

        mark.clear();
        assert!(!mark.outdates(&at(7)));
    }
}
