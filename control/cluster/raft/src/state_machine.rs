//! The state machine, which is the in-memory store. A snapshot saves the whole store to disk.
//!
//! One thread applies the entries, so that raft's own tasks never wait for the store's lock.
//! openraft counts an entry as applied once it is queued. Proposers and readers wait for the store.

use std::{
    collections::HashSet,
    io,
    sync::{Arc, Weak},
    thread,
    time::Instant,
};

use futures::{Stream, TryStreamExt};
use mesh_control::{command::Command, level::Level, store::Store};
use mesh_types::Revision;
use openraft::{
    EntryPayload, RaftSnapshotBuilder,
    storage::{EntryResponder, RaftStateMachine},
};
use parking_lot::{RwLock, RwLockWriteGuard};
use tokio::sync::{mpsc, oneshot, watch};

use crate::{
    config::{Observe, Timed},
    disk::{Disk, StoredSnapshot, blocking, log_id},
    logins::AtStake,
    roster::Roster,
    types::{
        Answer, CodecError, Entry, Image, LogId, Membership, Reply, Snapshot, SnapshotMeta, Types,
        WriteId,
    },
};

/// How many recent writes are remembered, so that a retried write is not applied twice. A retry
/// comes within seconds, and a leader commits far fewer writes than this in that time.
const DEDUP_WINDOW: usize = 4096;
/// The most entries that wait in memory to be applied. Later ones wait in the log.
const UNAPPLIED_MAX: usize = 64;

pub(crate) type Core = openraft::Raft<Types, Machine>;

type Job = Box<dyn FnOnce(&Shared) + Send>;

#[derive(Debug, Default)]
struct State {
    image: Image,
    /// The ids of the image's recent writes, for fast lookup.
    known: HashSet<WriteId>,
    applied: Option<LogId>,
    membership: Membership,
}

/// After this many entries, the store's lock passes to the waiting readers. During a backlog, the
/// next entry would otherwise take it again before they wake.
const READERS_TURN: u64 = 8;

/// The store, shared between its readers and the state machine.
#[derive(Debug)]
pub(crate) struct Shared {
    state: RwLock<State>,
    pub(crate) roster: RwLock<Roster>,
    revision: watch::Sender<Revision>,
}

impl Shared {
    pub(crate) fn read<R>(&self, f: impl FnOnce(&Store) -> R) -> R {
        f(&self.state.read().image.store)
    }

    fn apply(&self, entry: Entry, disk: &Weak<Disk>) -> Reply {
        let index = entry.log_id.index;
        let is_readers_turn = index.is_multiple_of(READERS_TURN);

        let mut state = self.state.write();
        let logins = match &entry.payload {
            EntryPayload::Normal(write) => AtStake::of(&state.image.store, &write.proposal.command),
            _ => AtStake::default(),
        };
        let former_level = state.image.store.level;
        let reply = state.apply(entry);

        // A new cluster rises before it is initialised, so it has no entries of a former level.
        if state.image.store.level > former_level
            && state.image.store.cluster.is_some()
            && let Some(disk) = disk.upgrade()
        {
            disk.set_rise(index);
        }
        if logins.has_lost_one(&state.image.store)
            && let Some(disk) = disk.upgrade()
        {
            disk.set_has_retired_credential(true);
        }
        if is_readers_turn {
            RwLockWriteGuard::unlock_fair(state);
        }
        reply
    }

    /// The ids of the writes applied, oldest first.
    #[cfg(test)]
    pub(crate) fn writes(&self) -> Vec<WriteId> {
        self.state.read().image.recent.iter().map(|(id, _)| *id).collect()
    }

    /// The log indexes of the applied writes.
    #[cfg(test)]
    pub(crate) fn written_at(&self) -> std::collections::BTreeSet<u64> {
        self.state.read().image.recent.iter().map(|(_, answer)| answer.index).collect()
    }

    pub(crate) fn watch(&self) -> watch::Receiver<Revision> {
        self.revision.subscribe()
    }

    /// Brings the roster up to date, and then announces the store's revision.
    fn notify_watchers(&self) {
        let before = *self.revision.borrow();
        let revision = self.read(|store| {
            let is_current = self.roster.read().is_current(store, before);
            if !is_current {
                let roster = Roster::of(store);
                *self.roster.write() = roster;
            }
            store.revision
        });

        self.revision.send_if_modified(|known| {
            let newer = *known != revision;
            *known = revision;
            newer
        });
    }
}

fn revision_of(id: LogId) -> Revision {
    // This cannot fail, because every u64 is a valid revision.
    Revision::new(id.index).unwrap_or(Revision::MAX)
}

impl State {
    fn apply(&mut self, entry: Entry) -> Reply {
        let id = log_id(&entry);
        let revision = revision_of(id);
        let answer = match entry.payload {
            EntryPayload::Blank => None,
            EntryPayload::Membership(membership) => {
                self.membership = Membership::new(Some(id), membership);
                None
            }
            EntryPayload::Normal(write) => Some(self.write(id.index, revision, write)),
        };
        // Blank and membership entries advance the revision too, so the revision always equals the
        // index of the last applied entry.
        self.image.store.revision = revision;
        self.applied = Some(id);
        Reply(answer)
    }

    fn write(&mut self, index: u64, revision: Revision, write: crate::types::Write) -> Answer {
        if self.known.contains(&write.id)
            && let Some((_, answer)) =
                self.image.recent.iter().rev().find(|(id, _)| *id == write.id)
        {
            return answer.clone();
        }
        let answer = Answer { index, result: self.image.store.apply(revision, &write.proposal) };
        if self.image.recent.len() >= DEDUP_WINDOW
            && let Some((oldest, _)) = self.image.recent.pop_front()
        {
            self.known.remove(&oldest);
        }
        self.known.insert(write.id);
        self.image.recent.push_back((write.id, answer.clone()));
        answer
    }
}

/// openraft's handle on the shared state.
#[derive(Debug, Clone)]
pub(crate) struct Machine {
    shared: Arc<Shared>,
    disk: Arc<Disk>,
    observe: Observe,
    jobs: mpsc::Sender<Job>,
}

impl Machine {
    /// Loads the last snapshot. openraft then reapplies the log entries that follow it.
    pub(crate) fn load(disk: Arc<Disk>, observe: Observe) -> Result<Self, io::Error> {
        let state = match disk.snapshot()? {
            Some(stored) => restore(&stored.meta, &stored.data)?,
            None => State::default(),
        };
        let revision = watch::Sender::new(state.image.store.revision);
        let roster = RwLock::new(Roster::of(&state.image.store));
        let shared = Arc::new(Shared { state: RwLock::new(state), roster, revision });

        let (jobs, mut queue) = mpsc::channel::<Job>(UNAPPLIED_MAX);
        let applied_to = Arc::clone(&shared);
        thread::Builder::new().name("raft-apply".into()).spawn(move || {
            while let Some(job) = queue.blocking_recv() {
                job(&applied_to);
            }
        })?;

        Ok(Self { shared, disk, observe, jobs })
    }

    async fn enqueue(&self, job: impl FnOnce(&Shared) + Send + 'static) -> io::Result<()> {
        self.jobs.send(Box::new(job)).await.map_err(|_| applier_stopped())
    }

    /// Runs `work` on the thread that applies entries, after all that are queued.
    pub(crate) async fn ordered<T: Send + 'static>(
        &self,
        work: impl FnOnce(&Shared) -> T + Send + 'static,
    ) -> io::Result<T> {
        let (done, result) = oneshot::channel();
        self.enqueue(move |shared| drop(done.send(work(shared)))).await?;
        result.await.map_err(|_| applier_stopped())
    }

    pub(crate) fn shared(&self) -> Arc<Shared> {
        Arc::clone(&self.shared)
    }

    /// Applies the `entries` that the snapshot does not include, and returns the resulting store.
    pub(crate) fn replay(self, entries: Vec<Entry>) -> io::Result<Store> {
        let mut state = self.shared.state.write();
        let applied = state.applied.map(|id| id.index);
        for entry in entries.into_iter().filter(|entry| Some(entry.log_id.index) > applied) {
            check_level(&entry)?;
            state.apply(entry);
        }
        Ok(std::mem::take(&mut state.image.store))
    }
}

fn applier_stopped() -> io::Error {
    io::Error::other("applying an entry failed, which is a bug in meshd: see its log")
}

/// Whether a command may remove or replace a secret, a key, a token or a registry login. The other
/// ways to lose a login show only in the store: see [`AtStake`].
fn retires_credential(command: &Command) -> bool {
    match command {
        Command::UpdateService { spec, .. } => spec.task.container.registry_auth.is_some(),
        Command::RemoveSecret { .. }
        | Command::RotateToken { .. }
        | Command::RevokeJoinToken { .. }
        | Command::FinishCaRotation { .. }
        | Command::AdvanceGossipKey { .. }
        | Command::SetUnlockKey(_) => true,
        _ => false,
    }
}

fn raised_level(entry: &Entry) -> Option<Level> {
    let EntryPayload::Normal(write) = &entry.payload else { return None };
    match write.proposal.command {
        Command::RaiseLevel(level) => Some(level),
        _ => None,
    }
}

fn check_level(entry: &Entry) -> io::Result<()> {
    raised_level(entry).map_or(Ok(()), require_supported)
}

/// Encodes a store as snapshot data.
pub(crate) fn snapshot_of(store: Store) -> Result<Vec<u8>, CodecError> {
    encode(&Image { store, ..Image::default() })
}

/// Encodes a snapshot. From level 2, its first byte is the store's level, so that an older release
/// refuses the snapshot instead of dropping the fields that it does not know.
fn encode(image: &Image) -> Result<Vec<u8>, CodecError> {
    let level = image.store.level;
    let mut data = image.encode()?;
    if level > Level::FIRST {
        data.insert(0, level.get());
    }
    Ok(data)
}

fn restore(meta: &SnapshotMeta, data: &[u8]) -> io::Result<State> {
    let (level, image) = match data.split_first() {
        // An encoded `Image` is a msgpack map, whose first byte is at least 0x80. So a lower first
        // byte must be the feature level.
        Some((level @ 2..0x80, image)) => (Level::from(*level), image),
        _ => (Level::FIRST, data),
    };
    require_supported(level)?;

    let image = Image::decode(image).map_err(io::Error::other)?;
    let known = image.recent.iter().map(|(id, _)| *id).collect();
    Ok(State { image, known, applied: meta.last_log_id, membership: meta.last_membership.clone() })
}

/// Rejects a feature level that is higher than this release supports. A manager must not run on a
/// store that it only partly understands.
fn require_supported(level: Level) -> io::Result<()> {
    if level <= Level::OWN {
        return Ok(());
    }
    Err(io::Error::other(format!(
        "the cluster is at level {level}, and this meshd understands {} at most: install the \
         version that the other managers run",
        Level::OWN
    )))
}

/// Decodes a snapshot from another manager.
#[cfg(feature = "fuzz")]
pub(crate) fn fuzz_snapshot(data: &[u8]) -> io::Result<()> {
    restore(&SnapshotMeta::default(), data).map(drop)
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Vec<u8>;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let began = Instant::now();

        // Encode a copy, because encoding takes several times as long, and writes must go on.
        let copy = self.ordered(|shared| {
            let state = shared.state.read();
            let last_membership = state.membership.clone();
            (SnapshotMeta { last_log_id: state.applied, last_membership }, state.image.clone())
        });
        let (meta, image) = copy.await?;

        let stored = blocking(&self.disk, move |disk| {
            let data = encode(&image).map_err(|e| disk.unusable_snapshot(e))?;
            drop(image);
            let stored = StoredSnapshot { meta, data };
            disk.save_snapshot(&stored)?;
            Ok(stored)
        })
        .await?;
        (self.observe)(Timed::Snapshot, began.elapsed());
        Ok(Snapshot { meta: stored.meta, snapshot: stored.data })
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Vec<u8>;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, Membership)> {
        self.ordered(|shared| {
            let state = shared.state.read();
            (state.applied, state.membership.clone())
        })
        .await
    }

    async fn apply<Strm>(&mut self, mut entries: Strm) -> io::Result<()>
    where
        Strm: Stream<Item = Result<EntryResponder<Types>, io::Error>> + Unpin + Send,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            check_level(&entry)?;
            if let EntryPayload::Normal(write) = &entry.payload
                && retires_credential(&write.proposal.command)
            {
                self.disk.set_has_retired_credential(true);
            }

            if raised_level(&entry) > Some(Level::FIRST) {
                self.disk.set_has_risen(true);
            }

            let observe = self.observe;
            // A queued entry must not keep the files locked after raft has stopped.
            let disk = Arc::downgrade(&self.disk);
            self.enqueue(move |shared| {
                let began = Instant::now();
                let reply = shared.apply(entry, &disk);
                observe(Timed::Apply, began.elapsed());

                // Publish the new revision before answering the proposer, because the proposer may
                // read the store immediately.
                shared.notify_watchers();
                if let Some(responder) = responder {
                    responder.send(reply);
                }
            })
            .await?;
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Self> {
        let is_due = force || self.disk.has_risen() || self.disk.is_snapshot_worthwhile();
        // The thread that applies entries may retire a credential at any time, so only a snapshot,
        // which waits for that thread, may clear the mark.
        if !is_due {
            return None;
        }

        self.disk.set_has_risen(false);
        self.disk.set_has_retired_credential(false);
        Some(self.clone())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, data: Vec<u8>) -> io::Result<()> {
        let stored = StoredSnapshot { meta: meta.clone(), data };
        let disk = Arc::clone(&self.disk);

        self.ordered(move |shared| -> io::Result<()> {
            let state = restore(&stored.meta, &stored.data)?;
            disk.save_snapshot(&stored)?;

            // The old store is freed after the lock is released.
            let _old = std::mem::replace(&mut *shared.state.write(), state);
            shared.notify_watchers();
            Ok(())
        })
        .await?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let stored = blocking(&self.disk, Disk::snapshot).await?;
        Ok(stored.map(|stored| Snapshot { meta: stored.meta, snapshot: stored.data }))
    }
}
