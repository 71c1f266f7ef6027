//! Warns when nodes have given one address of a LAN to several containers.
//!
//! A `macvlan` or `ipvlan` network belongs to one node, which knows nothing of the others' leases.
//! Separate sites often use the same subnet, and only the wire shows who shares a LAN. So each node
//! broadcasts its containers' addresses on their parent, in frames of [`ETHERTYPE`]:
//!
//! | bytes | field |
//! |---|---|
//! | 16 | the node's id, big-endian |
//! | 1 | the number of addresses |
//! | 16 each | the addresses; IPv4 is IPv4-mapped |

use std::{
    collections::{BTreeMap, BTreeSet},
    mem,
    net::IpAddr,
    os::fd::AsRawFd,
};

use mesh_control::warnings::{Kind, listed};
use mesh_linux::PacketSocket;
use mesh_types::{
    NodeId,
    record::{RecordSet, from_wide, wide},
};
use nix::sys::socket::{LinkAddr, recvfrom};

use super::{finding::Finding, sources::Sources};
use crate::node::network::advertise::interface_addresses;

/// "Local experimental 1" of IEEE 802. The probes have it too, but only inside of tunnels.
const ETHERTYPE: u16 = 0x88b5;
const ETHERNET_HEADER_LEN: usize = 14;
/// From `linux/if_packet.h`.
const PACKET_BROADCAST: u8 = 1;
const ADDRESSES_PER_FRAME: usize = 64;
/// The most frames that one poll sends on a link.
const SENT_MAX: usize = 16;
/// The most frames that one poll reads from a link.
const READ_MAX: usize = 1024;
/// The polls from one broadcast to the next.
const SEND_EVERY: u64 = 3;
/// For so many polls a broadcast counts, so that two lost frames end no warning.
const VALID_FOR: u64 = 10;

/// The parents on which this node has containers, by their names.
#[derive(Default)]
pub(super) struct Lans(BTreeMap<String, Lan>);

struct Lan {
    ifindex: usize,
    socket: PacketSocket,
    own: BTreeSet<IpAddr>,
    /// The poll in which another node last named one of these addresses.
    received: BTreeMap<(NodeId, IpAddr), u64>,
}

impl Lans {
    pub(super) fn poll(
        &mut self,
        sources: &Sources<'_>,
        records: &RecordSet,
        poll: u64,
    ) -> Vec<Finding> {
        let node = sources.identity().node;
        if records.nodes.len() < 2 {
            self.0.clear();
        } else if poll.is_multiple_of(SEND_EVERY) {
            self.broadcast(node, by_parent(&(sources.with_local_records)()));
        }

        let is_peer = |id: NodeId| id != node && records.nodes.values().any(|peer| peer.id == id);
        let mut found = Vec::new();
        for lan in self.0.values_mut() {
            lan.listen(is_peer, poll);
            found.extend(lan.finding(node, records));
        }
        found
    }

    /// Also opens and closes the sockets. After a failure, the next broadcast tries again.
    fn broadcast(&mut self, node: NodeId, mut wanted: BTreeMap<String, BTreeSet<IpAddr>>) {
        let mut before = mem::take(&mut self.0);
        if wanted.is_empty() {
            return;
        }

        for entry in interface_addresses().into_iter().flatten() {
            let link = entry.address.and_then(|address| address.as_link_addr().copied());
            let Some(link) = link else { continue };
            let Some(mac) = link.addr() else { continue };
            let Some(own) = wanted.remove(&entry.interface_name) else { continue };

            let known = before.remove(&entry.interface_name);
            let known = known.filter(|lan| lan.ifindex == link.ifindex());
            let Some(lan) = known.or_else(|| Lan::open(link.ifindex())) else { continue };

            for frame in encode(mac, node, &own) {
                let _ = lan.socket.send(&frame);
            }
            self.0.insert(entry.interface_name, Lan { own, ..lan });
        }
    }
}

impl Lan {
    fn open(ifindex: usize) -> Option<Self> {
        let socket = PacketSocket::open(ifindex.try_into().ok()?, ETHERTYPE).ok()?;
        Some(Self { ifindex, socket, own: BTreeSet::new(), received: BTreeMap::new() })
    }

    fn listen(&mut self, is_peer: impl Fn(NodeId) -> bool, poll: u64) {
        let mut frame = [0; 1514];
        for _ in 0..READ_MAX {
            let received = recvfrom::<LinkAddr>(self.socket.as_raw_fd(), &mut frame);
            let Ok((length, Some(from))) = received else { break };

            // A trunk's socket also gets the frames of its VLANs, which are other LANs.
            if from.ifindex() == self.ifindex
                && from.pkttype() == PACKET_BROADCAST
                && let Some((node, addresses)) = decode(&frame[..length])
                && is_peer(node)
            {
                let shared = addresses.intersection(&self.own);
                self.received.extend(shared.map(|address| ((node, *address), poll)));
            }
        }

        self.received
            .retain(|(_, address), at| poll < *at + VALID_FOR && self.own.contains(address));
    }

    /// The rivals word it alike, so that `status` shows one line for them all.
    fn finding(&self, own: NodeId, records: &RecordSet) -> Option<Finding> {
        if self.received.is_empty() {
            return None;
        }

        let (rivals, addresses): (BTreeSet<_>, BTreeSet<_>) = self.received.keys().copied().unzip();
        let nodes =
            records.nodes.values().filter(|node| node.id == own || rivals.contains(&node.id));
        let names = listed(&Vec::from_iter(nodes.map(|node| &node.name)));
        let addresses = listed(&Vec::from_iter(addresses.iter().map(ToString::to_string)));

        let text = format!(
            "{names} have each given {addresses} to a macvlan or ipvlan container on one LAN, so \
             its packets reach either; give each node's network an --ip-range of its own, or each \
             container another --ip"
        );
        Some(Finding::new(Kind::LanAddress, 1, self.ifindex, &text))
    }
}

fn by_parent(records: &RecordSet) -> BTreeMap<String, BTreeSet<IpAddr>> {
    let mut all: BTreeMap<String, BTreeSet<IpAddr>> = BTreeMap::new();
    for network in records.networks.values() {
        let Some(parent) = network.parent() else { continue };
        for endpoint in records.endpoints_on(network.id) {
            all.entry(parent.link.clone()).or_default().extend(endpoint.addresses());
        }
    }
    all
}

fn encode(mac: [u8; 6], node: NodeId, addresses: &BTreeSet<IpAddr>) -> Vec<Vec<u8>> {
    let addresses = Vec::from_iter(addresses.iter().map(|address| wide(*address)));

    let mut frames = Vec::new();
    for part in addresses.chunks(ADDRESSES_PER_FRAME).take(SENT_MAX) {
        let mut frame = [[0xff; 6], mac].concat();
        frame.extend(ETHERTYPE.to_be_bytes());
        frame.extend(node.bits().to_be_bytes());
        frame.push(part.len() as u8);
        frame.extend(part.as_flattened());
        frames.push(frame);
    }
    frames
}

fn decode(frame: &[u8]) -> Option<(NodeId, BTreeSet<IpAddr>)> {
    let (node, rest) = frame.get(ETHERNET_HEADER_LEN..)?.split_first_chunk::<16>()?;
    let (count, rest) = rest.split_first()?;
    let addresses = rest.as_chunks::<16>().0.get(..usize::from(*count))?;

    let node = NodeId::from_bits(u128::from_be_bytes(*node));
    Some((node, addresses.iter().map(|address| from_wide(*address)).collect()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_carry_every_address_and_may_be_padded_but_not_cut() {
        let node = NodeId::from_bits(7);
        let mut own = BTreeSet::from_iter((1..100).map(|host| IpAddr::from([192, 0, 2, host])));
        own.insert("2001:db8::1".parse().unwrap());

        let mut received = BTreeSet::new();
        for mut frame in encode([2; 6], node, &own) {
            assert!((0..frame.len()).all(|length| decode(&frame[..length]).is_none()));

            frame.extend([0; 20]);
            let (sender, addresses) = decode(&frame).unwrap();
            assert_eq!(sender, node);
            received.extend(addresses);
        }
        assert_eq!(received, own);
    }
}
