//! Runs one sweep after another on a thread, with pauses that bound their share of a processor.

use std::{
    io, mem,
    net::IpAddr,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use super::{FlowTables, Sweep};
use crate::{error::OpError, netns::Netns};

/// The pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(10);

/// The sweep that runs, and how the last one ended.
#[derive(Debug)]
pub(crate) struct Lane {
    tables: Arc<FlowTables>,
    running: Option<(Arc<Sweep>, JoinHandle<Outcome>)>,
    last: Option<Outcome>,
    /// Whether a sweep has failed since this was last cleared.
    pub(super) has_failed: bool,
}

#[derive(Debug)]
struct Outcome {
    result: Result<(), OpError>,
    unloaded: Vec<u64>,
    ended_at: Instant,
    took: Duration,
}

impl Outcome {
    fn failed(error: io::Error) -> Self {
        let result = Err(error.into());
        Self { result, unloaded: Vec::new(), ended_at: Instant::now(), took: Duration::ZERO }
    }
}

impl Lane {
    pub(super) fn new(tables: Arc<FlowTables>) -> Self {
        Self { tables, running: None, last: None, has_failed: false }
    }

    /// Whether no sweep runs, and the last one's outcome is collected.
    pub(crate) fn is_free(&self) -> bool {
        self.running.is_none()
    }

    pub(super) fn is_sweeping(&self, address: &IpAddr) -> bool {
        self.running.as_ref().is_some_and(|(sweep, _)| sweep.ended.contains(address))
    }

    /// Whether the last sweep ended at least `factor` times its duration ago.
    pub(crate) fn has_paused(&self, factor: u32) -> bool {
        let is_over = |last: &Outcome| {
            let pause = if last.result.is_ok() { last.took * factor } else { RETRY_PAUSE };
            last.ended_at.elapsed() >= pause
        };
        self.is_free() && self.last.as_ref().is_none_or(is_over)
    }

    /// Starts a sweep, unless it has nothing to look for. No other may be running.
    pub(crate) fn start(&mut self, netns: &Netns, sweep: Sweep) {
        if sweep.ended.is_empty() && sweep.ranges.is_empty() && sweep.owners.is_none() {
            return;
        }

        let sweep = Arc::new(sweep);
        let shared = Arc::clone(&sweep);
        let tables = Arc::clone(&self.tables);
        let work = move || {
            let started_at = Instant::now();
            let mut unloaded = Vec::new();
            let result = shared.run(&tables, &mut unloaded);
            Outcome { result, unloaded, ended_at: Instant::now(), took: started_at.elapsed() }
        };

        // A thread inherits the namespace of the one that starts it.
        match netns.run(|| thread::Builder::new().name("sweep".to_owned()).spawn(work)) {
            Ok(thread) => self.running = Some((sweep, thread)),
            Err(error) => self.record(Outcome::failed(error)),
        }
    }

    pub(crate) fn is_busy(&self) -> bool {
        self.running.as_ref().is_some_and(|(_, thread)| !thread.is_finished())
    }

    /// Waits for the running sweep. Returns the backend of each removed flow that counted as load.
    pub(crate) fn wait(&mut self) -> Vec<u64> {
        let Some((_, thread)) = self.running.take() else { return Vec::new() };
        let panicked = |_| Outcome::failed(io::Error::other("the sweep panicked"));
        let mut outcome = thread.join().unwrap_or_else(panicked);

        let unloaded = mem::take(&mut outcome.unloaded);
        self.record(outcome);
        unloaded
    }

    pub(crate) fn error(&self) -> Option<&OpError> {
        self.last.as_ref()?.result.as_ref().err()
    }

    fn record(&mut self, outcome: Outcome) {
        self.has_failed |= outcome.result.is_err();
        self.last = Some(outcome);
    }
}
