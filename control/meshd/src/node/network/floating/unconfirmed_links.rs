//! Persists [`Election::unconfirmed_links`], so that the warning of a dead link outlasts a restart.
//!
//! [`Election::unconfirmed_links`]: mesh_dataplane::floating::election::Election::unconfirmed_links

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::Duration,
};

use mesh_executor::persist::{stall::Writer, write_atomic};

use crate::node::base::persist::UNCONFIRMED_LINKS;

pub(super) struct UnconfirmedLinks {
    path: PathBuf,
    /// The names that the file has, or gets by the latest write.
    names: Vec<String>,
    /// `None` until the names have changed.
    writer: Option<Writer>,
    has_failed: bool,
}

impl UnconfirmedLinks {
    pub(super) fn read(state_dir: &Path) -> Self {
        let path = state_dir.join(UNCONFIRMED_LINKS);

        let names = read_names(&path).unwrap_or_else(|error| {
            tracing::warn!(path = %path.display(), %error, "ignoring an unreadable state file");
            Vec::new()
        });
        Self { path, names, writer: None, has_failed: false }
    }

    pub(super) fn names(&self) -> Vec<String> {
        self.names.clone()
    }

    /// Begins a write if the names have changed, or the last write has failed. The election must
    /// not wait for a disk, so only the next call learns the result.
    pub(super) fn persist<'a>(&mut self, names: impl Iterator<Item = &'a str>) {
        if let Some(has_succeeded) = self.writer.as_ref().and_then(Writer::has_succeeded) {
            self.has_failed = !has_succeeded;
        }

        let names = Vec::from_iter(names.map(str::to_owned));
        if names == self.names && !self.has_failed {
            return;
        }
        self.names.clone_from(&names);

        let path = self.path.clone();
        let is_retry = self.has_failed;
        let write = move || {
            let written = write_names(&path, &names);
            if !is_retry && let Err(error) = &written {
                tracing::warn!(path = %path.display(), %error, "cannot write a state file");
            }
            written
        };
        self.writer.get_or_insert_default().run(Duration::ZERO, write);
    }

    /// Whether [`Self::persist`] has nothing left to repeat or to report.
    pub(super) fn is_written(&self) -> bool {
        let is_done = |writer: &Writer| writer.has_succeeded() == Some(true);
        !self.has_failed && self.writer.as_ref().is_none_or(is_done)
    }

    /// The file, if the last write that has ended has failed.
    pub(super) fn unwritable(&self) -> Option<&Path> {
        self.has_failed.then_some(&self.path)
    }
}

fn read_names(path: &Path) -> io::Result<Vec<String>> {
    match fs::read(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(Vec::new()),
        read => Ok(serde_json::from_slice(&read?)?),
    }
}

fn write_names(path: &Path, names: &[String]) -> io::Result<()> {
    if !names.is_empty() {
        return write_atomic(path, &serde_json::to_vec(names)?);
    }

    // A full disk must not keep the warning, and a removal needs no space.
    match fs::remove_file(path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Persists the names, and waits for the write.
    fn persist(links: &mut UnconfirmedLinks, names: &[&str]) {
        links.persist(names.iter().copied());

        while links.writer.as_ref().is_some_and(|writer| writer.has_succeeded().is_none()) {
            std::thread::yield_now();
        }
    }

    #[test]
    fn a_failed_write_is_reported_and_repeated() {
        let dir = std::env::temp_dir().join(format!("meshd-unconfirmed-{}", std::process::id()));
        let mut links = UnconfirmedLinks::read(&dir);

        persist(&mut links, &["eth1"]);
        persist(&mut links, &["eth1"]);
        assert_eq!(links.unwritable(), Some(dir.join(UNCONFIRMED_LINKS).as_path()));

        fs::create_dir(&dir).unwrap();
        persist(&mut links, &["eth1"]);
        persist(&mut links, &["eth1"]);
        assert_eq!(links.unwritable(), None);
        assert_eq!(UnconfirmedLinks::read(&dir).names(), ["eth1"]);

        persist(&mut links, &[]);
        fs::remove_dir(&dir).expect("no file is left");
    }
}
