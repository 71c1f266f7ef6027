//! The directory outside the clone that keeps what takes long to make again: compiled dependencies,
//! tools, earlier releases, and the record of passed tests. It can be deleted at any time.

use std::{env, fs, path::PathBuf};

/// The environment variable that chooses another directory.
const VARIABLE: &str = "MESH_CACHE";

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
    let clone = PathBuf::from(concat!(env!("CARGO_MANIFEST_DIR"), "/../.."));
    // Joining makes a relative path mean the same to programs in different directories.
    chosen.map(|dir| clone.join(dir)).filter(is_writable).unwrap_or_else(|| {
        let dir = clone.join("target/cache");
        let _ = fs::create_dir_all(&dir);
        dir
    })
}

/// Tells backup programs to leave the directory out (<https://bford.info/cachedir/>).
const TAG: &str = "Signature: 8a477f597d28d172789f06886806bc55\n";
