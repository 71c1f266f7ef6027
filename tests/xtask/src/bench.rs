//! `cargo xtask bench`: installs the programs that a benchmark compares mesh with, then builds and
//! runs the benchmark.

use std::process::Command;

use anyhow::Result;

use crate::{
    images, setup,
    shell::{build_release, visible},
};

/// Builds the release binaries and runs the benchmark `name`. The special name `docs` measures
/// nothing, but copies the saved results into the manual.
pub(crate) fn run(name: &str, arguments: &[String]) -> Result<()> {
    if name != "docs" {
        install_peers(name)?;
    }
    build_release("mesh-bench")?;
    // Run the binary directly. `cargo run` would resolve features for a single package, and so
    // rebuild some dependencies.
    visible(Command::new("target/release/mesh-bench").arg(name).args(arguments))
}

fn install_peers(name: &str) -> Result<()> {
    setup::install(&[setup::ALL, setup::DOCKER].concat())?;
    let peers = if name == "stacks" { "containers" } else { name };
    setup::install_peers(peers)?;
    if peers == "containers" {
        images::make()?;
    }
    Ok(())
}
