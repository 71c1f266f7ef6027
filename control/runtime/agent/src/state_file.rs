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

use super::core::Kept;

/// A task's new state. If `kept` is `None`, the task is removed.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) task: TaskId,
    pub(super) kept: Option<Kept>,
}

/// The state file and a copy of its tasks in memory.
#[derive(Debug)]
pub(super) struct StateFile {
    tasks: BTreeMap<TaskId, Kept>,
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
    pub(super) fn tasks(&self) -> impl Iterator<Item = &Kept> {
        self.tasks.values()
    }

    /// Writes changes so that they survive a restart of meshd. Returns whether they also need a
    /// [`sync`](Self::sync). The next call makes up for a failed write.
    ///
    /// # Errors
    /// When the file cannot be written.
    pub(super) fn persist(&mut self, mut changes: Vec<Change>) -> io::Result<bool> {
        changes.retain(|change| self.tasks.get(&change.task) != change.kept.as_ref());
        if changes.is_empty() && !self.failed {
            return Ok(false);
        }
        let mut lines = Vec::new();
        // A power cut ends every task, whatever its state. So only three facts need a sync: which
        // tasks are assigned, which have started, and which were stopped by a shutdown. Tasks that
        // were stopped that way, or never started, start after the boot.
        let begun = |kept: &Kept| kept.status.state >= TaskState::Starting;
        let mut lasts = false;
        for change in changes {
            serde_json::to_writer(&mut lines, &change)?;
            lines.push(b'\n');
            let [before, now] = [self.tasks.get(&change.task), change.kept.as_ref()]
                .map(|kept| kept.map(|kept| (&kept.assignment, begun(kept), kept.interrupted)));
            lasts |= before != now;
            match change.kept {
                Some(kept) => self.tasks.insert(change.task, kept),
                None => self.tasks.remove(&change.task),
            };
        }
        let tasks = &self.tasks;
        let all = || -> io::Result<Vec<u8>> {
            let mut all = serde_json::to_vec(&tasks.values().collect::<Vec<_>>())?;
            all.push(b'\n');
            Ok(all)
        };
        let kept = self.journal.keep(&lines, all);
        self.failed = kept.is_err();
        kept.map(|()| lasts)
    }

    /// Writes the file anew, so that nothing of the removed tasks stays in it. Without tasks, the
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

    /// Makes the written changes survive a power cut.
    ///
    /// # Errors
    /// As [`Self::persist`].
    pub(super) fn sync(&mut self) -> io::Result<()> {
        let synced = self.journal.sync();
        self.failed |= synced.is_err();
        synced
    }
}

fn read(path: &Path, bytes: &[u8]) -> anyhow::Result<BTreeMap<TaskId, Kept>> {
    let mut values = serde_json::Deserializer::from_slice(bytes);
    let all = Vec::<Kept>::deserialize(&mut values).with_context(|| {
        let path = path.display();
        format!("{path} is damaged: move it away, and tasks are taken over from a manager")
    })?;
    let mut tasks: BTreeMap<TaskId, Kept> =
        all.into_iter().map(|kept| (kept.assignment.id, kept)).collect();
    for change in values.into_iter::<Change>() {
        match change {
            Ok(Change { task, kept: Some(kept) }) => drop(tasks.insert(task, kept)),
            Ok(Change { task, kept: None }) => drop(tasks.remove(&task)),
            // A crash truncated the line.
            Err(error) => {
                tracing::warn!(path = %path.display(), %error, "the last changes of tasks are lost");
                break;
            }
        }
    }
    Ok(tasks)
}

#[cfg(test)]
mod tests {
    use mesh_types::task::TaskStatus;

    use super::*;
    use crate::core::tests::task;

    struct Dir(PathBuf);

    impl Dir {
        fn new(name: &str) -> Self {
            let dir =
                std::env::temp_dir().join(format!("mesh-shelf-{}-{name}", std::process::id()));
            let _ = std::fs::remove_dir_all(&dir);
            std::fs::create_dir_all(&dir).unwrap();
            Self(dir)
        }

        fn path(&self) -> PathBuf {
            self.0.join("agent.json")
        }

        fn read(&self) -> BTreeMap<TaskId, Kept> {
            StateFile::open(self.path()).unwrap().tasks
        }
    }

    impl Drop for Dir {
        fn drop(&mut self) {
            let _ = std::fs::remove_dir_all(&self.0);
        }
    }

    fn kept(id: u128, state: TaskState) -> Change {
        let status = TaskStatus { state, ..TaskStatus::default() };
        let assignment = task(id, TaskState::Running);
        let kept = serde_json::json!({ "assignment": assignment, "status": status });
        Change { task: assignment.id, kept: serde_json::from_value(kept).unwrap() }
    }

    fn size(dir: &Dir) -> u64 {
        std::fs::metadata(dir.path()).unwrap().len()
    }

    #[test]
    fn a_change_costs_the_same_among_many_tasks() {
        let dir = Dir::new("cost");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        let mut grown = Vec::new();
        for count in [10, 1000] {
            state_file
                .persist((0..count).map(|id| kept(id, TaskState::Starting)).collect())
                .unwrap();
            let before = size(&dir);
            assert!(
                !state_file.persist(vec![kept(5, TaskState::Running)]).unwrap(),
                "a power cut ends it"
            );
            grown.push(size(&dir) - before);
            state_file.persist(vec![kept(5, TaskState::Running)]).unwrap();
            assert_eq!(size(&dir) - before, grown[grown.len() - 1], "nothing new is not written");
            assert_eq!(dir.read(), state_file.tasks);
        }
        let gone = Change { task: TaskId::from_bits(1), kept: None };
        assert!(state_file.persist(vec![gone]).unwrap(), "which tasks there are must last");
        state_file.sync().unwrap();
        assert_eq!((dir.read().len(), &dir.read()), (999, &state_file.tasks));
        assert!(grown[0] > 0 && grown[0] == grown[1], "{grown:?}");
    }

    #[test]
    fn a_change_that_was_cut_off_is_left_out_and_the_rest_is_there() {
        let dir = Dir::new("torn");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        state_file
            .persist(vec![kept(1, TaskState::Accepted), kept(2, TaskState::Accepted)])
            .unwrap();
        let before = state_file.tasks.clone();
        state_file.persist(vec![kept(1, TaskState::Running)]).unwrap();
        let bytes = std::fs::read(dir.path()).unwrap();
        std::fs::write(dir.path(), &bytes[..bytes.len() - 9]).unwrap();
        assert_eq!(dir.read(), before);
        // The next change must not be appended to the truncated line.
        let mut state_file = StateFile::open(dir.path()).unwrap();
        state_file.persist(vec![kept(2, TaskState::Running)]).unwrap();
        assert_eq!(dir.read(), state_file.tasks);
    }

    #[test]
    fn the_next_change_makes_up_for_a_failed_write() {
        let dir = Dir::new("failed");
        let mut state_file = StateFile::open(dir.path()).unwrap();
        std::fs::remove_dir_all(&dir.0).unwrap();
        state_file.persist(vec![kept(1, TaskState::Accepted)]).unwrap_err();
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
        let synced = states.map(|state| state_file.persist(vec![kept(1, state)]).unwrap());
        assert_eq!(synced, [true, false, false, true, false]);
    }
}
