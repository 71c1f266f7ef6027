//! Reads each peer's traffic counters and key usage for meshd, from both the packet process and the
//! BPF programs.

use std::sync::atomic::{AtomicU64, Ordering};

use mesh_esp::{Peer, SaId, Slot};
use mesh_net_types::NodeNumber;

use crate::{
    bpf::Maps,
    state::{State, WindowLocation},
};

/// An SA of the BPF programs is replaced after this many packets, which is half of its sequence
/// numbers.
const BPF_PACKETS_MAX: u64 = 1 << 31;

/// Counters of the traffic to and from one peer, summed over the packet process and the BPF
/// programs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct PeerStats {
    /// Packets encrypted.
    pub tx_packets: u64,
    /// Bytes in the inner frames of the encrypted packets.
    pub tx_bytes: u64,
    /// Packets decrypted and accepted.
    pub rx_packets: u64,
    /// Bytes in the inner frames of the accepted packets.
    pub rx_bytes: u64,
    /// Packets dropped because they were duplicates, or older than the replay window.
    pub replay_drops: u64,
    /// Packets dropped because they failed authentication.
    pub auth_drops: u64,
    /// Authentic packets dropped because they held no valid frame, the peer may not send them, or
    /// their destination is not on this node.
    pub refused: u64,
    /// The node that relays packets to the peer. `None` if the peer needs no relay, or does not
    /// answer through one.
    pub relay: Option<NodeNumber>,
    /// The peer's packets that this node forwarded as a relay.
    pub forwarded_packets: u64,
    /// Bytes in the forwarded ESP packets.
    pub forwarded_bytes: u64,
    /// The counters of the BPF path alone.
    pub bpf: BpfStats,
}

/// The traffic with one peer that the BPF programs handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct BpfStats {
    /// Packets that the BPF programs encrypted.
    pub tx_packets: u64,
    /// Packets that the BPF programs decrypted and accepted.
    pub rx_packets: u64,
    /// Whether the BPF programs encrypt for the peer now: they have its keys and its address, and
    /// probes show that their packets reach it.
    pub sending: bool,
    /// Whether the BPF programs cannot encrypt for this peer because the map `ESP_PEERS` has no
    /// room for it. Only certain entries of that map can store a given peer, and other peers occupy
    /// all of them.
    pub no_room: bool,
}

/// Reads a peer's counters.
pub(crate) fn stats(state: &State, maps: Option<&Maps>, peer: &Peer) -> PeerStats {
    let node = peer.node;
    let counters = state.peer(node);
    let entry = maps.and_then(|maps| maps.peer(node));
    let [tx_packets, tx_bytes, rx_packets, rx_bytes, replayed, forged, refused] =
        state.bpf_counts(node, entry.map(|entry| entry.counts()));
    let get = |counter: &AtomicU64| counter.load(Ordering::Relaxed);
    PeerStats {
        tx_packets: get(&counters.tx_packets) + tx_packets,
        tx_bytes: get(&counters.tx_bytes) + tx_bytes,
        rx_packets: get(&counters.rx_packets) + rx_packets,
        rx_bytes: get(&counters.rx_bytes) + rx_bytes,
        replay_drops: get(&counters.replayed) + replayed,
        auth_drops: get(&counters.forged) + forged,
        refused: get(&counters.refused) + refused,
        relay: counters.working_relay(),
        forwarded_packets: get(&counters.forwarded_packets),
        forwarded_bytes: get(&counters.forwarded_bytes),
        bpf: BpfStats {
            tx_packets,
            rx_packets,
            sending: entry.is_some_and(|it| it.is_sending()),
            no_room: maps.is_some() && peer.bpf_tx.is_some() && entry.is_none(),
        },
    }
}

/// Returns how many packets each outbound SA of a peer has sent. A high count triggers a key
/// change.
///
/// To force a key change, all counts are reported as `u64::MAX` if an SA that the BPF programs use
/// is missing from its BPF map, or has reached [`BPF_PACKETS_MAX`].
pub(crate) fn sent(state: &State, maps: Option<&Maps>, peer: &Peer) -> Vec<(SaId, u64)> {
    let bpf = peer.bpf_tx.iter().filter(|sa| state.is_tx_placed(sa.slot, sa.id));
    let bpf =
        bpf.map(|sa| (sa.id, maps.and_then(|it| it.taken(peer.node, sa)).unwrap_or(u64::MAX)));
    let mut sent: Vec<_> = bpf.collect();
    // An inbound SA that is missing from the BPF map forces a key change, but only if it belongs to
    // the current generation of keys. An older SA has already been replaced, and will be removed
    // within a minute.
    let epoch = peer.tx.first().map(|sa| sa.epoch);
    let is_inbound_lost = peer.bpf_rx.iter().filter(|sa| Some(sa.epoch) == epoch).any(|sa| {
        state.rx_location(Slot::of(sa.spi), sa.id) == Some(WindowLocation::Map)
            && maps.and_then(|maps| maps.find_inbound(sa)).is_none()
    });
    let needs_keys = is_inbound_lost || sent.iter().any(|(_, taken)| *taken >= BPF_PACKETS_MAX);
    sent.extend(peer.tx.iter().filter_map(|sa| Some((sa.id, state.taken(sa.slot, sa.id)?))));
    if needs_keys {
        sent.iter_mut().for_each(|(_, taken)| *taken = u64::MAX);
    }
    sent
}
