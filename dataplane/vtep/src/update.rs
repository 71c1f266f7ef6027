//! Sends the packet process only what has changed in its tables.

use std::{collections::BTreeMap, io, os::fd::OwnedFd};

use mesh_esp::{Endpoint, Peer, Routes, Tables, tables::EndpointChange};

use crate::control::{CHANGES_MAX, Request, pack};

/// The request that leads from the `installed` tables to `new`, and the memory to attach to it.
pub(crate) fn request(
    installed: Option<&Tables>,
    new: &Tables,
) -> io::Result<(Request, Option<OwnedFd>)> {
    let Some((peers, endpoints)) = installed.and_then(|old| changes(old, new)) else {
        return Ok((Request::Install, Some(pack(new)?)));
    };
    if peers.is_empty() {
        return Ok((Request::Endpoints(endpoints), None));
    }

    let changed = Tables { peers, endpoints: Vec::new(), routes: Routes::default(), ..*new };
    Ok((Request::Peers(endpoints), Some(pack(&changed)?)))
}

/// Returns `None` if only the whole tables will do. Unchanged ones are applied anew.
fn changes(old: &Tables, new: &Tables) -> Option<(Vec<Peer>, Vec<EndpointChange>)> {
    let Tables { node, ingress, peers, endpoints, routes } = old;
    let is_same = (node, ingress, routes) == (&new.node, &new.ingress, &new.routes);
    if !(is_same && is_sorted(old) && is_sorted(new)) {
        return None;
    }

    let peers = changed_peers(peers, &new.peers)?;
    let endpoints = Endpoint::changes(endpoints, &new.endpoints);
    let is_empty = peers.is_empty() && endpoints.is_empty();
    (!is_empty && endpoints.len() <= CHANGES_MAX).then_some((peers, endpoints))
}

fn is_sorted(tables: &Tables) -> bool {
    tables.peers.is_sorted_by(|a, b| a.node < b.node)
        && tables.endpoints.is_sorted_by(|a, b| a.id < b.id)
}

/// The peers that are new or differ. Returns `None` if one is gone.
fn changed_peers(old: &[Peer], new: &[Peer]) -> Option<Vec<Peer>> {
    let mut old = old.iter().peekable();
    let mut changed = Vec::new();
    for peer in new {
        if old.next_if(|known| known.node == peer.node) != Some(peer) {
            changed.push(peer);
        }
    }
    old.next().is_none().then(|| changed.into_iter().cloned().collect())
}

/// Adds or replaces peers. It clones them, because a move would leave keys in freed memory.
pub(crate) fn merged(old: &[Peer], changed: &[Peer]) -> Vec<Peer> {
    let mut peers = BTreeMap::new();
    for peer in old.iter().chain(changed) {
        peers.insert(peer.node, peer);
    }
    peers.into_values().cloned().collect()
}
