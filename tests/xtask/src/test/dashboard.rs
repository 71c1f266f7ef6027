//! Lints and tests the dashboard's web page. No other tests need Chromium.

use std::{
    env,
    path::Path,
    process::{self, Command},
};

use anyhow::{Context as _, Result};
use xtask::timeline::{Kind, Timeline};

use super::npm;
use crate::{setup, shell::visible};

const DIR: &str = "tests/dashboard";

/// Installs the npm packages at their locked versions. With `browser`, it also installs Chromium
/// for the browser test.
pub(super) fn set_up(browser: bool) -> Result<()> {
    npm::install(DIR)?;

    if browser {
        install_browser()?;
    }
    Ok(())
}

pub(super) fn install_browser() -> Result<()> {
    if env::var_os("CHROMIUM").is_some() {
        return Ok(());
    }

    setup::install(setup::BROWSER).context("install Chromium, or name it in CHROMIUM")
}

pub(super) fn lint() -> Result<()> {
    let mut lint = xtask::user::command("npm");
    lint.args(["run", "--silent", "lint"]).current_dir(DIR);
    visible(&mut lint)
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
