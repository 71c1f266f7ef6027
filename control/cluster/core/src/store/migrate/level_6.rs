//! The migration to level 6, from which data holds tasks. It renames the labels that have no
//! effect, so each of mesh's labels that remains then acts.
//!
//! Only keys change. What a label leases or turns on is stored beside it, and stays as it is. So
//! does the client's JSON in `ServiceSpec::raw`, because the API never shows the labels in it.

use mesh_types::spec::Labels;

use crate::{
    labels::ignored::renamed,
    model::local_data::is_scratch,
    policy::labels::LABELS,
    store::{ApplyContext, Store},
};

impl Store {
    /// Notes when data begins to hold the services of an upgraded cluster, so that a warning can
    /// list them.
    pub(super) fn note_first_holds(&mut self, at: ApplyContext) {
        if !self.services.is_empty() {
            self.holds_since_ms = Some(at.now_ms);
        }
    }

    /// Marks the host paths that are scratch space, so that they hold no task.
    pub(super) fn mark_scratch_homes(&mut self) {
        let mut scratch = Vec::new();
        for (key, _) in self.homes.iter() {
            if let Some(service) = self.services.named(&key.service)
                && is_scratch(&service.spec.task, service.slot_facts(Some(key.slot)), &key.source)
            {
                scratch.push(key.clone());
            }
        }

        for key in scratch {
            if let Some(home) = self.homes.get_mut(&key) {
                home.is_blank = true;
            }
        }
    }

    pub(super) fn rename_ignored_labels(&mut self, at: ApplyContext) {
        self.rename_on_services(at);
        self.rename_on_removed_services();
        self.rename_on_networks(at);
    }

    fn rename_on_services(&mut self, at: ApplyContext) {
        for id in Vec::from_iter(self.services.keys().copied()) {
            let service = &self.services[&id];
            let current = self.ignored_labels(service);
            let previous = service.ignored_in_previous(&current);
            if current.is_empty() && previous.is_empty() {
                continue;
            }

            let Some(service) = self.services.get_mut(&id) else { continue };
            rename(&mut service.spec.labels, current);
            if let Some(spec) = &mut service.previous_spec {
                rename(&mut spec.labels, previous);
            }

            // A client that has read the old keys must not write them back, for they would act.
            at.touch(&mut service.meta);
        }
    }

    fn rename_on_removed_services(&mut self) {
        for id in Vec::from_iter(self.removed_services.keys().copied()) {
            if let Some(service) = self.removed_services.get_mut(&id)
                && !service.has_policy
            {
                rename(&mut service.labels, LABELS);
            }
        }
    }

    fn rename_on_networks(&mut self, at: ApplyContext) {
        for id in Vec::from_iter(self.networks.keys().copied()) {
            if let Some(key) = self.networks[&id].ignored_label()
                && let Some(network) = self.networks.get_mut(&id)
            {
                rename(&mut network.spec.labels, [key]);
                at.touch(&mut network.meta);
            }
        }
    }
}

fn rename(labels: &mut Labels, keys: impl IntoIterator<Item = &'static str>) {
    for key in keys {
        if let Some(value) = labels.remove(key) {
            labels.insert(renamed(key), value);
        }
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::{EndpointMode, ServiceSpec};

    use crate::{
        command::{Command, Rejection},
        fixtures::{Bench, network, port, service, service_id},
        labels::key_needs_grant,
        level::Level,
    };

    /// A cluster at the last release's level, whose service has had these labels since level 1.
    fn upgraded(labels: &str) -> Bench {
        let mut bench = Bench::at_level(1, Level::FIRST);
        let app = bench.create_network(1, network("app", Some("10.9.0.0/24")));

        let mut spec = ServiceSpec { ports: vec![port(80)], ..service("web", 1, &[app]) };
        for (key, value) in labels.split(' ').filter_map(|label| label.split_once('=')) {
            spec.labels.insert(key.to_owned(), value.to_owned());
        }
        let web = bench.create_service(1, spec);
        bench.update_service(web, |_| ()).unwrap();

        bench.apply(Command::RaiseLevel(Level::OLDEST)).unwrap();
        bench.node_level(1, Level::OWN);
        bench
    }

    #[test]
    fn only_labels_without_effect_are_renamed_and_a_rollback_revives_none() {
        for (labels, is_renamed) in [
            ("mesh.vip=10.9.0.200 mesh.autoscale=min=2,max=3,rate=1", true),
            ("mesh.egress=192.0.2.1 mesh.egress-to=11.0.0.0/8 mesh.address=192.0.2.100", true),
            ("mesh.allow-to=none mesh.api=read mesh.privileged=true", true),
            ("mesh.lb-affinity=client-ip mesh.lb-affinity-timeout=never", true),
            ("mesh.vip=10.9.0.2 mesh.autoscale=off mesh.lb-eject=true mesh.unknown=1", false),
        ] {
            let mut bench = upgraded(labels);
            let id = service_id(1);
            bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
            bench.apply(Command::RollBackService { id, version: bench.version(id) }).unwrap();

            for key in bench.store.services[&id].specs().flat_map(|spec| spec.labels.keys()) {
                assert_eq!(key.starts_with("ignored.mesh."), is_renamed, "{key} of {labels}");
                assert!(!is_renamed || !key_needs_grant(key), "{key}");
            }
            assert_eq!(bench.warnings().lines().count(), usize::from(is_renamed), "{labels}");
        }
    }

    #[test]
    fn labels_that_only_wait_for_another_setting_keep_their_keys() {
        let mut bench = Bench::at_level(1, Level::OLDEST);
        let app = bench.create_network(1, network("app", Some("10.9.0.0/24")));
        let mut spec = service("web", 1, &[app]);
        spec.labels.insert("mesh.vip".into(), "10.9.0.200".into());
        let web = bench.create_service(1, spec);
        bench.update_service(web, |spec| spec.endpoint_mode = EndpointMode::Dnsrr).unwrap();

        // This label remains when an update removes only `mesh.egress`.
        let stored = bench.store.services.get_mut(&web).unwrap();
        stored.spec.labels.insert("mesh.egress-to".into(), "198.51.100.0/24".into());
        let labels = stored.spec.labels.clone();

        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        assert_eq!(bench.store.services[&web].spec.labels, labels);

        bench.apply(Command::RollBackService { id: web, version: bench.version(web) }).unwrap();
        assert_eq!(bench.store.services[&web].vips, [(app, [10, 9, 0, 200].into())]);
    }

    #[test]
    fn an_old_key_acts_after_the_rise_unless_it_was_read_before() {
        let mut bench = upgraded("mesh.bandwidth=in=1mbit");
        let id = service_id(1);
        let spec = Box::new(bench.store.services[&id].spec.clone());
        let stale = Command::UpdateService { id, version: bench.version(id), spec: spec.clone() };

        bench.apply(Command::RaiseLevel(Level::OWN)).unwrap();
        assert_eq!(bench.apply(stale).unwrap_err(), Rejection::OutOfSequence);

        bench.apply(Command::UpdateService { id, version: bench.version(id), spec }).unwrap();
        assert!(!bench.store.services[&id].bandwidth.is_unlimited());
    }
}
