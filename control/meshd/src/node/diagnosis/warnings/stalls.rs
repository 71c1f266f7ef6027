//! Warns of an operation that hangs. The leader gives a node with this warning no new tasks.

use std::{fs, path::Path, time::Duration};

use mesh_control::warnings::Kind;
use mesh_executor::persist::stall::{self, Operation, Pending};
use tokio::task::{JoinHandle, spawn_blocking};

use super::finding::Finding;
use crate::options::Options;

/// A busy disk, or one that is frozen for a snapshot, answers sooner.
const STALLED_AFTER: Duration = Duration::from_secs(10);
/// The number of polls between two tests of the directories.
const TEST_EVERY: u64 = 9;

#[derive(Default)]
pub(super) struct Stalls {
    /// The latest test. No poll waits for it, and no other starts while it hangs.
    test: Option<JoinHandle<()>>,
}

impl Stalls {
    pub(super) fn test_directories(&mut self, options: &Options, poll: u64) {
        let is_running = self.test.as_ref().is_some_and(|test| !test.is_finished());
        if is_running || !poll.is_multiple_of(TEST_EVERY) {
            return;
        }

        let dirs = [
            options.state_dir.clone(),
            options.tasks_dir(),
            options.images_dir(),
            options.volumes_dir(),
            options.raft_dir(),
        ];
        self.test = Some(spawn_blocking(move || dirs.iter().for_each(|dir| test(dir))));
    }
}

/// Removes a directory that does not exist. That writes nothing, but waits like a write if the file
/// system is frozen.
fn test(dir: &Path) {
    let absent = dir.join(".absent");
    let _pending = Pending::write(&absent);
    let _ = fs::remove_dir(absent);
}

/// Names the oldest operation that hangs. The others probably wait for the same reason.
pub(super) fn poll() -> Option<Finding> {
    let (operation, age) = stall::pending(STALLED_AFTER).into_iter().next()?;
    let seconds = age.as_secs();

    let text = match operation {
        Operation::Write(dir) => format!(
            "a write in {} has hung for at least {seconds} s, so the node gets no new tasks, and \
             cannot stop or restart its own; check that disk with `dmesg`, or thaw it with \
             `fsfreeze -u`, and do not restart meshd until this warning has ended; after a \
             reboot, older network rules may apply until a manager answers",
            dir.display()
        ),
        Operation::Program(name) => format!(
            "{name} has hung for at least {seconds} s, so the node's network does not follow the \
             cluster, and it gets no new tasks; meshd kills it after a minute and tries again, and \
             `dmesg` may say why it hangs"
        ),
    };
    // After a pause of the machine, the first poll may find an operation that is about to end.
    Some(Finding::new(Kind::Stalled, 2, "", &text))
}
