//! The file that `swarm backup` writes: the whole store, and which manager it is from.
//!
//! | bytes | |
//! |---|---|
//! | 12 | `mesh-backup\n` |
//! | 1 | the version of this layout |
//! | 1 | the store's [`Level`] |
//! | 1 | 1 if the body is encrypted with the unlock key, else 0 |
//! | 8 | the length of the body, big-endian |
//! | | the body, msgpack |
//! | 32 | SHA-256 of all preceding bytes, to distinguish damage from a wrong key |

use std::borrow::Cow;

use mesh_api::BACKUP_BYTES_MAX;
use mesh_control::{level::Level, model::UnlockKey, store::Store};
use mesh_raft::RecordCipher;
use mesh_types::NodeId;
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use serde::{Deserialize, Serialize};
use thiserror::Error;

const MAGIC: &[u8] = b"mesh-backup\n";
const LAYOUT: u8 = 1;
const ASSOCIATED_DATA: &str = "backup";

/// The contents of a backup.
#[derive(PartialEq, Serialize, Deserialize)]
pub(crate) struct Backup {
    /// The id of the manager that made the backup. The restored manager takes this id, so that the
    /// other nodes still trust it.
    pub(crate) node: NodeId,
    /// Whether published ports answered on all interfaces of the manager that made the backup. A
    /// restore must not expose the ports on more interfaces than before.
    pub(crate) publishes_everywhere: bool,
    /// Whether the manager's published ports also answered at local addresses that are assigned to
    /// no interface, such as the addresses of `local` routes.
    #[serde(default)]
    pub(crate) publishes_at_routes: bool,
    pub(crate) store: Store,
}

/// Why a file cannot be restored.
#[derive(Debug, PartialEq, Eq, Error)]
pub(crate) enum BadBackup {
    #[error("this is not a backup of mesh: use a file that `meshctl swarm backup` wrote")]
    Foreign,
    #[error("the backup is truncated: copy it again, or use another one")]
    Truncated,
    #[error("the backup is damaged: copy it again, or use another one")]
    Damaged,
    #[error(
        "the backup is from another version of meshd (layout {0}, level {1}): restore it with the \
         version that made it, or a later one"
    )]
    Version(u8, u8),
    #[error(
        "the backup is encrypted, and the key is missing or wrong: give the unlock key that the \
         cluster had when it was made"
    )]
    Key,
}

impl Backup {
    /// Encodes the backup file. Its body is encrypted if the cluster has an unlock key.
    pub(crate) fn encode(&self) -> anyhow::Result<Vec<u8>> {
        let key = self.store.cluster.as_ref().and_then(|cluster| cluster.unlock_key);
        let mut body = rmp_serde::to_vec_named(self)?;
        if let Some(UnlockKey(key)) = key {
            body = RecordCipher::new(&key).seal(ASSOCIATED_DATA, body)?;
        }
        let flags = [LAYOUT, self.store.level.get(), key.is_some().into()];
        let mut file = [MAGIC, &flags, &(body.len() as u64).to_be_bytes(), &body].concat();
        file.extend_from_slice(digest(&SHA256, &file).as_ref());
        anyhow::ensure!(
            file.len() <= BACKUP_BYTES_MAX,
            "the backup would exceed {BACKUP_BYTES_MAX} bytes: remove unused configs and \
             secrets, or copy the state directory"
        );
        Ok(file)
    }

    /// Validates and decodes a backup file.
    pub(crate) fn decode(file: &[u8], key: Option<UnlockKey>) -> Result<Self, BadBackup> {
        use BadBackup::{Damaged, Foreign, Key, Truncated, Version};
        let rest = file.strip_prefix(MAGIC);
        let rest = rest.ok_or(if MAGIC.starts_with(file) { Truncated } else { Foreign })?;
        let (&[layout, level, encrypted], rest) = rest.split_first_chunk().ok_or(Truncated)?;
        if layout != LAYOUT || Level::from(level) > Level::OWN {
            return Err(Version(layout, level));
        }
        let (length, rest) = rest.split_first_chunk().ok_or(Truncated)?;
        let (body, sum) = rest.split_last_chunk::<SHA256_OUTPUT_LEN>().ok_or(Truncated)?;
        if (body.len() as u64) < u64::from_be_bytes(*length) {
            return Err(Truncated);
        }
        if digest(&SHA256, &file[..file.len() - sum.len()]).as_ref() != sum {
            return Err(Damaged);
        }
        let body = if encrypted == 0 {
            Cow::Borrowed(body)
        } else {
            let cipher = RecordCipher::new(&key.ok_or(Key)?.0);
            Cow::Owned(cipher.open(ASSOCIATED_DATA, body).map_err(|_| Key)?)
        };
        // The checksum matches, so a body that does not decode was written by another version.
        rmp_serde::from_slice(&body).map_err(|_| Version(layout, level))
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::{
        command::{Command, InitCluster, NewNode, Proposal},
        model::Role,
    };

    use super::*;

    fn backup(key: Option<UnlockKey>) -> Backup {
        let node = NodeId::from_bits(1);
        let first = NewNode::example(node, Role::Manager, ([192, 0, 2, 1], 2377).into());
        let init = InitCluster { ca_key_pem: "root key".into(), ..InitCluster::example(first) };
        let mut store = Store::default();
        for command in [Command::Init(Box::new(init)), Command::SetUnlockKey(key)] {
            store.apply(store.revision.next().unwrap(), &Proposal { now_ms: 1, command }).unwrap();
        }
        Backup { node, publishes_everywhere: true, publishes_at_routes: true, store }
    }

    #[test]
    fn every_truncation_and_every_changed_byte_is_refused() {
        let file = backup(None).encode().unwrap();
        assert!(Backup::decode(&file, None) == Ok(backup(None)));
        for at in 0..file.len() {
            assert_eq!(Backup::decode(&file[..at], None).err(), Some(BadBackup::Truncated));
            let mut changed = file.clone();
            changed[at] ^= 0x40;
            let error = Backup::decode(&changed, None).err().unwrap();
            match at {
                0..12 => assert_eq!(error, BadBackup::Foreign),
                12 | 13 => assert!(matches!(error, BadBackup::Version(..))),
                // These bytes hold the body's length. Which error results depends on the corrupted
                // length, so accept any.
                15..23 => {}
                _ => assert_eq!(error, BadBackup::Damaged),
            }
        }
    }

    #[test]
    fn a_backup_may_be_as_large_as_a_snapshot() {
        let snapshot = mesh_rpc::Route::Raft(mesh_raft::RpcKind::Snapshot);
        assert_eq!(snapshot.body_limit(), BACKUP_BYTES_MAX);
    }

    #[test]
    fn autolock_encrypts_the_backup() {
        let key = Some(UnlockKey([1; 32]));
        let contains_key = |file: &[u8]| file.windows(8).any(|part| part == b"root key");
        let file = backup(key).encode().unwrap();
        assert!(!contains_key(&file) && contains_key(&backup(None).encode().unwrap()));
        assert!(Backup::decode(&file, key) == Ok(backup(key)));
        for wrong in [None, Some(UnlockKey([2; 32]))] {
            assert_eq!(Backup::decode(&file, wrong).err(), Some(BadBackup::Key));
        }
    }
}
