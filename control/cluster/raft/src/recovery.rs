//! Starts a new raft group of one voter from an existing store, after the quorum was lost.
//!
//! [`stage`] writes the group's first snapshot, the *seed*, into a file beside the old log. The
//! file's name contains the new voter number. The old log stays usable until raft starts under that
//! number and replaces the log with the seed. The seed is deleted last, so the next start repeats a
//! replacement that a crash interrupted.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, DirBuilder, File},
    io,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use mesh_control::store::Store;
use mesh_files::Replacement;
use mesh_types::NodeNumber;
use openraft::RaftLogReader as _;

use crate::{
    RaftConfig,
    disk::{self, Disk, DiskError, StoredSnapshot, cannot_open},
    encryption::RecordCipher,
    log::LogStore,
    state_machine::{self, Machine},
    types::{LogId, Member, Membership, SnapshotMeta, Vote, decode, encode},
};

const SEED: &str = "seed";
/// The first term of the raft group that a recovery creates. It need not exceed the old group's
/// terms, because the two groups have no voter number in common.
const TERM: u64 = 1;
/// A raft node that was just stopped releases its files within this time.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(10);

fn path(dir: &Path, voter: NodeNumber) -> PathBuf {
    dir.join(format!("{SEED}.{voter}"))
}

/// Reads the store of a stopped raft node. Every log entry is applied, even if this node does not
/// know that it was committed: the former leader may already have reported it to a client as
/// successful.
///
/// # Errors
/// The files are missing, damaged or in use.
pub async fn salvage(config: &RaftConfig) -> io::Result<Store> {
    let config = config.clone();
    let open = move || {
        install(&config.dir, config.number, &config.data_key)?;
        let disk = Arc::new(open_released(&config)?);
        io::Result::Ok((Machine::load(Arc::clone(&disk), config.observe)?, disk))
    };
    let (machine, disk) = tokio::task::spawn_blocking(open).await??;
    let entries = LogStore { disk }.try_get_log_entries(..).await?;
    tokio::task::spawn_blocking(move || machine.replay(entries)).await?
}

fn open_released(config: &RaftConfig) -> Result<Disk, DiskError> {
    let began = Instant::now();
    loop {
        let opened = Disk::resume(&config.dir, &config.data_key);
        let Err(DiskError::Open { source, .. }) = &opened else { return opened };
        let is_locked =
            matches!(source.downcast_ref(), Some(redb::DatabaseError::DatabaseAlreadyOpen));
        if !is_locked || began.elapsed() > RELEASE_TIMEOUT {
            return opened;
        }
        std::thread::sleep(Duration::from_millis(10));
    }
}

/// Writes the first snapshot of a new raft group durably to disk. This function blocks.
///
/// The group's only voter is `config.number`, which must be a number that no node has used before.
/// The new log continues after the store's revision.
///
/// # Errors
/// The snapshot cannot be written. The old log is untouched.
pub fn stage(config: &RaftConfig, store: Store) -> Result<(), DiskError> {
    let path = path(&config.dir, config.number);
    let write = || -> Result<(), Box<dyn std::error::Error + Send + Sync>> {
        let (me, member) = (config.number.get(), Member { address: config.address });
        let last = Some(LogId::new_term_index(TERM, store.revision.get()));
        let membership =
            openraft::Membership::new(vec![BTreeSet::from([me])], BTreeMap::from([(me, member)]))?;
        let meta =
            SnapshotMeta { last_log_id: last, last_membership: Membership::new(last, membership) };
        let snapshot = StoredSnapshot { meta, data: state_machine::snapshot_of(store)? };
        let ciphertext = RecordCipher::new(&config.data_key).seal(SEED, encode(&snapshot)?)?;
        DirBuilder::new().recursive(true).mode(0o700).create(&config.dir)?;
        // All attempts use the same temporary file, so that failed attempts do not pile up.
        Ok(Replacement::of(&path).via(config.dir.join(SEED)).mode(0o600).write(&ciphertext)?)
    };
    write().map_err(|error| cannot_open(&path, error))
}

/// Replaces the log by the snapshot that [`stage`] prepared for this voter, if there is one.
pub(crate) fn install(dir: &Path, voter: NodeNumber, key: &[u8; 32]) -> Result<(), DiskError> {
    let path = path(dir, voter);
    let failed = |error: io::Error| cannot_open(&path, error);
    let ciphertext = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        read => read.map_err(failed)?,
    };
    let plain = RecordCipher::new(key).open(SEED, &ciphertext);
    let plain = plain.map_err(|error| cannot_open(&path, error))?;
    let snapshot: StoredSnapshot = decode(&plain).map_err(|error| cannot_open(&path, error))?;
    for removed in [
        fs::remove_file(dir.join(disk::FILE)),
        fs::remove_file(dir.join(disk::COMMITTED)),
        fs::remove_dir_all(dir.join(disk::LOG_DIR)),
    ] {
        match removed {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(failed(error)),
            _ => {}
        }
    }
    let disk = Disk::open(dir, key)?;
    disk.save_snapshot(&snapshot)?;
    disk.meta().save_vote(&Vote::new(TERM, voter.get()))?;
    if let Some(last) = &snapshot.meta.last_log_id {
        disk.meta().save_purged(last)?;
    }
    // Sync the removal. If the staged snapshot reappeared after a power cut, it would be installed
    // again and erase all later writes.
    fs::remove_file(&path).and_then(|()| File::open(dir)?.sync_all()).map_err(failed)
}
