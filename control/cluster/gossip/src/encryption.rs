//! The outer format of a datagram, which is encrypted with the cluster's gossip key.
//!
//! | bytes | what |
//! |---|---|
//! | 1 | format version (1) |
//! | 4 | epoch of the key, low 32 bits, big endian |
//! | 16 | salt, chosen at random when the sender started |
//! | 8 | the sender's count of datagrams since then, big endian |
//! | n + 16 | ChaCha20-Poly1305 (RFC 8439) of the payload |
//!
//! All nodes share one key, so random 96-bit nonces would reach their birthday bound in a busy
//! week. Instead, a sender derives its own key at each start, by HKDF-SHA256 (RFC 5869) from the
//! cluster's key and the salt, and uses the counter as the nonce. The header and the cluster's id
//! are authenticated. Receivers also use the counter to detect replays.

use std::{collections::BTreeMap, fmt};

use mesh_cipher::{Key, NONCE_LEN};
use mesh_types::{ClusterId, Epoch};
use ring::hkdf::{HKDF_SHA256, Salt};
use thiserror::Error;

/// The version of the format.
pub const VERSION: u8 = 1;
/// The bytes that the header and the authentication tag add to a payload.
pub const OVERHEAD: usize = HEADER_LEN + TAG_LEN;
/// The largest datagram, in bytes. With its IP and UDP headers it fits the usual underlay MTUs.
pub const MAX_DATAGRAM: usize = 1400;

const SALT_LEN: usize = 16;
const HEADER_LEN: usize = 1 + 4 + SALT_LEN + 8;
const TAG_LEN: usize = 16;
/// The maximum number of senders whose derived keys are cached. A node counts as a new sender after
/// each restart.
const MAX_SENDERS: usize = 4096;
/// The size of the replay window. A datagram is rejected if its counter is at least this far behind
/// the sender's newest.
const WINDOW: u64 = 128;

/// A key that encrypts gossip.
#[derive(Clone, PartialEq, Eq)]
pub struct GossipKey {
    /// The key's generation.
    pub epoch: Epoch,
    /// The key material.
    pub secret: [u8; 32],
}

impl fmt::Debug for GossipKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("GossipKey").field("epoch", &self.epoch).finish_non_exhaustive()
    }
}

/// The keys in use. The primary key encrypts, and every key decrypts. A rotation adds the new key
/// to `others` on every node, then makes it the primary, and then drops the old key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Keyring {
    /// The key that encrypts and decrypts.
    pub primary: GossipKey,
    /// Keys that only decrypt.
    pub others: Vec<GossipKey>,
}

impl Keyring {
    /// Creates a keyring with a single key.
    #[must_use]
    pub fn new(primary: GossipKey) -> Self {
        Self { primary, others: Vec::new() }
    }

    fn find(&self, low_epoch: u32) -> Option<&GossipKey> {
        std::iter::once(&self.primary)
            .chain(&self.others)
            .find(|key| wire_epoch(key.epoch) == low_epoch)
    }
}

/// Why a datagram could not be decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum OpenError {
    /// The datagram is shorter than a header and a tag, or longer than [`MAX_DATAGRAM`].
    #[error("{0} bytes are not a valid gossip datagram")]
    Length(usize),
    /// The datagram has another version of the format.
    #[error("gossip format version {0} is not supported (this node uses {VERSION})")]
    Version(u8),
    /// The datagram names a key that this node does not hold.
    #[error("encrypted with the gossip key of epoch {0}, which this node does not hold")]
    UnknownKey(u32),
    /// Authentication failed: the datagram is from another cluster, or was tampered with.
    #[error("not encrypted by a member of this cluster")]
    Forged,
    /// The datagram was received before, or is older than the replay window.
    #[error("replayed datagram")]
    Replay,
}

/// Encrypts and decrypts datagrams, and rejects replays.
pub struct DatagramCipher {
    cluster: ClusterId,
    keys: Keyring,
    salt: [u8; SALT_LEN],
    send_key: Key,
    counter: u64,
    senders: BTreeMap<(u32, [u8; SALT_LEN]), Sender>,
    /// Counts the decrypted datagrams. Serves as the clock for evicting the least recently used
    /// sender.
    opened: u64,
}

struct Sender {
    key: Key,
    newest: u64,
    /// Bit n is set if the counter `newest - n` was received.
    seen: u128,
    last_used: u64,
}

impl fmt::Debug for DatagramCipher {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("DatagramCipher")
            .field("keys", &self.keys)
            .field("counter", &self.counter)
            .field("senders", &self.senders.len())
            .finish_non_exhaustive()
    }
}

fn wire_epoch(epoch: Epoch) -> u32 {
    (epoch.get() & u64::from(u32::MAX)) as u32
}

fn derive(secret: &[u8; 32], salt: &[u8; SALT_LEN]) -> Key {
    let prk = Salt::new(HKDF_SHA256, salt).extract(secret);
    let info: [&[u8]; 1] = [b"mesh gossip 1"];
    // HKDF fails only if the output exceeds 255 times the hash's length (RFC 5869 section 2.3).
    // This key is as long as one hash.
    let mut key = [0; 32];
    prk.expand(&info, HKDF_SHA256)
        .and_then(|okm| okm.fill(&mut key))
        .expect("32 bytes are within HKDF's limit");
    Key::new(&key)
}

/// Reads the sender's datagram counter from the header. The value is authentic only if the datagram
/// decrypts.
pub(crate) fn counter_of(datagram: &[u8]) -> Option<u64> {
    datagram.get(..HEADER_LEN)?.last_chunk().copied().map(u64::from_be_bytes)
}

fn nonce(counter: u64) -> [u8; NONCE_LEN] {
    let mut bytes = [0; NONCE_LEN];
    bytes[NONCE_LEN - 8..].copy_from_slice(&counter.to_be_bytes());
    bytes
}

impl DatagramCipher {
    /// Creates a cipher. `salt` must come fresh from a cryptographic random source at each start:
    /// using a salt twice with the same key repeats nonces.
    #[must_use]
    pub fn new(cluster: ClusterId, keys: Keyring, salt: [u8; SALT_LEN]) -> Self {
        let send_key = derive(&keys.primary.secret, &salt);
        Self { cluster, keys, salt, send_key, counter: 0, senders: BTreeMap::new(), opened: 0 }
    }

    /// Replaces the keys. For a key that stays in the keyring, datagrams in flight are still
    /// accepted, and replays are still detected.
    pub fn set_keys(&mut self, keys: Keyring) {
        // If an epoch's key was replaced, the keys derived from the old key must leave the cache.
        let old = std::mem::replace(&mut self.keys, keys);
        self.senders.retain(|(epoch, _), _| {
            self.keys.find(*epoch).is_some_and(|key| old.find(*epoch) == Some(key))
        });
        // Do not reset the counter. It is the nonce, and must not repeat if an earlier key becomes
        // the primary again.
        self.send_key = derive(&self.keys.primary.secret, &self.salt);
    }

    fn aad(&self, header: &[u8]) -> Vec<u8> {
        let mut aad = Vec::with_capacity(HEADER_LEN + 16);
        aad.extend_from_slice(header);
        aad.extend_from_slice(&self.cluster.bits().to_be_bytes());
        aad
    }

    /// Encrypts a payload. Returns `None` if the datagram would be longer than [`MAX_DATAGRAM`].
    pub fn seal(&mut self, payload: &[u8]) -> Option<Vec<u8>> {
        if payload.len() + OVERHEAD > MAX_DATAGRAM {
            return None;
        }
        self.counter += 1;
        let mut out = Vec::with_capacity(payload.len() + OVERHEAD);
        out.push(VERSION);
        out.extend_from_slice(&wire_epoch(self.keys.primary.epoch).to_be_bytes());
        out.extend_from_slice(&self.salt);
        out.extend_from_slice(&self.counter.to_be_bytes());
        let aad = self.aad(&out);
        let body = self.send_key.seal(nonce(self.counter), &aad, payload.to_vec())?;
        out.extend_from_slice(&body);
        Some(out)
    }

    /// Authenticates and decrypts a datagram.
    ///
    /// # Errors
    /// [`OpenError`] says why the datagram was rejected. The caller only needs to count it.
    pub fn open(&mut self, datagram: &[u8]) -> Result<Vec<u8>, OpenError> {
        if datagram.len() > MAX_DATAGRAM || datagram.len() < OVERHEAD {
            return Err(OpenError::Length(datagram.len()));
        }
        let (header, body) = datagram.split_at(HEADER_LEN);
        let (version, rest) = (header[0], &header[1..]);
        if version != VERSION {
            return Err(OpenError::Version(version));
        }
        let (epoch, rest) = rest.split_first_chunk::<4>().ok_or(OpenError::Forged)?;
        let epoch = u32::from_be_bytes(*epoch);
        let (salt, rest) = rest.split_first_chunk::<SALT_LEN>().ok_or(OpenError::Forged)?;
        let counter = rest.first_chunk::<8>().ok_or(OpenError::Forged)?;
        let counter = u64::from_be_bytes(*counter);
        let key = self.keys.find(epoch).ok_or(OpenError::UnknownKey(epoch))?;

        let known = self.senders.get(&(epoch, *salt));
        if known.is_some_and(|sender| sender.is_replay(counter)) {
            return Err(OpenError::Replay);
        }
        let derived;
        let key = match known {
            Some(sender) => &sender.key,
            None => {
                derived = derive(&key.secret, salt);
                &derived
            }
        };
        let body = key.open(nonce(counter), &self.aad(header), body).ok_or(OpenError::Forged)?;
        self.record_received(epoch, *salt, counter);
        Ok(body)
    }

    /// Records an authentic datagram in its sender's replay window.
    fn record_received(&mut self, epoch: u32, salt: [u8; SALT_LEN], counter: u64) {
        self.opened += 1;
        let full = self.senders.len() >= MAX_SENDERS;
        if full && !self.senders.contains_key(&(epoch, salt)) {
            let oldest = self.senders.iter().min_by_key(|(_, s)| s.last_used).map(|(key, _)| *key);
            oldest.map(|key| self.senders.remove(&key));
        }
        let Some(key) = self.keys.find(epoch) else { return };
        let sender = self.senders.entry((epoch, salt)).or_insert_with(|| Sender {
            key: derive(&key.secret, &salt),
            newest: counter,
            seen: 0,
            last_used: 0,
        });
        sender.last_used = self.opened;
        sender.mark(counter);
    }
}

impl Sender {
    fn is_replay(&self, counter: u64) -> bool {
        match self.newest.checked_sub(counter) {
            None => false,
            Some(age) if age >= WINDOW => true,
            Some(age) => self.seen >> age & 1 == 1,
        }
    }

    fn mark(&mut self, counter: u64) {
        match counter.checked_sub(self.newest) {
            Some(ahead) => {
                self.seen =
                    u32::try_from(ahead).ok().and_then(|n| self.seen.checked_shl(n)).unwrap_or(0);
                self.seen |= 1;
                self.newest = counter;
            }
            None => self.seen |= 1 << (self.newest - counter).min(WINDOW - 1),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce};

    use super::*;

    fn key(byte: u8, epoch: u64) -> GossipKey {
        GossipKey { epoch: Epoch::new(epoch).unwrap(), secret: [byte; 32] }
    }

    fn cipher(cluster: u128, key_byte: u8, salt: u8) -> DatagramCipher {
        DatagramCipher::new(
            ClusterId::from_bits(cluster),
            Keyring::new(key(key_byte, 1)),
            [salt; SALT_LEN],
        )
    }

    #[test]
    fn other_keys_and_other_clusters_are_refused() {
        let datagram = cipher(1, 7, 1).seal(b"hello").unwrap();
        assert_eq!(cipher(1, 7, 2).open(&datagram), Ok(b"hello".to_vec()));
        assert_eq!(cipher(1, 8, 2).open(&datagram), Err(OpenError::Forged));
        assert_eq!(cipher(2, 7, 2).open(&datagram), Err(OpenError::Forged));
    }

    #[test]
    fn replays_are_rejected_but_reordered_datagrams_are_accepted() {
        let (mut from, mut to) = (cipher(1, 7, 1), cipher(1, 7, 2));
        let sent: Vec<_> = (0u8..200).map(|n| from.seal(&[n]).unwrap()).collect();
        assert_eq!(to.open(&sent[150]), Ok(vec![150]));
        assert_eq!(to.open(&sent[150]), Err(OpenError::Replay));
        assert_eq!(to.open(&sent[100]), Ok(vec![100]), "reordered");
        assert_eq!(to.open(&sent[100]), Err(OpenError::Replay));
        assert_eq!(to.open(&sent[0]), Err(OpenError::Replay), "out of the window");
        assert_eq!(to.open(&sent[199]), Ok(vec![199]));
        assert_eq!(to.open(&sent[150]), Err(OpenError::Replay), "still known after a jump");
        assert_eq!(to.open(&sent[151]), Ok(vec![151]));
    }

    #[test]
    fn no_two_datagrams_share_key_and_nonce() {
        let mut one = cipher(1, 7, 1);
        let first = one.seal(b"same").unwrap();
        let second = one.seal(b"same").unwrap();
        let restarted = cipher(1, 7, 2).seal(b"same").unwrap();
        assert_ne!(first, second);
        assert_ne!(first[HEADER_LEN..], restarted[HEADER_LEN..]);
    }

    #[test]
    fn keys_rotate_without_a_gap() {
        let (mut a, mut b) = (cipher(1, 7, 1), cipher(1, 7, 2));
        let ring = |primary: GossipKey, other: GossipKey| Keyring { primary, others: vec![other] };
        b.set_keys(ring(key(7, 1), key(9, 2)));
        assert!(b.open(&a.seal(b"old").unwrap()).is_ok());
        a.set_keys(ring(key(9, 2), key(7, 1)));
        assert!(b.open(&a.seal(b"new").unwrap()).is_ok());
        assert!(a.open(&b.seal(b"old still").unwrap()).is_ok());
        let late = a.seal(b"late").unwrap();
        b.set_keys(Keyring::new(key(7, 1)));
        assert_eq!(b.open(&late), Err(OpenError::UnknownKey(2)));
    }

    #[test]
    fn remembered_senders_are_bounded() {
        let mut to = cipher(1, 7, 0);
        for n in 0..(MAX_SENDERS as u128 + 10) {
            let mut from = DatagramCipher::new(
                ClusterId::from_bits(1),
                Keyring::new(key(7, 1)),
                (n + 1).to_be_bytes(),
            );
            to.open(&from.seal(b"x").unwrap()).unwrap();
        }
        assert_eq!(to.senders.len(), MAX_SENDERS);
    }

    proptest! {
        /// The wire format must not depend on the implementation of the cipher.
        #[test]
        fn a_datagram_has_the_bytes_that_ring_gives(
            payload in prop::collection::vec(any::<u8>(), 0..MAX_DATAGRAM - OVERHEAD)
        ) {
            let header = [&[1, 0, 0, 0, 1][..], &[3; 16], &1u64.to_be_bytes()].concat();
            let aad = Aad::from([&header[..], &5u128.to_be_bytes()].concat());
            let prk = Salt::new(HKDF_SHA256, &[3; 16]).extract(&[7; 32]);
            let key = prk.expand(&[b"mesh gossip 1"], &CHACHA20_POLY1305).unwrap().into();
            let nonce = Nonce::assume_unique_for_key([0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 1]);
            let mut body = payload.clone();
            LessSafeKey::new(key).seal_in_place_append_tag(nonce, aad, &mut body).unwrap();
            prop_assert_eq!(cipher(5, 7, 3).seal(&payload).unwrap(), [header, body].concat());
        }

        #[test]
        fn payloads_round_trip(
            payload in prop::collection::vec(any::<u8>(), 0..MAX_DATAGRAM - OVERHEAD)
        ) {
            let datagram = cipher(1, 7, 1).seal(&payload).unwrap();
            prop_assert!(datagram.len() <= MAX_DATAGRAM);
            prop_assert_eq!(cipher(1, 7, 2).open(&datagram).unwrap(), payload);
        }

        #[test]
        fn a_flipped_bit_is_detected(
            payload in prop::collection::vec(any::<u8>(), 0..200),
            at: prop::sample::Index,
            bit in 0u8..8,
        ) {
            let mut datagram = cipher(1, 7, 1).seal(&payload).unwrap();
            let at = at.index(datagram.len());
            datagram[at] ^= 1 << bit;
            prop_assert!(cipher(1, 7, 2).open(&datagram).is_err());
        }

        #[test]
        fn a_truncated_datagram_is_refused(
            payload in prop::collection::vec(any::<u8>(), 0..200), at: prop::sample::Index,
        ) {
            let datagram = cipher(1, 7, 1).seal(&payload).unwrap();
            prop_assert!(cipher(1, 7, 2).open(&datagram[..at.index(datagram.len())]).is_err());
        }

        #[test]
        fn garbage_is_refused(garbage in prop::collection::vec(any::<u8>(), 0..2000)) {
            prop_assert!(cipher(1, 7, 2).open(&garbage).is_err());
        }
    }
}
