//! Measures the packet loss of a working path from its ordinary [probes](crate::probe).
//!
//! A missing answer has other causes than a lossy path, and three rules exclude them:
//!
//! - No timeout declares a probe lost. Only the answer to a much later probe does, as in RACK
//!   (RFC 8985). So the late answers of an overloaded machine do not count as loss.
//! - A long series of lost probes is an outage, and is not counted.
//! - A restart or a change of keys may cost a probe or two. So loss is reported only when short
//!   gaps recur.

mod survey;

use std::{collections::VecDeque, time::Duration};

use mesh_net_types::path::Loss;

use self::survey::Survey;

/// Answers may arrive out of order. So an unanswered probe counts as lost only once a probe sent at
/// least this much later has been answered.
const REORDERING: Duration = Duration::from_secs(2);
/// The maximum number of probes that are not yet counted as answered or lost. At this limit the
/// path is considered down, and its loss measurement starts afresh.
const PENDING_MAX: usize = 64;
/// How many of the latest probes are counted. At the normal rate of one probe every 300 ms, they
/// cover a minute.
const WINDOW: usize = 200;
/// The loss is unknown until this many probes have been counted.
const PROBES_MIN: usize = 10;
/// This many lost probes in a row are an outage, and do not count as packet loss.
const OUTAGE: usize = 6;
/// An *incident* is a run of at most this many lost probes. A longer run may be a brief outage.
const INCIDENT_MAX: usize = 2;
/// Further losses within this many probes of an incident (a short run of lost probes) do not count
/// as a new incident.
const INCIDENT_SPAN: usize = 10;
/// Loss is reported only if the window has at least this many incidents (short runs of lost
/// probes).
const INCIDENTS_MIN: usize = 3;
/// A path is flagged as lossy once its recent probes include this many incidents (short runs of
/// lost probes) and at least [`LOSSY_FROM`] lost probes in total.
const LOSSY_INCIDENTS: usize = 6;
const LOSSY_FROM: usize = WINDOW * 5 / 100;
/// Determines when a path's packet loss warning is cleared. The path must lose no probe for this
/// many times the average interval between its earlier losses. Consecutive lost probes count as one
/// loss.
///
/// [`WINDOW`] probes without a loss always clear the warning. A loss rate that has merely fallen
/// does not, because random variation would then toggle the warning.
const ABSENT_GAPS: usize = 9;

#[derive(Debug)]
struct Probe {
    nonce: u64,
    sent: Duration,
    answered: bool,
}

/// Measures the loss on the path to one peer.
#[derive(Debug, Default)]
pub(crate) struct Meter {
    /// The oldest probe that may still be answered, and all later probes.
    pending: VecDeque<Probe>,
    /// The number of probes lost since the last answered probe. They enter `window` only with the
    /// next answered probe.
    gap: usize,
    /// Whether each counted probe was lost, oldest first.
    window: VecDeque<bool>,
    lossy: bool,
    /// When the first probe of the latest gap was sent.
    gap_began: Duration,
    survey: Option<Survey>,
}

/// A summary of the gaps (runs of lost probes) in `Meter::window`.
#[derive(Default)]
struct Gaps {
    count: usize,
    lost: usize,
    incidents: usize,
    /// The index in the window of the first answered probe after the last lost one.
    end: usize,
}

impl Meter {
    pub(crate) fn sent(&mut self, now: Duration, nonce: u64) {
        if self.pending.len() >= PENDING_MAX {
            *self = Self::default();
        }
        self.pending.push_back(Probe { nonce, sent: now, answered: false });
    }

    /// When the next extra probe is due, if a survey runs.
    pub(crate) fn survey_wake(&self) -> Option<Duration> {
        self.survey.as_ref().map(Survey::wake)
    }

    pub(crate) fn end_survey(&mut self) {
        self.survey = None;
    }

    /// Advances the survey. Returns the nonce of an extra probe to send now.
    pub(crate) fn survey(&mut self, now: Duration, nonce: &mut dyn FnMut() -> u64) -> Option<u64> {
        let survey = self.survey.as_mut().filter(|survey| survey.wake() <= now)?;
        if let Some(lost) = survey.heavy_loss() {
            // Most of the window predates the loss.
            self.window = lost.into();
            self.lossy = true;
        }
        if self.lossy || survey.is_over(now) {
            self.end_survey();
            return None;
        }

        let nonce = nonce();
        survey.sent(now, nonce);
        Some(nonce)
    }

    pub(crate) fn answered(&mut self, nonce: u64) {
        if let Some(survey) = &mut self.survey {
            survey.answered(nonce);
        }

        let Some(probe) = self.pending.iter_mut().find(|probe| probe.nonce == nonce) else {
            return;
        };
        probe.answered = true;
        let latest = probe.sent;
        while let Some(oldest) = self.pending.front() {
            if oldest.answered {
                self.count_answer();
            } else if oldest.sent + REORDERING <= latest {
                if self.gap == 0 {
                    self.gap_began = oldest.sent;
                }
                self.gap += 1;
            } else {
                break;
            }
            self.pending.pop_front();
        }
    }

    /// Counts an answered probe, and the run of lost probes before it.
    fn count_answer(&mut self) {
        let gap = std::mem::take(&mut self.gap);
        // A long run of lost probes is an outage, and does not count as packet loss. Probes lost
        // before the first answer do not count either, because the path was not up yet.
        if gap < OUTAGE && !self.window.is_empty() {
            self.window.extend(std::iter::repeat_n(true, gap));
            if gap > 0 && !self.lossy && self.survey.is_none() {
                self.survey = Some(Survey::new(self.gap_began));
            }
        }
        self.window.push_back(false);
        self.window.drain(..self.window.len().saturating_sub(WINDOW));
        if gap == 0 && !self.lossy {
            return;
        }
        let gaps = self.gaps();
        let answered_since = self.window.len() - gaps.end;
        if !self.lossy {
            self.lossy = gaps.incidents >= LOSSY_INCIDENTS && gaps.lost >= LOSSY_FROM;
        } else if answered_since * gaps.count >= ABSENT_GAPS * gaps.end {
            self.window.drain(..gaps.end);
            self.lossy = false;
        }
    }

    fn gaps(&self) -> Gaps {
        let (mut gaps, mut length, mut next_incident) = (Gaps::default(), 0, 0);
        for (at, lost) in self.window.iter().enumerate() {
            if *lost {
                length += 1;
            } else if length > 0 {
                if length <= INCIDENT_MAX && at >= next_incident {
                    gaps.incidents += 1;
                    next_incident = at + INCIDENT_SPAN;
                }
                gaps.count += 1;
                gaps.lost += std::mem::take(&mut length);
                gaps.end = at;
            }
        }
        gaps
    }

    /// The loss among the latest probes, or `None` if too few have been counted.
    pub(crate) fn loss(&self) -> Option<Loss> {
        let gaps = self.gaps();
        let lost = if self.lossy || gaps.incidents >= INCIDENTS_MIN { gaps.lost } else { 0 };
        let probes = Some(self.window.len()).filter(|probes| *probes >= PROBES_MIN)?;
        Some(Loss { probes: probes.try_into().ok()?, lost: lost.try_into().ok()? })
    }

    /// Whether the loss is high and lasting enough for a warning.
    pub(crate) fn is_lossy(&self) -> bool {
        self.lossy
    }
}

#[cfg(test)]
#[path = "loss_tests.rs"]
mod tests;
