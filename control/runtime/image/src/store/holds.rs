//! Tracks which images and content are in use. None of this state is persisted.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::{Duration, Instant},
};

use jiff::Timestamp;
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch},
};

use super::{Inner, state::Holder};
use crate::{Digest, Image, Progress};

#[derive(Debug, Default)]
pub(super) struct Holds {
    next: u64,
    /// The containers, tasks and operations that use each image. The key is the image's id and a
    /// number that identifies the [`Hold`].
    images: BTreeMap<(Digest, u64), Holder>,
    /// See [`Store::reserve`](super::Store::reserve).
    pub(super) reserved: BTreeMap<Digest, String>,
    /// When each image was last in use, that is, when a [`Hold`] on it was last dropped.
    /// `take_uses` empties this map.
    released: BTreeMap<Digest, Timestamp>,
    /// The layers and blobs that running pulls need or create, each with the number of [`Claim`]s
    /// that protect it from removal. Layers are keyed by diff id, and blobs by digest.
    content: BTreeMap<Digest, (usize, Arc<Slot>)>,
    /// The layers and blobs that are kept for a retry after their pull ended with a registry error.
    /// The value is the time of the error.
    retained: BTreeMap<Digest, Instant>,
}

/// Coordinates concurrent pulls of the same image or layer, so that only one of them does the work.
#[derive(Debug)]
pub(super) struct Slot {
    working: Arc<AsyncMutex<()>>,
    /// The progress of the pull that holds the lock.
    pub(super) progress: watch::Sender<Progress>,
}

impl Slot {
    /// Waits until no other pull works on this image or layer, and locks it. While waiting, passes
    /// the other pull's progress to `report`.
    pub(super) async fn lock(&self, report: impl Fn(&Progress)) -> OwnedMutexGuard<()> {
        let mut updates = self.progress.subscribe();
        let mut lock = pin!(self.working.clone().lock_owned());
        loop {
            tokio::select! {
                biased;
                lock = &mut lock => return lock,
                Ok(()) = updates.changed() => report(&updates.borrow_and_update()),
            }
        }
    }
}

impl Holds {
    pub(super) fn add(&mut self, id: Digest, holder: &str) -> (Digest, u64) {
        self.next += 1;
        let holder = Holder { name: holder.to_owned(), ended: false };
        self.images.insert((id, self.next), holder);
        (id, self.next)
    }

    /// Returns a container, task or operation that uses the image, preferring one that is still
    /// running. A reservation counts as a user that has stopped.
    pub(super) fn holder(&self, id: Digest) -> Option<Holder> {
        let holders = self.images.range((id, 0)..=(id, u64::MAX)).map(|(_, holder)| holder);
        let reserved =
            self.reserved.get(&id).map(|name| Holder { name: name.clone(), ended: true });
        reserved.iter().chain(holders).min_by_key(|holder| holder.ended).cloned()
    }

    pub(super) fn uses(&self) -> BTreeMap<Digest, usize> {
        let mut uses = BTreeMap::new();
        self.images.keys().for_each(|(id, _)| *uses.entry(*id).or_default() += 1);
        for id in self.reserved.keys() {
            uses.entry(*id).or_insert(1);
        }
        uses
    }

    /// Returns the last-use time of each image that was used since the previous call.
    pub(super) fn take_uses(&mut self) -> BTreeMap<Digest, Timestamp> {
        let mut uses = std::mem::take(&mut self.released);
        let now = Timestamp::now();
        uses.extend(self.images.keys().map(|(id, _)| (*id, now)));
        uses
    }

    pub(super) fn is_claimed(&self, content: Digest) -> bool {
        self.content.contains_key(&content)
    }

    /// Whether a running pull needs this layer or blob, or it is kept for the retry of a failed
    /// pull.
    pub(super) fn is_needed(&self, content: Digest) -> bool {
        self.is_claimed(content) || self.retained.contains_key(&content)
    }

    /// Keeps the layers and blobs of a failed pull for a retry, until they belong to an image or
    /// expire.
    pub(super) fn retain(&mut self, content: impl Iterator<Item = Digest>) {
        self.retained.extend(content.map(|digest| (digest, Instant::now())));
    }

    pub(super) fn retains_any(&self) -> bool {
        !self.retained.is_empty()
    }

    /// Stops keeping the content of pulls that failed at least `age` ago. Returns whether there was
    /// any.
    pub(super) fn expire(&mut self, age: Duration) -> bool {
        let before = self.retained.len();
        self.retained.retain(|_, since| since.elapsed() < age);
        self.retained.len() < before
    }
}

/// Keeps an image on the node until this value is dropped.
#[derive(Debug)]
pub struct Hold {
    pub(super) store: Arc<Inner>,
    pub(super) key: (Digest, u64),
}

impl Hold {
    /// The image that is held.
    pub fn image(&self) -> Option<Image> {
        self.store.image(&self.store.snapshot(), self.key.0)
    }

    /// Records that the container or task that uses the image has stopped, so that a user can
    /// remove the image by force.
    pub fn ended(&self) {
        if let Some(holder) = self.store.holds.lock().images.get_mut(&self.key) {
            holder.ended = true;
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut holds = self.store.holds.lock();
        holds.images.remove(&self.key);
        holds.released.insert(self.key.0, Timestamp::now());
    }
}

/// Protects the layers and blobs of one pull from removal, until the pull and its unpacking threads
/// have all stopped. If the pull ends without an image, whatever only this pull needed is removed.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) store: Arc<Inner>,
    content: Mutex<Vec<Digest>>,
    committed: AtomicBool,
}

impl Claim {
    pub(super) fn new(store: Arc<Inner>) -> Arc<Self> {
        Arc::new(Self { store, content: Mutex::default(), committed: AtomicBool::new(false) })
    }

    /// Protects a layer or blob from removal while this claim exists. It need not be in the store
    /// yet.
    pub(super) fn add(&self, content: Digest) -> Arc<Slot> {
        let mut holds = self.store.holds.lock();
        let (count, slot) = holds.content.entry(content).or_insert_with(|| {
            let (working, progress) = (Arc::default(), watch::Sender::default());
            (0, Arc::new(Slot { working, progress }))
        });
        *count += 1;
        self.content.lock().push(content);
        slot.clone()
    }

    /// Marks the pull as successful. The claimed layers and blobs now belong to an image, so
    /// dropping the claim will not remove them.
    pub(super) fn commit(&self) {
        self.committed.store(true, Ordering::Relaxed);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let content = self.content.get_mut();
        let content = std::mem::take(content);
        let mut holds = self.store.holds.lock();
        let is_committed = self.committed.load(Ordering::Relaxed);
        for digest in &content {
            if is_committed {
                holds.retained.remove(digest);
            }
            if let Some((count, _)) = holds.content.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    holds.content.remove(digest);
                }
            }
        }
        drop(holds);
        if is_committed {
            return;
        }
        let store = self.store.clone();
        let sweep = move || {
            if let Err(error) = store.sweep(&content) {
                tracing::warn!(%error, "cannot remove a pull's leftovers until the next start");
            }
        };
        // If there is no tokio runtime, the daemon is exiting. It then cleans up at its next start.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(sweep);
        }
    }
}
