//! The node's identity on disk: `identity/` in the state directory, with `key.pem`, `cert.pem`,
//! `ca.pem`, `node.json` and, after a renewal, `spare.pem`.
//!
//! The files change atomically: a new directory is written and then renamed into place. A crash
//! leaves the old or the new identity, never a key without its certificate. With autolock, the
//! private key and the key for data at rest are stored encrypted in `keys.sealed` instead: see
//! [`Lock`].

mod lock;

use std::{
    collections::BTreeSet,
    fs::{self, File, OpenOptions},
    io::{self, Write},
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::SystemTime,
};

use base64::{Engine, engine::general_purpose::STANDARD};
use mesh_control::model::{Role, RootId};
use mesh_types::{ClusterId, NodeId, NodeNumber};
use serde::{Deserialize, Serialize};
use thiserror::Error;
use zeroize::Zeroizing;

pub use self::lock::Lock;
use crate::{self as pki, PkiError, Subject, tls};

/// Why the identity cannot be used.
#[derive(Debug, Error)]
pub enum IdentityError {
    /// A file system operation failed.
    #[error("{path}: {source}")]
    Io {
        /// The file or directory.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// A file exists, but its content is invalid.
    #[error("{path}: {why}; leave the cluster by force on this node and join again")]
    Malformed {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong with the content.
        why: String,
    },
}

/// This node's ids, certificates and keys.
#[derive(Clone)]
pub struct Identity {
    /// The node's id.
    pub node: NodeId,
    /// The node's number.
    pub number: NodeNumber,
    /// The node's raft voter number, if it is a manager.
    pub voter: NodeNumber,
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The role in the node's certificate.
    pub role: Role,
    /// The cluster's root certificate, PEM. During a root rotation, the string holds the old root
    /// and then the new root.
    pub ca_pem: String,
    /// The node's certificate, PEM. During a root rotation, the new root's cross-signed certificate
    /// is appended, because not every node trusts the new root yet.
    pub cert_pem: String,
    /// The node's private key, PEM (PKCS #8).
    pub key_pem: Zeroizing<String>,
    /// The certificate that the last renewal replaced, followed by its key, PEM. It may be empty.
    /// See [`Identity::valid_at`].
    pub spare_pem: Zeroizing<String>,
    /// Encrypts the raft log and other data at rest. This key never leaves the node.
    pub data_key: [u8; 32],
    /// Whether `key_pem` and `data_key` are encrypted on disk, and whether they are available in
    /// memory.
    pub lock: Lock,
}

impl std::fmt::Debug for Identity {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Identity")
            .field("node", &self.node)
            .field("number", &self.number)
            .field("cluster", &self.cluster)
            .field("role", &self.role)
            .finish_non_exhaustive()
    }
}

/// The content of `node.json`.
#[derive(Serialize, Deserialize)]
struct NodeFile {
    node: NodeId,
    number: NodeNumber,
    #[serde(default)]
    voter: Option<NodeNumber>,
    cluster: ClusterId,
    role: Role,
    /// The key for data at rest. `None` with autolock, which stores it encrypted in the file
    /// `keys.sealed` instead.
    data_key: Option<String>,
}

const KEY: &str = "key.pem";
const ENCRYPTED_KEYS: &str = "keys.sealed";
const SPARE: &str = "spare.pem";
const CERT: &str = "cert.pem";
const CA: &str = "ca.pem";
const NODE: &str = "node.json";

struct IdentityDirs {
    current: PathBuf,
    new: PathBuf,
    old: PathBuf,
}

fn identity_dirs(state_dir: &Path) -> IdentityDirs {
    IdentityDirs {
        current: state_dir.join("identity"),
        new: state_dir.join("identity.new"),
        old: state_dir.join("identity.old"),
    }
}

fn io_at(path: &Path) -> impl FnOnce(io::Error) -> IdentityError {
    let path = path.to_owned();
    move |source| IdentityError::Io { path, source }
}

/// Generates a random [`Identity::data_key`], which encrypts the raft log and other data at rest.
///
/// # Errors
/// [`IdentityError::Io`] if the system's random source fails.
pub fn fresh_data_key() -> Result<[u8; 32], IdentityError> {
    use ring::rand::{SecureRandom, SystemRandom};
    let mut key = [0; 32];
    SystemRandom::new()
        .fill(&mut key)
        .map_err(|_| io_at(Path::new("/dev/urandom"))(io::Error::other("no random bytes")))?;
    Ok(key)
}

impl Identity {
    /// Loads the identity from disk. Returns `None` if this node is not in a cluster.
    ///
    /// # Errors
    /// [`IdentityError`]. An incomplete or inconsistent identity is an error, never `None`.
    pub fn load(state_dir: &Path) -> Result<Option<Self>, IdentityError> {
        let IdentityDirs { current, old, new } = identity_dirs(state_dir);
        // `save` moves the current directory aside and then moves the new one into place. If it
        // crashed in between, restore the previous identity.
        if !current.exists() && old.exists() {
            fs::rename(&old, &current).map_err(io_at(&current))?;
        }
        if !current.exists() {
            return Ok(None);
        }
        let read = |name: &str| {
            let path = current.join(name);
            fs::read_to_string(&path).map(Zeroizing::new).map_err(io_at(&path))
        };
        let malformed =
            |name: &str, why: String| IdentityError::Malformed { path: current.join(name), why };
        let file: NodeFile =
            serde_json::from_str(&read(NODE)?).map_err(|e| malformed(NODE, e.to_string()))?;
        let (key_pem, data_key, lock) = match &file.data_key {
            None => {
                (Zeroizing::default(), [0; 32], Lock::Locked(read(ENCRYPTED_KEYS)?.to_string()))
            }
            Some(data_key) => {
                let data_key = STANDARD
                    .decode(data_key)
                    .ok()
                    .and_then(|key| <[u8; 32]>::try_from(key).ok())
                    .ok_or_else(|| {
                        malformed(NODE, "the data key is not 32 bytes of base64".into())
                    })?;
                (read(KEY)?, data_key, Lock::Off)
            }
        };
        let identity = Self {
            node: file.node,
            number: file.number,
            voter: file.voter.unwrap_or(file.number),
            cluster: file.cluster,
            role: file.role,
            ca_pem: read(CA)?.to_string(),
            cert_pem: read(CERT)?.to_string(),
            key_pem,
            spare_pem: read(SPARE).unwrap_or_default(),
            data_key,
            lock,
        };
        identity.check().map_err(|e| malformed(CERT, e))?;
        // Remove the temporary directories of an interrupted `save`, because they may hold
        // unencrypted keys. A failure is ignored here, since the next `save` reports it.
        let _ = (remove_dir(&old), remove_dir(&new));
        Ok(Some(identity))
    }

    /// Checks that the certificate matches the node's id, role and cluster. Also checks that it
    /// matches the private key, unless autolock still has that key encrypted.
    pub(crate) fn check(&self) -> Result<(), String> {
        let text = |e: PkiError| e.to_string();
        let cert = pki::parse_pem(&self.cert_pem).map_err(text)?;
        pki::parse_pems(&self.ca_pem).map_err(text)?;
        let subject = pki::subject(&cert).map_err(text)?;
        let expected = Subject { node: self.node, role: self.role, cluster: self.cluster };
        if subject != expected {
            return Err(format!("the certificate identifies {subject:?}, not {expected:?}"));
        }
        if self.is_locked() {
            return Ok(());
        }
        let key = pki::public_key(&self.key_pem).map_err(text)?;
        if pki::PublicKey::of(&cert).map_err(text)? != key {
            return Err(format!("{CERT} does not match the key in {KEY}"));
        }
        Ok(())
    }

    /// Persists the identity atomically.
    ///
    /// # Errors
    /// [`IdentityError`]. A complete identity that was on disk is never left half replaced.
    pub fn save(&self, state_dir: &Path) -> Result<(), IdentityError> {
        let IdentityDirs { current, new, old } = identity_dirs(state_dir);
        self.check().map_err(|why| IdentityError::Malformed { path: current.clone(), why })?;
        let encrypted = self.encrypted_keys().map_err(io_at(&current))?;
        private_dir(state_dir)?;
        remove_dir(&new)?;
        private_dir(&new)?;
        let file = NodeFile {
            node: self.node,
            number: self.number,
            voter: Some(self.voter),
            cluster: self.cluster,
            role: self.role,
            data_key: encrypted.is_none().then(|| STANDARD.encode(self.data_key)),
        };
        let json = serde_json::to_string_pretty(&file)
            .map_err(|e| io_at(&new.join(NODE))(io::Error::other(e)))?;
        match &encrypted {
            Some(encrypted) => write(&new.join(ENCRYPTED_KEYS), encrypted)?,
            None => write(&new.join(KEY), &self.key_pem)?,
        }
        if encrypted.is_none() && !self.spare_pem.is_empty() {
            write(&new.join(SPARE), &self.spare_pem)?;
        }
        write(&new.join(CERT), &self.cert_pem)?;
        write(&new.join(CA), &self.ca_pem)?;
        write(&new.join(NODE), &json)?;
        sync(&new)?;
        if current.exists() {
            remove_dir(&old)?;
            fs::rename(&current, &old).map_err(io_at(&old))?;
        }
        fs::rename(&new, &current).map_err(io_at(&current))?;
        sync(state_dir)?;
        remove_dir(&old)
    }

    /// Deletes the identity from disk. Does nothing if there is none.
    ///
    /// # Errors
    /// [`IdentityError::Io`].
    pub fn remove(state_dir: &Path) -> Result<(), IdentityError> {
        let IdentityDirs { current, new, old } = identity_dirs(state_dir);
        for dir in [new, old, current] {
            remove_dir(&dir)?;
        }
        if state_dir.exists() { sync(state_dir) } else { Ok(()) }
    }

    /// Returns the roots that this node trusts, and the root among them that signed its
    /// certificate.
    #[must_use]
    pub fn roots(&self) -> (BTreeSet<RootId>, Option<RootId>) {
        let roots = pki::parse_pems(&self.ca_pem).unwrap_or_default();
        let leaf = pki::parse_pem(&self.cert_pem);
        let issuer = leaf.ok().and_then(|leaf| tls::issuer(&leaf, &roots));
        (roots.iter().map(|root| pki::digest(root)).collect(), issuer)
    }

    /// Whether the certificate has expired.
    #[must_use]
    pub fn expired(&self, now: SystemTime) -> bool {
        let validity = pki::parse_pem(&self.cert_pem).and_then(|cert| pki::validity(&cert));
        validity.is_ok_and(|(_, end)| now > end)
    }

    /// Returns the subject of the node's certificate.
    #[must_use]
    pub fn subject(&self) -> Subject {
        Subject { node: self.node, role: self.role, cluster: self.cluster }
    }
}

fn private_dir(path: &Path) -> Result<(), IdentityError> {
    fs::DirBuilder::new().recursive(true).mode(0o700).create(path).map_err(io_at(path))
}

fn remove_dir(path: &Path) -> Result<(), IdentityError> {
    match fs::remove_dir_all(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => Err(io_at(path)(error)),
        _ => Ok(()),
    }
}

fn write(path: &Path, text: &str) -> Result<(), IdentityError> {
    let mut options = OpenOptions::new();
    options.write(true).create_new(true).mode(0o600);
    let mut file = options.open(path).map_err(io_at(path))?;
    file.write_all(text.as_bytes()).and_then(|()| file.sync_all()).map_err(io_at(path))
}

fn sync(dir: &Path) -> Result<(), IdentityError> {
    File::open(dir).and_then(|dir| dir.sync_all()).map_err(io_at(dir))
}

#[cfg(test)]
mod tests {
    use std::{os::unix::fs::PermissionsExt, time::Duration};

    use super::*;

    fn identity() -> Identity {
        let (cluster, node) = (ClusterId::from_bits(1), NodeId::from_bits(2));
        let now = SystemTime::now();
        let root = pki::Root::generate(cluster, now).unwrap();
        let key_pem = pki::generate_key().unwrap();
        let subject = Subject { node, role: Role::Manager, cluster };
        let public = pki::public_key(&key_pem).unwrap();
        let cert_pem = root.sign(subject, &public, Duration::from_secs(7200), now).unwrap();
        Identity {
            node,
            number: NodeNumber::new(3).unwrap(),
            voter: NodeNumber::new(7).unwrap(),
            spare_pem: Zeroizing::default(),
            cluster,
            role: Role::Manager,
            ca_pem: root.cert_pem,
            cert_pem,
            key_pem,
            data_key: fresh_data_key().unwrap(),
            lock: Lock::Off,
        }
    }

    fn dir(name: &str) -> PathBuf {
        let dir =
            std::env::temp_dir().join(format!("meshd-identity-{}-{name}", std::process::id()));
        let _ = fs::remove_dir_all(&dir);
        dir
    }

    #[test]
    fn an_identity_is_saved_privately_loaded_and_removed() {
        let dir = dir("lasts");
        assert!(Identity::load(&dir).unwrap().is_none());
        let mut saved = identity();
        saved.save(&dir).unwrap();
        saved.data_key = [5; 32];
        saved.save(&dir).unwrap();
        let loaded = Identity::load(&dir).unwrap().unwrap();
        assert_eq!(loaded.subject(), saved.subject());
        assert_eq!((loaded.number, loaded.voter), (saved.number, saved.voter));
        assert_eq!((loaded.key_pem, loaded.data_key), (saved.key_pem, [5; 32]));
        let mode = |path: PathBuf| fs::metadata(path).unwrap().permissions().mode() & 0o777;
        assert_eq!(mode(dir.join("identity")), 0o700);
        assert_eq!(mode(dir.join("identity/key.pem")), 0o600);
        Identity::remove(&dir).unwrap();
        Identity::remove(&dir).unwrap();
        assert!(Identity::load(&dir).unwrap().is_none());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_certificate_is_renewed_between_half_and_four_fifths_of_its_life() {
        let identity = identity();
        let (from, to) = pki::validity(&pki::parse_pem(&identity.cert_pem).unwrap()).unwrap();
        let lifetime = to.duration_since(from).unwrap();
        assert!(!identity.renewal_due(from + lifetime.mul_f64(0.49)));
        assert!(identity.renewal_due(from + lifetime.mul_f64(0.81)));
        assert!(!identity.expired(to) && identity.expired(to + Duration::from_secs(1)));
    }

    #[test]
    fn a_crash_between_the_renames_leaves_the_old_identity() {
        let dir = dir("crash");
        identity().save(&dir).unwrap();
        fs::rename(dir.join("identity"), dir.join("identity.old")).unwrap();
        assert!(Identity::load(&dir).unwrap().is_some());
        fs::remove_dir_all(&dir).unwrap();
    }

    #[test]
    fn a_key_without_its_certificate_is_refused() {
        let dir = dir("torn");
        identity().save(&dir).unwrap();
        fs::write(dir.join("identity/key.pem"), pki::generate_key().unwrap().as_bytes()).unwrap();
        let error = Identity::load(&dir).unwrap_err().to_string();
        assert!(error.contains("does not match the key"), "{error}");
        fs::remove_file(dir.join("identity/key.pem")).unwrap();
        assert!(Identity::load(&dir).is_err());
        fs::remove_dir_all(&dir).unwrap();
    }
}
