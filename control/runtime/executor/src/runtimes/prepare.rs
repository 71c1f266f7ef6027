//! Prepares a task: derives its shim's spec, writes its directory, and starts the shim.

use std::{
    fs, io,
    os::{fd::AsRawFd, unix::fs::DirBuilderExt},
    process::Stdio,
    time::Duration,
};

use mesh_types::{
    Cause, Failure, TaskId, container::HostEntry, spec::Runtime, task::TaskAssignment,
};
use tokio::{io::AsyncReadExt, process::Command, time::timeout};

use super::{Runtimes, standalone::share_etc};
use crate::{
    DockerPaths, HealthCheck, Image, ImageHealth, Prepared, TaskFile, apparmor,
    cgroup::{Cgroup, Hierarchies, Plan},
    context::TaskContext,
    contract::{self, ShimLog, ShimSpec, StopPolicy, TaskDir},
    error::ExecutorError,
    grants, log_server, mounts,
    persist::may_block,
    program::{self, Program},
    rerun, secret_files, shim,
};

/// The timeout for a shim to become ready.
const PREPARE_TIMEOUT: Duration = Duration::from_secs(10);

/// The settings derived from a task and its image, before anything is created.
pub(super) struct TaskPlan {
    /// The shim's spec, before `add_mounts` has added the mounts.
    pub(super) spec: ShimSpec,
    pub(super) image: Option<Image>,
    limits: Plan,
    health: Option<HealthCheck>,
}

impl Runtimes {
    pub(super) async fn prepare_task(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
    ) -> Result<Prepared, ExecutorError> {
        let plan = self.plan_task(task, context).await?;
        let dir = self.dir(task.id);
        if task.standalone.is_some() {
            // Recreate the `standalone` marker file, in case a power cut lost it. Without the
            // marker, `clear` would delete the container's writable layer.
            self.mark_standalone(task.id).await?;
        }
        let _no_views = crate::view::exclude(&dir).await?;
        let reruns = task.standalone.is_some() || dir.spec().exists();
        self.clear(task.id, reruns).await?;
        let prepared = self.set_up(task, context, plan).await;
        if prepared.is_err() {
            self.abandon(task.id, reruns).await;
        }
        prepared
    }

    pub(super) async fn plan_task(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
    ) -> Result<TaskPlan, ExecutorError> {
        grants::check(task, &self.config.allowed_access).map_err(ExecutorError::Prepare)?;
        let (program, image) = match task.spec.runtime {
            Runtime::Process => (program::for_host(task, context), None),
            Runtime::Oci => match self.images.find(task).await {
                Ok(image) => (program::for_container(task, context, &image), Some(image)),
                Err(reason) => (Err(reason), None),
            },
        };
        let image_health = match task.spec.runtime {
            Runtime::Process => ImageHealth::default(),
            Runtime::Oci => self.images.health(task),
        };
        let health = HealthCheck::of(task.spec.container.health.as_ref(), &image_health);
        let Program { argv, mut env, dir: program_dir, mut container } =
            program.map_err(ExecutorError::Prepare)?;
        let log = self.log_settings(task, context, &argv, &env, image.as_ref());
        let log = log.map_err(ExecutorError::Prepare)?;
        let limits = self.limits(task)?;
        if let Some(container) = &mut container {
            for (name, limit) in &self.config.ulimits {
                container.ulimits.entry(name.clone()).or_insert(*limit);
            }
        }
        let docker = self.config.docker_paths.as_ref();
        if let Some(paths) = docker.filter(|_| container.is_none()) {
            env.push(format!("MESH_NODE_SOCKET={}", paths.socket.display()));
        }
        // As in Docker, only json-file logs are linked into the directory that log collectors read.
        // Other drivers send the lines themselves, so a collector would duplicate them.
        let json =
            log.as_ref().is_none_or(|(_, log)| ["", "json-file"].contains(&&*log.driver.name));
        let spec = ShimSpec {
            id: task.id,
            argv,
            env,
            dir: program_dir,
            hostname: context.hostname.clone(),
            cgroup: self.cgroup(task.id),
            twins: limits.twins.clone(),
            log_bytes_max: log.as_ref().map_or(self.config.log_bytes_max, |(bytes, _)| *bytes),
            log: log.map(|(_, log)| log),
            container,
            host_network: task.spec.host_network,
            api: None,
            reads_api: task.spec.container.reads_api,
            log_links: docker.filter(|_| json).map(|paths| paths.log_dir(task.id)),
            stop: Some(StopPolicy::of(&task.spec)),
            standalone: None,
        };
        Ok(TaskPlan { spec, image, limits, health })
    }

    pub(super) fn limits(&self, task: &TaskAssignment) -> Result<Plan, ExecutorError> {
        let cgroup = self.cgroup(task.id);
        let mut limits = task.spec.resources.limits;
        if limits.pids > 0 && task.spec.runtime == Runtime::Process {
            // mesh runs an init process next to the task's program. Allow one more pid, so that it
            // does not count against the user's limit.
            limits.pids = limits.pids.saturating_add(1);
        }
        let requested = &task.spec.container;
        let limits =
            self.hierarchies.plan_tuned(&cgroup, &limits, requested.into(), &requested.tuning);
        limits.map_err(ExecutorError::Prepare)
    }

    /// Acquires a container's volumes, checks its bind sources, and adds both to `spec`.
    pub(super) async fn add_mounts(
        &self,
        task: &TaskAssignment,
        image: Option<Image>,
        spec: &mut ShimSpec,
    ) -> Result<(), ExecutorError> {
        let (Some(container), Some(image)) = (&mut spec.container, image) else { return Ok(()) };
        let (dir, paths) = (self.dir(task.id), self.config.docker_paths.as_ref());
        let docker = paths.map(|paths| (paths.clone(), dir.clone()));
        let earlier =
            rerun::volumes(&dir).map_err(|error| ExecutorError::io("read", &dir.spec(), error))?;
        let ready =
            mounts::prepare(task, image, self.config.volumes.clone(), docker, &earlier).await;
        container.mounts.extend(
            ready.map_err(|reason| ExecutorError::Failed(Failure::new(Cause::Mount, reason)))?,
        );
        if spec.reads_api {
            let no_api = || ExecutorError::Prepare("this node serves no API to tasks".to_owned());
            spec.api = Some(DockerPaths::read_only_socket(&paths.ok_or_else(no_api)?.socket));
            mounts::add_api_socket(&mut container.mounts, &dir);
        } else if mounts::has_bind(&container.mounts, &dir.api_socket()) {
            spec.api = paths.map(|paths| paths.socket.clone());
        }
        Ok(())
    }

    /// Runs the steps of `prepare` that create state on the node. If this fails, the caller must
    /// clean up with `abandon`.
    async fn set_up(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
        plan: TaskPlan,
    ) -> Result<Prepared, ExecutorError> {
        let TaskPlan { mut spec, image, limits, health } = plan;
        let dir = self.dir(task.id);
        let network_owner = match &task.standalone {
            Some(requested) => self.add_run(requested, &mut spec)?,
            None => None,
        };
        self.add_mounts(task, image, &mut spec).await?;
        let written = {
            let (dir, context, hierarchies) =
                (dir.clone(), context.clone(), self.hierarchies.clone());
            let hosts = task.spec.container.hosts.clone();
            let cdi_dirs = self.config.cdi_dirs.clone();
            let lay_out = move || {
                if let Some(container) = &mut spec.container {
                    grants::resolve(container, &mut spec.env, &cdi_dirs)
                        .map_err(ExecutorError::Prepare)?;
                    container.apparmor =
                        apparmor::profile(&container.privileges).map_err(ExecutorError::Prepare)?;
                }
                Self::lay_out(&dir, spec, &context, &limits, &hierarchies, &hosts)?;
                let shared = network_owner.map_or(Ok(()), |owner| share_etc(&owner, &dir));
                shared.map_err(|error| ExecutorError::io("link the files in", &dir.etc(), error))
            };
            tokio::task::spawn_blocking(lay_out).await
        };
        written
            .map_err(|error| ExecutorError::io("write", dir.path(), io::Error::other(error)))??;

        let ((), started) =
            tokio::join!(self.write_log_config(task), self.start_shim(task.id, &context.files));
        started?;

        let netns =
            Self::netns(&dir).map_err(|error| ExecutorError::io("read", &dir.shim_pid(), error))?;
        Ok(Prepared { netns, health })
    }

    /// Cleans up after a failed `prepare`.
    async fn abandon(&self, task: TaskId, reruns: bool) {
        if let Err(error) = self.clear(task, reruns).await {
            tracing::warn!(%task, %error, "cannot clean up after prepare");
        }
        if reruns {
            self.release_ended(task).await;
        }
    }

    /// Returns the size limit of each log file, and the settings of the task's log driver. Returns
    /// `None` for the default: `json-file` without options, where the output goes only to the
    /// task's two log files.
    fn log_settings(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
        argv: &[String],
        env: &[String],
        image: Option<&Image>,
    ) -> Result<Option<(u64, ShimLog)>, String> {
        let default = &self.config.log_driver;
        let driver = match &task.spec.container.log {
            None => default.clone(),
            Some(requested) if requested.name.is_empty() => {
                let mut driver = default.clone();
                driver.options.extend(requested.options.clone());
                if driver.name.is_empty() {
                    driver.name = "json-file".to_owned();
                }
                driver
            }
            Some(requested) => requested.clone(),
        };
        if driver.options.is_empty() && ["", "json-file"].contains(&driver.name.as_str()) {
            return Ok(None);
        }
        let logging = driver.check()?;
        let labels = image.and_then(|image| image.config.config().as_ref()?.labels().clone());
        let image_labels = labels.into_iter().flatten().collect();
        let image_id = image.and_then(|_| self.images.id(task));
        let origin = log_server::Origin { argv, env, image_id, image_labels };
        let writer = log_server::writer(task, context, &self.config.node_name, origin, &logging)?;
        let bytes = logging.kept_bytes.map_or(self.config.log_bytes_max, |bytes| bytes / 2);
        Ok(Some((bytes, ShimLog { driver, writer })))
    }

    /// Writes the task directory and sets the task's limits.
    fn lay_out(
        dir: &TaskDir,
        mut spec: ShimSpec,
        context: &TaskContext,
        limits: &Plan,
        hierarchies: &Hierarchies,
        hosts: &[HostEntry],
    ) -> Result<(), ExecutorError> {
        let write_error = |error| ExecutorError::io("write the task directory", dir.path(), error);
        Self::write_dir(dir, &spec, context, hosts).map_err(write_error)?;
        let cgroup = Cgroup::new(&spec.cgroup);
        cgroup.create().map_err(|error| ExecutorError::io("create", cgroup.path(), error))?;
        limits
            .apply(&cgroup)
            .map_err(|error| ExecutorError::Prepare(format!("cannot set the limits: {error}")))?;
        // Give the task its own cgroup controllers, because runtimes such as the JVM read their
        // resource limits there. Skip this for a task that is not a container and has no limits.
        if spec.container.is_some() || limits.has_limits() {
            // A host program has every capability, so it may always use real-time scheduling.
            let real_time = spec.container.as_ref().is_none_or(crate::oci::allows_real_time);
            spec.twins.extend(hierarchies.add_controllers(&spec.cgroup, real_time));
            if spec.container.as_ref().is_some_and(|it| it.host_access.privileged) {
                spec.twins.extend(hierarchies.add_engine_controllers(&spec.cgroup));
            }
            spec.twins.sort();
            spec.twins.dedup();
        }
        rerun::write_spec(dir, &spec).map_err(write_error)
    }

    fn write_dir(
        dir: &TaskDir,
        spec: &ShimSpec,
        context: &TaskContext,
        hosts: &[HostEntry],
    ) -> io::Result<()> {
        create_dir(dir)?;
        fs::write(dir.version(), contract::VERSION.to_string())?;
        fs::create_dir(dir.etc())?;
        fs::write(dir.etc().join("resolv.conf"), &context.resolv_conf)?;
        fs::write(dir.etc().join("hostname"), format!("{}\n", context.hostname))?;
        fs::write(dir.etc().join("hosts"), hosts_file(context, hosts, spec.host_network))
    }

    /// Starts the shim, passes it the secret and config files, and waits until it reports
    /// readiness.
    async fn start_shim(&self, task: TaskId, files: &[TaskFile]) -> Result<(), ExecutorError> {
        let dir = self.dir(task);
        let files = secret_files::input(files).map_err(|error| {
            ExecutorError::io("pass secrets and configs to the shim in", dir.path(), error)
        })?;
        let program = format!("/proc/self/fd/{}", self.shim_program.as_raw_fd());
        let log = may_block(|| fs::File::create(dir.shim_log()))
            .map_err(|error| ExecutorError::io("create", &dir.shim_log(), error))?;
        // The kernel delays a move of a process between cgroups by an RCU grace period, unless
        // another move was recent. So the daemon now starts to move itself into its own cgroup
        // repeatedly, which makes the shim's moves fast. The task's cgroups must already exist,
        // because the kernel creates no cgroup while a move is waiting.
        self.moves.begin();
        let mut child = Command::new(program)
            .arg0("meshd")
            .arg("task-shim")
            .arg(dir.path())
            .env_clear()
            .current_dir("/")
            .stdin(files)
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .map_err(|error| {
                ExecutorError::io("start a shim with", &self.config.shim_program, error)
            })?;
        let mut output = String::new();
        let read = async {
            if let Some(stdout) = &mut child.stdout {
                stdout.take(64 * 1024).read_to_string(&mut output).await?;
            }
            Ok::<(), io::Error>(())
        };
        let outcome = timeout(PREPARE_TIMEOUT, read).await;
        let ready = output == shim::READY;
        if !ready {
            let _ = child.start_kill();
        }
        // Reap the shim when it exits. If meshd restarts first, the shim gets a new parent, which
        // reaps it.
        tokio::spawn(async move { child.wait().await });
        match outcome {
            Ok(Ok(())) if ready => Ok(()),
            Ok(Ok(())) if output.is_empty() => {
                let log = fs::read_to_string(dir.shim_log()).unwrap_or_default();
                Err(ExecutorError::Prepare(format!(
                    "the task's shim exited immediately: {}",
                    log.trim()
                )))
            }
            Ok(Ok(())) => Err(ExecutorError::Prepare(output.trim().to_owned())),
            Ok(Err(error)) => Err(ExecutorError::Prepare(format!("the task's shim: {error}"))),
            Err(_) => Err(ExecutorError::Prepare(format!(
                "the task's shim was not ready after {} s",
                PREPARE_TIMEOUT.as_secs()
            ))),
        }
    }
}

/// Creates a task's directory, unless it exists.
pub(super) fn create_dir(dir: &TaskDir) -> io::Result<()> {
    if let Some(all) = dir.path().parent() {
        fs::create_dir_all(all)?;
    }
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir.path())
}

/// Builds the task's `/etc/hosts`. Resolvers use the first line that matches a name, so the order
/// matters. As in Docker, the user's entries precede the task's own addresses. On the host network,
/// the entries of the node's `/etc/hosts` come first of all.
fn hosts_file(context: &TaskContext, requested: &[HostEntry], host_network: bool) -> String {
    const DEFAULTS: &str = "127.0.0.1\tlocalhost\n::1\tlocalhost ip6-localhost ip6-loopback\n\
                         fe00::\tip6-localnet\nff00::\tip6-mcastprefix\n\
                         ff02::1\tip6-allnodes\nff02::2\tip6-allrouters\n";
    let (mut own, mut users) = (String::new(), String::new());
    for (address, names) in &context.hosts {
        own.push_str(&match names.split_once('.') {
            Some((short, _)) if !host_network => format!("{address}\t{names} {short}\n"),
            _ => format!("{address}\t{names}\n"),
        });
    }
    for HostEntry { address, names } in requested {
        users.push_str(&format!("{address}\t{}\n", names.join(" ")));
    }
    if host_network { format!("{DEFAULTS}{own}{users}") } else { format!("{DEFAULTS}{users}{own}") }
}
