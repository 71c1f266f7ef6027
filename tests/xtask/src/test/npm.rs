//! Installs the packages of the tests that run in Node.js.

use anyhow::{Context as _, Result, ensure};
use xtask::user;

use crate::shell::{output, visible};

/// The oldest major version of Node.js that is supported. Debian's releases have older ones.
const NODE_JS: u32 = 26;

/// Installs the packages of `directory` at their locked versions.
pub(super) fn install(directory: &str) -> Result<()> {
    check_node_js().with_context(|| {
        format!("{directory} needs Node.js {NODE_JS} or newer: install it from https://nodejs.org")
    })?;

    let mut npm = user::command("npm");
    npm.args(["ci", "--prefer-offline"]).current_dir(directory);
    visible(&mut npm)
}

/// npm itself only warns of a version that `engines` excludes.
fn check_node_js() -> Result<()> {
    let version = output("node", &["--print", "process.versions.node"])?;
    let major = version.split('.').next().and_then(|major| major.parse::<u32>().ok());

    ensure!(major >= Some(NODE_JS), "the `node` on the PATH is {version}");
    Ok(())
}
