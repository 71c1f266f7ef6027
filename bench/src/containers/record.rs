//! What Docker's engine answers, for the tests that hold mesh against it.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use clap::Args;
use mesh_tests::oracle;

use super::engine;

/// Options of the record.
#[derive(Debug, Args)]
pub(crate) struct Record {
    /// Where it goes.
    #[arg(long, default_value = "tests/oracle/engine.json")]
    out: PathBuf,
}

pub(crate) fn record(options: &Record) -> Result<()> {
    let engine = engine::start()?;
    // The benchmark's own would be in the answers.
    engine.clear()?;
    let answers = oracle::ask(&engine.socket)?;
    let text = serde_json::to_string_pretty(&answers)? + "\n";
    fs::write(&options.out, text).with_context(|| format!("write {}", options.out.display()))
}
