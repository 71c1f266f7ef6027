//! Measures the CPU time of the whole machine, since much of a tunnel's work is in no process.

use std::{fs, time::Instant};

use anyhow::{Context, Result};

/// The unit of `/proc/stat`.
const TICKS_PER_SECOND: f64 = 100.0;
/// The columns `idle`, `iowait` and `steal`.
const UNUSED_COLUMNS: [usize; 3] = [4, 5, 8];

/// Counts the time in which the CPUs were not idle.
///
/// The kernel clocks idle time exactly. It only samples busy time at its timer's ticks, which stop
/// on an idle CPU, and so misjudges a load that often sleeps.
pub(crate) struct Stopwatch {
    start: Instant,
    unused_secs: f64,
}

/// The time since the start of a [`Stopwatch`].
pub(crate) struct Spent {
    pub(crate) secs: f64,
    pub(crate) cpu_secs: f64,
}

impl Stopwatch {
    pub(crate) fn start() -> Result<Self> {
        let unused_secs = unused_secs(&read_stat()?)?;
        Ok(Self { start: Instant::now(), unused_secs })
    }

    pub(crate) fn read(&self) -> Result<Spent> {
        let stat = read_stat()?;
        let secs = self.start.elapsed().as_secs_f64();

        let cpus = stat.lines().skip(1).take_while(|line| line.starts_with("cpu")).count();
        let unused = unused_secs(&stat)? - self.unused_secs;
        Ok(Spent { secs, cpu_secs: secs * cpus as f64 - unused })
    }
}

fn read_stat() -> Result<String> {
    fs::read_to_string("/proc/stat").context("reading /proc/stat")
}

fn unused_secs(stat: &str) -> Result<f64> {
    let mut ticks = 0.0;
    for column in UNUSED_COLUMNS {
        let word = stat.split_whitespace().nth(column).context("/proc/stat is too short")?;
        ticks += word.parse::<f64>()?;
    }
    Ok(ticks / TICKS_PER_SECOND)
}
