//! What both ends of a session agree on: which manager serves a node, how updates are encoded, and
//! when heartbeats are due.

mod heartbeats;
#[cfg(test)]
mod tests;
mod update;

use std::{collections::BTreeSet, net::SocketAddr, time::Duration};

use mesh_pki::tls::Expect;
use mesh_types::{NodeId, NodeNumber};

pub(crate) use self::update::UpdateBody;
pub use self::{
    heartbeats::{Heartbeats, KeptHeartbeats},
    update::EncodedUpdate,
};
use crate::{
    RpcClient,
    messages::{ManagerAddress, ManagersRequest},
};

/// The most peers that a worker reports as reached. A manager reports all, because the workers'
/// daemons may be down together.
pub const REACHED_MAX: usize = 32;
/// The timeout of every report, heartbeats too. A dead manager shows sooner, by the silence of its
/// updates. One that still sends them is only busy, and a new session would cost it more.
pub const REPORT_TIMEOUT: Duration = Duration::from_secs(20);
/// The shortest and the longest pause before a node looks for a better manager. Each node stretches
/// them by up to their length, so that a manager that returns gets its share gradually.
const MOVE_PAUSE: (Duration, Duration) = (Duration::from_secs(10), Duration::from_secs(60));
const ASK_TIMEOUT: Duration = Duration::from_secs(2);

/// Orders the managers that a node tries. It comes first itself if it is a manager.
///
/// The rest are ranked by a hash of both ids (rendezvous hashing). So each manager is first for an
/// equal share of the workers, and a dead manager's share spreads over all others.
#[must_use]
pub fn candidates(managers: &[ManagerAddress], node: NodeId) -> Vec<SocketAddr> {
    let mut managers = managers.to_vec();
    managers
        .sort_by_key(|manager| (manager.node != node, mix(mix(node.bits()) ^ manager.node.bits())));
    managers.into_iter().map(|manager| manager.address).collect()
}

/// How long a node waits before it calls [`better_manager`], after so many attempts in vain.
#[must_use]
pub fn move_pause(node: NodeId, attempts: u32) -> Duration {
    let pause = MOVE_PAUSE.0.saturating_mul(attempts.saturating_add(1)).min(MOVE_PAUSE.1);
    let [stretch, ..] = mix(node.bits()).to_be_bytes();
    pause + pause * u32::from(stretch) / 256
}

/// The first of the `candidates` before `current` that answers, and does not lack a leader.
pub async fn better_manager(
    client: &RpcClient,
    candidates: Vec<SocketAddr>,
    current: SocketAddr,
) -> Option<SocketAddr> {
    let request = ManagersRequest::default();
    for manager in candidates {
        if manager == current {
            break;
        }

        let answer = client.ask(manager, Expect::Manager, &request, ASK_TIMEOUT).await;
        if answer.is_ok_and(|answer| answer.leaderless_among.is_none()) {
            return Some(manager);
        }
    }
    None
}

/// The peers that the worker `own` reports as reached: those with the next numbers. So each node is
/// named equally often, and an idle worker's heartbeat stays the same.
#[must_use]
pub fn reached_to_report(own: NodeNumber, reached: &BTreeSet<NodeNumber>) -> BTreeSet<NodeNumber> {
    reached.range(own..).chain(reached.range(..own)).take(REACHED_MAX).copied().collect()
}

/// Spreads each bit over all. The factor is the golden ratio's fraction, made odd.
fn mix(mut bits: u128) -> u128 {
    for _ in 0..3 {
        bits = (bits ^ (bits >> 64)).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835);
    }
    bits
}
