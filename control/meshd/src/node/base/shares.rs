//! Places for work that cannot be taken back once it has begun, such as a run of a hook.
//!
//! A service that is alone leaves a reserve. Each further one leaves the same fraction of what it
//! finds free, and one that has no place gets any that is free.

use std::{
    collections::BTreeMap,
    sync::{Arc, Weak},
};

use parking_lot::Mutex;
use tokio::sync::watch;

/// A limited number of places. `K` tells the services apart.
pub(crate) struct Shares<K> {
    assured: usize,
    reserve: usize,
    held: watch::Sender<BTreeMap<K, usize>>,
    /// Each service's waiters stand in line, so a freed place wakes only the first of each.
    lines: Mutex<BTreeMap<K, Weak<tokio::sync::Mutex<()>>>>,
}

impl<K: Ord + Clone> Shares<K> {
    /// One service gets up to `assured` places, and a quarter more are in reserve.
    pub(crate) fn new(assured: usize) -> Self {
        Self::with_reserve(assured, assured.div_ceil(4))
    }

    pub(crate) fn with_reserve(assured: usize, reserve: usize) -> Self {
        Self { assured, reserve, held: watch::Sender::default(), lines: Mutex::default() }
    }

    pub(crate) fn try_take(&self, service: &K) -> Option<Place<K>> {
        let mut has_room = false;
        self.held.send_if_modified(|held| {
            let free = self.assured + self.reserve - held.values().sum::<usize>();
            let own = held.get(service).copied().unwrap_or(0);
            has_room = own * self.reserve < free * self.assured;
            if has_room {
                *held.entry(service.clone()).or_default() += 1;
            }
            false
        });
        has_room.then(|| Place { held: self.held.clone(), service: service.clone() })
    }

    pub(crate) async fn take(&self, service: &K) -> Place<K> {
        let line = self.line(service);
        let _first = line.lock().await;

        let mut freed = self.held.subscribe();
        loop {
            if let Some(place) = self.try_take(service) {
                return place;
            }
            let _ = freed.changed().await;
        }
    }

    fn line(&self, service: &K) -> Arc<tokio::sync::Mutex<()>> {
        let mut lines = self.lines.lock();
        lines.retain(|_, line| line.strong_count() > 0);

        let line = lines.get(service).and_then(Weak::upgrade).unwrap_or_default();
        lines.insert(service.clone(), Arc::downgrade(&line));
        line
    }
}

/// One of the places. Dropping it frees it.
pub(crate) struct Place<K: Ord> {
    held: watch::Sender<BTreeMap<K, usize>>,
    service: K,
}

impl<K: Ord> Drop for Place<K> {
    fn drop(&mut self) {
        self.held.send_modify(|held| {
            if let Some((service, count @ 2..)) = held.remove_entry(&self.service) {
                held.insert(service, count - 1);
            }
        });
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    #[test]
    fn a_service_at_its_share_waits_and_another_does_not() {
        let shares = Shares::new(16);
        let mut places = Vec::from_iter(std::iter::from_fn(|| shares.try_take(&"greedy")));
        assert_eq!(places.len(), 16);

        let mut waiting = Box::pin(shares.take(&"greedy"));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(shares.take(&"modest").now_or_never().is_some());

        places.pop();
        assert!(waiting.now_or_never().is_some());
    }
}
