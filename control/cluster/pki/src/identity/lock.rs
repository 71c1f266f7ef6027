//! Autolock: encrypts a manager's keys on disk with the cluster's unlock key. They are its TLS key
//! and its data key, which encrypts the raft log.

use std::io;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use mesh_control::model::UnlockKey;
use mesh_raft::RecordCipher;
use zeroize::Zeroizing;

use super::Identity;
use crate::renewal::split_before;

const ASSOCIATED_DATA: &str = "identity";

/// How the keys of an [`Identity`] are stored.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub enum Lock {
    /// The keys are stored unencrypted.
    #[default]
    Off,
    /// On disk, the node's keys are encrypted with this unlock key. In memory, they are decrypted.
    Unlocked(UnlockKey),
    /// The keys are available only as this ciphertext (base64). The identity's `key_pem` and
    /// `data_key` are blank.
    Locked(String),
}

impl From<Option<UnlockKey>> for Lock {
    fn from(key: Option<UnlockKey>) -> Self {
        key.map_or(Self::Off, Self::Unlocked)
    }
}

impl Identity {
    /// Whether the keys are unavailable until the unlock key is given.
    #[must_use]
    pub fn is_locked(&self) -> bool {
        matches!(self.lock, Lock::Locked(_))
    }

    /// Returns the identity with its keys decrypted. Returns `None` if `key` is wrong, or if the
    /// identity is not locked.
    #[must_use]
    pub fn unlock(&self, key: UnlockKey) -> Option<Self> {
        let Lock::Locked(encrypted) = &self.lock else { return None };
        let encrypted = STANDARD.decode(encrypted.trim()).ok()?;
        let plain =
            Zeroizing::new(RecordCipher::new(&key.0).open(ASSOCIATED_DATA, &encrypted).ok()?);
        let (&data_key, pems) = plain.split_first_chunk()?;
        let pems = str::from_utf8(pems).ok()?;
        let (key_pem, spare_pem) = split_before(pems, "-----BEGIN CERTIFICATE");
        Some(Self { key_pem, spare_pem, data_key, lock: Lock::Unlocked(key), ..self.clone() })
    }

    /// Returns the ciphertext that autolock stores on disk, which holds the data key, the TLS key
    /// and the spare certificate. Returns `None` if autolock is off.
    pub(super) fn encrypted_keys(&self) -> io::Result<Option<String>> {
        match &self.lock {
            Lock::Off => Ok(None),
            Lock::Locked(encrypted) => Ok(Some(encrypted.clone())),
            Lock::Unlocked(key) => {
                let plain =
                    [&self.data_key, self.key_pem.as_bytes(), self.spare_pem.as_bytes()].concat();
                let encrypted = RecordCipher::new(&key.0).seal(ASSOCIATED_DATA, plain);
                Ok(Some(STANDARD.encode(encrypted.map_err(io::Error::other)?)))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use mesh_control::model::Role;

    use super::*;
    use crate::fixtures::Cluster;

    #[test]
    fn no_key_is_left_in_clear_text_even_after_a_crash() {
        let dir = std::env::temp_dir().join(format!("meshd-lock-{}", std::process::id()));
        let (clear, key) = (Cluster::new(1).node(1, Role::Manager), UnlockKey([7; 32]));
        clear.save(&dir).unwrap();
        fs::rename(dir.join("identity"), dir.join("aside")).unwrap();
        Identity { lock: Lock::Unlocked(key), ..clear.clone() }.save(&dir).unwrap();
        // Simulate a crash just after autolock was turned on: the previous directory, with its
        // unencrypted keys, still exists. `load` must remove it.
        fs::rename(dir.join("aside"), dir.join("identity.old")).unwrap();

        let locked = Identity::load(&dir).unwrap().unwrap();
        assert!(locked.is_locked() && !dir.join("identity.old").exists());
        for file in fs::read_dir(dir.join("identity")).unwrap() {
            let text = fs::read_to_string(file.unwrap().path()).unwrap();
            assert!(!text.contains("PRIVATE") && !text.contains(&STANDARD.encode(clear.data_key)));
        }
        assert!(locked.unlock(UnlockKey([8; 32])).is_none());
        let unlocked = locked.unlock(key).unwrap();
        assert_eq!((unlocked.key_pem, unlocked.data_key), (clear.key_pem, clear.data_key));
        fs::remove_dir_all(&dir).unwrap();
    }
}
