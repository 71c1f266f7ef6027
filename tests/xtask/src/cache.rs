//! The directory outside the clone that keeps what takes long to make again: compiled dependencies,
//! tools, images, kernels and earlier releases. It can be deleted at any time.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};

/// The environment variable that chooses another directory.
pub const VARIABLE: &str = "MESH_CACHE";

/// Returns the cache's directory, after creating it. If the user's cache cannot be written, a
/// directory in the clone takes its place.
#[must_use]
pub fn dir() -> PathBuf {
    let set = |name| env::var_os(name).filter(|value| !value.is_empty()).map(PathBuf::from);
    let users = || set("XDG_CACHE_HOME").or_else(|| Some(set("HOME")?.join(".cache")));
    let chosen = set(VARIABLE).or_else(|| Some(users()?.join("mesh")));
    let is_writable = |dir: &PathBuf| {
        fs::create_dir_all(dir).and_then(|()| fs::write(dir.join("CACHEDIR.TAG"), TAG)).is_ok()
    };
    let clone = crate::root();
    // Joining makes a relative path mean the same to programs in different directories.
    chosen.map(|dir| clone.join(dir)).filter(is_writable).unwrap_or_else(|| {
        let dir = clone.join("target/cache");
        let _ = fs::create_dir_all(&dir);
        dir
    })
}

/// Keeps other clones from filling the entry `name`, until the returned file is dropped.
///
/// # Errors
/// When the lock's file cannot be written.
pub fn lock(name: &str) -> Result<fs::File> {
    let path = dir().join(format!("{name}.lock"));
    let file = fs::File::create(&path).with_context(|| format!("create {}", path.display()))?;
    file.lock().with_context(|| format!("lock {}", path.display()))?;
    Ok(file)
}

/// Makes a path below `target` a link to a directory of the cache, and [`lock`]s that. A directory
/// that the clone has already stays its own.
///
/// # Errors
/// When the link or the directory cannot be made.
pub fn share(path: &str) -> Result<fs::File> {
    let name = path.trim_start_matches("target/").replace('/', "-");
    let lock = lock(&name)?;
    let link = Path::new(path);
    if link.exists() {
        return Ok(lock);
    }

    let shared = dir().join("set-up").join(name);
    for directory in link.parent().into_iter().chain([shared.as_path()]) {
        crate::user::create_dir_all(directory)?;
    }

    // A deleted cache leaves a broken link.
    let _ = fs::remove_file(link);
    symlink(shared, link).with_context(|| format!("link {path} to the cache"))?;
    Ok(lock)
}

/// Tells backup programs to leave the directory out (<https://bford.info/cachedir/>).
const TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";
