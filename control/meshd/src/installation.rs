//! Tells a new installation from an upgraded one, on which an upgrade alone must expose nothing.

use std::{fs, io};

use anyhow::{Context, Result};
use mesh_executor::persist::write_atomic;

use crate::options::Options;

/// This file is in the state directory if 0.4 or later was the first release to use it.
const MARKER: &str = "installed-since-0.4";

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

/// Replaces [`Switch::Auto`] in the options. Call it before anything writes to the state directory.
pub(crate) fn resolve(options: &mut Options) -> Result<()> {
    let is_empty = match fs::read_dir(&options.state_dir) {
        Ok(mut entries) => entries.all(|it| it.is_ok_and(|it| it.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let marker = options.state_dir.join(MARKER);
    if options.container_ports_ipv6 == Switch::Auto {
        let is_new = is_empty || marker.exists();
        options.container_ports_ipv6 = if is_new { Switch::On } else { Switch::Off };
    }
    if is_empty {
        let written =
            fs::create_dir_all(&options.state_dir).and_then(|()| write_atomic(&marker, b""));
        written.with_context(|| format!("writing {}", marker.display()))?;
    }
    Ok(())
}
