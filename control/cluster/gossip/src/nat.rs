//! Decides where to send a member's datagrams when some members are behind NAT.
//!
//! A *neighbour*, a member on the same private network, gets its datagrams at its private address.
//!
//! An *outbound-only* member has no reachable address. A datagram reaches it only through a NAT
//! mapping that its own outgoing datagrams have opened in its router. Keeping a mapping open to
//! every member would cost more as the cluster grows, and a restart of the router would break them
//! all. So each outbound-only member sends frequent keep-alives to only a few members, its
//! *forwarders*. Other members send through the forwarders, unless they have just received a
//! datagram from the member itself.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    time::Duration,
};

use mesh_types::NodeNumber;

use crate::member::Member;

/// How many members forward gossip datagrams to each outbound-only member (one behind NAT that
/// accepts no incoming connections).
const FORWARDERS: usize = 3;
/// How often an outbound-only member sends keep-alives while it is [alert](crate::pace).
pub(crate) const KEEPALIVE: Duration = Duration::from_millis(250);
/// How long the source address of an outbound-only member (one behind NAT) counts as fresh after
/// its last datagram. While it is fresh, this node sends straight to that address, not through
/// another member.
const FRESH_FOR: Duration = Duration::from_millis(500);
/// How long an outbound-only member's last source address stays in use. After that, its NAT mapping
/// may be gone. Linux, for example, keeps an unanswered mapping for 30 s.
const EXPIRES_AFTER: Duration = Duration::from_secs(20);

/// What a member knows about NAT in its cluster. The default describes a cluster without NAT.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Topology {
    /// The nodes behind NAT that accept no incoming connections. The set may include this node, and
    /// nodes in `neighbours`.
    pub outbound_only: BTreeSet<NodeNumber>,
    /// The nodes that this node reaches at their private addresses, with those addresses.
    pub neighbours: BTreeMap<NodeNumber, SocketAddr>,
}

/// Where the datagrams of an outbound-only member come from.
#[derive(Debug, Clone, Copy)]
struct Source {
    address: SocketAddr,
    /// Orders the sender's datagrams, so that the newest can be recognised. The first number is its
    /// `bump`, which rises when its daemon restarts. The second is its datagram counter.
    order: (u64, u64),
    at: Duration,
}

/// The cluster's NAT topology, and the addresses from which outbound-only members last sent.
#[derive(Debug, Default)]
pub(crate) struct Routes {
    topology: Topology,
    sources: BTreeMap<NodeNumber, Source>,
    /// The current time, as of the last datagram or timer that was handled. It is used to compute
    /// the age of the addresses in `sources`.
    pub(crate) now: Duration,
    /// The sender and the source address of the datagram that is being handled, if any. Replies to
    /// an outbound-only sender go straight to that address.
    pub(crate) reply_to: Option<(NodeNumber, SocketAddr)>,
    /// When the next keep-alives are due, if this node is outbound-only.
    pub(crate) next_keepalive: Option<Duration>,
    /// The forwarder that got the latest keep-alive.
    pub(crate) last_forwarder: Option<NodeNumber>,
}

impl Routes {
    pub(crate) fn set(&mut self, now: Duration, own: NodeNumber, topology: Topology) {
        self.sources.retain(|number, _| topology.outbound_only.contains(number));
        let due = self.next_keepalive.unwrap_or(now);
        self.next_keepalive = topology.outbound_only.contains(&own).then_some(due);
        self.topology = topology;
    }

    /// Whether a node can be reached only through a NAT mapping that it has opened in its router.
    pub(crate) fn needs_mapping(&self, number: NodeNumber) -> bool {
        self.topology.outbound_only.contains(&number)
            && !self.topology.neighbours.contains_key(&number)
    }

    /// Records the source address of a datagram from a member behind NAT, so that this node can
    /// send to it directly. Only the sender's newest datagram counts, so a delayed one changes
    /// nothing.
    ///
    /// The datagram must be authentic, and addressed to this node's current gossip identity rather
    /// than one from before a restart.
    pub(crate) fn learn(&mut self, from: &Member, count: u64, address: SocketAddr) {
        let (now, order) = (self.now, (from.bump, count));
        let is_older = |known: &Source| known.order < order || now > known.at + EXPIRES_AFTER;
        if self.needs_mapping(from.number) && self.sources.get(&from.number).is_none_or(is_older) {
            self.sources.insert(from.number, Source { address, order, at: now });
        }
    }

    /// Returns the address of a directly reachable node: its private address if this node can reach
    /// that, or else `public`, the address that the node advertises.
    pub(crate) fn address(&self, number: NodeNumber, public: SocketAddr) -> SocketAddr {
        self.topology.neighbours.get(&number).copied().unwrap_or(public)
    }

    /// Returns the source address of an outbound-only node's last datagram, if that datagram is
    /// being handled now or arrived within `FRESH_FOR`.
    pub(crate) fn fresh_source(&self, number: NodeNumber) -> Option<SocketAddr> {
        let answered = self.reply_to.filter(|(sender, _)| *sender == number);
        answered.map(|(_, source)| source).or_else(|| self.source(number, FRESH_FOR))
    }

    /// Returns the address at which an outbound-only node may be reached without a forwarder.
    pub(crate) fn fallback_address(&self, number: NodeNumber) -> Option<SocketAddr> {
        let neighbour = self.topology.neighbours.get(&number).copied();
        neighbour.or_else(|| self.source(number, EXPIRES_AFTER))
    }

    fn source(&self, number: NodeNumber, age: Duration) -> Option<SocketAddr> {
        let source = self.sources.get(&number)?;
        (self.now <= source.at + age).then_some(source.address)
    }

    /// Picks the members that forward gossip datagrams to `node`, which is behind NAT and accepts
    /// no incoming connections.
    ///
    /// The choice uses rendezvous hashing. So all members with the same `active` list pick the same
    /// forwarders, and if one forwarder dies, only that one is replaced.
    pub(crate) fn forwarders(
        &self,
        node: NodeNumber,
        active: impl Iterator<Item = Member>,
    ) -> Vec<Member> {
        let reachable = |member: &Member| !self.topology.outbound_only.contains(&member.number);
        let mut all: Vec<_> = active.filter(reachable).collect();
        if all.len() > FORWARDERS {
            all.select_nth_unstable_by_key(FORWARDERS, |member| rank(node, member.number));
            all.truncate(FORWARDERS);
        }
        all
    }
}

/// Ranks a member as a candidate for forwarding gossip to the outbound-only `node`. The lowest
/// ranks are chosen.
///
/// The hash is the finalizer of SplitMix64. It must not change between releases, because all nodes
/// must choose the same forwarders.
fn rank(node: NodeNumber, forwarder: NodeNumber) -> u64 {
    let mixed = node.get().rotate_left(32) ^ forwarder.get();
    let mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
    mixed ^ (mixed >> 31)
}
