//! Running commands in namespaces, and cleaning up after them.

use std::{
    path::PathBuf,
    process::{Child, Command, Output, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use serde_json::Value;

/// The timeout for a load generator, in seconds. It keeps the benchmark from hanging on a network
/// that loses all packets.
const CLIENT_TIMEOUT: u32 = 120;

/// Runs a command line, split at whitespace, and returns its standard output.
pub(crate) fn sh(line: &str) -> Result<String> {
    let output = command(line)?.output().with_context(|| format!("running `{line}`"))?;
    checked(line, &output)
}

fn checked(line: &str, output: &Output) -> Result<String> {
    if !output.status.success() {
        let stderr = String::from_utf8_lossy(&output.stderr);
        bail!("`{line}` ended with {}: {}", output.status, stderr.trim());
    }
    Ok(String::from_utf8_lossy(&output.stdout).into_owned())
}

fn command(line: &str) -> Result<Command> {
    let mut words = line.split_whitespace();
    let program = words.next().context("an empty command line")?;
    let mut command = Command::new(program);
    command.args(words);
    Ok(command)
}

/// Retries `attempt` until it succeeds or `timeout` has passed, and returns its last result.
pub(crate) fn retry<T>(timeout: Duration, mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let deadline = Instant::now() + timeout;
    loop {
        match attempt() {
            Err(_) if Instant::now() < deadline => thread::sleep(Duration::from_millis(100)),
            result => return result.with_context(|| format!("tried for {timeout:?}")),
        }
    }
}

/// The path of a network namespace, as passed to `nsenter --net=`.
#[derive(Debug, Clone)]
pub(crate) struct Netns(pub(crate) PathBuf);

impl Netns {
    /// Refers to a namespace that was created with `ip netns add`.
    pub(crate) fn named(name: &str) -> Self {
        Self(PathBuf::from("/run/netns").join(name))
    }

    fn line(&self, rest: &str) -> String {
        format!("nsenter --net={} {rest}", self.0.display())
    }

    /// Runs a command line in the namespace.
    pub(crate) fn sh(&self, rest: &str) -> Result<String> {
        sh(&self.line(rest))
    }

    /// Stops the namespace's bridges from passing frames to netfilter, which is the default if
    /// `br_netfilter` is loaded. mesh's labs turn it off too, so leaving it on would slow only the
    /// competitors.
    pub(crate) fn switch_without_netfilter(&self) -> Result<()> {
        self.sh("sysctl --ignore -qw net.bridge.bridge-nf-call-iptables=0").map(drop)
    }

    /// Runs a load generator in the namespace, on one CPU.
    pub(crate) fn client(&self, cpu: usize, rest: &str) -> Result<String> {
        self.sh(&format!("timeout --foreground {CLIENT_TIMEOUT} taskset -c {cpu} {rest}"))
    }

    /// Starts a server in the namespace, on one CPU, without waiting for it.
    pub(crate) fn start(&self, cpu: usize, rest: &str) -> Result<Server> {
        let line = self.line(&format!("taskset -c {cpu} {rest}"));
        let child = command(&line)?.stdin(Stdio::null()).stdout(Stdio::null()).spawn();
        Ok(Server(child.with_context(|| format!("starting `{line}`"))?))
    }

    /// Runs `mesh-bench work` in the namespace and parses its JSON output.
    pub(crate) fn work(&self, cpu: usize, args: &str) -> Result<Value> {
        let exe = std::env::current_exe()?;
        let out = self.client(cpu, &format!("{} work {args}", exe.display()))?;
        serde_json::from_str(&out).with_context(|| format!("output of `{args}`: {out}"))
    }

    /// Starts a workload server in the namespace. It runs until the returned guard is dropped.
    pub(crate) fn serve(&self, cpu: usize, args: &str) -> Result<Server> {
        let exe = std::env::current_exe()?;
        let line = self.line(&format!("{} work --cpu {cpu} serve {args}", exe.display()));
        let mut child = command(&line)?.stdout(Stdio::piped()).spawn()?;
        let mut ready = String::new();
        let stdout = child.stdout.take().context("the server has no standard output")?;
        std::io::BufRead::read_line(&mut std::io::BufReader::new(stdout), &mut ready)?;
        ensure!(ready.contains("ready"), "the workload server `{line}` did not start");
        Ok(Server(child))
    }
}

/// A running server, which is killed when dropped.
#[derive(Debug)]
pub(crate) struct Server(pub(crate) Child);

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

/// Returns a process's resident memory in MiB, or `None` if it has exited and awaits its parent.
pub(crate) fn resident_mib(pid: impl std::fmt::Display) -> Result<Option<f64>> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status"))?;
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:"));
    let kib = line.and_then(|line| line.split_whitespace().next()).map(str::parse::<f64>);
    Ok(kib.transpose()?.map(|kib| kib / 1024.0))
}
