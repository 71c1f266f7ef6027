//! Finds the writable volumes and bind sources of a task that keep no data on this node.
//!
//! The managers let a task leave such a source behind, so whatever is in doubt counts as local
//! data. That includes a plain volume wherever it is stored, and a directory that lies on a tmpfs.

use std::{collections::BTreeSet, fs, io, path::Path, thread};

use mesh_types::{
    container::{DOCKER_SOCKETS, Mount, MountSource},
    spec::Labels,
};
use mesh_volume::Volumes;
use rustix::fs::{AtFlags, CWD, FileType, StatxFlags, statx};
use tokio::sync::oneshot;

/// The network and cluster file systems. 9p and virtiofs are not among them, because they show a
/// directory of one hypervisor.
const SHARED_TYPES: &[&str] =
    &["afs", "beegfs", "ceph", "cifs", "gfs2", "gpfs", "lustre", "nfs", "nfs4", "ocfs2", "smb3"];

/// The subtypes of FUSE that are known to keep their files on a server.
const SHARED_FUSE_TYPES: &[&str] = &[
    "ceph",
    "ceph-fuse",
    "gcsfuse",
    "glusterfs",
    "juicefs",
    "mfs",
    "moosefs",
    "rclone",
    "s3fs",
    "seaweedfs",
    "sshfs",
];

/// The writable mounts of a task that keep no data on this node.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Portable {
    /// The names of the volumes, and the bind sources.
    pub sources: Vec<String>,
    /// Whether any of them, or an anonymous volume, is on a file server.
    pub has_file_server: bool,
}

/// Where the files of a mount are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Storage {
    Node,
    /// They are in memory, or it is a socket or the like.
    Nowhere,
    FileServer,
}

/// See [`crate::Executor::portable_sources`].
pub(crate) async fn sources(
    mounts: Vec<Mount>,
    volumes: Option<Volumes>,
    pid: Option<u32>,
) -> Portable {
    let (sender, receiver) = oneshot::channel();
    let work = move || {
        let _ = sender.send(find(&mounts, volumes.as_ref(), pid));
    };

    // A path on a dead file server can hang for ever. The thread is not one of tokio's, because
    // those are limited, and the runtime waits for them when it shuts down.
    if let Err(error) = thread::Builder::new().name("mount-sources".into()).spawn(work) {
        tracing::warn!(%error, "cannot inspect a task's mounts, so they count as local data");
    }
    receiver.await.unwrap_or_default()
}

fn find(mounts: &[Mount], volumes: Option<&Volumes>, pid: Option<u32>) -> Portable {
    let of_path = |path: &Path| storage_of(path, pid).unwrap_or(Storage::Node);
    let of_volume = |name: &str| {
        let Some(volume) = volumes.and_then(|store| store.get(name).ok()) else {
            return Storage::Node;
        };
        match Backing::of(&volume.options) {
            Backing::Own(storage) => storage,
            Backing::Bind => of_path(&volume.path),
        }
    };

    let mut sources = BTreeSet::new();
    let mut has_file_server = false;
    for mount in mounts.iter().filter(|mount| !mount.read_only) {
        let (source, storage) = match &mount.source {
            MountSource::Bind { path, .. } if DOCKER_SOCKETS.contains(&path.as_str()) => {
                (path, Storage::Nowhere)
            }
            MountSource::Bind { path, .. } => (path, of_path(Path::new(path))),
            MountSource::Volume { name: Some(name), .. } => (name, of_volume(name)),
            MountSource::Volume { name: None, options, .. } => {
                has_file_server |= Backing::of(options) == Backing::Own(Storage::FileServer);
                continue;
            }
            MountSource::Tmpfs { .. } => continue,
        };

        has_file_server |= storage == Storage::FileServer;
        if storage != Storage::Node {
            sources.insert(source.clone());
        }
    }
    Portable { sources: sources.into_iter().collect(), has_file_server }
}

/// Where a volume's stored options put its files.
#[derive(Debug, PartialEq, Eq)]
enum Backing {
    Own(Storage),
    /// In a directory of the host, whose file system decides.
    Bind,
}

impl Backing {
    fn of(options: &Labels) -> Self {
        let option = |key: &str| options.get(key).map_or("", String::as_str);
        let kind = option("type");
        if kind.is_empty() || option("device").is_empty() {
            return Self::Own(Storage::Node);
        }

        // The kernel ignores the type of a bind.
        if option("o").split(',').any(|flag| matches!(flag.trim(), "bind" | "rbind")) {
            return Self::Bind;
        }
        Self::Own(match kind {
            "tmpfs" => Storage::Nowhere,
            _ if is_shared_type(kind) => Storage::FileServer,
            _ => Storage::Node,
        })
    }
}

fn is_shared_type(kind: &str) -> bool {
    match kind.strip_prefix("fuse.") {
        Some(subtype) => SHARED_FUSE_TYPES.contains(&subtype),
        None => SHARED_TYPES.contains(&kind),
    }
}

fn storage_of(path: &Path, pid: Option<u32>) -> io::Result<Storage> {
    // The kernel must resolve the path, since a link on a file server may lead back to a local
    // disk. This call also triggers autofs, so the table of mounts is read after it.
    let wanted = StatxFlags::TYPE | StatxFlags::MNT_ID;
    let file = statx(CWD, path, AtFlags::STATX_DONT_SYNC, wanted)?;
    let kind = FileType::from_raw_mode(file.stx_mode.into());
    if matches!(kind, FileType::Socket | FileType::Fifo | FileType::CharacterDevice) {
        return Ok(Storage::Nowhere);
    }
    if kind == FileType::BlockDevice || file.stx_mask & StatxFlags::MNT_ID.bits() == 0 {
        return Ok(Storage::Node);
    }

    let resolved = fs::canonicalize(path)?;
    let of_node = read_mountinfo("thread-self")?;
    let of_task = pid.map(|pid| read_mountinfo(&pid.to_string())).transpose()?;

    let is_shared = is_on_file_server(&resolved, file.stx_mnt_id, &of_node, of_task.as_deref());
    Ok(if is_shared { Storage::FileServer } else { Storage::Node })
}

fn read_mountinfo(process: &str) -> io::Result<String> {
    let bytes = fs::read(format!("/proc/{process}/mountinfo"))?;
    Ok(String::from_utf8_lossy(&bytes).into_owned())
}

/// Whether file servers have everything at and below a resolved path in the mount `id`, according
/// to the mountinfo of the node and that of the task, if it runs.
fn is_on_file_server(path: &Path, id: u64, of_node: &str, of_task: Option<&str>) -> bool {
    let Some(own) = entries(of_node).find(|entry| entry.id == id) else { return false };
    if !is_shared_type(own.kind) {
        return false;
    }

    // A task that started before the server was mounted still writes to the directory beneath.
    if of_task.is_some_and(|text| entries(text).all(|entry| entry.device != own.device)) {
        return false;
    }

    let escaped = escape(path);
    let path = Path::new(&escaped);
    entries(of_node)
        .filter(|entry| entry.point != path && entry.point.starts_with(path))
        .all(|entry| is_shared_type(entry.kind))
}

/// One line of mountinfo: see proc_pid_mountinfo(5).
struct Entry<'a> {
    id: u64,
    /// Identifies the file system in every mount namespace.
    device: &'a str,
    /// The mount point, still [escaped](escape).
    point: &'a Path,
    kind: &'a str,
}

fn entries(mountinfo: &str) -> impl Iterator<Item = Entry<'_>> {
    mountinfo.lines().filter_map(|line| {
        let (mount, file_system) = line.split_once(" - ")?;
        let fields: Vec<&str> = mount.split(' ').collect();
        let [id, _parent, device, _root, point, ..] = fields[..] else { return None };
        let (kind, _) = file_system.split_once(' ')?;

        Some(Entry { id: id.parse().ok()?, device, point: Path::new(point), kind })
    })
}

/// Writes a path as mountinfo does.
fn escape(path: &Path) -> String {
    let text = path.to_string_lossy().replace('\\', r"\134");
    text.replace(' ', r"\040").replace('\t', r"\011").replace('\n', r"\012")
}

#[cfg(test)]
mod tests {
    use std::os::unix::{fs::symlink, net::UnixListener};

    use nix::{sys::stat::Mode, unistd::mkfifo};

    use super::*;

    const NODE: &str = r"20 1 8:1 / / rw shared:1 - ext4 /dev/sda1 rw
21 20 0:30 / /auto rw shared:2 master:1 - autofs systemd-1 rw,direct
22 21 0:31 / /auto rw - nfs4 nas:/auto rw
23 20 0:32 / /my\040nas rw - cifs //nas/share rw
24 23 8:2 / /my\040nas/app/db rw - xfs /dev/sda2 rw
25 20 0:33 / /covered rw - nfs nas:/covered rw
26 25 8:3 / /covered rw - ext4 /dev/sda3 rw
a damaged line";

    #[test]
    fn only_known_file_systems_are_file_servers() {
        let is_shared = |kind: &str| {
            let mountinfo = format!("7 1 0:9 / /mnt rw - {kind} nfs rw");
            is_on_file_server(Path::new("/mnt/db"), 7, &mountinfo, None)
        };

        for kind in ["nfs", "smb3", "ceph", "gfs2", "fuse.glusterfs", "fuse.ceph-fuse"] {
            assert!(is_shared(kind), "{kind}");
        }
        for kind in ["ext4", "tmpfs", "9p", "autofs", "nfsd", "fuse", "fuseblk", "fuse.mergerfs"] {
            assert!(!is_shared(kind), "{kind}");
        }
    }

    #[test]
    fn the_visible_mount_and_those_below_it_decide() {
        for (path, id, expected) in [
            ("/srv", 20, false),
            ("/auto", 22, true),
            ("/my nas/ap", 23, true),
            ("/my nas/app", 23, false),
            ("/my nas/app/db", 24, false),
            ("/covered", 26, false),
            ("/unmounted", 99, false),
        ] {
            assert_eq!(is_on_file_server(Path::new(path), id, NODE, None), expected, "{path}");
        }
    }

    #[test]
    fn a_server_that_was_mounted_after_the_start_does_not_count() {
        let started_before = "90 80 8:1 /auto /data rw - ext4 /dev/sda1 rw";
        let started_after = "90 80 0:31 / /data rw - nfs4 nas:/auto rw";

        assert!(!is_on_file_server(Path::new("/auto"), 22, NODE, Some(started_before)));
        assert!(is_on_file_server(Path::new("/auto"), 22, NODE, Some(started_after)));
    }

    #[test]
    fn a_volumes_options_say_where_its_files_are() {
        for (kind, device, flags, expected) in [
            ("", "", "", Backing::Own(Storage::Node)),
            ("nfs", "", "", Backing::Own(Storage::Node)),
            ("ext4", "/dev/sdb", "", Backing::Own(Storage::Node)),
            ("gfs2", "/dev/sdb", "", Backing::Own(Storage::FileServer)),
            ("nfs", ":/db", "addr=nas", Backing::Own(Storage::FileServer)),
            ("tmpfs", "tmpfs", "size=1m", Backing::Own(Storage::Nowhere)),
            ("none", "/srv", "rbind", Backing::Bind),
            ("nfs", "/srv", "rw, bind", Backing::Bind),
        ] {
            let options = [("type", kind), ("device", device), ("o", flags)];
            let options = options.map(|(key, value)| (key.to_owned(), value.to_owned()));
            assert_eq!(Backing::of(&Labels::from(options)), expected, "{kind} {device} {flags}");
        }
    }

    #[test]
    fn special_files_are_listed_by_the_path_in_the_spec() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| format!("{}/{name}", dir.path().display());
        let _listener = UnixListener::bind(path("socket")).unwrap();
        symlink("socket", path("link")).unwrap();
        mkfifo(path("fifo").as_str(), Mode::S_IRWXU).unwrap();
        fs::write(path("file"), "").unwrap();

        let bind = |name: &str| Mount {
            target: "/data".into(),
            read_only: name == "socket",
            source: MountSource::Bind {
                path: path(name),
                propagation: None,
                non_recursive: false,
                writable_below: false,
                create: false,
            },
        };
        let mounts = ["socket", "link", "link", "fifo", "file", "missing", "."].map(bind);

        let sources = vec![path("fifo"), path("link")];
        assert_eq!(find(&mounts, None, None), Portable { sources, has_file_server: false });
    }
}
