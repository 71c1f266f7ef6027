//! What happened on this node alone: to its containers and images. It is known here, whatever the
//! node's role, and to nobody else.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
};

use jiff::Timestamp;
use mesh_api as api;
use mesh_image::{Action, Event, Store as Images};
use tokio::sync::watch;

use crate::images::labels;

/// So many are remembered.
const KEPT: usize = 1024;

/// The latest of it.
#[derive(Debug)]
pub struct LocalEvents {
    history: Mutex<VecDeque<Arc<api::Event>>>,
    /// The number of the next event.
    next: watch::Sender<u64>,
}

impl Default for LocalEvents {
    fn default() -> Self {
        Self { history: Mutex::default(), next: watch::Sender::new(0) }
    }
}

impl LocalEvents {
    fn history(&self) -> MutexGuard<'_, VecDeque<Arc<api::Event>>> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds one that happened now. `kind` and `action` are Docker's words.
    pub fn tell(&self, kind: &str, action: impl Into<String>, id: String, attributes: api::Map) {
        let (now, action) = (Timestamp::now(), action.into());
        let of_container = kind == "container";
        let event = api::Event {
            kind: kind.to_owned(),
            // Clients of long ago read these.
            status: action.clone(),
            id: id.clone(),
            from: attributes.get("image").filter(|_| of_container).cloned().unwrap_or_default(),
            action,
            actor: api::Actor { id, attributes },
            scope: "local".to_owned(),
            time: now.as_second(),
            time_nano: i64::try_from(now.as_nanosecond()).unwrap_or(i64::MAX),
        };
        let mut history = self.history();
        if history.len() >= KEPT {
            history.pop_front();
        }
        history.push_back(Arc::new(event));
        // Within the lock: who reads the number finds the event.
        self.next.send_modify(|next| *next += 1);
    }

    /// Tells from now on what happens to these images.
    pub fn hear_of(self: &Arc<Self>, images: &Images) {
        let events = Arc::clone(self);
        images.listen(move |event| {
            let (id, name) = image(&event);
            let mut attributes = labels(event.config);
            attributes.insert("name".to_owned(), name);
            events.tell("image", event.action.name(), id, attributes);
        });
    }

    /// All that is remembered, the oldest first.
    #[must_use]
    pub fn all(&self) -> Vec<Arc<api::Event>> {
        self.history().iter().cloned().collect()
    }

    /// Follows the number of the next one.
    pub(super) fn watch(&self) -> watch::Receiver<u64> {
        self.next.subscribe()
    }

    /// The number of the oldest that is remembered.
    pub(super) fn oldest(&self) -> u64 {
        let history = self.history();
        *self.next.borrow() - history.len() as u64
    }

    /// Those from a number on; else how many of them are forgotten.
    pub(super) fn from(&self, place: u64) -> Result<Vec<Arc<api::Event>>, u64> {
        let history = self.history();
        let oldest = *self.next.borrow() - history.len() as u64;
        let skip = place.checked_sub(oldest).ok_or(oldest.saturating_sub(place))?;
        Ok(history.iter().skip(usize::try_from(skip).unwrap_or(usize::MAX)).cloned().collect())
    }
}

/// What Docker calls the image of an event: its id, and its name.
fn image(event: &Event<'_>) -> (String, String) {
    match (event.action, event.name) {
        // What comes and goes has the name that was asked for.
        (Action::Pull | Action::Push, Some(name)) => (name.to_string(), name.familiar_name()),
        (_, Some(name)) => (event.id.to_string(), name.to_string()),
        (_, None) => (event.id.to_string(), event.id.to_string()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_latest_are_remembered_in_order() {
        let events = LocalEvents::default();
        for number in 0..KEPT + 5 {
            events.tell("container", "start", number.to_string(), api::Map::new());
        }
        assert_eq!((events.oldest(), *events.watch().borrow()), (5, KEPT as u64 + 5));
        assert_eq!(events.from(0), Err(5));
        let last = events.from(KEPT as u64 + 3).unwrap();
        let ids: Vec<_> = last.iter().map(|event| event.id.clone()).collect();
        assert_eq!(ids, [(KEPT + 3).to_string(), (KEPT + 4).to_string()]);
        assert!(events.from(KEPT as u64 + 5).unwrap().is_empty());
    }
}
