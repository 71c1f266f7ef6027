//! Operations that only the leader can perform, callable on any manager. An operation runs locally
//! if this node is the leader, and is forwarded otherwise. It is retried across leader changes
//! until a deadline. Writes carry an id, so a retry never applies a write twice.

use std::{future::Future, time::Duration};

use mesh_control::{
    command::{Command, Outcome, Proposal, Rejection},
    level::Level,
};
use mesh_types::{NodeNumber, Revision};
use openraft::{
    ChangeMembers, RaftMetrics, ReadPolicy, ServerState,
    async_runtime::watch::WatchReceiver as _,
    errors::{ChangeMembershipError, ClientWriteError, LinearizableReadError, RaftError},
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use std::collections::{BTreeMap, BTreeSet};
use thiserror::Error;
use tokio::time::{Instant, timeout, timeout_at};

use crate::{
    config::Timed,
    handle::Inner,
    leadership::{describe, stop_reason},
    network::{RpcKind, call},
    state_machine::Core,
    types::{Answer, Member, Types, Write},
};

/// The message that Swarm's clients receive while there is no quorum.
pub const NO_LEADER: &str = "rpc error: code = Unknown desc = The swarm does not have a leader. \
    It's possible that too few managers are online. \
    Make sure more than half of the managers are online.";

/// A write that has been applied.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Applied {
    /// The write's log index. This node's store has reached at least this revision.
    pub revision: Revision,
    /// The result of applying the write.
    pub outcome: Outcome,
}

/// Why a write failed.
#[derive(Debug, Error)]
pub enum ProposeError {
    /// The store rejected the write, and nothing changed.
    #[error(transparent)]
    Rejected(#[from] Rejection),
    /// There was no quorum before the deadline. A write that reached a leader may still be applied.
    #[error("{}", NO_LEADER)]
    NoLeader,
    /// The write succeeded, but this manager did not catch up in time, so a local read may miss it.
    #[error("the change is committed (revision {revision}), but this manager is behind")]
    Behind {
        /// The write's log index.
        revision: Revision,
    },
    /// The write exceeds the size limit, and was not submitted to raft.
    #[error(
        "the object is too large: {bytes} bytes, and the cluster stores at most {limit} per \
         object: shorten its labels, environment or other long values"
    )]
    TooLarge {
        /// The size, in bytes.
        bytes: usize,
        /// The limit, in bytes.
        limit: usize,
    },
    /// The store takes no write until its level has risen. The same write may succeed then.
    #[error(transparent)]
    NotWritable(Rejection),
    /// Raft has stopped on this node: see [`Leadership::stopped`](crate::Leadership::stopped).
    #[error("the store of this manager stopped: {0}")]
    Stopped(String),
}

/// Why a read barrier failed.
#[derive(Debug, Error)]
pub enum ReadError {
    /// There was no quorum before the deadline.
    #[error("{}", NO_LEADER)]
    NoLeader,
    /// Raft has stopped on this node, as in [`ProposeError::Stopped`].
    #[error("the store of this manager stopped: {0}")]
    Stopped(String),
}

/// Why the voters did not change.
#[derive(Debug, Error)]
pub enum VoterError {
    /// The deadline passed, because there was no quorum or another change of the voters was still
    /// in progress.
    #[error("{}", NO_LEADER)]
    NoLeader,
    /// The new manager did not catch up in time: it is not reachable, or not running.
    #[error(
        "manager {0} did not catch up with the log in time; is its port (2377 by default) \
         reachable from the other managers?"
    )]
    Lagging(NodeNumber),
    /// The last voter cannot be removed.
    #[error("this is the last manager of the cluster")]
    Last,
    /// Raft has stopped on this node, as in [`ProposeError::Stopped`].
    #[error("the store of this manager stopped: {0}")]
    Stopped(String),
}

/// A change of the voters.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum VoterChange {
    Add { id: u64, member: Member },
    Remove { id: u64 },
}

/// The outcome of one attempt at an operation that only the leader can perform.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Verdict<T> {
    /// The operation succeeded.
    Done(T),
    /// This node is not the leader, or cannot do the operation now. The caller should retry.
    Again,
    /// The operation failed, and is not retried.
    Refused(Refusal),
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) enum Refusal {
    Lagging,
    Last,
    Stopped(String),
}

/// Why [`Inner::on_leader`] gave up.
pub(crate) enum ForwardError {
    NoLeader,
    Refused(Refusal),
}

enum Leader {
    Me,
    Other(u64, Member),
    Unknown,
}

fn leader(metrics: &RaftMetrics<Types>) -> Leader {
    match metrics.current_leader {
        Some(id) if id == metrics.id && metrics.state == ServerState::Leader => Leader::Me,
        Some(id) if id != metrics.id => match metrics.membership_config.get_node(&id) {
            Some(member) => Leader::Other(id, *member),
            None => Leader::Unknown,
        },
        _ => Leader::Unknown,
    }
}

/// How long to wait before retrying with the same leader.
const RETRY_DELAY: Duration = Duration::from_millis(100);

impl Inner {
    /// Runs a request on the current leader, and retries for at most `time_limit`. `local` runs the
    /// request if this node is the leader.
    pub(crate) async fn on_leader<Req, Resp, Local, Fut>(
        &self,
        kind: RpcKind,
        request: &Req,
        time_limit: Duration,
        local: Local,
    ) -> Result<Resp, ForwardError>
    where
        Req: Serialize,
        Resp: DeserializeOwned,
        Local: Fn(Duration) -> Fut,
        Fut: Future<Output = Verdict<Resp>>,
    {
        let deadline = Instant::now() + time_limit;
        let mut metrics = self.core.metrics();
        loop {
            let remaining = deadline.saturating_duration_since(Instant::now());
            if remaining.is_zero() {
                return Err(ForwardError::NoLeader);
            }
            let (target, leader_id) = {
                let metrics = metrics.borrow_watched();
                if metrics.running_state.is_err() {
                    return Err(ForwardError::Refused(Refusal::Stopped(stop_reason(&metrics))));
                }
                (leader(&metrics), metrics.current_leader)
            };
            let verdict = match target {
                Leader::Me => local(remaining).await,
                Leader::Other(id, member) => {
                    let response = call(&*self.transport, (id, member), kind, request, remaining);
                    tokio::select! {
                        answer = response => match answer {
                            // Raft has stopped on the node that was called, not on this node.
                            // Retry, because another leader will be elected.
                            Ok(Verdict::Refused(Refusal::Stopped(_))) => Verdict::Again,
                            Ok(verdict) => verdict,
                            Err(error) => {
                                tracing::debug!(%kind, number = id, %error, "forwarding failed");
                                Verdict::Again
                            }
                        },
                        // The leader has changed and the old one may be dead, so ask the new one.
                        Ok(_) = metrics
                            .wait_until(|m| m.current_leader.is_some_and(|new| new != id)) =>
                        {
                            continue
                        }
                    }
                }
                Leader::Unknown => Verdict::Again,
            };
            match verdict {
                Verdict::Done(answer) => return Ok(answer),
                Verdict::Refused(refusal) => return Err(ForwardError::Refused(refusal)),
                Verdict::Again => {
                    let pause = RETRY_DELAY.min(deadline.saturating_duration_since(Instant::now()));
                    // Retry after the pause, or as soon as the leader changes.
                    let changed = metrics.wait_until(|m| m.current_leader != leader_id);
                    if let Ok(Err(_)) = timeout(pause, changed).await {
                        let reason = stop_reason(&metrics.borrow_watched());
                        return Err(ForwardError::Refused(Refusal::Stopped(reason)));
                    }
                }
            }
        }
    }

    /// Performs a write on this node, which must be the leader.
    pub(crate) async fn write_as_leader(
        &self,
        write: Write,
        time_limit: Duration,
    ) -> Verdict<Answer> {
        let began = Instant::now();
        let written = timeout(time_limit, self.write_in_order(write)).await;
        (self.config.observe)(Timed::Write, began.elapsed());
        written.unwrap_or(Verdict::Again)
    }

    /// Appends a write, so that no raise of the level follows a hold in the log.
    async fn write_in_order(&self, write: Write) -> Verdict<Answer> {
        match write.proposal.command {
            Command::RaiseLevel(level) if level > Level::OLDEST => {
                let _in_order = self.level_writes.lock().await;
                self.raise_if_allowed(write, level).await
            }
            Command::UpdateCluster { .. } => {
                let _in_order = self.level_writes.lock().await;
                self.append(write).await
            }
            _ => self.append(write).await,
        }
    }

    /// Appends `raise` unless a hold or a node's release forbids it. Rejecting the entry when it is
    /// applied would be too late, because an older release halts at it.
    async fn raise_if_allowed(&self, raise: Write, level: Level) -> Verdict<Answer> {
        // A hold may be in the log but not yet in the store: its write timed out, or an earlier
        // leader took it. A write without effect waits for all such entries.
        let command = Command::RaiseLevel(Level::FIRST);
        let proposal = Proposal { now_ms: raise.proposal.now_ms, command };
        let barrier = Write { id: raise.id.map(|byte| !byte), proposal };
        let index = match self.append(barrier).await {
            Verdict::Done(answer) => answer.index,
            failed => return failed,
        };

        let allowed = self.shared.read(|store| store.allowed_level(level));
        if allowed < level {
            let refusal =
                Rejection::Precondition(format!("the cluster must stay at level {allowed}"));
            return Verdict::Done(Answer { index, result: Err(refusal) });
        }
        self.append(raise).await
    }

    async fn append(&self, write: Write) -> Verdict<Answer> {
        match self.core.client_write(write).await {
            Ok(done) => match done.data.0 {
                Some(answer) => Verdict::Done(answer),
                None => stopped("a write was answered as raft's own entry"),
            },
            Err(RaftError::Fatal(fatal)) => stopped(describe(&fatal)),
            Err(RaftError::APIError(_)) => Verdict::Again,
        }
    }

    /// Returns the read index once a majority has confirmed that this node is the leader.
    pub(crate) async fn read_index_as_leader(&self, time_limit: Duration) -> Verdict<u64> {
        match timeout(time_limit, self.core.get_read_linearizer(ReadPolicy::ReadIndex)).await {
            Ok(Ok(linearizer)) => Verdict::Done(linearizer.read_log_id().log_id().index),
            Ok(Err(RaftError::Fatal(fatal))) => stopped(describe(&fatal)),
            Ok(Err(RaftError::APIError(
                LinearizableReadError::ForwardToLeader(_)
                | LinearizableReadError::QuorumNotEnough(_),
            )))
            | Err(_) => Verdict::Again,
        }
    }

    /// Adds or removes a voter. This node must be the leader.
    ///
    /// A new voter is first added as a learner, then promoted by joint consensus. Changes run one
    /// at a time, and are idempotent.
    pub(crate) async fn change_as_leader(
        &self,
        change: VoterChange,
        time_limit: Duration,
    ) -> Verdict<u64> {
        let deadline = Instant::now() + time_limit;
        let Ok(_one_at_a_time) = timeout(time_limit, self.changing.lock()).await else {
            return Verdict::Again;
        };
        let remaining = || deadline.saturating_duration_since(Instant::now());
        match change {
            VoterChange::Add { id, member } => add(&self.core, id, member, remaining()).await,
            VoterChange::Remove { id } => remove(&self.core, id, remaining()).await,
        }
    }
}

fn stopped<T>(reason: impl ToString) -> Verdict<T> {
    Verdict::Refused(Refusal::Stopped(reason.to_string()))
}

async fn add(core: &Core, id: u64, member: Member, time_limit: Duration) -> Verdict<u64> {
    let membership = core.metrics().borrow_watched().membership_config.clone();
    let known = membership.get_node(&id).copied();
    let voter = membership.voter_ids().any(|voter| voter == id);
    if voter && known == Some(member) {
        return Verdict::Done(membership.log_id().map_or(0, |id| id.index));
    }
    if known.is_some_and(|known| known != member) {
        let moved = ChangeMembers::SetNodes(BTreeMap::from([(id, member)]));
        let done = change(core, moved, time_limit).await;
        if voter || !matches!(done, Verdict::Done(_)) {
            return done;
        }
    }
    if is_removed(core) {
        return Verdict::Again;
    }

    let deadline = Instant::now() + time_limit;
    let learner = match timeout(time_limit, core.add_learner(id, member, false)).await {
        Ok(Ok(added)) => added.log_id.index,
        Ok(Err(error)) => return classify_error(error),
        Err(_) => return Verdict::Again,
    };
    // Wait until the learner has replicated the entry that added it. openraft's own lag check is
    // not enough: it can count an unreachable node as caught up, and that node would become a
    // voter.
    let time_limit = deadline.saturating_duration_since(Instant::now());
    let mut metrics = core.metrics();
    let caught_up = metrics.wait_until(|current| {
        let matched = current.replication.as_ref().and_then(|all| *all.get(&id)?);
        current.state != ServerState::Leader
            || matched.is_some_and(|matched| matched.index >= learner)
    });
    if !matches!(timeout(time_limit, caught_up).await, Ok(Ok(_))) {
        return Verdict::Refused(Refusal::Lagging);
    }
    let time_limit = deadline.saturating_duration_since(Instant::now());
    change(core, ChangeMembers::AddVoterIds(BTreeSet::from([id])), time_limit).await
}

async fn remove(core: &Core, id: u64, time_limit: Duration) -> Verdict<u64> {
    let membership = core.metrics().borrow_watched().membership_config.clone();
    let voters: BTreeSet<u64> = membership.voter_ids().collect();
    if voters == BTreeSet::from([id]) {
        return Verdict::Refused(Refusal::Last);
    }
    if voters.contains(&id) {
        return change(core, ChangeMembers::RemoveVoters(BTreeSet::from([id])), time_limit).await;
    }
    if membership.get_node(&id).is_some() {
        return change(core, ChangeMembers::RemoveNodes(BTreeSet::from([id])), time_limit).await;
    }
    Verdict::Done(membership.log_id().map_or(0, |id| id.index))
}

async fn change(
    core: &Core,
    change: ChangeMembers<u64, Member>,
    time_limit: Duration,
) -> Verdict<u64> {
    if is_removed(core) {
        return Verdict::Again;
    }

    let deadline = Instant::now() + time_limit;
    let index = match timeout_at(deadline, core.change_membership(change, false)).await {
        Ok(Ok(done)) => done.log_id.index,
        Ok(Err(error)) => return classify_error(error),
        Err(_) => return Verdict::Again,
    };

    // The next change reads the members from the metrics, which openraft may update after it has
    // answered. The change is committed whether or not this wait succeeds.
    let mut metrics = core.metrics();
    let is_shown = metrics.wait_until(|current| {
        current.membership_config.log_id().is_some_and(|id| id.index >= index)
    });
    let _ = timeout_at(deadline, is_shown).await;

    Verdict::Done(index)
}

/// A leader that has removed itself still leads for a moment. openraft does not expect a further
/// change of the members from it, so that is left to the next leader.
fn is_removed(core: &Core) -> bool {
    let metrics = core.metrics();
    let metrics = metrics.borrow_watched();
    metrics.membership_config.get_node(&metrics.id).is_none()
}

fn classify_error<T>(error: RaftError<Types, ClientWriteError<Types>>) -> Verdict<T> {
    match error {
        RaftError::Fatal(fatal) => stopped(describe(&fatal)),
        RaftError::APIError(ClientWriteError::ChangeMembershipError(
            ChangeMembershipError::EmptyMembership(_),
        )) => Verdict::Refused(Refusal::Last),
        // Another change is in progress, or this node is no longer the leader.
        RaftError::APIError(error) => {
            tracing::debug!(%error, "the voters were not changed yet");
            Verdict::Again
        }
    }
}
