//! The user for whom `cargo xtask` has become root. Compilers and the package managers of languages
//! still run as that user, who in the end owns all files that the run has made.
//!
//! If root itself starts a run, there is no such user, and nothing here changes an owner.

use std::{
    env,
    ffi::OsStr,
    fs, io,
    os::unix::fs::{FileTypeExt as _, MetadataExt as _, lchown},
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use nix::unistd::{geteuid, getgid, getuid};

/// The environment variable that names the user, as `UID:GID:HOME`.
pub const VARIABLE: &str = "MESH_XTASK_USER";

/// Lower ids belong to root and to services such as apt. Other people keep their files.
const FIRST_PERSON: u32 = 1000;

#[derive(Debug)]
struct User {
    uid: u32,
    gid: u32,
    home: String,
}

/// The value of [`VARIABLE`] that names this process's user.
#[must_use]
pub fn describe() -> String {
    format!("{}:{}:{}", getuid(), getgid(), env::var("HOME").unwrap_or_default())
}

/// A command that runs as the user.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let Some(user) = User::inherited() else { return Command::new(program) };

    // `Command::uid` would lose the user's other groups, to which a shared toolchain may belong.
    let mut command = Command::new("setpriv");
    command.arg(format!("--reuid={}", user.uid)).arg(format!("--regid={}", user.gid));
    command.arg("--init-groups").arg(program).env("HOME", user.home);
    command
}

/// Creates a directory and its parents as the user.
///
/// # Errors
/// When the user may not.
pub fn create_dir_all(dir: &Path) -> Result<()> {
    let made = command("mkdir").arg("-p").arg(dir).output().context("run mkdir")?;
    ensure!(made.status.success(), "{}", String::from_utf8_lossy(&made.stderr).trim());
    Ok(())
}

/// Whether there is such a user, and the path belongs to that user.
#[must_use]
pub fn owns(path: &Path) -> bool {
    let Some(user) = User::inherited() else { return false };
    path.metadata().is_ok_and(|metadata| metadata.uid() == user.uid)
}

/// Gives the user what root has made in a directory. It follows no link and enters no mount.
///
/// # Errors
/// When an owner cannot be changed.
pub fn give(dir: &Path) -> Result<()> {
    let Some(user) = User::inherited() else { return Ok(()) };
    let give = || user.take(&dir.canonicalize()?, &mount_points()?);
    give().with_context(|| format!("give the files in {} to user {}", dir.display(), user.uid))
}

impl User {
    fn inherited() -> Option<Self> {
        if !geteuid().is_root() {
            return None;
        }

        let text = env::var(VARIABLE).ok()?;
        let (uid, rest) = text.split_once(':')?;
        let (gid, home) = rest.split_once(':')?;
        Some(Self { uid: uid.parse().ok()?, gid: gid.parse().ok()?, home: home.to_owned() })
    }

    fn take(&self, path: &Path, mounts: &[PathBuf]) -> io::Result<()> {
        let metadata = path.symlink_metadata()?;
        let kind = metadata.file_type();
        let is_device = kind.is_block_device() || kind.is_char_device();
        if metadata.uid() < FIRST_PERSON && metadata.uid() != self.uid && !is_device {
            lchown(path, Some(self.uid), Some(self.gid))?;
        }
        if !kind.is_dir() {
            return Ok(());
        }

        for entry in fs::read_dir(path)? {
            let path = entry?.path();
            if mounts.contains(&path) {
                continue;
            }

            match self.take(&path, mounts) {
                // An editor or a compiler may have removed the file meanwhile.
                Err(error) if error.kind() == io::ErrorKind::NotFound => {}
                result => result?,
            }
        }
        Ok(())
    }
}

fn mount_points() -> io::Result<Vec<PathBuf>> {
    let mounts = fs::read("/proc/self/mounts")?;
    let mounts = String::from_utf8_lossy(&mounts);
    let points = mounts.lines().filter_map(|line| line.split(' ').nth(1));
    Ok(points.map(|point| point.replace(r"\040", " ").into()).collect())
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::symlink, process};

    use super::*;

    #[test]
    fn the_user_gets_only_what_the_run_has_made() {
        let dir = env::temp_dir().join(format!("mesh-owners-{}", process::id()));
        for name in ["clone/made/deep", "clone/mounted/deep", "clone/colleague", "outside/deep"] {
            fs::create_dir_all(dir.join(name)).unwrap();
        }
        symlink(dir.join("outside"), dir.join("clone/link")).unwrap();
        lchown(dir.join("clone/colleague"), Some(2000), None).unwrap();

        let user = User { uid: 1234, gid: 1234, home: String::new() };
        user.take(&dir.join("clone"), &[dir.join("clone/mounted")]).unwrap();

        let owner = |name| dir.join(name).symlink_metadata().unwrap().uid();
        assert_eq!(["clone/made/deep", "clone/link"].map(owner), [1234; 2]);
        assert_eq!(["clone/mounted/deep", "outside", "outside/deep"].map(owner), [0; 3]);
        assert_eq!(owner("clone/colleague"), 2000);
        fs::remove_dir_all(&dir).unwrap();
    }
}
