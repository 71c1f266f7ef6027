//! The entries of the ESP maps as user space sees them. They have the layout of
//! `mesh_ebpf_abi::esp`, but each field is an atomic, because the BPF programs, the packet process
//! and meshd use them at the same time.
//!
//! No type here implements `Debug`, since they hold keys.

use std::{
    mem::offset_of,
    net::SocketAddr,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
};

use mesh_ebpf_abi::esp::{self, Destination, Variation, window};

/// See [`esp::Secret`].
#[repr(C)]
pub(super) struct Secret {
    pub(super) key: [AtomicU64; 4],
    pub(super) salt: AtomicU32,
    pad: AtomicU32,
}

/// See [`esp::Outbound`].
#[repr(C)]
pub(super) struct Outbound {
    pub(super) id: AtomicU64,
    pub(super) sequence: AtomicU64,
    pub(super) secret: Secret,
    pub(super) spi_be: AtomicU32,
    pad: AtomicU32,
}

/// See [`esp::Peer`].
#[repr(C)]
pub(crate) struct Peer {
    pub(super) node: AtomicU64,
    pub(super) destination: AtomicU64,
    pub(super) active: AtomicU32,
    pub(super) verified: AtomicU32,
    tx_packets: AtomicU64,
    tx_bytes: AtomicU64,
    pub(super) variation: AtomicU32,
    pub(super) wanted_ports: AtomicU32,
    pad: [AtomicU64; 2],
    rx_packets: AtomicU64,
    rx_bytes: AtomicU64,
    replayed: AtomicU64,
    forged: AtomicU64,
    refused: AtomicU64,
    more_pad: [AtomicU64; 3],
    pub(super) outbound: [Outbound; 2],
}

/// See [`esp::Inbound`].
#[repr(C)]
pub(crate) struct Inbound {
    pub(super) spi_be: AtomicU32,
    pub(super) peer: AtomicU32,
    pub(super) id: AtomicU64,
    pub(super) secret: Secret,
    pub(super) held_until_ns: AtomicU64,
    pub(super) window: [AtomicU64; window::WORDS],
}

macro_rules! same_layout {
    ($name:ident: $($field:ident),+) => {
        const _: () = {
            assert!(size_of::<$name>() == size_of::<esp::$name>());
            $(assert!(offset_of!($name, $field) == offset_of!(esp::$name, $field));)+
        };
    };
}

same_layout!(Secret: key, salt, pad);
same_layout!(Outbound: id, sequence, secret, spi_be, pad);
same_layout!(Peer: node, destination, active, verified, tx_packets, tx_bytes, pad, outbound);
same_layout!(Peer: rx_packets, rx_bytes, replayed, forged, refused, more_pad);
same_layout!(Peer: variation, wanted_ports);
same_layout!(Inbound: spi_be, peer, id, secret, held_until_ns, window);

/// The BPF programs' counters for one peer. In order: packets sent, bytes sent, packets received,
/// bytes received, replayed packets, forged packets and refused packets.
pub(crate) type Counts = [u64; 7];

impl Peer {
    /// The counters, in the order of [`Counts`].
    pub(super) fn counters(&self) -> [&AtomicU64; 7] {
        let Self { tx_packets, tx_bytes, rx_packets, rx_bytes, replayed, forged, refused, .. } =
            self;
        [tx_packets, tx_bytes, rx_packets, rx_bytes, replayed, forged, refused]
    }

    pub(crate) fn counts(&self) -> Counts {
        self.counters().map(|counter| counter.load(Ordering::Relaxed))
    }

    /// The index of the outbound SA in use.
    pub(super) fn side(&self) -> Option<usize> {
        (self.active.load(Ordering::Acquire) as usize).checked_sub(1)
    }

    /// The outbound SA in use.
    pub(super) fn in_use(&self) -> Option<&Outbound> {
        self.outbound.get(self.side()?)
    }

    /// Whether the BPF programs encrypt the packets of tasks for this peer.
    pub(crate) fn is_sending(&self) -> bool {
        self.in_use().is_some()
            && self.verified.load(Ordering::Relaxed) != 0
            && self.destination.load(Ordering::Relaxed) != 0
    }

    pub(crate) fn set_verified(&self, verified: bool) {
        self.verified.store(verified.into(), Ordering::Relaxed);
    }

    pub(crate) fn set_variation(&self, variation: Variation) {
        self.variation.store(variation.encode(), Ordering::Relaxed);
    }

    /// Returns the source ports that the BPF programs have wanted since the last call, as bits.
    pub(crate) fn take_wanted_ports(&self) -> u32 {
        self.wanted_ports.swap(0, Ordering::Relaxed)
    }

    /// Makes the BPF programs send to this address from this port. If the address is unknown or
    /// IPv6, or if the port is 0, they pass this peer's packets to the packet process instead.
    pub(crate) fn set_destination(&self, address: Option<SocketAddr>, local_port: u16) {
        let word = match address {
            Some(SocketAddr::V4(address)) if local_port != 0 => Destination {
                address_be: address.ip().to_bits().to_be(),
                port_be: address.port().to_be(),
                local_port_be: local_port.to_be(),
            }
            .encode(),
            _ => 0,
        };
        // Skip a redundant store, which would invalidate the cache line on the sending CPUs.
        if self.destination.load(Ordering::Relaxed) != word {
            self.destination.store(word, Ordering::Relaxed);
        }
    }
}

impl Inbound {
    fn word(&self, sequence: u32) -> &AtomicU64 {
        &self.window[window::index(sequence)]
    }

    /// Whether this sequence number passes the replay check, so that its packet is worth
    /// authenticating.
    pub(crate) fn check(&self, sequence: u32) -> bool {
        window::record(self.word(sequence).load(Ordering::Relaxed), sequence) != 0
    }

    /// Records an authentic packet's sequence number in the replay window. Returns `false` for a
    /// duplicate: another thread or a BPF program may have recorded the number since
    /// [`Self::check`].
    pub(crate) fn accept(&self, sequence: u32) -> bool {
        let record = |word| Some(window::record(word, sequence)).filter(|word| *word != 0);
        self.word(sequence).try_update(Ordering::Relaxed, Ordering::Relaxed, record).is_ok()
    }

    /// Whether this is the highest sequence number that the BPF programs or the packet process have
    /// accepted.
    pub(crate) fn is_newest(&self, sequence: u32) -> bool {
        // A word of the window covers a block of 32 sequence numbers. Its high half identifies the
        // block, and its low half is a bitmap with higher bits for later numbers. So comparing
        // words as integers compares the highest numbers that they record.
        let alone = window::record(0, sequence);
        let with_all_earlier = alone | u64::from((alone as u32).wrapping_sub(1));
        self.window.iter().all(|word| word.load(Ordering::Relaxed) <= with_all_earlier)
    }
}

#[cfg(test)]
mod tests {
    use std::thread;

    use crate::bpf::Maps;

    #[test]
    fn racing_receivers_accept_no_number_twice() {
        let maps = Maps::in_memory();
        let entry = maps.inbound_at(0);
        let receive = || (1..=50_000).filter(|number| entry.accept(*number)).collect::<Vec<u32>>();
        let mut accepted = thread::scope(|scope| {
            [(); 3].map(|()| scope.spawn(receive)).map(|thread| thread.join().unwrap()).concat()
        });
        accepted.sort_unstable();
        assert!(accepted.into_iter().eq(1..=50_000));
    }

    #[test]
    fn only_the_highest_number_is_the_newest() {
        let maps = Maps::in_memory();
        let entry = maps.inbound_at(0);
        // 70 and 200,000 arrive far behind the highest number, but are still accepted. Each word of
        // the replay window tracks its own block of numbers, and no higher number has overwritten
        // the words of these two.
        let numbers = [1, 3, 2, 31, 32, 30, 100_000, 70, 99_999, 100_001, u32::MAX, 200_000];
        let mut highest = 0;
        for number in numbers {
            assert!(entry.check(number) && entry.accept(number), "{number}");
            assert!(!entry.check(number) && !entry.accept(number), "{number}");
            assert_eq!(entry.is_newest(number), number > highest, "{number}");
            highest = highest.max(number);
        }
    }
}
