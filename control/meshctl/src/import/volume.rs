//! Copies a volume between Docker and mesh, on one machine.
//!
//! A file beside mesh's volume has the digest of the content that both last had in common. A side
//! is overwritten only while it still has that content. A copy is made beside its target, verified,
//! synced, and then swapped in by one rename.

use std::{
    fs::{self, File, Metadata},
    io::{self, Read as _},
    os::unix::{ffi::OsStrExt as _, fs::MetadataExt as _},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use ring::digest::{Context, SHA256};
use rustix::fs::{CWD, RenameFlags, lgetxattr, llistxattr, renameat_with, statvfs, syncfs};

use crate::image::size;

const COMMON: &str = "imported.sha256";
/// This directory exists while the Swarm has the volume again, and may empty it on purpose.
const HANDED_BACK: &str = "handed-back";
const STAGING: &str = "importing";
const CONFLICT: &str = "Docker and mesh each have data in it that the other lacks: save what you \
                        need, and remove one of the two volumes";

/// The two directories of a volume.
pub(super) struct Pair<'a> {
    docker: &'a Path,
    mesh: &'a Path,
    common: Option<Vec<u8>>,
    _lock: File,
}

impl<'a> Pair<'a> {
    pub(super) fn lock(docker: &'a Path, mesh: &'a Path) -> Result<Self> {
        let lock = File::open(mesh.parent().context("it has no directory")?)?;
        lock.lock()?;
        // This is a partial copy or replaced content, from a run that was killed.
        remove(&mesh.with_file_name(STAGING))?;
        // Docker's volume may have been pruned since, and then has nothing in common with mesh's.
        let is_pruned = is_empty(docker)? && !mesh.with_file_name(HANDED_BACK).exists();
        let common = fs::read(mesh.with_file_name(COMMON)).ok().filter(|_| !is_pruned);
        Ok(Self { docker, mesh, common, _lock: lock })
    }

    fn is_unchanged(&self, side: &Path) -> Result<bool> {
        match &self.common {
            Some(common) => Ok(digest(side)? == *common),
            None => is_empty(side),
        }
    }

    fn agree_on(&self, digest: &[u8]) -> Result<()> {
        Ok(mesh_files::Replacement::of(&self.mesh.with_file_name(COMMON)).write(digest)?)
    }

    /// Returns the digest of `from` if `to` needs a copy. Fails if that would overwrite data.
    fn due(&self, from: &Path, to: &Path) -> Result<Option<Vec<u8>>> {
        let wanted = digest(from)?;
        let has_nothing = self.common.is_none() && is_empty(from)? && !is_empty(to)?;
        if has_nothing || self.common.as_ref() == Some(&wanted) {
            return Ok(None);
        }
        if self.is_unchanged(to)? {
            return Ok(Some(wanted));
        }
        ensure!(digest(to)? == wanted, CONFLICT);
        self.agree_on(&wanted).map(|()| None)
    }

    /// Finds, before anything is stopped, why a copy would fail. `needed` adds up the sizes.
    pub(super) fn check_copy(&self, from: &Path, to: &Path, needed: &mut u64) -> Result<()> {
        let (free, all) = (free_bytes(to)?, *needed + bytes(from)?);
        if is_empty(to)? && self.common.is_none() || self.due(from, to)?.is_some() {
            let (wanted, at, left) = (size(all), to.display(), size(free));
            ensure!(free > all, "the copies need {wanted}, and {at} has {left} free: make room");
            *needed = all;
        }
        Ok(())
    }

    /// `is_free` says whether the target may be replaced now.
    pub(super) fn forward(&self, is_free: Result<()>) -> Result<()> {
        if let Some(wanted) = self.due(self.docker, self.mesh)? {
            is_free?;
            let copy = copy_beside(self.docker, self.mesh, &wanted)?;
            swap(&copy, self.mesh)?;
            self.agree_on(&wanted)?;
            remove(&copy)?;
        }
        remove(&self.mesh.with_file_name(HANDED_BACK))
    }

    pub(super) fn check_back(&self) -> Result<()> {
        ensure!(
            self.is_unchanged(self.mesh)? || matches!(self.due(self.mesh, self.docker), Ok(None)),
            "it has data here that the Swarm lacks: add --copy-back to copy it, or --discard"
        );
        Ok(())
    }

    /// Returns where Docker's former content is, if it was replaced.
    pub(super) fn back(&self, is_free: Result<()>) -> Result<Option<PathBuf>> {
        if self.common.is_none() && is_empty(self.mesh)? {
            return Ok(None);
        }
        let Some(wanted) = self.due(self.mesh, self.docker)? else { return Ok(None) };
        is_free?;
        let kept = self.docker.with_file_name(format!("before-{}", jiff::Timestamp::now()));
        fs::rename(copy_beside(self.mesh, self.docker, &wanted)?, &kept)?;
        swap(&kept, self.docker)?;
        self.agree_on(&wanted).map(|()| Some(kept))
    }

    /// Ends an undo, and lets the next copy overwrite what mesh has now.
    pub(super) fn hand_back(&self) -> Result<()> {
        self.agree_on(&digest(self.mesh)?)?;
        Ok(fs::create_dir_all(self.mesh.with_file_name(HANDED_BACK))?)
    }
}

fn copy_beside(from: &Path, target: &Path, wanted: &[u8]) -> Result<PathBuf> {
    let copy = target.with_file_name(STAGING);
    remove(&copy)?;
    let mut cp = Command::new("cp");
    let output = cp.args(["-aT", "--reflink=auto"]).arg(from.join(".")).arg(&copy).output();
    let output = output.context("cannot run cp")?;
    if !output.status.success() || digest(&copy)? != wanted {
        remove(&copy)?;
        let error = String::from_utf8_lossy(&output.stderr);
        let other = "does a program write to it, or does the disk lack extended attributes?";
        anyhow::bail!("its copy differs: {}", error.lines().next().unwrap_or(other));
    }
    syncfs(File::open(&copy)?)?;
    Ok(copy)
}

fn swap(new: &Path, target: &Path) -> Result<()> {
    let swapped = renameat_with(CWD, new, CWD, target, RenameFlags::EXCHANGE);
    swapped.with_context(|| format!("cannot replace {}", target.display()))?;
    Ok(File::open(target.join(".."))?.sync_all()?)
}

pub(super) fn free_bytes(dir: &Path) -> Result<u64> {
    Ok(statvfs(dir).map(|it| it.f_bavail * it.f_frsize)?)
}

fn remove(dir: &Path) -> Result<()> {
    match fs::remove_dir_all(dir) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("cannot remove {}", dir.display())),
    }
}

fn is_empty(dir: &Path) -> Result<bool> {
    Ok(fs::read_dir(dir)
        .with_context(|| format!("cannot read {}", dir.display()))?
        .next()
        .is_none())
}

/// Visits a directory and all below it, in a fixed order. It skips what vanishes meanwhile.
fn walk(root: &Path, mut visit: impl FnMut(&Path, &Metadata) -> io::Result<()>) -> Result<()> {
    is_empty(root)?;
    let mut waiting = vec![root.join(".")];
    while let Some(path) = waiting.pop() {
        let visited = path.symlink_metadata().and_then(|metadata| {
            if metadata.is_dir() {
                let children = fs::read_dir(&path)?.map(|entry| Ok(entry?.path()));
                waiting.extend(children.collect::<io::Result<std::collections::BTreeSet<_>>>()?);
            }
            visit(&path, &metadata)
        });
        if !visited.as_ref().is_err_and(|error| error.kind() == io::ErrorKind::NotFound) {
            visited.with_context(|| format!("cannot read {}", path.display()))?;
        }
    }
    Ok(())
}

/// The disk space of a directory's files.
pub(super) fn bytes(root: &Path) -> Result<u64> {
    let mut total = 0;
    walk(root, |_, metadata| {
        total +=
            if metadata.is_dir() { 0 } else { metadata.blocks() * 512 / metadata.nlink().max(1) };
        Ok(())
    })?;
    Ok(total)
}

/// Covers names, owners, modes, extended attributes and content, but not times.
fn digest(root: &Path) -> Result<Vec<u8>> {
    let (mut all, mut buffer) = (Context::new(&SHA256), vec![0; 1 << 20]);
    walk(root, |path, it| {
        let (name, length) =
            (path.strip_prefix(root).unwrap_or(path), it.is_file().then_some(it.len()));
        let link = it.is_symlink().then(|| path.read_link()).transpose()?;
        all.update(format!("{:?}", (name, link, it.mode(), it.uid(), it.gid(), length)).as_bytes());
        let listed = llistxattr(path, &mut buffer[..1 << 16]).unwrap_or(0);
        let mut keys =
            Vec::from_iter(buffer[..listed].split(|byte| *byte == 0).map(<[u8]>::to_vec));
        keys.sort();
        for key in keys.iter().filter(|key| !key.is_empty() && **key != b"security.selinux") {
            let length = lgetxattr(path, std::ffi::OsStr::from_bytes(key), &mut buffer[..1 << 16])?;
            all.update(format!("{key:?}{:?}", &buffer[..length]).as_bytes());
        }
        if it.is_file() {
            let mut file = File::open(path)?;
            while let read @ 1.. = file.read(&mut buffer)? {
                all.update(&buffer[..read]);
            }
        }
        Ok(())
    })?;
    Ok(all.finish().as_ref().to_vec())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_side_that_has_not_changed_is_overwritten() {
        let dir = tempfile::tempdir().unwrap();
        let [docker, mesh] = ["docker/_data", "mesh/_data"].map(|name| dir.path().join(name));
        [&docker, &mesh].iter().for_each(|side| fs::create_dir_all(side).unwrap());
        let write = |side: &Path, text| fs::write(side.join("rows"), text).unwrap();
        let read = |side: &Path| fs::read_to_string(side.join("rows")).unwrap();
        let pair = || Pair::lock(&docker, &mesh).unwrap();

        write(&docker, "1");
        std::os::unix::fs::symlink("/nowhere", docker.join("link")).unwrap();
        assert_eq!(pair().back(Ok(())).unwrap(), None, "nothing has moved yet");
        pair().forward(Ok(())).unwrap();
        // A run may be killed between the swap and its record.
        fs::remove_file(mesh.with_file_name(COMMON)).unwrap();
        pair().check_back().unwrap();

        write(&mesh, "2");
        pair().forward(Ok(())).unwrap();
        assert!(pair().check_back().is_err());
        let kept = pair().back(Ok(())).unwrap().unwrap();
        assert_eq!([&kept, &docker, &mesh].map(|side| read(side)), ["1", "2", "2"]);

        write(&docker, "3");
        write(&mesh, "4");
        assert!(pair().check_copy(&docker, &mesh, &mut 0).is_err());
        assert!(pair().forward(Ok(())).is_err());
        assert!(pair().back(Ok(())).is_err());
        pair().hand_back().unwrap();
        assert!(pair().check_copy(&docker, &mesh, &mut (1 << 62)).is_err());
        pair().forward(Ok(())).unwrap();
        assert_eq!([read(&docker), read(&mesh)], ["3", "3"]);

        fs::remove_dir_all(&docker).and_then(|()| fs::create_dir(&docker)).unwrap();
        pair().forward(Ok(())).unwrap();
        assert!(pair().check_back().is_err(), "Docker's volume was pruned");
        pair().back(Ok(())).unwrap();
        assert_eq!([read(&docker), read(&mesh)], ["3", "3"]);

        pair().hand_back().unwrap();
        fs::remove_dir_all(&docker).and_then(|()| fs::create_dir(&docker)).unwrap();
        pair().forward(Ok(())).unwrap();
        assert!(is_empty(&mesh).unwrap(), "this time the Swarm's service has emptied it");
    }
}
