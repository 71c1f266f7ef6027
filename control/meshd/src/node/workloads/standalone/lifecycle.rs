//! Handles the requests of a container's life cycle. Callers must not cancel these futures.
//!
//! No request holds the container's lock while it waits for the container's process. So a kill can
//! overtake a slow start, or a stop with a long timeout.

use std::{sync::atomic::Ordering, time::Duration};

use mesh_executor::{SIGTERM, parse_signal};
use mesh_local::{Container, Exit, Phase, Refusal, Spec, Stop, networks::NetworkError};
use mesh_types::TaskId;
use tokio::time::timeout;

use super::{Edit, Slot, Standalone, error::ContainerError, on_disk};
use crate::node::base::clock::wall_ms;

/// How long a killed container may take to exit and to be detached from its networks.
const KILL_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a stop waits for a start in progress. After that it interrupts the start, which makes
/// the start request fail.
const START_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a client waits for a removal. The removal itself goes on.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(120);

type Result<T> = std::result::Result<T, ContainerError>;

impl Standalone {
    pub(super) async fn create_container(
        &self,
        name: Option<&str>,
        mut spec: Spec,
    ) -> Result<TaskId> {
        self.networks.check(&mut spec.networking)?;
        let id = TaskId::from_bits(rand::random());
        let name = self.index.lock().names.reserve(name, id)?;
        let container = Container::new(id, name, spec, wall_ms());
        if let Err(error) = self.create_files(&container).await {
            self.index.lock().names.release(&container.name, id);
            return Err(error);
        }
        self.assign(&container);
        self.adopt(container.clone());
        self.emit(&container, "create", []);
        Ok(id)
    }

    /// Creates a container's files, and then its record. If the daemon crashes in between, it
    /// removes the files at its next start, since they have no record.
    async fn create_files(&self, container: &Container) -> Result<()> {
        self.engine.agent().create(&container.assignment()).await?;
        let record = container.clone();
        let written = on_disk(&self.disk, move |disk| disk.create(&record)).await;
        if written.is_err()
            && let Err(error) = self.executor().remove(container.id).await
        {
            tracing::warn!(task = %container.id, %error, "cannot clean up after create");
        }
        written.map_err(ContainerError::Disk)
    }

    /// Starts a container, and waits until its program runs. Returns false if it had been started
    /// already.
    pub(super) async fn start_container(&self, slot: &Slot) -> Result<bool> {
        let mut edit = slot.edit_settled().await?;
        if !edit.draft.needs_start().map_err(|refusal| edit.refuse(refusal))? {
            return Ok(false);
        }
        self.begin_run(&mut edit).await?;
        let run = edit.draft.state.run;
        drop(edit);
        let after = slot.until(|it| it.state.run != run || it.state.phase != Phase::Starting).await;
        match after.state.exit.clone().filter(|exit| exit.run == run) {
            Some(Exit { error: Some(reason), code, .. }) => {
                Err(ContainerError::NotStarted { name: after.name.clone(), reason, code })
            }
            _ => Ok(true),
        }
    }

    /// Tells the agent to start the container, or records why it could not be started.
    pub(super) async fn begin_run(&self, edit: &mut Edit<'_>) -> Result<()> {
        if self.is_shutting_down() {
            return Err(ContainerError::ShuttingDown);
        }
        let result = match self.lease(&edit.draft).await {
            Ok(leased) => {
                edit.draft.begin_run(leased);
                self.save(edit).await
            }
            Err(error) => Err(error.into()),
        };
        if let Err(error) = &result {
            self.networks.release(edit.draft.id).await;
            edit.draft = Container::clone(&edit.slot.get());
            if matches!(error, ContainerError::Network(NetworkError::Unavailable(_))) {
                edit.draft.postpone_run(error.to_string(), wall_ms());
            } else {
                edit.draft.fail_run(error.to_string(), wall_ms());
            }
            self.save_or_retry(edit).await;
        }
        self.publish(edit);
        result
    }

    /// Stops a container, and waits until its program has ended. Returns false if there was nothing
    /// to stop.
    pub(super) async fn stop_container(&self, slot: &Slot, stop: Stop) -> Result<bool> {
        let has_stopped = self.end_run(slot, stop).await?;
        if has_stopped {
            self.release_kept(slot).await;
            // Wait for the container's lock, so that `stop` is emitted after the events that report
            // the exit, such as `die`.
            self.emit(&slot.edit().await.draft, "stop", []);
        }
        // Wait until a `--rm` container is gone, since scripts reuse its name right after stopping
        // it.
        if slot.get().state.phase == Phase::Removing {
            let _ = timeout(REMOVE_TIMEOUT, slot.until_removed()).await;
        }
        Ok(has_stopped)
    }

    async fn end_run(&self, slot: &Slot, stop: Stop) -> Result<bool> {
        let start_timeout = if stop == Stop::KILL { Duration::ZERO } else { START_TIMEOUT };
        let mut edit = match timeout(start_timeout, slot.edit_settled()).await {
            Ok(Ok(edit)) => edit,
            Ok(Err(_)) | Err(_) => slot.edit().await,
        };
        if !edit.draft.stop(stop) {
            return Ok(false);
        }
        self.save_or_retry(&edit).await;
        self.publish(&edit);
        if edit.draft.state.phase == Phase::Running {
            let configured = || parse_signal(edit.draft.spec.task.stop_signal.as_deref()?).ok();
            let signal = stop.signal.or_else(configured).unwrap_or(SIGTERM);
            self.emit(&edit.draft, "kill", [("signal", signal.to_string())]);
        }
        let run = edit.draft.state.run;
        drop(edit);
        let limit = stop.grace.unwrap_or(Duration::MAX).saturating_add(KILL_TIMEOUT);
        let ended = slot.until(|it| it.state.run != run || !it.state.phase.is_active());
        timeout(limit, ended).await.map(|_| true).map_err(|_| ContainerError::Unkillable)
    }

    pub(super) async fn restart_container(&self, slot: &Slot, stop: Stop) -> Result<()> {
        slot.restarts.fetch_add(1, Ordering::Relaxed);
        let restart = async {
            self.stop_container(slot, Stop { restarts: true, ..stop }).await?;
            self.start_container(slot).await
        };
        let restarted = restart.await;
        slot.restarts.fetch_sub(1, Ordering::Relaxed);
        self.release_kept(slot).await;
        restarted?;
        self.emit(&slot.edit().await.draft, "restart", []);
        Ok(())
    }

    /// Sends a signal to a container. For SIGKILL, this also waits until the program has ended.
    pub(super) async fn signal_container(&self, slot: &Slot, signal: i32) -> Result<()> {
        if Some(signal) == Stop::KILL.signal {
            return match self.end_run(slot, Stop::KILL).await? {
                true => Ok(()),
                false => Err(slot.edit().await.refuse(Refusal::NotRunning)),
            };
        }
        let mut edit = slot.edit_settled().await?;
        edit.draft.signal(signal).map_err(|refusal| edit.refuse(refusal))?;
        self.executor().signal(edit.draft.id, signal).await?;
        self.save_or_retry(&edit).await;
        self.publish(&edit);
        self.emit(&edit.draft, "kill", [("signal", signal.to_string())]);
        Ok(())
    }

    pub(super) async fn pause_container(&self, slot: &Slot, paused: bool) -> Result<()> {
        let mut edit = slot.edit_settled().await?;
        edit.draft.set_paused(paused).map_err(|refusal| edit.refuse(refusal))?;
        // The paused state is not saved to disk, since a restarted daemon reads it from the kernel.
        self.executor().set_paused(edit.draft.id, paused).await?;
        self.publish(&edit);
        self.emit(&edit.draft, if paused { "pause" } else { "unpause" }, []);
        Ok(())
    }

    /// Removes a container. `force` kills it first, and `volumes` also removes its anonymous
    /// volumes.
    pub(super) async fn remove_container(
        &self,
        slot: &Slot,
        force: bool,
        volumes: bool,
    ) -> Result<()> {
        loop {
            let mut edit = slot.edit().await;
            match edit.draft.begin_removal() {
                Ok(()) => {
                    if !volumes {
                        self.executor().keep_volumes(edit.draft.id).await?;
                    }
                    self.save_or_retry(&edit).await;
                    self.publish(&edit);
                    break;
                }
                Err(refusal) if !force => return Err(edit.refuse(refusal)),
                Err(Refusal::Removing) => break,
                Err(_) => drop(edit),
            }
            self.end_run(slot, Stop::KILL).await?;
        }
        timeout(REMOVE_TIMEOUT, slot.until_removed()).await.map_err(|_| ContainerError::SlowRemoval)
    }
}
