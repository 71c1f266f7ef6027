//! `meshd shutdown`: stops this node's tasks before the machine goes down. The unit `mesh-shutdown`
//! runs it while the daemon and the network are still up.
//!
//! A running daemon gets [`SIGNAL`], drains the node and exits. Tasks that still run after that, or
//! without a daemon, are stopped through their shims.

use std::{io, path::Path, sync::Arc, time::Duration};

use anyhow::{Context as _, Result};
use mesh_executor::{ExecutorConfig, NoImages, Runtimes};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    time::{sleep, timeout},
};

use crate::options::Options;

/// The signal that tells the daemon that the machine is shutting down.
///
/// A daemon that is still starting has no handler for it and simply
/// dies. [`run`] then stops the tasks through their shims.
pub const SIGNAL: Signal = Signal::SIGPWR;

/// The interval between checks that the daemon still runs.
const POLL: Duration = Duration::from_millis(200);
/// A daemon that does not answer a ping for this long counts as hung. As long as it answers, its
/// shutdown has no time limit, since the tasks' grace periods already bound it.
const PING_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns when all tasks of this node have stopped.
///
/// # Errors
/// When the caller is not root, or the tasks cannot be listed.
pub fn run(options: &Options) -> Result<()> {
    anyhow::ensure!(nix::unistd::geteuid().is_root(), "stopping tasks needs root: run it as root");
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    runtime.context("starting the runtime")?.block_on(async {
        if let Err(error) = stop_daemon(&options.socket).await {
            tracing::info!(
                error = mesh_types::error_chain(&error),
                "the daemon did not drain the node"
            );
        }
        let config = ExecutorConfig::new(options.tasks_dir(), options.cgroup());
        let executor = Runtimes::new(config, Arc::new(NoImages))?;
        let count = mesh_agent::stop_remaining_tasks(&options.state_dir, &executor).await?;
        tracing::info!("all tasks have stopped, {count} of them without the daemon");
        Ok(())
    })
}

/// Signals the daemon that serves `socket`, and waits for its exit.
async fn stop_daemon(socket: &Path) -> Result<()> {
    let stream = UnixStream::connect(socket).await;
    let stream = stream.with_context(|| format!("connecting to {}", socket.display()))?;
    let daemon = peer(&stream).context("the daemon is in another PID namespace")?;
    drop(stream);
    kill(daemon, SIGNAL).with_context(|| format!("sending {SIGNAL} to process {daemon}"))?;
    loop {
        sleep(POLL).await;
        let answered = timeout(PING_TIMEOUT, ping(socket)).await;
        match answered.context("the daemon has stopped answering")? {
            Ok(pid) if pid == Some(daemon) => {}
            // A daemon with too many clients closes new connections without answering. It has not
            // exited yet, so keep waiting.
            Err(_) if is_served_by(socket, daemon).await => {}
            Ok(_) | Err(_) => return Ok(()),
        }
    }
}

/// Calls `/_ping`, waits for the first byte of the response, and returns the process that sent it.
async fn ping(socket: &Path) -> io::Result<Option<Pid>> {
    let mut stream = UnixStream::connect(socket).await?;
    stream.write_all(b"GET /_ping HTTP/1.0\r\n\r\n").await?;
    stream.read_u8().await?;
    Ok(peer(&stream))
}

async fn is_served_by(socket: &Path, daemon: Pid) -> bool {
    UnixStream::connect(socket).await.is_ok_and(|stream| peer(&stream) == Some(daemon))
}

/// Returns the process that listens at the other end, or `None` if it is outside this PID
/// namespace. The kernel reports pid 0 in that case, and signalling 0 would hit the caller's own
/// process group.
fn peer(stream: &UnixStream) -> Option<Pid> {
    stream.peer_cred().ok()?.pid().filter(|pid| *pid > 0).map(Pid::from_raw)
}
