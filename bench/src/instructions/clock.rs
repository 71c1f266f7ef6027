//! The busy time of a machine's only processor. Under QEMU's `-icount shift=0`, each nanosecond of
//! it is one instruction.

use std::{
    fs,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};

/// This file has the idle time in nanoseconds, and `/proc/stat` only in hundredths of a second.
const TIMERS: &str = "/proc/timer_list";

/// Runs `work`, and returns how long the processor was busy meanwhile, with anything.
pub(super) fn busy_during(work: impl FnOnce() -> Result<()>) -> Result<Duration> {
    let idle_before = idle_time()?;
    let start = Instant::now();

    work()?;

    let elapsed = start.elapsed();
    let idle = idle_time()?.saturating_sub(idle_before);
    Ok(elapsed.saturating_sub(idle))
}

fn idle_time() -> Result<Duration> {
    let timers = fs::read_to_string(TIMERS).with_context(|| format!("reading {TIMERS}"))?;

    // The line is `.idle_sleeptime : 123 nsecs`.
    let mut words = timers.split_whitespace().skip_while(|word| *word != ".idle_sleeptime");
    let nanoseconds = words.nth(2).with_context(|| format!("{TIMERS} has no idle time"))?;
    Ok(Duration::from_nanos(nanoseconds.parse()?))
}
