//! One container in memory: its latest version, and the lock that puts its changes in order.

use std::sync::{
    Arc,
    atomic::{AtomicBool, AtomicUsize},
};

use mesh_local::{Container, Phase, Refusal};
use tokio::sync::{Mutex, MutexGuard, watch};

use super::error::ContainerError;

/// A container's state in memory. Readers get the last published version, and never wait for a
/// change in progress.
pub(super) struct Slot {
    pub(super) latest: watch::Sender<Arc<Container>>,
    /// Set once the container is completely removed and its name is free.
    pub(super) removed: watch::Sender<bool>,
    /// Whether a change has taken effect that could not be written to disk.
    pub(super) is_unsaved: AtomicBool,
    /// How many restart requests are in progress.
    pub(super) restarts: AtomicUsize,
    changing: Mutex<()>,
}

/// An exclusive lock on a container, with a `draft` copy to modify. Readers see the changes only
/// once the draft is published. Dropping the lock before that discards them.
pub(super) struct Edit<'a> {
    pub(super) slot: &'a Slot,
    pub(super) draft: Container,
    _changing: MutexGuard<'a, ()>,
}

impl Slot {
    pub(super) fn new(container: Container) -> Self {
        let latest = watch::Sender::new(Arc::new(container));
        Self {
            latest,
            removed: watch::Sender::new(false),
            is_unsaved: false.into(),
            restarts: 0.into(),
            changing: Mutex::new(()),
        }
    }

    pub(super) fn get(&self) -> Arc<Container> {
        Arc::clone(&self.latest.borrow())
    }

    pub(super) async fn edit(&self) -> Edit<'_> {
        let changing = self.changing.lock().await;
        Edit { slot: self, draft: Container::clone(&self.get()), _changing: changing }
    }

    /// Like [`Self::edit`], but first waits until the container has finished starting, since a
    /// start in progress could miss the edit.
    ///
    /// # Errors
    /// The container is being removed.
    pub(super) async fn edit_settled(&self) -> Result<Edit<'_>, ContainerError> {
        loop {
            self.until(|container| container.state.phase != Phase::Starting).await;
            let edit = self.edit().await;
            match edit.draft.state.phase {
                Phase::Starting => {}
                Phase::Removing => return Err(edit.refuse(Refusal::Removing)),
                _ => return Ok(edit),
            }
        }
    }

    /// Waits until the container meets the condition or is removed.
    pub(super) async fn until(&self, condition: impl Fn(&Container) -> bool) -> Arc<Container> {
        let mut latest = self.latest.subscribe();
        let matching =
            async move { latest.wait_for(move |it| condition(it)).await.map(|it| Arc::clone(&it)) };
        tokio::select! {
            Ok(container) = matching => container,
            () = self.until_removed() => self.get(),
        }
    }

    pub(super) async fn until_removed(&self) {
        // This cannot fail, since `self` holds the sender.
        let _ = self.removed.subscribe().wait_for(|removed| *removed).await;
    }
}

impl Edit<'_> {
    pub(super) fn refuse(&self, refusal: Refusal) -> ContainerError {
        ContainerError::Refused { name: self.draft.name.clone(), refusal }
    }
}
