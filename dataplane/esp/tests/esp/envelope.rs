//! Tests the wire formats of relay envelopes and of echoes, which packet processes exchange as
//! keepalives and probes. Also tests which bytes an envelope's authentication tag protects.

use std::time::Duration;

use mesh_esp::{
    KeyMaterial, Suite,
    aead::{OpeningKey, SealingKey},
    echo::{Echo, Kind},
    envelope::{self, Header, LEN},
    wire::{self, Reason},
};
use mesh_net_types::{NodeNumber, Spi};
use proptest::prelude::*;
use ring::aead::{AES_256_GCM, Aad, LessSafeKey, Nonce, UnboundKey};

const TO_RELAY: KeyMaterial = KeyMaterial { key: [1; 32], salt: [2; 4] };
const TO_PEER: KeyMaterial = KeyMaterial { key: [3; 32], salt: [4; 4] };
const SUITES: [Suite; 2] = [Suite::Aes256Gcm, Suite::Chacha20Poly1305];
const SEQUENCE: u64 = 0x0003_89ab_cdef;

fn spi() -> Spi {
    Spi::new(0x1234_5678).expect("an SPI")
}

fn wrapped(suite: Suite, sequence: u64, to: NodeNumber, frame: usize) -> Vec<u8> {
    let mut datagram = vec![5; LEN + wire::packet_len(frame)];
    let inner = SealingKey::new(suite, &TO_PEER);
    wire::seal_relayed(&inner, spi(), 1, 4096, &mut datagram[LEN..], frame)
        .expect("the buffer is large enough");
    let outer = SealingKey::new(suite, &TO_RELAY);
    envelope::wrap(&outer, spi(), sequence, to, &mut datagram).expect("the buffer is large enough");
    datagram
}

/// The ESP packet that a relay would forward on receiving `datagram`, or `None` if it would reject
/// the envelope.
fn forwarded(suite: Suite, datagram: &[u8]) -> Option<Vec<u8>> {
    let sequence = SEQUENCE >> 32 << 32 | u64::from(envelope::parse(datagram)?.sequence_low);
    let key = OpeningKey::new(suite, &TO_RELAY);
    envelope::verify(&key, sequence, datagram).ok().map(<[u8]>::to_vec)
}

#[test]
fn an_envelope_is_laid_out_as_documented() {
    let to = NodeNumber::new(0x01_0203_0405).expect("a number");
    let datagram = wrapped(Suite::Aes256Gcm, SEQUENCE, to, 60);
    let (head, packet) = (&datagram[..20], &datagram[36..]);
    assert_eq!(head[..12], [0, 0, 0, 0x18, 0x12, 0x34, 0x56, 0x78, 0x89, 0xab, 0xcd, 0xef]);
    assert_eq!(head[12..], [0, 0, 0, 1, 2, 3, 4, 5]);
    let aad = [head, &[0, 0, 0, 3], &[0, 0, 0, 112], &packet[..16], &packet[96..]].concat();
    let nonce = [&TO_RELAY.salt[..], &SEQUENCE.to_be_bytes()].concat();
    let oracle = LessSafeKey::new(UnboundKey::new(&AES_256_GCM, &TO_RELAY.key).expect("a key"));
    let nonce = Nonce::try_assume_unique_for_key(&nonce).expect("12 bytes");
    let tag = oracle.seal_in_place_separate_tag(nonce, Aad::from(aad), &mut []).expect("a tag");
    assert_eq!(&datagram[20..36], tag.as_ref());
    assert_eq!(wire::parse(&datagram), Err(Reason::Reserved));
}

#[test]
fn a_changed_bit_is_refused_by_the_relay_or_by_the_destination() {
    for suite in SUITES {
        let datagram = wrapped(suite, SEQUENCE, NodeNumber::MIN, 60);
        let encrypted = LEN + 16..datagram.len() - 16;
        for bit in 0..datagram.len() * 8 {
            let mut changed = datagram.clone();
            changed[bit / 8] ^= 1 << (bit % 8);
            let forwarded = forwarded(suite, &changed);
            assert_eq!(forwarded.is_some(), encrypted.contains(&(bit / 8)), "bit {bit}");
            if let Some(mut packet) = forwarded {
                let opened = wire::open(&OpeningKey::new(suite, &TO_PEER), 1, &mut packet);
                assert_eq!(opened, Err(Reason::Forged), "bit {bit}");
            }
        }
        // The tag covers the length, so an attacker cannot insert bytes and have the relay forward
        // them.
        let longer = [&datagram[..60], &[0; 1000], &datagram[60..]].concat();
        assert_eq!(forwarded(suite, &longer), None);
    }
}

#[test]
fn an_envelope_flags_an_oversized_packet() {
    let suite = Suite::Aes256Gcm;
    let mut datagram = wrapped(suite, SEQUENCE, NodeNumber::MIN, 3000);
    let key = SealingKey::new(suite, &TO_RELAY);
    envelope::wrap_oversized(&key, spi(), SEQUENCE + 1, NodeNumber::MIN, &mut datagram)
        .expect("the buffer is large enough");
    assert_eq!(datagram[..4], [0, 0, 0, 0x38]);
    assert_eq!(wire::parse(&datagram), Err(Reason::Reserved));
    assert!(envelope::parse(&datagram).is_some_and(|header| header.oversized));
    assert_eq!(forwarded(suite, &datagram).as_deref(), Some(&datagram[LEN..]));
}

#[test]
fn an_envelope_in_an_envelope_is_refused() {
    let suite = Suite::Aes256Gcm;
    let mut twice = [vec![0; LEN], wrapped(suite, SEQUENCE, NodeNumber::MIN, 60)].concat();
    let key = SealingKey::new(suite, &TO_RELAY);
    envelope::wrap(&key, spi(), SEQUENCE + 1, NodeNumber::MIN, &mut twice)
        .expect("the buffer is large enough");
    assert_eq!(envelope::parse(&twice), None);
}

proptest! {
    #[test]
    fn a_packet_arrives_marked_as_relayed(
        suite in prop::sample::select(&SUITES[..]),
        sequence in 1..=wire::SEQUENCE_MAX,
        to in 1..=NodeNumber::MAX.get(),
        frame in wire::INNER_MIN..2000,
    ) {
        let destination = NodeNumber::new(to).expect("a number");
        let datagram = wrapped(suite, sequence, destination, frame);
        let sequence_low = sequence as u32;
        let header = Header { spi: spi(), sequence_low, destination, oversized: false };
        prop_assert_eq!(envelope::parse(&datagram), Some(header));
        let key = OpeningKey::new(suite, &TO_RELAY);
        let other = envelope::verify(&key, sequence + (1 << 32), &datagram);
        prop_assert_eq!(other, Err(Reason::Forged));
        let mut packet = envelope::verify(&key, sequence, &datagram).expect("authentic").to_vec();
        let opened = wire::open(&OpeningKey::new(suite, &TO_PEER), 1, &mut packet)
            .expect("decryption succeeds");
        prop_assert_eq!((opened.vni, opened.frame.len(), opened.relayed), (4096, frame, true));
    }

    #[test]
    fn a_truncated_envelope_is_refused(length in 0_usize..148) {
        let datagram = wrapped(Suite::Aes256Gcm, SEQUENCE, NodeNumber::MIN, 60);
        let key = OpeningKey::new(Suite::Aes256Gcm, &TO_RELAY);
        prop_assert!(envelope::verify(&key, SEQUENCE, &datagram[..length]).is_err());
    }

    #[test]
    fn an_echo_round_trips(reply: bool, relay in 0..=NodeNumber::MAX.get(), micros: u64) {
        let echo = Echo {
            kind: if reply { Kind::Reply } else { Kind::Request },
            relay: NodeNumber::new(relay).ok(),
            sent: Duration::from_micros(micros),
        };
        let frame = echo.encode();
        prop_assert_eq!(Echo::parse(&frame), Some(echo));
        prop_assert_eq!(Echo::parse(&frame[..31]), None);
    }
}
