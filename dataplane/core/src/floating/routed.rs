//! Decides whether a node announces a routed address.
//!
//! A node that cannot serve withdraws at once. One that may serve badly withdraws only if a fitter
//! peer announces the address, because a fault that all nodes share must not take it off the
//! network.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    ops::Not,
    time::Duration,
};

use mesh_net_types::{
    EndpointId, NodeNumber, ServiceId, balance::Balancing, record::EndpointState,
};

/// How long a change that is not urgent waits for the nodes to copy the open connections.
const SETTLE_MAX: Duration = Duration::from_millis(1500);
/// The restart of a task and the election of a leader are too short to involve the routers.
const GRACE: Duration = Duration::from_secs(5);
/// A node whose packet process waits for a processor misses all peers for a moment. Its route must
/// not flap for that, and its own backends serve new clients meanwhile.
const STALL_MAX: Duration = Duration::from_millis(500);

/// The routed addresses that a node's `publish_on` allows.
pub type Offers = BTreeMap<IpAddr, Offer>;

/// What a node's data plane has behind a routed address.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Offer {
    /// The service that answers.
    pub service: ServiceId,
    /// Its backends, each with its node.
    pub backends: BTreeMap<EndpointId, (NodeNumber, EndpointState)>,
    /// How it chooses among them.
    pub balancing: Balancing,
    /// What the data plane finds wrong.
    pub unfit: Option<Unfit>,
}

impl Offer {
    /// The nodes with ready backends, or else with draining ones, whose connections need a route.
    #[must_use]
    pub fn serving_nodes(&self) -> BTreeSet<NodeNumber> {
        let nodes_with = |wanted: EndpointState| -> BTreeSet<NodeNumber> {
            let backends = self.backends.values().filter(|(_, state)| *state == wanted);
            backends.map(|(node, _)| *node).collect()
        };

        let ready = nodes_with(EndpointState::Ready);
        if ready.is_empty() { nodes_with(EndpointState::Draining) } else { ready }
    }
}

/// Why a node should not announce an address, from the worst reason to the mildest.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Unfit {
    /// The address is in the subnet of one of its links.
    OnLink,
    /// The service's ports do not fit into its maps.
    NoRoom,
    /// Its maps or flows do not lead to the address's service yet.
    Preparing,
    /// It reaches none of the backends.
    NoBackend,
    /// It is drained, shuts down or leaves.
    Retiring,
    /// The service has no backend anywhere.
    NoTask,
    /// A host program has one of the service's ports.
    PortHeld,
    /// It has no default route in the address's family.
    NoDefaultRoute,
    /// Its `publish_on` closes every link that leads to a router.
    LinkClosed,
    /// It reaches no other node's data path.
    CutOff,
    /// Its kernel does not follow its records.
    Lagging,
    /// No routing daemon has a BGP session there.
    NoSession,
    /// It is drained, but no fitter peer is known to announce the address.
    Drained,
    /// It has no manager with a quorum.
    Unmanaged,
}

impl Unfit {
    /// Whether such a node is still better than none.
    #[must_use]
    pub fn is_mild(self) -> bool {
        self >= Self::PortHeld
    }
}

/// Ranks a node that can serve an address. A fit one has rank 0. A node yields only to a lower
/// rank, so two never yield to each other. Nodes exchange these numbers.
#[must_use]
pub fn rank(lacks_session: bool, has_mild_fault: bool, is_drained: bool) -> u8 {
    4 * u8::from(lacks_session) + 2 * u8::from(has_mild_fault) + u8::from(is_drained)
}

/// What the decision about one address depends on.
#[derive(Debug, Clone, Copy)]
pub struct Facts {
    /// Whether the kernel has the route for the routing daemon.
    pub is_announced: bool,
    /// The worst reason against it.
    pub unfit: Option<Unfit>,
    /// Whether a peer makes this node unnecessary. `None` until peers have been asked.
    pub is_covered: Option<bool>,
    /// Whether the open connections have been copied since the backends last changed.
    pub is_settled: bool,
}

/// The decision about one address.
#[derive(Debug, Default)]
pub struct Announcement {
    /// Since when the kernel has differed from what the facts call for.
    differs_since: Option<Duration>,
}

impl Announcement {
    /// Returns whether the node announces the address now.
    pub fn decide(&mut self, now: Duration, facts: Facts) -> bool {
        let is_wanted = match facts.unfit {
            None => true,
            Some(unfit) if unfit.is_mild() => facts.is_covered.map_or(facts.is_announced, Not::not),
            Some(_) => false,
        };
        if is_wanted == facts.is_announced {
            self.differs_since = None;
            return is_wanted;
        }

        let settling = if facts.is_settled { Duration::ZERO } else { SETTLE_MAX };
        let delay = match facts.unfit {
            _ if is_wanted => settling,
            Some(Unfit::Retiring) => settling,
            Some(Unfit::NoTask | Unfit::Unmanaged) => GRACE,
            Some(Unfit::CutOff) => STALL_MAX,
            _ => Duration::ZERO,
        };
        if now < *self.differs_since.get_or_insert(now) + delay {
            return facts.is_announced;
        }

        self.differs_since = None;
        is_wanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first whole second at which a node whose connections never settle changes its route.
    fn change(is_announced: bool, unfit: Unfit, is_covered: Option<bool>) -> Option<u64> {
        let facts = Facts { is_announced, unfit: Some(unfit), is_covered, is_settled: false };
        let mut announcement = Announcement::default();
        (0..60).find(|now| announcement.decide(Duration::from_secs(*now), facts) != is_announced)
    }

    #[test]
    fn a_node_that_cannot_serve_withdraws_even_as_the_last() {
        assert_eq!(change(true, Unfit::NoBackend, Some(false)), Some(0));
        assert_eq!(change(true, Unfit::Retiring, Some(false)), Some(2));
        assert_eq!(change(true, Unfit::NoTask, Some(false)), Some(5));
    }

    #[test]
    fn a_node_that_misses_all_peers_for_a_moment_keeps_its_route() {
        assert_eq!(change(true, Unfit::CutOff, Some(true)), Some(1));
    }

    #[test]
    fn a_node_without_a_manager_yields_only_to_a_fit_peer() {
        assert_eq!(change(true, Unfit::Unmanaged, None), None);
        assert_eq!(change(true, Unfit::Unmanaged, Some(false)), None);
        assert_eq!(change(true, Unfit::Unmanaged, Some(true)), Some(5));
    }

    #[test]
    fn a_rebooted_node_asks_its_peers_before_it_trusts_its_records() {
        assert_eq!(change(false, Unfit::Unmanaged, None), None);
        assert_eq!(change(false, Unfit::Unmanaged, Some(true)), None);
        assert_eq!(change(false, Unfit::Unmanaged, Some(false)), Some(2));
    }
}
