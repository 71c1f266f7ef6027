//! Secrets and configs. Their data is immutable, and they cannot be removed while a service refers
//! to them.

use mesh_types::{
    Revision, SecretId,
    secret::{SECRETS_BYTES_MAX, SecretKind, SecretRef},
    spec::{Labels, TaskSpec},
    task::TaskState,
};

use super::{ApplyContext, Store};
use crate::{
    command::{Outcome, Rejection},
    model::{Secret, SecretSpec, Service, UpdateState},
};

/// The maximum total size of all secrets and configs, in bytes. They are part of every snapshot,
/// and a joining manager must receive a whole snapshot within a size limit and a timeout.
const TOTAL_BYTES_MAX: usize = 64 << 20;

impl Store {
    pub(super) fn create_secret(
        &mut self,
        at: ApplyContext,
        (id, kind): (SecretId, SecretKind),
        spec: &SecretSpec,
    ) -> Result<Outcome, Rejection> {
        if self.secrets.contains_key(&id) || self.secrets.called(kind, &spec.name).is_some() {
            let (kind, name) = (kind.name(), &spec.name);
            return Err(Rejection::Exists(format!("{kind} {name} already exists")));
        }
        let sizes = self.secrets.values().map(|secret| secret.spec.data.bytes().len());
        let bytes = sizes.sum::<usize>() + spec.data.bytes().len();
        if bytes > TOTAL_BYTES_MAX {
            let (kind, name) = (kind.name(), &spec.name);
            return Err(Rejection::Precondition(format!(
                "{kind} {name}: all secrets and configs would then have {bytes} bytes \
                 together, but the managers store at most {TOTAL_BYTES_MAX}: remove those that no \
                 service needs any more"
            )));
        }
        self.secrets.insert(id, Secret { id, kind, meta: at.new_meta(), spec: spec.clone() });
        Ok(Outcome::Done)
    }

    pub(super) fn update_secret(
        &mut self,
        at: ApplyContext,
        id: SecretId,
        version: Revision,
        labels: &Labels,
    ) -> Result<Outcome, Rejection> {
        if self.secrets.get(&id).ok_or_else(|| not_found(id))?.meta.version != version {
            return Err(Rejection::OutOfSequence);
        }
        if let Some(secret) = self.secrets.get_mut(&id) {
            secret.spec.labels.clone_from(labels);
            at.touch(&mut secret.meta);
        }
        Ok(Outcome::Done)
    }

    /// Removes a secret or config, unless a service uses it, may roll back to it, or still runs
    /// with it.
    pub(super) fn remove_secret(&mut self, id: SecretId) -> Result<Outcome, Rejection> {
        let secret = self.secrets.get(&id).ok_or_else(|| not_found(id))?;
        let kind = secret.kind.name();
        let name = &secret.spec.name;

        let users: Vec<&str> = self.users_of(id).map(|user| user.spec.name.as_str()).collect();
        if !users.is_empty() {
            let services = if users.len() == 1 { "service" } else { "services" };
            return Err(Rejection::Invalid(format!(
                "{kind} '{name}' is in use by the following {services}: {}",
                users.join(", ")
            )));
        }

        let held_by = |holder: String, state: UpdateState| {
            Rejection::Invalid(format!(
                "{kind} '{name}' is in use by {holder}: remove it once the update is completed (it \
                 is {})",
                state.name()
            ))
        };

        if let Some((service, state)) = self.may_return_to(id).next() {
            let user = &service.spec.name;
            let holder = if service.pending_way_back().is_some_and(|it| refers(&it.task, id)) {
                format!(
                    "the previous version of service {user}, which an update may still roll back to"
                )
            } else {
                format!("the last good version of service {user}")
            };
            return Err(held_by(holder, state));
        }

        if self.level.keeps_last_good_version()
            && let Some((service, state)) = self.still_running_with(id).next()
        {
            let user = &service.spec.name;
            let holder = format!("tasks of service {user} that its update has not replaced");
            return Err(held_by(holder, state));
        }

        self.secrets.remove(&id);
        Ok(Outcome::Done)
    }

    /// The services that refer to a secret or config.
    pub fn users_of(&self, id: SecretId) -> impl Iterator<Item = &Service> {
        self.services.values().filter(move |service| refers(&service.spec.task, id))
    }

    /// The services that may have to return to a spec that uses this secret or config, because
    /// their update is running or paused. Each comes with the state of its update.
    pub fn may_return_to(&self, id: SecretId) -> impl Iterator<Item = (&Service, UpdateState)> {
        self.services.values().filter_map(move |service| {
            let state = service.update.as_ref()?.state;
            service.fallback_specs().any(|spec| refers(&spec.task, id)).then_some((service, state))
        })
    }

    /// The services whose unfinished update has yet to replace a task that uses this secret or
    /// config, each with the state of that update. Such a task may be older than the previous
    /// spec. A rollback holds nothing, so that the secret that failed can be removed at once.
    pub fn still_running_with(
        &self,
        id: SecretId,
    ) -> impl Iterator<Item = (&Service, UpdateState)> {
        self.services.values().filter_map(move |service| {
            let state = service.update.as_ref()?.state;
            if !matches!(state, UpdateState::Updating | UpdateState::Paused) {
                return None;
            }

            let is_used = self.tasks.of(service.id).any(|task| {
                task.desired <= TaskState::Running
                    && !task.status.state.is_final()
                    && refers(&task.spec, id)
            });
            is_used.then_some((service, state))
        })
    }

    /// Checks that each reference matches a secret or config by kind, id and name, and that the
    /// referenced data is not too large in total.
    pub(super) fn check_secret_refs(&self, wanted: &[SecretRef]) -> Result<(), Rejection> {
        let find = |wanted: &SecretRef| {
            let found = self.secrets.get(&wanted.id);
            found.filter(|found| found.kind == wanted.kind && found.spec.name == wanted.name)
        };
        for kind in [SecretKind::Secret, SecretKind::Config] {
            let missing = wanted
                .iter()
                .filter(|reference| reference.kind == kind && find(reference).is_none());
            let missing: Vec<&str> = missing.map(|reference| reference.name.as_str()).collect();
            if !missing.is_empty() {
                let plural = if missing.len() == 1 { "" } else { "s" };
                let (kind, names) = (kind.name(), missing.join(", "));
                return Err(Rejection::Invalid(format!("{kind}{plural} not found: {names}")));
            }
        }
        let sizes = wanted.iter().filter_map(find).map(|found| found.spec.data.bytes().len());
        let bytes: usize = sizes.sum();
        if bytes > SECRETS_BYTES_MAX {
            return Err(Rejection::Invalid(format!(
                "the service's secrets and configs have {bytes} bytes together, which each of its \
                 nodes keeps in memory: give at most {SECRETS_BYTES_MAX}"
            )));
        }
        Ok(())
    }
}

fn refers(spec: &TaskSpec, id: SecretId) -> bool {
    spec.container.secrets.iter().any(|wanted| wanted.id == id)
}

fn not_found(id: SecretId) -> Rejection {
    Rejection::NotFound(format!("there is no secret or config {id}"))
}

#[cfg(test)]
mod tests {
    use mesh_types::ServiceId;

    use super::*;
    use crate::{
        command::Command,
        fixtures::{Bench, service, service_id},
    };

    fn id(number: u128) -> SecretId {
        SecretId::from_bits(3000 + number)
    }

    fn create(bench: &mut Bench, number: u128, name: &str) -> Result<Outcome, Rejection> {
        let (labels, data) = (Labels::new(), vec![7; 400 << 10].into());
        let spec = SecretSpec {
            name: name.into(),
            labels,
            data,
            template: false,
            driver: None,
            template_options: Default::default(),
        };
        let kind = if name.starts_with("conf") { SecretKind::Config } else { SecretKind::Secret };
        bench.apply(Command::CreateSecret { id: id(number), kind, spec })
    }

    fn reference_to(bench: &Bench, number: u128) -> SecretRef {
        let Secret { id, kind, spec, .. } = bench.store.secrets[&id(number)].clone();
        let (name, target) = (spec.name.clone(), spec.name);
        SecretRef { kind, id, name, target, uid: 0, gid: 0, mode: 0o444 }
    }

    fn create_service(
        bench: &mut Bench,
        number: u128,
        references: Vec<SecretRef>,
    ) -> Result<ServiceId, Rejection> {
        let mut spec = service(&format!("s{number}"), 1, &[]);
        spec.task.container.secrets = references;
        let id = service_id(number);
        bench.apply(Command::CreateService { id, spec: Box::new(spec) }).map(|_| id)
    }

    fn error_text<T: std::fmt::Debug>(refused: Result<T, Rejection>) -> String {
        refused.unwrap_err().to_string()
    }

    #[test]
    fn names_are_unique_within_a_kind() {
        let mut bench = Bench::with_nodes(1);
        create(&mut bench, 1, "key").unwrap();
        assert_eq!(error_text(create(&mut bench, 2, "KEY")), "secret KEY already exists");
        create(&mut bench, 2, "conf").unwrap();
        let named = |kind, name| bench.store.secrets.called(kind, name).map(|found| found.id);
        assert_eq!(named(SecretKind::Secret, "Key"), Some(id(1)));
        assert_eq!(named(SecretKind::Config, "key"), None);
        let of_kind = |kind| bench.store.secrets.of_kind(kind).map(|p| p.id).collect::<Vec<_>>();
        assert_eq!(of_kind(SecretKind::Config), [id(2)]);
    }

    #[test]
    fn total_size_is_limited() {
        let mut bench = Bench::with_nodes(1);
        let fit = TOTAL_BYTES_MAX / (400 << 10);
        (0..fit).for_each(|n| drop(create(&mut bench, n as u128, &format!("key{n}")).unwrap()));
        let refused = error_text(create(&mut bench, 1000, "conf"));
        for expected in ["config conf: ", "67174400 bytes together", "at most 67108864", "remove"] {
            assert!(refused.contains(expected), "{expected}: {refused}");
        }
        bench.apply(Command::RemoveSecret { id: id(0) }).unwrap();
        create(&mut bench, 1000, "conf").unwrap();
    }

    #[test]
    fn only_labels_can_change() {
        let mut bench = Bench::with_nodes(1);
        create(&mut bench, 1, "key").unwrap();
        let before = bench.store.secrets[&id(1)].clone();
        let labels = Labels::from([("a".to_owned(), "b".to_owned())]);
        let update = |version| Command::UpdateSecret { id: id(1), version, labels: labels.clone() };
        bench.apply(update(before.meta.version)).unwrap();
        let after = &bench.store.secrets[&id(1)];
        assert_eq!((&after.spec.labels, &after.spec.data), (&labels, &before.spec.data));
        assert_eq!(bench.apply(update(before.meta.version)), Err(Rejection::OutOfSequence));
    }

    #[test]
    fn referenced_secrets_and_configs_must_exist_and_cannot_be_removed() {
        let mut bench = Bench::with_nodes(1);
        create(&mut bench, 1, "key").unwrap();
        create(&mut bench, 2, "conf").unwrap();
        let (key, conf) = (reference_to(&bench, 1), reference_to(&bench, 2));
        let other = SecretRef { name: "other".into(), ..key.clone() };
        assert_eq!(
            error_text(create_service(&mut bench, 1, vec![other.clone()])),
            "secret not found: other"
        );
        let swapped = SecretRef { kind: SecretKind::Config, ..key.clone() };
        assert_eq!(
            error_text(create_service(&mut bench, 1, vec![swapped])),
            "config not found: key"
        );
        let both = vec![other.clone(), other];
        assert_eq!(
            error_text(create_service(&mut bench, 1, both)),
            "secrets not found: other, other"
        );
        let many = error_text(create_service(&mut bench, 1, vec![key.clone(); 90]));
        assert!(many.contains("at most 33554432"), "{many}");

        let web = create_service(&mut bench, 1, vec![key.clone(), conf]).unwrap();
        create_service(&mut bench, 2, vec![key.clone()]).unwrap();
        let remove = |number| Command::RemoveSecret { id: id(number) };
        let used = error_text(bench.apply(remove(1)));
        assert_eq!(used, "secret 'key' is in use by the following services: s1, s2");
        let used = error_text(bench.apply(remove(2)));
        assert_eq!(used, "config 'conf' is in use by the following service: s1");

        // Dropping the config from the spec replaces the tasks. Until that update is complete, the
        // config must stay available for a rollback. Once the config is removed, a rollback must be
        // rejected.
        bench.run();
        let before = bench.live(web)[0].id;
        bench.update_service(web, |spec| spec.task.container.secrets = vec![key]).unwrap();
        let used = error_text(bench.apply(remove(2)));
        let expected = "config 'conf' is in use by the previous version of service s1, which an \
                     update may still roll back to";
        assert!(used.starts_with(expected), "{used}");
        bench.now_ms += 10_000;
        bench.run();
        assert_ne!(bench.live(web)[0].id, before);
        assert!(bench.apply(remove(2)).is_err(), "the new task may still fail");
        bench.complete_update(web);
        bench.apply(remove(2)).unwrap();
        let version = bench.version(web);
        let back = error_text(bench.apply(Command::RollBackService { id: web, version }));
        assert_eq!(back, "config not found: conf");
    }

    #[test]
    fn a_rollback_frees_the_secret_that_it_leaves_at_once() {
        let mut bench = Bench::with_nodes(1);
        create(&mut bench, 1, "key").unwrap();
        let web = create_service(&mut bench, 1, Vec::new()).unwrap();
        let bad = vec![reference_to(&bench, 1)];
        bench.update_service(web, |spec| spec.task.container.secrets = bad).unwrap();
        bench.run();

        let version = bench.store.services[&web].meta.version;
        bench.apply(Command::RollBackService { id: web, version }).unwrap();
        bench.apply(Command::RemoveSecret { id: id(1) }).unwrap();
    }

    /// Starts an update of `service` to a new secret or config.
    fn rotate(bench: &mut Bench, service: ServiceId, name: &str, number: u128) {
        create(bench, number, &format!("{name}{number}")).unwrap();
        let next = vec![reference_to(bench, number)];
        bench.update_service(service, |spec| spec.task.container.secrets = next).unwrap();
    }

    #[test]
    fn unfinished_updates_hold_the_last_good_version_and_that_of_running_tasks() {
        let remove = |number| Command::RemoveSecret { id: id(number) };

        for name in ["key", "conf"] {
            let mut bench = Bench::with_nodes(1);
            create(&mut bench, 1, name).unwrap();
            let good = reference_to(&bench, 1);
            let web = create_service(&mut bench, 1, vec![good]).unwrap();
            bench.run();

            rotate(&mut bench, web, name, 2);
            bench.now_ms += 10_000;
            bench.run();
            rotate(&mut bench, web, name, 3);
            rotate(&mut bench, web, name, 4);

            assert_eq!(bench.store.still_running_with(id(1)).count(), 0);
            let used = error_text(bench.apply(remove(1)));
            assert!(used.contains("in use by the last good version of service s1"), "{used}");
            let used = error_text(bench.apply(remove(2)));
            assert!(used.contains("in use by tasks of service s1"), "{used}");

            // Beside older managers, the store must decide as they do.
            let mut mixed = bench.store.clone();
            mixed.level = crate::level::Level::FIRST;
            mixed.remove_secret(id(2)).unwrap();

            bench.complete_update(web);
            bench.apply(remove(1)).unwrap();
            bench.apply(remove(2)).unwrap();
        }
    }
}
