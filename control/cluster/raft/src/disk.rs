//! A manager's persistent state. One database holds the vote, the purge point and the snapshot. The
//! log ([`crate::log`]) and the commit index have their own files.
//!
//! Every record is encrypted ([`crate::encryption`]). Every commit that raft relies on is durable
//! when it returns: it uses `Durability::Immediate` with two-phase commit, which a power cut
//! between two syncs cannot roll back. Only the commit index is not synced, because it is just a
//! hint for the next start.

use std::{
    fs::{DirBuilder, File, OpenOptions},
    io,
    os::unix::fs::{DirBuilderExt, FileExt, OpenOptionsExt},
    path::{Path, PathBuf},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
};

use openraft::entry::RaftEntry;
use parking_lot::Mutex;
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable as _, TableDefinition, TableHandle,
    backends::FileBackend,
};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

use crate::{
    encryption::{CipherError, RecordCipher},
    log::Log,
    types::{CodecError, Entry, LogId, SnapshotMeta, Vote, decode, encode},
};

pub(crate) const FILE: &str = "raft.redb";
const TABLE: TableDefinition<'static, &str, &[u8]> = TableDefinition::new("meta");
const VOTE: &str = "vote";
const PURGED: &str = "purged";
const SNAPSHOT: &str = "snapshot";
/// The index of the entry that last raised the level. Release 0.5 does not read this key.
const RISE: &str = "rise";
/// A database key that is written once the log's directory has been created. From then on, a
/// missing directory means that the log was lost, which is an error.
const HAS_LOG: &str = "log";
/// The directory of the log's files.
pub(crate) const LOG_DIR: &str = "log";
/// The file of the commit index.
pub(crate) const COMMITTED: &str = "committed";
/// A snapshot of this size costs so little that it is never put off.
const CHEAP_SNAPSHOT_BYTES: u64 = 1 << 20;

/// Why the store on disk cannot be used.
#[derive(Debug, Error)]
pub enum DiskError {
    /// The directory or a file cannot be opened.
    #[error("{path}: {source}")]
    Open {
        /// The directory or file.
        path: PathBuf,
        /// The underlying error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// This node was a raft member before, but its state is missing.
    #[error(
        "{path} is gone, so this manager has lost its vote and the entries that it acknowledged, \
         and must not continue under its old number. Remove it on another manager (`node rm \
         --force`), run `swarm leave --force` here, and join again"
    )]
    Lost {
        /// The missing file or directory.
        path: PathBuf,
    },
    /// Reading or writing the log failed.
    #[error("{path}: {source}")]
    Log {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: io::Error,
    },
    /// Reading or writing the database failed.
    #[error("{path}: {source}")]
    Database {
        /// The file.
        path: PathBuf,
        /// The underlying error.
        source: Box<redb::Error>,
    },
    /// A record cannot be decrypted or encrypted.
    #[error(
        "{path}: {record} cannot be read: {source}. The store is not loaded. Remove this manager \
         from the cluster on another manager and join again, or restore a backup"
    )]
    Undecryptable {
        /// The file.
        path: PathBuf,
        /// The record's name.
        record: String,
        /// The underlying error.
        source: CipherError,
    },
    /// A record or a log file has invalid content.
    #[error("{path}: {record}: {why}")]
    Malformed {
        /// The file.
        path: PathBuf,
        /// The record's name.
        record: String,
        /// What is wrong with the record.
        why: String,
    },
}

impl From<DiskError> for io::Error {
    fn from(error: DiskError) -> Self {
        Self::other(error)
    }
}

/// A snapshot as it is stored and sent.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(crate) struct StoredSnapshot {
    pub(crate) meta: SnapshotMeta,
    #[serde(with = "bytes_field")]
    pub(crate) data: Vec<u8>,
}

/// Serializes a `Vec<u8>` as msgpack `bin`, not as an array of numbers.
pub(crate) mod bytes_field {
    use bytes::Bytes;
    use serde::{Deserialize, Deserializer, Serializer};

    pub(crate) fn serialize<S: Serializer>(data: &[u8], to: S) -> Result<S::Ok, S::Error> {
        to.serialize_bytes(data)
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(from: D) -> Result<Vec<u8>, D::Error> {
        Bytes::deserialize(from).map(Vec::from)
    }
}

/// The database that holds the vote, the id of the last purged log entry, and the snapshot. Its
/// methods block.
#[derive(Debug)]
pub(crate) struct Meta {
    path: PathBuf,
    db: Database,
    cipher: Arc<RecordCipher>,
}

/// All of a manager's persistent state.
#[derive(Debug)]
pub(crate) struct Disk {
    log: Log,
    committed: File,
    /// The last entry of the newest snapshot that was saved since the disk was opened.
    newest_snapshot: Mutex<Option<LogId>>,
    /// The size of the saved snapshot.
    snapshot_bytes: AtomicU64,
    has_retired_credential: AtomicBool,
    has_risen: AtomicBool,
    /// See [`Self::unpurged_rise`].
    rise: Mutex<Option<u64>>,
    /// This field is dropped last, so that the database's file lock is held until the log's writer
    /// thread has exited.
    meta: Arc<Meta>,
}

pub(crate) fn cannot_open(
    path: &Path,
    source: impl Into<Box<dyn std::error::Error + Send + Sync>>,
) -> DiskError {
    DiskError::Open { path: path.to_owned(), source: source.into() }
}

/// Opens a file, and creates it with owner-only permissions if it does not exist.
pub(crate) fn open_private(path: &Path) -> Result<File, DiskError> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).create(true).truncate(false).mode(0o600);
    options.open(path).map_err(|error| cannot_open(path, error))
}

impl Disk {
    /// Opens existing state and validates every record. The database must exist and not be empty.
    pub(crate) fn resume(dir: &Path, key: &[u8; 32]) -> Result<Self, DiskError> {
        let path = dir.join(FILE);
        match std::fs::metadata(&path) {
            Ok(file) if file.len() > 0 => Self::open(dir, key),
            Ok(_) => Err(DiskError::Lost { path }),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Err(DiskError::Lost { path }),
            Err(error) => Err(cannot_open(&path, error)),
        }
    }

    /// Opens or creates the state, and validates every record.
    pub(crate) fn open(dir: &Path, key: &[u8; 32]) -> Result<Self, DiskError> {
        let created = DirBuilder::new().recursive(true).mode(0o700).create(dir);
        created.map_err(|error| cannot_open(dir, error))?;
        let path = dir.join(FILE);
        let db = redb::Builder::new()
            .set_cache_size(4 << 20)
            .create_with_backend(FileBackend::new(open_private(&path)?))
            .map_err(|error| cannot_open(&path, error))?;
        let cipher = Arc::new(RecordCipher::new(key));
        let meta = Arc::new(Meta { path, db, cipher: Arc::clone(&cipher) });
        meta.refuse_earlier_layout()?;
        // An empty transaction creates the table, so that reads always find it.
        meta.write(|_| Ok(()))?;
        let _: Option<Vote> = meta.get(VOTE)?;
        let snapshot: Option<StoredSnapshot> = meta.get(SNAPSHOT)?;
        let snapshot_bytes = AtomicU64::new(snapshot.map_or(0, |saved| saved.data.len() as u64));
        let purged: Option<LogId> = meta.get(PURGED)?;
        let rise = Mutex::new(meta.get(RISE)?);
        let has_log = meta.get::<()>(HAS_LOG)?.is_some();
        let log = Log::open(&dir.join(LOG_DIR), cipher, purged, !has_log)?;
        let committed = open_private(&dir.join(COMMITTED))?;
        // Sync the directory too. Otherwise a power cut could lose a new file, together with the
        // votes or log entries in it.
        File::open(dir).and_then(|d| d.sync_all()).map_err(|error| cannot_open(dir, error))?;
        if !has_log {
            meta.put(HAS_LOG, &())?;
        }
        Ok(Self {
            meta,
            log,
            committed,
            newest_snapshot: Mutex::default(),
            snapshot_bytes,
            has_retired_credential: AtomicBool::new(false),
            has_risen: AtomicBool::new(false),
            rise,
        })
    }

    pub(crate) fn log(&self) -> &Log {
        &self.log
    }

    pub(crate) fn meta(&self) -> &Arc<Meta> {
        &self.meta
    }

    /// Saves the commit index without a sync. It survives a crash of this process. If a power cut
    /// loses it, the leader sends it again.
    pub(crate) fn save_committed(&self, committed: &LogId) -> Result<(), DiskError> {
        let mut ciphertext = self.meta.encrypt(COMMITTED, encode(committed))?;
        let mut out = (ciphertext.len() as u32).to_le_bytes().to_vec();
        out.append(&mut ciphertext);
        self.committed.write_all_at(&out, 0).map_err(|source| DiskError::Log {
            path: self.meta.path.with_file_name(COMMITTED),
            source,
        })
    }

    /// Returns the saved commit index, or `None` if it is missing or unreadable.
    pub(crate) fn committed(&self) -> Option<LogId> {
        let mut length = [0; 4];
        self.committed.read_exact_at(&mut length, 0).ok()?;
        // A valid record has about fifty bytes. Cap the length, so that a corrupt length prefix
        // cannot cause a huge allocation.
        let mut ciphertext = vec![0; usize::try_from(u32::from_le_bytes(length)).ok()?.min(4096)];
        self.committed.read_exact_at(&mut ciphertext, 4).ok()?;
        self.meta.decrypt(COMMITTED, &ciphertext).ok()
    }

    /// Saves a snapshot, unless a newer one is saved already.
    ///
    /// A follower can install the leader's snapshot while it is still building its own. The log is
    /// then purged up to the leader's snapshot, so the follower could not restart from the older.
    pub(crate) fn save_snapshot(&self, snapshot: &StoredSnapshot) -> Result<(), DiskError> {
        let mut newest = self.newest_snapshot.lock();
        if snapshot.meta.last_log_id < *newest {
            return Ok(());
        }

        // A restart does not apply the rise again once a snapshot includes it.
        if let Some(index) = self.unpurged_rise() {
            self.meta.put(RISE, &index)?;
        }
        self.meta.put(SNAPSHOT, snapshot)?;
        *newest = snapshot.meta.last_log_id;
        self.snapshot_bytes.store(snapshot.data.len() as u64, Ordering::Relaxed);
        self.log.reset_snapshot_bytes();
        Ok(())
    }

    pub(crate) fn snapshot(&self) -> Result<Option<StoredSnapshot>, DiskError> {
        self.meta.get(SNAPSHOT)
    }

    /// Returns the error for a store that cannot be encoded as a snapshot.
    pub(crate) fn unusable_snapshot(&self, error: CodecError) -> DiskError {
        self.meta.malformed(SNAPSHOT, error)
    }

    /// Whether the log has grown by the size of the last snapshot. With snapshots at fixed
    /// intervals, filling a store would cost the square of its size.
    pub(crate) fn is_snapshot_worthwhile(&self) -> bool {
        let cost = self.snapshot_bytes.load(Ordering::Relaxed);
        cost <= self.bytes_since_snapshot().max(CHEAP_SNAPSHOT_BYTES)
            || self.has_retired_credential()
    }

    pub(crate) fn has_retired_credential(&self) -> bool {
        self.has_retired_credential.load(Ordering::Relaxed)
    }

    /// Only a snapshot takes a credential out of the log, so any is worthwhile while this is set.
    pub(crate) fn set_has_retired_credential(&self, has_one: bool) {
        self.has_retired_credential.store(has_one, Ordering::Relaxed);
    }

    /// Whether the level has risen since the last snapshot. A snapshot must follow, so that no
    /// restart replays the entries of the former level.
    pub(crate) fn has_risen(&self) -> bool {
        self.has_risen.load(Ordering::Relaxed)
    }

    pub(crate) fn set_has_risen(&self, has_risen: bool) {
        self.has_risen.store(has_risen, Ordering::Relaxed);
    }

    /// The index of the entry that last raised the level of an existing cluster, while the log
    /// still has it. The log must be purged up to there, so that no new manager replays the
    /// entries of the former level.
    pub(crate) fn unpurged_rise(&self) -> Option<u64> {
        let index = (*self.rise.lock())?;
        let purged = self.log.log_state().last_purged_log_id;

        purged.is_none_or(|purged| purged.index < index).then_some(index)
    }

    pub(crate) fn set_rise(&self, index: u64) {
        *self.rise.lock() = Some(index);
    }

    /// Bytes appended since the last snapshot.
    pub(crate) fn bytes_since_snapshot(&self) -> u64 {
        self.log.bytes_since_snapshot()
    }
}

impl Meta {
    pub(crate) fn vote(&self) -> Result<Option<Vote>, DiskError> {
        self.get(VOTE)
    }

    pub(crate) fn save_vote(&self, vote: &Vote) -> Result<(), DiskError> {
        self.put(VOTE, vote)
    }

    pub(crate) fn save_purged(&self, upto: &LogId) -> Result<(), DiskError> {
        self.put(PURGED, upto)
    }

    /// Fails if the database has a `log` table, in which earlier versions kept the raft log. This
    /// version cannot read that table, and ignoring it would lose its entries.
    fn refuse_earlier_layout(&self) -> Result<(), DiskError> {
        let txn = self.db.begin_read().map_err(|e| self.database_error(e))?;
        let mut tables = txn.list_tables().map_err(|e| self.database_error(e))?;
        if tables.any(|table| table.name() == "log") {
            return Err(self.malformed(
                "the log",
                "it was written by an earlier version of meshd: run `swarm leave --force` here, \
                 remove this node on another manager, and join again",
            ));
        }
        Ok(())
    }

    fn database_error(&self, error: impl Into<redb::Error>) -> DiskError {
        DiskError::Database { path: self.path.clone(), source: Box::new(error.into()) }
    }

    fn malformed(&self, record: &str, why: impl ToString) -> DiskError {
        let (path, record) = (self.path.clone(), record.to_owned());
        DiskError::Malformed { path, record, why: why.to_string() }
    }

    fn cipher_error(&self, record: &str) -> impl Fn(CipherError) -> DiskError {
        let (path, record) = (self.path.clone(), record.to_owned());
        move |source| DiskError::Undecryptable {
            path: path.clone(),
            record: record.clone(),
            source,
        }
    }

    fn encrypt(
        &self,
        record: &str,
        plain: Result<Vec<u8>, CodecError>,
    ) -> Result<Vec<u8>, DiskError> {
        let plain = plain.map_err(|e| self.malformed(record, e))?;
        self.cipher.seal(record, plain).map_err(self.cipher_error(record))
    }

    fn decrypt<T: DeserializeOwned>(
        &self,
        record: &str,
        ciphertext: &[u8],
    ) -> Result<T, DiskError> {
        let plain = self.cipher.open(record, ciphertext).map_err(self.cipher_error(record))?;
        decode(&plain).map_err(|e| self.malformed(record, e))
    }

    fn write(
        &self,
        change: impl FnOnce(&mut redb::Table<'_, &str, &[u8]>) -> Result<(), redb::StorageError>,
    ) -> Result<(), DiskError> {
        let mut txn = self.db.begin_write().map_err(|e| self.database_error(e))?;
        txn.set_durability(Durability::Immediate).map_err(|e| self.database_error(e))?;
        txn.set_two_phase_commit(true);
        {
            let mut table = txn.open_table(TABLE).map_err(|e| self.database_error(e))?;
            change(&mut table).map_err(|e| self.database_error(e))?;
        }
        txn.commit().map_err(|e| self.database_error(e))
    }

    fn put<T: Serialize>(&self, key: &str, value: &T) -> Result<(), DiskError> {
        let ciphertext = self.encrypt(key, encode(value))?;
        self.write(|table| table.insert(key, ciphertext.as_slice()).map(drop))
    }

    fn get<T: DeserializeOwned>(&self, key: &str) -> Result<Option<T>, DiskError> {
        let txn = self.db.begin_read().map_err(|e| self.database_error(e))?;
        let table = txn.open_table(TABLE).map_err(|e| self.database_error(e))?;
        let value = table.get(key).map_err(|e| self.database_error(e))?;
        value.map(|ciphertext| self.decrypt(key, ciphertext.value())).transpose()
    }
}

/// Runs a blocking disk operation on tokio's blocking thread pool.
pub(crate) async fn blocking<T: Send + 'static>(
    disk: &Arc<Disk>,
    work: impl FnOnce(&Disk) -> Result<T, DiskError> + Send + 'static,
) -> io::Result<T> {
    let disk = Arc::clone(disk);
    tokio::task::spawn_blocking(move || work(&disk))
        .await
        .map_err(io::Error::other)?
        .map_err(Into::into)
}

/// Returns the log id of an entry.
pub(crate) fn log_id(entry: &Entry) -> LogId {
    entry.log_id()
}
