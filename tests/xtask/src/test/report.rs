//! Collects the result of each part of a test run, such as the lints or the labs. Prints a summary
//! when the run ends or reaches its deadline.

use std::{
    fmt::Write as _,
    fs, process,
    time::{Duration, Instant},
};

use anyhow::{Result, ensure};
use parking_lot::{Mutex, MutexGuard};
use xtask::{
    notes::Notes,
    timeline::{Kind, Timeline},
};

use super::{janitor, processes};

/// How many of the slowest cases the summary names.
const SLOWEST: usize = 10;

/// The result of one finished part of a test run, such as the lints or the labs.
struct Outcome {
    name: String,
    began: Duration,
    took: Duration,
    passed: bool,
}

/// The results that the threads of a run have collected so far.
pub(super) struct Report {
    pub(super) timeline: Timeline,
    began: Instant,
    ticks: Option<Ticks>,
    outcomes: Mutex<Vec<Outcome>>,
    notes: Mutex<Notes>,
}

impl Report {
    pub(super) fn new() -> Result<Self> {
        fs::create_dir_all("target")?;
        Ok(Self {
            timeline: Timeline::create(&janitor::timeline_path(process::id()))?,
            began: Instant::now(),
            ticks: Ticks::now(),
            outcomes: Mutex::default(),
            notes: Mutex::default(),
        })
    }

    /// Runs one part of the test run, such as the lints, and records its outcome. If it fails, this
    /// prints the error and returns `None`, so that the run can continue.
    pub(super) fn part<T>(&self, name: &str, work: impl FnOnce() -> Result<T>) -> Option<T> {
        println!("\n== {name}");
        let (_span, began) = (self.timeline.begin(Kind::Part, name), self.began.elapsed());
        let result = work().inspect_err(|error| println!("{name}: {error:#}")).ok();
        let (took, passed) = (self.began.elapsed() - began, result.is_some());
        self.outcomes.lock().push(Outcome { name: name.to_owned(), began, took, passed });
        result
    }

    pub(super) fn notes(&self) -> MutexGuard<'_, Notes> {
        self.notes.lock()
    }

    /// Prints the summary, and fails unless the run passed.
    pub(super) fn close(&self) -> Result<()> {
        print!("{}", self.summary());
        let _ = fs::rename(janitor::timeline_path(process::id()), "target/test-timeline");

        let closed = self.notes().close();
        let outcomes = self.outcomes.lock();
        let failed = outcomes.iter().filter(|outcome| !outcome.passed).count();
        ensure!(failed == 0, "{failed} of {} parts failed", outcomes.len());
        closed
    }

    /// Ends the run at its deadline: names what still runs, kills it, and removes its labs.
    pub(super) fn abort(&self, timeout: Duration) -> ! {
        // Keep `outcomes` locked until the process exits. A thread whose child processes are killed
        // below then blocks while recording that failure, and cannot start more tests.
        let summary = self.summary();
        let _outcomes = self.outcomes.lock();
        let running = self.timeline.read().running;
        let processes = processes::descendants(process::id());
        if let Err(error) = janitor::clean_up(process::id()) {
            println!("{error:#}");
        }
        println!("{summary}\n✗ the run did not end within {} minutes", timeout.as_secs() / 60);
        for (kind, name) in running {
            println!("    still running: {} {name}", kind.word());
        }
        let mut names: Vec<_> = processes.into_iter().map(|process| process.name).collect();
        names.sort();
        names.dedup();
        println!("    killed: {}", names.join(" "));
        process::exit(1)
    }

    fn summary(&self) -> String {
        let mut text = "\n== slowest cases\n".to_owned();
        for (name, took) in self.timeline.read().slowest(Kind::Case, SLOWEST) {
            let _ = writeln!(text, "  {:>6}  {name}", clock(took));
        }
        let _ = writeln!(text, "\n== {:<44} {:>6} {:>6}", "summary", "began", "took");
        let mut outcomes = self.outcomes.lock();
        outcomes.sort_by_key(|outcome| outcome.began);
        for Outcome { name, began, took, passed } in outcomes.iter() {
            let mark = if *passed { "✓" } else { "✗" };
            let _ = writeln!(text, "{mark} {name:<45} {:>6} {:>6}", clock(*began), clock(*took));
        }
        let busy = self.ticks.zip(Ticks::now()).map(|(then, now)| now.busy_percent_since(then));
        let all = busy.map_or("all".to_owned(), |busy| format!("all (processors {busy} % busy)"));
        let _ = writeln!(text, "  {all:<52} {:>6}", clock(self.began.elapsed()));
        text
    }
}

/// Formats a duration as minutes and seconds.
fn clock(time: Duration) -> String {
    format!("{}:{:02}", time.as_secs() / 60, time.as_secs() % 60)
}

/// The CPU time of the whole machine since its boot.
pub(super) fn busy_time() -> Duration {
    const TICK_MS: u64 = 10;
    Duration::from_millis(Ticks::now().map_or(0, |ticks| ticks.all - ticks.idle) * TICK_MS)
}

/// The total and idle time of all processors since boot, from `/proc/stat`.
///
/// The summary reports CPU utilisation, as a guide to shortening test runs. If it is high, only
/// less work helps. If it is low, more parallelism helps too.
#[derive(Clone, Copy)]
struct Ticks {
    all: u64,
    idle: u64,
}

impl Ticks {
    fn now() -> Option<Self> {
        let stat = fs::read_to_string("/proc/stat").ok()?;
        // User, nice, system, idle, I/O wait, interrupts, soft interrupts and stolen time.
        let fields = stat.split_whitespace().skip(1).take(8);
        let ticks: Vec<u64> = fields.map(|field| field.parse().ok()).collect::<Option<_>>()?;
        Some(Self { all: ticks.iter().sum(), idle: ticks.get(3..5)?.iter().sum() })
    }

    fn busy_percent_since(self, then: Self) -> u64 {
        let all = self.all.saturating_sub(then.all).max(1);
        all.saturating_sub(self.idle.saturating_sub(then.idle)) * 100 / all
    }
}
