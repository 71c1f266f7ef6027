//! Tests the BPF path, on which the BPF programs encrypt and decrypt non-GSO packets themselves.
//! The tests take the place of the packet process: they write the keys into the maps, and check the
//! packets with `mesh_esp::wire`.

mod cipher;
mod exchange;
mod jumps;
mod loading;
mod packets;
mod window;

use std::{
    mem::offset_of,
    net::SocketAddrV4,
    path::{Path, PathBuf},
};

use mesh_ebpf_abi::{
    esp::{self, Destination, Inbound, Outbound, Peer, Secret},
    map,
};
use mesh_esp::{
    KeyMaterial, Suite,
    aead::{OpeningKey, SealingKey},
    wire,
};
use mesh_linux::RawMap;
use mesh_net_types::Spi;

use crate::{
    cluster::{Cluster, vtep},
    host::ping,
    packet::{checksum, noise},
};

/// The UDP port of ESP on every node.
const PORT: u16 = 4500;

/// The BPF SA from one node to another.
struct Sa {
    spi: Spi,
    keys: KeyMaterial,
    sealing: SealingKey,
    opening: OpeningKey,
}

impl Sa {
    fn between(from: u64, to: u64) -> Self {
        let seed = u8::try_from(from << 4 | to).unwrap();
        let byte = |at: usize| (at as u8).wrapping_mul(37) ^ seed;
        let keys = KeyMaterial { key: std::array::from_fn(byte), salt: [seed, 2, 3, 4] };
        Self {
            spi: Spi::new(0x5a00_0000 | u64::from(seed) << 4).unwrap(),
            sealing: SealingKey::new(Suite::Chacha20Poly1305, &keys),
            opening: OpeningKey::new(Suite::Chacha20Poly1305, &keys),
            keys,
        }
    }

    /// The UDP payload that the packet process would produce for a frame.
    fn encrypt(&self, sequence: u64, vni: u32, frame: &[u8]) -> Vec<u8> {
        let mut packet = vec![0; wire::packet_len(frame.len())];
        packet[wire::HEADROOM..][..frame.len()].copy_from_slice(frame);
        wire::seal(&self.sealing, self.spi, sequence, vni, &mut packet, frame.len()).unwrap();
        packet
    }

    /// Decrypts a UDP payload, and returns the inner frame. Panics if authentication fails.
    fn decrypt(&self, packet: &[u8]) -> Vec<u8> {
        let mut packet = packet.to_vec();
        let sequence = wire::parse(&packet).unwrap().sequence_low.into();
        let opened = wire::open(&self.opening, sequence, &mut packet).unwrap();
        packet[opened.frame].to_vec()
    }

    fn write_secret(&self, entry: &Entry, at: usize) {
        entry.write(at + offset_of!(Secret, key), &self.keys.key);
        entry.write(at + offset_of!(Secret, salt), &self.keys.salt);
    }
}

fn pin(pins: &Path, name: &str) -> PathBuf {
    pins.join(format!("v{}/maps/{name}", map::version(name)))
}

/// One entry of a BPF map. A write replaces the whole entry and would undo a concurrent update by
/// the BPF programs, so write only while no packets flow.
struct Entry {
    map: RawMap,
    index: u32,
}

impl Entry {
    fn open(pins: &Path, name: &str, index: u32) -> Self {
        Self { map: RawMap::open(&pin(pins, name)).unwrap(), index }
    }

    fn bytes(&self) -> Vec<u8> {
        self.map.get(&self.index.to_ne_bytes()).unwrap().unwrap()
    }

    fn word(&self, at: usize) -> u64 {
        u64::from_ne_bytes(*self.bytes()[at..].first_chunk().unwrap())
    }

    fn write(&self, at: usize, bytes: &[u8]) {
        let mut value = self.bytes();
        value[at..][..bytes.len()].copy_from_slice(bytes);
        self.map.put(&self.index.to_ne_bytes(), &value).unwrap();
    }

    fn is_erased(&self) -> bool {
        self.bytes().iter().all(|byte| *byte == 0)
    }
}

/// The offset in a [`Peer`] of the first outbound SA's sequence number.
const SEQUENCE: usize = offset_of!(Peer, outbound) + offset_of!(Outbound, sequence);

/// A node's SAs for one peer, and the BPF map entries that hold them.
pub(crate) struct Keys {
    peer: Entry,
    inbound: Entry,
    tx: Sa,
    rx: Sa,
}

impl Keys {
    /// Writes the keys for the peer `other` into the maps of the node `own`, and marks the BPF path
    /// to it as proven by probes.
    fn install(pins: &Path, own: u64, other: u64, at: SocketAddrV4) -> Self {
        let (tx, rx) = (Sa::between(own, other), Sa::between(other, own));
        let peer = Entry::open(pins, esp::PEERS, esp::peer_index(other, 0));
        // An SPI has several possible slots in the map. Use the second, to test that the BPF
        // programs search beyond the first.
        let inbound = Entry::open(pins, esp::INBOUND, esp::inbound_index(rx.spi.get(), 1));
        let outbound = offset_of!(Peer, outbound);
        tx.write_secret(&peer, outbound + offset_of!(Outbound, secret));
        peer.write(outbound + offset_of!(Outbound, id), &1u64.to_ne_bytes());
        peer.write(outbound + offset_of!(Outbound, spi_be), &tx.spi.get().to_be_bytes());
        peer.write(offset_of!(Peer, active), &1u32.to_ne_bytes());
        peer.write(offset_of!(Peer, node), &other.to_ne_bytes());
        rx.write_secret(&inbound, offset_of!(Inbound, secret));
        inbound.write(offset_of!(Inbound, id), &2u64.to_ne_bytes());
        inbound.write(offset_of!(Inbound, peer), &peer.index.to_ne_bytes());
        inbound.write(offset_of!(Inbound, spi_be), &rx.spi.get().to_be_bytes());
        let keys = Self { peer, inbound, tx, rx };
        keys.set_destination(at);
        keys.set_verified(true);
        keys
    }

    /// Gives the nodes 1 and 2 their keys for each other.
    pub(crate) fn exchange(cluster: &Cluster) -> [Self; 2] {
        // Ping node 2, so that its MAC is in node 1's ARP cache. In a real cluster the nodes'
        // periodic probes keep it there.
        ping(&cluster.netns("n1"), &vtep(2).to_string());
        [(1, 2), (2, 1)].map(|(own, other)| {
            Self::install(&cluster.pin_dir(own), own, other, SocketAddrV4::new(vtep(other), PORT))
        })
    }

    fn set_destination(&self, at: SocketAddrV4) {
        let destination = Destination {
            address_be: at.ip().to_bits().to_be(),
            port_be: at.port().to_be(),
            local_port_be: PORT.to_be(),
        };
        self.peer.write(offset_of!(Peer, destination), &destination.encode().to_ne_bytes());
    }

    fn set_verified(&self, verified: bool) {
        self.peer.write(offset_of!(Peer, verified), &u32::from(verified).to_ne_bytes());
    }

    fn window(&self) -> Vec<u8> {
        self.inbound.bytes().split_off(offset_of!(Inbound, window))
    }
}
