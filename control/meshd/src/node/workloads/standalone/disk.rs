//! The containers' records on disk: one file per container, with one line of JSON per version.
//!
//! The last complete line is the current version. Appending cannot harm the earlier lines, so a
//! change needs a sync only if the change itself must survive a power cut. Removing a container
//! needs no free space, and leaves no copy of its environment variables behind. All functions
//! block.

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write as _},
    path::{Path, PathBuf},
};

use mesh_executor::persist::{reserve, temporary, write_atomic, write_unsynced};
use mesh_local::Container;
use mesh_types::TaskId;

const EXTENSION: &str = "jsonl";
/// Once a file has about this many versions, it is rewritten with only the latest.
const VERSIONS_MAX: u64 = 16;
/// A running container has disk space for this many more versions, so that its stop, its exit and
/// its removal can be recorded on a full disk.
const VERSIONS_RESERVED: u64 = 4;

/// The directory of the records. It is created with the first container.
#[derive(Debug, Clone)]
pub(crate) struct Disk(pub(crate) PathBuf);

impl Disk {
    pub(crate) fn path(&self, id: TaskId) -> PathBuf {
        self.0.join(format!("{id}.{EXTENSION}"))
    }

    /// Reads all containers, and removes the files of writes that a crash cut short.
    fn load(&self) -> io::Result<Vec<Container>> {
        let entries = match fs::read_dir(&self.0) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            entries => entries?,
        };
        let mut containers = Vec::new();
        for entry in entries {
            let path = entry?.path();
            let name = path.file_name().and_then(|name| name.to_str()?.split_once('.'));
            let Some(id) = name.and_then(|(id, _)| id.parse().ok()) else { continue };
            if path == self.path(id) {
                containers.extend(read(&path, id));
            } else if path == temporary(&self.path(id)) {
                let _ = fs::remove_file(path);
            }
        }
        Ok(containers)
    }

    /// Like [`Self::load`], with a placeholder for each `expected` container that has no record.
    pub(crate) fn load_expecting(
        &self,
        mut expected: BTreeSet<TaskId>,
    ) -> io::Result<Vec<Container>> {
        let mut containers = self.load()?;
        for container in &containers {
            expected.remove(&container.id);
        }
        for id in expected {
            let container = damaged(&self.path(id), id, "the file is missing or empty");
            // Save a placeholder for the container whose file was lost. A failed write is harmless,
            // since the daemon creates the placeholder again at its next start.
            let _ = self.create(&container);
            containers.push(container);
        }
        Ok(containers)
    }

    /// Creates a container's file, with the first version of its record. If that fails, no file is
    /// left behind.
    pub(super) fn create(&self, container: &Container) -> io::Result<()> {
        if !self.0.is_dir() {
            fs::create_dir_all(&self.0)?;
            self.0.parent().map_or(Ok(()), |parent| File::open(parent)?.sync_all())?;
        }
        self.replace(container).inspect_err(|_| drop(self.remove(container.id)))
    }

    /// Appends a new version of a container's record to its file. If that fails, the previous
    /// version stays valid.
    pub(super) fn append(&self, container: &Container, sync: bool) -> io::Result<()> {
        // Start with a line break. A crash may have left an incomplete last line in the file, and
        // the new JSON must not become part of that line.
        let mut line = vec![b'\n'];
        serde_json::to_writer(&mut line, container)?;
        let open = || {
            let file = OpenOptions::new().append(true).open(self.path(container.id))?;
            file.metadata().map(|metadata| (file, metadata.len()))
        };
        let line_length = line.len() as u64;
        // If the file cannot be replaced, append to it after all, in the reserved space.
        let is_replaced =
            open()?.1 >= VERSIONS_MAX * line_length && self.replace(container).is_ok();
        let (mut file, length) = open()?;
        if !is_replaced {
            let written = file.write_all(&line);
            let synced = written.and_then(|()| if sync { file.sync_data() } else { Ok(()) });
            synced.inspect_err(|_| drop(file.set_len(length)))?;
        }
        if container.state.phase.is_active() && !container.spec.auto_remove {
            reserve(&file, length, (1 + VERSIONS_RESERVED) * line_length);
        }
        Ok(())
    }

    pub(super) fn remove(&self, id: TaskId) -> io::Result<()> {
        fs::remove_file(self.path(id))
    }

    fn replace(&self, container: &Container) -> io::Result<()> {
        let (path, line) = (self.path(container.id), serde_json::to_vec(container)?);
        let write = if container.spec.auto_remove { write_unsynced } else { write_atomic };
        write(&path, &line)
    }
}

/// Reads a container's latest version. An unreadable file yields a container marked as damaged, so
/// that the other containers still load.
fn read(path: &Path, id: TaskId) -> Option<Container> {
    let bytes = match fs::read(path) {
        Ok(bytes) => bytes,
        Err(error) => return Some(damaged(path, id, &error.to_string())),
    };
    // After a power cut, a file that was never synced can be empty or full of zeros. Discard such a
    // file.
    if bytes.iter().all(|byte| *byte == 0) {
        let _ = fs::remove_file(path);
        return None;
    }
    let lines = bytes.rsplit(|byte| *byte == b'\n');
    let mut versions = lines.filter_map(|line| serde_json::from_slice::<Container>(line).ok());
    let latest = versions.find(|container| container.id == id);
    Some(latest.unwrap_or_else(|| damaged(path, id, "no line is a complete version")))
}

fn damaged(path: &Path, id: TaskId, reason: &str) -> Container {
    tracing::error!(
        path = %path.display(),
        reason,
        "a container's record is damaged: save its files with `docker cp`, then remove it"
    );
    Container::damaged(id)
}

#[cfg(test)]
mod tests {
    use mesh_local::Spec;

    use super::*;

    const ID: TaskId = TaskId::from_bits(7);

    fn named(name: &str) -> Container {
        Container::new(ID, name.to_owned(), Spec::default(), 1)
    }

    fn disk() -> (tempfile::TempDir, Disk) {
        let dir = tempfile::tempdir().unwrap();
        let disk = Disk(dir.path().join("records"));
        assert_eq!(disk.load().unwrap(), []);
        disk.create(&named("first")).unwrap();
        (dir, disk)
    }

    #[test]
    fn the_last_version_counts_and_the_file_stays_small() {
        let (_dir, disk) = disk();
        for number in 0..3 * VERSIONS_MAX {
            let container = named(&format!("box{number:02}"));
            disk.append(&container, false).unwrap();
            assert_eq!(disk.load().unwrap(), [container]);
            let lines = fs::read_to_string(disk.path(ID)).unwrap().lines().count();
            assert!(lines as u64 <= VERSIONS_MAX + 1);
        }
    }

    #[test]
    fn a_torn_line_costs_only_its_own_version() {
        let (_dir, disk) = disk();
        disk.append(&named("torn"), false).unwrap();
        let bytes = fs::read(disk.path(ID)).unwrap();
        fs::write(disk.path(ID), &bytes[..bytes.len() - 9]).unwrap();
        assert_eq!(disk.load().unwrap(), [named("first")]);
        disk.append(&named("third"), true).unwrap();
        assert_eq!(disk.load().unwrap(), [named("third")]);
    }

    #[test]
    fn a_damaged_record_keeps_its_container_and_an_empty_file_is_removed() {
        let (_dir, disk) = disk();
        fs::write(disk.path(ID), "rubbish").unwrap();
        assert_eq!(disk.load().unwrap(), [Container::damaged(ID)]);
        fs::write(disk.path(ID), [0; 64]).unwrap();
        fs::write(temporary(&disk.path(ID)), "{").unwrap();
        assert_eq!(disk.load().unwrap(), []);
        assert_eq!(fs::read_dir(&disk.0).unwrap().count(), 0);
    }

    #[test]
    fn an_unreadable_or_missing_record_affects_only_its_container() {
        let (_dir, disk) = disk();
        let [unreadable, missing] = [8, 9].map(TaskId::from_bits);
        fs::create_dir(disk.path(unreadable)).unwrap();
        let mut found = disk.load_expecting([ID, missing].into()).unwrap();
        found.sort_by_key(|container| container.id);
        assert_eq!(
            found,
            [named("first"), Container::damaged(unreadable), Container::damaged(missing)]
        );
    }
}
