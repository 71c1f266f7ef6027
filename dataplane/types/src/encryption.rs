//! Settings for the encryption of packets between nodes.

use core::{fmt, str::FromStr};

use serde::{Deserialize, Serialize};

/// The cipher of a security association (SA). Both ciphers use a 32-byte key, a 4-byte salt, an
/// 8-byte explicit IV and a 16-byte ICV.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Suite {
    /// AES-256-GCM (RFC 4106).
    Aes256Gcm,
    /// ChaCha20-Poly1305 (RFC 7634).
    Chacha20Poly1305,
}

impl Suite {
    /// The name that users read and write.
    #[must_use]
    pub const fn name(self) -> &'static str {
        match self {
            Self::Aes256Gcm => "aes-256-gcm",
            Self::Chacha20Poly1305 => "chacha20-poly1305",
        }
    }

    /// The algorithm's name in the kernel's XFRM interface.
    #[must_use]
    pub const fn xfrm_name(self) -> &'static str {
        match self {
            Self::Aes256Gcm => "rfc4106(gcm(aes))",
            Self::Chacha20Poly1305 => "rfc7539esp(chacha20,poly1305)",
        }
    }
}

impl fmt::Display for Suite {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(self.name())
    }
}

impl FromStr for Suite {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        [Self::Aes256Gcm, Self::Chacha20Poly1305]
            .into_iter()
            .find(|suite| suite.name() == text)
            .ok_or_else(|| format!("unknown cipher `{text}`: use aes-256-gcm or chacha20-poly1305"))
    }
}

/// The operator's settings for all encrypted networks of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Encryption {
    /// The number of seconds after which a pair of nodes rotates its keys.
    pub rotate_secs: u64,
    /// The cipher. `None` selects AES-256-GCM if both nodes have AES instructions, and
    /// ChaCha20-Poly1305 otherwise.
    pub suite: Option<Suite>,
}

impl Default for Encryption {
    fn default() -> Self {
        Self { rotate_secs: 12 * 3600, suite: None }
    }
}
