//! Tells a node which shared images the services need, so that it keeps its copies of them.

use std::collections::{BTreeMap, BTreeSet};

use mesh_types::{Revision, ServiceId};

use crate::{
    model::Service,
    store::{ObjectId, Store},
};

/// The ids of the shared images that services name, also for a rollback. Each comes with the name
/// of one such service.
pub type NeededImages = BTreeMap<String, String>;

/// Tracks the [`NeededImages`] that were sent to one node. An update reads only changed services.
#[derive(Debug, Default)]
pub struct NeededImagesFeed {
    seen: Option<Revision>,
    /// Only the services that need a shared image.
    by_service: BTreeMap<ServiceId, NeededImages>,
}

impl NeededImagesFeed {
    /// Returns all needed images at first, and again whenever the needs of a service change.
    pub fn update(&mut self, store: &Store) -> Option<NeededImages> {
        let seen = self.seen.replace(store.revision);
        let service_id = |(id, _)| if let ObjectId::Service(id) = id { Some(id) } else { None };
        let touched: BTreeSet<ServiceId> = match seen.and_then(|seen| store.history(seen)) {
            Some(changes) => changes.filter_map(service_id).collect(),
            None => store.services.keys().chain(self.by_service.keys()).copied().collect(),
        };

        let mut has_changed = seen.is_none();
        for id in touched {
            let before = self.by_service.remove(&id).unwrap_or_default();
            let service = store.services.get(&id);
            let needed = service.map(needed_by).unwrap_or_default();
            has_changed |= needed != before;
            if !needed.is_empty() {
                self.by_service.insert(id, needed);
            }
        }

        has_changed.then(|| self.by_service.values().flat_map(Clone::clone).collect())
    }
}

fn needed_by(service: &Service) -> NeededImages {
    let shared = service.specs().filter(|spec| spec.task.container.shared_image);
    let pinned = shared.filter_map(|spec| spec.task.image.rsplit_once('@'));

    pinned.map(|(_, id)| (id.to_owned(), service.spec.name.clone())).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{Bench, service};

    #[test]
    fn the_last_good_image_is_needed_until_an_update_completes() {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("web", 1, &[]);
        spec.task.image = "own:1@sha256:a".into();
        spec.task.container.shared_image = true;
        let web = bench.create_service(1, spec);

        for id in ["sha256:b", "sha256:c", "sha256:d"] {
            bench.update_service(web, |spec| spec.task.image = format!("other:1@{id}")).unwrap();
        }

        let needed =
            |bench: &Bench| Vec::from_iter(needed_by(&bench.store.services[&web]).into_keys());
        assert_eq!(needed(&bench), ["sha256:a", "sha256:c", "sha256:d"]);

        bench.run();
        bench.complete_update(web);
        assert_eq!(needed(&bench), ["sha256:c", "sha256:d"]);
    }

    #[test]
    fn a_service_without_tasks_needs_its_image_and_that_of_its_rollback() {
        let mut bench = Bench::with_nodes(1);
        let mut feed = NeededImagesFeed::default();
        assert_eq!(feed.update(&bench.store), Some(NeededImages::new()));

        let mut spec = service("web", 0, &[]);
        spec.task.image = "own:1@sha256:a".into();
        let web = bench.create_service(1, spec);
        assert_eq!(feed.update(&bench.store), None, "that image is a registry's");

        for (id, is_shared, expected) in [
            ("sha256:b", true, vec!["sha256:b"]),
            ("sha256:c", true, vec!["sha256:b", "sha256:c"]),
            ("sha256:d", false, vec!["sha256:c"]),
            ("sha256:e", false, vec![]),
        ] {
            let updated = bench.update_service(web, |spec| {
                spec.task.image = format!("own:1@{id}");
                spec.task.container.shared_image = is_shared;
            });
            updated.unwrap();

            let needed = feed.update(&bench.store).unwrap();
            assert_eq!(Vec::from_iter(needed.into_keys()), expected);
            assert_eq!(feed.update(&bench.store), None);
        }
    }
}
