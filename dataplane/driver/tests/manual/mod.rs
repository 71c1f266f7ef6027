//! Holds the example against its page in the manual.

use std::process::{Command, Stdio};

use anyhow::{Result, ensure};

pub(crate) const PAGE: &str = include_str!("../../../../docs/libraries.md");

pub(crate) fn shows_output_of(example: &mut Command) -> Result<()> {
    let output = example.stderr(Stdio::inherit()).output()?;
    let printed = String::from_utf8(output.stdout)?;

    ensure!(output.status.success(), "the example has failed after printing:\n{printed}");
    ensure!(PAGE.contains(&format!("```text\n{printed}```")), "the manual lacks:\n{printed}");
    Ok(())
}
