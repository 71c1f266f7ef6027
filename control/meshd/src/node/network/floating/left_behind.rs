//! Decides which of a holder's flows must give way to connections that are handed over.
//!
//! A former holder keeps the flows whose end it has missed, and a client may have reused their
//! ports since. But a backend's node can have missed an end too. So a flow gives way only if its
//! own backend is known not to have the connection.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{NodeNumber, floating::Connection};

/// What one backend's node has handed over.
pub(super) struct Listing {
    pub(super) node: NodeNumber,
    pub(super) connections: Vec<Connection>,
    /// The holder's flows to other backends, each with the listed connection that has its ports.
    pub(super) obstacles: Vec<(Connection, Connection)>,
}

/// The obstacles that must give way. `serving_node` has no node for a backend that is gone, or
/// belongs to a former service of the address.
pub(super) fn left_behind(
    listings: &[Listing],
    serving_node: impl Fn(&Connection) -> Option<NodeNumber>,
) -> Vec<(Connection, Connection)> {
    let answered = BTreeSet::from_iter(listings.iter().map(|listing| listing.node));

    let mut obstacles = BTreeMap::new();
    for &(flow, listed) in listings.iter().flat_map(|listing| &listing.obstacles) {
        if serving_node(&flow).is_none_or(|node| answered.contains(&node)) {
            obstacles.insert(flow.ends(), (flow, listed));
        }
    }

    for listed in listings.iter().flat_map(|listing| &listing.connections) {
        if obstacles.get(&listed.ends()).is_some_and(|(flow, _)| flow == listed) {
            obstacles.remove(&listed.ends());
        }
    }
    obstacles.into_values().collect()
}

#[cfg(test)]
mod tests {
    use mesh_types::{EndpointId, Protocol};

    use super::*;

    /// One client's connection to the backend with this id, which runs on the node of that number.
    fn to_backend(id: u64) -> Connection {
        let client = ([198, 51, 100, 7].into(), 40_000);
        let called = ([192, 0, 2, 100].into(), 80);
        Connection(client, called, Protocol::Tcp, EndpointId::new(id).unwrap())
    }

    #[test]
    fn a_flow_gives_way_only_if_its_backend_is_known_to_lack_the_connection() {
        let node = |number| NodeNumber::new(number).unwrap();
        let serves = |Connection(.., backend): &Connection| Some(node(backend.get()));
        let flow = to_backend(1);
        let listed = to_backend(2);

        let rival = || Listing {
            node: node(2),
            connections: vec![listed],
            obstacles: vec![(flow, listed)],
        };
        let own = |connections| Listing { node: node(1), connections, obstacles: Vec::new() };

        assert_eq!(left_behind(&[rival(), own(vec![])], serves), [(flow, listed)]);
        assert_eq!(left_behind(&[rival()], |_| None), [(flow, listed)], "its backend is gone");

        assert_eq!(left_behind(&[rival()], serves), [], "its backend's node has not answered");
        assert_eq!(left_behind(&[rival(), own(vec![flow])], serves), []);
        assert_eq!(left_behind(&[own(vec![flow]), rival()], serves), []);
    }
}
