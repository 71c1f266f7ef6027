//! Remembers the frames that a node has lost on a link.
//!
//! To a standby on a lossy link, a sound holder often seems silent or deaf. A claim would end the
//! connections of an outgoing address, so each loss makes the standby wait longer before it bids.
//! Standbys on sound links do not wait, and so replace a holder that has really failed.

use std::{collections::VecDeque, time::Duration};

/// What each loss adds to the wait. An unanswered ask is repeated sooner, so the wait of a node
/// that receives nothing grows faster than it passes.
const WAIT_PER_LOSS: Duration = Duration::from_millis(400);
const LOSSES_MAX: usize = 12;
/// How long a loss counts.
const MEMORY: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(super) struct Reception {
    /// When the last losses were noticed, oldest first.
    losses: VecDeque<Duration>,
}

impl Reception {
    pub(super) fn expire(&mut self, now: Duration) {
        self.losses.retain(|at| now < *at + MEMORY);
    }

    pub(super) fn note_loss(&mut self, now: Duration) {
        if self.losses.len() == LOSSES_MAX {
            self.losses.pop_front();
        }
        self.losses.push_back(now);
    }

    pub(super) fn is_lossy(&self) -> bool {
        !self.losses.is_empty()
    }

    /// How long a holder must seem to have failed before this node bids against it.
    pub(super) fn wait(&self) -> Duration {
        WAIT_PER_LOSS * self.losses.len() as u32
    }
}
