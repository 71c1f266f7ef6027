//! `cargo xtask bench`: installs a benchmark's peers, builds it and runs it.

use std::process::Command;

use anyhow::Result;

use crate::{
    images, setup,
    shell::{build_release, require_root, visible},
};

/// Builds everything and runs one benchmark.
pub(crate) fn run(name: &str, arguments: &[String]) -> Result<()> {
    require_root("a benchmark")?;
    setup::install(setup::ALL)?;
    let peers = if name == "stacks" { "containers" } else { name };
    setup::install_peers(peers)?;
    if peers == "containers" {
        images::make()?;
    }
    build_release()?;
    // Not by `cargo run`, which takes one package and so would build some dependencies once more.
    visible(Command::new("target/release/mesh-bench").arg(name).args(arguments))
}
