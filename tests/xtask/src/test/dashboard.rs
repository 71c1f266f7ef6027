//! Lints and tests the dashboard's web page. No other tests need Chromium.

use std::{
    env,
    path::Path,
    process::{self, Command},
};

use anyhow::{Context as _, Result};
use xtask::timeline::{Kind, Timeline};

use crate::{setup, shell::visible};

const DIR: &str = "tests/dashboard";

fn npm(args: &[&str]) -> Command {
    let mut npm = xtask::user::command("npm");
    npm.args(args).current_dir(DIR);
    npm
}

/// Installs the npm packages at their locked versions. With `browser`, it also installs Chromium
/// for the browser test.
pub(super) fn set_up(browser: bool) -> Result<()> {
    setup::install(setup::NODE)?;
    if browser && env::var_os("CHROMIUM").is_none() {
        setup::install(setup::BROWSER).context("install Chromium, or name it in CHROMIUM")?;
    }
    visible(&mut npm(&["ci", "--prefer-offline"]))
}

pub(super) fn lint() -> Result<()> {
    visible(&mut npm(&["run", "--silent", "lint"]))
}

/// Tests the dashboard in a browser, served by the `meshctl` in `binaries`.
pub(super) fn browser_test(binaries: &Path, timeline: &Timeline) -> Result<()> {
    let lab = format!("dash{}", process::id());
    let _span = timeline.begin(Kind::Lab, &lab);

    // The test starts a lab, so it stays root.
    let mut test = Command::new("npm");
    test.args(["test", "--silent"]).current_dir(DIR);
    visible(test.env("MESH_BIN_DIR", binaries).env("MESH_DASHBOARD_LAB", lab))
}
