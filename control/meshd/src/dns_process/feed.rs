//! What meshd has yet to send to the resolver, and the request that carries it.

use std::{
    collections::{BTreeMap, BTreeSet},
    io,
    sync::Arc,
};

use mesh_dns::{
    control::{Request, encode},
    snapshot::{Changes, Snapshot},
};
use mesh_driver::records::pass_over;
use mesh_types::{
    ServiceId,
    record::{RecordKey, RecordSet},
};

/// More changed records are sent as a whole snapshot. The resolver indexes that on another thread,
/// but answers no query while it applies changes.
const CHANGES_MAX: usize = 4096;

/// The state that the resolver should serve.
#[derive(Debug, Clone, Default)]
pub(super) struct Pushed {
    pub(super) snapshot: Arc<Snapshot>,
    /// The records, which `snapshot` then lacks.
    pub(super) records: Option<Arc<RecordSet>>,
    /// The keys of the records that have changed since [`Self::take`], if they are known.
    pub(super) changed: Option<BTreeSet<RecordKey>>,
}

impl Pushed {
    /// Makes this the successor of a state that may not have been sent yet.
    pub(super) fn after(mut self, earlier: Option<Self>) -> Self {
        let both = earlier.and_then(|it| it.changed).zip(self.changed);
        let all = both.map(|(mut earlier, later)| {
            earlier.extend(later);
            earlier
        });
        self.changed = all.filter(|keys| keys.len() <= CHANGES_MAX);
        self
    }

    /// Returns the state for sending, and starts a new list of changes.
    pub(super) fn take(&mut self) -> Self {
        let changed =
            std::mem::replace(&mut self.changed, self.records.is_some().then(BTreeSet::new));
        Self { changed, ..self.clone() }
    }

    /// Encodes the request. `sent` is this node's part of the last request, if the resolver has
    /// that and takes changes. `services` are sent with changes only if `has_new_services`.
    pub(super) fn encode(
        self,
        sent: Option<&Snapshot>,
        services: impl FnOnce() -> BTreeMap<ServiceId, String>,
        has_new_services: bool,
    ) -> io::Result<Vec<u8>> {
        let Self { snapshot, records, changed } = self;
        let Some(records) = records else {
            return encode(&Request::Snapshot(Box::new(Arc::unwrap_or_clone(snapshot))));
        };
        let names = || services().into_values().collect();
        let Some((sent, keys)) = sent.filter(|it| it.policy == snapshot.policy).zip(changed) else {
            let snapshot = Snapshot { all_services: names(), ..Arc::unwrap_or_clone(snapshot) };
            return pass_over(records.endpoints.len(), || {
                encode(&Request::Snapshot(Box::new(snapshot.with_records(&records))))
            });
        };
        let mut changes = Changes::new(&records, keys);
        changes.node = (*sent != *snapshot).then(|| Arc::unwrap_or_clone(snapshot));
        changes.all_services = has_new_services.then(names);
        encode(&Request::Changes(Box::new(changes)))
    }
}
