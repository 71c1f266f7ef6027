//! Checks of the crates as libraries: what they depend on, and what they promise to their users.

use anyhow::Result;
use xtask::{release::Release, user};

use crate::{setup, shell::visible};

/// The crates whose interfaces docs/libraries.md promises to keep.
const PROMISED: [&str; 2] = ["mesh-api", "mesh-lab"];

/// Checks the dependencies' licences and sources, and that no banned crate is among them.
pub(crate) fn deny() -> Result<()> {
    // Skip the check for security advisories. Their database changes on its own, so the check could
    // fail without any change in this repository.
    let deny = setup::cargo_tool("cargo-deny", "0.22.3", |_| ())?;
    visible(user::command(deny).args(["check", "bans", "licenses", "sources"]))
}

/// Checks that code written against the last release's libraries still compiles.
pub(crate) fn semver() -> Result<()> {
    let mut check = user::command(setup::cargo_tool("cargo-semver-checks", "0.52.0", |_| ())?);
    // Below 1.0, the numbers alone would allow any change between two minor versions.
    check.args(["semver-checks", "--release-type", "minor", "--default-features"]);
    check.args(["--baseline-rev", Release::LAST.commit]);
    visible(check.args(PROMISED.into_iter().flat_map(|name| ["--package", name])))
}
