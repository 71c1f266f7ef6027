//! An index of the endpoints' records, by which a [`Change`](crate::Change) finds those that it
//! needs without a pass over all.

use std::collections::BTreeSet;

use mesh_types::ids::{EndpointId, NetworkId, ServiceId};

use crate::desired::Input;

/// A service on a network, with its endpoints there.
pub(crate) type Group = (NetworkId, ServiceId);
/// The key of an endpoint's record.
pub(crate) type EndpointKey = (NetworkId, EndpointId);

/// The keys of the endpoints' records that a desired state was computed from.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct EndpointIndex {
    /// All endpoints, by their groups.
    members: BTreeSet<(Group, EndpointId)>,
    /// The endpoints on this node.
    pub(crate) local: BTreeSet<EndpointKey>,
    /// The endpoints on other nodes that have a routed address.
    pub(crate) routed: BTreeSet<EndpointKey>,
}

impl EndpointIndex {
    pub(crate) fn of(input: &Input) -> Self {
        let ingress = input.records.ingress().map(|network| network.id);
        let (mut local, mut routed) = (BTreeSet::new(), BTreeSet::new());
        let mut members = Vec::with_capacity(input.records.endpoints.len());
        for (&(network, id), endpoint) in &input.records.endpoints {
            members.push(((network, endpoint.service), id));
            if endpoint.node == input.node {
                local.insert((network, id));
            } else if Some(network) == ingress && endpoint.address6.is_some() {
                routed.insert((network, id));
            }
        }
        Self { members: members.into_iter().collect(), local, routed }
    }

    /// The endpoints of a group.
    pub(crate) fn members(&self, group: Group) -> impl Iterator<Item = EndpointKey> {
        let all = (group, EndpointId::MIN)..=(group, EndpointId::MAX);
        self.members.range(all).map(|&((network, _), id)| (network, id))
    }

    /// Replaces the entries of some records. `before` and `after` are the indexes of those records.
    pub(crate) fn replace(&mut self, before: &Self, after: &Self) {
        replace_part(&mut self.members, &before.members, &after.members);
        replace_part(&mut self.local, &before.local, &after.local);
        replace_part(&mut self.routed, &before.routed, &after.routed);
    }
}

fn replace_part<T: Ord + Copy>(whole: &mut BTreeSet<T>, before: &BTreeSet<T>, after: &BTreeSet<T>) {
    for gone in before.difference(after) {
        whole.remove(gone);
    }
    whole.extend(after.difference(before).copied());
}
