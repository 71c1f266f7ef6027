//! Publishes values without waking readers needlessly.

use tokio::sync::watch;

/// Publishes a value if it differs from the last, and returns whether it does.
pub(crate) fn update<T: PartialEq>(channel: &watch::Sender<T>, new: T) -> bool {
    channel.send_if_modified(|value| std::mem::replace(value, new) != *value)
}
