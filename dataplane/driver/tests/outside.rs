//! Builds the example as a user would: in a project outside the checkout, with the manual's
//! dependencies, and so without the workspace's patches, profiles and features.

mod manual;

use std::{fs, path::Path, process::Command};

use anyhow::{Context, Result, ensure};

#[test]
fn the_example_runs_in_a_project_of_its_own() -> Result<()> {
    let library = Path::new(env!("CARGO_MANIFEST_DIR"));
    let checkout = library.join("../..").canonicalize()?;
    let temporary = tempfile::tempdir()?;
    let project = temporary.path();

    let block = manual::PAGE.split("```").find_map(|block| block.strip_prefix("toml\n"));
    let block = block.context("the manual lists no dependencies")?;
    let source = format!("path = '{}'", library.display());
    let dependencies = block.replace(r#"git = "URL", rev = "COMMIT""#, &source);

    let package = "[package]\nname = 'overlay'\nedition = '2024'\n[profile.dev]\ndebug = false";
    fs::write(project.join("Cargo.toml"), format!("{package}\n{dependencies}"))?;
    fs::create_dir(project.join("src"))?;
    fs::copy(library.join("examples/overlay.rs"), project.join("src/main.rs"))?;

    // With these, cargo needs only what is installed already.
    for file in ["Cargo.lock", "rust-toolchain.toml"] {
        fs::copy(checkout.join(file), project.join(file))?;
    }
    let cargo = |verb| {
        let mut cargo = Command::new(env!("CARGO"));
        cargo.args([verb, "--offline"]).current_dir(project);
        cargo.env("CARGO_TARGET_DIR", project.join("target")).env("CARGO_INCREMENTAL", "0");
        cargo
    };

    manual::shows_output_of(&mut cargo("run"))?;

    let tree = String::from_utf8(cargo("tree").output()?.stdout)?;
    let control = checkout.join("control").display().to_string();
    ensure!(tree.contains("mesh-driver") && !tree.contains(&control), "the project has:\n{tree}");
    Ok(())
}
