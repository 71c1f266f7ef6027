//! What happens to images, for whoever wants to hear of it.

use std::{fmt, sync::OnceLock};

use super::{
    Inner, Snapshot, Store,
    state::{Record, State},
};
use crate::{Config, Digest, Reference};

/// What was done to an image.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[allow(missing_docs, reason = "the verbs of Docker's command line")]
pub enum Action {
    Pull,
    Push,
    Tag,
    Untag,
    Delete,
    Load,
    Save,
}

impl Action {
    /// Docker's word for it.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Pull => "pull",
            Self::Push => "push",
            Self::Tag => "tag",
            Self::Untag => "untag",
            Self::Delete => "delete",
            Self::Load => "load",
            Self::Save => "save",
        }
    }
}

/// Something that happened to an image.
#[derive(Debug, Clone, Copy)]
pub struct Event<'a> {
    /// What was done.
    pub action: Action,
    /// The image.
    pub id: Digest,
    /// What it was made with.
    pub config: &'a Config,
    /// The name that it came or went by, has got or lost.
    pub name: Option<&'a Reference>,
}

type Hear = dyn Fn(Event<'_>) + Send + Sync;

/// Who hears of it, if anybody does.
#[derive(Default)]
pub(super) struct Listener(OnceLock<Box<Hear>>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listener").field(&self.0.get().is_some()).finish()
    }
}

impl Store {
    /// From now on `hear` is told of everything as it happens. It must not wait, nor ask the store.
    /// There is one listener: the first.
    pub fn listen(&self, hear: impl Fn(Event<'_>) + Send + Sync + 'static) {
        let _ = self.0.listener.0.set(Box::new(hear));
    }
}

impl Inner {
    pub(super) fn tell(&self, action: Action, id: Digest, name: Option<&Reference>) {
        if let Some(config) = self.now().configs.get(&id) {
            self.hear(Event { action, id, config, name });
        }
    }

    /// Tells which names are gone, and which images.
    pub(super) fn tell_removed(&self, before: &Snapshot, now: &State) {
        for (id, record) in &before.state.images {
            let Some(config) = before.configs.get(id) else { continue };
            let tell = |action, name| self.hear(Event { action, id: *id, config, name });
            let left = now.images.get(id);
            // As in Docker, digests are names where there is no other.
            let tagged = !record.repo_tags.is_empty();
            for name in if tagged { &record.repo_tags } else { &record.repo_digests } {
                let has = |r: &Record| r.repo_tags.contains(name) || r.repo_digests.contains(name);
                if !left.is_some_and(has) {
                    tell(Action::Untag, Some(name));
                }
            }
            if left.is_none() {
                tell(Action::Delete, None);
            }
        }
    }

    fn hear(&self, event: Event<'_>) {
        if let Some(hear) = self.listener.0.get() {
            hear(event);
        }
    }
}
