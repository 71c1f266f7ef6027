//! Who needs what. Nothing here outlives the process.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
};

use jiff::Timestamp;
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, OwnedMutexGuard, watch},
};

use super::Inner;
use crate::{Digest, Image, Progress};

#[derive(Debug, Default)]
pub(super) struct Holds {
    next: u64,
    /// Who uses an image.
    images: BTreeMap<(Digest, u64), Holder>,
    /// When images were let go, since somebody looked.
    released: BTreeMap<Digest, Timestamp>,
    /// What pulls need or make: layers by the digest of their archive, and blobs.
    content: BTreeMap<Digest, (usize, Arc<Slot>)>,
}

/// Who uses an image.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Holder {
    pub(super) name: String,
    /// It runs no more.
    pub(super) ended: bool,
}

/// Where pulls of the same content meet: one of them does the work.
#[derive(Debug)]
pub(super) struct Slot {
    working: Arc<AsyncMutex<()>>,
    /// How far the one that works is.
    pub(super) progress: watch::Sender<Progress>,
}

impl Slot {
    /// Waits until nobody else works on the content, and shows meanwhile how far they are.
    pub(super) async fn turn(&self, show: impl Fn(&Progress)) -> OwnedMutexGuard<()> {
        let mut theirs = self.progress.subscribe();
        let mut turn = pin!(self.working.clone().lock_owned());
        loop {
            tokio::select! {
                biased;
                turn = &mut turn => return turn,
                Ok(()) = theirs.changed() => show(&theirs.borrow_and_update()),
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

    /// Somebody who uses the image, one who runs if there is any.
    pub(super) fn holder(&self, id: Digest) -> Option<Holder> {
        let holders = self.images.range((id, 0)..=(id, u64::MAX)).map(|(_, holder)| holder);
        holders.min_by_key(|holder| holder.ended).cloned()
    }

    pub(super) fn uses(&self) -> BTreeMap<Digest, usize> {
        let mut uses = BTreeMap::new();
        self.images.keys().for_each(|(id, _)| *uses.entry(*id).or_default() += 1);
        uses
    }

    /// When each image was used last that was since this was asked before.
    pub(super) fn take_uses(&mut self) -> BTreeMap<Digest, Timestamp> {
        let mut uses = std::mem::take(&mut self.released);
        let now = Timestamp::now();
        uses.extend(self.images.keys().map(|(id, _)| (*id, now)));
        uses
    }

    pub(super) fn is_claimed(&self, content: Digest) -> bool {
        self.content.contains_key(&content)
    }
}

/// Keeps an image on the node while it lives.
#[derive(Debug)]
pub struct Hold {
    pub(super) store: Arc<Inner>,
    pub(super) key: (Digest, u64),
}

impl Hold {
    /// The image that is held.
    pub fn image(&self) -> Option<Image> {
        self.store.image(&self.store.now(), self.key.0)
    }

    /// Whoever holds the image has ended: a person may now remove it by force.
    pub fn ended(&self) {
        if let Some(holder) = self.store.holds().images.get_mut(&self.key) {
            holder.ended = true;
        }
    }
}

impl Drop for Hold {
    fn drop(&mut self) {
        let mut holds = self.store.holds();
        holds.images.remove(&self.key);
        holds.released.insert(self.key.0, Timestamp::now());
    }
}

/// What one pull needs, kept until no part of it runs any more. A pull that ends without an image
/// leaves nothing that only it needed.
#[derive(Debug)]
pub(super) struct Claim {
    pub(super) store: Arc<Inner>,
    content: Mutex<Vec<Digest>>,
    kept: AtomicBool,
}

impl Claim {
    pub(super) fn new(store: Arc<Inner>) -> Arc<Self> {
        Arc::new(Self { store, content: Mutex::default(), kept: AtomicBool::new(false) })
    }

    /// From now on the content stays, if it is there.
    pub(super) fn take(&self, content: Digest) -> Arc<Slot> {
        let mut holds = self.store.holds();
        let (count, slot) = holds.content.entry(content).or_insert_with(|| {
            let (working, progress) = (Arc::default(), watch::Sender::default());
            (0, Arc::new(Slot { working, progress }))
        });
        *count += 1;
        self.content.lock().unwrap_or_else(PoisonError::into_inner).push(content);
        slot.clone()
    }

    /// The image is in the store, and keeps its content itself.
    pub(super) fn keep(&self) {
        self.kept.store(true, Ordering::Relaxed);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let content = self.content.get_mut().unwrap_or_else(PoisonError::into_inner);
        let content = std::mem::take(content);
        let mut holds = self.store.holds();
        for digest in &content {
            if let Some((count, _)) = holds.content.get_mut(digest) {
                *count -= 1;
                if *count == 0 {
                    holds.content.remove(digest);
                }
            }
        }
        drop(holds);
        if self.kept.load(Ordering::Relaxed) {
            return;
        }
        let store = self.store.clone();
        let sweep = move || {
            if let Err(error) = store.sweep(&content) {
                tracing::warn!(%error, "what a pull left stays until the next start");
            }
        };
        // Without a runtime the process ends, and its successor sweeps.
        if let Ok(runtime) = Handle::try_current() {
            runtime.spawn_blocking(sweep);
        }
    }
}
