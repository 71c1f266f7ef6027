//! `cargo xtask bench ipvs`: measures new connections per second through IPVS, once configured by
//! mesh and once by hand. Both run in one virtual machine. The guest's clock counts instructions,
//! so the figures reflect instruction counts and not real time.

use std::{fmt::Write as _, fs, path::Path, time::Duration};

use anyhow::{Context, Result, ensure};
use clap::Parser;
use serde_json::Value;

use super::{
    Kernel, directory,
    hardware::Hardware,
    lab::{Script, products},
};
use crate::{setup, shell::build_release};

const SCRIPT: &str = include_str!("bench.sh");
/// The length of one measurement, by the guest's clock.
const SECONDS: u64 = 1;
const RESULTS: &str = "bench/results/ipvs.md";

/// Compare connection rates through mesh's IPVS and a hand-configured IPVS, in a virtual machine.
#[derive(Parser)]
#[command(name = "cargo xtask bench ipvs", no_binary_name = true)]
struct Options {
    /// The Debian kernel to boot: 6.1 or 6.12
    #[arg(long, default_value = "6.12")]
    kernel: String,
    /// How many times each network path is measured
    #[arg(long, default_value_t = 7, value_parser = clap::value_parser!(u64).range(1..100))]
    rounds: u64,
}

/// The measurements of one of the compared network paths.
struct Figure {
    path: String,
    /// The connections per second in each measurement, in ascending order.
    rates: Vec<f64>,
    /// Connections that failed or got no answer.
    failed: u64,
}

impl Figure {
    fn median(&self) -> f64 {
        self.rates[self.rates.len() / 2]
    }
}

/// Runs the benchmark, and writes its table to `bench/results/ipvs.md`.
pub(crate) fn run(arguments: &[String]) -> Result<()> {
    let Options { kernel, rounds } = Options::parse_from(arguments);
    setup::install(setup::ALL)?;
    let dir = directory()?;
    let kernel = &Kernel::of(&dir, &kernel)?;
    build_release("mesh-bench")?;
    let built = Path::new("target/release");
    let programs = &[products(built), vec![built.join("mesh-bench")]].concat();
    let text = &format!("ROUNDS={rounds} SECS={SECONDS}\n{SCRIPT}");
    let timeout = Duration::from_secs(900 + 300 * rounds);
    let mut output = String::new();
    let script =
        Script { name: "bench", kernel, hardware: Hardware::PLAIN, programs, text, timeout };
    let status = script.run(&dir, |line| {
        println!("{line}");
        output.extend([line, "\n"]);
    })?;
    ensure!(status == 0, "the benchmark's script ended with status {status}");
    let table = format!(
        "# IPVS, side by side\n\nEmulated: Linux {} in QEMU, one processor, one instruction a \
         nanosecond. Medians of {rounds} interleaved rounds of {SECONDS} s, order reversed every \
         other round.\n\n{}",
        kernel.release,
        table(&figures(&output)?)
    );
    print!("\n{table}");
    fs::write(RESULTS, table).with_context(|| format!("write {RESULTS}"))
}

/// Parses the script's output into one figure per path, in order of first appearance.
fn figures(output: &str) -> Result<Vec<Figure>> {
    let mut figures: Vec<Figure> = Vec::new();
    for line in output.lines().filter_map(|line| line.strip_prefix("ROUND ")) {
        let unknown = || format!("a round's result is not understood: {line}");
        let (path, result) = line.split_once(": ").with_context(unknown)?;
        let result: Value = serde_json::from_str(result).with_context(unknown)?;
        let rate = result["per_s"].as_f64().with_context(unknown)?;
        let failed = ["errors", "stalled"].iter().filter_map(|key| result[key].as_u64()).sum();
        match figures.iter_mut().find(|figure| figure.path == path) {
            Some(figure) => {
                figure.rates.push(rate);
                figure.rates.sort_by(f64::total_cmp);
                figure.failed += failed;
            }
            None => figures.push(Figure { path: path.to_owned(), rates: vec![rate], failed }),
        }
    }
    ensure!(!figures.is_empty(), "nothing was measured");
    Ok(figures)
}

/// Formats the results as a Markdown table. The last column divides the first row's median rate by
/// each row's median rate.
fn table(figures: &[Figure]) -> String {
    let Some(ours) = figures.first() else { return String::new() };
    let mut table = format!(
        "| path | new connections a second | range | failed | {} / path |\n|---|---|---|---|---|\n",
        ours.path
    );
    for figure in figures {
        let Figure { path, rates, failed } = figure;
        let (median, least, most) = (figure.median(), rates[0], rates[rates.len() - 1]);
        let ratio = ours.median() / median;
        let _ = writeln!(
            table,
            "| {path} | {median:.0} | {least:.0}–{most:.0} | {failed} | {ratio:.2} |"
        );
    }
    table
}

#[cfg(test)]
mod tests {
    use super::{figures, table};

    #[test]
    fn rounds_come_to_medians_and_ratios() {
        let round = |(path, rate)| format!("ROUND {path}: {{\"per_s\":{rate},\"errors\":1}}\n");
        let output =
            [("a", 9), ("b", 8), ("b", 10), ("a", 1), ("a", 4), ("b", 2)].map(round).concat();
        let table = table(&figures(&format!("lab is up\n{output}")).unwrap());
        assert!(table.ends_with("| a | 4 | 1–9 | 3 | 1.00 |\n| b | 8 | 2–10 | 3 | 0.50 |\n"));
        assert!(figures("lab is up").is_err() && figures("ROUND a: {}").is_err());
    }
}
