//! Confirms heavy loss within seconds, by many extra probes after an ordinary one was lost.
//!
//! The extra probes decide nothing else, so they never withdraw a peer.

use std::time::Duration;

use super::{Probe, REORDERING};

const INTERVAL: Duration = Duration::from_millis(50);
/// Loss that ends within this time is a burst, which gets no warning.
const BURST_MAX: Duration = Duration::from_secs(10);
/// A survey that has confirmed nothing ends this long after the first loss.
const LENGTH_MAX: Duration = Duration::from_secs(15);
/// It ends sooner after this many answers in a row.
const CLEAN_RUN: usize = 40;
/// Heavy loss has at least this many gaps, which are runs of lost probes. Outages have few.
const GAPS_MIN: usize = 10;
/// It also has a gap in every so many probes, on average.
const GAP_SPACING_MAX: usize = 12;

#[derive(Debug)]
pub(super) struct Survey {
    /// When the lost probe was sent that began the survey.
    since: Duration,
    probes: Vec<Probe>,
}

impl Survey {
    pub(super) fn new(since: Duration) -> Self {
        Self { since, probes: Vec::new() }
    }

    /// When the next probe is due.
    pub(super) fn wake(&self) -> Duration {
        self.probes.last().map_or(self.since, |probe| probe.sent + INTERVAL)
    }

    pub(super) fn sent(&mut self, now: Duration, nonce: u64) {
        self.probes.push(Probe { nonce, sent: now, answered: false });
    }

    pub(super) fn answered(&mut self, nonce: u64) {
        if let Some(probe) = self.probes.iter_mut().rfind(|probe| probe.nonce == nonce) {
            probe.answered = true;
        }
    }

    pub(super) fn is_over(&self, now: Duration) -> bool {
        let clean = self.up_to_last_answer().iter().rev().take_while(|probe| probe.answered);
        now >= self.since + LENGTH_MAX || clean.count() >= CLEAN_RUN
    }

    /// If the loss is heavy and outlasts a burst, returns for each probe whether it was lost.
    pub(super) fn heavy_loss(&self) -> Option<Vec<bool>> {
        let probes = self.up_to_last_answer();
        let latest = probes.last()?.sent;

        // This probe may only be late. The gaps below are certain.
        let missing = probes.iter().rfind(|probe| !probe.answered)?;
        if missing.sent <= self.since + BURST_MAX {
            return None;
        }

        let settled = probes.iter().take_while(|probe| probe.sent + REORDERING <= latest);
        let lost: Vec<bool> = settled.map(|probe| !probe.answered).collect();
        let gaps = lost.windows(2).filter(|pair| matches!(pair, [true, false])).count();
        (gaps >= GAPS_MIN && gaps * GAP_SPACING_MAX >= lost.len()).then_some(lost)
    }

    fn up_to_last_answer(&self) -> &[Probe] {
        let last = self.probes.iter().rposition(|probe| probe.answered);
        &self.probes[..last.map_or(0, |last| last + 1)]
    }
}
