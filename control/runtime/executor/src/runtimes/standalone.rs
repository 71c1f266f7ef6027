//! Operations that only standalone containers need: creating one without starting it, joining
//! another container's network, pausing, and changing limits at run time.

use std::{fs, io, path::PathBuf, time::Duration};

use mesh_types::{TaskId, standalone::Standalone, task::TaskAssignment};
use mesh_volume::{VolumeError, Volumes};
use tokio::{
    sync::watch,
    time::{sleep, timeout},
};

use super::{
    RESPONSE_TIMEOUT, Runtimes, blocking,
    prepare::{TaskPlan, create_dir},
};
use crate::{
    Executor as _,
    cgroup::Cgroup,
    context::TaskContext,
    contract::{ShimSpec, StandaloneSpec, TaskDir},
    error::ExecutorError,
    remove_tree, rerun,
};

const FREEZE_POLL: Duration = Duration::from_millis(1);

impl Runtimes {
    /// Marks a container's image as in use, creates its volumes, and writes the spec that names the
    /// image and the volumes.
    pub(super) async fn create_files(&self, task: &TaskAssignment) -> Result<(), ExecutorError> {
        // The container is usually started right away, which moves a process into its cgroup. The
        // first cgroup move after a pause waits for an RCU grace period. Start making dummy moves
        // now, so that the wait overlaps with creating the container.
        self.moves.begin();
        self.fetch(task, &watch::Sender::default()).await?;
        let hostname = task.spec.hostname.clone().unwrap_or_else(|| task.id.hostname());
        let context = TaskContext { hostname, ..TaskContext::default() };
        let TaskPlan { mut spec, image, .. } = self.plan_task(task, &context).await?;
        self.mark_standalone(task.id).await?;
        self.add_mounts(task, image, &mut spec).await?;
        let auto_remove = task.standalone.as_ref().is_some_and(|requested| requested.auto_remove);
        spec.standalone = Some(StandaloneSpec { auto_remove, ..StandaloneSpec::default() });
        let dir = self.dir(task.id);
        let written = blocking(move || rerun::write_spec(&dir, &spec)).await;
        written.map_err(|error| ExecutorError::io("write", &self.dir(task.id).spec(), error))?;
        self.release_ended(task.id).await;
        Ok(())
    }

    /// Creates the container's directory with its `standalone` marker, unless both exist.
    pub(super) async fn mark_standalone(&self, task: TaskId) -> Result<(), ExecutorError> {
        let dir = self.dir(task);
        if dir.is_standalone() {
            return Ok(());
        }
        let mark = move || create_dir(&dir).and_then(|()| fs::write(dir.standalone_marker(), ""));
        blocking(mark)
            .await
            .map_err(|error| ExecutorError::io("create", self.dir(task).path(), error))
    }

    /// Adds a standalone container's settings to `spec`. If the container joins another container's
    /// network, returns that other container's directory.
    pub(super) fn add_run(
        &self,
        requested: &Standalone,
        spec: &mut ShimSpec,
    ) -> Result<Option<TaskDir>, ExecutorError> {
        let Standalone {
            stdin_once,
            auto_remove,
            console_size,
            network_of,
            pid_of,
            ref domain,
            ref runtime,
            run: _,
            image_name: _,
            links: _,
            open_links: _,
        } = *requested;
        let pidns = pid_of.map(|owner| self.namespace(owner, "pid")).transpose()?;
        let ipcns = runtime.ipc_of.map(|owner| self.namespace(owner, "ipc")).transpose()?;
        let (domain, runtime) = (domain.clone(), runtime.clone());
        let run = StandaloneSpec {
            stdin_once,
            auto_remove,
            console_size,
            netns: None,
            pidns,
            ipcns,
            runtime,
            domain,
        };
        let run = spec.standalone.insert(run);
        let Some(owner) = network_of else { return Ok(None) };
        if !self.is_running(owner) {
            return Err(ExecutorError::Prepare(format!(
                "cannot join the network of container {}, which is not running: start it first",
                owner.hostname()
            )));
        }
        let dir = self.dir(owner);
        let read_error = |error| ExecutorError::io("find the network in", dir.path(), error);
        run.netns = Some(Self::netns(&dir).map_err(read_error)?);
        if let Some(owner) = TaskDir::read_json::<ShimSpec>(&dir.spec()).map_err(read_error)? {
            let own = format!("HOSTNAME={}", spec.hostname);
            if let Some(entry) = spec.env.iter_mut().find(|entry| **entry == own) {
                *entry = format!("HOSTNAME={}", owner.hostname);
            }
            (spec.hostname, spec.host_network) = (owner.hostname, owner.host_network);
        }
        let mut sysctls = spec.container.iter().flat_map(|container| container.sysctls.keys());
        if let Some(name) = sysctls.find(|name| spec.host_network && name.starts_with("net")) {
            return Err(ExecutorError::Prepare(format!(
                "sysctl {name} would change the node, because container {} is on the host's \
                 network: leave the sysctl out",
                owner.hostname()
            )));
        }
        Ok(Some(dir))
    }

    fn namespace(&self, owner: TaskId, kind: &str) -> Result<PathBuf, ExecutorError> {
        if !self.is_running(owner) {
            return Err(ExecutorError::Prepare(format!(
                "cannot join the {} namespace of container {}, which is not running: start it \
                 first",
                kind.to_uppercase(),
                owner.hostname()
            )));
        }
        let file = self.dir(owner).pid();
        let pid =
            fs::read_to_string(&file).map_err(|error| ExecutorError::io("read", &file, error))?;
        Ok(format!("/proc/{pid}/ns/{kind}").into())
    }

    fn is_running(&self, task: TaskId) -> bool {
        let dir = self.dir(task);
        dir.pid().exists() && !dir.exit().exists() && self.shim_is_alive(task)
    }

    /// Freezes or thaws a container, and waits until the kernel has done so.
    pub(super) async fn freeze(&self, task: TaskId, frozen: bool) -> Result<(), ExecutorError> {
        let cgroup = Cgroup::new(self.cgroup(task));
        let verb = if frozen { "freeze" } else { "thaw" };
        let failed = |error| ExecutorError::io(verb, cgroup.path(), error);
        cgroup.set_frozen(frozen).map_err(failed)?;
        let settled = async {
            while cgroup.is_frozen() != frozen && self.is_running(task) {
                sleep(FREEZE_POLL).await;
            }
        };
        if timeout(RESPONSE_TIMEOUT, settled).await.is_err() {
            // The pause has failed, so thaw the processes that did freeze.
            cgroup.set_frozen(false).map_err(failed)?;
            let reason = "a process hangs in the kernel: check for a hung file system";
            return Err(failed(io::Error::new(io::ErrorKind::TimedOut, reason)));
        }
        Ok(())
    }

    pub(super) async fn update_limits(&self, task: &TaskAssignment) -> Result<(), ExecutorError> {
        let plan = self.limits(task)?;
        if !self.is_running(task.id) {
            return Ok(());
        }
        let dir = self.dir(task.id);
        let lifts_pids = task.spec.resources.limits.pids == 0;
        let update = move || {
            let spec: ShimSpec = TaskDir::read_json(&dir.spec())?.ok_or(io::ErrorKind::NotFound)?;
            Cgroup::new(spec.cgroup).update(&plan, &spec.twins, lifts_pids)
        };
        let updated = blocking(update).await;
        updated.map_err(|error| ExecutorError::Prepare(format!("cannot set the limits: {error}")))
    }
}

/// Makes a container's anonymous volumes survive the container's removal.
///
/// That rewrites the volumes' records, which needs a little free space. If the disk is full, this
/// deletes the container's writable layer and logs, and tries again.
pub(super) fn disown_volumes(volumes: &Volumes, task: TaskId, dir: &TaskDir) -> io::Result<()> {
    let user = task.to_string();
    match volumes.disown(&user) {
        Err(VolumeError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {
            remove_tree(&dir.upper())?;
            for log in [dir.log(), dir.log_old()] {
                let _ = fs::remove_file(log);
            }
            volumes.disown(&user).map_err(io::Error::other)
        }
        result => result.map_err(io::Error::other),
    }
}

/// Makes a container share `hosts`, `hostname` and `resolv.conf` with `owner`, the container whose
/// network it joins. The files are hard links, so they show the owner's later changes and survive
/// its removal.
pub(super) fn share_etc(owner: &TaskDir, dir: &TaskDir) -> io::Result<()> {
    ["hosts", "hostname", "resolv.conf"].iter().try_for_each(|name| {
        let own = dir.etc().join(name);
        fs::remove_file(&own)?;
        fs::hard_link(owner.etc().join(name), own)
    })
}
