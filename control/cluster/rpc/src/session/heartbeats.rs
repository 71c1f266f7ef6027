//! Heartbeats are the reports that a manager answers from memory. One that says nothing new is
//! shortened by its sender, and restored by the manager.

use std::{collections::BTreeMap, time::Duration};

use mesh_control::{
    model::Role,
    timing::{HEARTBEAT, METERED_HEARTBEAT},
};
use mesh_types::{NodeId, Revision};
use tokio::time::Instant;

use crate::messages::{ReportRequest, ReportResponse};

/// A heartbeat leaves this much earlier if the node is awake anyway, and waits a little for such an
/// occasion. So it comes to follow the manager's keepalive, whose wake-up it shares.
const EARLY: Duration = Duration::from_millis(300);
const LATE: Duration = Duration::from_millis(50);
/// A worker's larger heartbeat is not kept, so workers cannot fill a manager's memory.
const KEPT_BYTES_MAX: usize = 16 << 10;

/// The sender's memory of its heartbeats to one manager.
#[derive(Debug)]
pub struct Heartbeats {
    /// The last heartbeat, in whole.
    last: ReportRequest,
    sent: Instant,
    period: Duration,
    is_kept: bool,
}

impl Heartbeats {
    /// Starts with a manager that has heard of this node `now`.
    #[must_use]
    pub fn new(now: Instant) -> Self {
        Self { last: ReportRequest::default(), sent: now, period: HEARTBEAT, is_kept: false }
    }

    /// When the next heartbeat must leave.
    #[must_use]
    pub fn deadline(&self) -> Instant {
        self.sent + self.period + LATE
    }

    /// Whether to send `whole` now. `awaited` is the revision of the last update that was not bare.
    #[must_use]
    pub fn is_due(&self, whole: &ReportRequest, awaited: Revision, now: Instant) -> bool {
        let is_awaited =
            whole.acked != self.last.acked && self.last.acked.min(whole.acked) < awaited;
        is_awaited || now + EARLY >= self.sent + self.period || !self.repeats(whole)
    }

    /// Returns what to send for `whole`.
    pub fn send(&mut self, whole: ReportRequest, now: Instant) -> ReportRequest {
        let same = std::mem::take(&mut self.is_kept) && self.repeats(&whole);
        self.sent = now;
        self.last = whole;

        if !same {
            return self.last.clone();
        }
        let ReportRequest { acked, daemon, level, .. } = self.last;
        ReportRequest { same, acked, daemon, level, ..ReportRequest::default() }
    }

    /// Takes the answer to the last heartbeat. Without one, the next is whole.
    pub fn answered(&mut self, answer: &ReportResponse) {
        self.is_kept = answer.kept;
        self.period = if answer.slow && answer.kept { METERED_HEARTBEAT } else { HEARTBEAT };
    }

    fn repeats(&self, whole: &ReportRequest) -> bool {
        self.last == ReportRequest { acked: self.last.acked, ..whole.clone() }
    }
}

/// A manager's copy of each sender's last whole heartbeat. A follower is two senders: its session
/// names a daemon, and what it forwards does not.
#[derive(Debug, Default)]
pub struct KeptHeartbeats(BTreeMap<(NodeId, bool), ReportRequest>);

impl KeptHeartbeats {
    /// Keeps a whole heartbeat, or restores a shortened one. Returns whether it has a copy.
    pub fn restore(&mut self, node: NodeId, role: Role, request: &mut ReportRequest) -> bool {
        let is_heartbeat = request.statuses.is_empty() && request.description.is_none();
        if !is_heartbeat {
            return false;
        }

        let sender = (node, request.daemon.is_some());
        if !request.same {
            let is_small = |bytes: Vec<u8>| bytes.len() <= KEPT_BYTES_MAX;
            let fits = role == Role::Manager || rmp_serde::to_vec(&*request).is_ok_and(is_small);
            if fits {
                self.0.insert(sender, request.clone());
            }
            return fits;
        }

        // The copy may be that of a cloned machine.
        let kept = self.0.get(&sender).filter(|kept| kept.daemon == request.daemon);
        let Some(kept) = kept else { return false };
        *request = ReportRequest { acked: request.acked, ..kept.clone() };
        true
    }

    /// Drops the copies of the nodes that do not pass the test.
    pub fn retain(&mut self, keep: impl Fn(&NodeId) -> bool) {
        self.0.retain(|(node, _), _| keep(node));
    }
}
