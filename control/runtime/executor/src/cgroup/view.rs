//! What a task sees under `/sys/fs/cgroup`: its own cgroups, where language runtimes look for their
//! limits.
//!
//! A task that has v1 cgroups gets the layout of a v1 host: a directory for each hierarchy, and its
//! v2 cgroup in `unified`. Any other task gets its v2 cgroup at `/sys/fs/cgroup` itself.

use std::{ffi::OsStr, fs, io, os::unix::fs::symlink, path::Path};

use nix::{
    mount::{MsFlags, mount},
    sched::{CloneFlags, unshare},
};

use super::Cgroup;

const MOUNT_POINT: &str = "/sys/fs/cgroup";

impl Cgroup {
    /// Hides all but the task's own cgroups from the calling process, by entering a new cgroup
    /// namespace and mounting them there. `flags` are extra mount flags.
    ///
    /// The process must already have joined this cgroup and the task's v1 cgroups.
    pub(crate) fn hide_others(&self, flags: MsFlags) -> Result<(), String> {
        // Read this before `unshare`, since the new cgroup namespace shows every path as `/`.
        let membership = fs::read_to_string("/proc/self/cgroup")
            .map_err(|error| format!("cannot read /proc/self/cgroup: {error}"))?;
        unshare(CloneFlags::CLONE_NEWCGROUP)
            .map_err(|error| format!("cannot create a cgroup namespace: {error}"))?;
        let twins = hierarchies_of_twins(&membership, self.path().file_name());
        // Ignore a failure: a security module may forbid these mounts, and most programs run well
        // without them.
        let _ = mount_all(&twins, flags);
        Ok(())
    }

    /// Mounts the roots of all hierarchies, for a process that stays in the node's cgroup
    /// namespace.
    pub(crate) fn show_all(flags: MsFlags) -> Result<(), String> {
        let failed = |error| format!("cannot mount the node's cgroups: {error}");
        let membership = fs::read_to_string("/proc/self/cgroup").map_err(failed)?;
        let hierarchies = membership.lines().filter_map(|line| line.split(':').nth(1));
        let hierarchies: Vec<_> = hierarchies.filter(|names| !names.is_empty()).collect();
        mount_all(&hierarchies, flags).map_err(failed)
    }
}

/// Returns the controllers of each v1 hierarchy in which the task has its own cgroup, called
/// `name`. `membership` is the text of `/proc/self/cgroup`.
///
/// The other hierarchies are left out because there the task shares the daemon's cgroup, which must
/// stay hidden from the task.
fn hierarchies_of_twins<'a>(membership: &'a str, name: Option<&OsStr>) -> Vec<&'a str> {
    let twin_controllers = |line: &'a str| {
        let (controllers, path) = line.split_once(':')?.1.split_once(':')?;
        (!controllers.is_empty() && Path::new(path).file_name() == name).then_some(controllers)
    };
    membership.lines().filter_map(twin_controllers).collect()
}

fn mount_all(hierarchies: &[&str], flags: MsFlags) -> io::Result<()> {
    let base_flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    let attach =
        |kind: &str, target: &Path, flags: MsFlags, options: Option<&str>| -> io::Result<()> {
            Ok(mount(Some(kind), target, Some(kind), base_flags | flags, options)?)
        };
    let root = Path::new(MOUNT_POINT);
    if hierarchies.is_empty() {
        return attach("cgroup2", root, flags, None);
    }
    attach("tmpfs", root, MsFlags::empty(), Some("mode=755"))?;
    for controllers in hierarchies {
        let target = root.join(controllers.trim_start_matches("name="));
        fs::create_dir(&target)?;
        attach("cgroup", &target, flags, Some(controllers))?;
        // A hierarchy may combine several controllers, as `cpu,cpuacct` does. Give each controller
        // a symlink to it.
        for alias in controllers.split(',').filter(|alias| alias != controllers) {
            symlink(controllers, root.join(alias))?;
        }
    }
    let unified = root.join("unified");
    fs::create_dir(&unified)?;
    attach("cgroup2", &unified, flags, None)?;
    attach("tmpfs", root, MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY, None)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_hierarchies_with_a_twin_are_shown() {
        let membership = "5:name=systemd:/system.slice/meshd.service\n4:blkio:/\n\
                      3:cpu,cpuacct:/mesh/t1\n2:memory:/mesh/t1\n0::/mesh/t1/task\n";
        let name = Some(OsStr::new("t1"));
        assert_eq!(hierarchies_of_twins(membership, name), ["cpu,cpuacct", "memory"]);
        assert!(hierarchies_of_twins("0::/mesh/t1\n", name).is_empty());
    }
}
