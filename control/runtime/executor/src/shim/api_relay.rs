//! The process behind a container's `docker.sock`. It relays each connection to the node's API.
//!
//! A bind mount of the daemon's own socket would stop working when the daemon restarts and creates
//! a new socket. The relay's socket lives as long as the task.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd as _,
        unix::{
            self,
            fs::{MetadataExt as _, PermissionsExt as _, chown},
        },
    },
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use mesh_types::TaskId;
use tokio::{
    io::{AsyncWriteExt as _, copy},
    net::{UnixListener, UnixStream},
    task::JoinSet,
    time::sleep,
};

use crate::{
    contract::TaskDir,
    sys::{self, Fork},
};

/// The most connections that are relayed at once. Further connections wait, so that one task cannot
/// use up the API's connections.
const CONNECTIONS_MAX: usize = 448;
/// The most connections that are relayed at once for a task with read-only API access. Such a task
/// is trusted less, so this is lower than `CONNECTIONS_MAX`.
const READER_CONNECTIONS_MAX: usize = 64;
/// A connection waits this long for a daemon that is being restarted.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Creates the task's API socket and starts the relay process.
///
/// For a read-only socket, `reader` is the task's id, and every user in the container may connect.
/// For a full-access socket, `reader` is `None`, and the socket gets the owner and mode of `api`.
pub(super) fn start(dir: &TaskDir, api: &Path, reader: Option<TaskId>) -> io::Result<()> {
    let socket = dir.api_socket();
    let listener = {
        let (_dir_fd, short) = dir.socket()?;
        unix::net::UnixListener::bind(short.with_file_name(socket.file_name().unwrap_or_default()))?
    };
    listener.set_nonblocking(true)?;
    if reader.is_some() {
        // Mode 0666 is safe, because the host's users cannot enter the task's directory.
        fs::set_permissions(&socket, fs::Permissions::from_mode(0o666))?;
    } else {
        let metadata = fs::metadata(api)?;
        chown(&socket, Some(metadata.uid()), Some(metadata.gid()))?;
        fs::set_permissions(&socket, metadata.permissions())?;
    }
    if let Fork::Child = sys::fork_into(0)? {
        if let Err(error) = run(listener, api, reader) {
            eprintln!("task shim: relay to {}: {error}", api.display());
        }
        sys::exit_now(1);
    }
    Ok(())
}

fn run(listener: unix::net::UnixListener, api: &Path, reader: Option<TaskId>) -> io::Result<()> {
    sys::die_with_parent();
    sys::set_name(c"mesh-api");
    // Close the streams inherited from the shim. Standard input holds the task's secrets. meshd
    // waits for EOF on the shim's standard output, which would never come while this process kept
    // it open.
    let null = File::open("/dev/null")?;
    sys::install_fd(null.as_raw_fd(), 0)?;
    sys::install_fd(null.as_raw_fd(), 1)?;
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(async {
        let listener = UnixListener::from_std(listener)?;
        let mut relays = JoinSet::new();
        let limit = if reader.is_some() { READER_CONNECTIONS_MAX } else { CONNECTIONS_MAX };
        loop {
            tokio::select! {
                accepted = listener.accept(), if relays.len() < limit => match accepted {
                    Ok((client, _)) => drop(relays.spawn(relay(client, api.to_owned(), reader))),
                    Err(_) => sleep(RETRY_DELAY).await,
                },
                Some(_) = relays.join_next() => {}
            }
        }
    })
}

async fn relay(mut client: UnixStream, api: PathBuf, reader: Option<TaskId>) {
    let began = Instant::now();
    let mut daemon = loop {
        match UnixStream::connect(&api).await {
            Ok(daemon) => break daemon,
            Err(_) if began.elapsed() < CONNECT_TIMEOUT => sleep(RETRY_DELAY).await,
            Err(_) => return,
        }
    };
    if let Some(task) = reader
        && daemon.write_u128(task.bits()).await.is_err()
    {
        return;
    }
    let (mut from_client, mut to_client) = client.split();
    let (mut from_daemon, mut to_daemon) = daemon.split();
    let requests = async {
        let _ = copy(&mut from_client, &mut to_daemon).await;
        let _ = to_daemon.shutdown().await;
        // The request has ended, but the response must still be relayed. An `exec` client closes
        // its input before the output ends, and the daemon may refuse a request without reading its
        // whole body.
        std::future::pending::<()>().await;
    };
    tokio::select! {
        () = requests => {}
        _ = copy(&mut from_daemon, &mut to_client) => {}
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::*;

    #[tokio::test]
    async fn a_late_daemon_answers_a_client_that_closed_its_input() {
        let dir = tempfile::tempdir().unwrap();
        let api = dir.path().join("sock");
        let (mut client, accepted) = UnixStream::pair().unwrap();
        client.write_all(b"ping").await.unwrap();
        client.shutdown().await.unwrap();
        let daemon = async {
            let (mut stream, _) = UnixListener::bind(&api).unwrap().accept().await.unwrap();
            let mut request = Vec::new();
            stream.read_to_end(&mut request).await.unwrap();
            stream.write_all(&request).await.unwrap();
        };
        // The relay is polled before the daemon has bound its socket, so it must retry its
        // connection.
        let both = async { tokio::join!(relay(accepted, api.clone(), None), daemon) };
        tokio::time::timeout(CONNECT_TIMEOUT, both).await.unwrap();
        let mut answer = String::new();
        client.read_to_string(&mut answer).await.unwrap();
        assert_eq!(answer, "ping");
    }
}
