//! Finds the processes that reach a volume's files by a path of the host.
//!
//! The kernel is asked, so symbolic links, volumes that bind another, and the containers of other
//! engines need no case of their own. A mount of a directory above the volume does not count by
//! itself, because monitors have one for as long as they run. The store's `departure` covers what
//! is written that way after a move.

use std::{
    collections::{BTreeMap, BTreeSet, btree_map::Entry},
    fs, io,
    os::unix::fs::MetadataExt as _,
    path::{Path, PathBuf},
};

use rustix::fs::{AtFlags, CWD, StatxFlags, makedev, statx};

use crate::{Exclude, device::escaped};

/// A process that uses a volume without having taken it from the store.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Outsider {
    /// Such as `process 7 (postgres)`.
    pub process: String,
    /// The components of the path of its cgroup, which may name a task or a container.
    pub cgroups: Vec<String>,
    /// How it reaches the files, such as `a bind mount at /data`.
    pub way: String,
}

/// Finds at most one process in each cgroup that has mounted `data` or a part of it, or has one of
/// its files open for writing. That includes the store's own users, but not this process's files.
pub(crate) fn find(data: &Path, exclude: Exclude) -> io::Result<Vec<Outsider>> {
    let directory = Directory::locate(data)?;
    let mut namespaces: BTreeMap<PathBuf, Option<String>> = BTreeMap::new();
    let mut cgroups = BTreeSet::new();
    let mut found = Vec::new();

    // Each container inherits such a mount, and stopping them would not help.
    if let Some(way) = directory.mount_of(Path::new("/proc/thread-self"), exclude)? {
        return Ok(vec![Outsider { process: "the host".to_owned(), cgroups: Vec::new(), way }]);
    }

    // A process may end at any step, and then uses nothing.
    for entry in fs::read_dir("/proc")? {
        let entry = entry?;
        let Ok(pid) = entry.file_name().to_string_lossy().parse::<u32>() else { continue };
        if pid == std::process::id() {
            continue;
        }

        let process = entry.path();
        let Ok(namespace) = fs::read_link(process.join("ns/mnt")) else { continue };
        let mount = match namespaces.entry(namespace) {
            Entry::Occupied(known) => known.into_mut(),
            Entry::Vacant(new) => {
                let Ok(mount) = directory.mount_of(&process, exclude) else { continue };
                new.insert(mount)
            }
        };
        let Some(way) = mount.clone().or_else(|| directory.file_of(&process)) else { continue };

        let Ok(name) = read_text(&process.join("comm")) else { continue };
        let Ok(table) = read_text(&process.join("cgroup")) else { continue };
        let cgroup = table.lines().find_map(|line| line.strip_prefix("0::")).unwrap_or_default();
        if cgroups.insert(cgroup.to_owned()) {
            found.push(Outsider {
                process: format!("process {pid} ({})", name.trim().escape_debug()),
                cgroups: cgroup.split('/').map(str::to_owned).collect(),
                way,
            });
        }
    }
    Ok(found)
}

/// A volume's `_data`, in terms that hold in every mount namespace.
struct Directory {
    metadata: fs::Metadata,
    /// Its file system and its path in there, as mountinfo writes them. A chroot may hide these.
    place: Option<(String, PathBuf)>,
    /// The directory of all volumes, as mountinfo writes it, with a final slash.
    store: String,
}

impl Directory {
    fn locate(data: &Path) -> io::Result<Self> {
        let path = PathBuf::from(escaped(&data.canonicalize()?));
        let store = format!("{}/", path.ancestors().nth(2).unwrap_or(&path).display());

        let table = read_text(Path::new("/proc/thread-self/mountinfo"))?;
        let above = mounts(&table).filter(|mount| path.starts_with(mount.point));
        let place = above.max_by_key(|mount| mount.point.len()).and_then(|mount| {
            let below = path.strip_prefix(mount.point).ok()?;
            Some((mount.device.to_owned(), Path::new(mount.root).join(below)))
        });
        Ok(Self { metadata: fs::metadata(data)?, place, store })
    }

    fn mount_of(&self, process: &Path, exclude: Exclude) -> io::Result<Option<String>> {
        let table = read_text(&process.join("mountinfo"))?;
        let point = self.mount_in(&table, exclude);
        Ok(point.map(|point| format!("a bind mount at {}", point.escape_debug())))
    }

    fn mount_in<'a>(&self, table: &'a str, exclude: Exclude) -> Option<&'a str> {
        let (device, root) = self.place.as_ref()?;

        // A volume that binds this one is mounted in the store, where every namespace inherits it.
        // Only the further mounts of its users count.
        let mount = mounts(table).find(|mount| {
            mount.device == device
                && Path::new(mount.root).starts_with(root)
                && (mount.is_writable || exclude == Exclude::All)
                && !mount.point.contains(&self.store)
        })?;
        Some(mount.point)
    }

    fn file_of(&self, process: &Path) -> Option<String> {
        if let Some(way) = self.file_among(process, "fd") {
            return Some(way);
        }

        // A mapping outlives its descriptor. One read spares most processes a walk over all theirs.
        let mappings = read_text(&process.join("maps")).ok()?;
        if mappings.contains("/_data/") { self.file_among(process, "map_files") } else { None }
    }

    /// Looks through one of a process's directories of links to open files.
    fn file_among(&self, process: &Path, links: &str) -> Option<String> {
        fs::read_dir(process.join(links)).ok()?.flatten().find_map(|descriptor| {
            let file = fs::read_link(descriptor.path()).ok()?;

            // No path on another file system is looked up, since its server may hang.
            let mut above = file.ancestors().filter(|above| above.ends_with("_data"));
            let is_inside = above
                .any(|above| self.shares_device(&descriptor.path()) && self.is_at(process, above));

            // The mode of the link says how the file was opened: see proc_pid_fd(5).
            let is_written = is_inside && descriptor.metadata().ok()?.mode() & 0o200 != 0;
            is_written.then(|| format!("the open file {file:?}"))
        })
    }

    /// Whether an open file is on this file system. Its link leads there without a lookup.
    fn shares_device(&self, descriptor: &Path) -> bool {
        let found = statx(CWD, descriptor, AtFlags::STATX_DONT_SYNC, StatxFlags::empty());
        found.is_ok_and(|it| makedev(it.stx_dev_major, it.stx_dev_minor) == self.metadata.dev())
    }

    /// Whether a path of a process leads to this directory.
    fn is_at(&self, process: &Path, path: &Path) -> bool {
        let relative = path.strip_prefix("/").unwrap_or(path);
        let path = process.join("root").join(relative);
        let Ok(found) = statx(CWD, path, AtFlags::STATX_DONT_SYNC, StatxFlags::INO) else {
            return false;
        };

        found.stx_ino == self.metadata.ino()
            && makedev(found.stx_dev_major, found.stx_dev_minor) == self.metadata.dev()
    }
}

/// One line of mountinfo: see proc_pid_mountinfo(5).
struct Mount<'a> {
    device: &'a str,
    root: &'a str,
    point: &'a str,
    is_writable: bool,
}

fn mounts(table: &str) -> impl Iterator<Item = Mount<'_>> {
    table.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(2);
        Some(Mount {
            device: fields.next()?,
            root: fields.next()?,
            point: fields.next()?,
            is_writable: fields.next()?.starts_with("rw"),
        })
    })
}

fn read_text(path: &Path) -> io::Result<String> {
    let bytes = fs::read(path)?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

#[cfg(test)]
mod tests {
    use std::{
        io::Read as _,
        process::{Command, Stdio},
    };

    use super::*;
    use crate::{NewVolume, VolumeError, Volumes};

    #[test]
    fn only_mounts_of_the_volume_or_a_part_of_it_count() {
        let directory = Directory {
            metadata: fs::metadata("/").unwrap(),
            place: Some(("8:1".to_owned(), "/volumes/rows/_data".into())),
            store: "/var/volumes/".to_owned(),
        };

        for (mount, writes, uses) in [
            ("8:1 /volumes/rows/_data /data rw,relatime", true, true),
            ("8:1 /volumes/rows/_data/wal /wal rw", true, true),
            ("8:1 /volumes/rows/_data /data ro", false, true),
            ("8:2 /volumes/rows/_data /data rw", false, false),
            ("8:1 /volumes/rows/_data2 /data rw", false, false),
            ("8:1 /volumes /all rw", false, false),
            ("8:1 /volumes/rows/_data /host/var/volumes/link/_data rw", false, false),
        ] {
            let table = format!("7 1 {mount} - ext4 /dev/sda1 rw");
            assert_eq!(directory.mount_in(&table, Exclude::Writers).is_some(), writes, "{mount}");
            assert_eq!(directory.mount_in(&table, Exclude::All).is_some(), uses, "{mount}");
        }
    }

    #[test]
    fn a_mapping_counts_after_its_descriptor_is_closed() {
        // Python's `mmap` keeps a duplicate of the descriptor, so the script closes them all.
        const SCRIPT: &str = "\
            import mmap, os, sys\n\
            mapping = mmap.mmap(os.open(sys.argv[1], os.O_RDWR), 0)\n\
            os.closerange(1, 100)\n\
            os.read(0, 1)";

        let directory = tempfile::tempdir().unwrap();
        let data = directory.path().join("rows/_data");
        fs::create_dir_all(&data).unwrap();
        fs::write(data.join("table"), "row").unwrap();

        let mut python = Command::new("python3");
        python.args(["-c", SCRIPT]).arg(data.join("table"));
        let mut writer = python.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        writer.stdout.take().unwrap().read_to_end(&mut Vec::new()).unwrap();

        let found = find(&data, Exclude::Writers).unwrap();
        writer.wait().unwrap();
        assert!(found.iter().any(|outsider| outsider.way.contains("table")), "{found:?}");
    }

    #[test]
    fn a_file_that_a_program_of_the_host_writes_is_neither_packed_nor_replaced() {
        let directory = tempfile::tempdir().unwrap();
        let volumes = Volumes::open(directory.path()).unwrap();
        let rows = NewVolume { name: Some("rows".into()), ..NewVolume::default() };
        let log = volumes.create(rows).unwrap().path.join("log");

        let mut archive = Vec::new();
        volumes.freeze("rows").unwrap().pack(&mut archive).unwrap();
        let mut staged = volumes.stage(archive.as_slice()).unwrap();

        let log = fs::File::create(log).unwrap();
        let mut writer = Command::new("sleep").arg("60").stdout(log).spawn().unwrap();
        let frozen = volumes.freeze("rows").map(drop);
        let installed = staged.install("rows", Default::default(), true);
        writer.kill().unwrap();
        writer.wait().unwrap();

        for refused in [frozen, installed] {
            assert!(matches!(refused, Err(VolumeError::InUse { .. })), "{refused:?}");
        }
        staged.install("rows", Default::default(), true).unwrap();
    }
}
