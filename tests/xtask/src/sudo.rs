//! Makes a command root's, and returns its files to the [user](xtask::user) afterwards.
//!
//! The whole command starts again under `sudo`. A call for each step would ask for the password
//! again after every long build.

use std::{
    env,
    ffi::OsString,
    fs::{self, File},
    os::unix::process::CommandExt as _,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};
use nix::{
    sys::stat::{Mode, umask},
    unistd::geteuid,
};
use xtask::{cache, user};

use crate::shell::{on_path, target_directory};

const WHY: &str = "this command needs root, to install packages and to create network namespaces";

/// The prefixes of variables that would lead root's programs to the user's files and session.
const PERSONAL: &[&str] = &["XDG_", "DBUS_", "MAMBA_ROOT_PREFIX"];

/// The variables that are passed as arguments, since not every `sudo` preserves the environment.
/// Arguments are logged, so none of these may hold a secret.
const ESSENTIAL: &[&str] = &[
    "CARGO",
    "CARGO_HOME",
    "CARGO_INCREMENTAL",
    "CARGO_TARGET_DIR",
    "CI",
    "RUSTFLAGS",
    "RUSTUP_HOME",
    "RUSTUP_TOOLCHAIN",
];

/// Starts this program anew as root, with root's tools on the `PATH`, unless both hold.
pub(crate) fn become_root() -> Result<()> {
    let mut path = env::var_os("PATH").unwrap_or_else(|| "/usr/bin:/bin".into());
    let has_tools = env::split_paths(&path).any(|dir| dir == Path::new("/usr/sbin"));
    let is_root = geteuid().is_root();
    if is_root && has_tools {
        return Ok(());
    }

    // A plain `su` makes a user root, but keeps that user's `PATH`.
    let mut again = if is_root { Command::new("env") } else { sudo_env()? };
    path.push(":/usr/local/sbin:/usr/sbin:/sbin");
    again.arg(assignment("PATH", path));

    let error = again.arg(env::current_exe()?).args(env::args_os().skip(1)).exec();
    Err(error).context("start xtask again, as root")
}

/// Prepares and announces `sudo env`, with the variables of the user's run.
fn sudo_env() -> Result<Command> {
    ensure!(
        on_path("sudo"),
        "{WHY}, but there is no `sudo`. Install it, or run the command as root. \
         `cargo test --workspace` runs the tests that need no root"
    );

    fs::create_dir_all(xtask::root().join("target")).context("create the directory `target`")?;
    // The user's builds and the labs' tasks must be able to read what root writes.
    umask(Mode::S_IWGRP | Mode::S_IWOTH);

    let mut sudo = Command::new("sudo");
    sudo.args(["-E", "-H", "env"]);
    for (name, value) in env::vars_os() {
        let name = name.to_string_lossy();
        let is_proxy = name.to_lowercase().ends_with("_proxy");
        let is_plain_proxy = is_proxy && !value.to_string_lossy().contains('@');

        if PERSONAL.iter().any(|prefix| name.starts_with(prefix)) {
            sudo.env_remove(&*name);
        } else if ESSENTIAL.contains(&&*name) || name.starts_with("MESH_TESTS_") || is_plain_proxy {
            sudo.arg(assignment(&name, value));
        }
    }

    sudo.arg(assignment(cache::VARIABLE, cache::dir()));
    sudo.arg(assignment(user::VARIABLE, user::describe()));

    eprintln!("{WHY}: calling sudo once. The build still runs as you");
    Ok(sudo)
}

fn assignment(name: &str, value: impl Into<OsString>) -> OsString {
    let mut text = OsString::from(format!("{name}="));
    text.push(value.into());
    text
}

/// The user's directories that a run writes to as root, each with a lock that all such runs share.
pub(crate) struct Borrowed(Vec<(PathBuf, File)>);

impl Borrowed {
    pub(crate) fn new() -> Result<Self> {
        let dirs = [xtask::root().to_owned(), target_directory(), cache::dir()];

        let mut borrowed = Vec::new();
        for dir in dirs.into_iter().filter(|dir| user::owns(dir)) {
            let lock = File::open(&dir).with_context(|| format!("open {}", dir.display()))?;
            lock.lock_shared().with_context(|| format!("lock {}", dir.display()))?;
            borrowed.push((dir, lock));
        }
        Ok(Self(borrowed))
    }

    /// Gives the user root's files. A directory that another run still uses is left to that run,
    /// which may be packing an image whose files must be root's.
    pub(crate) fn give_back(self) -> Result<()> {
        for (dir, lock) in self.0 {
            lock.unlock()?;
            if lock.try_lock().is_ok() {
                user::give(&dir)?;
            }
        }
        Ok(())
    }
}
