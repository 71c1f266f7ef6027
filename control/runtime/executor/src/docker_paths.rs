//! Maps the Docker paths that stacks commonly bind-mount, such as `docker.sock`, to their
//! counterparts on this node.

use std::{
    fs,
    os::unix::fs::DirBuilderExt as _,
    path::{Path, PathBuf},
};

use mesh_types::{TaskId, container::DOCKER_SOCKETS};

use crate::contract::TaskDir;

const ROOT: &str = "/var/lib/docker";
pub(crate) const LOGS: &str = "/var/lib/docker/containers";
const VOLUMES: &str = "/var/lib/docker/volumes";

/// This node's counterparts of Docker's paths.
#[derive(Debug, Clone)]
pub struct DockerPaths {
    /// The socket of the API.
    pub socket: PathBuf,
    /// The directory that has hard links to the tasks' log files, in Docker's layout. Hard links
    /// need it to be on the same file system as the task directories.
    pub logs: PathBuf,
    /// Where volumes are, as `NAME/_data`.
    pub volumes: PathBuf,
}

impl DockerPaths {
    /// The path on which the daemon serves tasks that have read-only access to the API. It is
    /// derived from `socket`, the path of the main API socket.
    #[must_use]
    pub fn read_only_socket(socket: &Path) -> PathBuf {
        socket.with_added_extension("ro")
    }

    /// Returns the path to mount in place of a task's bind source, or `None` to mount `source`
    /// itself. `source` must contain no `..`.
    ///
    /// # Errors
    /// A message for the user.
    pub(crate) fn source(&self, source: &Path, task: &TaskDir) -> Result<Option<PathBuf>, String> {
        if source == self.socket || DOCKER_SOCKETS.map(Path::new).contains(&source) {
            return Ok(Some(task.api_socket()));
        }
        let (replacement, subpath) = match source.strip_prefix(LOGS) {
            Ok(subpath) => (&self.logs, subpath),
            // Replace Docker's volume directory with mesh's only if Docker's does not exist on this
            // node. Otherwise tasks must still be able to mount Docker's, for example to migrate
            // its data.
            Err(_) if source == Path::new(VOLUMES) && !source.exists() => {
                (&self.volumes, Path::new(""))
            }
            Err(_) => return Ok(None),
        };
        let created = fs::DirBuilder::new().recursive(true).mode(0o700).create(replacement);
        created.map_err(|error| format!("cannot create {}: {error}", replacement.display()))?;
        Ok(Some(replacement.iter().chain(subpath).collect()))
    }

    /// Whether a bind source lies above or within the engine's directories. Docker makes such a
    /// mount `rslave`, so that it keeps no volume mounted. Monitors that mount `/` rely on that to
    /// see the host's later mounts.
    pub(crate) fn overlaps_engine(&self, source: &Path) -> bool {
        let directories = [Path::new(ROOT), self.volumes.as_path()];
        directories.into_iter().any(|dir| dir.starts_with(source) || source.starts_with(dir))
    }

    /// The directory of one task's output.
    pub(crate) fn log_dir(&self, task: TaskId) -> PathBuf {
        self.logs.join(task.container_id())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_dockers_paths_are_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let path = |name: &str| dir.path().join(name);
        let paths =
            DockerPaths { socket: path("sock"), logs: path("logs"), volumes: path("volumes") };
        let task = TaskDir::new(path("task"));
        for (source, expected) in [
            ("/run/docker.sock", Some(task.api_socket())),
            ("/var/run/docker.sock", Some(task.api_socket())),
            ("/var/lib/docker/containers", Some(path("logs"))),
            ("/var/lib/docker/containers/ab", Some(path("logs/ab"))),
            ("/var/lib/docker/containers2", None),
            ("/var/lib/docker/volumes/rows/_data", None),
            ("/var/run", None),
        ] {
            assert_eq!(paths.source(Path::new(source), &task), Ok(expected), "{source}");
        }
    }
}
