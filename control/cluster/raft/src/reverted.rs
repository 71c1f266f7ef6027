//! Notices followers whose log went back, as on a machine that was restored from a snapshot.
//!
//! Such a follower has forgotten entries that it acknowledged, and perhaps a vote. The leader
//! ignores its answers, so that it counts towards no quorum, and the daemon gives it a new voter
//! number.

use std::collections::{BTreeMap, BTreeSet};

use openraft::{async_runtime::watch::WatchReceiver as _, raft::AppendEntriesRequest};
use parking_lot::Mutex;

use crate::{
    state_machine::Core,
    types::{Types, Vote},
};

/// What each follower has acknowledged to this node as its leader.
#[derive(Debug, Default)]
pub(crate) struct Followers(Mutex<BTreeMap<u64, Follower>>);

#[derive(Debug)]
struct Follower {
    /// The leadership in which this holds. Another leader may truncate the follower's log.
    vote: Vote,
    /// The index up to which the follower has acknowledged the log.
    acknowledged: Option<u64>,
    is_reverted: bool,
}

/// An append that is about to be sent.
pub(crate) struct Append {
    vote: Vote,
    last: Option<u64>,
    /// Whether the follower had acknowledged the preceding entry before this append was sent. An
    /// acknowledgement that arrives later may be of a later append, and proves nothing.
    must_match: bool,
}

impl Followers {
    /// Notes an append to follower `id`. Returns `None` if it must not be sent.
    pub(crate) fn sending(&self, id: u64, request: &AppendEntriesRequest<Types>) -> Option<Append> {
        let (vote, mut all) = (request.vote, self.0.lock());
        let fresh = || Follower { vote, acknowledged: None, is_reverted: false };
        let follower = all.entry(id).or_insert_with(fresh);
        if follower.vote < vote {
            *follower = fresh();
        }
        let previous = request.prev_log_id.map(|it| it.index);
        let last = request.entries.last().map(|entry| entry.log_id.index).or(previous);
        let must_match = previous.is_some() && previous <= follower.acknowledged;
        (!follower.is_reverted).then_some(Append { vote, last, must_match })
    }

    /// Records that follower `id` has stored an append.
    pub(crate) fn stored(&self, id: u64, append: &Append) {
        if let Some(follower) = self.0.lock().get_mut(&id).filter(|it| it.vote == append.vote) {
            follower.acknowledged = follower.acknowledged.max(append.last);
        }
    }

    /// Records that follower `id` lacks the entry before an append. Returns whether that shows
    /// that its log went back.
    pub(crate) fn conflicted(&self, id: u64, append: &Append) -> bool {
        let mut all = self.0.lock();
        let follower = all.get_mut(&id).filter(|it| append.must_match && it.vote == append.vote);
        let Some(follower) = follower else { return false };
        if !std::mem::replace(&mut follower.is_reverted, true) {
            tracing::error!(number = id, "a manager has lost log entries that it had acknowledged");
        }
        true
    }

    /// The followers whose log went back in this leadership: first those that can be removed as
    /// voters, then the rest. A learner has no vote, and a removal needs a quorum of the others.
    pub(crate) fn reverted(&self, core: &Core) -> (Vec<u64>, Vec<u64>) {
        let metrics = core.metrics();
        let (metrics, all) = (metrics.borrow_watched(), self.0.lock());
        let reverted = all.iter().filter(|(_, it)| it.is_reverted && it.vote == metrics.vote);
        let reverted: BTreeSet<u64> = reverted.map(|(id, _)| *id).collect();
        let voters: BTreeSet<u64> = metrics.membership_config.voter_ids().collect();
        let has_quorum = voters.difference(&reverted).count() * 2 > voters.len();
        reverted.into_iter().partition(|id| has_quorum && voters.contains(id))
    }

    /// Sends the log again to the followers that cannot be removed. If the other voters are no
    /// quorum, this leader's log is the best that is left.
    pub(crate) async fn resend_unless_removable(&self, core: &Core) {
        for id in self.reverted(core).1 {
            // An error means that this node no longer replicates to the follower.
            let _ = core.trigger().allow_next_revert(&id, true).await;
            self.0.lock().remove(&id);
        }
    }
}
