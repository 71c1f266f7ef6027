//! The node's tasks on disk, so that a restarted meshd goes on without a manager: an array with all
//! of them, then a line for each change.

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

/// A task as it is from now on; nothing: it is forgotten.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Change {
    pub(super) task: TaskId,
    pub(super) kept: Option<Kept>,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Shelf {
    tasks: BTreeMap<TaskId, Kept>,
    journal: Journal,
    /// The file lacks something: the last write failed.
    failed: bool,
}

impl Shelf {
    /// Reads what was kept.
    ///
    /// # Errors
    /// When it cannot be read.
    pub(super) fn open(path: PathBuf) -> anyhow::Result<Self> {
        let tasks = match std::fs::read(&path) {
            Ok(bytes) => read(&path, &bytes)?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => BTreeMap::new(),
            Err(error) => return Err(error).context(format!("cannot read {}", path.display())),
        };
        Ok(Self { tasks, journal: Journal::new(path), failed: false })
    }

    /// What is kept.
    pub(super) fn tasks(&self) -> impl Iterator<Item = &Kept> {
        self.tasks.values()
    }

    /// Keeps changes over a restart of meshd; whether they need a [`sync`](Self::sync), too. What
    /// fails is made up for by the next call.
    ///
    /// # Errors
    /// Those of the file system.
    pub(super) fn keep(&mut self, mut changes: Vec<Change>) -> io::Result<bool> {
        changes.retain(|change| self.tasks.get(&change.task) != change.kept.as_ref());
        if changes.is_empty() && !self.failed {
            return Ok(false);
        }
        let mut lines = Vec::new();
        // A power cut ends all that runs here, however far it was. Which tasks there are must last,
        // which have begun, and which of those a shutdown stopped: these and the others start
        // after it.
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

    /// Keeps them over a power cut, too.
    ///
    /// # Errors
    /// As [`Self::keep`].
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
            // Cut off by a crash.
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
            Shelf::open(self.path()).unwrap().tasks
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
        let mut shelf = Shelf::open(dir.path()).unwrap();
        let mut grown = Vec::new();
        for count in [10, 1000] {
            shelf.keep((0..count).map(|id| kept(id, TaskState::Starting)).collect()).unwrap();
            let before = size(&dir);
            assert!(!shelf.keep(vec![kept(5, TaskState::Running)]).unwrap(), "a power cut ends it");
            grown.push(size(&dir) - before);
            shelf.keep(vec![kept(5, TaskState::Running)]).unwrap();
            assert_eq!(size(&dir) - before, grown[grown.len() - 1], "nothing new is not written");
            assert_eq!(dir.read(), shelf.tasks);
        }
        let gone = Change { task: TaskId::from_bits(1), kept: None };
        assert!(shelf.keep(vec![gone]).unwrap(), "which tasks there are must last");
        shelf.sync().unwrap();
        assert_eq!((dir.read().len(), &dir.read()), (999, &shelf.tasks));
        assert!(grown[0] > 0 && grown[0] == grown[1], "{grown:?}");
    }

    #[test]
    fn a_change_that_was_cut_off_is_left_out_and_the_rest_is_there() {
        let dir = Dir::new("torn");
        let mut shelf = Shelf::open(dir.path()).unwrap();
        shelf.keep(vec![kept(1, TaskState::Accepted), kept(2, TaskState::Accepted)]).unwrap();
        let before = shelf.tasks.clone();
        shelf.keep(vec![kept(1, TaskState::Running)]).unwrap();
        let bytes = std::fs::read(dir.path()).unwrap();
        std::fs::write(dir.path(), &bytes[..bytes.len() - 9]).unwrap();
        assert_eq!(dir.read(), before);
        // What comes next does not hang on to half a line.
        let mut shelf = Shelf::open(dir.path()).unwrap();
        shelf.keep(vec![kept(2, TaskState::Running)]).unwrap();
        assert_eq!(dir.read(), shelf.tasks);
    }

    #[test]
    fn what_could_not_be_written_comes_with_the_next_change() {
        let dir = Dir::new("failed");
        let mut shelf = Shelf::open(dir.path()).unwrap();
        std::fs::remove_dir_all(&dir.0).unwrap();
        shelf.keep(vec![kept(1, TaskState::Accepted)]).unwrap_err();
        std::fs::create_dir_all(&dir.0).unwrap();
        shelf.keep(Vec::new()).unwrap();
        assert_eq!(dir.read(), shelf.tasks);
        assert_eq!(dir.read().len(), 1);
    }

    #[test]
    fn that_a_task_has_begun_lasts_over_a_power_cut() {
        use TaskState::{Accepted, Preparing, Ready, Running, Starting};
        let dir = Dir::new("begun");
        let mut shelf = Shelf::open(dir.path()).unwrap();
        let states = [Accepted, Preparing, Ready, Starting, Running];
        let synced = states.map(|state| shelf.keep(vec![kept(1, state)]).unwrap());
        assert_eq!(synced, [true, false, false, true, false]);
    }
}
