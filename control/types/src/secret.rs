//! Secrets and configs: small files that the cluster stores and gives to the containers of the
//! services that refer to them. The `Secret*` types serve configs too, and [`SecretKind`]
//! distinguishes the two.

use core::fmt;
use std::sync::Arc;

use serde::{Deserialize, Deserializer, Serialize, Serializer, de, ser};
use zeroize::Zeroizing;

use crate::ids::SecretId;

/// Bytes that may be secret. They are never printed, and serialize only to binary formats, which
/// are encrypted wherever they are stored. The memory is zeroed when the last clone is dropped.
#[derive(Clone, PartialEq, Eq)]
pub struct Sensitive(Arc<Zeroizing<Vec<u8>>>);

impl Sensitive {
    /// The bytes.
    #[must_use]
    pub fn bytes(&self) -> &[u8] {
        &self.0
    }
}

impl From<Vec<u8>> for Sensitive {
    fn from(bytes: Vec<u8>) -> Self {
        Self(Arc::new(Zeroizing::new(bytes)))
    }
}

impl fmt::Debug for Sensitive {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Sensitive({} bytes)", self.0.len())
    }
}

impl Serialize for Sensitive {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        if serializer.is_human_readable() {
            return Err(ser::Error::custom("sensitive data cannot be serialized as text"));
        }
        serializer.serialize_bytes(self.bytes())
    }
}

impl<'de> Deserialize<'de> for Sensitive {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        struct Visitor;
        impl de::Visitor<'_> for Visitor {
            type Value = Sensitive;
            fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.write_str("bytes")
            }
            fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<Sensitive, E> {
                Ok(bytes.to_vec().into())
            }
            fn visit_byte_buf<E: de::Error>(self, bytes: Vec<u8>) -> Result<Sensitive, E> {
                Ok(bytes.into())
            }
        }
        deserializer.deserialize_byte_buf(Visitor)
    }
}

/// Distinguishes secrets from configs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum SecretKind {
    /// Only containers can read a secret's content.
    Secret,
    /// API clients can also read a config's content.
    Config,
}

impl SecretKind {
    /// The name that users write.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Secret => "secret",
            Self::Config => "config",
        }
    }

    /// The content must have fewer bytes than this. Both limits are Swarm's.
    #[must_use]
    pub fn limit(self) -> usize {
        match self {
            Self::Secret => 500 << 10,
            Self::Config => 1000 << 10,
        }
    }
}

/// The maximum total size of one service's secrets and configs, in bytes. Each node that runs the
/// service's tasks holds them in memory.
pub const SECRETS_BYTES_MAX: usize = 32 << 20;

/// A service's reference to a secret or config, which its containers get as a read-only file.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRef {
    /// Whether this is a secret or a config.
    pub kind: SecretKind,
    /// The id of the secret or config.
    pub id: SecretId,
    /// The name of the secret or config.
    pub name: String,
    /// The file's path as the user gave it. See [`SecretRef::path`].
    pub target: String,
    /// The file's owner.
    pub uid: u32,
    /// The file's group.
    pub gid: u32,
    /// The file's mode.
    pub mode: u32,
}

impl SecretRef {
    /// The file's path in the container. As in Docker, a relative target is under `/run/secrets`
    /// for a secret, and under `/` for a config.
    #[must_use]
    pub fn path(&self) -> String {
        let dir = match self.kind {
            _ if self.target.starts_with('/') => return self.target.clone(),
            SecretKind::Secret => "/run/secrets",
            SecretKind::Config => "",
        };
        format!("{dir}/{}", self.target)
    }
}

/// The content of a secret or config, as it is sent to a node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretContent {
    /// The id of the secret or config.
    pub id: SecretId,
    /// The content.
    pub data: Sensitive,
    /// Whether the content is a template that the node expands.
    pub template: bool,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sensitive_bytes_never_appear_in_text() {
        let data = Sensitive::from(b"hunter2".to_vec());
        let content = SecretContent { id: SecretId::from_bits(1), data, template: false };
        assert!(format!("{content:?}").contains("Sensitive(7 bytes)"), "{content:?}");
        assert!(serde_json::to_string(&content).is_err());
        let packed = rmp_serde::to_vec_named(&content).unwrap();
        assert_eq!(rmp_serde::from_slice::<SecretContent>(&packed).unwrap(), content);
    }

    #[test]
    fn file_paths_match_docker() {
        let path = |kind, target: &str| {
            let (id, name) = (SecretId::from_bits(1), String::new());
            let target = target.to_owned();
            SecretRef { kind, id, name, target, uid: 0, gid: 0, mode: 0o444 }.path()
        };
        assert_eq!(path(SecretKind::Secret, "key"), "/run/secrets/key");
        assert_eq!(path(SecretKind::Secret, "/etc/key"), "/etc/key");
        assert_eq!(path(SecretKind::Config, "site.conf"), "/site.conf");
    }
}
