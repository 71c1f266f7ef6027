//! Sums the traffic to and from each peer over all keys. The kernel keeps counters only for the SAs
//! that still exist.

use std::{collections::BTreeMap, net::IpAddr};

use mesh_net_types::NodeNumber;
use serde::{Deserialize, Serialize};

use super::{
    message::Usage,
    plan::{Observed, SaKey, is_our_sa, reqid},
};

/// The traffic totals of one peer. Their `sequence` fields are unused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PeerUsage {
    /// The traffic that this node sent to the peer.
    pub sent: Usage,
    /// The traffic that this node received from the peer.
    pub received: Usage,
}

/// An SA as it was last observed.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
struct SaSample {
    key: SaKey,
    reqid: u32,
    sent: bool,
    usage: Usage,
}

/// The traffic totals of all peers. A peer is identified by the XFRM `reqid` of its SAs.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Totals {
    seen: Vec<SaSample>,
    /// The totals of the SAs that no longer exist.
    past: BTreeMap<u32, PeerUsage>,
}

fn add(totals: &mut BTreeMap<u32, PeerUsage>, seen: &SaSample) {
    let peer = totals.entry(seen.reqid).or_default();
    let sum = if seen.sent { &mut peer.sent } else { &mut peer.received };
    sum.packets += seen.usage.packets;
    sum.bytes += seen.usage.bytes;
    sum.replay_drops += seen.usage.replay_drops;
    sum.auth_drops += seen.usage.auth_drops;
}

impl Totals {
    /// Records the current SAs of the node at `local`.
    pub(super) fn record(&mut self, local: IpAddr, observed: &Observed) {
        let removed = self.seen.iter().filter(|seen| !observed.sas.contains_key(&seen.key));
        removed.for_each(|seen| add(&mut self.past, seen));
        let ours = observed.sas.iter().filter(|(_, (sa, _))| is_our_sa(sa));
        let seen = ours.map(|(key, (sa, usage))| SaSample {
            key: *key,
            reqid: sa.reqid,
            sent: sa.from == local,
            usage: *usage,
        });
        self.seen = seen.collect();
    }

    /// Returns the total traffic of each of these peers. Discards the saved totals of all other
    /// peers.
    pub(super) fn for_peers(
        &mut self,
        peers: impl Iterator<Item = NodeNumber>,
    ) -> BTreeMap<NodeNumber, PeerUsage> {
        let peers: BTreeMap<_, _> = peers.filter_map(|node| Some((reqid(node)?, node))).collect();
        self.past.retain(|reqid, _| peers.contains_key(reqid));
        let mut all = self.past.clone();
        self.seen.iter().for_each(|seen| add(&mut all, seen));
        all.into_iter().filter_map(|(reqid, totals)| Some((*peers.get(&reqid)?, totals))).collect()
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mesh_esp::{KeyMaterial, Suite};
    use mesh_net_types::Spi;

    use super::*;
    use crate::xfrm::plan::sa;

    #[test]
    fn totals_survive_rekeying() {
        let (local, peer): (SocketAddr, SocketAddr) =
            ("192.0.2.1:4500".parse().unwrap(), "192.0.2.2:4500".parse().unwrap());
        let node = NodeNumber::new(2).unwrap();
        let observed = |spi: u64, packets: u64| {
            let keys = KeyMaterial { key: [1; 32], salt: [1; 4] };
            let (spi, suite) = (Spi::new(spi).unwrap(), Suite::Aes256Gcm);
            let sa_between = |between| sa(between, reqid(node).unwrap(), spi, suite, &keys);
            let usage = |packets| Usage { packets, ..Usage::default() };
            let sas = [
                (sa_between((local, peer)), usage(packets)),
                (sa_between((peer, local)), usage(1)),
            ];
            let sas = sas.into_iter().map(|(sa, usage)| ((sa.to, sa.spi), (sa, usage)));
            Observed { sas: sas.collect(), ..Observed::default() }
        };
        let mut totals = Totals::default();
        for (spi, packets, sum) in [(300, 5, 5), (300, 7, 7), (301, 2, 9), (302, 1, 10)] {
            totals.record(local.ip(), &observed(spi, packets));
            // Serialise and reload the sums, as a daemon restart does.
            totals = serde_json::from_slice(&serde_json::to_vec(&totals).unwrap()).unwrap();
            assert_eq!(totals.for_peers([node].into_iter())[&node].sent.packets, sum);
        }
        assert_eq!(totals.for_peers([node].into_iter())[&node].received.packets, 3);
        assert!(totals.for_peers([].into_iter()).is_empty());
    }
}
