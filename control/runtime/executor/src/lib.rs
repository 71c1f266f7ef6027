//! Runs tasks on a node: [`Runtimes`], behind the trait [`Executor`]. `oci` runs a container from
//! an image, and `process` a host program in its own namespaces. Both run under a shim that
//! outlives meshd.
//!
//! [`Executor::fetch`] pulls a task's image. [`Executor::prepare`] creates its empty network
//! namespace, so that interfaces are attached before any of its code runs. [`Executor::start`] runs
//! it, [`Executor::wait`] returns how it ended, and [`Executor::remove`] cleans up. The agent
//! decides when to call which.
//!
//! Read [`contract`] next. It describes the directory that meshd and a shim share, which is
//! versioned because the two may be of different releases.

pub mod apparmor;
pub mod cgroup;
mod client;
mod context;
pub mod contract;
mod env;
mod error;
pub mod headroom;
mod log_gzip;
mod log_links;
mod log_position;
mod log_server;
pub mod logs;
mod metadata;
#[cfg(feature = "fuzz")]
pub mod fuzz {
    //! The entry points for `cargo xtask fuzz`.

    pub use crate::logs::fuzz_line as log_line;
}
mod docker_paths;
mod early_attach;
mod grants;
mod health;
mod images;
pub mod journal;
pub mod legacy;
mod mounts;
mod oci;
pub mod oom_score;
pub mod persist;
mod portable;
mod process;
mod program;
mod reclaim;
mod rerun;
mod runtimes;
mod secret_files;
pub mod shim;
mod signal;
mod start_pipe;
mod sys;
mod terminal;
pub mod usage;
mod view;

use std::{collections::BTreeMap, fmt, path::PathBuf, time::Duration};

use async_trait::async_trait;
use mesh_types::{
    TaskId,
    secret::Sensitive,
    task::{Content, TaskAssignment},
};
use tokio::{net::unix::pipe, sync::watch};

pub use mesh_volume::remove_tree;

pub use self::{
    context::TaskContext,
    contract::Exit,
    docker_paths::DockerPaths,
    error::ExecutorError,
    health::{HealthCheck, ImageHealth},
    images::{Image, Images, NoImages},
    metadata::TaskMetadata,
    portable::Portable,
    runtimes::{ExecutorConfig, Runtimes},
    secret_files::TaskFile,
    signal::{SIGTERM, parse_signal},
    view::View,
};
pub use sys::trim_heap;

/// Runs the tasks of one runtime. Every call is idempotent.
#[async_trait]
pub trait Executor: Send + Sync {
    /// Pulls the task's image, unless the node has it. There is no time limit. Progress messages
    /// are sent to `progress`.
    ///
    /// # Errors
    /// [`ExecutorError::Fetch`] or [`ExecutorError::Failed`]; try again later.
    async fn fetch(
        &self,
        _task: &TaskAssignment,
        _progress: &watch::Sender<String>,
    ) -> Result<(), ExecutorError> {
        Ok(())
    }

    /// Creates the task's network namespace and everything else that its start needs, but runs
    /// nothing yet. The task's image must have been fetched.
    ///
    /// If the task ran before, it keeps its output and anonymous volumes. A standalone container
    /// also keeps its writable layer. Everything else from that run is removed.
    ///
    /// # Errors
    /// [`ExecutorError::Prepare`], [`ExecutorError::Io`], and [`ExecutorError::Failed`] for a mount
    /// that cannot be made. After an error, only the retained data of an earlier run is left.
    async fn prepare(
        &self,
        task: &TaskAssignment,
        context: &TaskContext,
    ) -> Result<Prepared, ExecutorError>;

    /// Starts the task, and returns its process id on the host.
    ///
    /// # Errors
    /// [`ExecutorError::Start`] with the reason for the user; the task has ended then.
    async fn start(&self, task: TaskId) -> Result<u32, ExecutorError>;

    /// Sends `signal` now, and SIGKILL to the task's remaining processes after `grace`. `signal`
    /// defaults to the image's stop signal, or to SIGTERM if the image has none. Returns
    /// immediately; use [`Self::wait`] to wait for the exit.
    ///
    /// # Errors
    /// [`ExecutorError::Lost`] if there is nothing to stop any more.
    async fn stop(
        &self,
        task: TaskId,
        signal: Option<i32>,
        grace: Duration,
    ) -> Result<(), ExecutorError>;

    /// Sends SIGKILL to all of the task's processes.
    ///
    /// # Errors
    /// [`ExecutorError::Lost`] if there is nothing to kill any more.
    async fn kill(&self, task: TaskId) -> Result<(), ExecutorError>;

    /// Waits until the task has ended.
    ///
    /// # Errors
    /// [`ExecutorError::Lost`] if the exit status is unknown.
    async fn wait(&self, task: TaskId) -> Result<Exit, ExecutorError>;

    /// Kills the task's remaining processes and removes every trace of it, including its logs.
    /// Succeeds if the task does not exist.
    ///
    /// # Errors
    /// [`ExecutorError::Io`], after which the call can be retried.
    async fn remove(&self, task: TaskId) -> Result<(), ExecutorError>;

    /// Lists the tasks that exist on this node, so that a restarted meshd can adopt them.
    ///
    /// # Errors
    /// [`ExecutorError::Io`].
    async fn list(&self) -> Result<Vec<(TaskId, FoundState)>, ExecutorError>;

    /// Runs an additional process in a running task. [`ExecControl::wait`] reports a failure to
    /// start it: as [`ExecutorError::Failed`] if its program or working directory is missing, and
    /// otherwise as [`ExecutorError::Exec`].
    ///
    /// # Errors
    /// [`ExecutorError::Exec`] with the reason for the user when the task is not on this node.
    async fn exec(&self, task: TaskId, spec: ExecSpec) -> Result<ExecSession, ExecutorError>;

    /// Attaches to the output of a running task's program. If the task was configured to keep stdin
    /// open, attaches to its input too. Dropping the session does not stop the task.
    ///
    /// # Errors
    /// As [`Self::exec`].
    async fn attach(&self, task: TaskId) -> Result<ExecSession, ExecutorError> {
        Err(ExecutorError::Lost(task))
    }

    /// Resizes the terminal of a running task's program to the given columns and rows.
    ///
    /// # Errors
    /// [`ExecutorError::Exec`] if the task has no terminal.
    async fn resize(&self, task: TaskId, _size: (u16, u16)) -> Result<(), ExecutorError> {
        Err(ExecutorError::Lost(task))
    }

    /// The task's output: json-file lines, oldest file first. The files may not exist.
    fn logs(&self, task: TaskId) -> [PathBuf; 2];

    /// The task's directory, if this executor keeps one.
    fn files(&self, _task: TaskId) -> Option<contract::TaskDir> {
        None
    }

    /// Whether a prepared container has a writable volume, if that is known.
    fn writes_volume(&self, task: TaskId) -> Option<bool> {
        mounts::writes_volume(&self.files(task)?)
    }

    /// The writable named volumes and bind sources of a prepared task that keep no data on this
    /// node. The task's templates must be expanded, and `pid` is its process if it already runs.
    ///
    /// This may stay pending while a file server is down, but blocks no thread of the runtime.
    async fn portable_sources(&self, _task: &TaskAssignment, _pid: Option<u32>) -> Portable {
        Portable::default()
    }

    /// What these named volumes hold. Those that are missing or have mount options are left out.
    async fn volume_contents(&self, _names: Vec<String>) -> BTreeMap<String, Content> {
        BTreeMap::new()
    }

    /// Mounts a container's file system for the daemon to access, whether or not the container
    /// runs. Its binds and volumes are included on request. The container's next start waits until
    /// the returned [`View`] is dropped.
    ///
    /// # Errors
    /// [`ExecutorError::Io`], of the kind `ResourceBusy` if another view lasts too long.
    async fn view(&self, task: TaskId, _with_mounts: bool) -> Result<View, ExecutorError> {
        Err(ExecutorError::Lost(task))
    }

    /// Reads back the contents of a running task's secret and config files, in the order of
    /// [`TaskContext::files`]. They are never written to disk, so a restarted daemon has to get
    /// them from the task's shim.
    ///
    /// # Errors
    /// If the task has too few files, or has ended.
    fn given(&self, _task: TaskId, _count: usize) -> std::io::Result<Vec<Sensitive>> {
        Err(std::io::ErrorKind::NotFound.into())
    }

    /// Sends a signal to a running task. Unlike with [`Self::stop`], no SIGKILL follows.
    ///
    /// # Errors
    /// [`ExecutorError::Lost`] if there is nothing to send it to.
    async fn signal(&self, task: TaskId, _signal: i32) -> Result<(), ExecutorError> {
        Err(ExecutorError::Lost(task))
    }

    /// Creates a standalone container, but starts no process. Its image and its volumes count as in
    /// use until [`Self::remove`].
    ///
    /// # Errors
    /// As [`Self::fetch`] and [`Self::prepare`]. Nothing of the container is left then.
    async fn create(&self, _task: &TaskAssignment) -> Result<(), ExecutorError> {
        Err(ExecutorError::Unsupported("standalone containers are not supported".to_owned()))
    }

    /// Attaches to a standalone container's output, and to its input if `stdin` is set. If the
    /// container is not running, the session waits for its next start, and misses none of that
    /// output.
    ///
    /// # Errors
    /// [`ExecutorError::Io`], also if too many clients wait for the start.
    async fn attach_standalone(
        &self,
        task: TaskId,
        _stdin: bool,
    ) -> Result<ExecSession, ExecutorError> {
        self.attach(task).await
    }

    /// Freezes or thaws all processes of a running container. [`Self::stop`] thaws them too.
    ///
    /// # Errors
    /// [`ExecutorError::Io`]. A failed pause leaves the container running.
    async fn set_paused(&self, task: TaskId, _paused: bool) -> Result<(), ExecutorError> {
        Err(ExecutorError::Lost(task))
    }

    /// Whether the container's processes are frozen.
    fn is_paused(&self, _task: TaskId) -> bool {
        false
    }

    /// Whether the task's shim answers in time. A shim that has ended does not count as hung.
    async fn answers(&self, _task: TaskId) -> bool {
        true
    }

    /// Checks a container's resource limits, and applies them if the container runs.
    ///
    /// # Errors
    /// [`ExecutorError::Prepare`] names the limit that was refused. Others may be set by then.
    async fn update(&self, task: &TaskAssignment) -> Result<(), ExecutorError> {
        Err(ExecutorError::Lost(task.id))
    }

    /// Shows a container's new name to log collectors.
    async fn renamed(&self, _task: &TaskAssignment) {}

    /// Makes a stopped container's anonymous volumes survive the container's removal.
    ///
    /// Call this only just before removing the container: if the disk is full, this call deletes
    /// the container's writable layer and output to make room.
    ///
    /// # Errors
    /// [`ExecutorError::Io`], after which the call can be retried.
    async fn keep_volumes(&self, _task: TaskId) -> Result<(), ExecutorError> {
        Ok(())
    }
}

/// A task that is ready to be attached to its networks and started.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Prepared {
    /// The task's network namespace.
    pub netns: PathBuf,
    /// The task's health check, if it has one.
    pub health: Option<HealthCheck>,
}

/// A task that was found after a restart.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum FoundState {
    /// Prepared, never started.
    Created {
        /// The task's network namespace.
        netns: PathBuf,
    },
    /// The task is running.
    Running {
        /// The task's network namespace.
        netns: PathBuf,
        /// The task's process id on the host.
        pid: u32,
    },
    /// The task has ended, and its logs remain.
    Exited(Exit),
    /// The task's shim is gone and left no exit record.
    Lost,
}

/// An additional process to run in a task.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct ExecSpec {
    /// The argument vector.
    pub argv: Vec<String>,
    /// Added to the task's environment, `KEY=value`.
    pub env: Vec<String>,
    /// The working directory. Defaults to the task's.
    pub dir: Option<PathBuf>,
    /// The user, which is looked up in the container's `/etc/passwd` and `/etc/group`. Defaults to
    /// the task's user.
    pub user: Option<String>,
    /// The columns and rows of a terminal to run on.
    pub tty: Option<(u16, u16)>,
}

/// A process that [`Executor::exec`] started.
#[derive(Debug)]
pub struct ExecSession {
    /// The standard input. Drop it to send EOF.
    pub stdin: pipe::Sender,
    /// The standard output.
    pub stdout: pipe::Receiver,
    /// The standard error.
    pub stderr: pipe::Receiver,
    /// The process's own terminal, if it has one. All output then arrives on `stdout`.
    pub terminal: Option<ExecTerminal>,
    /// Sends signals to the process and waits for its exit.
    pub control: Box<dyn ExecControl>,
}

/// The terminal of a process that [`Executor::exec`] started.
#[derive(Debug)]
pub struct ExecTerminal(std::os::fd::OwnedFd);

impl ExecTerminal {
    /// Resizes the terminal.
    ///
    /// # Errors
    /// When the ioctl fails.
    pub fn resize(&self, columns: u16, rows: u16) -> std::io::Result<()> {
        sys::resize(std::os::fd::AsFd::as_fd(&self.0), (columns, rows))
    }
}

/// Controls a process that [`Executor::exec`] started. Dropping the control kills the process.
#[async_trait]
pub trait ExecControl: fmt::Debug + Send {
    /// The process's id on the host, after [`Self::started`]. Shims of 0.3 do not tell it.
    fn pid(&self) -> Option<u32> {
        None
    }

    /// Sends a signal to the process.
    ///
    /// # Errors
    /// [`ExecutorError::Lost`] when the connection to the shim is lost.
    async fn signal(&mut self, signal: i32) -> Result<(), ExecutorError>;

    /// Waits until the program runs.
    ///
    /// # Errors
    /// [`ExecutorError::Exec`] or [`ExecutorError::Failed`] if the program cannot start or the wait
    /// times out. Otherwise as [`Self::signal`].
    async fn started(&mut self) -> Result<(), ExecutorError>;

    /// Waits for the exit status, which is 128 + n for signal n. This method is cancel-safe.
    ///
    /// # Errors
    /// [`ExecutorError::Exec`] or [`ExecutorError::Failed`] if the program never ran. Otherwise as
    /// [`Self::signal`].
    async fn wait(&mut self) -> Result<i32, ExecutorError>;
}
