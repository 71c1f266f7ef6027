//! The configuration of a node's packet process: peers, SAs, endpoints and routes. An update
//! replaces all of it, or some peers and endpoints.

use std::{net::SocketAddr, time::Duration};

use mesh_net_types::{EndpointId, Epoch, NodeNumber, Revision, Spi, Vni};
use serde::{Deserialize, Serialize};

use crate::{
    keys::{Abilities, BpfAbility},
    routes::Routes,
    suite::{KeyMaterial, SaId, Suite},
};

/// How long to sleep so that running BPF programs can finish, for example before their keys are
/// erased. It is used if the kernel offers no way to wait for an RCU grace period. The time is
/// ample: a program runs for microseconds, and is not preempted.
pub const GRACE_FALLBACK: Duration = Duration::from_secs(1);

/// One of the queues on which a node processes packets in parallel. Each queue has its own SAs, so
/// that every sequence counter and replay window belongs to one thread. The low [`Queue::BITS`]
/// bits of an SPI select the receiver's queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Queue(pub u8);

impl Queue {
    /// The maximum number of queues on a node.
    pub const MAX: usize = 1 << Self::BITS;
    /// The number of SPI bits that name the queue.
    pub const BITS: u32 = 4;

    /// The receiver's queue for packets with this SPI.
    #[must_use]
    pub fn of(spi: Spi) -> Self {
        Self((spi.get() & (Self::MAX as u32 - 1)) as u8)
    }
}

/// The index of an SA's counter or replay window, in memory that outlives the packet process.
///
/// An SPI is `random (12 bits) | slot (16 bits) | queue (4 bits)`, so a received packet names its
/// slot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct Slot(pub u16);

impl Slot {
    /// The number of slots in each direction.
    pub const COUNT: usize = 1 << 16;

    /// The slot that an SPI names.
    #[must_use]
    pub fn of(spi: Spi) -> Self {
        Self((spi.get() >> Queue::BITS) as u16)
    }

    /// Builds the SPI for this slot and `queue`, using the low 12 bits of `random`. Returns `None`
    /// if the SPI would be below 256, which is reserved (RFC 4303 section 2.1).
    #[must_use]
    pub fn spi(self, queue: Queue, random: u16) -> Option<Spi> {
        let spi = u32::from(random & 0xfff) << 20
            | u32::from(self.0) << Queue::BITS
            | u32::from(queue.0) & (Queue::MAX as u32 - 1);
        Spi::new(spi.into()).ok()
    }
}

/// An outbound SA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TxSa {
    /// Chosen by the receiver.
    pub spi: Spi,
    /// Identifies the keys.
    pub id: SaId,
    /// The generation of the keys shared with the peer.
    pub epoch: Epoch,
    /// The cipher.
    pub suite: Suite,
    /// The keys.
    pub keys: KeyMaterial,
    /// The slot of the SA's sequence counter.
    pub slot: Slot,
}

/// An inbound SA.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RxSa {
    /// The SPI, which this node chose. It encodes the [`Slot`] of the SA's replay window, and the
    /// [`Queue`] that handles its packets.
    pub spi: Spi,
    /// Identifies the keys.
    pub id: SaId,
    /// The generation of the keys shared with the peer.
    pub epoch: Epoch,
    /// The cipher.
    pub suite: Suite,
    /// The keys.
    pub keys: KeyMaterial,
}

/// Another node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Peer {
    /// The peer's number.
    pub node: NodeNumber,
    /// The ESP address that the peer announced. If its authenticated packets come from another
    /// address, as they can behind NAT, that address is used instead.
    pub address: SocketAddr,
    /// The outbound SAs. Queue `q` of this node uses `tx[q % tx.len()]`. If there are none, packets
    /// to the peer are dropped.
    pub tx: Vec<TxSa>,
    /// The inbound SAs of all generations that are still valid.
    pub rx: Vec<RxSa>,
    /// The outbound SA with which only the BPF programs encrypt. It belongs to the same key
    /// generation as [`Peer::tx`], uses ChaCha20-Poly1305, and has its own sequence counter slot.
    #[serde(default)]
    pub bpf_tx: Option<TxSa>,
    /// The inbound SAs for packets that the peer's BPF programs encrypt, at most one for each
    /// generation of [`Peer::rx`]. Their suite is ChaCha20-Poly1305, and each has its own replay
    /// window slot.
    #[serde(default)]
    pub bpf_rx: Vec<RxSa>,
    /// The keyring's metadata about the outbound keys. Packet processing does not use it.
    pub made: KeyMetadata,
}

impl Peer {
    /// All outbound SAs: those in `tx`, then the BPF programs' SA.
    pub fn outbound(&self) -> impl Iterator<Item = &TxSa> {
        self.tx.iter().chain(&self.bpf_tx)
    }

    /// All inbound SAs: those in `rx`, then those in `bpf_rx`.
    pub fn inbound(&self) -> impl Iterator<Item = &RxSa> {
        self.rx.iter().chain(&self.bpf_rx)
    }
}

/// The metadata that the keyring needs to keep using a peer's keys after meshd restarts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct KeyMetadata {
    /// When the keys were agreed on, in seconds since boot.
    pub at_secs: u64,
    /// The revision of the cluster's records when the keys were agreed on. A key rotation request
    /// also carries a revision, and applies to these keys only if that is higher.
    pub revision: Revision,
    /// The capabilities that the peer announced.
    pub peer: Option<Abilities>,
    /// What this node told the peer: whether it can send, and whether it can receive, packets that
    /// BPF programs encrypt.
    pub bpf: BpfAbility,
}

/// An endpoint on an encrypted network.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Endpoint {
    /// The endpoint's id, which determines its MAC.
    pub id: EndpointId,
    /// The VNI of the endpoint's network.
    pub vni: Vni,
    /// The node that hosts the endpoint.
    pub node: NodeNumber,
}

impl Endpoint {
    /// Replaces or removes these endpoints in a list that is sorted by id.
    pub fn apply(sorted: &mut Vec<Self>, changes: impl IntoIterator<Item = EndpointChange>) {
        for (id, new) in changes {
            let at = sorted.partition_point(|it| it.id < id);
            let old = sorted.get(at).filter(|it| it.id == id).map_or(0, |_| 1);
            sorted.splice(at..at + old, new);
        }
    }

    /// Lists what [`Self::apply`] must change in `old` to make it `new`. Both are sorted by id.
    #[must_use]
    pub fn changes<'a>(mut old: &'a [Self], mut new: &'a [Self]) -> Vec<EndpointChange> {
        let mut changes = Vec::new();
        while let Some(id) = old.first().into_iter().chain(new.first()).map(|it| it.id).min() {
            let [before, after] = [&mut old, &mut new].map(|list| {
                let first = list.first().copied().filter(|it| it.id == id)?;
                list.split_off_first().map(|_| first)
            });
            if before != after {
                changes.push((id, after));
            }
        }
        changes
    }
}

/// An endpoint's new state, which is `None` if it is gone.
pub type EndpointChange = (EndpointId, Option<Endpoint>);

/// The complete configuration of a packet process.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Tables {
    /// This node.
    pub node: NodeNumber,
    /// The ingress network, if there is one and it is encrypted.
    pub ingress: Option<Vni>,
    /// All other nodes that share an encrypted network with this node.
    pub peers: Vec<Peer>,
    /// All endpoints on encrypted networks, including the local ones.
    pub endpoints: Vec<Endpoint>,
    /// How NAT changes the routes to the peers.
    #[serde(default)]
    pub routes: Routes,
}
