//! Copies a volume between Docker and mesh, on one machine.
//!
//! A file beside mesh's volume has the digest of the content that both last had in common. A side
//! is overwritten only while it still has that content. A copy is made beside its target, verified,
//! synced, and then swapped in by one rename.

mod digest;

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use mesh_volume::{remove_tree, tree};

use self::digest::Format;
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
            Some(common) => Ok(Format::of(common).digest(side)? == *common),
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
        let is_common = match &self.common {
            Some(common) if Format::of(common) == Format::Dense => self.is_unchanged(from)?,
            common => common.as_ref() == Some(&wanted),
        };
        if has_nothing || is_common {
            return Ok(None);
        }
        if self.is_unchanged(to)? {
            return Ok(Some(wanted));
        }
        ensure!(digest(to)? == wanted, CONFLICT);
        self.agree_on(&wanted).map(|()| None)
    }

    /// Finds, before anything is stopped, why a copy would fail. `needed` adds up the sizes.
    /// Returns whether a copy is due.
    pub(super) fn check_copy(&self, from: &Path, to: &Path, needed: &mut u64) -> Result<bool> {
        let (free, all) = (free_bytes(to)?, *needed + bytes(from)?);
        let is_due = is_empty(to)? && self.common.is_none() || self.due(from, to)?.is_some();
        if is_due {
            let (wanted, at, left) = (size(all), to.display(), size(free));
            ensure!(free > all, "the copies need {wanted}, and {at} has {left} free: make room");
            *needed = all;
        }
        Ok(is_due)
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

    let copied = copy_verified(from, &copy, wanted);
    if copied.is_err() {
        remove(&copy)?;
    }
    copied.map(|()| copy)
}

fn copy_verified(from: &Path, to: &Path, wanted: &[u8]) -> Result<()> {
    tree::copy(from, to).with_context(|| format!("cannot copy {}", from.display()))?;
    ensure!(digest(to)? == wanted, "its copy differs: does a program write to it?");
    Ok(())
}

fn swap(new: &Path, target: &Path) -> Result<()> {
    tree::swap(new, target).with_context(|| format!("cannot replace {}", target.display()))?;
    Ok(tree::sync(&target.join(".."))?)
}

pub(super) fn free_bytes(dir: &Path) -> Result<u64> {
    Ok(tree::free_bytes(dir)?)
}

fn remove(dir: &Path) -> Result<()> {
    // After a swap this is a link if `_data` was one, and what it points to is not ours to delete.
    let removed = if dir.is_symlink() { fs::remove_file(dir) } else { remove_tree(dir) };
    removed.with_context(|| format!("cannot remove {}", dir.display()))
}

fn is_empty(dir: &Path) -> Result<bool> {
    tree::is_empty(dir).with_context(|| format!("cannot read {}", dir.display()))
}

/// The disk space of a directory's files. Fails if the directory cannot be read.
pub(super) fn bytes(root: &Path) -> Result<u64> {
    Ok(if is_empty(root)? { 0 } else { tree::disk_bytes(root) })
}

fn digest(root: &Path) -> Result<Vec<u8>> {
    Format::Sparse.digest(root)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_record_with_dense_digests_still_tells_which_side_has_changed() {
        let dir = tempfile::tempdir().unwrap();
        let [docker, mesh] = ["docker/_data", "mesh/_data"].map(|name| dir.path().join(name));
        for (side, rows) in [(&docker, "1"), (&mesh, "2")] {
            fs::create_dir_all(side).unwrap();
            fs::write(side.join("rows"), rows).unwrap();
        }
        fs::write(mesh.with_file_name(COMMON), Format::Dense.digest(&docker).unwrap()).unwrap();

        let pair = Pair::lock(&docker, &mesh).unwrap();
        pair.forward(Ok(())).unwrap();
        pair.back(Ok(())).unwrap();
        assert_eq!(fs::read_to_string(docker.join("rows")).unwrap(), "2");
    }

    #[test]
    fn a_path_that_is_too_long_at_the_target_is_copied() {
        let dir = tempfile::tempdir().unwrap();
        let docker = dir.path().join("docker/_data");
        let mesh = dir.path().join("m".repeat(250)).join("_data");
        fs::create_dir_all(&mesh).unwrap();

        let mut deep = docker.clone();
        while deep.as_os_str().len() < 3900 {
            deep.push("d".repeat(100));
        }
        fs::create_dir_all(&deep).unwrap();
        fs::write(deep.join("rows"), "1").unwrap();
        std::os::unix::fs::symlink("rows", deep.join("link")).unwrap();

        Pair::lock(&docker, &mesh).unwrap().forward(Ok(())).unwrap();
        assert_eq!(digest(&mesh).unwrap(), digest(&docker).unwrap());
    }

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
