//! Image events, and the listener that receives them.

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
    /// Docker's name for the action.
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
    /// The image's configuration.
    pub config: &'a Config,
    /// The name that was pulled, pushed, added or removed.
    pub name: Option<&'a Reference>,
}

type Callback = dyn Fn(Event<'_>) + Send + Sync;

/// The callback that receives events, if one is registered.
#[derive(Default)]
pub(super) struct Listener(OnceLock<Box<Callback>>);

impl fmt::Debug for Listener {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("Listener").field(&self.0.get().is_some()).finish()
    }
}

impl Store {
    /// Registers `callback` to receive every event as it happens. The callback must not block or
    /// call the store. Only the first registration takes effect.
    pub fn listen(&self, callback: impl Fn(Event<'_>) + Send + Sync + 'static) {
        let _ = self.0.listener.0.set(Box::new(callback));
    }
}

impl Inner {
    pub(super) fn emit(&self, action: Action, id: Digest, name: Option<&Reference>) {
        if let Some(config) = self.snapshot().configs.get(&id) {
            self.dispatch(Event { action, id, config, name });
        }
    }

    /// Emits an event for each name and each image that was removed.
    pub(super) fn emit_removed(&self, before: &Snapshot, after: &State) {
        for (id, record) in &before.state.images {
            let Some(config) = before.configs.get(id) else { continue };
            let emit = |action, name| self.dispatch(Event { action, id: *id, config, name });
            let remaining = after.images.get(id);
            // As in Docker, names with digests are reported only if the image has no tag.
            let tagged = !record.repo_tags.is_empty();
            for name in if tagged { &record.repo_tags } else { &record.repo_digests } {
                let has = |r: &Record| r.repo_tags.contains(name) || r.repo_digests.contains(name);
                if !remaining.is_some_and(has) {
                    emit(Action::Untag, Some(name));
                }
            }
            if remaining.is_none() {
                emit(Action::Delete, None);
            }
        }
    }

    fn dispatch(&self, event: Event<'_>) {
        if let Some(callback) = self.listener.0.get() {
            callback(event);
        }
    }
}
