//! The directory of a task: the contract between meshd and a shim, which may be of different
//! versions, since a shim lives as long as its task and meshd is upgraded meanwhile.
//!
//! | file | written by | holds |
//! |---|---|---|
//! | `version` | meshd, first | `1`: the version of this contract |
//! | `spec.json` | meshd | [`ShimSpec`] |
//! | `standalone` | meshd | nothing; the container belongs to no service, and keeps `upper/` |
//! | `etc/` | meshd | `resolv.conf`, `hosts`, `hostname` as the task sees them |
//! | `shim.pid` | shim | its pid; `/proc/<pid>/ns/net` is the task's network namespace |
//! | `sock` | shim | a unix stream socket; one JSON line per [`Request`], one per [`Response`] |
//! | `docker.sock` | shim | leads to the node's API, for a container that mounts it |
//! | `pid` | shim, at start | the process id of the task's init on the host |
//! | `exit.json` | shim, by rename | [`Exit`]; once it is there, the task has ended |
//! | `exit.json.new` | shim | nothing yet; it reserves disk space for `exit.json` |
//! | `interrupted` | shim, `meshd shutdown` | nothing; the task was stopped for a machine's shutdown |
//! | `flushing` | shim | nothing; the program has exited by itself, and its last data is being sent |
//! | `log.json`, `log.json.1` | shim | output: lines of `{"log","stream","time"}`, newest file first |
//! | `output_waited` | shim | nothing; it is touched while output waits for the CPU limit |
//! | `shim.log` | shim | the shim's own errors |
//! | `root/` | shim | the container's root mount, visible only to the shim and the container |
//! | `upper/`, `work/` | overlayfs | what a container writes |
//! | `given/` | shim | a tmpfs with secrets and configs, visible only to the shim |
//! | `config.json`, `container/` | shim | libcontainer's configuration and state |
//!
//! The shim serves `sock` from the end of `prepare` until the task has ended. Then it writes
//! `exit.json` and exits. A directory with neither a listening socket nor `exit.json` belongs to a
//! lost task: its shim was killed, or the machine restarted.
//!
//! The attribute `user.mesh.lines_before` of a log file, if it has one, counts the lines of all
//! earlier files.
//!
//! Files in `given/` are named `0`, `1`… in the order of the task's spec. The shim unlinks them
//! before it overwrites them.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs::{self, OpenOptions},
    io,
    os::{
        fd::{AsRawFd, OwnedFd},
        unix::fs::OpenOptionsExt,
    },
    path::{Path, PathBuf},
    time::Duration,
};

use mesh_types::{
    Cause, Failure, TaskId,
    container::{LogDriver, Privileges, Ulimit},
    host_access::HostAccess,
    signal::parse_signal,
    spec::TaskSpec,
    stop::GRACE_DEFAULT,
};
use serde::{Deserialize, Serialize};

pub use crate::{
    grants::Grants,
    log_server::Writer,
    persist::{write_atomic, write_unsynced},
};

/// The version that this code writes and understands.
pub const VERSION: u32 = 1;

/// The longest line on the socket, in bytes: room for an argument vector and an environment.
pub const LINE_BYTES_MAX: usize = 256 * 1024;

/// The paths in a task's directory.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TaskDir(PathBuf);

impl TaskDir {
    /// The directory at `path`, which need not exist.
    #[must_use]
    pub fn new(path: impl Into<PathBuf>) -> Self {
        Self(path.into())
    }

    /// The directory itself.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// The file that holds the version of the contract between meshd and the shim.
    #[must_use]
    pub fn version(&self) -> PathBuf {
        self.0.join("version")
    }

    /// The file that holds the [`ShimSpec`].
    #[must_use]
    pub fn spec(&self) -> PathBuf {
        self.0.join("spec.json")
    }

    /// The task's own files in `/etc`.
    #[must_use]
    pub fn etc(&self) -> PathBuf {
        self.0.join("etc")
    }

    /// The shim's process id.
    #[must_use]
    pub fn shim_pid(&self) -> PathBuf {
        self.0.join("shim.pid")
    }

    /// The process id of the task's init.
    #[must_use]
    pub fn pid(&self) -> PathBuf {
        self.0.join("pid")
    }

    /// How the task ended.
    #[must_use]
    pub fn exit(&self) -> PathBuf {
        self.0.join("exit.json")
    }

    /// Records that the task is being stopped for the machine's shutdown, and did not exit by
    /// itself.
    ///
    /// # Errors
    /// File system errors.
    pub fn mark_interrupted(&self) -> io::Result<()> {
        fs::write(self.0.join("interrupted"), "")
    }

    /// Whether [`Self::mark_interrupted`] was called.
    #[must_use]
    pub fn is_interrupted(&self) -> bool {
        self.0.join("interrupted").exists()
    }

    pub(crate) fn mark_flushing(&self) -> io::Result<()> {
        fs::write(self.0.join("flushing"), "")
    }

    /// Whether the program has exited by itself, with data that a bandwidth limit may hold back.
    /// The shim announces that by closing the connections that wait for the task's end.
    #[must_use]
    pub fn is_flushing(&self) -> bool {
        self.0.join("flushing").exists()
    }

    pub(crate) fn standalone_marker(&self) -> PathBuf {
        self.0.join("standalone")
    }

    /// Whether this is the directory of a container that belongs to no service.
    #[must_use]
    pub fn is_standalone(&self) -> bool {
        self.standalone_marker().exists()
    }

    /// The file that the shim touches while the task's output waits for its CPU limit.
    #[must_use]
    pub fn output_waited(&self) -> PathBuf {
        self.0.join("output_waited")
    }

    /// The shim's own error log.
    #[must_use]
    pub fn shim_log(&self) -> PathBuf {
        self.0.join("shim.log")
    }

    /// The task's current log file.
    #[must_use]
    pub fn log(&self) -> PathBuf {
        self.0.join("log.json")
    }

    /// The task's previous log file, with the output from before [`Self::log`].
    #[must_use]
    pub fn log_old(&self) -> PathBuf {
        self.0.join("log.json.1")
    }

    /// Where a container's files are mounted.
    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.0.join("root")
    }

    /// The overlayfs upper directory, which holds the container's writes.
    #[must_use]
    pub fn upper(&self) -> PathBuf {
        self.0.join("upper")
    }

    /// Where the shim mounts the tmpfs for secrets and configs, which must not reach a disk.
    #[must_use]
    pub fn secrets(&self) -> PathBuf {
        self.0.join("given")
    }

    /// The socket that a container gets as `docker.sock`.
    #[must_use]
    pub fn api_socket(&self) -> PathBuf {
        self.0.join("docker.sock")
    }

    /// The overlayfs work directory.
    #[must_use]
    pub fn work(&self) -> PathBuf {
        self.0.join("work")
    }

    /// A path to the socket that fits `sun_path` (108 bytes, unix(7)) however long the directory's
    /// own path is. The path is valid as long as the returned descriptor is open.
    ///
    /// # Errors
    /// When the directory cannot be opened.
    pub fn socket(&self) -> io::Result<(OwnedFd, PathBuf)> {
        let dir = OpenOptions::new().read(true).custom_flags(libc::O_PATH).open(&self.0)?;
        let path = PathBuf::from(format!("/proc/self/fd/{}/sock", dir.as_raw_fd()));
        Ok((dir.into(), path))
    }

    /// Reads a JSON file of a task directory. Returns `None` if the file is missing, or empty
    /// because a power cut came before its data was written.
    ///
    /// # Errors
    /// When the file is unreadable or malformed.
    pub fn read_json<T: serde::de::DeserializeOwned>(path: &Path) -> io::Result<Option<T>> {
        match fs::read(path) {
            Ok(bytes) if bytes.is_empty() => Ok(None),
            Ok(bytes) => Ok(Some(serde_json::from_slice(&bytes)?)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(error),
        }
    }
}

/// What a shim runs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimSpec {
    /// The task.
    pub id: TaskId,
    /// The argument vector; the first is looked up in the environment's PATH.
    pub argv: Vec<String>,
    /// The whole environment, `KEY=value`.
    pub env: Vec<String>,
    /// Working directory; `/` if not given.
    pub dir: Option<PathBuf>,
    /// Host name.
    pub hostname: String,
    /// The task's cgroup (v2). The shim runs in its child cgroup `shim`, and the task's processes
    /// in its child cgroup `task`.
    pub cgroup: PathBuf,
    /// The task's cgroups on version 1 hierarchies, which enforce its limits and account for its
    /// usage. The shim is in none of them.
    #[serde(default)]
    pub twins: Vec<PathBuf>,
    /// Output is kept in two files of at most this many bytes each.
    pub log_bytes_max: u64,
    /// The log driver: where the output is also sent, and how much of it is retained.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log: Option<ShimLog>,
    /// The container's settings. Without them, `argv` is a host program.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub container: Option<ContainerSpec>,
    /// The task stays in the node's network namespace.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub host_network: bool,
    /// The node's API socket. If the container mounts [`TaskDir::api_socket`], the shim relays its
    /// connections to this path.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api: Option<PathBuf>,
    /// Whether `api` is the daemon's socket for read-only access. Each connection to that socket
    /// begins with the task's id, as 16 big-endian bytes.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_api: bool,
    /// The directory that gets hard links to the task's log files, under the names that Docker
    /// uses.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub log_links: Option<PathBuf>,
    /// How the shim stops the task when the shim itself gets SIGTERM.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop: Option<StopPolicy>,
    /// Set for a run of a container that belongs to no service.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub standalone: Option<StandaloneSpec>,
}

/// The settings that only standalone containers have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct StandaloneSpec {
    /// If there is no terminal, the program's stdin is closed when the first attached client ends
    /// its input.
    pub stdin_once: bool,
    /// The container is removed when it ends, so neither its writable layer nor its exit status is
    /// synced to disk.
    pub auto_remove: bool,
    /// The columns and rows with which the program's terminal begins.
    pub console_size: Option<(u16, u16)>,
    /// The network namespace to join instead of a new one.
    pub netns: Option<PathBuf>,
    /// The PID namespace to join instead of a new one.
    pub pidns: Option<PathBuf>,
    /// The IPC namespace to join instead of a new one, as `/proc/PID/ns/ipc`.
    pub ipcns: Option<PathBuf>,
    /// Further settings for `config.json`.
    pub runtime: mesh_types::standalone::RuntimeOptions,
    /// The domain name of the container's UTS namespace.
    pub domain: Option<String>,
}

/// How a service wants its tasks to be stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StopPolicy {
    /// The stop signal. Defaults to the image's stop signal, or to SIGTERM if the image has none.
    pub signal: Option<i32>,
    /// The time between that signal and SIGKILL.
    pub grace: Duration,
}

impl Default for StopPolicy {
    fn default() -> Self {
        Self { signal: None, grace: GRACE_DEFAULT }
    }
}

impl StopPolicy {
    /// Reads a task's stop signal and grace period from its spec. Omitted settings get their
    /// defaults.
    #[must_use]
    pub fn of(spec: &TaskSpec) -> Self {
        Self {
            signal: spec.stop_signal.as_ref().and_then(|name| parse_signal(name).ok()),
            grace: spec.grace_period(),
        }
    }
}

impl ShimSpec {
    /// Whether it is acceptable to lose the container's files in a power cut. That is true of a
    /// container that is removed when it ends (`--rm`).
    pub(crate) fn is_volatile(&self) -> bool {
        self.standalone.as_ref().is_some_and(|run| run.auto_remove)
    }

    /// The stop signal that the task's image names.
    pub(crate) fn image_stop_signal(&self) -> Option<i32> {
        parse_signal(self.container.as_ref()?.stop_signal.as_ref()?).ok()
    }
}

/// The logging settings of a task.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShimLog {
    /// The driver and its options, already validated.
    pub driver: LogDriver,
    /// The task's identity in log records.
    pub writer: Writer,
}

/// The settings that only containers have.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ContainerSpec {
    /// The image's unpacked layers, the lowest one first.
    pub layers: Vec<PathBuf>,
    /// The user, as a name or a number, optionally followed by `:group`. Names are resolved in the
    /// image. Empty means root.
    pub user: String,
    /// The image's stop signal.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stop_signal: Option<String>,
    /// Supplementary groups of the user, by name or number.
    #[serde(default)]
    pub groups: Vec<String>,
    /// The program runs on a terminal.
    #[serde(default)]
    pub tty: bool,
    /// The program's standard input stays open.
    #[serde(default)]
    pub stdin: bool,
    /// The root file system is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// A small init starts the program, and reaps orphaned processes.
    #[serde(default)]
    pub init: bool,
    /// Capabilities to add to the defaults, such as `CAP_NET_ADMIN` or `ALL`.
    #[serde(default)]
    pub cap_add: BTreeSet<String>,
    /// Capabilities to remove from the defaults.
    #[serde(default)]
    pub cap_drop: BTreeSet<String>,
    /// Sysctls to set in the container's namespaces.
    #[serde(default)]
    pub sysctls: BTreeMap<String, String>,
    /// Resource limits of each process, by name.
    #[serde(default)]
    pub ulimits: BTreeMap<String, Ulimit>,
    /// Adjusts how likely the OOM killer is to choose the container's processes.
    #[serde(default)]
    pub oom_score_adj: i32,
    /// Further confinement: seccomp, AppArmor and `no_new_privileges`.
    #[serde(default)]
    pub privileges: Privileges,
    /// The node's privileges, devices and namespaces that the container may use.
    #[serde(default, skip_serializing_if = "HostAccess::is_default")]
    pub host_access: HostAccess,
    /// The devices of `host_access`, resolved on this node.
    #[serde(default, skip_serializing_if = "Grants::is_empty")]
    pub grants: Grants,
    /// The size of `/dev/shm`, in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub shm_bytes: Option<u64>,
    /// The AppArmor profile that confines the container.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub apparmor: Option<String>,
    /// The mounts on top of the image's files.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub mounts: Vec<ContainerMount>,
}

/// A mount in a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ContainerMount {
    /// The path in the container.
    pub target: PathBuf,
    /// The mount is read-only.
    #[serde(default)]
    pub read_only: bool,
    /// What is mounted.
    pub source: ContainerMountSource,
}

/// What is mounted into a container.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ContainerMountSource {
    /// A directory or file of the host.
    Bind {
        /// The path on the host.
        path: PathBuf,
        /// The mount propagation, such as `rshared`. Empty means `rprivate`.
        #[serde(default)]
        propagation: String,
        /// Submounts are not included.
        #[serde(default)]
        non_recursive: bool,
        /// Submounts stay writable even if the mount itself is read-only.
        #[serde(default)]
        writable_below: bool,
        /// Directories above `path` that a symbolic link must not lead out of.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        within: Vec<PathBuf>,
    },
    /// A volume of the node.
    Volume {
        /// The volume's name.
        name: String,
        /// The volume's data directory on the host.
        path: PathBuf,
        /// A directory or file in the volume to mount instead of the whole volume.
        #[serde(default)]
        subpath: Option<PathBuf>,
    },
    /// A tmpfs.
    Tmpfs {
        /// Options as for mount(8).
        #[serde(default)]
        options: Vec<String>,
    },
}

/// How a task ended.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Exit {
    /// The exit status; 128 + n if signal n ended it.
    pub code: i32,
    /// The OOM killer killed a process in the task's cgroup.
    pub oom: bool,
    /// Why the task failed to start, if it did.
    pub error: Option<String>,
    /// The time of the exit, in milliseconds since the Unix epoch.
    pub at_ms: u64,
}

/// A request from meshd to a shim.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "cmd", rename_all = "snake_case")]
pub enum Request {
    /// Start the process. Answered with [`Response::Status`] or [`Response::Error`].
    Start,
    /// Send `signal` now, and SIGKILL to all of the task's processes after `grace_ms`, even if
    /// meshd is gone by then. Answered at once with [`Response::Status`].
    Stop {
        /// The signal's number.
        signal: i32,
        /// Milliseconds between that signal and SIGKILL.
        grace_ms: u64,
    },
    /// Send SIGKILL to all of the task's processes. Answered at once with [`Response::Status`].
    Kill,
    /// Send a signal to the process that this connection started with `exec`. On any other
    /// connection, the signal goes to the task.
    Signal {
        /// The signal's number.
        signal: i32,
    },
    /// Ask for the task's status. The shim answers at once with [`Response::Status`]. If this
    /// connection has requested an `exec`, the answer waits until that process has started.
    Status,
    /// Answered with [`Response::Status`] when the task has ended.
    Wait,
    /// Run an additional process in the task, with the three descriptors sent along (`SCM_RIGHTS`)
    /// as its standard streams. Answered with [`Response::Exited`] or [`Response::Error`]. If the
    /// connection closes first, the process is killed.
    Exec {
        /// The argument vector.
        argv: Vec<String>,
        /// Added to the task's environment.
        env: Vec<String>,
        /// The working directory. Defaults to the task's.
        dir: Option<PathBuf>,
    },
    /// As [`Self::Exec`], with a user and a terminal. Shims of 0.1 refuse this request.
    ExecAs {
        /// The argument vector.
        argv: Vec<String>,
        /// Added to the task's environment.
        env: Vec<String>,
        /// The working directory. Defaults to the task's.
        dir: Option<PathBuf>,
        /// The user, which is looked up in the container's `/etc/passwd`. Defaults to the task's
        /// user.
        #[serde(default)]
        user: Option<String>,
        /// If set, the process runs on a terminal with this many columns and rows. The request then
        /// carries one descriptor instead of three: a socket, on which the shim sends back the
        /// terminal's master.
        #[serde(default)]
        tty: Option<(u16, u16)>,
    },
    /// Attach to the task's program. Three descriptors are sent along: a socket, and the pipes for
    /// the program's standard output and standard error. If the program's input stays open, its
    /// standard input or its terminal's master is sent back on the socket. Answered with
    /// [`Response::Exited`] when the task has ended.
    Attach,
    /// Like [`Self::Attach`], but also allowed before the program starts. The shim sends back the
    /// descriptor for the program's input once the program runs. Every release that can run
    /// standalone containers understands this request.
    AttachEarly {
        /// The client wants the program's input.
        stdin: bool,
    },
    /// Resize the terminal of the task's program. Answered at once with [`Response::Status`].
    Resize {
        /// The width in characters.
        columns: u16,
        /// The height in lines.
        rows: u16,
    },
    /// Kill all of the task's processes and end the shim. The connection closes when that is done.
    Quit,
}

/// A shim's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Response {
    /// The state of the task.
    Status(ShimStatus),
    /// The process of an `exec` ended.
    Exited {
        /// Its exit status; 128 + n if signal n ended it.
        code: i32,
    },
    /// The request failed.
    Error {
        /// The reason, for the user.
        message: String,
        /// The machine-readable cause. Shims of older releases send none: see [`crate::legacy`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<Cause>,
    },
}

impl Response {
    /// The response to a failed request.
    pub(crate) fn error(failure: impl Into<Failure>) -> Self {
        let Failure { cause, text } = failure.into();
        Self::Error { message: text, cause: Some(cause) }
    }
}

/// The state of a task, as its shim knows it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "state", rename_all = "snake_case")]
pub enum ShimStatus {
    /// The network namespace exists, but the program has not started.
    Created,
    /// The task is running.
    Running {
        /// The process id of the task's init on the host.
        pid: u32,
        /// The process id of the command that this connection started.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        exec: Option<u32>,
    },
    /// The task has ended.
    Exited {
        /// How the task ended.
        exit: Exit,
    },
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wire_format_is_fixed() {
        // Shims of older releases parse these messages, so the encoding may gain fields but must
        // not change otherwise.
        let line = |request: &Request| serde_json::to_string(request).unwrap();
        assert_eq!(line(&Request::Start), r#"{"cmd":"start"}"#);
        assert_eq!(
            line(&Request::Stop { signal: 15, grace_ms: 10_000 }),
            r#"{"cmd":"stop","signal":15,"grace_ms":10000}"#
        );
        let running = Response::Status(ShimStatus::Running { pid: 7, exec: None });
        assert_eq!(
            serde_json::to_string(&running).unwrap(),
            r#"{"status":{"state":"running","pid":7}}"#
        );
    }

    #[test]
    fn a_spec_of_an_older_release_round_trips() {
        let text = r#"{"id":"0000000000000000000000001","argv":["true"],"env":[],"dir":null,"hostname":"h","cgroup":"/c","log_bytes_max":9}"#;
        let spec: ShimSpec = serde_json::from_str(text).unwrap();
        assert_eq!((spec.twins.len(), &spec.container), (0, &None));
        let twins = r#""twins":[],"log"#;
        assert_eq!(serde_json::to_string(&spec).unwrap(), text.replace(r#""log"#, twins));
    }
}
