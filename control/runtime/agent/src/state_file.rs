//! Persists the node's tasks, so that a restarted meshd can continue without a manager. The file
//! holds a JSON array of all tasks, followed by one line per change.

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use anyhow::Context;
use mesh_executor::journal::Journal;
use mesh_types::{TaskId, task::TaskState};
use serde::{Deserialize, Serialize};

use super::core::PersistedTask;

/// A task's new state. If `persisted` is `None`, the task is removed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) task: TaskId,
    #[serde(rename = "kept")]
    pub(super) persisted: Option<PersistedTask>,
}

/// The state file and a copy of its tasks in memory.
#[derive(Debug)]
pub(super) struct StateFile {
    tasks: BTreeMap<TaskId, PersistedTask>,
    path: PathBuf,
    journal: Journal,
    /// The last write or sync failed, so the file is incomplete.
    failed: bool,
}

impl StateFile {
    /// Reads the persisted tasks.
    ///
    /// # Errors
    /// When the file is unreadable or damaged.
    pub(super) fn open(path: PathBuf) -> anyhow::Result<Self> {
        let tasks = match std::fs::read(&path) {
            Ok(bytes) => read(&path, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(error).context(format!("cannot read {}", path.display())),
        };
        Ok(Self { tasks, journal: Journal::new(path.clone()), path, failed: false })
    }

    /// The persisted tasks.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &PersistedTask> {
        self.tasks.values()
    }

    /// Writes changes so that they survive a restart of meshd. Returns whether they also need a
    /// [`sync`](Self::sync). If the write fails, the next call writes the missing changes too.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(super) fn persist(&mut self, mut changes: Vec<Change>) -> io::Result<bool> {
        changes.retain(|change| self.tasks.get(&change.task) != change.persisted.as_ref());
        if changes.is_empty() && !self.failed {
            return Ok(false);
        }
        let mut lines = Vec::new();
        // Most changes need no fsync, because a power cut ends every task anyway. After a boot, the
        // agent starts only the tasks that never started and those that it stopped for the
        // machine's shutdown. So only three facts must be durable: a task's assignment, whether it
        // has started, and whether a shutdown stopped it.
        let has_started = |persisted: &PersistedTask| persisted.status.state >= TaskState::Starting;
        let mut needs_sync = false;
        for change in changes {
            serde_json::to_writer(&mut lines, &change)?;
            lines.push(b'\n');
            let [before, after] =
                [self.tasks.get(&change.task), change.persisted.as_ref()].map(|persisted| {
                    persisted.map(|persisted| {
                        (&persisted.assignment, has_started(persisted), persisted.interrupted)
                    })
                });
            needs_sync |= before != after;
            match change.persisted {
                Some(persisted) => self.tasks.insert(change.task, persisted),
                None => self.tasks.remove(&change.task),
            };
        }
        let tasks = &self.tasks;
        let snapshot = || -> io::Result<Vec<u8>> {
            let mut snapshot = serde_json::to_vec(&tasks.values().collect::<Vec<_>>())?;
            snapshot.push(b'\n');
            Ok(snapshot)
        };
        let written = self.journal.persist(&lines, snapshot);
        self.failed = written.is_err();
        written.map(|()| needs_sync)
    }

    /// Rewrites the file, so that no trace of removed tasks remains. Without tasks, the
    /// file is deleted.
    ///
    /// # Errors
    /// As [`Self::persist`].
    pub(super) fn purge(&mut self) -> io::Result<()> {
        (self.journal, self.failed) = (Journal::new(self.path.clone()), !self.tasks.is_empty());
        if self.tasks.is_empty() && self.path.exists() {
            return std::fs::remove_file(&self.path);
        }
        self.persist(Vec::new()).map(drop)
    }

    /// Writes the changes that an earlier failure left out, and makes all survive a power cut.
    ///
    /// # Errors
    /// As [`Self::persist`].
    pub(super) fn sync(&mut self) -> io::Result<()> {
        self.persist(Vec::new())?;
        let synced = self.journal.sync();
        self.failed |= synced.is_err();
        synced
    }
}

fn read(path: &Path, bytes: &[u8]) -> anyhow::Result<BTreeMap<TaskId, PersistedTask>> {
    let mut values = serde_json::Deserializer::from_slice(bytes);
    let snapshot = Vec::<PersistedTask>::deserialize(&mut values).with_context(|| {
        let path = path.display();
        format!("{path} is damaged: move it away, and a manager will assign the tasks again")
    })?;
    let mut tasks: BTreeMap<TaskId, PersistedTask> =
        snapshot.into_iter().map(|persisted| (persisted.assignment.id, persisted)).collect();
    for change in values.into_iter::<Change>() {
        match change {
            Ok(Change { task, persisted: Some(persisted) }) => drop(tasks.insert(task, persisted)),
            Ok(Change { task, persisted: None }) => drop(tasks.remove(&task)),
            // A crash truncated this line. Keep the changes before it.
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the latest task changes are lost");
                break;
            }
        }
    }
    Ok(tasks)
}

#[cfg(test)]
#[path = "../../../../tests/frozen/files.rs"]
mod frozen;

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskStatus;

    use super::*;
    use crate::core::tests::task;

    #[test]
    fn the_file_of_each_release_is_read_to_its_end() {
        let files = frozen::of_manager("agent.json");
        assert!(files.len() >= 6);

        for (release, bytes) in files {
            let tasks = read(Path::new(release), &bytes).unwrap();
            assert!(!tasks.is_empty(), "{release}");

            // `read` takes a change that it does not understand for a truncated one.
            for line in str::from_utf8(&bytes).unwrap().lines().skip(1) {
                serde_json::from_str::<Change>(line).expect(release);
            }
        }
    }

    struct Dir(PathBuf);

    impl Dir {
        fn new(name: &str) -> Self {
            let dir =
                std::env::temp_dir().join(format!("mesh-state-file-{}-{name}", std::process::id()));
            let _ = std::fs::remove_dir_all(&dir);
            std::fs::create_dir_all(&dir).unwrap();
            Self(dir)
        }

        fn path(&self) -> PathBuf {
            self.0.join("agent.json")
        }

        fn read(&self) -> BTreeMap<TaskId, PersistedTask> {
            StateFile::open(self.path()).unwrap().tasks
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn change(id: u128, state: TaskState) -> Change {
        let status = TaskStatus { state, ..TaskStatus::default() };
        let assignment = task(id, TaskState::Running);
        let persisted = serde_json::json!({ "assignment": assignment, "status": status });
        Change { task: assignment.id, persisted: serde_json::from_value(persisted).unwrap() }
    }

    fn size(dir: &Dir) -> u64 {
        std::fs::metadata(dir.path()).unwrap().len()
    }

    #[test]
    fn a_change_costs_the_same_among_many_tasks() {
        let dir = Dir::new("cost");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        let mut growth = Vec::new();
        for count in [10, 1000] {
            state_file
                .persist((0..count).map(|id| change(id, TaskState::Starting)).collect())
                .unwrap();
            let before = size(&dir);
            assert!(
                !state_file.persist(vec![change(5, TaskState::Running)]).unwrap(),
                "this change needs no sync"
            );
            growth.push(size(&dir) - before);
            state_file.persist(vec![change(5, TaskState::Running)]).unwrap();
            assert_eq!(size(&dir) - before, growth[growth.len() - 1], "a no-op is not written");
            assert_eq!(dir.read(), state_file.tasks);
        }
        let removal = Change { task: TaskId::from_bits(1), persisted: None };
        assert!(state_file.persist(vec![removal]).unwrap(), "a removal needs a sync");
        state_file.sync().unwrap();
        assert_eq!((dir.read().len(), &dir.read()), (999, &state_file.tasks));
        assert!(growth[0] > 0 && growth[0] == growth[1], "{growth:?}");
    }

    #[test]
    fn a_truncated_change_is_skipped_and_earlier_changes_survive() {
        let dir = Dir::new("torn");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        state_file
            .persist(vec![change(1, TaskState::Accepted), change(2, TaskState::Accepted)])
            .unwrap();
        let before = state_file.tasks.clone();
        state_file.persist(vec![change(1, TaskState::Running)]).unwrap();
        let bytes = std::fs::read(dir.path()).unwrap();
        std::fs::write(dir.path(), &bytes[..bytes.len() - 9]).unwrap();
        assert_eq!(dir.read(), before);
        // The next change must not be appended to the truncated line.
        let mut state_file = StateFile::open(dir.path()).unwrap();
        state_file.persist(vec![change(2, TaskState::Running)]).unwrap();
        assert_eq!(dir.read(), state_file.tasks);
    }

    #[test]
    fn the_next_change_makes_up_for_a_failed_write() {
        let dir = Dir::new("failed");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        std::fs::remove_dir_all(&dir.0).unwrap();
        state_file.persist(vec![change(1, TaskState::Accepted)]).unwrap_err();
        std::fs::create_dir_all(&dir.0).unwrap();
        state_file.persist(Vec::new()).unwrap();
        assert_eq!(dir.read(), state_file.tasks);
        assert_eq!(dir.read().len(), 1);
    }

    #[test]
    fn a_tasks_start_survives_a_power_cut() {
        use TaskState::{Accepted, Preparing, Ready, Running, Starting};
        let dir = Dir::new("begun");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        let states = [Accepted, Preparing, Ready, Starting, Running];
        let synced = states.map(|state| state_file.persist(vec![change(1, state)]).unwrap());
        assert_eq!(synced, [true, false, false, true, false]);
    }
}
