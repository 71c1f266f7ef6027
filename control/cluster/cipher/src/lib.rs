//! ChaCha20-Poly1305 (RFC 8439) for gossip's datagrams and raft's store.
//!
//! `chacha20poly1305` is generic, so it is compiled at the optimisation level of the crate that
//! calls it. This crate is optimised for speed in every profile, and its callers need not be.

use std::fmt;

use chacha20poly1305::{AeadInOut as _, ChaCha20Poly1305, KeyInit as _};

/// The length of a nonce.
pub const NONCE_LEN: usize = 12;

/// A key. The caller must never seal twice with the same key and nonce.
pub struct Key(ChaCha20Poly1305);

impl Key {
    /// Creates a key from its bytes.
    #[must_use]
    pub fn new(key: &[u8; 32]) -> Self {
        Self(ChaCha20Poly1305::new(key.into()))
    }

    /// Encrypts `text` in place and appends the tag, which also covers `aad`. Returns `None` if
    /// `text` is longer than the algorithm allows (256 GiB).
    #[must_use]
    pub fn seal(&self, nonce: [u8; NONCE_LEN], aad: &[u8], mut text: Vec<u8>) -> Option<Vec<u8>> {
        self.0.encrypt_in_place(&nonce.into(), aad, &mut text).ok()?;
        Some(text)
    }

    /// Decrypts what [`Key::seal`] returned. Returns `None` if authentication fails.
    #[must_use]
    pub fn open(&self, nonce: [u8; NONCE_LEN], aad: &[u8], ciphertext: &[u8]) -> Option<Vec<u8>> {
        let mut text = ciphertext.to_vec();
        self.0.decrypt_in_place(&nonce.into(), aad, &mut text).ok()?;
        Some(text)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Key(…)")
    }
}
