//! Which peers get their keys first when many need them at once.

use std::collections::{BTreeMap, BTreeSet};

use mesh_esp::{keys::Urgency, routes::RELAYS_MAX, view::View};
use mesh_net_types::{NodeNumber, record::RecordSet};
use mesh_paths::probe::{Duty, Member, Ring};

/// The peers that go before the rest. Balancers leave out a peer without keys, so those with
/// endpoints must not wait to be used.
pub(super) fn of_peers(
    own: NodeNumber,
    records: &RecordSet,
    view: &View,
    in_use: &BTreeSet<NodeNumber>,
) -> BTreeMap<NodeNumber, Urgency> {
    let mut urgencies = BTreeMap::new();
    for endpoint in records.endpoints.values() {
        urgencies.insert(endpoint.node, Urgency::Soon);
    }

    // This node's own watchers call it for the same reason.
    let member = Member { is_metered: false, is_running: true };
    let running = records.nodes.values().filter(|node| !node.lost || node.number == own);
    let ring = Ring::new(running.map(|node| (node.number, member)));
    let watched = [Duty::Main, Duty::Second].map(|duty| ring.watched(own, duty, |_| false));

    let managers = records.nodes.values().filter(|node| node.manager).map(|node| &node.number);
    let relays = view.routes.relays.iter().take(RELAYS_MAX);
    for peer in managers.chain(relays).chain(in_use).chain(watched.iter().flatten()) {
        urgencies.insert(*peer, Urgency::Now);
    }
    urgencies
}
