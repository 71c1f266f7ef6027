//! meshd as a system service: the API's socket, resource limits, and notifications to systemd.

use std::{
    env,
    ffi::OsStr,
    fs, io,
    os::{
        linux::net::SocketAddrExt as _,
        unix::{
            ffi::OsStrExt as _,
            fs::{PermissionsExt as _, chown},
            net::{SocketAddr, UnixDatagram, UnixStream},
            process::CommandExt as _,
        },
    },
    path::Path,
    process::{self, Command},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result};
use nix::{
    errno::Errno,
    sys::resource::{Resource, getrlimit, setrlimit},
    unistd::{Gid, Group},
};
use tokio::net::UnixListener;

/// The default group that may use the API.
const GROUP: &str = "mesh";
/// How long to wait for a killed daemon, which holds its socket until its last thread has exited.
const OLD_DAEMON_TIMEOUT: Duration = Duration::from_secs(2);

/// Raises the limit on file descriptors to the maximum, since each connection takes one. Tasks do
/// not inherit it: the shim starts them with the usual limit.
pub fn raise_descriptor_limit() {
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE)
        && let Err(error) = setrlimit(Resource::RLIMIT_NOFILE, hard, hard)
    {
        tracing::warn!(%error, "cannot raise the file descriptor limit above {soft}");
    }
}

/// Returns the group that may use the API, or `None` if only root may.
///
/// # Errors
/// The named group does not exist.
pub fn socket_group(named: Option<&str>) -> Result<Option<Gid>> {
    let name = named.unwrap_or(GROUP);
    let group = match Group::from_name(name) {
        // A minimal root file system has no /etc/group, and so no groups.
        Err(Errno::ENOENT) => None,
        found => found.with_context(|| format!("looking up the group `{name}`"))?,
    };
    match (group, named) {
        (Some(group), _) => Ok(Some(group.gid)),
        (None, None) => {
            tracing::debug!(group = name, "no such group: only root may use the API");
            Ok(None)
        }
        (None, Some(_)) => {
            anyhow::bail!(
                "socket_group: there is no group `{name}`: create it with `groupadd --system \
                 {name}`"
            )
        }
    }
}

/// Binds the API's socket, for root and the group. A stale socket of an earlier daemon is replaced,
/// but not a socket that accepts connections.
///
/// # Errors
/// Another daemon serves the socket, or permission to create it is denied.
pub fn listen(path: &Path, group: Option<Gid>) -> Result<UnixListener> {
    let parent = path.parent().context("the socket's path has no directory")?;
    fs::create_dir_all(parent).with_context(|| format!("creating {}", parent.display()))?;
    let deadline = Instant::now() + OLD_DAEMON_TIMEOUT;
    while UnixStream::connect(path).is_ok() {
        if Instant::now() >= deadline {
            anyhow::bail!("another daemon serves {}: stop it first", path.display());
        }
        std::thread::sleep(Duration::from_millis(20));
    }
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => {
            return Err(error).with_context(|| format!("removing the old {}", path.display()));
        }
        _ => {}
    }
    let listener =
        UnixListener::bind(path).with_context(|| format!("listening on {}", path.display()))?;
    // Set the group before the mode. Otherwise the socket's initial group, which could be any
    // group, would briefly have access.
    let owned = chown(path, None, Some(group.unwrap_or(Gid::from_raw(0)).as_raw()));
    owned
        .and_then(|()| fs::set_permissions(path, fs::Permissions::from_mode(0o660)))
        .with_context(|| format!("setting the group and mode of {}", path.display()))?;
    Ok(listener)
}

/// Sends a state such as `READY=1` to systemd (sd_notify(3)), if systemd started the daemon.
pub fn notify(state: &str) {
    let Some(socket) = env::var_os("NOTIFY_SOCKET") else { return };
    if let Err(error) = send_state(&socket, state) {
        tracing::warn!(%error, ?socket, state, "cannot notify systemd");
    }
}

/// Restarts the daemon. Under systemd it exits with a failure, so that systemd restarts it.
/// Otherwise it replaces itself through `exec`.
pub fn restart() -> ! {
    crate::log::flush();
    if env::var_os("NOTIFY_SOCKET").is_none() {
        let exec = |program| Command::new(program).args(env::args_os().skip(1)).exec();
        let error = env::current_exe().map_or_else(|error| error, exec);
        tracing::error!(%error, "the daemon cannot restart itself");
    }
    process::exit(1)
}

fn send_state(socket: &OsStr, state: &str) -> io::Result<()> {
    let address = match socket.as_bytes().strip_prefix(b"@") {
        Some(name) => SocketAddr::from_abstract_name(name)?,
        None => SocketAddr::from_pathname(socket)?,
    };
    UnixDatagram::unbound()?.send_to_addr(state.as_bytes(), &address).map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_named_group_must_exist() {
        assert_eq!(socket_group(Some("root")).unwrap(), Some(Gid::from_raw(0)));
        let message = socket_group(Some("no-such-group")).unwrap_err().to_string();
        assert!(message.contains("groupadd --system no-such-group"), "{message}");
    }

    #[test]
    fn systemd_is_notified() {
        let name = format!("meshd-notify-{}", process::id());
        let path = env::temp_dir().join(&name);
        let (by_path, by_name) = (
            UnixDatagram::bind(&path).unwrap(),
            UnixDatagram::bind_addr(&SocketAddr::from_abstract_name(&name).unwrap()).unwrap(),
        );
        for (at, socket) in
            [(path.clone().into_os_string(), by_path), (format!("@{name}").into(), by_name)]
        {
            send_state(&at, "READY=1").unwrap();
            let mut buffer = [0; 16];
            let length = socket.recv(&mut buffer).unwrap();
            assert_eq!(&buffer[..length], b"READY=1");
        }
        fs::remove_file(path).unwrap();
    }

    /// Only root and the given group may use the socket.
    #[tokio::test]
    async fn the_socket_is_for_root_and_one_group() {
        use std::os::unix::fs::MetadataExt as _;
        let dir = env::temp_dir().join(format!("meshd-socket-{}", process::id()));
        let path = dir.join("sock");
        let _listener = listen(&path, Some(Gid::from_raw(42))).unwrap();
        let metadata = fs::metadata(&path).unwrap();
        assert_eq!((metadata.gid(), metadata.mode() & 0o777), (42, 0o660));
        fs::remove_dir_all(dir).unwrap();
    }
}
