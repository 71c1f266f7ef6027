//! Detects when containers start and when they accept connections, and measures their memory. The
//! method is the same for mesh and for Docker.

use std::{
    collections::BTreeSet,
    fs,
    net::{SocketAddr, TcpStream},
    path::Path,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, bail};
use mesh_lab::Lab;

/// The timeout for every wait. Anything that takes longer is broken.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(120);

/// The timeout for a running server to accept a connection.
const ANSWER: Duration = Duration::from_millis(50);

/// Calls `start` and returns the time until a process on this machine runs `sleep ARGUMENT`.
pub(super) fn until_runs(argument: &str, start: impl FnOnce() -> Result<()>) -> Result<Duration> {
    // Poll only the PIDs assigned from now on. Scanning all processes would use much of a CPU core,
    // and slow down the system under test.
    let before = newest()?;
    let wanted = format!("sleep\0{argument}\0").into_bytes();
    let begin = Instant::now();
    let watching = thread::spawn(move || {
        while begin.elapsed() < TIMEOUT {
            for pid in before + 1..=newest()? {
                if fs::read(format!("/proc/{pid}/cmdline")).is_ok_and(|line| line == wanted) {
                    return Ok(begin.elapsed());
                }
            }
            thread::sleep(Duration::from_micros(500));
        }
        bail!("no process runs it within {TIMEOUT:?}")
    });
    start()?;
    watching.join().map_err(|_| anyhow!("the watch panicked"))?
}

/// Calls `start`, and returns the time until `count` servers have accepted a connection on port 80
/// from `netns`. `poll_addresses` returns the server addresses known so far.
pub(super) fn until_answer(
    count: usize,
    netns: &Path,
    start: impl FnOnce() -> Result<()>,
    poll_addresses: impl Fn() -> Result<Vec<String>>,
) -> Result<Duration> {
    let begin = Instant::now();
    start()?;
    let mut answered = BTreeSet::new();
    while begin.elapsed() < TIMEOUT {
        let new: Vec<_> = poll_addresses()?.into_iter().filter(|a| !answered.contains(a)).collect();
        answered.extend(Lab::inside_netns(netns, || Ok(answering(new)))?);
        if answered.len() == count {
            return Ok(begin.elapsed());
        }
        thread::sleep(Duration::from_millis(5));
    }
    bail!("{} of {count} tasks answer after {TIMEOUT:?}", answered.len())
}

/// Returns the addresses that accept a connection. They are tried in parallel, because waiting for
/// a server that is not up yet would delay the others.
fn answering(addresses: Vec<String>) -> Vec<String> {
    let answers = |address: &String| {
        let to = address.parse().map(|ip| SocketAddr::new(ip, 80));
        to.is_ok_and(|to| TcpStream::connect_timeout(&to, ANSWER).is_ok())
    };
    thread::scope(|scope| {
        let asked: Vec<_> =
            addresses.into_iter().map(|a| scope.spawn(move || answers(&a).then_some(a))).collect();
        asked.into_iter().filter_map(|asked| asked.join().ok().flatten()).collect()
    })
}

/// Returns the total memory of all processes that run one of `programs`, in MiB. It sums the
/// proportional set size (PSS), so shared pages are not counted twice.
pub(super) fn memory(programs: &[&str]) -> Result<f64> {
    let mut kib = 0.0;
    for pid in processes()? {
        let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        let first = line.split(|byte| *byte == 0).next().unwrap_or_default();
        let name =
            String::from_utf8_lossy(first.rsplit(|byte| *byte == b'/').next().unwrap_or(first));
        if programs.iter().any(|program| name == *program) {
            let rollup =
                fs::read_to_string(format!("/proc/{pid}/smaps_rollup")).unwrap_or_default();
            let pss = rollup.lines().find_map(|line| line.strip_prefix("Pss:"));
            let pss = pss.and_then(|text| text.trim().strip_suffix(" kB")?.trim().parse().ok());
            kib += pss.unwrap_or(0.0);
        }
    }
    Ok(kib / 1024.0)
}

/// Returns the most recently assigned process or thread id.
fn newest() -> Result<u32> {
    let load = fs::read_to_string("/proc/loadavg").context("read /proc/loadavg")?;
    let newest = load.split_whitespace().next_back().and_then(|pid| pid.parse().ok());
    newest.context("/proc/loadavg names no process")
}

fn processes() -> Result<BTreeSet<u32>> {
    let entries = fs::read_dir("/proc").context("read /proc")?;
    Ok(entries.flatten().filter_map(|entry| entry.file_name().to_str()?.parse().ok()).collect())
}
