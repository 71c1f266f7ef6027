//! Remembers the frames that a node has lost on a link.
//!
//! To a standby on a lossy link, a sound holder often seems silent or deaf. A claim would end the
//! connections of an outgoing address, so each loss makes the standby wait longer before it bids.
//! Standbys on sound links do not wait, and so replace a holder that has really failed.

use std::{collections::VecDeque, time::Duration};

use mesh_net_types::Mac;

use super::timing::BEAT;

/// What each loss adds to the wait. It is longer than the interval between unanswered asks.
const WAIT_PER_LOSS: Duration = Duration::from_millis(400);
const LOSSES_MAX: usize = 12;
/// How long a loss counts.
const MEMORY: Duration = Duration::from_secs(60);

/// Whose frame a node has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Sender {
    Holder,
    Router,
}

#[derive(Debug, Default)]
pub(super) struct Reception {
    /// When the last losses were noticed, oldest first.
    losses: VecDeque<(Duration, Sender)>,
    /// Whether the holder that bid last has no router either.
    is_router_down: bool,
    /// The holder that last bid again after a silence, and when.
    returned: Option<(Mac, Duration)>,
}

impl Reception {
    pub(super) fn expire(&mut self, now: Duration) {
        self.losses.retain(|(at, _)| now < *at + MEMORY);
    }

    /// Notes whether a holder reaches its router. If it does not, the router's silence says nothing
    /// about this node's link.
    pub(super) fn follow_holder(&mut self, has_no_route: bool) {
        self.is_router_down = has_no_route;
        if has_no_route {
            self.losses.retain(|(_, sender)| *sender != Sender::Router);
        }
    }

    pub(super) fn is_router_down(&self) -> bool {
        self.is_router_down
    }

    pub(super) fn note_loss(&mut self, now: Duration, sender: Sender) {
        // Each address of a holder shows the same gap.
        let is_known = self.losses.back().is_some_and(|(at, _)| now < *at + BEAT / 4);
        if is_known || (sender == Sender::Router && self.is_router_down) {
            return;
        }

        if self.losses.len() == LOSSES_MAX {
            self.losses.pop_front();
        }
        self.losses.push_back((now, sender));
    }

    pub(super) fn note_return(&mut self, now: Duration, holder: Mac) {
        self.returned = Some((holder, now));
    }

    pub(super) fn returned_at(&self, holder: Mac) -> Option<Duration> {
        let (mac, at) = self.returned?;
        (mac == holder).then_some(at)
    }

    pub(super) fn is_lossy(&self) -> bool {
        !self.losses.is_empty()
    }

    /// How long a holder must seem to have failed before this node bids against it.
    pub(super) fn wait(&self) -> Duration {
        WAIT_PER_LOSS * self.losses.len() as u32
    }
}
