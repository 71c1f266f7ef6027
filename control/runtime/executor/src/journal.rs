//! A file that holds a snapshot followed by appended changes, so that the cost of persisting a
//! change does not depend on the size of the state.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    path::PathBuf,
};

use crate::persist::{stall::Pending, write_atomic};

/// The journal is compacted into a new snapshot only after at least this many bytes of changes have
/// been appended.
const CHANGES_BYTES: usize = 256 << 10;

/// The writer of a journal file. Readers must stop at a change that a crash truncated.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    /// The open file, and how many more bytes may be appended before it is replaced by a fresh
    /// snapshot. `None` if the next change must write such a snapshot.
    open: Option<(File, usize)>,
}

impl Journal {
    /// Creates the writer without opening the file. The first change then rewrites the file instead
    /// of appending, because an existing file may end in a truncated change.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, open: None }
    }

    /// Persists a change. `snapshot` returns a snapshot that includes the change, and is called if
    /// the file is rewritten. After an error, the next call rewrites the file.
    ///
    /// # Errors
    /// File system errors, and errors of `snapshot`.
    pub fn persist(
        &mut self,
        change: &[u8],
        snapshot: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        if let Some((mut file, budget)) = self.open.take()
            && let Some(budget) = budget.checked_sub(change.len())
        {
            let _pending = Pending::write(&self.path);
            file.write_all(change)?;
            self.open = Some((file, budget));
            return Ok(());
        }
        let bytes = snapshot()?;
        write_atomic(&self.path, &bytes)?;
        let file = OpenOptions::new().append(true).open(&self.path)?;
        // Rewrite the file again once the appended changes outgrow the snapshot. This keeps the
        // file's size proportional to the snapshot's.
        self.open = Some((file, bytes.len().max(CHANGES_BYTES)));
        Ok(())
    }

    /// Makes the written changes survive a power cut. After an error the next change rewrites the
    /// file, because the kernel may have dropped the data that it could not write.
    ///
    /// # Errors
    /// File system errors.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some((file, budget)) = self.open.take() {
            let _pending = Pending::write(&self.path);
            file.sync_data()?;
            self.open = Some((file, budget));
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    #[test]
    fn a_change_costs_its_own_size_and_the_file_stays_in_proportion() {
        let dir = std::env::temp_dir().join(format!("mesh-journal-{}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        let path = dir.join("file");
        let mut journal = Journal::new(path.clone());
        let state = "whole ".repeat(1000);
        let mut written = 0;
        let mut snapshot = || {
            written += 1;
            Ok(state.clone().into_bytes())
        };
        journal.persist(b"one ", &mut snapshot).unwrap_err();
        fs::create_dir_all(&dir).unwrap();
        journal.persist(b"two ", &mut snapshot).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), state, "a failure causes a rewrite");
        journal.persist(b"three ", &mut snapshot).unwrap();
        journal.persist(b"four ", &mut snapshot).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), state.clone() + "three four ");
        let change = [b'x'; 1000];
        for _ in 0..1000 {
            journal.persist(&change, &mut snapshot).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= (state.len() + CHANGES_BYTES) as u64);
        }
        assert_eq!(written, 2 + 1000 * 1000 / CHANGES_BYTES);
        fs::remove_dir_all(&dir).unwrap();
    }
}
