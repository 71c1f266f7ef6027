//! Decides from a frame's MAC addresses where the frame goes, and whether its sender may send it.

use mesh_esp::gso::Malformed;
use mesh_net_types::mac::{KIND_ENDPOINT, KIND_MESH_FORWARD, KIND_MESH_RETURN};

use crate::{
    lookup::{Lookup, Place},
    state::Drop,
};

/// EtherType of probes (`mesh_dataplane::probe`).
const PROBE: [u8; 2] = [0x88, 0xb5];
/// Marks a routing mesh frame that reached the backend's node indirectly: its sender is not the
/// node that the client connected to.
///
/// The mark replaces `06` as the first byte of the destination MAC. It appears only on the TAP. The
/// BPF programs there need it, because they cannot see which peer sent a frame.
const KIND_MESH_RELAYED: u8 = 0x0e;
/// The length of an Ethernet header.
const ETHERNET: usize = 14;

struct Macs {
    dst_kind: u8,
    dst: u64,
    src_kind: u8,
    src: u64,
    probe: bool,
}

impl Macs {
    fn of(frame: &[u8; ETHERNET]) -> Self {
        let [d, d0, d1, d2, d3, d4, s, s0, s1, s2, s3, s4, t0, t1] = *frame;
        Self {
            dst_kind: d,
            dst: u64::from_be_bytes([0, 0, 0, d0, d1, d2, d3, d4]),
            src_kind: s,
            src: u64::from_be_bytes([0, 0, 0, s0, s1, s2, s3, s4]),
            probe: [t0, t1] == PROBE,
        }
    }
}

/// Returns the VNI of an outgoing frame, and the index of the peer that it goes to.
pub(crate) fn route(lookup: &Lookup, header: &[u8; ETHERNET]) -> Result<(u32, usize), Drop> {
    let macs = Macs::of(header);
    match macs.dst_kind {
        KIND_ENDPOINT | KIND_MESH_FORWARD => match lookup.endpoint(macs.dst) {
            Some((vni, Place::Peer(peer))) => Ok((vni, peer)),
            _ => Err(Drop::NoPeer),
        },
        KIND_MESH_RETURN => {
            let vni = if macs.probe { 0 } else { lookup.ingress };
            if vni == 0 && !macs.probe {
                return Err(Drop::NoPeer);
            }
            lookup.node(macs.dst).map(|peer| (vni, peer)).ok_or(Drop::NoPeer)
        }
        _ => Err(Drop::NoPeer),
    }
}

/// Whether the packet that carries a frame may be fragmented if it exceeds the path MTU.
///
/// This is true for all IP frames: the BPF programs have already answered oversized packets that
/// forbid fragmentation with an ICMP error. It is false for probes, which must arrive whole or not
/// at all.
pub(crate) fn may_fragment(header: &[u8; ETHERNET]) -> bool {
    matches!(header, [.., 0x08, 0x00] | [.., 0x86, 0xdd])
}

/// Checks that a peer may send a decrypted frame. A peer may send:
/// - a frame from one of its endpoints to a local endpoint on the same network, or to an unknown
///   one, for which `from_sealed` accepts only a multicast;
/// - a routing mesh frame on the ingress network;
/// - a probe with the peer's own node number as its source.
///
/// A routing mesh frame to a backend is marked with `KIND_MESH_RELAYED` if the peer is not the node
/// that the client connected to.
pub(crate) fn admit(lookup: &Lookup, peer: usize, vni: u32, frame: &mut [u8]) -> Result<(), Drop> {
    let Some(header) = frame.first_chunk_mut::<ETHERNET>() else { return Err(Drop::Inner) };
    let macs = Macs::of(header);
    let Some(sender) = lookup.peers.get(peer).map(|peer| peer.node.get()) else {
        return Err(Drop::NotPeers);
    };
    let owns = |id| match lookup.endpoint(id) {
        Some((endpoint_vni, Place::Peer(at))) => endpoint_vni == vni && at == peer,
        _ => false,
    };
    let ingress = vni != 0 && vni == lookup.ingress;
    match macs.dst_kind {
        KIND_ENDPOINT => {
            if macs.src_kind != KIND_ENDPOINT || !owns(macs.src) {
                return Err(Drop::NotPeers);
            }
            match lookup.endpoint(macs.dst) {
                Some(place) if place != (vni, Place::Here) => Err(Drop::NotHere),
                _ => Ok(()),
            }
        }
        KIND_MESH_FORWARD => {
            if !ingress || macs.src_kind != KIND_MESH_RETURN {
                return Err(Drop::NotPeers);
            }
            if macs.src != sender {
                header[0] = KIND_MESH_RELAYED;
            }
            Ok(())
        }
        KIND_MESH_RETURN if macs.probe => {
            let own = vni == 0 && macs.src_kind == KIND_MESH_RETURN && macs.src == sender;
            if !own {
                return Err(Drop::NotPeers);
            }
            (macs.dst == lookup.node).then_some(()).ok_or(Drop::NotHere)
        }
        KIND_MESH_RETURN => {
            // Accept replies from an unknown backend, whose record may not have reached this node
            // yet. A known backend must run on the sending node.
            let known = lookup.endpoint(macs.src).is_some();
            if !ingress || macs.src_kind != KIND_MESH_FORWARD || (known && !owns(macs.src)) {
                return Err(Drop::NotPeers);
            }
            (macs.dst == lookup.node).then_some(()).ok_or(Drop::NotHere)
        }
        _ => Err(Drop::NotHere),
    }
}

impl From<Malformed> for Drop {
    fn from(_: Malformed) -> Self {
        Self::Malformed
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use mesh_esp::{Endpoint, Peer, Tables, tables::KeyMetadata};
    use mesh_net_types::{EndpointId, NodeNumber, Vni};

    use super::*;
    use crate::state::State;

    const APP: u32 = 4097;
    const INGRESS: u32 = 4096;

    /// Builds the lookup of node 1, with nodes 2 and 3 as peers 0 and 1. Node `n` has endpoint `n *
    /// 16` on `app` and endpoint `n * 16 + 1` on `ingress`.
    fn lookup() -> Lookup {
        let node = |n| NodeNumber::new(n).unwrap_or(NodeNumber::MIN);
        let address = SocketAddr::from(([192, 0, 2, 1], 4500));
        let peer = |n| Peer {
            node: node(n),
            address,
            tx: vec![],
            rx: vec![],
            bpf_tx: None,
            bpf_rx: Vec::new(),
            made: KeyMetadata::default(),
        };
        let endpoint = |(n, offset, vni): (u64, u64, u32)| Endpoint {
            id: EndpointId::new(n * 16 + offset).unwrap_or(EndpointId::MIN),
            vni: Vni::new(vni.into()).unwrap_or(Vni::MIN),
            node: node(n),
        };
        let endpoints = (1..=3).flat_map(|n| [(n, 0, APP), (n, 1, INGRESS)]).map(endpoint);
        let tables = Tables {
            node: node(1),
            ingress: Vni::new(INGRESS.into()).ok(),
            peers: vec![peer(2), peer(3)],
            endpoints: endpoints.collect(),
            routes: mesh_esp::Routes::default(),
        };
        let state = State::create().expect("memory");
        Lookup::new(&tables, &Lookup::empty(), &state, None)
    }

    fn header(dst: (u8, u8), src: (u8, u8), probe: bool) -> [u8; ETHERNET] {
        let ethertype = if probe { PROBE } else { [8, 0] };
        let mut header = [0; ETHERNET];
        (header[0], header[5], header[6], header[11]) = (dst.0, dst.1, src.0, src.1);
        header[12..].copy_from_slice(&ethertype);
        header
    }

    #[test]
    fn macs_name_networks_and_peers() {
        let lookup = lookup();
        let to = |dst, probe| route(&lookup, &header(dst, (2, 16), probe));
        assert_eq!(to((0x02, 32), false), Ok((APP, 0)));
        assert_eq!(to((0x06, 49), false), Ok((INGRESS, 1)));
        assert_eq!(to((0x0a, 3), false), Ok((INGRESS, 1)));
        assert_eq!(to((0x0a, 3), true), Ok((0, 1)));
        for dst in [(0x02, 16), (0x02, 99), (0x0a, 9), (0xff, 0xff)] {
            assert_eq!(to(dst, false), Err(Drop::NoPeer), "{dst:?}");
        }
    }

    #[test]
    fn probes_are_never_fragmented() {
        let may = |probe| may_fragment(&header((0x0a, 2), (0x0a, 1), probe));
        assert!(may(false) && !may(true));
    }

    #[test]
    fn a_peer_sends_in_its_own_name_alone() {
        let lookup = lookup();
        let from = |peer, vni, dst, src, probe| {
            let mut frame = header(dst, src, probe);
            admit(&lookup, peer, vni, &mut frame).map(|()| frame[0])
        };
        // A frame from the peer's endpoint to a local endpoint on the same network is accepted.
        assert_eq!(from(0, APP, (0x02, 16), (0x02, 32), false), Ok(0x02));
        // A frame is dropped if its source endpoint is not on the sending peer, if it names the
        // wrong network, or if its destination is not local.
        assert_eq!(from(1, APP, (0x02, 16), (0x02, 32), false), Err(Drop::NotPeers));
        assert_eq!(from(0, INGRESS, (0x02, 16), (0x02, 32), false), Err(Drop::NotPeers));
        assert_eq!(from(0, APP, (0x02, 48), (0x02, 32), false), Err(Drop::NotHere));
        // A multicast may be addressed to an endpoint that is gone.
        assert_eq!(from(0, APP, (0x02, 99), (0x02, 32), false), Ok(0x02));
        assert_eq!(from(1, APP, (0x02, 99), (0x02, 32), false), Err(Drop::NotPeers));
        // A routing mesh frame to a backend passes unchanged if its sender is the node that the
        // client connected to. If another peer sends it, its first byte becomes `0x0e`
        // (`KIND_MESH_RELAYED`). Outside the ingress network it is dropped.
        assert_eq!(from(0, INGRESS, (0x06, 17), (0x0a, 2), false), Ok(0x06));
        assert_eq!(from(0, INGRESS, (0x06, 17), (0x0a, 3), false), Ok(0x0e));
        assert_eq!(from(0, APP, (0x06, 17), (0x0a, 2), false), Err(Drop::NotPeers));
        // A backend's reply must be addressed to this node. It must also come from the backend's
        // node, unless the backend is unknown.
        assert_eq!(from(0, INGRESS, (0x0a, 1), (0x06, 33), false), Ok(0x0a));
        assert_eq!(from(0, INGRESS, (0x0a, 1), (0x06, 99), false), Ok(0x0a));
        assert_eq!(from(1, INGRESS, (0x0a, 1), (0x06, 33), false), Err(Drop::NotPeers));
        assert_eq!(from(0, INGRESS, (0x0a, 3), (0x06, 33), false), Err(Drop::NotHere));
        // A probe must carry its sender's number and VNI 0.
        assert_eq!(from(0, 0, (0x0a, 1), (0x0a, 2), true), Ok(0x0a));
        assert_eq!(from(0, 0, (0x0a, 1), (0x0a, 3), true), Err(Drop::NotPeers));
        assert_eq!(from(0, APP, (0x0a, 1), (0x0a, 2), true), Err(Drop::NotPeers));
    }
}
