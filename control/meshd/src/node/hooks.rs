//! Hooks: the operator's programs, called before and after each attach and detach.
//!
//! What hooks were told of an attachment is kept on disk until its detach. So the next daemon does
//! not tell it twice, and can tell of the end of a task that it has never seen.

mod call;
mod protocol;

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::{Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use futures::future::join_all;
use mesh_executor::contract::write_atomic;
use mesh_types::{TaskId, task::InterfaceSpec, whole};
use tokio::sync::Semaphore;

pub(super) use self::protocol::Attachment;
use self::protocol::{Interface, Stage};
use super::persist::read_all;
use crate::options::Options;

/// Below the state directory: a file for each attachment that hooks have heard of.
pub(super) const KEPT: &str = "hooked";
/// Hooks that run at a time.
const RUNS_MAX: usize = 64;

/// See the module.
pub(crate) struct Hooks {
    dir: PathBuf,
    limit: Duration,
    kept: PathBuf,
    runs: Semaphore,
    /// Also what was attached without hooks: one that is installed later hears of its detach.
    known: Mutex<BTreeMap<TaskId, Attachment>>,
}

impl Hooks {
    /// Those of a node.
    pub(super) fn of(options: &Options) -> Self {
        let limit = Duration::from_secs(options.hook_timeout.into());
        Self::new(options.hooks_dir.clone(), limit, &options.state_dir)
    }

    /// For the programs of `dir`, each call of which may take as long as `limit`.
    fn new(dir: PathBuf, limit: Duration, state_dir: &Path) -> Self {
        let kept = state_dir.join(KEPT);
        let known = read_all::<Attachment>(&kept).into_iter();
        let known =
            Mutex::new(known.map(|(_, attachment)| (attachment.task, attachment)).collect());
        Self { dir, limit, kept, runs: Semaphore::new(RUNS_MAX), known }
    }

    /// Does `plug`, which gives the namespace just the interfaces of `wanted`. Hooks hear of those
    /// that come and go by it. `held` are those that an earlier daemon has plugged in; it is
    /// awaited only if nothing else tells.
    ///
    /// # Errors
    /// Those of `plug` and of the first hook that fails. The caller undoes it: by a detach, or by
    /// an attach without the new interfaces.
    pub(super) async fn attach(
        &self,
        mut wanted: Attachment,
        held: impl Future<Output = Result<Vec<InterfaceSpec>>>,
        plug: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let task = wanted.task;
        let mut earlier = self.known().get(&task).cloned();
        // The machine was started anew before the task was.
        if earlier.take_if(|earlier| !earlier.shares_namespace(&wanted)).is_some() {
            self.detach(task, async { Ok(()) }).await?;
        }
        let hooks = call::list(&self.dir);
        wanted.on_disk = earlier.as_ref().is_some_and(|earlier| earlier.on_disk);
        if !wanted.on_disk && hooks.as_ref().is_ok_and(Vec::is_empty) {
            self.known().insert(task, wanted);
            return plug.await;
        }
        let (stand, gone) = match earlier {
            Some(earlier) => {
                let stand = earlier.interfaces.iter().filter(|old| old.accepted);
                let stand = stand.map(|old| old.spec.clone()).collect();
                let stays = |old: &Interface| wanted.interfaces.iter().any(|new| new.is(&old.spec));
                (stand, earlier.only(|old| !stays(old)))
            }
            None => (held.await?, wanted.only(|_| false)),
        };
        let mut begun = wanted.clone();
        for interface in &mut begun.interfaces {
            interface.accepted = stand.iter().any(|spec| interface.is(spec));
        }
        let new = begun.only(|interface| !interface.accepted);
        if new.interfaces.is_empty() && gone.interfaces.is_empty() {
            self.known().insert(task, wanted);
            return plug.await;
        }
        let hooks = if new.interfaces.is_empty() { or_none(hooks, task) } else { hooks? };
        if !new.interfaces.is_empty() {
            begun.interfaces.extend_from_slice(&gone.interfaces);
            self.keep(begun).await?;
        }
        self.tell(&hooks, Stage::BeforeDetach, &gone).await;
        self.ask(&hooks, Stage::BeforeAttach, &new).await?;
        plug.await?;
        self.tell(&hooks, Stage::AfterDetach, &gone).await;
        self.ask(&hooks, Stage::AfterAttach, &new).await?;
        self.keep(wanted).await
    }

    /// Does `unplug` between the hooks, whatever they say.
    ///
    /// # Errors
    /// Those of `unplug`.
    pub(super) async fn detach(
        &self,
        task: TaskId,
        unplug: impl Future<Output = Result<()>>,
    ) -> Result<()> {
        let known = self.known().get(&task).cloned();
        let Some(attachment) = known else { return unplug.await };
        let hooks = or_none(call::list(&self.dir), task);
        self.tell(&hooks, Stage::BeforeDetach, &attachment).await;
        unplug.await?;
        self.tell(&hooks, Stage::AfterDetach, &attachment).await;
        self.known().remove(&task);
        if attachment.on_disk {
            let _ = fs::remove_file(self.file(task));
        }
        Ok(())
    }

    /// As [`Hooks::detach`], where `unplug` takes away all that hooks have heard of. The caller
    /// removes what is kept.
    ///
    /// # Errors
    /// Those of `unplug`.
    pub(super) async fn detach_all(self, unplug: impl Future<Output = Result<()>>) -> Result<()> {
        let all = std::mem::take(&mut *self.known());
        let Some(any) = all.keys().next() else { return unplug.await };
        let hooks = or_none(call::list(&self.dir), *any);
        let tell = |stage| join_all(all.values().map(|one| self.tell(&hooks, stage, one)));
        tell(Stage::BeforeDetach).await;
        unplug.await?;
        tell(Stage::AfterDetach).await;
        Ok(())
    }

    /// Calls them until one fails.
    async fn ask(&self, hooks: &[PathBuf], stage: Stage, attachment: &Attachment) -> Result<()> {
        for hook in hooks {
            for request in attachment.requests(stage) {
                let _run = self.runs.acquire().await;
                call::run(hook, &request, self.limit)
                    .await
                    .map_err(|failed| anyhow!(failed.why))?;
            }
        }
        Ok(())
    }

    /// Calls them all.
    async fn tell(&self, hooks: &[PathBuf], stage: Stage, attachment: &Attachment) {
        for hook in hooks {
            for request in attachment.requests(stage) {
                let _run = self.runs.acquire().await;
                let Err(failed) = call::run(hook, &request, self.limit).await else { continue };
                tracing::warn!(
                    task = %attachment.task, reason = failed.why, "a hook failed; the detach goes on"
                );
                // The task's addresses and its successor would wait once for each interface.
                if failed.hung {
                    break;
                }
            }
        }
    }

    /// Also over a power cut: what a hook has made elsewhere is still there after one.
    async fn keep(&self, mut attachment: Attachment) -> Result<()> {
        attachment.on_disk = true;
        let task = attachment.task;
        let (dir, file) = (self.kept.clone(), self.file(task));
        let bytes = serde_json::to_vec(&attachment)?;
        let write = move || {
            fs::create_dir_all(&dir)?;
            write_atomic(&file, &bytes)
        };
        let written = tokio::task::spawn_blocking(write).await?;
        written.with_context(|| format!("noting the hooks' calls in {}", self.kept.display()))?;
        self.known().insert(task, attachment);
        Ok(())
    }

    fn file(&self, task: TaskId) -> PathBuf {
        self.kept.join(format!("{task}.json"))
    }

    fn known(&self) -> MutexGuard<'_, BTreeMap<TaskId, Attachment>> {
        self.known.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Not even a directory that cannot be read stops a detach.
fn or_none(hooks: Result<Vec<PathBuf>>, task: TaskId) -> Vec<PathBuf> {
    hooks.unwrap_or_else(|error| {
        tracing::warn!(%task, error = %whole(&error), "no hook hears of a detach");
        Vec::new()
    })
}

#[cfg(test)]
mod tests;
