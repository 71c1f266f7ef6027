//! Runs `buildah`, with its cache and its temporary files below the daemon's state directory.

use std::{
    env, fs, io,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    process::Stdio,
    thread,
};

use tokio::{
    process::{Child, Command},
    runtime::Handle,
    sync::{Mutex, oneshot},
};

use crate::{disk, error::ApiError};

/// The directory of the cache and of all work directories.
pub(crate) const DIRECTORY: &str = "builder";

/// Runs its arguments without the daemon's OOM score. The kernel refuses the write only if the
/// score is positive, which may stay.
const RESET_OOM_SCORE: &str = r#"echo 0 2>/dev/null >/proc/self/oom_score_adj; exec "$@""#;

/// Its holder may use the cache. Each run of buildah has its own mounts, which a second would not
/// see.
pub(super) static CACHE: Mutex<()> = Mutex::const_new(());

pub(super) fn is_installed() -> bool {
    let path = env::var_os("PATH").unwrap_or_default();
    env::split_paths(&path).any(|dir| dir.join("buildah").is_file())
}

pub(super) fn cache(state_dir: &str) -> PathBuf {
    Path::new(state_dir).join(DIRECTORY).join("cache")
}

/// The flags that give steps the daemon's hard limits. Newer versions of buildah would ask for
/// more, and so fail each `RUN` on a node without `CAP_SYS_RESOURCE`.
pub(super) fn default_ulimits() -> Vec<String> {
    let table = fs::read_to_string("/proc/self/limits").unwrap_or_default();
    let flag = |(name, title): (&str, &str)| {
        let row = table.lines().find_map(|line| line.strip_prefix(title))?;
        let hard: u64 = row.split_whitespace().nth(1)?.parse().ok()?;
        Some(format!("--ulimit={name}={hard}:{hard}"))
    };

    let limits = [("nofile", "Max open files"), ("nproc", "Max processes")];
    limits.into_iter().filter_map(flag).collect()
}

/// Takes the output of `--version`. An older buildah reads a here-document as instructions.
pub(super) fn check_documents(about: &str) -> Result<(), ApiError> {
    let version = about.split_whitespace().nth(2).unwrap_or_default();
    let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();

    if matches!(numbers[..], [1, 0..33, ..]) {
        return Err(failed(format!(
            "the Dockerfile has a heredoc, which this node's buildah {version} lacks: install \
             1.33 or newer, or put the text into a file of the context"
        )));
    }
    Ok(())
}

/// Keeps the thread alive that has started a child.
pub(super) struct Parent {
    _release: oneshot::Sender<()>,
}

/// Starts a command from a thread of its own. The kernel sends the signal of a parent's death when
/// that *thread* ends, and the runtime's threads come and go.
pub(super) async fn spawn(mut command: Command) -> io::Result<(Child, Parent)> {
    let (started, child) = oneshot::channel();
    let (release, released) = oneshot::channel();
    let runtime = Handle::current();

    thread::Builder::new().name("buildah".to_owned()).spawn(move || {
        let _ = started.send(runtime.block_on(async { command.spawn() }));

        // The command holds the writing ends of the child's pipes.
        drop(command);
        let _ = released.blocking_recv();
    })?;

    let child = child.await.map_err(io::Error::other)??;
    Ok((child, Parent { _release: release }))
}

/// The files of one build. They are removed on drop.
pub(super) struct Workspace {
    /// Its time of modification is that of the last build.
    pub(super) cache: PathBuf,
    pub(super) dir: PathBuf,
}

impl Workspace {
    /// Also removes what the builds of an earlier daemon left. Blocks.
    pub(super) fn create(state_dir: &str, id: u128) -> io::Result<Self> {
        let cache = cache(state_dir);
        let all = cache.with_file_name("work");
        let own = all.join(std::process::id().to_string());
        for entry in disk::entries(&all)?.iter().filter(|entry| entry.path() != own) {
            // Another build may be removing the same files.
            let _ = fs::remove_dir_all(entry.path());
        }
        let dir = own.join(format!("{id:x}"));
        fs::create_dir_all(dir.join("context"))?;
        Ok(Self { cache, dir })
    }

    /// Makes `RUN --mount=type=cache` outlive this build. buildah has such mounts among its
    /// temporary files, under a name that depends on its version.
    pub(super) fn keep_cache_mounts(&self) -> io::Result<()> {
        for name in ["buildah-cache", "buildah-cache-0"] {
            let kept = self.cache.join(name);
            fs::create_dir_all(&kept)?;
            symlink(kept.canonicalize()?, self.dir.join(name))?;
        }
        Ok(())
    }

    /// buildah gets PID and mount namespaces that end with it and with the daemon. So a cancelled
    /// build leaves no process and no mount. Start the command with [`spawn`].
    pub(super) fn command(&self, args: &[&str]) -> Command {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig=KILL", "unshare", "--pid", "--kill-child", "--mount-proc"]);
        command.args(["/bin/sh", "-c", RESET_OOM_SCORE, "sh"]);
        command.args(["buildah", "--storage-driver=overlay", "--cgroup-manager=cgroupfs"]);
        command.arg("--root").arg(&self.cache).arg("--runroot").arg(self.dir.join("run"));
        // With NOTIFY_SOCKET, runc would wait for each step to report that it is ready.
        command
            .args(args)
            .current_dir(&self.dir)
            .env("TMPDIR", &self.dir)
            .env_remove("NOTIFY_SOCKET");
        // buildah needs no logins, but fails if these name a file that is missing.
        command.env_remove("DOCKER_CONFIG").env_remove("REGISTRY_AUTH_FILE");
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    pub(super) async fn output(&self, args: &[&str]) -> Result<String, ApiError> {
        let mut command = self.command(args);
        command.stdout(Stdio::piped()).stderr(Stdio::piped());

        let (child, _parent) = spawn(command).await.map_err(failed)?;
        let output = child.wait_with_output().await.map_err(failed)?;

        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if !output.status.success() {
            let args = args.join(" ");
            let why = text(&output.stderr);
            return Err(ApiError::internal(format!("buildah {args} ({}): {why}", output.status)));
        }
        Ok(text(&output.stdout))
    }
}

impl Drop for Workspace {
    fn drop(&mut self) {
        let dir = std::mem::take(&mut self.dir);
        tokio::task::spawn_blocking(move || fs::remove_dir_all(dir));
    }
}

pub(super) fn failed(error: impl std::fmt::Display) -> ApiError {
    ApiError::internal(format!("cannot build: {error}"))
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[test]
    fn a_child_outlives_the_thread_that_asked_for_it() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig=KILL", "sh", "-c", "echo ready; cat; env true"]);
        command.stdin(Stdio::piped()).stdout(Stdio::piped());

        let start = async {
            let (mut child, parent) = spawn(command).await.unwrap();
            child.stdout.as_mut().unwrap().read_u8().await.unwrap();
            (child, parent)
        };
        let started = thread::scope(|scope| scope.spawn(|| runtime.block_on(start)).join());

        let (mut child, _parent) = started.unwrap();
        assert!(runtime.block_on(child.wait()).unwrap().success());
    }

    #[test]
    fn an_old_version_gets_no_documents() {
        assert!(check_documents("buildah version 1.28.2 (image-spec 1.1.0)").is_err());
        assert!(check_documents("buildah version 1.39.3 (image-spec 1.1.0)").is_ok());
    }

    #[test]
    fn steps_get_a_limit_of_open_files() {
        assert!(default_ulimits()[0].starts_with("--ulimit=nofile="));
    }
}
