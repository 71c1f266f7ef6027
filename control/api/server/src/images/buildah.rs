//! Runs `buildah`, with its cache and its temporary files below the daemon's state directory.

use std::{
    env, fs, io,
    path::{Path, PathBuf},
    process::Stdio,
};

use tokio::{process::Command, sync::Mutex};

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

    /// buildah gets PID and mount namespaces that end with it and with the daemon. So a cancelled
    /// build leaves no process and no mount.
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
        command.stdin(Stdio::null()).kill_on_drop(true);
        command
    }

    pub(super) async fn output(&self, args: &[&str]) -> Result<String, ApiError> {
        let output = self.command(args).output().await.map_err(failed)?;
        let text = |bytes| String::from_utf8_lossy(bytes).trim().to_owned();
        if !output.status.success() {
            let (args, why) = (args.join(" "), text(&output.stderr));
            return Err(ApiError::internal(format!("buildah {args}: {why}")));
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
