//! Remembers the last spec of a service that worked, so that no prune takes what it names.
//!
//! A completed update proves nothing by itself. It also completes without replicas, and with
//! `--update-failure-action continue`. A job has no updates at all.

use mesh_types::{ServiceId, spec::ServiceSpec, task::TaskState};

use super::Store;
use crate::model::{Service, Task, UpdateState};

/// A task that has run for this long outweighs earlier failures of its spec.
const PROVEN_AFTER_MS: u64 = 600_000;

impl Store {
    /// The last good spec for a service whose previous spec is about to be displaced.
    pub(super) fn last_good_after_change(
        &self,
        service: &Service,
        now_ms: u64,
    ) -> Option<Box<ServiceSpec>> {
        if !self.level.keeps_last_good_version() || self.has_worked(service, now_ms) {
            return None;
        }

        let displaced = match service.job {
            Some(_) => service.previous_spec.as_deref(),
            None => service.pending_way_back(),
        };
        service.last_good_spec.as_deref().or(displaced).cloned().map(Box::new)
    }

    /// Brings the last good spec in line with the outcome of an update or a rollback.
    pub(super) fn settle_last_good(&mut self, id: ServiceId, outcome: UpdateState, now_ms: u64) {
        if !self.level.keeps_last_good_version() {
            return;
        }

        let has_worked =
            self.services.get(&id).is_some_and(|service| self.has_worked(service, now_ms));
        let Some(service) = self.services.get_mut(&id) else { return };
        if has_worked {
            service.last_good_spec = None;
        } else if outcome == UpdateState::Completed && service.last_good_spec.is_none() {
            service.last_good_spec.clone_from(&service.previous_spec);
        }
    }

    /// Whether the current spec is rolled out, and a task has shown that it works.
    fn has_worked(&self, service: &Service, now_ms: u64) -> bool {
        if service.has_unfinished_update() {
            return false;
        }

        let current = || self.tasks.of(service.id).filter(|task| !service.outdates(task));
        if service.job.is_some() {
            return current().any(|task| task.status.state == TaskState::Complete);
        }

        // A task that keeps crashing runs now and then, and the history may have lost its failures.
        let shows_failure = |task: &Task| {
            task.attempts > 0
                || matches!(task.status.state, TaskState::Failed | TaskState::Rejected)
        };
        let needed_ms = if current().any(shows_failure) { PROVEN_AFTER_MS } else { 0 };

        let running = current().filter(|task| task.status.state == TaskState::Running);
        let mut starts = running.filter_map(|task| task.running);
        starts.any(|(_, since_ms)| now_ms.saturating_sub(since_ms) >= needed_ms)
    }
}

impl Service {
    /// The previous spec, while an update that is running or paused may still roll back to it.
    #[must_use]
    pub fn pending_way_back(&self) -> Option<&ServiceSpec> {
        match self.update.as_ref()?.state {
            UpdateState::Updating | UpdateState::Paused => self.previous_spec.as_deref(),
            _ => None,
        }
    }

    /// The earlier specs that may be the last to have worked, while an update is unfinished.
    pub fn fallback_specs(&self) -> impl Iterator<Item = &ServiceSpec> {
        let last_good =
            if self.has_unfinished_update() { self.last_good_spec.as_deref() } else { None };
        self.pending_way_back().into_iter().chain(last_good)
    }

    fn has_unfinished_update(&self) -> bool {
        self.update.as_ref().is_some_and(|update| update.completed_ms.is_none())
    }
}

#[cfg(test)]
mod tests {
    use mesh_types::spec::ServiceMode;

    use super::*;
    use crate::fixtures::{Bench, service};

    fn start(mode: ServiceMode) -> (Bench, ServiceId) {
        let mut bench = Bench::with_nodes(1);
        let mut spec = service("web", 1, &[]);
        spec.mode = mode;
        spec.task.command = vec!["good".into()];

        let web = bench.create_service(1, spec);
        bench.run();
        (bench, web)
    }

    fn deploy(bench: &mut Bench, web: ServiceId, program: &str) {
        bench.update_service(web, |spec| spec.task.command = vec![program.into()]).unwrap();
    }

    fn scale(bench: &mut Bench, web: ServiceId, replicas: u64) {
        bench.update_service(web, |spec| spec.mode = ServiceMode::Replicated { replicas }).unwrap();
    }

    fn wait(bench: &mut Bench) {
        for _ in 0..3 {
            bench.now_ms += 10_000;
            bench.run();
        }
    }

    fn keeps_good(bench: &Bench, web: ServiceId) -> bool {
        bench.store.services[&web].specs().any(|spec| spec.task.command == ["good"])
    }

    #[test]
    fn an_update_that_completes_without_replicas_proves_nothing() {
        let (mut bench, web) = start(ServiceMode::Replicated { replicas: 1 });
        deploy(&mut bench, web, "bad");
        scale(&mut bench, web, 0);
        bench.complete_update(web);
        assert!(keeps_good(&bench, web));

        // A removal by name is the user's decision, and no update is left to wait for.
        assert_eq!(bench.store.services[&web].fallback_specs().count(), 0);

        scale(&mut bench, web, 1);
        deploy(&mut bench, web, "better");
        assert!(keeps_good(&bench, web));

        wait(&mut bench);
        assert!(!keeps_good(&bench, web));
    }

    #[test]
    fn an_update_that_completes_despite_failures_proves_nothing() {
        let (mut bench, web) = start(ServiceMode::Replicated { replicas: 1 });
        deploy(&mut bench, web, "bad");
        bench.now_ms += 10_000;
        bench.run();

        let task = bench.live(web)[0].id;
        bench.report(task, TaskState::Failed);
        bench.complete_update(web);
        wait(&mut bench);
        assert_eq!(bench.running(web), 1);

        scale(&mut bench, web, 2);
        assert!(keeps_good(&bench, web));

        bench.now_ms += PROVEN_AFTER_MS;
        scale(&mut bench, web, 1);
        assert!(!keeps_good(&bench, web));
    }

    #[test]
    fn a_job_keeps_the_spec_of_its_last_complete_run() {
        let (mut bench, job) =
            start(ServiceMode::ReplicatedJob { max_concurrent: 1, completions: 1 });
        let task = bench.live(job)[0].id;
        bench.report(task, TaskState::Complete);

        for program in ["bad", "worse", "worst"] {
            deploy(&mut bench, job, program);
            assert!(keeps_good(&bench, job), "{program}");
        }
    }
}
