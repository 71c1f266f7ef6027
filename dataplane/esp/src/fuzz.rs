//! Entry points and seed inputs for `cargo xtask fuzz`.

use mesh_net_types::{NodeNumber, Spi};

use crate::{
    aead::{OpeningKey, SealingKey},
    echo::Echo,
    envelope,
    gso::Segmenter,
    replay::Window,
    suite::{KeyMaterial, Suite},
    vnet::{Gso, VnetHdr},
    wire::{self, HEADROOM, INNER_MIN, Reason},
};

const KEYS: KeyMaterial = KeyMaterial { key: [7; 32], salt: [9; 4] };

/// Feeds datagrams to one SA. The first byte selects the suite, and each datagram is prefixed with
/// a kind byte and a length byte. A datagram is either used as it is, or encrypted with the SA's
/// key under a sequence number that the input chooses. Asserts that no number is accepted twice,
/// and that every accepted frame lies within its datagram.
pub fn packets(mut data: &[u8]) {
    let Some((suite, rest)) = data.split_first() else { return };
    data = rest;
    let suite = if suite % 2 == 0 { Suite::Aes256Gcm } else { Suite::Chacha20Poly1305 };
    let (sealing, opening) = (SealingKey::new(suite, &KEYS), OpeningKey::new(suite, &KEYS));
    let mut window = Window::new();
    let mut accepted = Vec::new();
    while let [kind, length, rest @ ..] = data {
        let (part, rest) = rest.split_at(usize::from(*length).min(rest.len()));
        data = rest;
        let is_authentic = kind % 2 == 1;
        let mut datagram = match part.split_first_chunk() {
            Some((sequence, text)) if is_authentic => {
                seal(&sealing, u64::from_be_bytes(*sequence), text)
            }
            _ => part.to_vec(),
        };
        let Ok(header) = wire::parse(&datagram) else { continue };
        let sequence = window.infer(header.sequence_low);
        if !window.check(sequence) {
            continue;
        }
        match wire::open(&opening, sequence, &mut datagram) {
            Ok(opened) => {
                assert!(is_authentic, "forged");
                assert!(opened.vni < 1 << 24);
                assert!(opened.frame.start == HEADROOM && opened.frame.len() >= INNER_MIN);
                assert!(opened.frame.end < datagram.len());
            }
            // The inner headers are invalid, but the packet passed authentication, so its sequence
            // number is consumed.
            Err(Reason::Inner) => assert!(is_authentic, "forged"),
            Err(_) => continue,
        }
        assert!(window.accept(sequence) && !window.accept(sequence));
        assert!(!accepted.contains(&sequence), "{sequence} was accepted twice");
        accepted.push(sequence);
    }
}

fn seal(key: &SealingKey, sequence: u64, text: &[u8]) -> Vec<u8> {
    let (spi, sequence) = (spi().get().to_be_bytes(), sequence.to_be_bytes());
    let mut datagram = [&spi[..], &sequence[4..], &[1; 8], text].concat();
    let tag = key.seal([1; 8], &[&spi[..], &sequence].concat(), &mut datagram[16..]);
    datagram.extend_from_slice(&tag.expect("encryption succeeds"));
    datagram
}

fn spi() -> Spi {
    Spi::new(0x1234_5678).expect("an SPI")
}

/// Seed inputs for [`packets`]: packets in order, replayed and far ahead.
#[must_use]
pub fn examples() -> Vec<Vec<u8>> {
    let mut packet = [0; 200];
    let encrypt = |keys: &KeyMaterial, packet: &mut [u8]| {
        let key = SealingKey::new(Suite::Aes256Gcm, keys);
        wire::seal(&key, spi(), 1, 4096, packet, 60).expect("encryption succeeds")
    };
    let length = encrypt(&KEYS, &mut packet);
    let mut text = packet[16..length].to_vec();
    let key = OpeningKey::new(Suite::Aes256Gcm, &KEYS);
    let aad = [&spi().get().to_be_bytes()[..], &1_u64.to_be_bytes()].concat();
    let text = key.open(1_u64.to_be_bytes(), &aad, &mut text).expect("decryption succeeds");
    // This seed datagram is passed to the fuzz target `packets` as raw input. That target treats
    // raw input that authenticates as a forgery, so encrypt the seed with a different key.
    let length = encrypt(&KeyMaterial { key: [8; 32], ..KEYS }, &mut packet);
    let part = |kind: u8, part: &[u8]| [&[kind, part.len() as u8], part].concat();
    let numbered = |number: u64| part(1, &[&number.to_be_bytes()[..], text].concat());
    let numbers = [1, 3, 2, 2, 8195, 4, 3, 1 << 32, u64::MAX];
    vec![
        [&[0][..], &part(0, &packet[..length]), &part(0, &[0xff])].concat(),
        [vec![0], numbers.into_iter().flat_map(numbered).collect()].concat(),
        [vec![1], numbers.into_iter().flat_map(numbered).collect()].concat(),
    ]
}

/// Uses the input in three ways: as a datagram that arrives at a relay, as an echo frame, and as a
/// packet to wrap in an envelope. Asserts that no envelope authenticates without the key, that a
/// relay forwards exactly the wrapped packet, and that it never forwards a nested envelope.
pub fn envelopes(data: &[u8]) {
    let suite = Suite::Aes256Gcm;
    let opening = OpeningKey::new(suite, &KEYS);
    let claimed = envelope::parse(data).map_or(1, |header| header.sequence_low.into());
    assert!(envelope::verify(&opening, claimed, data).is_err(), "forged");
    if let Some(echo) = Echo::parse(data) {
        assert_eq!(echo.encode(), data);
    }
    let mut datagram = [&[0; envelope::LEN], data].concat();
    let sealing = SealingKey::new(suite, &KEYS);
    let wrapped = envelope::wrap(&sealing, spi(), 1 << 33, NodeNumber::MAX, &mut datagram);
    let parsed = wrapped.ok().and_then(|()| envelope::parse(&datagram));
    assert_eq!(parsed.is_some(), wire::parse(data).is_ok());
    if parsed.is_some() {
        assert_eq!(envelope::verify(&opening, 1 << 33, &datagram), Ok(data));
        assert_eq!(envelope::parse(data), None);
    }
}

/// Seed inputs for [`envelopes`]: an ESP packet, the same packet in a relay envelope, and an
/// [`Echo`] request. Their key differs from the fuzz target's, which would otherwise report the
/// envelope as a successful forgery.
#[must_use]
pub fn envelope_examples() -> Vec<Vec<u8>> {
    let key = SealingKey::new(Suite::Aes256Gcm, &KeyMaterial { key: [8; 32], ..KEYS });
    let mut datagram = vec![0; envelope::LEN + wire::packet_len(60)];
    wire::seal_relayed(&key, spi(), 1, 4096, &mut datagram[envelope::LEN..], 60)
        .expect("the buffer is large enough");
    envelope::wrap(&key, spi(), 2, NodeNumber::MIN, &mut datagram)
        .expect("the buffer is large enough");
    let (kind, sent) = (crate::echo::Kind::Request, std::time::Duration::from_secs(1));
    let echo = Echo { kind, relay: Some(NodeNumber::MIN), sent };
    vec![datagram[envelope::LEN..].to_vec(), datagram, echo.encode().to_vec()]
}

/// Seed inputs for segmentation: TCP and UDP frames over IPv4 and IPv6, each preceded by its
/// `virtio_net_hdr`. Each frame appears once needing only its checksum, and once as a GSO frame.
#[must_use]
pub fn super_frames() -> Vec<Vec<u8>> {
    let kinds = [(Gso::Tcp4, false), (Gso::Tcp6, true), (Gso::Udp, false), (Gso::Udp, true)];
    let frame = |(gso, v6): (Gso, bool)| {
        let tcp = gso != Gso::Udp;
        let (ip, l4) = (if v6 { 40 } else { 20 }, if tcp { 20 } else { 8 });
        let (protocol, length) = (if tcp { 6 } else { 17 }, l4 + 200_u16);
        let mut frame = vec![2; 12];
        if v6 {
            frame.extend_from_slice(&[0x86, 0xdd, 0x60, 0, 0, 0]);
            frame.extend_from_slice(&length.to_be_bytes());
            frame.extend_from_slice(&[protocol, 64]);
            frame.extend_from_slice(&[0xfd; 32]);
        } else {
            frame.extend_from_slice(&[8, 0, 0x45, 0]);
            frame.extend_from_slice(&(20 + length).to_be_bytes());
            frame.extend_from_slice(&[0, 1, 0x40, 0, 64, protocol, 0, 0]);
            frame.extend_from_slice(&[10; 8]);
        }
        let l4_start = frame.len();
        frame.resize(l4_start + usize::from(length), 5);
        if tcp {
            // A header length of 20 bytes, and the flags ACK and PSH.
            frame[l4_start + 12..][..2].copy_from_slice(&[0x50, 0x18]);
        } else {
            frame[l4_start + 4..][..2].copy_from_slice(&length.to_be_bytes());
        }
        let vnet = VnetHdr {
            needs_csum: true,
            gso,
            hdr_len: 14 + ip + l4,
            gso_size: 60,
            csum_start: 14 + ip,
            csum_offset: if tcp { 16 } else { 6 },
            ..VnetHdr::default()
        };
        [VnetHdr { gso: Gso::None, ..vnet }, vnet].map(|hdr| [&hdr.encode()[..], &frame].concat())
    };
    kinds.into_iter().flat_map(frame).collect()
}

/// Seed inputs for coalescing: the segments of [`super_frames`], each prefixed with a length byte.
#[must_use]
pub fn segments() -> Vec<Vec<u8>> {
    let split = |frame: &Vec<u8>| {
        let hdr = VnetHdr::parse(frame).expect("a header");
        let segmenter = Segmenter::new(&hdr, &frame[VnetHdr::LEN..]).expect("a super-frame");
        let mut all = Vec::new();
        for index in 0..segmenter.count() {
            let mut segment = vec![0; segmenter.len(index)];
            segmenter.write(index, &mut segment);
            all.extend([&[segment.len() as u8], &segment[..]].concat());
        }
        all
    };
    super_frames().iter().skip(1).step_by(2).map(split).collect()
}
