//! Records the API answers of Docker's engine and what its containers see, for the tests that
//! compare mesh with it.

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
    /// Where the answers of the API go.
    #[arg(long, default_value = "tests/oracle/engine.json")]
    out: PathBuf,
    /// Where the answers about standalone containers go.
    #[arg(long, default_value = "tests/oracle/standalone.json")]
    standalone_out: PathBuf,
    /// Where what a container sees goes.
    #[arg(long, default_value = "tests/oracle/view.json")]
    view_out: PathBuf,
    /// Record only what a container sees.
    #[arg(long)]
    view_only: bool,
}

pub(crate) fn record(options: &Record) -> Result<()> {
    let engine = engine::start()?;
    // Remove the benchmark's service and network, which would appear in the answers.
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
