//! The cipher suites and key material of a security association (SA).

use core::fmt;

pub use mesh_net_types::Suite;
use serde::{Deserialize, Serialize};
use zeroize::{Zeroize, ZeroizeOnDrop};

/// The suite with which the BPF programs encrypt. It is not AES, because they cannot use the
/// processor's AES instructions.
pub const BPF_SUITE: Suite = Suite::Chacha20Poly1305;

/// The key material of one SA: a 32-byte key and a salt. It is never printed or logged, and is
/// zeroed when dropped.
#[derive(Clone, PartialEq, Eq, Zeroize, ZeroizeOnDrop, Serialize, Deserialize)]
pub struct KeyMaterial {
    /// The cipher's key.
    pub key: [u8; 32],
    /// The salt, which forms the first four bytes of each nonce.
    pub salt: [u8; 4],
}

impl fmt::Debug for KeyMaterial {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("KeyMaterial(…)")
    }
}

/// Identifies the keys of one SA. It is derived together with the keys, but is not secret.
///
/// Sequence counters and replay windows can outlive a process, so each is stored with this id. The
/// next process can then tell which SA they belong to, and never resets them while the keys are the
/// same.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct SaId(pub u64);
