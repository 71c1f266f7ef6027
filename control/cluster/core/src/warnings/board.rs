//! Produces events when warnings begin and end. A warning must be seen in two polls in a row, so a
//! brief one produces no event.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{Revision, ServiceId, spec::Labels};

use super::{of_nodes, of_service, services::is_starting, warning::Warning};
use crate::{
    events::{Action, Event, EventKind},
    store::{ObjectId, Store},
};

/// The warnings at the last poll.
#[derive(Debug, Default)]
pub struct Board {
    polled: Option<Revision>,
    /// The current warnings of each service, and the nodes' warnings under the key `None`. Each
    /// warning's `bool` says whether its event has been sent.
    ///
    /// Every poll checks the services in this map. So a service with starting tasks is listed even
    /// if it has no warnings, because a task can hang without any change to the store.
    seen: BTreeMap<Option<ServiceId>, BTreeMap<Warning, bool>>,
}

impl Board {
    /// Whether no event can occur until the store changes.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.seen.is_empty()
    }

    /// Returns the events since the last poll. Warnings are recomputed only for objects that
    /// changed or already have warnings.
    pub fn poll(&mut self, store: &Store, now_ms: u64) -> Vec<Event> {
        let changes = self.polled.replace(store.revision).and_then(|at| store.changes(at));
        let mut sources: BTreeSet<Option<ServiceId>> = self.seen.keys().copied().collect();
        let mut nodes_changed = changes.is_none();
        for change in changes.into_iter().flatten() {
            match change {
                ObjectId::Node(_) => nodes_changed = true,
                ObjectId::Service(id) => sources.extend([Some(id)]),
                ObjectId::Task(id) => sources.extend(store.tasks.get(&id).map(|t| Some(t.service))),
                ObjectId::Network(_) => sources.extend([None]),
                ObjectId::Secret(_) | ObjectId::Attachment(_) => {}
            }
        }
        if nodes_changed {
            sources.extend(store.services.keys().copied().map(Some).chain([None]));
        }
        // A service was removed. The network policy rules of other services may still name it, so
        // check those services again.
        if sources.iter().flatten().any(|id| !store.services.contains_key(id)) {
            sources
                .extend(store.services.values().filter(|it| it.has_policy).map(|it| Some(it.id)));
        }
        let mut events = Vec::new();
        for source in sources {
            let found = match source.map(|id| store.services.get(&id)) {
                None => of_nodes(store, None),
                Some(Some(service)) => of_service(store, service, now_ms),
                Some(None) => Vec::new(),
            };
            let mut before = self.seen.remove(&source).unwrap_or_default();
            if source.is_some_and(|id| store.tasks.of(id).any(is_starting)) {
                self.seen.insert(source, BTreeMap::new());
            }
            for warning in found {
                let announced = before.remove(&warning);
                if announced == Some(false) {
                    events.push(warning.event(Action::Create, now_ms));
                }
                self.seen.entry(source).or_default().insert(warning, announced.is_some());
            }
            let ended = before.into_iter().filter(|(_, announced)| *announced);
            events.extend(ended.map(|(warning, _)| warning.event(Action::Remove, now_ms)));
        }
        events
    }
}

impl Warning {
    /// The event for this warning's beginning or end.
    #[must_use]
    pub fn event(&self, action: Action, at_ms: u64) -> Event {
        let mut attributes = Labels::from([("text".to_owned(), self.text.clone())]);
        attributes
            .extend(self.service.iter().map(|(_, name)| ("service".to_owned(), name.clone())));
        let names: Vec<&str> = self.nodes.iter().map(|(_, name)| name.as_str()).collect();
        attributes.extend((!names.is_empty()).then(|| ("node".to_owned(), names.join(","))));
        Event { at_ms, kind: EventKind::Warning, action, id: self.kind.clone(), attributes }
    }
}
