//! Persists a short list in the background, for callers that must not wait for a disk.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use mesh_executor::persist::{note, stall::Writer, write_atomic};
use serde::{Serialize, de::DeserializeOwned};

/// A list in a JSON file. The file exists only while the list has items.
pub(crate) struct ListFile<T> {
    path: PathBuf,
    /// The items that the file has, or gets by the latest write.
    items: Vec<T>,
    /// `None` until the items have changed.
    writer: Option<Writer>,
}

impl<T: Clone + PartialEq + Serialize + DeserializeOwned + Send + 'static> ListFile<T> {
    /// Reads the list. A file that cannot be read counts as empty.
    pub(crate) fn read(path: PathBuf) -> Self {
        let items = read_items(&path).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "ignoring an unreadable state file");
            Vec::new()
        });

        Self { path, items, writer: None }
    }

    pub(crate) fn items(&self) -> Vec<T> {
        self.items.clone()
    }

    /// Begins a write if the items have changed, or the last write has failed. A failure shows in
    /// `status` for as long as the calls go on.
    pub(crate) fn persist(&mut self, items: Vec<T>) {
        let has_failed = self.writer.as_ref().and_then(Writer::has_succeeded) == Some(false);
        if items == self.items && !has_failed {
            return;
        }
        self.items.clone_from(&items);

        let path = self.path.clone();
        let write = move || {
            let written = write_items(&path, &items);
            note(&path, written.as_ref());
            written
        };
        self.writer.get_or_insert_default().run(Duration::ZERO, write);
    }

    /// Whether [`Self::persist`] has nothing left to repeat.
    pub(crate) fn is_written(&self) -> bool {
        self.writer.as_ref().is_none_or(|writer| writer.has_succeeded() == Some(true))
    }
}

fn read_items<T: DeserializeOwned>(path: &Path) -> io::Result<Vec<T>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

fn write_items<T: Serialize>(path: &Path, items: &[T]) -> io::Result<()> {
    if !items.is_empty() {
        return write_atomic(path, &serde_json::to_vec(items)?);
    }

    // A full disk must not keep the old items, and a removal needs no space.
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use mesh_executor::persist::failing;

    use super::*;

    /// Persists the items, and waits for the write.
    fn persist(file: &mut ListFile<u8>, items: &[u8]) {
        file.persist(items.to_vec());

        while file.writer.as_ref().is_some_and(|writer| writer.has_succeeded().is_none()) {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_failed_write_is_reported_and_repeated() {
        let dir = std::env::temp_dir().join(format!("meshd-list-file-{}", std::process::id()));
        let path = dir.join("list.json");
        let mut file = ListFile::read(path.clone());

        persist(&mut file, &[1]);
        assert!(!file.is_written());
        assert_eq!(failing().map(|(path, _)| path), Some(path.clone()));

        fs::create_dir(&dir).unwrap();
        persist(&mut file, &[1]);
        assert!(file.is_written());
        assert_eq!(failing(), None);
        assert_eq!(ListFile::<u8>::read(path).items(), [1]);

        persist(&mut file, &[]);
        fs::remove_dir(&dir).expect("no file is left");
    }
}
