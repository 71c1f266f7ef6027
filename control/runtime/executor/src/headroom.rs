//! Reads how close a running task is to its limits, and how often it has hit them.
//!
//! A counter that cannot be read is left out.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use mesh_types::counters::{Counter, Sample};
use rustix::fs::{Mode, OFlags, ResolveFlags, StatVfs, fstatvfs, openat2};

use crate::{
    cgroup::Cgroup,
    contract::{ShimSpec, TaskDir},
    usage::keyed,
};

/// The file systems that answer at once. A question to a file server may never return.
const LOCAL: [&str; 8] = ["btrfs", "ext2", "ext3", "ext4", "f2fs", "tmpfs", "xfs", "zfs"];
const MOUNTS_MAX: usize = 256;
/// Version 1 writes a number of this size where version 2 writes `max`.
const UNLIMITED: u64 = 1 << 62;

/// Adds the counters of a task's memory and processes.
pub fn add_cgroup(sample: &mut Sample, dir: &TaskDir) {
    let Ok(Some(spec)) = TaskDir::read_json::<ShimSpec>(&dir.spec()) else { return };
    let mut cgroups = spec.twins;
    cgroups.push(Cgroup::new(&spec.cgroup).task());

    add_limits(sample, &cgroups);
}

/// Each controller is in one of `cgroups`. Lists have the names of both cgroup versions.
fn add_limits(sample: &mut Sample, cgroups: &[PathBuf]) {
    let read = |names: &[&str]| {
        let mut paths = cgroups.iter().flat_map(|dir| names.iter().map(|name| dir.join(name)));
        paths.find_map(|path| fs::read_to_string(path).ok()).unwrap_or_default()
    };
    let number = |names: &[&str]| read(names).trim().parse().ok().filter(|it| *it < UNLIMITED);

    if let Some(kills) = keyed(&read(&["memory.events", "memory.oom_control"])).get("oom_kill") {
        sample.set(Counter::OomKills, *kills, 0);
    }

    // The cache of files fills any limit, but the kernel takes it back when it has to.
    if let Some(limit) = number(&["memory.max", "memory.limit_in_bytes"]) {
        let text = read(&["memory.stat"]);
        let stat = keyed(&text);
        let held = ["anon", "rss", "shmem"].into_iter().filter_map(|key| stat.get(key));
        sample.set(Counter::MemoryLimit, held.sum(), limit);
    }

    if let Some(limit) = number(&["pids.max"]) {
        let refused = keyed(&read(&["pids.events"])).get("max").copied();
        sample.set(Counter::RefusedProcesses, refused.unwrap_or(0), 0);
        sample.set(Counter::Processes, number(&["pids.current"]).unwrap_or(0), limit);
    }
}

/// Adds the fullest tmpfs and the fullest volume that a container's process can write to.
/// `volumes` has the targets of its volumes and bind mounts, which may be in memory too.
pub fn add_mounts(sample: &mut Sample, pid: u32, volumes: &[&str]) {
    let Ok(root) = File::open(format!("/proc/{pid}/root")) else { return };
    let Ok(table) = fs::read(format!("/proc/{pid}/mounts")) else { return };
    let table = String::from_utf8_lossy(&table);

    for (point, kind) in table.lines().filter_map(writable_mount).take(MOUNTS_MAX) {
        let Some(disk) = measure(&root, &point) else { continue };
        let is_volume = volumes.iter().any(|target| Path::new(&point).starts_with(target));
        let counter = if kind == "tmpfs" && !is_volume { Counter::Tmpfs } else { Counter::Volume };
        let point = point.escape_debug();

        // As in `df`, the blocks that are reserved for root count as neither used nor free.
        let used = disk.f_blocks.saturating_sub(disk.f_bfree).saturating_mul(disk.f_frsize);
        let size = used.saturating_add(disk.f_bavail.saturating_mul(disk.f_frsize));
        sample.keep_fullest(counter, used, size, point.to_string());

        let files = disk.f_files.saturating_sub(disk.f_ffree);
        sample.keep_fullest(Counter::Inodes, files, disk.f_files, point.to_string());
    }
}

/// The mount point and the type in a line of proc_pid_mounts(5).
fn writable_mount(line: &str) -> Option<(String, &str)> {
    let mut fields = line.split(' ').skip(1);
    let point = fields.next()?;
    let kind = fields.next().filter(|kind| LOCAL.contains(kind))?;
    let is_writable = fields.next()?.starts_with("rw");

    is_writable.then(|| (point.replace("\\040", " "), kind))
}

/// The lookup uses only the kernel's cache, since the path may lead through a file server. Such a
/// lookup gives up if anything on the machine is mounted meanwhile, so it is repeated.
fn measure(root: &File, point: &str) -> Option<StatVfs> {
    let flags = OFlags::PATH | OFlags::DIRECTORY | OFlags::CLOEXEC;
    let resolve = ResolveFlags::IN_ROOT | ResolveFlags::NO_SYMLINKS | ResolveFlags::CACHED;

    let directory =
        (0..3).find_map(|_| openat2(root, point, flags, Mode::empty(), resolve).ok())?;
    fstatvfs(directory).ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn symptoms(files: &[(&str, &str)]) -> Vec<&'static str> {
        let cgroup = tempfile::tempdir().unwrap();
        for (name, text) in files {
            fs::write(cgroup.path().join(name), text).unwrap();
        }

        let mut sample = Sample::default();
        add_limits(&mut sample, &[cgroup.path().to_owned()]);
        sample.since(&sample).iter().filter(|it| it.is_symptom()).map(|it| it.row.name).collect()
    }

    #[test]
    fn both_cgroup_versions_show_their_limits() {
        for (limit, events, stat) in [
            ("memory.max", "memory.events", "anon 90\nfile 9\nshmem 8\n"),
            ("memory.limit_in_bytes", "memory.oom_control", "cache 9\nrss 90\nshmem 8\n"),
        ] {
            let files = [(limit, "100\n"), (events, "oom_kill 2\n"), ("memory.stat", stat)];
            assert_eq!(symptoms(&files), ["oom_kills", "memory_limit"]);
        }

        let files = [("pids.max", "10\n"), ("pids.current", "2\n"), ("pids.events", "max 3\n")];
        assert_eq!(symptoms(&files), ["refused_processes"]);
    }

    #[test]
    fn a_full_cache_is_no_symptom() {
        let files = [("memory.max", "100\n"), ("memory.stat", "anon 10\nfile 90\nshmem 0\n")];
        assert!(symptoms(&files).is_empty());
    }
}
