//! What the ingress network's record says of outgoing addresses.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use mesh_types::{
    ServiceId,
    egress::{Egress, Holders, OUTGOING_ONLY},
};

use super::ObjectId;
use crate::{model::Network, store::Store};

fn addresses(network: &Network) -> BTreeSet<IpAddr> {
    network.egress.values().flat_map(|egress| &egress.addresses).copied().collect()
}

/// The ingress network, if `changes` may affect a holder or a spec version in its record.
pub(super) fn affected_network(store: &Store, changes: &BTreeSet<ObjectId>) -> Option<ObjectId> {
    let ingress = store.ingress()?;
    let has_node = matches!(changes.first(), Some(ObjectId::Node(_)));
    let is_affected = |id: &ServiceId| has_node || changes.contains(&ObjectId::Service(*id));

    ingress.egress.keys().any(is_affected).then_some(ObjectId::Network(ingress.id))
}

/// The floating addresses, with those at which no port is published.
pub(super) fn floating(store: &Store, network: &Network) -> BTreeMap<IpAddr, ServiceId> {
    let mut floating = network.floating.clone();
    if network.egress.is_empty() {
        return floating;
    }

    let pool = store.address_pool();
    for address in addresses(network).into_iter().filter(|address| pool.is_elected(*address)) {
        floating.entry(address).or_insert(OUTGOING_ONLY);
    }
    floating
}

/// The address that a node's router translates to `public`.
fn private_side(store: &Store, public: IpAddr) -> Option<IpAddr> {
    let node = store.address_owner(public)?;
    let nat = node.description.nat?;

    let sides = [(node.address.ip(), nat.address), (node.vtep, nat.vtep)];
    sides.into_iter().find(|(outer, _)| *outer == public).map(|(_, inner)| inner)
}

/// The public addresses of the nodes behind 1:1 NAT.
fn public_sides(store: &Store) -> BTreeSet<IpAddr> {
    let nodes = store.nodes.values();
    let mapped = nodes.filter(|node| node.description.nat.is_some_and(|nat| !nat.outbound_only));
    mapped.flat_map(|node| [node.address.ip(), node.vtep]).collect()
}

pub(super) fn with_holders(store: &Store, network: &Network) -> BTreeMap<ServiceId, Egress> {
    let holder = |address| Some((address, store.outgoing_holders(address).first()?.number));
    let holders: Holders = addresses(network).into_iter().filter_map(holder).collect();

    let mut leases = network.egress.clone();
    for (id, egress) in &mut leases {
        egress.spec_version = store.services.get(id).map(|service| service.spec_version);

        let known = egress.addresses.iter().filter_map(|address| holders.get_key_value(address));
        egress.holders = known.map(|(address, node)| (*address, *node)).collect();

        let private = |public: &IpAddr| Some((*public, private_side(store, *public)?));
        egress.private = egress.addresses.iter().filter_map(private).collect();
    }

    if let Some(first) = leases.values_mut().next() {
        first.inside = public_sides(store);
    }
    leases
}
