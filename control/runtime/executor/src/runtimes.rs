//! The node's executor, for both runtimes: containers and host programs. They differ only in the
//! program that a task's shim runs ([`crate::program`]), and share the shim's protocol and the
//! task's life cycle.
//!
//! The executor starts one shim per task (`meshd task-shim DIR`) and talks to it through the task's
//! directory. It holds no task state itself, so a restarted meshd knows as much as its predecessor.

mod log_config;
mod prepare;
mod standalone;

use std::{
    collections::BTreeMap,
    ffi::OsStr,
    fmt, fs, io,
    os::{fd::OwnedFd, unix::ffi::OsStrExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use async_trait::async_trait;
use mesh_types::{
    Cause, Failure, TaskId,
    container::{LogDriver, Ulimit},
    host_access::AllowedAccess,
    secret::Sensitive,
    spec::Runtime,
    task::{Content, TaskAssignment},
};
use mesh_volume::Volumes;
use tokio::{sync::watch, task::JoinError, time::timeout};

use crate::{
    DockerPaths, ExecSession, ExecSpec, Executor, Exit, FoundState, Images, Prepared, SIGTERM,
    apparmor,
    cgroup::{self, Cgroup, FastMoves, Hierarchies},
    client::{self, Conn, START_TIMEOUT, is_gone},
    context::TaskContext,
    contract::{Request, Response, ShimSpec, ShimStatus, TaskDir},
    early_attach::PendingClients,
    error::ExecutorError,
    log_links, mounts,
    persist::may_block,
    portable::{self, Portable},
    reclaim::Reclaimer,
    remove_tree, rerun, secret_files, sys,
};

/// The timeout for a request that the shim answers immediately.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the removal of a task waits for its last output to reach the log server.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(3);
/// How long to wait for killed processes to exit. Only a process that hangs in the kernel takes
/// longer.
const KILL_TIMEOUT: Duration = Duration::from_secs(5);
/// The longest pause between two looks for the last process of an ended task.
const LAST_PROCESS_POLL_MAX: Duration = Duration::from_secs(1);

/// Settings of the executor.
#[derive(Debug, Clone)]
pub struct ExecutorConfig {
    /// The parent of the task directories.
    pub tasks_dir: PathBuf,
    /// The parent of the task cgroups. It must be on a cgroup2 file system, and is created if
    /// absent.
    pub cgroup_parent: PathBuf,
    /// The executable of the shims. Given the arguments `task-shim DIR`, it must run
    /// [`shim::main`]. The default is `/proc/self/exe`, which still names the running meshd after
    /// an upgrade has replaced the file on disk.
    pub shim_program: PathBuf,
    /// The size limit of each of a task's two log files, by default 10 MiB. If the limit is below
    /// 64 KiB, a single line may exceed it.
    pub log_bytes_max: u64,
    /// The node's volume store. If `None`, containers that request a volume are refused.
    pub volumes: Option<Volumes>,
    /// The log driver of tasks that name none.
    pub log_driver: LogDriver,
    /// The default resource limits of containers' processes.
    pub ulimits: BTreeMap<String, Ulimit>,
    /// This node's name in log records.
    pub node_name: String,
    /// What to mount instead when a container binds one of Docker's own paths, such as
    /// `docker.sock` or `/var/lib/docker/volumes`. If `None`, those paths get no special treatment.
    pub docker_paths: Option<DockerPaths>,
    /// The privileges and devices that tasks of services may ask for.
    pub allowed_access: AllowedAccess,
    /// The directories of Container Device Interface (CDI) files. A later directory overrides an
    /// earlier one.
    pub cdi_dirs: Vec<PathBuf>,
}

impl ExecutorConfig {
    /// The defaults.
    #[must_use]
    pub fn new(tasks_dir: impl Into<PathBuf>, cgroup_parent: impl Into<PathBuf>) -> Self {
        Self {
            tasks_dir: tasks_dir.into(),
            cgroup_parent: cgroup_parent.into(),
            shim_program: "/proc/self/exe".into(),
            log_bytes_max: 10 << 20,
            volumes: None,
            log_driver: LogDriver::default(),
            ulimits: BTreeMap::new(),
            node_name: String::new(),
            docker_paths: None,
            allowed_access: AllowedAccess::default(),
            cdi_dirs: Vec::new(),
        }
    }
}

/// Runs each task with the runtime that its spec names.
pub struct Runtimes {
    config: ExecutorConfig,
    hierarchies: Hierarchies,
    moves: Arc<FastMoves>,
    reclaimer: Arc<Reclaimer>,
    images: Arc<dyn Images>,
    pending_clients: PendingClients,
    /// The executable that shims run. It is opened through a read-only mount, so that no container
    /// can overwrite it.
    shim_program: OwnedFd,
}

impl fmt::Debug for Runtimes {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Runtimes").field("config", &self.config).finish_non_exhaustive()
    }
}

impl Runtimes {
    /// Checks that this machine can run tasks. Creates no directory or cgroup yet.
    ///
    /// # Errors
    /// [`ExecutorError::Unsupported`] with what is missing and its remedy.
    pub fn new(config: ExecutorConfig, images: Arc<dyn Images>) -> Result<Self, ExecutorError> {
        let unsupported = |reason: &str| ExecutorError::Unsupported(reason.to_owned());
        if !nix::unistd::geteuid().is_root() {
            return Err(unsupported("creating namespaces requires root: run meshd as root"));
        }
        if !config.cgroup_parent.is_absolute() {
            return Err(unsupported("the cgroup parent must be an absolute path"));
        }
        cgroup::check_parent(&config.cgroup_parent).map_err(ExecutorError::Unsupported)?;
        let observed = Hierarchies::observe(&config.cgroup_parent);
        let observed = observed.and_then(|all| Ok((FastMoves::new(all.unified())?, all)));
        let (moves, hierarchies) = observed.map_err(|error| {
            unsupported(&format!("cannot read its cgroup controllers: {error}"))
        })?;
        let shim_program = sys::read_only_program(&config.shim_program).map_err(|error| {
            ExecutorError::io("create a read-only mount of", &config.shim_program, error)
        })?;
        let tasks_dir = &config.tasks_dir;
        if let Some(volumes) = &config.volumes {
            // Release the volumes of tasks that have no directory. Such tasks were removed while no
            // daemon ran.
            if let Err(error) = volumes.retain_users(|user| tasks_dir.join(user).exists()) {
                tracing::warn!(%error, "cannot release the volumes of removed tasks");
            }
            mounts::mark_readers(volumes, tasks_dir);
        }
        let reclaimer = Arc::default();
        Ok(Self {
            config,
            hierarchies,
            moves,
            reclaimer,
            images,
            pending_clients: PendingClients::default(),
            shim_program,
        })
    }

    fn dir(&self, task: TaskId) -> TaskDir {
        TaskDir::new(self.config.tasks_dir.join(task.to_string()))
    }

    fn cgroup(&self, task: TaskId) -> PathBuf {
        self.config.cgroup_parent.join(task.to_string())
    }

    /// Waits briefly for the log driver to send the task's last output.
    async fn wait_for_log_flush(&self, task: TaskId) {
        let spec = TaskDir::read_json::<ShimSpec>(&self.dir(task).spec()).ok().flatten();
        let log = spec.and_then(|spec| spec.log?.driver.check().ok()?.server);
        if log.is_none() {
            return;
        }
        let events = Cgroup::new(self.cgroup(task)).shim().join("cgroup.events");
        let busy = || fs::read_to_string(&events).is_ok_and(|text| text.contains("populated 1"));
        let sent = async {
            while busy() {
                tokio::time::sleep(Duration::from_millis(10)).await;
            }
        };
        let _ = timeout(LOG_FLUSH_TIMEOUT, sent).await;
    }

    /// The stop signal of the task's image.
    fn image_stop_signal(&self, task: TaskId) -> Option<i32> {
        TaskDir::read_json::<ShimSpec>(&self.dir(task).spec()).ok()??.image_stop_signal()
    }

    /// Sends a request to the shim, and waits at most `limit` for the response.
    async fn call(
        &self,
        task: TaskId,
        request: &Request,
        limit: Duration,
    ) -> Result<Response, ExecutorError> {
        let exchange = async {
            let mut conn = Conn::open(&self.dir(task)).await?;
            conn.send(request).await?;
            conn.receive().await
        };
        match timeout(limit, exchange).await {
            Ok(Ok(Some(response))) => Ok(response),
            Ok(Ok(None)) => Err(ExecutorError::Lost(task)),
            Ok(Err(error)) if is_gone(&error) => Err(ExecutorError::Lost(task)),
            Ok(Err(source)) => {
                Err(ExecutorError::io("query the shim in", self.dir(task).path(), source))
            }
            Err(_) => {
                let source = io::ErrorKind::TimedOut.into();
                Err(ExecutorError::io("query the shim in", self.dir(task).path(), source))
            }
        }
    }

    /// Sends a request to the task's shim, and checks only that it succeeded.
    async fn send_command(&self, task: TaskId, request: &Request) -> Result<(), ExecutorError> {
        match self.call(task, request, RESPONSE_TIMEOUT).await? {
            Response::Error { message, .. } => {
                let source = io::Error::other(message);
                Err(ExecutorError::io("query the shim in", self.dir(task).path(), source))
            }
            Response::Status(_) | Response::Exited { .. } => Ok(()),
        }
    }

    fn recorded_exit(&self, task: TaskId) -> Result<Option<Exit>, ExecutorError> {
        let path = self.dir(task).exit();
        TaskDir::read_json(&path).map_err(|error| ExecutorError::io("read", &path, error))
    }

    fn netns(dir: &TaskDir) -> io::Result<PathBuf> {
        let pid = fs::read_to_string(dir.shim_pid())?;
        let pid: u32 = pid.trim().parse().map_err(io::Error::other)?;
        Ok(format!("/proc/{pid}/ns/net").into())
    }

    async fn find_state(&self, task: TaskId) -> Result<FoundState, ExecutorError> {
        if let Some(exit) = self.recorded_exit(task)? {
            return Ok(FoundState::Exited(exit));
        }
        let netns = |dir: &TaskDir| {
            Self::netns(dir).map_err(|error| ExecutorError::io("read", &dir.shim_pid(), error))
        };
        match self.call(task, &Request::Status, RESPONSE_TIMEOUT).await {
            Ok(Response::Status(ShimStatus::Created)) => {
                Ok(FoundState::Created { netns: netns(&self.dir(task))? })
            }
            Ok(Response::Status(ShimStatus::Running { pid, .. })) => {
                Ok(FoundState::Running { netns: netns(&self.dir(task))?, pid })
            }
            Ok(Response::Status(ShimStatus::Exited { exit })) => Ok(FoundState::Exited(exit)),
            // The shim is alive but did not answer: it may be slow, or at its connection limit. The
            // task is not lost, so derive its state from the files in its directory.
            _ if self.shim_is_alive(task) => {
                tracing::warn!(%task, "the shim does not answer; reading its state from its files");
                let dir = self.dir(task);
                let pid = fs::read_to_string(dir.pid()).ok().and_then(|pid| pid.parse().ok());
                let netns = netns(&dir)?;
                Ok(match pid {
                    Some(pid) => FoundState::Running { netns, pid },
                    None => FoundState::Created { netns },
                })
            }
            // The shim is gone. Look for the exit record again before declaring the task lost,
            // since the shim may have written it just before exiting.
            _ => Ok(self.recorded_exit(task)?.map_or_else(
                || {
                    self.kill_lost(task);
                    FoundState::Lost
                },
                FoundState::Exited,
            )),
        }
    }

    /// Releases the task's volumes, and removes its anonymous ones.
    async fn release_volumes(&self, task: TaskId) -> Result<(), ExecutorError> {
        let Some(volumes) = self.config.volumes.clone() else { return Ok(()) };
        let released =
            tokio::task::spawn_blocking(move || volumes.release(&task.to_string())).await;
        let released = released.map_err(io::Error::other);
        let released = released.and_then(|released| released.map_err(io::Error::other));
        let dir = self.dir(task);
        released.map_err(|error| ExecutorError::io("release the volumes of", dir.path(), error))
    }

    /// Releases what an ended task no longer needs. Volumes that were mounted only for this task
    /// are unmounted, so that another node can mount them. They still count as in use until the
    /// task is removed.
    async fn release_ended(&self, task: TaskId) {
        // A standalone container needs its image for its next run.
        if !self.dir(task).is_standalone() {
            self.images.ended(task);
        }
        self.reclaimer.ended(self.cgroup(task), self.hierarchies.twins(&self.cgroup(task)));
        let Some(volumes) = self.config.volumes.clone() else { return };

        // This goes on after the timeout, since a process can hang in the kernel for any time.
        let ended = tokio::spawn(end_volume_use(volumes, task, Cgroup::new(self.cgroup(task))));
        if timeout(RESPONSE_TIMEOUT, ended).await.is_err() {
            tracing::warn!(%task, "an ended task's volumes wait for a process or an unmount");
        }
    }

    /// Waits for the end of a task's program.
    async fn wait_for_exit(&self, task: TaskId) -> Result<Exit, ExecutorError> {
        let waited = async {
            let mut conn = Conn::open(&self.dir(task)).await?;
            conn.send(&Request::Wait).await?;
            conn.receive().await
        };
        match waited.await {
            Ok(Some(Response::Status(ShimStatus::Exited { exit }))) => return Ok(exit),
            // The task may have ended before the request reached its shim. The shim has then
            // recorded the exit on disk, which is checked below.
            Ok(_) => {}
            Err(error) if is_gone(&error) => {}
            Err(error) => {
                return Err(ExecutorError::io("query the shim in", self.dir(task).path(), error));
            }
        }
        match self.recorded_exit(task)? {
            Some(exit) => Ok(exit),
            // The shim is alive but closed the connection, as it does at its connection limit. A
            // retry may succeed.
            None if self.shim_is_alive(task) => {
                let source = io::ErrorKind::ConnectionAborted.into();
                Err(ExecutorError::io("wait for the shim in", self.dir(task).path(), source))
            }
            // The shim is gone. Look for the exit record again before declaring the task lost,
            // since the shim may have written it just before exiting.
            None => self.recorded_exit(task)?.ok_or_else(|| {
                self.kill_lost(task);
                ExecutorError::Lost(task)
            }),
        }
    }

    /// Kills the processes that a dead shim left behind. Normally the parent-death signal kills a
    /// task together with its shim. But a program that changes its user clears that signal, and
    /// survives.
    fn kill_lost(&self, task: TaskId) {
        if let Err(error) = Cgroup::kill(&self.cgroup(task)) {
            tracing::warn!(%task, %error, "cannot kill the remaining processes of a lost task");
        }
    }

    /// Kills a task's remaining processes and removes its files, but does not release its image.
    /// `reruns` means that the task may be started again, so the files that it then needs are kept.
    async fn clear(&self, task: TaskId, reruns: bool) -> Result<(), ExecutorError> {
        let dir = self.dir(task);
        if let Ok(mut conn) = Conn::open(&dir).await
            && conn.send(&Request::Quit).await.is_ok()
        {
            // The connection closes when the shim exits. A shim that hangs is killed below.
            let _ = timeout(KILL_TIMEOUT, conn.receive()).await;
        }
        self.wait_for_log_flush(task).await;
        let path = self.cgroup(task);
        self.reclaimer.cancel(&path);
        let destroyed = tokio::task::spawn_blocking({
            let (path, twins) = (path.clone(), self.hierarchies.twins(&path));
            move || Cgroup::new(path).destroy(&twins, KILL_TIMEOUT)
        });
        let destroyed = destroyed.await.map_err(io::Error::other).flatten();
        destroyed.map_err(|error| ExecutorError::io("remove the cgroup", &path, error))?;
        if let Some(paths) = &self.config.docker_paths
            && let Err(error) = may_block(|| log_links::remove(&paths.log_dir(task)))
        {
            tracing::warn!(%task, %error, "cannot remove the links to a task's output");
        }
        if reruns {
            let files = dir.clone();
            let cleared = blocking(move || rerun::clear(&files)).await;
            return cleared.map_err(|error| ExecutorError::io("clear", dir.path(), error));
        }
        // Remove the writable layer first: it may have filled the disk, and later steps may need to
        // write.
        let upper = dir.upper();
        let removed = blocking(move || remove_tree(&upper)).await;
        removed.map_err(|error| ExecutorError::io("remove", dir.path(), error))?;
        // Release the volumes before removing the directory. If the release fails, the task is then
        // still listed, so its removal can be retried.
        self.release_volumes(task).await?;
        // Use a blocking thread, since a container may leave a great many files.
        let removed = tokio::task::spawn_blocking({
            let dir = dir.path().to_owned();
            move || remove_tree(&dir)
        });
        let removed = removed.await.map_err(io::Error::other).flatten();
        removed.map_err(|error| ExecutorError::io("remove", dir.path(), error))
    }

    /// Whether the shim is alive: a process with its pid exists and serves this task's directory.
    fn shim_is_alive(&self, task: TaskId) -> bool {
        let dir = self.dir(task);
        let Ok(pid) = fs::read_to_string(dir.shim_pid()) else { return false };
        // A zombie's command line is empty.
        let arguments = fs::read(format!("/proc/{}/cmdline", pid.trim())).unwrap_or_default();
        let last = arguments.strip_suffix(b"\0").and_then(|all| all.rsplit(|b| *b == 0).next());
        let served = last.map(OsStr::from_bytes).and_then(|last| Path::new(last).file_name());
        served.is_some() && served == dir.path().file_name()
    }
}

#[async_trait]
impl Executor for Runtimes {
    async fn fetch(
        &self,
        task: &TaskAssignment,
        progress: &watch::Sender<String>,
    ) -> Result<(), ExecutorError> {
        match task.spec.runtime {
            Runtime::Process => Ok(()),
            Runtime::Oci => {
                let fetched = self.images.ensure(task, progress).await;
                fetched.map_err(|failure| {
                    ExecutorError::from_failure(failure, ExecutorError::Fetch)
                })?;
                let Some(volumes) = self.config.volumes.clone() else { return Ok(()) };
                if task.spec.container.mounts.is_empty() {
                    return Ok(());
                }
                let image = self.images.find(task).await.map_err(ExecutorError::Fetch)?;
                let filled = mounts::fill(task, image, volumes, progress).await;
                filled.map_err(|reason| ExecutorError::Failed(Failure::new(Cause::Mount, reason)))
            }
        }
    }

    async fn prepare(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
    ) -> Result<Prepared, ExecutorError> {
        self.prepare_task(task, context)
            .await
            .inspect_err(|_| self.pending_clients.dismiss(task.id))
    }

    async fn start(&self, task: TaskId) -> Result<u32, ExecutorError> {
        self.reclaimer.wake();

        self.pending_clients.connect(task, &self.dir(task)).await;
        match self.call(task, &Request::Start, START_TIMEOUT).await? {
            Response::Status(ShimStatus::Running { pid, .. }) => Ok(pid),
            Response::Error { message, .. } => Err(ExecutorError::Start(message)),
            Response::Status(ShimStatus::Exited { exit }) => Err(ExecutorError::Start(
                exit.error.unwrap_or_else(|| format!("the task has already ended ({})", exit.code)),
            )),
            Response::Status(ShimStatus::Created) | Response::Exited { .. } => {
                Err(ExecutorError::Lost(task))
            }
        }
    }

    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Duration,
    ) -> Result<(), ExecutorError> {
        let signal = signal.or_else(|| self.image_stop_signal(task)).unwrap_or(SIGTERM);
        let grace_ms = u64::try_from(grace.as_millis()).unwrap_or(u64::MAX);
        let sent = self.send_command(task, &Request::Stop { signal, grace_ms }).await;
        // `wait` normally releases a task's resources. It is not called for a program that never
        // started, so release them here.
        if matches!(sent, Ok(()) | Err(ExecutorError::Lost(_))) && !self.dir(task).pid().exists() {
            self.pending_clients.dismiss(task);
            self.release_ended(task).await;
        }
        sent
    }

    async fn kill(&self, task: TaskId) -> Result<(), ExecutorError> {
        self.send_command(task, &Request::Kill).await
    }

    async fn wait(&self, task: TaskId) -> Result<Exit, ExecutorError> {
        let exit = self.wait_for_exit(task).await;
        if matches!(exit, Ok(_) | Err(ExecutorError::Lost(_))) {
            self.release_ended(task).await;
        }
        exit
    }

    async fn remove(&self, task: TaskId) -> Result<(), ExecutorError> {
        // For a standalone container, wait for any `docker cp` in progress, which would otherwise
        // skip the deleted files and still report success. For a task of the cluster, do not wait:
        // a slow client must not keep the node from removing it.
        let dir = self.dir(task);
        let _no_views = if dir.is_standalone() { crate::view::exclude(&dir).await? } else { None };
        self.clear(task, false).await?;
        self.pending_clients.dismiss(task);
        self.images.release(task);
        self.reclaimer.wake();
        Ok(())
    }

    async fn list(&self) -> Result<Vec<(TaskId, FoundState)>, ExecutorError> {
        let tasks_dir = &self.config.tasks_dir;
        let entries = match fs::read_dir(tasks_dir) {
            Ok(entries) => entries,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
            Err(error) => return Err(ExecutorError::io("read", tasks_dir, error)),
        };
        let mut found = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| ExecutorError::io("read", tasks_dir, error))?;
            // An entry whose name is not a task id is not ours, so leave it alone.
            let Some(task) = entry.file_name().to_str().and_then(|name| name.parse().ok()) else {
                continue;
            };
            let state = self.find_state(task).await.unwrap_or_else(|error| {
                tracing::warn!(%task, %error, "cannot read a task's state; treating it as lost");
                FoundState::Lost
            });
            if matches!(state, FoundState::Exited(_) | FoundState::Lost) {
                self.release_ended(task).await;
            }
            found.push((task, state));
        }
        Ok(found)
    }

    async fn exec(&self, task: TaskId, spec: ExecSpec) -> Result<ExecSession, ExecutorError> {
        let dir = self.dir(task);
        let spec_path = dir.spec();
        // Make sure that the default AppArmor profile is loaded. The host may have unloaded it
        // since the container started.
        let load = move || match TaskDir::read_json::<ShimSpec>(&spec_path) {
            Ok(Some(ShimSpec { container: Some(container), .. }))
                if container.apparmor.as_deref() == Some(apparmor::DEFAULT) =>
            {
                apparmor::load_if_missing()
            }
            _ => Ok(()),
        };
        if let Ok(Err(error)) = tokio::task::spawn_blocking(load).await {
            return Err(ExecutorError::Exec(error.to_string()));
        }

        // A shim that is blocked accepts the request, and the caller would wait without a word.
        // Any other failure shows below.
        let status = self.call(task, &Request::Status, Duration::MAX);
        if timeout(START_TIMEOUT, status).await.is_err() {
            return Err(ExecutorError::Exec(format!(
                "the shim of task {task} does not answer, as on a stalled disk: \
                 see `meshctl status`"
            )));
        }

        let session = client::exec(task, &dir, spec).await;
        session.map_err(|error| session_error(task, &dir, error))
    }

    async fn attach(&self, task: TaskId) -> Result<ExecSession, ExecutorError> {
        let dir = self.dir(task);
        client::attach(task, &dir).await.map_err(|error| session_error(task, &dir, error))
    }

    async fn resize(&self, task: TaskId, size: (u16, u16)) -> Result<(), ExecutorError> {
        let (columns, rows) = size;
        match self.call(task, &Request::Resize { columns, rows }, RESPONSE_TIMEOUT).await? {
            Response::Error { message, cause } => Err(client::refusal(message, cause)),
            Response::Status(_) | Response::Exited { .. } => Ok(()),
        }
    }

    async fn view(&self, task: TaskId, with_mounts: bool) -> Result<crate::View, ExecutorError> {
        let volumes = self.config.volumes.clone();
        crate::view::open(self.dir(task), with_mounts, volumes, || self.shim_is_alive(task)).await
    }

    fn logs(&self, task: TaskId) -> [PathBuf; 2] {
        let dir = self.dir(task);
        [dir.log_old(), dir.log()]
    }

    fn files(&self, task: TaskId) -> Option<TaskDir> {
        Some(self.dir(task))
    }

    async fn portable_sources(&self, task: &TaskAssignment, pid: Option<u32>) -> Portable {
        let mounts = task.spec.container.mounts.clone();
        portable::sources(mounts, self.config.volumes.clone(), pid).await
    }

    async fn volume_contents(&self, names: Vec<String>) -> BTreeMap<String, Content> {
        let Some(volumes) = self.config.volumes.clone() else { return BTreeMap::new() };
        let inspect = move || mounts::contents(&volumes, names);

        tokio::task::spawn_blocking(inspect).await.unwrap_or_default()
    }

    fn given(&self, task: TaskId, count: usize) -> io::Result<Vec<Sensitive>> {
        secret_files::from_shim(&self.dir(task), count)
    }

    async fn signal(&self, task: TaskId, signal: i32) -> Result<(), ExecutorError> {
        self.send_command(task, &Request::Signal { signal }).await
    }

    async fn create(&self, task: &TaskAssignment) -> Result<(), ExecutorError> {
        if self.dir(task.id).spec().exists() {
            return Ok(());
        }
        let created = self.create_files(task).await;
        if created.is_err()
            && let Err(error) = self.remove(task.id).await
        {
            tracing::warn!(task = %task.id, %error, "cannot clean up after create");
        }
        created
    }

    async fn attach_standalone(
        &self,
        task: TaskId,
        stdin: bool,
    ) -> Result<ExecSession, ExecutorError> {
        let dir = self.dir(task);
        let session = self
            .pending_clients
            .add(task, stdin)
            .map_err(|error| ExecutorError::io("attach to the container in", dir.path(), error))?;
        // The container may already have been removed or started. Check that only after adding the
        // client to `pending_clients`, so that a concurrent start or removal cannot miss the
        // client.
        if !dir.path().exists() {
            self.pending_clients.dismiss(task);
        } else if !dir.exit().exists() && self.shim_is_alive(task) {
            self.pending_clients.connect(task, &dir).await;
        }
        Ok(session)
    }

    async fn set_paused(&self, task: TaskId, paused: bool) -> Result<(), ExecutorError> {
        self.freeze(task, paused).await
    }

    fn is_paused(&self, task: TaskId) -> bool {
        Cgroup::new(self.cgroup(task)).is_frozen()
    }

    async fn answers(&self, task: TaskId) -> bool {
        let answer = self.call(task, &Request::Status, RESPONSE_TIMEOUT).await;
        matches!(answer, Ok(_) | Err(ExecutorError::Lost(_)))
    }

    async fn update(&self, task: &TaskAssignment) -> Result<(), ExecutorError> {
        self.update_limits(task).await
    }

    async fn renamed(&self, task: &TaskAssignment) {
        self.write_log_config(task).await;
    }

    async fn keep_volumes(&self, task: TaskId) -> Result<(), ExecutorError> {
        let Some(volumes) = self.config.volumes.clone() else { return Ok(()) };
        let dir = self.dir(task);
        let disowned = blocking(move || standalone::disown_volumes(&volumes, task, &dir)).await;
        disowned
            .map_err(|error| ExecutorError::io("keep the volumes of", self.dir(task).path(), error))
    }
}

/// Ends a task's use of its volumes once its cgroup is empty. Until then a process may still write.
async fn end_volume_use(volumes: Volumes, task: TaskId, cgroup: Cgroup) -> Result<(), JoinError> {
    let store = volumes.clone();
    let has_volume =
        tokio::task::spawn_blocking(move || store.begin_end(&task.to_string())).await?;
    if !has_volume {
        return Ok(());
    }

    // A read also fails while the empty cgroup is being removed. The next one finds it gone.
    let started = Instant::now();
    while cgroup.wait_empty(&cgroup.task(), Instant::now()).is_err() {
        tokio::time::sleep(LAST_PROCESS_POLL_MAX.min(started.elapsed() / 4)).await;
    }
    tokio::task::spawn_blocking(move || volumes.finish_end(&task.to_string())).await
}

/// Runs file operations on a thread that may block.
async fn blocking(work: impl FnOnce() -> io::Result<()> + Send + 'static) -> io::Result<()> {
    tokio::task::spawn_blocking(work).await.map_err(io::Error::other).flatten()
}

fn session_error(task: TaskId, dir: &TaskDir, error: io::Error) -> ExecutorError {
    if is_gone(&error) {
        ExecutorError::Exec(format!("task {task} is not running on this node"))
    } else {
        ExecutorError::io("exec through the shim in", dir.path(), error)
    }
}
