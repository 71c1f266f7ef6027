//! Passes secrets and configs to a container without writing them to a disk.
//!
//! The daemon writes them into a memfd, which the task's shim gets as its standard input. The memfd
//! holds the length of a JSON list of the files, that list, and then the files' contents in order.
//! As soon as the shim runs, it moves the files to a `noswap` tmpfs, since its other memory may be
//! swapped. Only the shim sees that tmpfs, and it mounts the files from there into the container. A
//! daemon that restarts while the task runs reads the files back from that tmpfs, since no other
//! process on the node has them.

use std::{
    ffi::OsString,
    fs::{self, File},
    io::{self, Read, Seek, Write},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::fs::{FileExt, MetadataExt, PermissionsExt, fchown},
    },
    path::PathBuf,
    process::Stdio,
};

use mesh_types::secret::Sensitive;
use rustix::{
    fs::{AtFlags, CWD, MemfdFlags, Mode, OFlags, memfd_create, openat, unlinkat},
    mount::{
        FsMountFlags, FsOpenFlags, MountAttrFlags, MoveMountFlags, fsconfig_create,
        fsconfig_set_flag, fsconfig_set_string, fsmount, fsopen, move_mount,
    },
};
use serde::{Deserialize, Serialize};

use crate::{contract::TaskDir, sys};

/// A secret or config file that is mounted read-only into a container.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskFile {
    /// The path in the container.
    pub path: PathBuf,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's mode.
    pub mode: u32,
    /// The file's contents.
    pub data: Sensitive,
}

/// A file's metadata. The shim's standard input carries a JSON list of these before the files'
/// contents.
#[derive(Serialize, Deserialize)]
struct FileHeader {
    path: PathBuf,
    uid: u32,
    gid: u32,
    mode: u32,
    bytes: u64,
}

/// Builds the standard input that passes these files to a shim.
pub(crate) fn input(files: &[TaskFile]) -> io::Result<Stdio> {
    if files.is_empty() {
        return Ok(Stdio::null());
    }
    let header = |file: &TaskFile| FileHeader {
        path: file.path.clone(),
        uid: file.uid,
        gid: file.gid,
        mode: file.mode,
        bytes: file.data.bytes().len() as u64,
    };
    let list = serde_json::to_vec(&files.iter().map(header).collect::<Vec<_>>())?;
    let mut memfd = File::from(memfd_create("mesh-files", MemfdFlags::CLOEXEC)?);
    memfd.write_all(&(list.len() as u64).to_be_bytes())?;
    memfd.write_all(&list)?;
    files.iter().try_for_each(|file| memfd.write_all(file.data.bytes()))?;
    memfd.rewind()?;
    Ok(memfd.into())
}

/// Reads a running task's secret and config files back from its shim, in their original order.
///
/// # Errors
/// If the shim has fewer than `count` files, or has removed them already.
pub(crate) fn from_shim(dir: &TaskDir, count: usize) -> io::Result<Vec<Sensitive>> {
    let path = path_in_shim(dir)?;
    (0..count).map(|number| read_intact(&File::open(path.join(number.to_string()))?)).collect()
}

/// The path through which the daemon reaches the task's secrets directory inside the shim's mount
/// namespace.
fn path_in_shim(dir: &TaskDir) -> io::Result<PathBuf> {
    let pid = fs::read_to_string(dir.shim_pid())?;
    let mut path = OsString::from(format!("/proc/{}/root", pid.trim()));
    // Resolve symlinks first. Below `/proc/PID/root`, an absolute symlink would lead out of the
    // shim's mounts and back to this process's root.
    path.push(fs::canonicalize(dir.secrets())?);
    Ok(path.into())
}

/// Reads a secret or config file, and fails if the shim may have begun to zero it. The shim unlinks
/// a file before zeroing it, so a file that is still linked after the read was intact.
fn read_intact(mut file: &File) -> io::Result<Sensitive> {
    let mut bytes = Vec::with_capacity(usize::try_from(file.metadata()?.len()).unwrap_or(0));
    let read = file.read_to_end(&mut bytes);
    let data = Sensitive::from(bytes);
    read?;
    if file.metadata()?.nlink() == 0 { Err(io::ErrorKind::NotFound.into()) } else { Ok(data) }
}

/// The shim's copies of a task's secret and config files. They are overwritten with zeros on drop.
#[derive(Default)]
pub(crate) struct SecretFiles {
    /// The tmpfs that holds the files, if there are any.
    tmpfs: Option<OwnedFd>,
    /// Each file with its path in the container. A file's name on the tmpfs is its index.
    files: Vec<(PathBuf, File)>,
}

impl SecretFiles {
    /// Reads the files, if any, that the daemon passed on this shim's standard input.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn take() -> Result<Self, String> {
        Self::from_input().map_err(|error| storage_error(&error))
    }

    /// Mounts the tmpfs where a restarted daemon can find it. The calling process must have its own
    /// mount namespace.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn attach(&self, dir: &TaskDir) -> Result<(), String> {
        let Some(tmpfs) = &self.tmpfs else { return Ok(()) };
        let (path, flags) = (dir.secrets(), MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH);
        let created = fs::create_dir(&path);
        let attached = created.and_then(|()| Ok(move_mount(tmpfs, "", CWD, &path, flags)?));
        attached.map_err(|error| storage_error(&error))
    }

    fn from_input() -> io::Result<Self> {
        let input = File::from(io::stdin().as_fd().try_clone_to_owned()?);
        let mut length = [0; 8];
        if (&input).read(&mut length)? == 0 {
            return Ok(Self::default());
        }
        let mut list = Vec::new();
        (&input).take(u64::from_be_bytes(length)).read_to_end(&mut list)?;
        let list: Vec<FileHeader> = serde_json::from_slice(&list)?;
        let mut secrets = Self { tmpfs: Some(create_tmpfs()?), files: Vec::new() };
        list.into_iter().try_for_each(|header| secrets.add(header, &input))?;
        overwrite(&input)?;
        sys::install_fd(File::open("/dev/null")?.as_raw_fd(), 0)?;
        Ok(secrets)
    }

    fn add(&mut self, header: FileHeader, input: &File) -> io::Result<()> {
        let FileHeader { path, uid, gid, mode, bytes } = header;
        let number = self.files.len();
        let mut file = self.open(number, OFlags::CREATE | OFlags::EXCL | OFlags::WRONLY)?;
        let copied = io::copy(&mut input.take(bytes), &mut file)?;
        if copied != bytes {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        fchown(&file, Some(uid), Some(gid))?;
        file.set_permissions(fs::Permissions::from_mode(mode))?;
        drop(file);
        // Reopen read-only: a file cannot be executed while it is open for writing.
        self.files.push((path, self.open(number, OFlags::RDONLY)?));
        Ok(())
    }

    fn open(&self, number: usize, flags: OFlags) -> io::Result<File> {
        let tmpfs = self.tmpfs.as_ref().ok_or(io::ErrorKind::NotFound)?;
        let file = openat(tmpfs, number.to_string(), flags | OFlags::CLOEXEC, Mode::RUSR)?;
        Ok(file.into())
    }

    /// Each file with its path in the container.
    pub(crate) fn files(&self) -> impl Iterator<Item = (&PathBuf, &File)> {
        self.files.iter().map(|(path, file)| (path, file))
    }
}

impl Drop for SecretFiles {
    fn drop(&mut self) {
        let Some(tmpfs) = &self.tmpfs else { return };
        for number in 0..self.files.len() {
            let file = self.open(number, OFlags::WRONLY);
            let removed = unlinkat(tmpfs, number.to_string(), AtFlags::empty());
            // Zeroing is best effort. Even if it fails, the kernel frees the file's memory together
            // with the tmpfs.
            let _ = removed.map_err(Into::into).and_then(|()| overwrite(&file?));
        }
    }
}

fn storage_error(error: &io::Error) -> String {
    format!("cannot store the task's secrets and configs: {error}")
}

/// Creates a detached tmpfs.
fn create_tmpfs() -> io::Result<OwnedFd> {
    let context = fsopen("tmpfs", FsOpenFlags::FSOPEN_CLOEXEC)?;
    fsconfig_set_string(&context, "source", "tmpfs")?;
    fsconfig_set_string(&context, "mode", "0700")?;
    // Ignore a failure: kernels before 6.4 lack `noswap`.
    let _ = fsconfig_set_flag(&context, "noswap");
    fsconfig_create(&context)?;
    // Omit `noexec`, because the container may run a secret or config as a program.
    let attributes = MountAttrFlags::MOUNT_ATTR_NOSUID | MountAttrFlags::MOUNT_ATTR_NODEV;
    Ok(fsmount(&context, FsMountFlags::FSMOUNT_CLOEXEC, attributes)?)
}

/// Overwrites a file with zeros.
fn overwrite(file: &File) -> io::Result<()> {
    const ZEROS: [u8; 4096] = [0; 4096];
    let length = file.metadata()?.len();
    (0..length).step_by(ZEROS.len()).try_for_each(|offset| {
        let remaining = usize::try_from(length - offset).unwrap_or(usize::MAX).min(ZEROS.len());
        file.write_all_at(&ZEROS[..remaining], offset)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_restarted_daemon_reads_intact_files_or_none() {
        let temporary = tempfile::tempdir().unwrap();
        let dir = TaskDir::new(temporary.path());
        fs::write(dir.shim_pid(), std::process::id().to_string()).unwrap();
        fs::create_dir(dir.secrets()).unwrap();
        let mut input = tempfile::tempfile().unwrap();
        input.write_all(b"hunter2x=1").unwrap();
        input.rewind().unwrap();
        let tmpfs = Some(File::open(dir.secrets()).unwrap().into());
        let mut secrets = SecretFiles { tmpfs, files: Vec::new() };
        let (uid, gid) = (nix::unistd::getuid().as_raw(), nix::unistd::getgid().as_raw());
        for bytes in [7, 3] {
            let header =
                FileHeader { path: "/run/secrets/key".into(), uid, gid, mode: 0o600, bytes };
            secrets.add(header, &input).unwrap();
        }
        let found = from_shim(&dir, 2).unwrap();
        assert_eq!((found[0].bytes(), found[1].bytes()), (&b"hunter2"[..], &b"x=1"[..]));
        assert!(from_shim(&dir, 3).is_err(), "there are only two files");

        let opened = File::open(dir.secrets().join("0")).unwrap();
        drop(secrets);
        assert!(from_shim(&dir, 2).is_err(), "the task has ended");
        assert!(read_intact(&opened).is_err(), "the file is being overwritten");
        let mut remaining = String::new();
        (&opened).rewind().unwrap();
        (&opened).read_to_string(&mut remaining).unwrap();
        assert_eq!(remaining, "\0".repeat(7));
    }

    #[test]
    fn no_symlink_leads_out_of_the_shims_mounts() {
        let temporary = tempfile::tempdir().unwrap();
        let [real, link] =
            ["real", "link"].map(|name| temporary.path().canonicalize().unwrap().join(name));
        let secrets = TaskDir::new(&real).secrets();
        fs::create_dir_all(&secrets).unwrap();
        std::os::unix::fs::symlink(&real, &link).unwrap();
        let dir = TaskDir::new(link);
        fs::write(dir.shim_pid(), "7\n").unwrap();
        let expected = PathBuf::from(format!("/proc/7/root{}", secrets.display()));
        assert_eq!(path_in_shim(&dir).unwrap(), expected);
    }
}
