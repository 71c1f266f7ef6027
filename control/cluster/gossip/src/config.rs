//! A member's configuration and the protocol's timings. Also derives the settings of foca, the SWIM
//! library.

use std::{
    num::{NonZeroU8, NonZeroUsize},
    time::Duration,
};

use foca::PeriodicParams;
use mesh_types::ClusterId;

use crate::{
    encryption::{Keyring, MAX_DATAGRAM, OVERHEAD},
    member::Member,
};

/// Clusters up to this size use the configured probe period unchanged.
const SMALL_CLUSTER: usize = 100;

/// The probe period grows with the cluster's size up to this limit.
const MAX_PROBE_PERIOD: Duration = Duration::from_secs(1);

/// The initial configuration of a member.
#[derive(Debug, Clone)]
pub struct Config {
    /// This member's identity.
    pub identity: Member,
    /// The cluster's id, which is authenticated with each datagram.
    pub cluster: ClusterId,
    /// The gossip keys.
    pub keys: Keyring,
    /// The protocol's intervals and timeouts.
    pub timings: Timings,
}

/// The protocol's intervals and timeouts. All nodes of a cluster should use the same values.
/// Probes, hellos and syncs are rarer while nothing happens.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Timings {
    /// Each member probes one other member per period, in shuffled order. Must be more than twice
    /// `rtt`. Above 100 nodes the period grows with the cluster's size, up to one second.
    pub probe_period: Duration,
    /// How long a probe waits for a direct reply before other members are asked to probe. Use a
    /// high quantile of the round-trip time within a site.
    pub rtt: Duration,
    /// How long a suspected member has to answer before it is declared dead.
    pub suspicion: Duration,
    /// How often a suspect is asked whether it is alive. Use a small fraction of `suspicion`: with
    /// 30 % packet loss, about half of the queries get no reply.
    pub ask_every: Duration,
    /// How often pending membership updates and hints (reports about endpoints and data paths) are
    /// sent.
    pub gossip: Duration,
    /// How often `Hello` is sent to nodes that are in the store but are not active gossip members.
    /// This bounds how long a healed partition goes unnoticed.
    pub hello: Duration,
    /// How often each member syncs its whole state with another member.
    pub sync: Duration,
}

impl Timings {
    /// Timings for a single site. A failure is usually detected in 1.3 to 2 s, and 30 % packet loss
    /// causes no false positives. Distant members get more time: see
    /// [`Gossip::set_distances`](crate::Gossip::set_distances).
    pub const LAN: Self = Self {
        probe_period: Duration::from_millis(300),
        rtt: Duration::from_millis(100),
        suspicion: Duration::from_secs(1),
        ask_every: Duration::from_millis(50),
        gossip: Duration::from_millis(100),
        hello: Duration::from_millis(500),
        sync: Duration::from_secs(30),
    };

    /// Returns the probe period for a cluster of `nodes` nodes.
    pub(crate) fn probe_period_of(&self, nodes: usize) -> Duration {
        let scaled = self.probe_period.mul_f64(nodes as f64 / SMALL_CLUSTER as f64);
        scaled.clamp(self.probe_period, MAX_PROBE_PERIOD.max(self.probe_period))
    }
}

pub(crate) fn swim_config(timings: &Timings, nodes: usize) -> foca::Config {
    // Each node sends an update 6 + 4·⌈log₁₀(n + 1)⌉ times: memberlist's formula, plus a margin for
    // packet loss.
    let transmissions = 6 + 4 * (nodes.max(1).ilog10() + 1);
    foca::Config {
        probe_period: timings.probe_period,
        probe_rtt: timings.rtt,
        num_indirect_probes: non_zero(3),
        max_transmissions: u8::try_from(transmissions)
            .ok()
            .and_then(NonZeroU8::new)
            .unwrap_or(NonZeroU8::MAX),
        suspect_to_down_after: timings.suspicion,
        // It is safe to forget a dead member after only ten minutes. A restarted daemon has a
        // higher instance number (`Member::bump`), so stale gossip about its previous instance
        // cannot override it.
        remove_down_after: Some(Duration::from_secs(600)),
        max_packet_size: non_zero(MAX_DATAGRAM - OVERHEAD - 1),
        notify_down_members: true,
        // Off, because syncs find missing members, and each answer would fill a datagram.
        periodic_announce: None,
        // Off, because `send_hellos` already contacts dead members, and also nodes that were never
        // members.
        periodic_announce_to_down_members: None,
        periodic_gossip: Some(PeriodicParams {
            frequency: timings.gossip,
            num_members: non_zero(3),
        }),
    }
}

fn non_zero(n: usize) -> NonZeroUsize {
    NonZeroUsize::new(n).unwrap_or(NonZeroUsize::MIN)
}
