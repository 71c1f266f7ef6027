//! Clients that attach to a standalone container before it starts, as `docker run` does.
//!
//! Such a client gets its ends of the stdio pipes at once. This module keeps the container's ends,
//! and connects them to the shim before the shim is asked to start the container. So the client
//! misses no output.

use std::{
    collections::BTreeMap,
    io,
    os::{fd::OwnedFd, unix::net::UnixStream},
};

use async_trait::async_trait;
use mesh_types::TaskId;
use nix::{fcntl::OFlag, unistd::pipe2};
use parking_lot::Mutex;
use tokio::{net::unix::pipe, sync::oneshot};

use crate::{
    ExecControl, ExecSession,
    client::{self, Conn},
    contract::{Request, TaskDir},
    error::ExecutorError,
    shim::SESSIONS_MAX,
    start_pipe::NO_PROCESS,
    sys::nonblocking,
};

/// The clients that wait for each container's next run.
#[derive(Debug, Default)]
pub(crate) struct PendingClients(Mutex<BTreeMap<TaskId, Vec<Client>>>);

/// One waiting client: the container's ends of the client's stdio pipes.
#[derive(Debug)]
struct Client {
    stdin: Option<pipe::Receiver>,
    stdout: OwnedFd,
    stderr: OwnedFd,
    control: oneshot::Sender<Box<dyn ExecControl>>,
}

impl PendingClients {
    /// Opens a client's attach session. It carries no output until [`Self::connect`] hands it to
    /// the shim.
    pub(crate) fn add(&self, task: TaskId, with_stdin: bool) -> io::Result<ExecSession> {
        let (stdin_writer, stdin) = pipe::pipe()?;
        let (stdout_reader, stdout) = pipe2(OFlag::O_CLOEXEC)?;
        let (stderr_reader, stderr) = pipe2(OFlag::O_CLOEXEC)?;
        let (control, pending) = oneshot::channel();
        let mut by_task = self.0.lock();
        let clients = by_task.entry(task).or_default();
        clients.retain(|client| !client.control.is_closed());
        if clients.len() >= SESSIONS_MAX {
            let reason = format!("{SESSIONS_MAX} clients are already waiting: detach some");
            return Err(io::Error::other(reason));
        }
        clients.push(Client { stdin: with_stdin.then_some(stdin), stdout, stderr, control });
        Ok(ExecSession {
            stdin: stdin_writer,
            stdout: pipe::Receiver::from_owned_fd(stdout_reader)?,
            stderr: pipe::Receiver::from_owned_fd(stderr_reader)?,
            terminal: None,
            control: Box::new(Control { task, pending: Some(pending), connected: None }),
        })
    }

    /// Hands the waiting clients to the shim. The shim serves connections in the order of their
    /// arrival, so the clients are attached before it handles a later start request.
    pub(crate) async fn connect(&self, task: TaskId, dir: &TaskDir) {
        let clients = self.0.lock().remove(&task).unwrap_or_default();
        for client in clients {
            if let Err(error) = client.connect(task, dir).await {
                tracing::debug!(%task, %error, "cannot attach a client");
            }
        }
    }

    /// Ends the sessions of the waiting clients. Called when the container is not going to start.
    pub(crate) fn dismiss(&self, task: TaskId) {
        self.0.lock().remove(&task);
    }
}

impl Client {
    async fn connect(self, task: TaskId, dir: &TaskDir) -> io::Result<()> {
        if self.control.is_closed() {
            return Ok(());
        }
        let (local, remote) = UnixStream::pair()?;
        let request = Request::AttachEarly { stdin: self.stdin.is_some() };
        let fds = [remote.into(), self.stdout, self.stderr];
        let conn = Conn::open_with_fds(dir, &request, &fds).await?;
        let _ = self.control.send(client::control(task, conn));
        if let Some(stdin) = self.stdin {
            tokio::spawn(forward_input(stdin, local));
        }
        Ok(())
    }
}

/// Copies an attached client's input to the container's standard input.
///
/// Once the container runs, the shim passes the write end of its standard input over `socket`. An
/// error closes `stdin`, so the client's later writes fail.
async fn forward_input(mut stdin: pipe::Receiver, socket: UnixStream) -> io::Result<()> {
    let Some(input) = client::receive_fd(socket).await? else { return Ok(()) };
    nonblocking(&input)?;
    let mut input = pipe::Sender::from_owned_fd_unchecked(input)?;
    tokio::io::copy(&mut stdin, &mut input).await.map(drop)
}

/// The [`ExecControl`] of an attached client, whose connection to the shim may not exist yet.
#[derive(Debug)]
struct Control {
    task: TaskId,
    pending: Option<oneshot::Receiver<Box<dyn ExecControl>>>,
    connected: Option<Box<dyn ExecControl>>,
}

impl Control {
    /// Waits until the session is connected to the shim. This method is cancel-safe.
    async fn connected(&mut self) -> Result<&mut Box<dyn ExecControl>, ExecutorError> {
        if let Some(pending) = &mut self.pending {
            self.connected = pending.await.ok();
            self.pending = None;
        }
        self.connected.as_mut().ok_or(ExecutorError::Lost(self.task))
    }
}

#[async_trait]
impl ExecControl for Control {
    async fn signal(&mut self, signal: i32) -> Result<(), ExecutorError> {
        self.connected().await?.signal(signal).await
    }

    /// Returns at once. The client asks for the container's start only after its attach has
    /// returned, so waiting for the start here would deadlock.
    async fn started(&mut self) -> Result<(), ExecutorError> {
        Ok(())
    }

    async fn wait(&mut self) -> Result<i32, ExecutorError> {
        match self.connected().await {
            Ok(control) => control.wait().await,
            // The container never started. The start request reports why, so the stream just ends.
            Err(_) => Ok(NO_PROCESS),
        }
    }
}
