//! Records how Docker's engine behaves: its API responses, and how a container looks from the
//! inside. Tests compare mesh with these recordings.

use std::{
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use clap::Args;
use mesh_tests::oracle;
use serde_json::Value;

use super::engine;

/// Options of `mesh-bench record`.
#[derive(Debug, Args)]
pub(crate) struct Record {
    /// The output file for Docker's API responses.
    #[arg(long, default_value = "tests/oracle/engine.json")]
    out: PathBuf,
    /// The output file for Docker's API responses about standalone containers.
    #[arg(long, default_value = "tests/oracle/standalone.json")]
    standalone_out: PathBuf,
    /// The output file for the view from inside a container: its mounts, variables, limits and so
    /// on.
    #[arg(long, default_value = "tests/oracle/view.json")]
    view_out: PathBuf,
    /// Record only the view from inside a container, and no API responses.
    #[arg(long)]
    view_only: bool,
}

pub(crate) fn record(options: &Record) -> Result<()> {
    let engine = engine::start()?;
    // Remove the service and the network that `engine::start` created, or they would appear in the
    // recorded responses.
    engine.clear()?;
    if !options.view_only {
        write(&options.out, &oracle::ask(&engine.socket)?)?;
        write(&options.standalone_out, &oracle::standalone::ask(&engine.socket)?)?;
    }
    write(&options.view_out, &serde_json::to_value(oracle::view::ask(&engine.socket)?)?)
}

fn write(path: &Path, recorded: &Value) -> Result<()> {
    let text = serde_json::to_string_pretty(recorded)? + "\n";
    fs::write(path, text).with_context(|| format!("write {}", path.display()))
}
