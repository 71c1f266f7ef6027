//! This node's view of the leadership and of the log's progress.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use mesh_types::NodeNumber;
use openraft::{RaftMetrics, ServerState, StorageError, errors::Fatal};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::sync::Notify;

use crate::{
    clock::Instant,
    types::{LogId, Types, decode, encode},
};

/// This node's view of the leadership.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Leadership {
    /// This node is the leader, and a majority answered it recently. The scheduler and the other
    /// leader loops run while this is true. Raft itself rejects or fences anything that they
    /// propose after the leadership is lost.
    pub me_leader: bool,
    /// The leader and its address for other managers. `None` during an election, and when the
    /// leader has been silent for a while.
    pub leader: Option<(NodeNumber, SocketAddr)>,
    /// The term. At most one node leads in a term.
    pub term: u64,
    /// The managers that vote.
    pub voters: BTreeMap<NodeNumber, SocketAddr>,
    /// The raft members without a vote, such as a new manager that is still catching up.
    pub learners: BTreeSet<NodeNumber>,
    /// A leader with a quorum is known, so writes can succeed.
    pub has_quorum: bool,
    /// On the leader, the voters that answered recently. Empty on followers.
    pub reachable: BTreeSet<NodeNumber>,
    /// Why raft stopped on this node, if it did: the disk or raft itself failed. Only another
    /// [`Raft::start`](crate::Raft::start) resumes it.
    pub stopped: Option<String>,
}

/// Describes why raft stopped. After a panic, the metrics may hold no error.
pub(crate) fn stop_reason(metrics: &RaftMetrics<Types>) -> String {
    describe(metrics.running_state.as_ref().err().unwrap_or(&Fatal::Panicked))
}

/// Describes a failure of raft for the operator.
pub(crate) fn describe(failure: &Fatal<Types>) -> String {
    match failure {
        Fatal::StorageError(error) => {
            io_message(error).unwrap_or_else(|| "its disk failed: see the log of meshd".to_owned())
        }
        Fatal::Stopped => "it was shut down".to_owned(),
        Fatal::Panicked => "raft itself failed, which is a bug in meshd: see its log".to_owned(),
    }
}

/// The message of the IO error in a storage error. openraft's own text adds Rust's names of types
/// and log ids, and only its serialised form has the message alone.
fn io_message(error: &StorageError<Types>) -> Option<String> {
    #[derive(Deserialize)]
    struct Storage {
        source: Boxed,
    }
    #[derive(Deserialize)]
    struct Boxed {
        inner: Message,
    }
    #[derive(Deserialize)]
    struct Message {
        msg: String,
    }
    Some(decode::<Storage>(&encode(error).ok()?).ok()?.source.inner.msg)
}

/// How far the log has been written, applied and replicated, as log indexes.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Progress {
    /// The last entry in this node's log.
    pub last: u64,
    /// The last entry that was applied to the store.
    pub applied: u64,
    /// The last entry that the snapshot includes.
    pub snapshot: u64,
    /// On the leader, the last entry that each other manager is known to have.
    pub others: BTreeMap<NodeNumber, u64>,
}

impl Progress {
    pub(crate) fn from_metrics(metrics: &RaftMetrics<Types>) -> Self {
        let index = |id: &Option<LogId>| id.as_ref().map_or(0, |id| id.index);
        let others = metrics.replication.iter().flatten().filter(|(id, _)| **id != metrics.id);
        Self {
            last: metrics.last_log_index.unwrap_or_default(),
            applied: index(&metrics.last_applied),
            snapshot: index(&metrics.snapshot),
            others: others
                .filter_map(|(id, known)| Some((NodeNumber::new(*id).ok()?, index(known))))
                .collect(),
        }
    }
}

/// When this node last received a call from a leader.
#[derive(Debug, Default)]
pub(crate) struct LastContact {
    at: Mutex<Option<Instant>>,
    /// Signalled by a call that follows a pause, as an idle leader's heartbeats do.
    pub(crate) after_pause: Notify,
}

impl LastContact {
    const PAUSE: Duration = Duration::from_millis(200);

    pub(crate) fn set(&self, now: Instant) {
        let before = self.at.lock().replace(now);
        if before.is_some_and(|before| now >= before + Self::PAUSE) {
            self.after_pause.notify_one();
        }
    }

    pub(crate) fn get(&self) -> Option<Instant> {
        *self.at.lock()
    }
}

/// Derives the leadership from openraft's metrics.
///
/// A follower has a quorum only if it has heard from the leader within `time_limit`. The leader
/// must have heard from a majority within that time.
pub(crate) fn current_leadership(
    metrics: &RaftMetrics<Types>,
    last_contact: &LastContact,
    now: Instant,
    time_limit: Duration,
) -> Leadership {
    let is_recent = |at: Instant| now - at < time_limit;
    let membership = metrics.membership_config.membership();
    let member = |id: u64| Some((NodeNumber::new(id).ok()?, membership.get_node(&id)?.address));
    let voters: BTreeMap<_, _> = membership.voter_ids().filter_map(member).collect();
    let learners =
        membership.non_write_voter_ids().filter_map(|id| NodeNumber::new(id).ok()).collect();
    let leading = metrics.state == ServerState::Leader && metrics.running_state.is_ok();
    let stopped = metrics.running_state.is_err().then(|| stop_reason(metrics));
    let has_quorum = if stopped.is_some() {
        false
    } else if leading {
        voters.len() == 1 || metrics.last_quorum_acked.is_some_and(|at| is_recent(*at))
    } else {
        metrics.current_leader.is_some_and(|id| id != metrics.id)
            && last_contact.get().is_some_and(is_recent)
    };
    let reachable = metrics
        .heartbeat
        .iter()
        .filter(|_| leading)
        .flatten()
        .filter(|(id, at)| **id == metrics.id || at.is_some_and(|at| is_recent(*at)))
        .filter_map(|(id, _)| NodeNumber::new(*id).ok())
        .collect();
    Leadership {
        me_leader: leading && has_quorum,
        leader: metrics.current_leader.filter(|_| has_quorum).and_then(member),
        term: metrics.current_term,
        voters,
        learners,
        has_quorum,
        reachable,
        stopped,
    }
}

#[cfg(test)]
mod tests {
    use openraft::{ErrorSubject, ErrorVerb};

    use super::*;

    #[test]
    fn a_failed_disk_is_described_by_its_error_alone() {
        let full = std::io::Error::other("/raft/log/3: No space left on device");
        let error = StorageError::from_io_error(ErrorSubject::Logs, ErrorVerb::Write, full);
        assert_eq!(describe(&error.into()), "/raft/log/3: No space left on device");
    }
}
