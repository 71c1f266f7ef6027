//! The intervals that the parts of the election share.

use std::time::Duration;

/// How often a holder repeats its bid.
pub(super) const BEAT: Duration = Duration::from_millis(200);
/// A node counts as silent after two lost beats.
pub(super) const SILENCE: Duration = Duration::from_millis(430);
/// A daemon that is later than this has stalled. A shorter delay cannot make a node seem silent.
pub(super) const JITTER: Duration = Duration::from_millis(30);
/// The same as [`SILENCE`] for a host without a beat.
pub(super) const LONG_SILENCE: Duration = Duration::from_millis(2500);
/// How long a standby leaves an outgoing address to a silent holder if its router or another node
/// has fallen silent too. Its own link has more likely failed than both of those.
pub(super) const DOUBLE_FAULT_WAIT: Duration = Duration::from_secs(20);
/// How long a node's records may stand still while another node has newer ones.
pub(super) const BEHIND_AFTER: Duration = Duration::from_secs(5);
/// A bid was stray if the managers have not borne it out in this time. A node notices sooner that
/// it has lost them.
pub(super) const STRAY_AFTER: Duration = Duration::from_secs(3);
/// How long a node that hears neither a manager nor the link still draws clients to itself. That is
/// enough for the last node's failover. Later its addresses may be another service's.
pub(super) const IN_TOUCH: Duration = Duration::from_secs(10);

/// All addresses share their beats, so that the daemon wakes once for them.
pub(super) fn next_beat(now: Duration) -> Duration {
    now + BEAT - Duration::from_nanos((now.as_nanos() % BEAT.as_nanos()) as u64)
}
