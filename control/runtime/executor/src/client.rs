//! meshd's end of a shim's socket. The shim may be of an older release ([`crate::contract`]).

use std::{
    io::{self, IoSlice},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::net::UnixStream as StdUnixStream,
    },
    time::Duration,
};

use async_trait::async_trait;
use mesh_types::{Cause, Failure, TaskId};
use nix::{
    fcntl::OFlag,
    sys::socket::{ControlMessage, MsgFlags, sendmsg},
    unistd::pipe2,
};
use tokio::{
    io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Interest},
    net::{UnixStream, unix::pipe},
    time::timeout,
};

use crate::{
    ExecControl, ExecSession, ExecSpec, ExecTerminal,
    contract::{self, Request, Response, TaskDir},
    error::ExecutorError,
    legacy,
    sys::nonblocking,
    terminal,
};

/// The timeout for starting a program, whose exec may wait for a slow file system.
pub(crate) const START_TIMEOUT: Duration = Duration::from_secs(30);

/// Whether a socket error means that the shim is gone.
pub(crate) fn is_gone(error: &io::Error) -> bool {
    use io::ErrorKind::{BrokenPipe, ConnectionRefused, ConnectionReset, NotFound};
    matches!(error.kind(), NotFound | ConnectionRefused | ConnectionReset | BrokenPipe)
}

/// A connection to a shim.
#[derive(Debug)]
pub(crate) struct Conn {
    stream: BufReader<UnixStream>,
    line: Vec<u8>,
}

impl Conn {
    pub(crate) async fn open(dir: &TaskDir) -> io::Result<Self> {
        let (_dir_fd, path) = dir.socket()?;
        // If the socket's backlog is full, this fails instead of waiting. That is acceptable
        // because the shim accepts connections promptly.
        let stream = UnixStream::connect(path).await?;
        Ok(Self { stream: BufReader::new(stream), line: Vec::new() })
    }

    pub(crate) async fn open_with_fds(
        dir: &TaskDir,
        request: &Request,
        fds: &[OwnedFd],
    ) -> io::Result<Self> {
        let mut conn = Self::open(dir).await?;
        let line = encode(request)?;
        let numbers: Vec<_> = fds.iter().map(AsRawFd::as_raw_fd).collect();
        let stream = conn.stream.get_ref();
        let send = || {
            let rights = [ControlMessage::ScmRights(&numbers)];
            let (fd, text) = (stream.as_raw_fd(), [IoSlice::new(&line)]);
            Ok(sendmsg::<()>(fd, &text, &rights, MsgFlags::MSG_NOSIGNAL, None)?)
        };
        let sent = stream.async_io(Interest::WRITABLE, send).await?;
        // A stream socket may accept only part of the line.
        conn.stream.write_all(&line[sent..]).await?;
        Ok(conn)
    }

    pub(crate) async fn send(&mut self, request: &Request) -> io::Result<()> {
        self.stream.write_all(&encode(request)?).await
    }

    /// Receives the next response, or `None` if the shim closed the connection. This method is
    /// cancel-safe.
    pub(crate) async fn receive(&mut self) -> io::Result<Option<Response>> {
        while !self.line.ends_with(b"\n") {
            if self.stream.read_until(b'\n', &mut self.line).await? == 0 {
                return Ok(None);
            }
        }
        let line = std::mem::take(&mut self.line);
        Ok(Some(serde_json::from_slice(&line)?))
    }
}

/// A process that a shim runs for as long as the connection stays open.
#[derive(Debug)]
struct Process {
    task: TaskId,
    conn: Conn,
    /// The exit status, if the process exited while `started` was waiting.
    exit_code: Option<i32>,
    pid: Option<u32>,
}

impl Process {
    fn lost(&self) -> ExecutorError {
        ExecutorError::Lost(self.task)
    }
}

#[async_trait]
impl ExecControl for Process {
    fn pid(&self) -> Option<u32> {
        self.pid
    }

    async fn signal(&mut self, signal: i32) -> Result<(), ExecutorError> {
        self.conn.send(&Request::Signal { signal }).await.map_err(|_| self.lost())
    }

    async fn started(&mut self) -> Result<(), ExecutorError> {
        // The shim responds once the process runs.
        self.conn.send(&Request::Status).await.map_err(|_| self.lost())?;
        let Ok(response) = timeout(START_TIMEOUT, self.conn.receive()).await else {
            let seconds = START_TIMEOUT.as_secs();
            return Err(ExecutorError::Exec(format!(
                "the command did not start within {seconds} s: check for a hung file system"
            )));
        };
        match response {
            Ok(Some(Response::Status(contract::ShimStatus::Running { exec, .. }))) => {
                self.pid = exec;
                Ok(())
            }
            Ok(Some(Response::Status(_))) => Ok(()),
            Ok(Some(Response::Exited { code })) => {
                self.exit_code = Some(code);
                Ok(())
            }
            Ok(Some(Response::Error { message, cause })) => Err(refusal(message, cause)),
            Ok(None) | Err(_) => Err(self.lost()),
        }
    }

    async fn wait(&mut self) -> Result<i32, ExecutorError> {
        if let Some(code) = self.exit_code {
            return Ok(code);
        }
        match self.conn.receive().await {
            Ok(Some(Response::Exited { code })) => Ok(code),
            Ok(Some(Response::Error { message, cause })) => Err(refusal(message, cause)),
            Ok(Some(Response::Status(_)) | None) | Err(_) => Err(self.lost()),
        }
    }
}

/// Wraps a connection on which an exec or attach was requested. The returned handle can signal the
/// process and wait for its exit.
pub(crate) fn control(task: TaskId, conn: Conn) -> Box<dyn ExecControl> {
    Box::new(Process { task, conn, exit_code: None, pid: None })
}

/// Runs an additional process in a task.
pub(crate) async fn exec(task: TaskId, dir: &TaskDir, spec: ExecSpec) -> io::Result<ExecSession> {
    let ExecSpec { argv, env, dir: work_dir, user, tty } = spec;
    if tty.is_some() {
        let (local, remote) = StdUnixStream::pair()?;
        let request = Request::ExecAs { argv, env, dir: work_dir, user, tty };
        let conn = Conn::open_with_fds(dir, &request, &[remote.into()]).await?;
        let stderr = pipe::Receiver::from_owned_fd(writerless_pipe()?)?;
        let control = control(task, conn);
        let Some(master) = receive_fd(local).await? else {
            // The process did not start. `control` reports why.
            let stdout = pipe::Receiver::from_owned_fd(writerless_pipe()?)?;
            return Ok(ExecSession {
                stdin: readerless_pipe()?,
                stdout,
                stderr,
                terminal: None,
                control,
            });
        };
        nonblocking(&master)?;
        return Ok(ExecSession {
            stdin: pipe::Sender::from_owned_fd_unchecked(master.try_clone()?)?,
            stdout: pipe::Receiver::from_owned_fd_unchecked(master.try_clone()?)?,
            stderr,
            terminal: Some(ExecTerminal(master)),
            control,
        });
    }
    let (stdin, stdin_writer) = pipe2(OFlag::O_CLOEXEC)?;
    let (stdout_reader, stdout) = pipe2(OFlag::O_CLOEXEC)?;
    let (stderr_reader, stderr) = pipe2(OFlag::O_CLOEXEC)?;
    let request = match user {
        // Use `Exec` where possible, since older shims do not understand `ExecAs`.
        None => Request::Exec { argv, env, dir: work_dir },
        user => Request::ExecAs { argv, env, dir: work_dir, user, tty: None },
    };
    let conn = Conn::open_with_fds(dir, &request, &[stdin, stdout, stderr]).await?;
    Ok(ExecSession {
        stdin: pipe::Sender::from_owned_fd(stdin_writer)?,
        stdout: pipe::Receiver::from_owned_fd(stdout_reader)?,
        stderr: pipe::Receiver::from_owned_fd(stderr_reader)?,
        terminal: None,
        control: control(task, conn),
    })
}

/// Attaches to the standard streams of a task's main process.
pub(crate) async fn attach(task: TaskId, dir: &TaskDir) -> io::Result<ExecSession> {
    let (local, remote) = StdUnixStream::pair()?;
    let (stdout_reader, stdout) = pipe2(OFlag::O_CLOEXEC)?;
    let (stderr_reader, stderr) = pipe2(OFlag::O_CLOEXEC)?;
    let fds = [remote.into(), stdout, stderr];
    let conn = Conn::open_with_fds(dir, &Request::Attach, &fds).await?;
    drop(fds);
    let stdin = match receive_fd(local).await? {
        Some(input) => {
            nonblocking(&input)?;
            pipe::Sender::from_owned_fd_unchecked(input)?
        }
        None => readerless_pipe()?,
    };
    Ok(ExecSession {
        stdin,
        stdout: pipe::Receiver::from_owned_fd(stdout_reader)?,
        stderr: pipe::Receiver::from_owned_fd(stderr_reader)?,
        terminal: None,
        control: control(task, conn),
    })
}

/// Receives a descriptor, or `None` if the socket was closed instead.
pub(crate) async fn receive_fd(socket: StdUnixStream) -> io::Result<Option<OwnedFd>> {
    socket.set_nonblocking(true)?;
    let socket = UnixStream::from_std(socket)?;
    let wait = async {
        loop {
            socket.readable().await?;
            match socket.try_io(Interest::READABLE, || terminal::receive_fd(socket.as_fd())) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                result => return result,
            }
        }
    };
    // Allow the full start timeout, since the program may be starting from a slow file system.
    timeout(START_TIMEOUT, wait).await?
}

/// A pipe without a writer, so reads return EOF.
fn writerless_pipe() -> io::Result<OwnedFd> {
    Ok(pipe2(OFlag::O_CLOEXEC)?.0)
}

/// A pipe without a reader, so writes fail.
fn readerless_pipe() -> io::Result<pipe::Sender> {
    pipe::Sender::from_owned_fd(pipe2(OFlag::O_CLOEXEC)?.1)
}

/// Converts a shim's error response to an exec or resize request into an `ExecutorError`.
pub(crate) fn refusal(message: String, cause: Option<Cause>) -> ExecutorError {
    let failure = match cause {
        Some(cause) => Failure::new(cause, message),
        None => legacy::exec_failure(message),
    };
    ExecutorError::from_failure(failure, ExecutorError::Exec)
}

fn encode(request: &Request) -> io::Result<Vec<u8>> {
    let mut line = serde_json::to_vec(request)?;
    if line.len() >= contract::LINE_BYTES_MAX {
        let limit = contract::LINE_BYTES_MAX;
        return Err(io::Error::other(format!("arguments and environment exceed {limit} bytes")));
    }
    line.push(b'\n');
    Ok(line)
}
