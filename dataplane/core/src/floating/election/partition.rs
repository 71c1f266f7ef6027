//! Decides how often a holder reminds the router while it misses other nodes.
//!
//! Those nodes may be beyond a partition, with a second holder that the router hears too. If both
//! holders kept reminding it, each would end the other's connections every few seconds. So a holder
//! without a quorum soon leaves the router to the other side, which may have one. After the repair
//! it also leaves the address to that side, whose connections then go on.

use std::{collections::BTreeMap, time::Duration};

use mesh_net_types::NodeNumber;

use super::Standing;

/// How often a holder repeats its announcement. A router may keep a wrong entry for hours, and the
/// holder need not have heard the packet that caused it.
const REMIND: Duration = Duration::from_secs(3);
/// The same for an outgoing address on the side with the quorum. While the other holder has the
/// router, no reply reaches this side's tasks at all.
const REMIND_SOON: Duration = Duration::from_secs(1);
/// A holder without a quorum goes on reminding for this long after it has lost a node. If no side
/// has a quorum, it thus outlasts the holder of a smaller side.
const CONTEST: Duration = Duration::from_secs(6);
/// The same if it misses most nodes. It still outlasts the one announcement of a node that claims
/// the address before it notices that it reaches no task.
const SHORT_CONTEST: Duration = Duration::from_secs(2);
/// It then reminds only in case the other side has failed, at intervals that grow between these.
const REMIND_RARELY_MIN: Duration = Duration::from_secs(60);
const REMIND_RARELY_MAX: Duration = Duration::from_secs(600);
/// A node that is missed again within this time has a lossy link, and is no new loss.
const FLAP: Duration = Duration::from_secs(60);
/// A node's standing improves only after this time. At a repair its probes may be answered before
/// it hears the other holder, and one reminder would already end that holder's connections.
pub(super) const AFTERMATH: Duration = Duration::from_secs(2);

/// The nodes that answer no probes.
#[derive(Debug, Default)]
pub(super) struct Losses {
    /// When each node was last missed.
    missed_at: BTreeMap<NodeNumber, Duration>,
    /// When the last new loss began. `None` while no node is missed.
    lost_at: Option<Duration>,
    is_outnumbered: bool,
    side: Side,
    /// When the node last found itself on that side.
    side_seen_at: Duration,
}

impl Losses {
    pub(super) fn follow(
        &mut self,
        now: Duration,
        missed: impl Iterator<Item = NodeNumber>,
        is_outnumbered: bool,
    ) {
        self.is_outnumbered = is_outnumbered;

        let mut misses_any = false;
        let mut has_new_loss = false;
        for node in missed {
            misses_any = true;
            has_new_loss |= self.missed_at.insert(node, now).is_none();
        }
        self.missed_at.retain(|_, missed_at| now < *missed_at + FLAP);

        if !misses_any {
            self.lost_at = None;
        } else if has_new_loss || self.lost_at.is_none() {
            self.lost_at = Some(now);
        }
    }

    /// Decides which side the node is on.
    pub(super) fn update_side(&mut self, now: Duration, is_managed: bool) -> Side {
        let current = match self.lost_at {
            None => Side::Whole,
            Some(_) if is_managed => Side::WithQuorum,
            Some(lost_at) => Side::WithoutQuorum { lost_at, is_outnumbered: self.is_outnumbered },
        };

        let improves = current.standing() < self.side.standing();
        if !improves || now >= self.side_seen_at + AFTERMATH {
            self.side = current;
            self.side_seen_at = now;
        }
        self.side
    }
}

/// Where a node is, if the nodes that it misses are beyond a partition.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) enum Side {
    /// It misses no node.
    #[default]
    Whole,
    WithQuorum,
    WithoutQuorum {
        lost_at: Duration,
        is_outnumbered: bool,
    },
}

impl Side {
    pub(super) fn standing(self) -> Standing {
        match self {
            Self::Whole | Self::WithQuorum => Standing::Sound,
            Self::WithoutQuorum { is_outnumbered: false, .. } => Standing::WithoutQuorum,
            Self::WithoutQuorum { is_outnumbered: true, .. } => Standing::Outnumbered,
        }
    }

    /// When a holder without a quorum leaves the router to the other side.
    pub(super) fn contest_end(self) -> Option<Duration> {
        match self {
            Self::Whole | Self::WithQuorum => None,
            Self::WithoutQuorum { lost_at, is_outnumbered: true } => Some(lost_at + SHORT_CONTEST),
            Self::WithoutQuorum { lost_at, is_outnumbered: false } => Some(lost_at + CONTEST),
        }
    }

    /// When a reminder is due, if the holder has last announced its address at `previous`.
    pub(super) fn next_reminder(self, previous: Duration, is_outgoing: bool) -> Duration {
        if self == Self::WithQuorum && is_outgoing {
            return previous + REMIND_SOON;
        }

        let Some(contest_end) = self.contest_end() else { return previous + REMIND };
        if previous < contest_end {
            return contest_end.min(previous + REMIND);
        }

        // The times count from the contest, so that the larger side stays the last.
        let mut due = contest_end;
        while due <= previous {
            due += (due - contest_end).clamp(REMIND_RARELY_MIN, REMIND_RARELY_MAX);
        }
        due
    }
}
