//! Encryption at rest: ChaCha20-Poly1305 (RFC 8439) with a key that only this node has. The tag
//! also serves as the checksum. A record's location is the associated data, so a record that was
//! moved to another index or table fails to decrypt.

use mesh_cipher::{Key, NONCE_LEN};
use ring::rand::{SecureRandom, SystemRandom};
use thiserror::Error;

/// Why a record could not be encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CipherError {
    /// The record is longer than the cipher allows (256 GiB).
    #[error("it is too long to encrypt")]
    TooLong,
    /// The system's random source failed to provide a nonce.
    #[error("the system's random source failed")]
    Random,
    /// The record is damaged, was moved, or was encrypted with another key.
    #[error("it is damaged, or was encrypted with another data key")]
    Open,
}

/// Encrypts and decrypts records with one key.
pub struct RecordCipher {
    key: Key,
    random: SystemRandom,
}

impl std::fmt::Debug for RecordCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecordCipher")
    }
}

impl RecordCipher {
    /// Creates a cipher that uses `key`.
    #[must_use]
    pub fn new(key: &[u8; 32]) -> Self {
        Self { key: Key::new(key), random: SystemRandom::new() }
    }

    /// Encrypts a record that will be stored at `location`. Returns the nonce, ciphertext and tag.
    ///
    /// A random 96-bit nonce is safe for 2³² records under one key (NIST SP 800-38D section 8.3). A
    /// log with 100 entries per second takes over a year to reach that number, and a node that
    /// joins again gets a new key.
    ///
    /// # Errors
    /// [`CipherError::Random`] or [`CipherError::TooLong`].
    pub fn seal(&self, location: &str, plain: Vec<u8>) -> Result<Vec<u8>, CipherError> {
        let mut nonce = [0; NONCE_LEN];
        self.random.fill(&mut nonce).map_err(|_| CipherError::Random)?;
        let body = self.key.seal(nonce, location.as_bytes(), plain).ok_or(CipherError::TooLong)?;
        Ok([&nonce[..], &body].concat())
    }

    /// Decrypts a record that was encrypted for the same `location`.
    ///
    /// # Errors
    /// [`CipherError::Open`].
    pub fn open(&self, location: &str, ciphertext: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (nonce, body) = ciphertext.split_first_chunk::<NONCE_LEN>().ok_or(CipherError::Open)?;
        self.key.open(*nonce, location.as_bytes(), body).ok_or(CipherError::Open)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use ring::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, Nonce, UnboundKey};

    use super::*;

    proptest! {
        /// Earlier releases encrypt with ring.
        #[test]
        fn a_record_has_the_bytes_that_ring_gives(
            mut text in prop::collection::vec(any::<u8>(), 0..2000)
        ) {
            let record = RecordCipher::new(&[7; 32]).seal("log 1", text.clone()).unwrap();
            let key = LessSafeKey::new(UnboundKey::new(&CHACHA20_POLY1305, &[7; 32]).unwrap());
            let nonce = Nonce::try_assume_unique_for_key(&record[..12]).unwrap();
            key.seal_in_place_append_tag(nonce, Aad::from("log 1"), &mut text).unwrap();
            prop_assert_eq!(&record[12..], &text[..]);
        }

        #[test]
        fn only_an_intact_record_with_its_key_and_location_decrypts(
            plain: Vec<u8>, flip: prop::sample::Index, bit in 0u8..8,
        ) {
            let cipher = RecordCipher::new(&[7; 32]);
            let ciphertext = cipher.seal("log 1", plain.clone()).unwrap();
            prop_assert_eq!(cipher.open("log 1", &ciphertext).unwrap(), plain);
            prop_assert_eq!(cipher.open("log 2", &ciphertext), Err(CipherError::Open));
            let other_key = RecordCipher::new(&[8; 32]);
            prop_assert_eq!(other_key.open("log 1", &ciphertext), Err(CipherError::Open));
            let mut damaged = ciphertext.clone();
            damaged[flip.index(ciphertext.len())] ^= 1 << bit;
            prop_assert_eq!(cipher.open("log 1", &damaged), Err(CipherError::Open));
            let truncated = &ciphertext[..flip.index(ciphertext.len())];
            prop_assert!(cipher.open("log 1", truncated).is_err());
        }
    }
}
