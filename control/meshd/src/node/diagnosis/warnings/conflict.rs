//! The warning that this machine has the address of another node.

use std::net::IpAddr;

use mesh_control::warnings::Kind;
use mesh_types::record::{NodeRecord, RecordSet};

use super::{finding::Finding, sources::Sources};
use crate::node::network::advertise::is_local;

/// Checks whether another node's IP address is also configured on this machine. Returns the warning
/// and the address.
///
/// Probes to such a node never leave this machine, so it cannot answer them. It is therefore enough
/// to check the peers that do not answer.
pub(super) fn poll(sources: &Sources<'_>, records: &RecordSet) -> Option<(Finding, IpAddr)> {
    let silent = &*sources.probes.withdrawn.borrow() | &*sources.encryptor.silent().borrow();
    let own = records.nodes.get(&sources.identity().number)?;
    let mut peers = silent.iter().filter_map(|it| records.nodes.get(it));
    let (peer, address) = peers.find_map(|peer| Some((peer, shared(own, peer, is_local)?)))?;
    let text = format!(
        "this machine has the same address {address} as node {}; remove the address from one of \
         them",
        peer.name
    );
    Some((Finding::new(Kind::AddressConflict, 1, address, &text).with_peer(peer.id), address))
}

/// Returns an address of `peer` that is also configured on this machine.
///
/// A lost peer with this node's name is skipped, since it may be this machine from before it
/// rejoined. The addresses that this node advertises are skipped too. The managers see such a
/// duplicate in the store, and only they know whether both daemons are running.
fn shared(
    own: &NodeRecord,
    peer: &NodeRecord,
    has_address: impl Fn(IpAddr) -> bool,
) -> Option<IpAddr> {
    if peer.is_outbound_only() || (peer.lost && peer.name == own.name) {
        return None;
    }
    let is_recorded = |ip: IpAddr| ip == own.vtep || ip == own.address;
    [peer.vtep, peer.address].into_iter().find(|ip| !is_recorded(*ip) && has_address(*ip))
}

#[cfg(test)]
mod tests {
    use mesh_types::{NodeId, NodeNumber};

    use super::*;

    fn node(name: &str, host: u8, lost: bool) -> NodeRecord {
        let address = IpAddr::from([192, 0, 2, host]);
        NodeRecord {
            id: NodeId::from_bits(1),
            number: NodeNumber::MIN,
            name: name.to_owned(),
            vtep: address,
            address,
            manager: false,
            esp_port: NodeRecord::ESP_PORT,
            gossip_port: Default::default(),
            lost,
            drained: false,
            shares_watching: false,
            in_zone: None,
            nat: None,
            ipv6: true,
            labels: Default::default(),
        }
    }

    #[test]
    fn an_earlier_record_of_this_machine_is_no_conflict() {
        let own = node("w2", 22, false);
        for earlier in [node("w2", 22, false), node("old", 22, true), node("w2", 21, true)] {
            assert_eq!(shared(&own, &earlier, |_| true), None, "{earlier:?}");
        }
        for other in [node("w1", 21, false), node("w1", 21, true), node("w2", 21, false)] {
            assert_eq!(shared(&own, &other, |_| true), Some(other.address), "{other:?}");
            assert_eq!(shared(&own, &other, |_| false), None, "{other:?}");
        }
    }
}
