//! `cargo xtask bench peers`: counts the instructions that a whole machine executes for traffic
//! through mesh and through the kernel's own tunnels. `mesh-bench instructions` runs in the guest.

mod budgets;
mod results;

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use clap::Parser;

use self::results::{Counts, PATHS};
use super::{
    Kernel, directory,
    hardware::{Hardware, Model},
    initramfs::which,
    lab::{Script, products},
    machine::DEADLINE,
};
use crate::{
    setup,
    shell::{build_release, target_directory},
};

const SERIES: &str = "6.12";
const HARDWARE: Hardware = Hardware { model: Model::Haswell, ..Hardware::PLAIN };
const SAMPLES: u16 = 9;
/// Without this driver, ESP would silently use a cipher that takes many times the instructions.
const REQUIRE_AES_NI: &str =
    "grep -q rfc4106-gcm-aesni /proc/crypto || { echo the kernel does not use AES-NI; exit 1; }";

/// Count the instructions of mesh, WireGuard and Swarm's wiring, in a virtual machine.
#[derive(Parser)]
#[command(name = "cargo xtask bench peers", no_binary_name = true)]
struct Options {
    /// Count only these paths. The others keep their saved counts
    #[arg(long, value_delimiter = ',', value_parser = PATHS.map(|(path, _)| path))]
    path: Vec<String>,
    /// Take meshd, meshctl and mesh-bench from this directory, and build nothing
    #[arg(long, value_name = "DIR")]
    programs: Option<PathBuf>,
    /// The directory of the results
    #[arg(long, value_name = "DIR", default_value = "bench/results")]
    out: PathBuf,
}

/// Runs the benchmark, saves each path's counts, and checks those of mesh against the budgets.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let options = Options::parse_from(arguments);
    let programs = prepare(options.programs)?;
    let mut verdict = Ok(());

    for (path, _) in PATHS {
        if !options.path.is_empty() && !options.path.iter().any(|chosen| chosen == path) {
            continue;
        }

        let counts = count(path, &programs)?;
        println!("\n{}", results::save(&options.out, path, &counts)?);

        if path == results::MESH {
            verdict = budgets::check(&counts);
        }
    }
    verdict
}

/// Holds the packet process to its budgets.
pub(crate) fn check_budgets() -> Result<()> {
    let programs = prepare(None)?;
    budgets::check(&count(results::MESH, &programs)?)
}

/// Installs the tools, and returns the directory of the programs, which it builds unless given.
fn prepare(programs: Option<PathBuf>) -> Result<PathBuf> {
    setup::install(&[setup::ALL, &[setup::WG]].concat())?;
    if let Some(programs) = programs {
        return Ok(programs);
    }

    build_release("mesh-bench")?;
    Ok(target_directory().join("release"))
}

/// Each path gets a boot of its own, so that its counts do not depend on what ran before.
fn count(path: &str, built: &Path) -> Result<Counts> {
    let dir = directory()?;
    let kernel = &Kernel::of(&dir, SERIES)?;
    let script = Script {
        name: &format!("peers-{path}"),
        kernel,
        hardware: HARDWARE,
        programs: &[products(built), vec![built.join("mesh-bench"), which("wg")?]].concat(),
        text: &format!("{REQUIRE_AES_NI}\nmesh-bench instructions {path} --samples {SAMPLES}"),
        timeout: DEADLINE,
    };

    println!("vm {path}: booting {}", kernel.release);
    let mut output = String::new();
    let status = script.run(&dir, |line| {
        println!("  {path}: {line}");
        output.extend([line, "\n"]);
    })?;
    ensure!(status == 0, "counting {path} ended with status {status}");

    Counts::parse(&kernel.release, &output)
}
