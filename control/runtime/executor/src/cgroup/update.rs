//! Changes to the cgroups of a running container: freezing, and new limits.

use std::{fs, io, path::PathBuf};

use super::{Cgroup, Plan, field};

impl Cgroup {
    /// Asks the kernel to freeze or thaw the task's processes. The shim keeps running.
    pub(crate) fn set_frozen(&self, frozen: bool) -> io::Result<()> {
        fs::write(self.task().join("cgroup.freeze"), if frozen { "1" } else { "0" })
    }

    /// Whether the task has processes, and all of them are frozen.
    pub(crate) fn is_frozen(&self) -> bool {
        let events = fs::read_to_string(self.task().join("cgroup.events")).unwrap_or_default();
        ["populated", "frozen"].iter().all(|key| field(&events, key) == Some(1))
    }

    /// Applies the resource limits in `plan` to a running task. Limits that `plan` omits stay as
    /// they are.
    ///
    /// `twins` are the task's cgroup v1 directories. `lifts_pids` removes the limit on processes,
    /// which is the only limit that the API can remove.
    pub(crate) fn update(
        &self,
        plan: &Plan,
        twins: &[PathBuf],
        lifts_pids: bool,
    ) -> io::Result<()> {
        if let Some(twin) = plan.twins.iter().find(|twin| !twins.contains(twin)) {
            return Err(io::Error::other(format!(
                "the container was started outside {}: stop it before you update it",
                twin.display()
            )));
        }
        let find = |name: &str| {
            let dirs = twins.iter().cloned().chain([self.task()]);
            dirs.map(|dir| dir.join(name)).find(|file| file.exists())
        };
        // Lift the combined limit on memory and swap first, since cgroup v1 refuses a memory limit
        // above it.
        let mut lifted = None;
        if let Some(file) = find("memory.memsw.limit_in_bytes") {
            let before = fs::read(&file)?;
            fs::write(&file, "-1")?;
            lifted = Some((file, before));
        }
        plan.apply(self).inspect_err(|_| {
            if let Some((file, before)) = lifted {
                let _ = fs::write(file, before);
            }
        })?;
        find("pids.max").filter(|_| lifts_pids).map_or(Ok(()), |file| fs::write(file, "max"))
    }
}
