//! A file that begins with all there is, with each change behind that: to keep a change costs the
//! same, however much is kept.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write as _},
    path::PathBuf,
};

use crate::contract::write_atomic;

/// Changes take at least this much before the file is made anew.
const CHANGES_BYTES: usize = 256 << 10;

/// See the module. Who reads the file stops at a change that a crash cut off.
#[derive(Debug)]
pub struct Journal {
    path: PathBuf,
    /// Takes changes, and how much more of them. `None`: the file has to be made anew first.
    open: Option<(File, usize)>,
}

impl Journal {
    /// The first change makes the file anew: what is there may end in half a change.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self { path, open: None }
    }

    /// Keeps a change. `all`: what there is with it, for when the file is made anew. After an error
    /// the next call makes up for it.
    ///
    /// # Errors
    /// Those of the file system and of `all`.
    pub fn keep(
        &mut self,
        change: &[u8],
        all: impl FnOnce() -> io::Result<Vec<u8>>,
    ) -> io::Result<()> {
        if let Some((mut file, room)) = self.open.take()
            && let Some(room) = room.checked_sub(change.len())
        {
            file.write_all(change)?;
            self.open = Some((file, room));
            return Ok(());
        }
        let all = all()?;
        write_atomic(&self.path, &all)?;
        let file = OpenOptions::new().append(true).open(&self.path)?;
        // It stays in proportion to what is kept.
        self.open = Some((file, all.len().max(CHANGES_BYTES)));
        Ok(())
    }

    /// Makes what was kept last over a power cut. After an error the next change makes the file
    /// anew: the kernel may have dropped what it could not write.
    ///
    /// # Errors
    /// Those of the file system.
    pub fn sync(&mut self) -> io::Result<()> {
        if let Some((file, room)) = self.open.take() {
            file.sync_data()?;
            self.open = Some((file, room));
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
        let whole = "whole ".repeat(1000);
        let mut written = 0;
        let mut all = || {
            written += 1;
            Ok(whole.clone().into_bytes())
        };
        journal.keep(b"one ", &mut all).unwrap_err();
        fs::create_dir_all(&dir).unwrap();
        journal.keep(b"two ", &mut all).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), whole, "what failed is made up for");
        journal.keep(b"three ", &mut all).unwrap();
        journal.keep(b"four ", &mut all).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), whole.clone() + "three four ");
        let change = [b'x'; 1000];
        for _ in 0..1000 {
            journal.keep(&change, &mut all).unwrap();
            assert!(fs::metadata(&path).unwrap().len() <= (whole.len() + CHANGES_BYTES) as u64);
        }
        assert_eq!(written, 2 + 1000 * 1000 / CHANGES_BYTES);
        fs::remove_dir_all(&dir).unwrap();
    }
}
