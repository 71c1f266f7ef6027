//! The events of this node's containers and images. Every node records its own, whatever its role,
//! and does not share them with other nodes. A manager also has a [`Feed`] of the cluster's events.

use std::{collections::VecDeque, sync::Arc};

use jiff::Timestamp;
use mesh_api as api;
use mesh_control::events::{EventLog, Number};
use mesh_image::{Action, Event, Store as Images};
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::image_fields::labels;

/// How many events are remembered.
const HISTORY_MAX: usize = 1024;

/// The node's most recent events.
#[derive(Debug)]
pub struct LocalEvents {
    history: Mutex<VecDeque<Arc<api::Event>>>,
    /// The sequence number that the next event will get.
    next: watch::Sender<u64>,
}

impl Default for LocalEvents {
    fn default() -> Self {
        Self { history: Mutex::default(), next: watch::Sender::new(0) }
    }
}

impl mesh_volume::Listener for LocalEvents {
    fn changed(&self, volume: &str, action: &str) {
        let attributes = [("driver".to_owned(), "local".to_owned())].into();
        self.record("volume", action, volume.to_owned(), attributes);
    }

    fn used(&self, volume: &str, action: &str, user: &str) {
        let id = user.parse().map_or_else(|_| user.to_owned(), mesh_types::TaskId::container_id);
        let attributes = [("driver".into(), "local".into()), ("container".into(), id)];
        self.record("volume", action, volume.to_owned(), attributes.into());
    }
}

impl LocalEvents {
    /// Records an event with the current time. `kind` and `action` use Docker's names.
    pub fn record(&self, kind: &str, action: impl Into<String>, id: String, attributes: api::Map) {
        let (now, action) = (Timestamp::now(), action.into());
        let is_container = kind == "container";
        let event = api::Event {
            kind: kind.to_owned(),
            // Old Docker clients read `status`, `id` and `from` instead of `action` and `actor`.
            status: action.clone(),
            id: id.clone(),
            from: attributes.get("image").filter(|_| is_container).cloned().unwrap_or_default(),
            action,
            actor: api::Actor { id, attributes },
            scope: "local".to_owned(),
            time: now.as_second(),
            time_nano: i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX),
        };
        let mut history = self.history.lock();
        if history.len() >= HISTORY_MAX {
            history.pop_front();
        }
        history.push_back(Arc::new(event));
        // Increment `next` while the history is locked. Readers derive sequence numbers from `next`
        // and the history's length, so both must change together.
        self.next.send_modify(|next| *next += 1);
    }

    /// Records all future events of this image store.
    pub fn subscribe_to(self: &Arc<Self>, images: &Images) {
        let events = Arc::clone(self);
        images.listen(move |event| {
            let (id, name) = image(&event);
            let mut attributes = labels(event.config);
            attributes.insert("name".to_owned(), name);
            events.record("image", event.action.name(), id, attributes);
        });
    }

    /// All remembered events, oldest first.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<api::Event>> {
        self.history.lock().iter().cloned().collect()
    }

    /// Returns a receiver of the next event's sequence number, which changes with each new event.
    pub(crate) fn watch(&self) -> watch::Receiver<u64> {
        self.next.subscribe()
    }

    /// The sequence number of the oldest event in the history.
    pub(crate) fn oldest(&self) -> u64 {
        let history = self.history.lock();
        *self.next.borrow() - history.len() as u64
    }

    /// Returns the events from sequence number `position` on. If some have already dropped out of
    /// the history, the error says how many.
    pub(crate) fn since(&self, position: u64) -> Result<Vec<Arc<api::Event>>, u64> {
        let history = self.history.lock();
        let oldest = *self.next.borrow() - history.len() as u64;
        let skip = position.checked_sub(oldest).ok_or(oldest.saturating_sub(position))?;
        Ok(history.iter().skip(usize::try_from(skip).unwrap_or(usize::MAX)).cloned().collect())
    }
}

/// The id and the name that Docker reports in an image event.
fn image(event: &Event<'_>) -> (String, String) {
    match (event.action, event.name) {
        // Pull and push events use the name that was requested.
        (Action::Pull | Action::Push, Some(name)) => (name.to_string(), name.familiar_name()),
        (_, Some(name)) => (event.id.to_string(), name.to_string()),
        (_, None) => (event.id.to_string(), event.id.to_string()),
    }
}

/// A manager's history of cluster events, and a way to wait for new events.
#[derive(Debug, Clone)]
pub struct Feed {
    /// The history.
    pub log: Arc<Mutex<EventLog>>,
    /// The sequence number that the next event will get. The channel closes when this node stops
    /// being a manager.
    pub next: watch::Receiver<Number>,
}

impl Feed {
    pub(crate) fn with_log<T>(&self, read: impl FnOnce(&EventLog) -> T) -> T {
        read(&self.log.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_remembered_in_order() {
        let events = LocalEvents::default();
        for number in 0..HISTORY_MAX + 5 {
            events.record("container", "start", number.to_string(), api::Map::new());
        }
        assert_eq!((events.oldest(), *events.watch().borrow()), (5, HISTORY_MAX as u64 + 5));
        assert_eq!(events.since(0), Err(5));
        let last = events.since(HISTORY_MAX as u64 + 3).unwrap();
        let ids: Vec<_> = last.iter().map(|event| event.id.clone()).collect();
        assert_eq!(ids, [(HISTORY_MAX + 3).to_string(), (HISTORY_MAX + 4).to_string()]);
        assert!(events.since(HISTORY_MAX as u64 + 5).unwrap().is_empty());
    }
}
