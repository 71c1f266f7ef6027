//! Finds the binaries of earlier releases, for tests of compatibility between versions.

use std::path::PathBuf;

use anyhow::Result;
pub use xtask::release::Release;

use crate::runner::Skipped;

/// Returns the path of a program of an earlier release.
///
/// # Errors
/// [`Skipped`] when the program must be built first; otherwise when it cannot be unpacked.
pub fn program(release: Release, name: &str) -> Result<PathBuf> {
    let Release { number, commit, .. } = release;
    let remedy = "`cargo xtask nightly upgrade` builds it";
    let missing = || Skipped(format!("no {name} of release {number} ({commit}) here; {remedy}"));
    Ok(release.program(name)?.ok_or_else(missing)?)
}
