//! Tells a new installation from an upgraded one, on which an upgrade alone must expose nothing.

use std::{fs, io, path::PathBuf};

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

/// The marker that a new installation still lacks.
pub(crate) struct Marker(Option<PathBuf>);

/// Replaces [`Switch::Auto`] in the options. Call it before anything writes to the state directory.
pub(crate) fn resolve(options: &mut Options) -> Marker {
    let is_empty = match fs::read_dir(&options.state_dir) {
        Ok(mut entries) => entries.all(|it| it.is_ok_and(|it| it.file_name() == "lost+found")),
        Err(error) => error.kind() == io::ErrorKind::NotFound,
    };
    let marker = options.state_dir.join(MARKER);
    if options.container_ports_ipv6 == Switch::Auto {
        let is_new = is_empty || marker.exists();
        options.container_ports_ipv6 = if is_new { Switch::On } else { Switch::Off };
    }
    Marker(is_empty.then_some(marker))
}

impl Marker {
    /// Writes the marker. The state directory must exist.
    pub(crate) fn persist(self) -> Result<()> {
        let Some(path) = self.0 else { return Ok(()) };
        write_atomic(&path, b"").with_context(|| format!("writing {}", path.display()))
    }
}
