//! Tells a new installation from an upgraded one, on which an upgrade alone must expose and
//! break nothing.

use std::{fs, io, path::Path};

use anyhow::{Context, Result};
use mesh_executor::persist::write_atomic;

use crate::options::Options;

/// This file is in the state directory if 0.4 or later was the first release to use it.
const SINCE_0_4: &str = "installed-since-0.4";
/// Release 0.5 runs BuildKit by default only if this file is in the state directory.
const BUILDKIT_IN_0_5: &str = "installed-since-0.5";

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

    if options.container_ports_ipv6 == Switch::Auto && state_dir.join(SINCE_0_4).exists() {
        options.container_ports_ipv6 = Switch::On;
    }

    // Builds still leave their images if the node goes back to 0.5. That is no reason to keep the
    // daemon from starting on a full disk.
    if !state_dir.join(BUILDKIT_IN_0_5).exists() {
        let _ = mark(state_dir, BUILDKIT_IN_0_5);
    }
    Ok(())
}

fn mark_if_new(state_dir: &Path) -> Result<()> {
    if has_only(state_dir, &["lost+found"]) {
        mark(state_dir, SINCE_0_4)?;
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
        for (entries, is_new) in [
            ("lost+found", true),
            ("volumes", false),
            ("installed-since-0.4 volumes images", true),
            ("identity raft member.json images", false),
        ] {
            let state_dir = tempfile::tempdir().unwrap();
            for entry in entries.split(' ') {
                fs::write(state_dir.path().join(entry), "").unwrap();
            }

            mark_if_new(state_dir.path()).unwrap();

            assert_eq!(state_dir.path().join(SINCE_0_4).exists(), is_new, "{entries}");
        }
    }
}
