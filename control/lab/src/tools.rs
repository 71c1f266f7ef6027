//! Runs `ip`, `nft`, `tc` and `ethtool`, and sets sysctls, in the calling thread's network
//! namespace.

use std::{
    fs,
    io::Write,
    path::Path,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, bail, ensure};

/// Runs one `ip` command per line, and stops at the first failure.
pub(crate) fn ip(lines: &str) -> Result<()> {
    run_with_input(Command::new("ip").args(["-batch", "-"]), lines)
}

/// Applies an nftables script in one transaction.
pub(crate) fn nft(script: &str) -> Result<()> {
    run_with_input(Command::new("nft").args(["-f", "-"]), script)
}

pub(crate) fn tc(args: &[&str]) -> Result<()> {
    run_with_input(Command::new("tc").args(args), "")
}

/// Turns an offload of a link `on` or `off`.
pub(crate) fn ethtool(link: &str, offload: &str, state: &str) -> Result<()> {
    run_with_input(Command::new("ethtool").args(["-K", link, offload, state]), "")
}

/// Sets values below `/proc/sys/net`. A missing sysctl is skipped: it belongs to a feature that the
/// kernel lacks or has not loaded, such as IPv6 or `br_netfilter`.
pub(crate) fn sysctls(settings: &[(&str, &str)]) -> Result<()> {
    for (name, value) in settings {
        let path = Path::new("/proc/sys/net").join(name);
        if path.exists() {
            fs::write(&path, value).with_context(|| format!("set {}", path.display()))?;
        }
    }
    Ok(())
}

/// Runs a command with `input` on its standard input.
fn run_with_input(command: &mut Command, input: &str) -> Result<()> {
    let program = command.get_program().to_string_lossy().into_owned();
    command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = match command.spawn() {
        Err(e) if e.kind() == std::io::ErrorKind::NotFound => {
            bail!("the program `{program}` is missing: install it (`cargo xtask setup` does)")
        }
        other => other.with_context(|| format!("start {program}"))?,
    };
    if let Some(mut stdin) = child.stdin.take() {
        // If the command exits early, its stderr explains more than this write's error would.
        let _ = writeln!(stdin, "{input}");
    }
    let output = child.wait_with_output().with_context(|| format!("wait for {program}"))?;
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{program}: {}", stderr.trim());
    Ok(())
}
