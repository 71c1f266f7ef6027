//! Tells a new installation from an upgraded one, on which an upgrade alone must expose and
//! break nothing.

use std::{fs, io, path::Path};

use anyhow::{Context, Result};
use mesh_executor::persist::write_atomic;

use crate::options::Options;

/// This file is in the state directory if 0.4 or later was the first release to use it.
const SINCE_0_4: &str = "installed-since-0.4";
/// The same for 0.5.
const SINCE_0_5: &str = "installed-since-0.5";
/// What a new installation may begin with: the volumes that a purge has left, and a restored copy
/// of a manager. A daemon that has run leaves more. These say nothing about builds, but may belong
/// to programs that expect closed ports, so they count as new only for [`SINCE_0_5`].
const BEFORE_FIRST_START: &[&str] =
    &["lost+found", SINCE_0_4, "volumes", "identity", "raft", "member.json"];

/// A setting that is on by default only in a new installation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Switch {
    /// On in a new installation, and off after an upgrade.
    Auto,
    /// On.
    On,
    /// Off.
    Off,
}

/// Turns on what is [`Switch::Auto`] in a new installation. A switch that stays `Auto` is off. Call
/// it before anything writes to the state directory.
pub(crate) fn resolve(options: &mut Options) -> Result<()> {
    let state_dir = &options.state_dir;
    mark_if_new(state_dir)?;

    let switches =
        [(&mut options.container_ports_ipv6, SINCE_0_4), (&mut options.buildkit, SINCE_0_5)];
    for (switch, marker) in switches {
        if *switch == Switch::Auto && state_dir.join(marker).exists() {
            *switch = Switch::On;
        }
    }
    Ok(())
}

fn mark_if_new(state_dir: &Path) -> Result<()> {
    if has_only(state_dir, &["lost+found"]) {
        mark(state_dir, SINCE_0_4)?;
    }
    if has_only(state_dir, BEFORE_FIRST_START) {
        mark(state_dir, SINCE_0_5)?;
    }
    Ok(())
}

fn has_only(state_dir: &Path, names: &[&str]) -> bool {
    let is_listed = |entry: fs::DirEntry| names.iter().any(|name| entry.file_name() == *name);
    match fs::read_dir(state_dir) {
        Ok(mut entries) => entries.all(|entry| entry.is_ok_and(is_listed)),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    }
}

fn mark(state_dir: &Path, name: &str) -> Result<()> {
    let marker = state_dir.join(name);
    let written = fs::create_dir_all(state_dir).and_then(|()| write_atomic(&marker, b""));
    written.with_context(|| format!("writing {}", marker.display()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_a_daemon_has_left_makes_an_upgrade() {
        for (entries, markers) in [
            ("lost+found", [true, true]),
            ("volumes", [false, true]),
            ("identity raft member.json", [false, true]),
            ("installed-since-0.4 volumes images", [true, false]),
            ("identity raft member.json images", [false, false]),
        ] {
            let state_dir = tempfile::tempdir().unwrap();
            for entry in entries.split(' ') {
                fs::write(state_dir.path().join(entry), "").unwrap();
            }

            mark_if_new(state_dir.path()).unwrap();

            let found = [SINCE_0_4, SINCE_0_5].map(|name| state_dir.path().join(name).exists());
            assert_eq!(found, markers, "{entries}");
        }
    }
}
