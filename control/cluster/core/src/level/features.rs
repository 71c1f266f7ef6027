//! The levels, and the features that each one has.

use std::fmt;

use mesh_types::record::{Delta, Record, RecordKey};
use serde::{Deserialize, Serialize};

/// A numbered set of features, which a release supports or a cluster may use.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Level(pub(super) u8);

impl Level {
    /// The feature level of releases from before levels were introduced. It is assumed for a node
    /// that reports no level.
    pub const FIRST: Self = Self(1);
    /// The feature level of this build. Release 0.N has level N.
    pub const OWN: Self = Self(5);

    #[must_use]
    pub const fn get(self) -> u8 {
        self.0
    }

    /// Whether task statuses in the raft log carry a cause. Any variant added to
    /// [`mesh_types::Cause`] needs a new level, because older managers would store it as `Other`.
    pub(crate) fn has_causes(self) -> bool {
        self >= Self(3)
    }

    /// Whether the store records the limits of deployers' services.
    pub(crate) fn limits_deployers(self) -> bool {
        self >= Self(4)
    }

    /// Whether attachments keep their names and stay backends while only their daemon is silent.
    pub(crate) fn serves_without_daemon(self) -> bool {
        self >= Self(4)
    }

    /// Whether the leader may propose [`crate::command::Command::RenumberVoter`].
    #[must_use]
    pub fn renumbers_voters(self) -> bool {
        self >= Self(4)
    }

    /// Whether a node sends test traffic, and as the leader knows the networks of benchmarks.
    #[must_use]
    pub fn sends_test_traffic(self) -> bool {
        self >= Self(4)
    }

    /// Whether the store keeps what jobs and join tokens need to survive a wrong clock.
    pub(crate) fn distrusts_clocks(self) -> bool {
        self >= Self(4)
    }

    /// Whether unfinished updates hold what the last good spec and its remaining tasks use.
    pub(crate) fn keeps_last_good_version(self) -> bool {
        self >= Self(5)
    }

    /// Whether a task's status may have this cause.
    pub(crate) fn has_cause(self, cause: mesh_types::Cause) -> bool {
        match cause {
            mesh_types::Cause::CutConnections => self >= Self(5),
            _ => self.has_causes(),
        }
    }

    /// Whether a node can send an echo for the doctor without repeating it.
    #[must_use]
    pub fn pings_once(self) -> bool {
        self >= Self(5)
    }

    /// Whether a node takes a delta without scopes for a bare revision, sends its heartbeats apart
    /// from what must be stored, and follows its manager's wishes about them.
    #[must_use]
    pub fn has_quiet_sessions(self) -> bool {
        self >= Self(5)
    }

    /// Whether the store itself refuses a join to a full cluster.
    pub(crate) fn limits_joins(self) -> bool {
        self >= Self(5)
    }

    /// Whether one log entry may hold the task reports of several nodes.
    #[must_use]
    pub fn batches_reports(self) -> bool {
        self >= Self(5)
    }

    /// Whether a service records why the leader has rolled its update back.
    pub(crate) fn records_failed_updates(self) -> bool {
        self >= Self(5)
    }

    /// Whether a network policy that is set during a canary outlasts its rollback.
    pub(crate) fn keeps_policy_past_canary(self) -> bool {
        self >= Self(5)
    }

    /// Whether the label `mesh.vip` takes effect.
    pub(crate) fn fixes_vips(self) -> bool {
        self >= Self(4)
    }

    /// Whether a canary's task that was lost with its node is no failure of the update.
    pub(crate) fn excuses_lost_canaries(self) -> bool {
        self >= Self(5)
    }

    /// Whether a node reports the flows of a list of services.
    #[must_use]
    pub fn filters_flows(self) -> bool {
        self >= Self(5)
    }

    /// Whether a node takes part in the shared watching of idle peers, and a leader knows that
    /// a full report leaves peers out.
    pub(crate) fn shares_watching(self) -> bool {
        self >= Self(5)
    }

    /// Whether a floating address is leased again only once its last holder has let go.
    pub(crate) fn awaits_address_release(self) -> bool {
        self >= Self(5)
    }

    /// Whether services may have outgoing addresses.
    pub(crate) fn has_outgoing_addresses(self) -> bool {
        self >= Self(5)
    }

    /// Whether the address pool may have routed addresses.
    pub(crate) fn has_routed_addresses(self) -> bool {
        self >= Self(5)
    }

    /// Whether services may limit their tasks' bandwidth.
    pub(crate) fn limits_bandwidth(self) -> bool {
        self >= Self(5)
    }

    /// Whether services may have floating addresses, and share a port at different addresses.
    pub(crate) fn has_floating_addresses(self) -> bool {
        self >= Self(4)
    }

    /// Whether an attachment may have thousands of ports, which its record lists as ranges.
    pub(crate) fn has_port_ranges(self) -> bool {
        self >= Self(4)
    }

    /// Whether nodes keep the shared images that services name, and report which they have.
    pub(crate) fn keeps_shared_images(self) -> bool {
        self >= Self(5)
    }

    /// Whether services may have names in the zone.
    pub(crate) fn has_zone(self) -> bool {
        self >= Self(4)
    }

    /// Whether overlays may have routes, and carry multicast.
    pub(crate) fn has_layer2(self) -> bool {
        self >= Self(4)
    }

    /// Whether services may have canaries, and eject failing backends.
    pub(crate) fn counts_outcomes(self) -> bool {
        self >= Self(4)
    }

    /// Whether the label `mesh.autoscale` takes effect.
    pub(crate) fn has_autoscaling(self) -> bool {
        self >= Self(3)
    }

    /// Whether automatic rebalancing is scheduled when a node joins or returns.
    pub(crate) fn has_rebalancing(self) -> bool {
        self >= Self(3)
    }

    /// Whether nodes may be behind NAT.
    pub(crate) fn has_nat(self) -> bool {
        self >= Self(3)
    }

    /// Whether networks and published ports may have IPv6.
    pub(crate) fn has_ipv6(self) -> bool {
        self >= Self(3)
    }

    /// Whether a published port may be restricted to certain addresses or interfaces. A node of an
    /// older release would publish it on all addresses.
    pub(crate) fn has_bindings(self) -> bool {
        self >= Self(3)
    }

    /// Whether this level supports network policy. A node of a lower level would ignore the rules
    /// and leave its tasks unprotected.
    pub(crate) fn has_policy(self) -> bool {
        self >= Self(3)
    }

    /// Prepares a delta for a node of this feature level, by removing the records and tombstones of
    /// newer features. The node could not decode them.
    ///
    /// A node cannot join while the cluster uses a feature that it lacks, but two cases remain. A
    /// member may be downgraded. Or a node may join when the feature is no longer used but its
    /// tombstones still exist.
    #[must_use]
    pub fn fit_delta(self, mut delta: Delta) -> Delta {
        if !self.has_policy() {
            delta.upserts.retain(|record| !matches!(record, Record::Policy(_)));
            delta.removals.retain(|key| !matches!(key, RecordKey::Policy(_)));
        }
        delta
    }

    /// Whether published ports may use SCTP. A node of an older release could not decode a message
    /// that contains such a port.
    pub(crate) fn has_sctp(self) -> bool {
        self >= Self(3)
    }

    /// Whether subnets may be added to a nearly full network. A node of an older release would have
    /// no routes to them.
    pub(crate) fn grows_networks(self) -> bool {
        self >= Self(3)
    }

    /// Whether a subnet may overlap a node's routes. Older managers reject such a network.
    pub(crate) fn allows_host_overlaps(self) -> bool {
        self >= Self(3)
    }

    /// Whether a task's default-route interface can be named `eth0` instead of `gw0`. A node of an
    /// older release would not keep `gw0` as an alternative name. It would also pass `eth0` to the
    /// operator's network hook scripts, which expect `gw0`.
    pub(crate) fn renames_gateways(self) -> bool {
        self >= Self(3)
    }

    /// Whether a task with networks may name its default-route interface `ethN` too.
    pub(crate) fn numbers_gateways(self) -> bool {
        self >= Self(4)
    }

    /// Whether the host names of new services and containers resolve even if they have a dot.
    pub(crate) fn has_dotted_hostnames(self) -> bool {
        self >= Self(5)
    }

    /// Whether managers record where volumes are, and nodes can send and receive them.
    #[must_use]
    pub fn has_homes(self) -> bool {
        self >= Self(5)
    }

    /// Whether a joining node adopts the cluster's address range for its tasks' gateway interfaces
    /// (`gw0`).
    pub(crate) fn takes_gateway_range(self) -> bool {
        self >= Self(3)
    }
}

impl From<u8> for Level {
    fn from(level: u8) -> Self {
        Self(level)
    }
}

impl Default for Level {
    fn default() -> Self {
        Self::FIRST
    }
}

impl fmt::Display for Level {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}
