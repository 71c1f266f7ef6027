//! Helpers that run other programs and report their output and failures.

use std::{
    env,
    path::{Path, PathBuf},
    process::{Command, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use xtask::cargo;

/// The programs of the product, each of which is a package of the same name.
pub(crate) const PROGRAMS: [&str; 3] = ["meshd", "meshctl", "mesh-cni"];

/// Runs a command and returns its trimmed stdout. If it fails, the error includes its stderr.
pub(crate) fn output(program: impl AsRef<Path>, args: &[&str]) -> Result<String> {
    output_of(Command::new(program.as_ref()).args(args))
}

/// Like [`output`], for a command that is prepared already.
pub(crate) fn output_of(command: &mut Command) -> Result<String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.with_context(|| format!("run {}", command.get_program().display()))?;
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("{}: {} ({})", command_line(command), stderr.trim(), output.status);
    }
    Ok(String::from_utf8_lossy(&output.stdout).trim().to_owned())
}

/// Runs a command whose output the user sees.
pub(crate) fn visible(command: &mut Command) -> Result<()> {
    let status = command.spawn().and_then(|mut child| xtask::cost::wait(&mut child));
    let status = status.with_context(|| format!("run {}", command_line(command)))?;
    ensure!(status.success(), "{}: {status}", command_line(command));
    Ok(())
}

/// Formats a command line for messages, without its environment.
pub(crate) fn command_line(command: &Command) -> String {
    let words = [command.get_program()].into_iter().chain(command.get_args());
    words.map(|word| word.to_string_lossy()).collect::<Vec<_>>().join(" ")
}

/// The directory that cargo builds in.
pub(crate) fn target_directory() -> PathBuf {
    env::var_os("CARGO_TARGET_DIR").map_or_else(|| "target".into(), PathBuf::from)
}

/// Builds the product and the package `tool`, which measures the product, in release mode. The
/// tools turn on no feature of a dependency, so the product is the one that `cargo build --release`
/// makes, and an earlier build by the user is reused.
pub(crate) fn build_release(tool: &str) -> Result<()> {
    println!("building (release)");
    let packages = PROGRAMS.into_iter().chain([tool]).flat_map(|name| ["--package", name]);
    visible(cargo(&["build", "--release"]).args(packages))
}

/// Builds the integration tests named `test`, and returns their executables.
pub(crate) fn executables(test: &str) -> Result<Vec<PathBuf>> {
    let output = cargo(&["test", "--workspace", "--no-run", "--test", test])
        .output()
        .context("running cargo")?;
    let text = String::from_utf8_lossy(&output.stderr).into_owned();
    ensure!(output.status.success(), "the tests do not build:\n{text}");
    // Parse lines such as `Executable tests/engine.rs (target/debug/…/engine-0123456789abcdef)`.
    Ok(text
        .lines()
        .filter(|line| line.trim_start().starts_with("Executable"))
        .filter_map(|line| Some(line.rsplit_once('(')?.1.trim_end_matches(')').into()))
        .collect())
}

/// Moves this thread, and all that it starts from now on, to idle scheduling priority.
pub(crate) fn lower_priority() -> Result<()> {
    let thread = std::fs::read_link("/proc/thread-self").context("read /proc/thread-self")?;
    let id = thread.file_name().unwrap_or_default().to_string_lossy();
    output("chrt", &["--idle", "--pid", "0", &id]).map(drop)
}

/// Retries `attempt` until it succeeds or `within` has passed, and then returns its last result.
pub(crate) fn eventually<T>(within: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + within;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
            Err(e) => return Err(e.context(format!("not within {within:?}"))),
            done => return done,
        }
    }
}

/// Whether a program is on the PATH.
pub(crate) fn on_path(program: &str) -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    // Root's tools are not on everyone's PATH.
    let more = ["/usr/sbin", "/sbin"].map(Into::into);
    env::split_paths(&path).chain(more).any(|dir| dir.join(program).is_file())
}
