//! What an executor is told about a task.

use std::{net::IpAddr, path::PathBuf};

use crate::secret_files::TaskFile;

/// The node's settings for a task, in addition to its assignment.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TaskContext {
    /// The task's host name.
    pub hostname: String,
    /// The contents of `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// Entries of `/etc/hosts` in addition to those for localhost.
    pub hosts: Vec<(IpAddr, String)>,
    /// `KEY=value` entries such as `MESH_TASK`. The user's variables override them.
    pub env: Vec<String>,
    /// A directory that is prepended to the PATH of a host program.
    pub path_dir: Option<PathBuf>,
    /// The container's secret and config files, which must not reach a disk.
    pub files: Vec<TaskFile>,
}
