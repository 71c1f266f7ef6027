//! Replaces a file so that a reader finds the old or the new content, never a part, and notices
//! writes that hang.

#![forbid(unsafe_code)]

pub mod stall;

use std::{
    fs::{self, File, Permissions},
    io::{self, Write as _},
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
};

/// The file that is written first by default, and then renamed to `path`.
#[must_use]
pub fn temporary(path: &Path) -> PathBuf {
    path.with_added_extension("new")
}

/// One replacement of a file. By default it outlasts a power cut, because the file is synced before
/// the rename and its directory after it.
#[derive(Debug)]
#[must_use]
pub struct Replacement<'a> {
    path: &'a Path,
    via: Option<PathBuf>,
    mode: Option<u32>,
    is_synced: bool,
}

impl<'a> Replacement<'a> {
    /// Prepares to replace or create the file at `path`.
    pub fn of(path: &'a Path) -> Self {
        Self { path, via: None, mode: None, is_synced: true }
    }

    /// Writes to this path first, in place of [`temporary`]. Writers that may run at once each need
    /// their own. Whatever has that name is removed, so nobody can redirect the write by a link.
    pub fn via(self, temporary: PathBuf) -> Self {
        Self { via: Some(temporary), ..self }
    }

    /// Gives the file these permissions, before it has any content.
    pub fn mode(self, mode: u32) -> Self {
        Self { mode: Some(mode), ..self }
    }

    /// Does not wait for the disk. Use it for files that mean nothing after a reboot.
    pub fn unsynced(self) -> Self {
        Self { is_synced: false, ..self }
    }

    /// Makes `bytes` the content. Space that was reserved in the [`temporary`] file is used.
    ///
    /// # Errors
    /// File system errors. The temporary file is then removed.
    pub fn write(self, bytes: &[u8]) -> io::Result<()> {
        let fill = |mut file: &File| file.write_all(bytes).and(file.set_len(bytes.len() as u64));
        self.replace(fill).map(drop)
    }

    /// Lets `fill` write the content into an empty file, and returns that file.
    ///
    /// # Errors
    /// As for [`Self::write`], and those of `fill`.
    pub fn write_with(self, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
        self.replace(|file| file.set_len(0).and_then(|()| fill(file)))
    }

    fn replace(self, fill: impl FnOnce(&File) -> io::Result<()>) -> io::Result<File> {
        let _pending = stall::Pending::write(self.path);

        let mut options = File::options();
        // Truncating would free the space that is reserved for this write.
        options.read(true).write(true).create(true).truncate(false);
        if let Some(via) = &self.via {
            let _ = fs::remove_file(via);
            options.create_new(true);
        }
        // A file that a crash has left keeps its permissions. One that is new needs no `chmod`,
        // which some file systems refuse.
        let chmod = self.mode.filter(|_| self.via.is_none());
        let temporary = self.via.unwrap_or_else(|| temporary(self.path));
        let file = options.mode(self.mode.unwrap_or(0o666)).open(&temporary)?;
        let sync = |file: &File| if self.is_synced { file.sync_all() } else { Ok(()) };
        (chmod.map_or(Ok(()), |mode| file.set_permissions(Permissions::from_mode(mode))))
            .and_then(|()| fill(&file))
            .and_then(|()| sync(&file))
            .and_then(|()| fs::rename(&temporary, self.path))
            .inspect_err(|_| drop(fs::remove_file(&temporary)))?;
        if self.is_synced {
            let parent = self.path.parent().filter(|it| !it.as_os_str().is_empty());
            File::open(parent.unwrap_or(Path::new(".")))?.sync_all()?;
        }
        Ok(file)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_leaves_the_old_content_and_no_other_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("state");
        Replacement::of(&path).write(b"old").unwrap();
        let fill = |mut file: &File| file.write_all(b"n").and(Err(io::Error::other("full")));
        Replacement::of(&path).write_with(fill).unwrap_err();
        assert_eq!(fs::read(&path).unwrap(), b"old");
        assert_eq!(fs::read_dir(&dir).unwrap().count(), 1);
    }

    #[test]
    fn a_leftover_gives_neither_content_nor_permissions() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("key");
        fs::write(temporary(&path), "a longer write that a crash cut short").unwrap();
        Replacement::of(&path).mode(0o600).write(b"new").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"new");
        assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    }

    #[test]
    fn a_link_does_not_redirect_the_write() {
        let dir = tempfile::tempdir().unwrap();
        let [path, via, other] = ["key", "draft", "other"].map(|it| dir.path().join(it));
        std::os::unix::fs::symlink(&other, &via).unwrap();
        Replacement::of(&path).via(via).write(b"new").unwrap();
        assert!(fs::symlink_metadata(&path).unwrap().is_file() && !other.exists());
    }
}
