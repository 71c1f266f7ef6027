//! Runs one sweep after another on a thread, with pauses that bound their share of a processor.

use std::{
    io, mem,
    net::IpAddr,
    sync::Arc,
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use mesh_net_types::traffic::Identity;

use super::{FlowTables, Progress, Sweep};
use crate::{error::OpError, netns::Netns};

/// The shortest pause after a failure.
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// A failure may last, so it is followed by a pause of so many times the sweep's duration.
const RETRY_PAUSE_FACTOR: u32 = 20;

/// The sweep that runs, and how the last one ended.
#[derive(Debug, Default)]
pub(crate) struct Lane {
    running: Option<(Arc<Sweep>, io::Result<JoinHandle<Outcome>>)>,
    last: Option<Outcome>,
}

#[derive(Debug)]
struct Outcome {
    result: Result<(), OpError>,
    progress: Progress,
    ended_at: Instant,
    took: Duration,
}

impl Outcome {
    fn failed(error: io::Error) -> Self {
        let result = Err(error.into());
        Self {
            result,
            progress: Progress::default(),
            ended_at: Instant::now(),
            took: Duration::ZERO,
        }
    }
}

impl Lane {
    /// Whether no sweep runs, and the last one's outcome is collected.
    pub(crate) fn is_free(&self) -> bool {
        self.running.is_none()
    }

    pub(super) fn is_sweeping(&self, address: &IpAddr) -> bool {
        let Some((sweep, _)) = &self.running else { return false };

        // The sources may be those of the address's former owner.
        sweep.ended.contains(address) || sweep.sources.senders.contains_key(address)
    }

    /// The workload whose surplus the running sweep is removing from conntrack.
    pub(crate) fn crowding(&self) -> Option<Identity> {
        let (sweep, _) = self.running.as_ref()?;
        sweep.crowd.as_ref()?.chosen.get().copied()
    }

    /// Whether the last sweep ended at least `factor` times its duration ago.
    pub(crate) fn has_paused(&self, factor: u32) -> bool {
        let is_over = |last: &Outcome| {
            let pause = match last.result {
                Ok(()) => last.took * factor,
                Err(_) => RETRY_PAUSE.max(last.took * RETRY_PAUSE_FACTOR),
            };
            last.ended_at.elapsed() >= pause
        };
        self.is_free() && self.last.as_ref().is_none_or(is_over)
    }

    /// Starts a sweep, unless it has nothing to look for. No other may be running.
    pub(crate) fn start(&mut self, netns: &Netns, tables: &FlowTables, sweep: Sweep) {
        let Sweep { ended, ranges, sources: _, owners, crowd, exhausted_from } = &sweep;
        if ended.is_empty()
            && ranges.is_empty()
            && owners.is_none()
            && crowd.is_none()
            && exhausted_from.is_none()
        {
            return;
        }

        let sweep = Arc::new(sweep);
        let shared = Arc::clone(&sweep);
        let tables = tables.clone();
        let work = move || {
            let started_at = Instant::now();
            let mut progress = Progress::default();
            let result = shared.run(&tables, &mut progress);
            Outcome { result, progress, ended_at: Instant::now(), took: started_at.elapsed() }
        };

        // A thread inherits the namespace of the one that starts it.
        let thread = netns.run(|| thread::Builder::new().name("sweep".to_owned()).spawn(work));
        self.running = Some((sweep, thread));
    }

    /// Takes the running sweep, if it has ended. [`Self::error`] then says how.
    pub(super) fn collect(&mut self) -> Option<(Arc<Sweep>, Progress)> {
        let is_busy = matches!(&self.running, Some((_, Ok(thread))) if !thread.is_finished());
        if is_busy { None } else { self.wait() }
    }

    /// Like [`Self::collect`], but waits for the end.
    pub(super) fn wait(&mut self) -> Option<(Arc<Sweep>, Progress)> {
        let (sweep, thread) = self.running.take()?;
        let panicked = |_| io::Error::other("the sweep panicked");
        let joined = thread.and_then(|thread| thread.join().map_err(panicked));

        let outcome = self.last.insert(joined.unwrap_or_else(Outcome::failed));
        Some((sweep, mem::take(&mut outcome.progress)))
    }

    pub(crate) fn error(&self) -> Option<&OpError> {
        self.last.as_ref()?.result.as_ref().err()
    }
}
