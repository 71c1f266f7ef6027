//! Records the history of a register.

use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use crate::{Action, Operation};

/// Records the operations of all clients of one register.
#[derive(Debug)]
pub struct Recorder<V> {
    events: AtomicU64,
    operations: Mutex<Vec<Operation<V>>>,
}

impl<V> Default for Recorder<V> {
    fn default() -> Self {
        Self { events: AtomicU64::new(0), operations: Mutex::new(Vec::new()) }
    }
}

impl<V> Recorder<V> {
    /// Call this just before an operation starts. Pass the returned time to [`Self::answered`] or
    /// [`Self::unanswered`].
    pub fn call(&self) -> u64 {
        self.events.fetch_add(1, Ordering::SeqCst)
    }

    /// Records an operation. Call this just after its response arrived.
    pub fn answered(&self, called: u64, action: Action<V>) {
        let answered = Some(self.events.fetch_add(1, Ordering::SeqCst));
        self.push(Operation { called, answered, action });
    }

    /// Records an operation whose outcome is unknown. Callers may skip this for a read, because a
    /// read cannot have changed the register.
    pub fn unanswered(&self, called: u64, action: Action<V>) {
        self.push(Operation { called, answered: None, action });
    }

    fn push(&self, operation: Operation<V>) {
        self.operations.lock().push(operation);
    }

    /// Returns the recorded history.
    #[must_use]
    pub fn into_operations(self) -> Vec<Operation<V>> {
        self.operations.into_inner()
    }
}
