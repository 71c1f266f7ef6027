//! Lowers the backends' loads by the flows that were removed without the engine.
//!
//! Only the engine can change a load, and a round may keep it busy for seconds. The counts add up
//! here meanwhile, so that at most one request for them waits among the driver's other requests.
//! If the daemon dies first, a load stays too high until its backend is removed.

use std::{collections::BTreeMap, mem, sync::Arc};

use mesh_driver::dataplane::Handle;
use mesh_linux::Engine;
use mesh_types::EndpointId;
use parking_lot::Mutex;

use crate::threads;

/// For each backend, the number of removed flows that its load still includes.
#[derive(Default)]
pub(crate) struct EndedFlows(Mutex<BTreeMap<EndpointId, u64>>);

impl EndedFlows {
    /// Counts one ended flow for each of `backends`, without waiting for the engine.
    pub(super) fn count(self: Arc<Self>, backends: &[EndpointId], dataplane: Handle) {
        if self.add(backends) {
            let count = move |engine: &mut Engine| engine.count_ended(self.take());
            threads::workers().spawn(async move { dataplane.with_engine(count).await });
        }
    }

    /// Returns whether the engine must be asked. Otherwise a waiting request takes these too.
    fn add(&self, backends: &[EndpointId]) -> bool {
        let mut counts = self.0.lock();
        let was_empty = counts.is_empty();

        for backend in backends {
            *counts.entry(*backend).or_default() += 1;
        }
        was_empty && !counts.is_empty()
    }

    fn take(&self) -> BTreeMap<EndpointId, u64> {
        mem::take(&mut self.0.lock())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn one_request_takes_all_that_ended_while_it_waited() {
        let [a, b] = [1, 2].map(|id| EndpointId::new(id).unwrap());
        let ended = EndedFlows::default();

        assert!(!ended.add(&[]));
        assert!(ended.add(&[a]));
        assert!(!ended.add(&[a, b]), "a request waits already");
        assert_eq!(ended.take(), BTreeMap::from([(a, 2), (b, 1)]));

        assert!(ended.add(&[b]), "the request has been served");
    }
}
