//! How [`Store::apply`](super::Store::apply) treats the entries of levels 1 to 5.
//!
//! The log is stored data. A manager replays it at each start, and a quiet cluster keeps entries
//! from long before its last upgrade. Each entry must have the effect that it had at its level, or
//! services would get other addresses and ports. So these conditions never change, and only the
//! store may ask for them: all other code can rely on [`Level::OLDEST`].

mod every_node;

pub(super) use self::every_node::{UPGRADE, publishes_sctp, uses_sctp};
use crate::{level::Level, model::Node};

impl Node {
    /// Whether the node's release reports which service it has at a floating address, and learns
    /// from other nodes' bids that a lease has ended.
    pub(super) fn follows_leases(&self) -> bool {
        self.description.level.awaits_address_release()
    }
}

impl Level {
    /// Whether task statuses in the raft log carry a cause.
    pub(super) fn has_causes(self) -> bool {
        self.get() >= 3
    }

    /// Whether the store records the limits of deployers' services.
    pub(super) fn limits_deployers(self) -> bool {
        self.get() >= 4
    }

    /// Whether the store keeps what jobs and join tokens need to survive a wrong clock.
    pub(super) fn distrusts_clocks(self) -> bool {
        self.get() >= 4
    }

    /// Whether unfinished updates hold what the last good spec and its remaining tasks use.
    pub(super) fn keeps_last_good_version(self) -> bool {
        self.get() >= 5
    }

    /// Whether the store itself refuses a join to a full cluster.
    pub(super) fn limits_joins(self) -> bool {
        self.get() >= 5
    }

    /// Whether a service records why the leader has rolled its update back.
    pub(super) fn records_failed_updates(self) -> bool {
        self.get() >= 5
    }

    /// Whether a network policy that is set during a canary outlasts its rollback.
    pub(super) fn keeps_policy_past_canary(self) -> bool {
        self.get() >= 5
    }

    /// Whether the label `mesh.vip` takes effect.
    pub(super) fn fixes_vips(self) -> bool {
        self.get() >= 4
    }

    /// Whether a canary's task that was lost with its node is no failure of the update.
    pub(super) fn excuses_lost_canaries(self) -> bool {
        self.get() >= 5
    }

    /// Whether a floating address is leased again only once its last holder has let go.
    pub(super) fn awaits_address_release(self) -> bool {
        self.get() >= 5
    }

    /// Whether services may have outgoing addresses.
    pub(super) fn has_outgoing_addresses(self) -> bool {
        self.get() >= 5
    }

    /// Whether the address pool may have routed addresses.
    pub(super) fn has_routed_addresses(self) -> bool {
        self.get() >= 5
    }

    /// Whether services may limit their tasks' bandwidth.
    pub(super) fn limits_bandwidth(self) -> bool {
        self.get() >= 5
    }

    /// Whether services may have floating addresses, and share a port at different addresses.
    pub(super) fn has_floating_addresses(self) -> bool {
        self.get() >= 4
    }

    /// Whether an attachment may have thousands of ports, which its record lists as ranges.
    pub(super) fn has_port_ranges(self) -> bool {
        self.get() >= 4
    }

    /// Whether services may have names in the zone.
    pub(super) fn has_zone(self) -> bool {
        self.get() >= 4
    }

    /// Whether overlays may have routes, and carry multicast.
    pub(super) fn has_layer2(self) -> bool {
        self.get() >= 4
    }

    /// Whether services may have canaries, and eject failing backends.
    pub(super) fn counts_outcomes(self) -> bool {
        self.get() >= 4
    }

    /// Whether the label `mesh.autoscale` takes effect.
    pub(super) fn has_autoscaling(self) -> bool {
        self.get() >= 3
    }

    /// Whether automatic rebalancing is scheduled when a node joins or returns.
    pub(super) fn has_rebalancing(self) -> bool {
        self.get() >= 3
    }

    /// Whether nodes may be behind NAT.
    pub(super) fn has_nat(self) -> bool {
        self.get() >= 3
    }

    /// Whether networks and published ports may have IPv6.
    pub(super) fn has_ipv6(self) -> bool {
        self.get() >= 3
    }

    /// Whether a published port may be restricted to certain addresses or interfaces.
    pub(super) fn has_bindings(self) -> bool {
        self.get() >= 3
    }

    /// Whether this level supports network policy.
    pub(super) fn has_policy(self) -> bool {
        self.get() >= 3
    }

    /// Whether published ports may use SCTP.
    pub(super) fn has_sctp(self) -> bool {
        self.get() >= 3
    }

    /// Whether subnets may be added to a nearly full network.
    pub(super) fn grows_networks(self) -> bool {
        self.get() >= 3
    }

    /// Whether a subnet may overlap a node's routes.
    pub(super) fn allows_host_overlaps(self) -> bool {
        self.get() >= 3
    }

    /// Whether a task's default-route interface can be named `eth0` instead of `gw0`.
    pub(super) fn renames_gateways(self) -> bool {
        self.get() >= 3
    }

    /// Whether a task with networks may name its default-route interface `ethN` too.
    pub(super) fn numbers_gateways(self) -> bool {
        self.get() >= 4
    }

    /// Whether the host names of new services and containers resolve even if they have a dot.
    pub(super) fn has_dotted_hostnames(self) -> bool {
        self.get() >= 5
    }

    /// Whether managers record where volumes are, and nodes can send and receive them.
    pub(super) fn has_homes(self) -> bool {
        self.get() >= 5
    }

    /// Whether a joining node adopts the cluster's address range for its tasks' gateway interfaces
    /// (`gw0`).
    pub(super) fn takes_gateway_range(self) -> bool {
        self.get() >= 3
    }
}
