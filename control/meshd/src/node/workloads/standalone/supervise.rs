//! Handles the changes of a standalone container that happen outside API requests: its process
//! starts or exits, its restart policy restarts it, or its removal completes.
//!
//! Each container has one supervisor. The supervisor acts only on the stored state, so it can
//! continue after a restart of the daemon.

use std::sync::{Arc, atomic::Ordering};

use mesh_agent::{AgentView, HealthStatus, TaskView};
use mesh_local::{Container, Due, Event, Phase};
use mesh_types::task::TaskSet;
use tokio::time::sleep;

use super::{Edit, Slot, Standalone, on_disk};

/// A container's health status, with the number of the run (one start of the container) that it
/// belongs to.
type Verdict = Option<(u64, HealthStatus)>;

impl Standalone {
    /// Handles a container's status reports, restarts and removal. Returns once the container is
    /// removed.
    pub(super) async fn supervise(&self, slot: &Slot) {
        let mut latest = slot.latest.subscribe();
        let mut reported =
            self.engine.agent().snapshot().get(slot.get().id).and_then(|it| verdict(it));
        loop {
            let container = Arc::clone(&latest.borrow_and_update());
            self.release_kept(slot).await;
            match container.due() {
                Some(Due::Report) => tokio::select! {
                    _ = latest.changed() => {}
                    Some(task) = self.next_report(&container, reported) => {
                        self.take_report(slot, &task, reported).await;
                        reported = verdict(&task).or(reported);
                    }
                },
                Some(Due::Restart(delay)) if !self.is_shutting_down() => tokio::select! {
                    _ = latest.changed() => {}
                    () = sleep(delay) => self.restart_by_policy(slot).await,
                },
                Some(Due::Removal) => return self.complete_removal(slot, &container).await,
                Some(Due::Restart(_)) | None => drop(latest.changed().await),
            }
        }
    }

    /// Waits until the agent reports a change of a container. `None` if the agent has ended.
    async fn next_report(&self, container: &Container, reported: Verdict) -> Option<Arc<TaskView>> {
        let is_changed_by = |task: &Arc<TaskView>| {
            task.assignment.run().is_some_and(|run| container.is_changed_by(run, &task.status))
                || verdict(task).or(reported) != reported
        };
        let mut view = self.engine.agent().watch();
        let view =
            view.wait_for(|view| view.get(container.id).is_some_and(is_changed_by)).await.ok()?;
        view.get(container.id).cloned()
    }

    async fn take_report(&self, slot: &Slot, task: &TaskView, reported: Verdict) {
        let mut edit = slot.edit().await;
        let events = edit.draft.observe(task.assignment.run().unwrap_or_default(), &task.status);
        // Save the container's state before releasing its addresses and ports, so that no two
        // containers on disk claim the same ones. Release them before clients can see the new
        // state, so that a client that sees the exit finds the ports free.
        self.save_or_retry(&edit).await;
        let container = &edit.draft;
        self.release_if_ended(&edit).await;
        // Publish the new state before the events, since clients inspect a container when they get
        // its event.
        self.publish(&edit);
        for event in events {
            match event {
                Event::Start => self.emit(container, "start", []),
                Event::Oom => self.emit(container, "oom", []),
                Event::Die { code, ran: duration } => {
                    let duration = ("execDuration", duration.as_secs().to_string());
                    self.emit(container, "die", [("exitCode", code.to_string()), duration]);
                }
            }
        }
        if let Some((_, health)) = verdict(task).filter(|verdict| Some(*verdict) != reported) {
            self.emit(container, &format!("health_status: {}", health.name()), []);
        }
    }

    /// Frees the addresses and ports of a container that does not run, unless it is about to run
    /// again and [keeps](super::networks::Networks::keep) them.
    async fn release_if_ended(&self, edit: &Edit<'_>) {
        let (id, phase) = (edit.draft.id, edit.draft.state.phase);
        let is_requested = phase == Phase::Idle && edit.slot.restarts.load(Ordering::Relaxed) > 0;
        let runs_again = is_requested || phase == Phase::Restarting;
        if !(phase.is_active() || runs_again && self.networks.keep(id, is_requested)) {
            self.networks.release(id).await;
        }
    }

    /// Frees what a container has kept for a restart that is no longer to come.
    pub(super) async fn release_kept(&self, slot: &Slot) {
        let is_kept = self.networks.kept().contains(&slot.get().id);
        if is_kept {
            self.release_if_ended(&slot.edit().await).await;
        }
    }

    async fn restart_by_policy(&self, slot: &Slot) {
        let mut edit = slot.edit().await;
        if edit.draft.state.phase == Phase::Restarting
            && let Err(error) = self.begin_run(&mut edit).await
        {
            tracing::warn!(task = %edit.draft.id, %error, "cannot restart a container");
        }
    }

    /// Has the agent remove a container's files, and then forgets the container.
    async fn complete_removal(&self, slot: &Slot, container: &Container) {
        let (id, agent) = (container.id, self.engine.agent());
        let is_known = |view: &Arc<AgentView>| view.get(id).is_some();
        let mut view = agent.watch();
        // First wait until the agent knows the container. Otherwise its absence from the agent's
        // view would be mistaken for a finished removal.
        let _ = view.wait_for(is_known).await;
        agent.assign_local(TaskSet { gone: Some([id].into()), ..TaskSet::default() });
        let _ = view.wait_for(|view| !is_known(view)).await;
        if let Err(error) = on_disk(&self.disk, move |disk| disk.remove(id)).await {
            tracing::warn!(task = %id, %error, "cannot remove a container's record");
        }
        let mut index = self.index.lock();
        index.slots.remove(&id);
        index.names.release(&container.name, id);
        drop(index);
        self.emit(container, "destroy", []);
        slot.removed.send_replace(true);
    }
}

fn verdict(task: &TaskView) -> Verdict {
    let status = task.health.as_ref()?.status;
    (status != HealthStatus::Starting).then_some((task.assignment.run()?, status))
}
