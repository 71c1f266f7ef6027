//! Hooks: the operator's programs, which are called before and after a task is attached to its
//! networks or detached from them.
//!
//! Once hooks have been called for a task, its attachment is recorded on disk until it is detached.
//! So a restarted daemon does not repeat the attach hooks, and can still call the detach hooks.

pub(crate) mod addresses;
mod call;
mod protocol;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use futures::future::join_all;
use mesh_executor::persist::{may_block, write_atomic};
use mesh_types::{TaskId, error_chain, task::InterfaceSpec};
use parking_lot::Mutex;

pub(super) use self::protocol::Attachment;
use self::protocol::{Interface, Stage};
use crate::{
    node::base::{damaged::read_all, shares::Shares},
    options::Options,
};

/// A subdirectory of the state directory. It holds one file for each attached task whose hooks have
/// been called.
pub(crate) const STATE_DIR: &str = "hooked";
/// The maximum number of hooks that run concurrently for one service.
const RUNS_MAX: usize = 64;

/// Calls the operator's hook programs whenever a task is attached to its networks or detached from
/// them, and tracks the current attachments.
pub(crate) struct Hooks {
    dir: PathBuf,
    limit: Duration,
    records_dir: PathBuf,
    runs: Shares<String>,
    /// The current network attachment of each task. Attachments are tracked even while no hook is
    /// installed, so that a hook installed later is still called when they are detached.
    known: Mutex<BTreeMap<TaskId, Attachment>>,
}

impl Hooks {
    /// Creates the hooks from the node's options.
    pub(super) fn from_options(options: &Options) -> Self {
        let limit = Duration::from_secs(options.hook_timeout.into());
        Self::new(options.hooks_dir.clone(), limit, &options.state_dir)
    }

    /// Creates a runner for the hook programs in `dir`. `limit` is the timeout of each call.
    fn new(dir: PathBuf, limit: Duration, state_dir: &Path) -> Self {
        let records_dir = state_dir.join(STATE_DIR);
        let known =
            read_all::<Attachment>(&records_dir, "no hook learns when its task is detached")
                .into_iter();
        let known =
            Mutex::new(known.map(|(_, attachment)| (attachment.task, attachment)).collect());
        Self { dir, limit, records_dir, runs: Shares::new(RUNS_MAX), known }
    }

    /// Runs `plug`, and calls the hooks for each interface that it adds or removes. `plug` must
    /// give the namespace exactly the interfaces of `wanted`.
    ///
    /// `held` yields the interfaces that an earlier daemon plugged in. It is awaited only if no
    /// attachment is recorded for the task.
    ///
    /// # Errors
    /// The error of `plug`, or of the first hook that fails. The caller must roll back, by a detach
    /// or by an attach without the new interfaces.
    pub(crate) async fn attach(
        &self,
        mut wanted: Attachment,
        held: impl Future<Output = Result<Vec<InterfaceSpec>>>,
        plug: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let task = wanted.task;
        let mut earlier = self.known.lock().get(&task).cloned();
        // If the task has a new namespace, as after a reboot, first call the detach hooks for the
        // old one.
        if earlier.take_if(|earlier| !earlier.shares_namespace(&wanted)).is_some() {
            self.detach(task, async { Ok(()) }).await?;
        }
        let hooks = call::list(&self.dir);
        wanted.on_disk = earlier.as_ref().is_some_and(|earlier| earlier.on_disk);
        if !wanted.on_disk && hooks.as_ref().is_ok_and(Vec::is_empty) {
            self.known.lock().insert(task, wanted);
            return plug.await;
        }
        let (existing, removed) = match earlier {
            Some(earlier) => {
                let existing = earlier.interfaces.iter().filter(|old| old.accepted);
                let existing = existing.map(|old| old.spec.clone()).collect();
                let stays =
                    |old: &Interface| wanted.interfaces.iter().any(|new| new.matches(&old.spec));
                (existing, earlier.filtered(|old| !stays(old)))
            }
            None => (held.await?, wanted.filtered(|_| false)),
        };
        let mut pending = wanted.clone();
        for interface in &mut pending.interfaces {
            interface.accepted = existing.iter().any(|spec| interface.matches(spec));
        }
        let new = pending.filtered(|interface| !interface.accepted);
        if new.interfaces.is_empty() && removed.interfaces.is_empty() {
            self.known.lock().insert(task, wanted);
            return plug.await;
        }
        let hooks = if new.interfaces.is_empty() { or_empty(hooks, task) } else { hooks? };
        if !new.interfaces.is_empty() {
            pending.interfaces.extend_from_slice(&removed.interfaces);
            self.persist(pending).await?;
        }
        self.notify(&hooks, Stage::BeforeDetach, &removed).await;
        self.call_until_failure(&hooks, Stage::BeforeAttach, &new).await?;
        plug.await?;
        self.notify(&hooks, Stage::AfterDetach, &removed).await;
        self.call_until_failure(&hooks, Stage::AfterAttach, &new).await?;
        self.persist(wanted).await
    }

    /// Calls the `before-detach` hooks, runs `unplug`, and calls the `after-detach` hooks. A
    /// failing hook does not stop the detach.
    ///
    /// # Errors
    /// The error of `unplug`.
    pub(crate) async fn detach(
        &self,
        task: TaskId,
        unplug: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let known = self.known.lock().get(&task).cloned();
        let Some(attachment) = known else { return unplug.await };
        let hooks = or_empty(call::list(&self.dir), task);
        self.notify(&hooks, Stage::BeforeDetach, &attachment).await;
        unplug.await?;
        self.notify(&hooks, Stage::AfterDetach, &attachment).await;
        self.forget(&attachment);
        Ok(())
    }

    /// Like [`Hooks::detach`], but for many tasks at once. `unplug` must detach every task for
    /// which `stays` returns false.
    ///
    /// # Errors
    /// The error of `unplug`.
    pub(crate) async fn detach_all(
        &self,
        stays: impl Fn(TaskId) -> bool,
        unplug: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let mut all = self.known.lock().clone();
        all.retain(|task, _| !stays(*task));
        let Some(any) = all.keys().next() else { return unplug.await };
        let hooks = or_empty(call::list(&self.dir), *any);
        let notify = |stage| join_all(all.values().map(|each| self.notify(&hooks, stage, each)));
        notify(Stage::BeforeDetach).await;
        unplug.await?;
        notify(Stage::AfterDetach).await;
        all.values().for_each(|attachment| self.forget(attachment));
        Ok(())
    }

    fn forget(&self, attachment: &Attachment) {
        self.known.lock().remove(&attachment.task);
        if attachment.on_disk {
            let _ = may_block(|| fs::remove_file(self.file(attachment.task)));
        }
    }

    /// Calls the hooks in order, and stops at the first failure.
    async fn call_until_failure(
        &self,
        hooks: &[PathBuf],
        stage: Stage,
        attachment: &Attachment,
    ) -> Result<()> {
        for hook in hooks {
            for request in attachment.requests(stage) {
                let _run = self.runs.take(&attachment.service).await;
                call::run(hook, &request, self.limit)
                    .await
                    .map_err(|failure| anyhow!(failure.why))?;
            }
        }
        Ok(())
    }

    /// Calls all hooks, and only logs their failures.
    async fn notify(&self, hooks: &[PathBuf], stage: Stage, attachment: &Attachment) {
        for hook in hooks {
            for request in attachment.requests(stage) {
                let _run = self.runs.take(&attachment.service).await;
                let Err(failure) = call::run(hook, &request, self.limit).await else { continue };
                tracing::warn!(
                    task = %attachment.task, reason = failure.why,
                    "a hook failed; the detach continues"
                );
                // A hook that timed out is not called for the task's remaining interfaces. Each
                // further timeout would delay the release of the task's addresses and the start of
                // its replacement.
                if failure.timed_out {
                    break;
                }
            }
        }
    }

    /// Writes an attachment to disk and syncs it. A hook may create external state that survives a
    /// power cut. This file must survive too, or the detach hooks would never clean that state up.
    async fn persist(&self, mut attachment: Attachment) -> Result<()> {
        attachment.on_disk = true;
        let task = attachment.task;
        let (dir, file) = (self.records_dir.clone(), self.file(task));
        let bytes = serde_json::to_vec(&attachment)?;
        let write = move || {
            fs::create_dir_all(&dir)?;
            write_atomic(&file, &bytes)
        };
        let written = tokio::task::spawn_blocking(write).await?;
        written.with_context(|| {
            format!("recording the hooks' calls in {}", self.records_dir.display())
        })?;
        self.known.lock().insert(task, attachment);
        Ok(())
    }

    fn file(&self, task: TaskId) -> PathBuf {
        self.records_dir.join(format!("{task}.json"))
    }
}

/// Treats an unreadable hooks directory as empty, because nothing may block a detach.
fn or_empty(hooks: Result<Vec<PathBuf>>, task: TaskId) -> Vec<PathBuf> {
    hooks.unwrap_or_else(|error| {
        tracing::warn!(%task, error = %error_chain(&error), "cannot notify the hooks of a detach");
        Vec::new()
    })
}

#[cfg(test)]
mod tests;
