//! Installs the third-party API clients that the lab plan `long-clients` tests, and lints our test
//! programs for them.

use std::{
    fs,
    path::{self, Path},
    process::Command,
    sync::Mutex,
};

use anyhow::{Context as _, Result};
use xtask::{cache, cargo, user};

use super::npm;
use crate::{
    apt,
    dependencies::BOLLARD,
    setup::{self, from_conda_forge},
    shell::{output, visible},
};

const SOURCES: &str = "tests/clients";
/// The virtual environment of the Python clients and their linters.
const PYTHON: &str = "target/clients/python";

/// The labs and the lints run side by side, and must not install into the same directories at once.
static IN_USE: Mutex<()> = Mutex::new(());

/// Installs the clients at the versions of the lock files.
pub(super) fn set_up() -> Result<()> {
    let _alone = IN_USE.lock();
    install_python_clients()?;
    install_builders()?;
    let tofu = ["opentofu=1.11", "terraform-provider-docker=4.2"];
    from_conda_forge("target/clients/tofu", &tofu, "tofu")?;
    from_conda_forge("target/clients/nomad", &["nomad=1.11"], "nomad")?;
    visible(&mut bollard(&["build", "--locked", "--quiet"])?)
}

/// Installs what the group `newest` runs.
fn install_builders() -> Result<()> {
    let newest = ["docker-cli=29.5", "docker-compose=5.5", "buildah=1.43"];
    from_conda_forge("target/clients/newest", &newest, "buildah")?;
    // Compose refuses conda-forge's buildx, which does not report its version.
    setup::unpack(setup::UNSTABLE, "target/clients/buildx", &["docker-buildx"])?;
    // The new buildah needs netavark. Installing it would change podman's networks.
    setup::unpack(apt::PINNED, "target/clients/netavark", &["netavark"])?;

    let directory = "target/clients/dockerode";
    let sources = format!("{SOURCES}/dockerode");
    visible(user::command("cp").args(["-rT", &sources, directory]))?;
    npm::install(directory)
}

pub(super) fn lint() -> Result<()> {
    let _alone = IN_USE.lock();
    // The clients' virtual environment also provides the linters, and the type information that
    // mypy needs.
    install_python_clients()?;
    visible(&mut python(&["ruff", "format", "--check"])?)?;
    visible(&mut python(&["ruff", "check"])?)?;
    let _lock = cache::share("target/clients/mypy")?;
    visible(&mut python(&["mypy", "."])?)?;
    visible(&mut bollard(&["fmt", "--check"])?)?;
    BOLLARD.restore();
    visible(&mut bollard(&["clippy", "--locked", "--quiet", "--", "-D", "warnings"])?)?;
    BOLLARD.save();
    Ok(())
}

pub(super) fn install_python_clients() -> Result<()> {
    let _lock = cache::share(PYTHON)?;
    let wanted = fs::read(Path::new(SOURCES).join("requirements.txt"))?;
    let installed = Path::new(PYTHON).join("requirements.txt");
    if fs::read(&installed).is_ok_and(|installed| installed == wanted) {
        return Ok(());
    }
    println!("set-up: installing the Python clients");
    // Debian's Python lacks `ensurepip`, which `venv` needs, until `python3-venv` is installed.
    if output("python3", &["-c", "import ensurepip"]).is_err() {
        apt::update()?;
        apt::install(&["python3-venv"])?;
    }
    visible(
        user::command("python3").args(["-m", "venv", "--clear"]).arg(fs::canonicalize(PYTHON)?),
    )?;
    // `--no-compile` saves time, because Ansible has thousands of modules that no test loads.
    let install = ["pip", "install", "--quiet", "--no-compile", "-r", "requirements.txt"];
    visible(&mut python(&install)?)?;
    fs::write(&installed, wanted).with_context(|| format!("write {}", installed.display()))
}

fn python(module_and_args: &[&str]) -> Result<Command> {
    // pip writes this path into the scripts that it installs, which other clones run too.
    let mut python = user::command(fs::canonicalize(PYTHON)?.join("bin/python"));
    python.arg("-m").args(module_and_args).current_dir(SOURCES);
    Ok(python)
}

fn bollard(args: &[&str]) -> Result<Command> {
    let mut cargo = cargo(args);
    cargo.current_dir(Path::new(SOURCES).join("bollard"));
    cargo.env("CARGO_TARGET_DIR", path::absolute("target/clients/bollard")?);
    Ok(cargo)
}
