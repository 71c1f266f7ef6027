//! Encryption at rest: ChaCha20-Poly1305 (RFC 8439) with a key that only this node has. The tag
//! also serves as the checksum. A record's location is the associated data, so a record that was
//! moved to another index or table fails to decrypt.

use ring::{
    aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    rand::{SecureRandom, SystemRandom},
};
use thiserror::Error;

/// Why a record could not be encrypted or decrypted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum CipherError {
    /// The key has the wrong length (cannot happen with 32 bytes).
    #[error("the data key is unusable")]
    Key,
    /// The system's random source failed to provide a nonce.
    #[error("the system's random source failed")]
    Random,
    /// The record is damaged, was moved, or was encrypted with another key.
    #[error("it is damaged, or was encrypted with another data key")]
    Open,
}

/// Encrypts and decrypts records with one key.
pub struct RecordCipher {
    key: LessSafeKey,
    random: SystemRandom,
}

impl std::fmt::Debug for RecordCipher {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("RecordCipher")
    }
}

impl RecordCipher {
    /// Creates a cipher that uses `key`.
    ///
    /// # Errors
    /// [`CipherError::Key`].
    pub fn new(key: &[u8; 32]) -> Result<Self, CipherError> {
        let key = UnboundKey::new(&CHACHA20_POLY1305, key).map_err(|_| CipherError::Key)?;
        Ok(Self { key: LessSafeKey::new(key), random: SystemRandom::new() })
    }

    /// Encrypts a record that will be stored at `location`. Returns the nonce, ciphertext and tag.
    ///
    /// A random 96-bit nonce is safe for 2³² records under one key (NIST SP 800-38D section 8.3). A
    /// log with 100 entries per second takes over a year to reach that number, and a node that
    /// joins again gets a new key.
    ///
    /// # Errors
    /// [`CipherError::Random`].
    pub fn seal(&self, location: &str, mut plain: Vec<u8>) -> Result<Vec<u8>, CipherError> {
        let mut nonce = [0; NONCE_LEN];
        self.random.fill(&mut nonce).map_err(|_| CipherError::Random)?;
        self.key
            .seal_in_place_append_tag(
                Nonce::assume_unique_for_key(nonce),
                Aad::from(location.as_bytes()),
                &mut plain,
            )
            .map_err(|_| CipherError::Key)?;
        let mut out = Vec::with_capacity(NONCE_LEN + plain.len());
        out.extend_from_slice(&nonce);
        out.append(&mut plain);
        Ok(out)
    }

    /// Decrypts a record that was encrypted for the same `location`.
    ///
    /// # Errors
    /// [`CipherError::Open`].
    pub fn open(&self, location: &str, ciphertext: &[u8]) -> Result<Vec<u8>, CipherError> {
        let (nonce, body) = ciphertext.split_first_chunk::<NONCE_LEN>().ok_or(CipherError::Open)?;
        let mut body = body.to_vec();
        let length = self
            .key
            .open_in_place(
                Nonce::assume_unique_for_key(*nonce),
                Aad::from(location.as_bytes()),
                &mut body,
            )
            .map_err(|_| CipherError::Open)?
            .len();
        body.truncate(length);
        Ok(body)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn only_an_intact_record_with_its_key_and_location_decrypts(
            plain: Vec<u8>, flip: prop::sample::Index, bit in 0u8..8,
        ) {
            let cipher = RecordCipher::new(&[7; 32]).unwrap();
            let ciphertext = cipher.seal("log 1", plain.clone()).unwrap();
            prop_assert_eq!(cipher.open("log 1", &ciphertext).unwrap(), plain);
            prop_assert_eq!(cipher.open("log 2", &ciphertext), Err(CipherError::Open));
            let other_key = RecordCipher::new(&[8; 32]).unwrap();
            prop_assert_eq!(other_key.open("log 1", &ciphertext), Err(CipherError::Open));
            let mut damaged = ciphertext.clone();
            damaged[flip.index(ciphertext.len())] ^= 1 << bit;
            prop_assert_eq!(cipher.open("log 1", &damaged), Err(CipherError::Open));
            let truncated = &ciphertext[..flip.index(ciphertext.len())];
            prop_assert!(cipher.open("log 1", truncated).is_err());
        }
    }
}
