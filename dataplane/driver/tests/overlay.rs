//! Runs the example. It starts its own executable again, so it cannot have a test harness.

#[path = "../examples/overlay.rs"]
mod example;
mod manual;

use std::{env, process::Command};

use anyhow::Result;

fn main() -> Result<()> {
    if env::var_os("MESH_TESTS_AS_EXAMPLE").is_some() {
        return example::main();
    }
    if env::args().any(|argument| argument == "--list") {
        println!("the_example_prints_what_the_manual_shows: test");
        return Ok(());
    }

    manual::shows_output_of(Command::new(env::current_exe()?).env("MESH_TESTS_AS_EXAMPLE", "1"))
}
