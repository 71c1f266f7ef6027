//! In-place AEAD encryption and decryption, as ESP uses it (RFC 4106, RFC 7634).
//!
//! Both suites have a nonce that consists of a 4-byte salt and an 8-byte IV, and a tag of 16 bytes.
//! Keys are expanded once, on creation, so a packet has no setup cost.
//!
//! Packets go through `ring`, which is faster in bulk. The tags of AES envelopes come from
//! `aes-gcm`.

use core::{fmt, hint::black_box};
use std::sync::OnceLock;

use aes_gcm::{AeadInOut as _, Aes256Gcm, KeyInit as _};
use ring::aead::{AES_256_GCM, Aad, Algorithm, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};
use zeroize::{Zeroize as _, ZeroizeOnDrop, Zeroizing};

use crate::suite::{KeyMaterial, Suite};

/// The length of a tag, which RFC 4303 calls the ICV.
pub const TAG_LEN: usize = 16;
/// The length of an IV.
pub const IV_LEN: usize = 8;

const fn algorithm(suite: Suite) -> &'static Algorithm {
    match suite {
        Suite::Aes256Gcm => &AES_256_GCM,
        Suite::Chacha20Poly1305 => &CHACHA20_POLY1305,
    }
}

/// An AES key for envelopes. Expanded, it takes a kilobyte, and few SAs ever carry an envelope, so
/// it is expanded on first use. Both forms are overwritten when dropped.
struct EnvelopeKey {
    key: Zeroizing<[u8; 32]>,
    expanded: OnceLock<Box<Aes256Gcm>>,
}

impl EnvelopeKey {
    fn cipher(&self) -> &Aes256Gcm {
        self.expanded.get_or_init(|| Box::new(Aes256Gcm::new((&*self.key).into())))
    }
}

/// An expanded key and its salt, overwritten when dropped.
struct Expanded {
    key: LessSafeKey,
    salt: [u8; 4],
    /// `None` unless the suite is AES.
    aes: Option<EnvelopeKey>,
}

impl Expanded {
    fn new(suite: Suite, keys: &KeyMaterial) -> Self {
        let aes = (suite == Suite::Aes256Gcm)
            .then(|| EnvelopeKey { key: keys.key.into(), expanded: OnceLock::new() });
        Self { key: expand(algorithm(suite), &keys.key), salt: keys.salt, aes }
    }

    fn nonce(&self, iv: [u8; IV_LEN]) -> Nonce {
        let mut nonce = [0; 12];
        nonce[..4].copy_from_slice(&self.salt);
        nonce[4..].copy_from_slice(&iv);
        Nonce::assume_unique_for_key(nonce)
    }
}

fn expand(algorithm: &'static Algorithm, key: &[u8; 32]) -> LessSafeKey {
    LessSafeKey::new(UnboundKey::new(algorithm, key).expect("both suites take keys of 32 bytes"))
}

impl Drop for Expanded {
    /// ring cannot zero its keys, so this overwrites the key with an expanded all-zero key. The
    /// algorithm is the same, so every byte is overwritten.
    fn drop(&mut self) {
        self.key = expand(self.key.algorithm(), &[0; 32]);
        self.salt.zeroize();
        black_box(self);
    }
}

impl ZeroizeOnDrop for Expanded {}

/// An encryption key. The caller must never use the same IV twice with it.
pub struct SealingKey(Expanded);

impl SealingKey {
    /// Expands the keys.
    #[must_use]
    pub fn new(suite: Suite, keys: &KeyMaterial) -> Self {
        Self(Expanded::new(suite, keys))
    }

    /// Encrypts `text` in place and returns the tag, which also covers `aad`. Returns `None` if
    /// `text` is longer than the algorithm allows (64 GiB or more); its content is then undefined.
    #[must_use]
    pub fn seal(&self, iv: [u8; IV_LEN], aad: &[u8], text: &mut [u8]) -> Option<[u8; TAG_LEN]> {
        let (nonce, aad) = (self.0.nonce(iv), Aad::from(aad));
        let tag = self.0.key.seal_in_place_separate_tag(nonce, aad, text).ok()?;
        tag.as_ref().try_into().ok()
    }

    /// Returns an envelope's tag, which is that of an empty text with `aad`.
    pub(crate) fn tag(&self, iv: [u8; IV_LEN], aad: &[u8]) -> Option<[u8; TAG_LEN]> {
        let Some(aes) = &self.0.aes else { return self.seal(iv, aad, &mut []) };
        let (nonce, text) = (*self.0.nonce(iv).as_ref(), [].as_mut_slice());
        aes.cipher().encrypt_inout_detached(&nonce.into(), aad, text.into()).ok().map(Into::into)
    }
}

impl fmt::Debug for SealingKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SealingKey(…)")
    }
}

/// A decryption key.
pub struct OpeningKey(Expanded);

impl OpeningKey {
    /// Expands the keys.
    #[must_use]
    pub fn new(suite: Suite, keys: &KeyMaterial) -> Self {
        Self(Expanded::new(suite, keys))
    }

    /// Decrypts `text_and_tag` in place and returns the plaintext. The last [`TAG_LEN`] bytes of
    /// the input are the tag. Returns `None` if authentication fails; no part of the buffer may be
    /// used then.
    #[must_use]
    pub fn open<'a>(
        &self,
        iv: [u8; IV_LEN],
        aad: &[u8],
        text_and_tag: &'a mut [u8],
    ) -> Option<&'a mut [u8]> {
        self.0.key.open_in_place(self.0.nonce(iv), Aad::from(aad), text_and_tag).ok()
    }

    /// Checks a tag from [`SealingKey::tag`], in constant time.
    pub(crate) fn accepts(&self, iv: [u8; IV_LEN], aad: &[u8], mut tag: [u8; TAG_LEN]) -> bool {
        let Some(aes) = &self.0.aes else { return self.open(iv, aad, &mut tag).is_some() };
        let (nonce, text) = (*self.0.nonce(iv).as_ref(), [].as_mut_slice());
        aes.cipher().decrypt_inout_detached(&nonce.into(), aad, text.into(), &tag.into()).is_ok()
    }
}

impl fmt::Debug for OpeningKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("OpeningKey(…)")
    }
}
