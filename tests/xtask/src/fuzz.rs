//! Runs the fuzzers: libFuzzer for every parser, and a kernel test for the BPF programs.
//!
//! libFuzzer is guided by coverage, so our crates are recompiled with LLVM's coverage pass through
//! `RUSTC_WORKSPACE_WRAPPER`. Dependencies are not instrumented, and the stable compiler suffices.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::PermissionsExt as _,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::Duration,
};

use anyhow::{Context, Result, ensure};
use parking_lot::Mutex;
use xtask::cargo;

use crate::{
    setup,
    shell::{command_line, executables, output, target_directory, visible},
};

/// A rustc wrapper that adds the coverage flags which cargo-fuzz uses.
const WRAPPER: &str = "#!/bin/sh
exec \"$@\" -Cpasses=sancov-module -Cllvm-args=-sanitizer-coverage-level=4 \\
    -Cllvm-args=-sanitizer-coverage-inline-8bit-counters \\
    -Cllvm-args=-sanitizer-coverage-pc-table -Cllvm-args=-sanitizer-coverage-trace-compares
";
/// The name of the target that fuzzes the BPF programs in the kernel.
pub(crate) const PROGRAMS: &str = "programs";
/// The pattern that selects that target among the kernel tests.
pub(crate) const PROGRAMS_TEST: &str = "fuzz::";
/// The environment variable that sets how long the BPF programs are fuzzed.
const PROGRAMS_SECONDS: &str = "MESH_FUZZ_SECONDS";
/// The memory limit of a target, in MiB.
const MEMORY: u32 = 1024;
/// The timeout for one input, assuming that the fuzzer has a processor to itself.
pub(crate) const SLOW: Duration = Duration::from_secs(5);
/// The maximum length of an input, in bytes.
const LENGTH: u32 = 4096;
/// The committed inputs: a file for each parser, with one input in Base64 on each line.
const CORPUS: &str = "tests/fuzz/corpus";

/// The settings of a fuzzing run.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Plan {
    pub(crate) each: Duration,
    /// How many targets run in parallel.
    pub(crate) jobs: usize,
    /// An input that takes more wall-clock time than this counts as a hang.
    pub(crate) slow: Duration,
    /// Whether inputs that reach new code are added to the committed corpus.
    pub(crate) save: bool,
}

/// The built fuzzing program and its targets.
#[derive(Debug)]
pub(crate) struct Fuzzers {
    binary: PathBuf,
    /// The names of the parser targets.
    names: Vec<String>,
}

/// Builds the fuzzing program with coverage instrumentation.
pub(crate) fn build() -> Result<Fuzzers> {
    setup::install(setup::FUZZ)?;
    let wrapper = directory("")?.join("rustc-wrapper");
    fs::write(&wrapper, WRAPPER).with_context(|| format!("write {}", wrapper.display()))?;
    fs::set_permissions(&wrapper, fs::Permissions::from_mode(0o755))?;
    let mut build = cargo(&["build", "--quiet", "--workspace", "--features", "mesh-fuzz/engine"]);
    visible(
        build
            .args(["--bin", "mesh-fuzz"])
            .env("RUSTC_WORKSPACE_WRAPPER", &wrapper)
            .env("CARGO_INCREMENTAL", "0"),
    )?;
    // Keep a copy, because the next ordinary build overwrites the program.
    let binary = directory("")?.join("mesh-fuzz");
    fs::copy(target_directory().join("debug/mesh-fuzz"), &binary).context("keep mesh-fuzz")?;
    let names = output("env", &["MESH_FUZZ_TARGET=list", &binary.display().to_string()])?;
    Ok(Fuzzers { binary, names: names.lines().map(str::to_owned).collect() })
}

/// Creates a directory below `target/fuzz`, and returns its absolute path.
fn directory(name: &str) -> Result<PathBuf> {
    let path = std::path::absolute(target_directory().join("fuzz").join(name))?;
    fs::create_dir_all(&path).with_context(|| format!("create {}", path.display()))?;
    Ok(path)
}

impl Fuzzers {
    /// Runs the fuzz target that `only` names, or all targets if it is `None`.
    pub(crate) fn run(&self, only: Option<&str>, plan: Plan) -> Result<()> {
        let chosen: Vec<_> = self
            .names
            .iter()
            .map(String::as_str)
            .chain([PROGRAMS])
            .filter(|name| only.is_none_or(|only| only == *name))
            .collect();
        ensure!(!chosen.is_empty(), "no such target: {} and {PROGRAMS}", self.names.join(", "));
        self.run_those(chosen, plan)
    }

    /// Runs the chosen targets, and prints each failure with the command that reproduces it.
    fn run_those(&self, chosen: Vec<&str>, plan: Plan) -> Result<()> {
        let (waiting, failed) = (Mutex::new(chosen.into_iter().rev()), Mutex::new(Vec::new()));
        thread::scope(|scope| {
            for _ in 0..plan.jobs {
                scope.spawn(|| {
                    loop {
                        let next = waiting.lock().next();
                        let Some(name) = next else { break };
                        if let Err(error) = self.one(name, plan) {
                            println!("✗ {name}: {error:#}");
                            failed.lock().push(name);
                        }
                    }
                });
            }
        });
        let failed = failed.into_inner();
        ensure!(failed.is_empty(), "{} of the fuzz targets failed; see above", failed.len());
        Ok(())
    }

    fn one(&self, name: &str, plan: Plan) -> Result<()> {
        let log = directory("")?.join(format!("{name}.log"));
        let words = fs::File::create(&log).with_context(|| format!("create {}", log.display()))?;
        let mut command = if name == PROGRAMS { programs(plan)? } else { self.parser(name, plan)? };
        command.stdin(Stdio::null()).stdout(words.try_clone()?).stderr(words);
        let status = command.status().with_context(|| format!("run {}", command_line(&command)))?;
        let log_text = String::from_utf8_lossy(&fs::read(&log)?).into_owned();
        ensure!(
            status.success(),
            "{status}\n{}\n  again: {command:?} and the file that it names",
            tail(&log_text)
        );
        // Find the summary: `#1048576 DONE cov: 873 ft: 2981 …` from libFuzzer, or `… frames, …`
        // from the BPF test.
        let sum =
            log_text.lines().rev().find(|line| line.contains("DONE") || line.contains("frames"));
        println!("✓ {name:<14} {}", sum.unwrap_or_default().replace('\t', " "));
        if plan.save && name != PROGRAMS {
            self.save(name).with_context(|| format!("add to the corpus of {name}"))?;
        }
        Ok(())
    }

    fn parser(&self, name: &str, plan: Plan) -> Result<Command> {
        let (found, seeds) = inputs(name)?;
        let mut command = Command::new(&self.binary);
        command
            .env("MESH_FUZZ_TARGET", name)
            .env("MESH_FUZZ_SEEDS", &seeds)
            .arg(format!("-max_total_time={}", plan.each.as_secs()))
            .arg(format!("-timeout={}", plan.slow.as_secs()))
            .arg(format!("-rss_limit_mb={MEMORY}"))
            .arg(format!("-max_len={LENGTH}"))
            .arg(format!("-artifact_prefix={}/", directory("found")?.display()))
            .args([&found, &seeds]);
        Ok(command)
    }

    /// Adds the fuzzer's new inputs to the committed corpus, but only as many as are needed to
    /// cover the newly reached code. Nothing is removed, since an existing input may reproduce a
    /// bug that was fixed.
    fn save(&self, name: &str) -> Result<()> {
        let (found, seeds) = inputs(name)?;
        // libFuzzer copies the inputs that add coverage into the first directory, named by their
        // hash.
        let mut merge = Command::new(&self.binary);
        merge.env("MESH_FUZZ_TARGET", name).env("MESH_FUZZ_SEEDS", &seeds);
        merge.args(["-set_cover_merge=1", "-use_counters=0"]).args([&seeds, &found]);
        visible(merge.stdout(Stdio::null()).stderr(Stdio::null()))?;
        let mut lines = Vec::new();
        for entry in fs::read_dir(&seeds)? {
            let entry = entry?;
            if !entry.file_name().to_string_lossy().starts_with("seed-") {
                lines
                    .push(output("base64", &["--wrap=0", &entry.path().to_string_lossy()])? + "\n");
            }
        }
        lines.sort();
        let path = Path::new(CORPUS).join(format!("{name}.base64"));
        let mut corpus = fs::OpenOptions::new().create(true).append(true).open(&path)?;
        corpus.write_all(lines.concat().as_bytes())?;
        println!("  {name:<14} {} inputs added to {}", lines.len(), path.display());
        Ok(())
    }
}

/// Returns two directories for a fuzz target. The first holds the inputs that earlier runs found.
/// The second is emptied, ready for the seed inputs.
fn inputs(name: &str) -> Result<(PathBuf, PathBuf)> {
    let seeds = format!("seeds/{name}");
    fs::remove_dir_all(directory(&seeds)?)?;
    Ok((directory(&format!("corpus/{name}"))?, directory(&seeds)?))
}

/// The command for the kernel test that sends fuzzed frames through the BPF programs.
fn programs(plan: Plan) -> Result<Command> {
    // Cargo runs as the user, so it cannot start a test that needs root.
    let test =
        executables(crate::vm::KERNEL_TEST)?.pop().context("the kernel tests are not built")?;

    let mut command = Command::new(fs::canonicalize(test)?);
    command.current_dir("dataplane/linux").args([PROGRAMS_TEST, "--quiet", "--nocapture"]);
    command.env(PROGRAMS_SECONDS, plan.each.as_secs().to_string());
    Ok(command)
}

fn tail(text: &str) -> String {
    let lines: Vec<_> = text.lines().collect();
    lines[lines.len().saturating_sub(40)..].join("\n")
}
