//! Compares our ESP packets with an independent implementation's, and the replay window with a
//! model that stores every sequence number in a set.

use std::{collections::HashSet, ops::RangeInclusive};

use aes_gcm::{
    Aes256Gcm, KeyInit as _,
    aead::{Aead, Payload},
};
use chacha20poly1305::ChaCha20Poly1305;
use mesh_esp::{
    KeyMaterial, Suite,
    aead::{OpeningKey, SealingKey},
    replay::Window,
    wire::{
        self, HEADROOM, Header, INNER_MAX, INNER_MIN, Reason, SEQUENCE_MAX, SealError, TAILROOM,
        packet_len,
    },
};
use mesh_net_types::Spi;
use proptest::{collection::vec, prelude::*, sample::Index};

/// Encrypts a payload under a nonce.
type Encryptor = Box<dyn Fn(&[u8], Payload<'_, '_>) -> Vec<u8>>;

/// An SA in the reference implementation.
struct Oracle {
    aead: Encryptor,
    spi: Spi,
    salt: [u8; 4],
}

impl Oracle {
    fn new(suite: Suite, keys: &KeyMaterial, spi: Spi) -> Self {
        fn seal(cipher: &impl Aead, nonce: &[u8], payload: Payload<'_, '_>) -> Vec<u8> {
            cipher
                .encrypt(nonce.try_into().expect("12 bytes"), payload)
                .expect("encryption succeeds")
        }
        let aead: Encryptor = match suite {
            Suite::Aes256Gcm => {
                let aead = Aes256Gcm::new(&keys.key.into());
                Box::new(move |nonce, payload| seal(&aead, nonce, payload))
            }
            Suite::Chacha20Poly1305 => {
                let aead = ChaCha20Poly1305::new(&keys.key.into());
                Box::new(move |nonce, payload| seal(&aead, nonce, payload))
            }
        };
        Self { aead, spi, salt: keys.salt }
    }

    /// Builds a packet from an arbitrary plaintext.
    fn packet(&self, sequence: u64, iv: u64, text: &[u8]) -> Vec<u8> {
        let spi = self.spi.get().to_be_bytes();
        let aad = [&spi[..], &sequence.to_be_bytes()].concat();
        let nonce = [&self.salt[..], &iv.to_be_bytes()].concat();
        let encrypted = (self.aead)(&nonce, Payload { msg: text, aad: &aad });
        [&spi[..], &sequence.to_be_bytes()[4..], &iv.to_be_bytes(), &encrypted].concat()
    }
}

/// Builds an ESP packet's plaintext (UDP, VXLAN, frame and trailer) without using the code under
/// test. `source` is the inner UDP source port.
fn text(source: u16, vni: u32, frame: &[u8]) -> Vec<u8> {
    let length = (16 + frame.len()) as u16;
    let mut text =
        [source.to_be_bytes(), 4790_u16.to_be_bytes(), length.to_be_bytes(), [0; 2]].concat();
    text.extend_from_slice(&[8, 0, 0, 0]);
    text.extend_from_slice(&vni.to_be_bytes()[1..]);
    text.push(0);
    text.extend_from_slice(frame);
    let mut padding = 0;
    while (text.len() + 2) % 4 != 0 {
        padding += 1;
        text.push(padding);
    }
    text.extend_from_slice(&[padding, 17]);
    text
}

fn suites() -> impl Strategy<Value = Suite> {
    prop_oneof![Just(Suite::Aes256Gcm), Just(Suite::Chacha20Poly1305)]
}

fn keys() -> impl Strategy<Value = KeyMaterial> {
    (any::<[u8; 32]>(), any::<[u8; 4]>()).prop_map(|(key, salt)| KeyMaterial { key, salt })
}

fn spis() -> impl Strategy<Value = Spi> {
    (256..=u64::from(u32::MAX)).prop_map(|spi| Spi::new(spi).expect("an SPI"))
}

fn frames() -> impl Strategy<Value = Vec<u8>> {
    vec(any::<u8>(), INNER_MIN..1600)
}

fn encrypted(
    key: &SealingKey,
    spi: Spi,
    sequence: u64,
    vni: u32,
    frame: &[u8],
) -> Result<Vec<u8>, SealError> {
    let mut packet = vec![0xee; HEADROOM + frame.len() + TAILROOM];
    packet[HEADROOM..][..frame.len()].copy_from_slice(frame);
    let length = wire::seal(key, spi, sequence, vni, &mut packet, frame.len())?;
    assert_eq!(length, packet_len(frame.len()));
    packet.truncate(length);
    Ok(packet)
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(200))]

    /// Our ESP packets must match an independent implementation's byte for byte, and must decrypt
    /// to the original frame.
    #[test]
    fn packets_match_another_implementation(
        suite in suites(), keys in keys(), spi in spis(), sequence in 1..=SEQUENCE_MAX,
        vni in 0..1_u32 << 24, frame in frames(),
    ) {
        let text = text(4790, vni, &frame);
        let expected = Oracle::new(suite, &keys, spi).packet(sequence, sequence, &text);
        let mut packet = encrypted(&SealingKey::new(suite, &keys), spi, sequence, vni, &frame)
            .expect("encryption succeeds");
        prop_assert_eq!(&packet, &expected);
        prop_assert_eq!(
            wire::parse(&packet), Ok(Header { spi, sequence_low: sequence as u32 })
        );
        let opened = wire::open(&OpeningKey::new(suite, &keys), sequence, &mut packet)
            .expect("decryption succeeds");
        prop_assert_eq!(opened.vni, vni);
        prop_assert_eq!(&packet[opened.frame], &frame);
    }

    /// A kernel's ESP packets must decrypt too. Unlike ours, their IV is not the sequence number,
    /// and their inner source port is arbitrary.
    #[test]
    fn packets_of_another_implementation_are_opened(
        suite in suites(), keys in keys(), spi in spis(), sequence: u64, iv: u64, source: u16,
        vni in 0..1_u32 << 24, frame in frames(),
    ) {
        let text = text(source, vni, &frame);
        let mut packet = Oracle::new(suite, &keys, spi).packet(sequence, iv, &text);
        let opened = wire::open(&OpeningKey::new(suite, &keys), sequence, &mut packet)
            .expect("decryption succeeds");
        prop_assert_eq!(opened.vni, vni);
        prop_assert_eq!(&packet[opened.frame], &frame);
    }

    /// A flipped bit, a changed length, or a wrong sequence number, key or suite is rejected.
    #[test]
    fn a_modified_packet_is_rejected(
        suite in suites(), keys in keys(), other in keys(), spi in spis(),
        sequence in 1..=SEQUENCE_MAX, frame in frames(), at: Index, bit in 0..8, cut: Index,
        more in vec(any::<u8>(), 1..100), high in 1..u64::from(u32::MAX),
    ) {
        let packet = encrypted(&SealingKey::new(suite, &keys), spi, sequence, 7, &frame)
            .expect("encryption succeeds");
        let key = OpeningKey::new(suite, &keys);
        let refused = |key: &OpeningKey, sequence, packet: &[u8]| {
            wire::open(key, sequence, &mut packet.to_vec()).is_err()
        };
        let mut changed = packet.clone();
        // Flip one bit, which must make `open` fail. Avoid the sequence number field (bytes 4 to
        // 7): `open` gets that number from its caller, so it would not notice the change.
        let at = Some(at.index(packet.len())).filter(|at| !(4..8).contains(at)).unwrap_or(0);
        changed[at] ^= 1_u8 << bit;
        prop_assert!(refused(&key, sequence, &changed));
        prop_assert!(refused(&key, sequence, &packet[..cut.index(packet.len())]));
        prop_assert!(refused(&key, sequence, &[&packet[..], &more].concat()));
        prop_assert!(refused(&key, sequence ^ high << 32, &packet));
        prop_assert!(refused(&OpeningKey::new(suite, &other), sequence, &packet));
        let suite = match suite {
            Suite::Aes256Gcm => Suite::Chacha20Poly1305,
            Suite::Chacha20Poly1305 => Suite::Aes256Gcm,
        };
        prop_assert!(refused(&OpeningKey::new(suite, &keys), sequence, &packet));
    }

    /// Whatever plaintext a correctly authenticated packet holds, `open` must return either an
    /// error or a frame that lies within the datagram.
    #[test]
    fn any_text_is_a_frame_or_refused(
        suite in suites(), keys in keys(), spi in spis(), sequence: u64,
        mut text in vec(any::<u8>(), 0..200), trailer in proptest::option::of(0..20_u8),
    ) {
        if let (Some(padding), length @ 2..) = (trailer, text.len()) {
            text[length - 2..].copy_from_slice(&[padding, 17]);
        }
        let mut packet = Oracle::new(suite, &keys, spi).packet(sequence, 1, &text);
        match wire::open(&OpeningKey::new(suite, &keys), sequence, &mut packet) {
            Ok(opened) => {
                prop_assert!(opened.frame.start == HEADROOM && opened.frame.len() >= INNER_MIN);
                prop_assert!(opened.frame.end <= 16 + text.len() - 2);
            }
            Err(reason) => prop_assert!(matches!(reason, Reason::Inner | Reason::Length)),
        }
    }

    #[test]
    fn a_random_datagram_is_rejected(
        suite in suites(), keys in keys(), mut datagram in vec(any::<u8>(), 0..300),
    ) {
        prop_assert!(wire::open(&OpeningKey::new(suite, &keys), 1, &mut datagram).is_err());
    }
}

#[test]
fn an_authentic_packet_with_invalid_content_is_rejected() {
    let keys = KeyMaterial { key: [1; 32], salt: [2; 4] };
    let (suite, spi) = (Suite::Aes256Gcm, Spi::new(300).expect("an SPI"));
    let (oracle, key) = (Oracle::new(suite, &keys, spi), OpeningKey::new(suite, &keys));
    let open = |text: &[u8]| wire::open(&key, 9, &mut oracle.packet(9, 9, text)).map(|o| o.vni);
    let good = text(1, 77, &[5; 61]);
    assert_eq!(good.len(), 16 + 61 + 1 + 2);
    assert_eq!(open(&good), Ok(77));
    let open_with = |at: usize, byte: u8| {
        let mut text = good.clone();
        text[at] = byte;
        open(&text)
    };
    // `open` must ignore the inner UDP source port and checksum, VXLAN's reserved bytes, and every
    // VXLAN flag except the VNI flag (RFC 7348).
    for at in [0, 1, 6, 7, 9, 10, 11, 15] {
        assert_eq!(open_with(at, 0x5a), Ok(77), "byte {at}");
    }
    assert_eq!(open_with(8, 0xff), Ok(77));
    // Corrupt the port, length, VNI flag, padding, pad length and next header in turn.
    let wrong = [(2, 0), (3, 0xb5), (4, 1), (5, 76), (5, 78), (8, 0xf7), (77, 2), (78, 0), (78, 2)];
    for (at, byte) in wrong.into_iter().chain([(78, 255), (79, 4), (79, 59)]) {
        assert_eq!(open_with(at, byte), Err(Reason::Inner), "byte {at} as {byte}");
    }
    // Extra padding is valid if its bytes count up from 1. A frame shorter than an Ethernet header
    // is invalid.
    for (frame_len, padding) in [(14, 100), (15, u8::MAX)] {
        let mut padded = text(1, 77, &vec![5; frame_len]);
        padded.truncate(16 + frame_len);
        padded.extend((1..=padding).chain([padding, 17]));
        assert_eq!(open(&padded), Ok(77));
    }
    assert_eq!(open(&text(1, 77, &[5; 13])), Err(Reason::Inner));
}

#[test]
fn parse_reports_why_a_datagram_is_not_a_packet() {
    assert_eq!(wire::parse(&[0xff]), Err(Reason::Keepalive));
    for datagram in [&[][..], &[0xfe], &[1, 2, 3, 4, 5, 6, 7]] {
        assert_eq!(wire::parse(datagram), Err(Reason::Length));
    }
    // The IKE marker and other reserved SPIs.
    for spi in [0_u32, 1, 255] {
        let datagram = [&spi.to_be_bytes()[..], &[0; 60]].concat();
        assert_eq!(wire::parse(&datagram), Err(Reason::Reserved));
    }
    let long = [1; 65_508];
    for length in [60, 63, 65, 66, 65_506, 65_508] {
        assert_eq!(wire::parse(&long[..length]), Err(Reason::Length), "{length}");
    }
    for length in [64, 68, 65_504] {
        assert!(wire::parse(&long[..length]).is_ok(), "{length}");
    }
    assert_eq!(packet_len(INNER_MAX), 65_504);
}

/// When the low 32 bits wrap, no packet is lost and no IV is used twice.
#[test]
fn sequence_numbers_continue_past_32_bits() {
    let keys = KeyMaterial { key: [1; 32], salt: [2; 4] };
    let spi = Spi::new(300).expect("an SPI");
    for suite in [Suite::Aes256Gcm, Suite::Chacha20Poly1305] {
        let (sealing, opening) = (SealingKey::new(suite, &keys), OpeningKey::new(suite, &keys));
        let (mut window, mut ivs) = (Window::new(), HashSet::new());
        let start = (1 << 32) - 1000;
        // Advance the window, as if the SA had been in use for a long time.
        assert!(window.accept(start - 1));
        let mut packets: Vec<_> = (start..start + 2000)
            .map(|sequence| {
                encrypted(&sealing, spi, sequence, 5, &[3; 60]).expect("encryption succeeds")
            })
            .collect();
        // Reorder the packets, by reversing each block of 100.
        packets.chunks_mut(100).for_each(<[_]>::reverse);
        for packet in &packets {
            assert!(ivs.insert(packet[8..16].to_vec()));
            let header = wire::parse(packet).expect("a packet");
            let sequence = window.infer(header.sequence_low);
            assert!(window.check(sequence));
            assert!(wire::open(&opening, sequence, &mut packet.clone()).is_ok());
            assert!(window.accept(sequence));
        }
        assert_eq!((window.top(), ivs.len()), (start + 1999, 2000));
        // Replay all packets.
        for packet in &packets {
            let header = wire::parse(packet).expect("a packet");
            assert!(!window.check(window.infer(header.sequence_low)));
        }
    }
}

#[test]
fn nothing_is_encrypted_beyond_the_last_sequence_number() {
    let keys = KeyMaterial { key: [1; 32], salt: [2; 4] };
    let spi = Spi::new(300).expect("an SPI");
    let key = SealingKey::new(Suite::Aes256Gcm, &keys);
    let seal =
        |sequence| encrypted(&key, spi, sequence, 5, &[3; 60]).map(|packet| packet[4..8].to_vec());
    assert_eq!(seal(SEQUENCE_MAX), Ok(vec![0; 4]));
    assert_eq!(seal(SEQUENCE_MAX - 1), Ok(vec![0xff; 4]));
    for sequence in [0, SEQUENCE_MAX + 1, u64::MAX] {
        assert_eq!(seal(sequence), Err(SealError::Exhausted));
    }
    // A failed call leaves the buffer unchanged.
    let mut buffer = [7; 200];
    let refused = wire::seal(&key, spi, SEQUENCE_MAX + 1, 5, &mut buffer, 60);
    assert_eq!((refused, buffer), (Err(SealError::Exhausted), [7; 200]));
    for (buffer, length) in
        [(200, 13), (111, 60), (0, 60), (70_000, INNER_MAX + 1), (70_000, usize::MAX)]
    {
        let refused = wire::seal(&key, spi, 1, 5, &mut vec![0; buffer], length);
        assert_eq!(refused, Err(SealError::Length), "{length} in {buffer}");
    }
    assert!(wire::seal(&key, spi, 1, 5, &mut [0; 112], 60).is_ok());
}

/// A reference model of the replay window, which remembers every sequence number that it has
/// accepted.
#[derive(Debug, Default)]
struct Model {
    top: u64,
    seen: HashSet<u64>,
}

impl Model {
    fn accept(&mut self, sequence: u64) -> bool {
        let new = sequence != 0
            && u128::from(sequence) + 8192 > u128::from(self.top)
            && !self.seen.contains(&sequence);
        if new {
            self.seen.insert(sequence);
            self.top = self.top.max(sequence);
        }
        new
    }

    /// Infers the full sequence number from its low 32 bits, following cases A and B of RFC 4303
    /// appendix A2.2.
    fn infer(&self, low: u32) -> Option<u64> {
        let (top_high, top_low) = ((self.top >> 32) as u32, self.top as u32);
        let bottom = top_low.wrapping_sub(8191);
        let high = if top_low >= 8191 {
            if low >= bottom { Some(top_high) } else { top_high.checked_add(1) }
        } else if low >= bottom {
            top_high.checked_sub(1)
        } else {
            Some(top_high)
        };
        Some(u64::from(high?) << 32 | u64::from(low))
    }
}

/// A sequence number can be inferred from its low 32 bits if it is at most this far ahead of the
/// highest accepted one.
const AHEAD_MAX: u64 = (1 << 32) - 8192;

/// Offsets from the highest accepted number.
fn steps() -> impl Strategy<Value = i128> {
    let near =
        |centre: i128, radius: i128| -> RangeInclusive<i128> { centre - radius..=centre + radius };
    prop_oneof![
        8 => near(0, 3),
        4 => near(0, 200),
        2 => near(-8191, 3),
        1 => near(8191, 130),
        2 => near(0, 9000),
        1 => near(0, 100_000),
        1 => near(1 << 32, 9000),
        1 => near(-(1 << 32), 9000),
        1 => near(0, 1 << 40),
    ]
}

fn starts() -> impl Strategy<Value = u64> {
    prop_oneof![
        1..20_000_u64,
        (1 << 32) - 20_000..(1 << 32) + 20_000_u64,
        (5 << 32) - 20_000..(5 << 32) + 20_000_u64,
        u64::MAX - 20_000..=u64::MAX,
        any::<u64>(),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(400))]

    /// The replay window must accept the same sequence numbers as the model, in any order,
    /// including near the window's edges and where the low 32 bits wrap.
    #[test]
    fn the_window_agrees_with_a_set(start in starts(), steps in vec(steps(), 1..400)) {
        let (mut window, mut model) = (Window::new(), Model::default());
        prop_assert_eq!(window.accept(start), model.accept(start));
        for step in steps {
            let sequence = i128::from(model.top) + step;
            let sequence = sequence.clamp(0, u64::MAX.into()) as u64;
            let is_new = window.check(sequence);
            prop_assert_eq!(is_new, model.accept(sequence), "{} after {:?}", sequence, window);
            prop_assert_eq!(window.accept(sequence), is_new);
            prop_assert!(!window.check(sequence));
            prop_assert_eq!(window.top(), model.top);
        }
        for sequence in model.top.saturating_sub(9000)..=model.top.saturating_add(100) {
            let new = sequence != 0
                && u128::from(sequence) + 8192 > u128::from(model.top)
                && !model.seen.contains(&sequence);
            prop_assert_eq!(window.check(sequence), new, "{}", sequence);
        }
    }

    /// `infer` must recover a sequence number from its low 32 bits, for all 2³² numbers from the
    /// bottom of the window upwards.
    #[test]
    fn the_high_half_is_inferred(
        top in starts(), low: u32,
        ahead in prop_oneof![0..9000_u64, 0..=AHEAD_MAX, Just(AHEAD_MAX)],
        behind in prop_oneof![0..8192_u64, Just(8191)],
    ) {
        let (mut window, mut model) = (Window::new(), Model::default());
        prop_assert!(window.accept(top) && model.accept(top));
        for sequence in [top.checked_add(ahead), top.checked_sub(behind)].into_iter().flatten() {
            prop_assert_eq!(window.infer(sequence as u32), sequence);
        }
        let inferred = window.infer(low);
        prop_assert_eq!(inferred as u32, low);
        match model.infer(low) {
            Some(expected) => prop_assert_eq!(inferred, expected),
            // The model returns `None` if the full sequence number would not fit in a `u64`. If it
            // would be negative, the replay window must take the high 32 bits to be 0. If it would
            // exceed `u64::MAX`, the window must reject the packet.
            None if top < 8191 => prop_assert_eq!(inferred, u64::from(low)),
            None => prop_assert!(!window.check(inferred)),
        }
    }
}
