//! Warnings about peers whose daemon is alive, but whose data path does not answer probes or loses
//! packets.

use mesh_control::warnings::Kind;
use mesh_driver::encryption::Obstacle;
use mesh_types::{
    EndpointId, NodeNumber,
    record::{NodeRecord, RecordSet},
};

use super::{finding::Finding, sources::Sources};

/// How many checks, one per second, must find a peer unreachable before this node warns about it.
/// If no node can reach the peer, this delay lets the leader report that first, which is more
/// useful.
const POLLS: u64 = 5;
/// The maximum number of peers whose paths this node warns about. If more peers are unreachable,
/// this node itself is cut off, which the leader reports.
const PEERS_MAX: usize = 8;

/// Finds the paths that do not answer.
pub(super) fn silent(sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
    let encrypted = &*sources.encryptor.silent().borrow() - &*sources.encryptor.reached().borrow();
    let clear = &*sources.probes.withdrawn.borrow() - &*sources.probes.reached.borrow();
    if encrypted.is_empty() && clear.is_empty() {
        return Vec::new();
    }
    let (alive, vxlan) = ((sources.alive)(), sources.settings.borrow().data_path_port);
    let own = records.nodes.get(&sources.identity().number);
    let obstacles = sources.encryptor.obstacles();
    let silent = |peer: &NodeRecord| {
        if let Some(obstacle) =
            obstacles.get(&peer.number).filter(|_| encrypted.contains(&peer.number))
        {
            let kind = match obstacle {
                Obstacle::OwnKernel => Kind::Encryption,
                // The problem is in the peer's kernel, so the peer warns about it itself.
                Obstacle::PeerKernel => return None,
                Obstacle::NoRelay => Kind::NoRelay,
                Obstacle::PeerMustSendFirst => Kind::PathSilent,
            };
            let text = obstacle.explain(peer, sources.encryptor.port());
            return Some(Finding::new(kind, POLLS, "", &text).with_peer(peer.id));
        }
        let encrypted = encrypted.contains(&peer.number);
        let clear = clear.contains(&peer.number) && shares_clear(records, peer.number);
        let (ports, networks) = match (clear, encrypted) {
            (false, false) => return None,
            (true, false) => (format!("port {vxlan}"), "clear networks"),
            (false, true) => (format!("port {}", peer.esp_port), "encrypted networks"),
            (true, true) => (format!("ports {vxlan} and {}", peer.esp_port), "all networks"),
        };
        let remedy = match own.is_some_and(NodeRecord::is_outbound_only) {
            true => "this node is outbound-only, and must be able to send there",
            false => "let firewalls pass that both ways",
        };
        let text = format!(
            "no answer from node {} at UDP {ports} of {}, so tasks there are unreachable on \
             {networks}; {remedy}",
            peer.name, peer.vtep
        );
        Some(Finding::new(Kind::PathSilent, POLLS, ports, &text).with_peer(peer.id))
    };
    let peers = encrypted.union(&clear).filter(|number| alive.contains(number));
    peers.filter_map(|number| silent(records.nodes.get(number)?)).take(PEERS_MAX).collect()
}

/// Returns a warning for each peer whose path keeps losing packets.
///
/// The text omits the loss rate, because each change of a warning's text costs a write to the raft
/// log. Without the rate, all nodes also use the same text for a peer, so their warnings can be
/// shown as one line.
pub(super) fn lossy(sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
    let (encrypted, clear) = (sources.encryptor.lossy(), sources.probes.lossy.borrow().clone());
    let finding = |number: &NodeNumber| {
        let peer = records.nodes.get(number)?;
        let (port, figures) = if encrypted.contains(number) {
            (peer.esp_port, ". `meshctl network stats` shows the loss")
        } else if shares_clear(records, *number) {
            (sources.settings.borrow().data_path_port, "")
        } else {
            return None;
        };
        let text = format!(
            "the path to node {} ({}, UDP port {port}) loses packets, so connections are slow; \
             check both nodes and their links for errors, overload and rate limits{figures}",
            peer.name, peer.vtep
        );
        Some(Finding::new(Kind::PathLoss, 1, port, &text).with_peer(peer.id))
    };
    encrypted.union(&clear).filter_map(finding).take(PEERS_MAX).collect()
}

/// Returns a warning for each peer to which some source ports lose packets.
pub(super) fn lossy_ports(sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
    let finding = |(number, ports): (NodeNumber, Vec<u16>)| {
        let peer = records.nodes.get(&number)?;
        let noun = if ports.len() == 1 { "port" } else { "ports" };
        let ports = Vec::from_iter(ports.iter().map(u16::to_string)).join(", ");

        let text = format!(
            "the path to node {} ({}) loses packets from UDP source {noun} {ports}, so those \
             flows use port {} instead; check the members of bonds and of equal-cost routes \
             between the nodes for errors, overload and rate limits",
            peer.name,
            peer.vtep,
            sources.encryptor.port()
        );
        Some(Finding::new(Kind::SourcePort, 1, "", &text).with_peer(peer.id))
    };
    sources.encryptor.lossy_ports().into_iter().filter_map(finding).take(PEERS_MAX).collect()
}

/// Returns a warning for each live peer that does not learn of this node's multicast listeners.
pub(super) fn uninformed(sources: &Sources<'_>, records: &RecordSet) -> Vec<Finding> {
    let peers = sources.dataplane.uninformed.borrow().clone();
    if peers.is_empty() {
        return Vec::new();
    }

    let finding = |number: &NodeNumber| {
        let peer = records.nodes.get(number)?;
        let text = format!(
            "cannot report multicast listeners to node {} at {} (TCP), so it may serve new ones \
             late, and then sends every group; let firewalls pass that port",
            peer.name,
            peer.gossip_address()
        );
        Some(Finding::new(Kind::Multicast, 1, "", &text).with_peer(peer.id))
    };
    let alive = (sources.alive)();
    peers.intersection(&alive).filter_map(finding).take(PEERS_MAX).collect()
}

/// Whether a peer has endpoints on an unencrypted network of this node. If not, its VXLAN port may
/// be closed on purpose.
fn shares_clear(records: &RecordSet, peer: NodeNumber) -> bool {
    records.networks.values().filter(|network| !network.encrypted).any(|network| {
        let all = (network.id, EndpointId::MIN)..=(network.id, EndpointId::MAX);
        records.endpoints.range(all).any(|(_, endpoint)| endpoint.node == peer)
    })
}
