//! The shim: one small process per task that outlives meshd. It holds the task's network namespace
//! from `prepare` on, is the parent of the task's init, writes its output, and records its end.
//!
//! Single-threaded, no async runtime: one `poll` loop over the socket, its connections, the output
//! pipes and a signalfd. The contract with meshd is [`crate::contract`].

mod api_relay;
mod attach;
mod attached_client;
mod bandwidth;
mod child;
mod conn;
mod host_mounts;
mod log;
mod log_forwarder;
mod log_process;
mod log_sink;
mod log_writer;
mod pace;
mod session;
mod stop;

use std::{
    fs::{self, File, OpenOptions},
    io::{self, Read, Write},
    os::{
        fd::{AsFd, AsRawFd, OwnedFd},
        unix::net::{UnixListener, UnixStream},
    },
    path::{Path, PathBuf},
    time::{Duration, Instant, SystemTime, UNIX_EPOCH},
};

use nix::{
    fcntl::OFlag,
    poll::{PollFd, PollFlags, PollTimeout, poll},
    sched::{CloneFlags, setns, unshare},
    sys::{
        signal::{SigSet, Signal},
        signalfd::{SfdFlags, SignalFd},
    },
    unistd::{Pid, pipe2, setsid},
};

use self::{
    attached_client::AttachedClient,
    bandwidth::Flush,
    child::Program,
    conn::{Conn, Input},
    log::Splitter,
    log_forwarder::LogForwarder,
    log_sink::LogSink,
    pace::{Pace, READ_BYTES_MAX},
};
use crate::{
    cgroup::Cgroup,
    contract::{
        ContainerMount, ContainerMountSource, Exit, Request, Response, ShimSpec, ShimStatus,
        TaskDir, VERSION,
    },
    env::override_env,
    oci::{self, Confinement},
    persist::{reserve_replacement, write_atomic, write_unsynced},
    process::Stdio,
    secret_files::SecretFiles,
    start_pipe::NotStarted,
    sys::{self, nonblocking},
    terminal::{self, Terminal},
};

/// The disk space that is reserved for the exit record: one block.
const EXIT_RECORD_BYTES: u64 = 4096;
/// Connections beyond this number are refused. It is a safety bound, not a tuning knob.
const CONNECTIONS_MAX: usize = 64;
/// The most connections for `exec` and attach. The rest are reserved for requests such as a stop.
pub(crate) const SESSIONS_MAX: usize = 48;

/// Written to standard output once the shim serves its socket. Any other output is an error
/// message.
pub(crate) const READY: &str = "ready\n";

/// Runs the shim for the task directory `dir`, until the task has ended. The process must have one
/// thread. Its standard output must be the pipe on which the daemon waits for the shim to become
/// ready.
///
/// # Errors
/// When the shim cannot be set up. The reason has also been written to standard output.
pub fn main(dir: &Path) -> io::Result<()> {
    lower_descriptor_limit();
    let dir = TaskDir::new(dir);
    match Shim::set_up(dir) {
        Ok(mut shim) => {
            io::stdout().write_all(READY.as_bytes())?;
            io::stdout().flush()?;
            // Redirect standard output to the shim's log. That closes the pipe on which the
            // daemon's `prepare` waits for EOF.
            let log = OpenOptions::new().append(true).create(true).open(shim.dir.shim_log())?;
            sys::install_fd(log.as_raw_fd(), 1)?;
            shim.run();
            Ok(())
        }
        Err(error) => {
            let _ = writeln!(io::stdout(), "{error}");
            Err(error)
        }
    }
}

/// Lowers the soft limit on descriptors to the usual 1024, whatever the daemon's is. Programs that
/// use select(2) break with descriptors beyond 1023.
fn lower_descriptor_limit() {
    use nix::sys::resource::{Resource, getrlimit, setrlimit};
    if let Ok((soft, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, soft.min(1024), hard);
    }
}

enum Phase {
    Created,
    Running(Pid),
    /// The program has exited, and the task counts as running until its last data is sent.
    Flushing(Pid, Exit, Flush),
    Ended(Exit),
    /// The shim exits without an exit record.
    Quit,
}

/// A container that is created but not started. If it has a terminal, its process sends the
/// terminal's master over the socket `master`.
struct PendingContainer {
    container: oci::CreatedContainer,
    master: Option<UnixStream>,
}

/// One output pipe of the task.
struct Output {
    stream: &'static str,
    pipe: File,
    splitter: Splitter,
}

/// A request to run an additional process in the task.
struct Exec {
    argv: Vec<String>,
    env: Vec<String>,
    dir: Option<PathBuf>,
    user: Option<String>,
    tty: Option<(u16, u16)>,
}

struct Shim {
    dir: TaskDir,
    spec: ShimSpec,
    cgroup: Cgroup,
    phase: Phase,
    /// The result of `prepare`, kept until the start request arrives: a container that is ready to
    /// start, or the error to report. `None` if `prepare` succeeded without creating a container.
    pending: Option<Result<PendingContainer, String>>,
    /// The confinement of a running container's processes.
    confinement: Option<Confinement>,
    /// The container's secrets and configs.
    secrets: SecretFiles,
    /// HOME was set explicitly, not derived from the user.
    has_explicit_home: bool,
    /// Where the program's input is written: its terminal's master, or else the write end of its
    /// stdin pipe if stdin is kept open.
    input: Option<OwnedFd>,
    /// The sockets of attached clients that want to write to the program's stdin. Each is sent the
    /// `input` descriptor once the program runs.
    input_requests: Vec<OwnedFd>,
    listener: UnixListener,
    signals: SignalFd,
    conns: Vec<Conn>,
    /// The number of connections for `exec` and attach.
    sessions: usize,
    outputs: Vec<Output>,
    log: LogSink,
    pace: Pace,
    kill_at: Option<Instant>,
}

fn context<T, E: std::fmt::Display>(action: &str, result: Result<T, E>) -> io::Result<T> {
    result.map_err(|error| io::Error::other(format!("task shim: {action}: {error}")))
}

impl Shim {
    fn set_up(dir: TaskDir) -> io::Result<Self> {
        sys::set_name(c"mesh-shim");
        context("close inherited files", sys::close_from(3, false))?;
        // Start a new session, so that no terminal's Ctrl-C reaches the shim. A failure is
        // harmless: it means that the shim already leads its own process group.
        let _ = setsid();
        // Block the signals before forking, so that the children inherit the mask. A system
        // shutdown sends SIGTERM to every process, but the log forwarder and the `docker.sock`
        // relay must keep serving the task until it has stopped.
        let mask = SigSet::from_iter([Signal::SIGCHLD, Signal::SIGTERM]);
        context("block signals", mask.thread_block())?;
        let version = context("read version", fs::read_to_string(dir.version()))?;
        if version.trim() != VERSION.to_string() {
            return Err(io::Error::other(format!(
                "task shim: {} has version {}, but this shim supports {VERSION}",
                dir.path().display(),
                version.trim()
            )));
        }
        let spec: ShimSpec = context("read spec.json", TaskDir::read_json(&dir.spec()))?
            .ok_or_else(|| io::Error::other("task shim: spec.json is missing"))?;
        let cgroup = Cgroup::new(&spec.cgroup);
        context("create the task's cgroup", cgroup.create())?;
        if spec.log.is_some() || spec.api.is_some() {
            // Join the shim's cgroup now, so that the processes forked below inherit it.
            context("join the task's cgroup", cgroup.join_as_shim())?;
        }
        if let Some(api) = &spec.api {
            let reader = spec.reads_api.then_some(spec.id);
            context("create the API socket", api_relay::start(&dir, api, reader))?;
        }
        // Fork the log forwarder before leaving the host's network namespace, so that it reaches
        // the log server through the host's network.
        let forwarder = spec.log.as_ref().map(LogForwarder::start).transpose();
        let forwarder = context("start the log driver", forwarder)?.flatten();
        if let Some(netns) = spec.standalone.as_ref().and_then(|run| run.netns.as_ref()) {
            let netns = context("open the other container's network", File::open(netns))?;
            context("join the other container's network", setns(netns, CloneFlags::CLONE_NEWNET))?;
        } else if !spec.host_network {
            context("create a network namespace", unshare(CloneFlags::CLONE_NEWNET))?;
            // The daemon creates the task's DNS sockets when it attaches the network, and they need
            // `lo` to be up.
            context("bring lo up", sys::loopback_up())?;
            if spec.container.is_some() {
                context("set up the network namespace", oci::set_network_defaults())?;
            }
        }
        let flags = SfdFlags::SFD_NONBLOCK | SfdFlags::SFD_CLOEXEC;
        let signals = context("create a signalfd", SignalFd::with_flags(&mask, flags))?;
        let log = context("open the log", LogSink::open(&dir, &spec, forwarder))?;
        let (_dir_fd, socket) = context("open the directory", dir.socket())?;
        let listener = context("bind the socket", UnixListener::bind(socket))?;
        context("set up the socket", listener.set_nonblocking(true))?;
        let pid = std::process::id().to_string();
        context("write shim.pid", write_unsynced(&dir.shim_pid(), pid.as_bytes()))?;
        Ok(Self {
            dir,
            spec,
            cgroup,
            phase: Phase::Created,
            pending: None,
            confinement: None,
            secrets: SecretFiles::default(),
            has_explicit_home: false,
            input: None,
            input_requests: Vec::new(),
            listener,
            signals,
            conns: Vec::new(),
            sessions: 0,
            outputs: Vec::new(),
            log,
            pace: Pace::default(),
            kill_at: None,
        })
    }

    /// Serves until the task has ended, then cleans up and writes the exit record.
    fn run(&mut self) {
        self.prepare();
        while !matches!(self.phase, Phase::Ended(_) | Phase::Quit) {
            self.poll_once();
        }
        if let Err(error) = Cgroup::kill(&self.cgroup.task()) {
            eprintln!("task shim: kill {}: {error}", self.spec.cgroup.display());
        }
        drop(std::mem::take(&mut self.secrets));
        self.drain_outputs();
        // The processes of an `exec` die with the task.
        for conn in self.conns.iter_mut().filter(|conn| conn.exec.is_some()) {
            conn.respond(&Response::Exited { code: 128 + libc::SIGKILL });
        }
        if let Phase::Ended(exit) = &self.phase {
            let record = serde_json::to_vec(exit).unwrap_or_default();
            let write = if self.spec.is_volatile() { write_unsynced } else { write_atomic };
            if let Err(error) = write(&self.dir.exit(), &record) {
                eprintln!("task shim: write exit.json: {error}");
            }
            let response = Response::Status(ShimStatus::Exited { exit: exit.clone() });
            for conn in self.conns.iter_mut().filter(|conn| conn.awaits_exit) {
                conn.respond(&response);
            }
        }
        self.finish_clients();
    }

    /// Does the part of the task's setup that needs no network. This mostly waits for the kernel,
    /// so it runs while the daemon attaches the network, to save time.
    fn prepare(&mut self) {
        // The task may end while the disk is full. Without its exit record it would count as lost,
        // and be restarted although it succeeded.
        reserve_replacement(&self.dir.exit(), EXIT_RECORD_BYTES);
        let joined = if self.spec.log.is_none() { self.cgroup.join_as_shim() } else { Ok(()) };
        let joined = joined.map_err(|error| format!("cannot join the task's cgroup: {error}"));
        // Create the container now only if it has no bind mounts. Their host paths must be resolved
        // when the task starts, which may be much later.
        let is_bind =
            |mount: &ContainerMount| matches!(mount.source, ContainerMountSource::Bind { .. });
        let early =
            self.spec.container.as_ref().is_some_and(|spec| !spec.mounts.iter().any(is_bind));
        let received = joined.and_then(|()| SecretFiles::take());
        self.pending = match received {
            Ok(secrets) => {
                self.secrets = secrets;
                early.then(|| self.create_container())
            }
            Err(message) => Some(Err(message)),
        };
    }

    /// One iteration of the loop: polls, then serves the ready descriptors.
    fn poll_once(&mut self) {
        // A task that is told to stop must not spend its grace period on waiting for the shim.
        let is_paced = matches!(self.phase, Phase::Running(_)) && self.kill_at.is_none();
        let mark = || self.log.mark_waiting(&self.dir);
        let pause = if is_paced { self.pace.pause(&self.spec, mark) } else { None };
        let next_step = pause.or_else(|| self.log.step());

        let mut fds = vec![
            PollFd::new(self.signals.as_fd(), PollFlags::POLLIN),
            PollFd::new(self.listener.as_fd(), PollFlags::POLLIN),
        ];
        let clients = || self.conns.iter().filter_map(|conn| conn.client.as_ref());
        let blocked: Vec<_> = clients().filter_map(AttachedClient::blocked).collect();
        // While an attached client is blocked, stop reading output, so that the program blocks too.
        let may_read = blocked.is_empty() && pause.is_none();
        let reads = if may_read { PollFlags::POLLIN } else { PollFlags::empty() };
        fds.extend(self.outputs.iter().map(|o| PollFd::new(o.pipe.as_fd(), reads)));
        fds.extend(self.conns.iter().map(|c| PollFd::new(c.as_fd(), PollFlags::POLLIN)));
        fds.extend(blocked.into_iter().map(|pipe| PollFd::new(pipe, PollFlags::POLLOUT)));
        let starts = self.conns.iter().filter_map(|conn| conn.start.as_ref());
        fds.extend(starts.map(|start| PollFd::new(start.as_fd(), PollFlags::POLLIN)));
        let deadlines = clients().filter_map(AttachedClient::deadline);
        let next =
            deadlines.chain(self.kill_at).chain(next_step).chain(self.next_flush_poll()).min();
        let timeout = next.map_or(PollTimeout::NONE, timeout_until);
        if poll(&mut fds, timeout).is_err() {
            return;
        }
        let ready: Vec<bool> =
            fds.iter().map(|fd| fd.revents().is_some_and(|events| !events.is_empty())).collect();
        drop(fds);
        let outputs = self.outputs.len();
        let (ready_outputs, ready_conns) = ready[2..].split_at(outputs);
        self.read_outputs(ready_outputs);
        self.log.flush();
        let clients = self.conns.iter_mut().filter_map(|conn| conn.client.as_mut());
        clients.for_each(AttachedClient::flush);
        self.serve_conns(ready_conns);
        let status = self.status();
        self.conns.iter_mut().for_each(|conn| conn.poll_start(&status));
        self.drop_disconnected_clients();
        if ready[1] {
            self.accept();
        }
        if ready[0] {
            // Handle SIGTERM before reaping. At a system shutdown the task gets SIGTERM too, and
            // may be dead already. If it were reaped first, it would seem to have exited by itself
            // and would not be marked as interrupted.
            self.read_signals();
            self.reap();
        }
        if self.kill_at.is_some_and(|at| at <= Instant::now()) {
            self.kill_at = None;
            self.kill_task();
        }
        self.poll_flush();
    }

    fn accept(&mut self) {
        while let Ok((stream, _)) = self.listener.accept() {
            if self.conns.len() < CONNECTIONS_MAX
                && let Ok(conn) = Conn::new(stream)
            {
                self.conns.push(conn);
            }
        }
    }

    fn serve_conns(&mut self, ready: &[bool]) {
        let session = |conn: &&Conn| conn.is_exec || conn.client.is_some();
        self.sessions = self.conns.iter().filter(session).count();
        let mut conns = std::mem::take(&mut self.conns);
        let mut flags = ready.iter().copied().chain(std::iter::repeat(false));
        conns.retain_mut(|conn| {
            if !flags.next().unwrap_or(false) {
                return true;
            }
            loop {
                match conn.next() {
                    Input::Nothing => return true,
                    Input::Request(request, fds) => self.handle(conn, request, fds),
                    Input::Closed => {
                        // Kill the connection's `exec` process, since no client is left to use its
                        // streams or its exit status.
                        if let Some(helper) = conn.exec {
                            session::kill(helper);
                        }
                        return false;
                    }
                }
            }
        });
        self.conns.extend(conns);
    }

    fn handle(&mut self, conn: &mut Conn, request: Request, fds: Vec<OwnedFd>) {
        let response = match request {
            Request::Start => self.start().map(|()| self.status()),
            Request::Status if conn.start.is_some() => {
                conn.awaits_start = true;
                return;
            }
            Request::Status => Ok(conn.with_command(self.status())),
            Request::Wait => {
                conn.awaits_exit = true;
                return;
            }
            Request::Stop { signal, grace_ms } => {
                self.stop(signal, Duration::from_millis(grace_ms)).map(|()| self.status())
            }
            Request::Kill => {
                self.kill_task();
                Ok(self.status())
            }
            Request::Signal { signal } => match conn.exec {
                Some(helper) => {
                    let sent = sys::send_signal(helper, signal);
                    // No response: this connection carries only the result of the `exec`.
                    return sent.unwrap_or_default();
                }
                // The signal was meant for this connection's `exec` command, which has exited. Do
                // not send it to the task instead.
                None if conn.is_exec => return,
                // Send no response: an attached client expects none until the task has ended.
                None if conn.client.is_some() => {
                    return self.signal_task(signal).unwrap_or_default();
                }
                None => self.signal_task(signal).map(|()| self.status()),
            },
            Request::Exec { .. }
            | Request::ExecAs { .. }
            | Request::Attach
            | Request::AttachEarly { .. }
                if self.sessions >= SESSIONS_MAX =>
            {
                Err(format!("{SESSIONS_MAX} commands are running in this task: stop some first"))
            }
            Request::Exec { argv, env, dir } => {
                let exec = Exec { argv, env, dir, user: None, tty: None };
                match self.exec(conn, exec, fds) {
                    Ok(()) => return,
                    Err(message) => Err(message),
                }
            }
            Request::ExecAs { argv, env, dir, user, tty } => {
                match self.exec(conn, Exec { argv, env, dir, user, tty }, fds) {
                    Ok(()) => return,
                    Err(message) => Err(message),
                }
            }
            Request::Attach | Request::AttachEarly { .. } => match self.attach(&request, fds) {
                Ok(client) => {
                    conn.client = Some(client);
                    self.sessions += 1;
                    return;
                }
                Err(message) => Err(message),
            },
            Request::Resize { columns, rows } => {
                self.resize((columns, rows)).map(|()| self.status())
            }
            Request::Quit => {
                self.phase = Phase::Quit;
                return;
            }
        };
        conn.respond(&response.unwrap_or_else(Response::error));
    }

    fn status(&self) -> Response {
        Response::Status(match &self.phase {
            Phase::Created | Phase::Quit => ShimStatus::Created,
            Phase::Running(pid) | Phase::Flushing(pid, ..) => {
                ShimStatus::Running { pid: pid.as_raw().cast_unsigned(), exec: None }
            }
            Phase::Ended(exit) => ShimStatus::Exited { exit: exit.clone() },
        })
    }

    /// Starts the task. Repeating the request changes nothing.
    fn start(&mut self) -> Result<(), String> {
        if !matches!(self.phase, Phase::Created) {
            return Ok(());
        }
        match self.run_program() {
            Ok(pid) => {
                self.phase = Phase::Running(pid);
                self.send_input();
                write_unsynced(&self.dir.pid(), pid.to_string().as_bytes())
                    .map_err(|error| format!("cannot write the pid file: {error}"))
            }
            Err(NotStarted { code, text }) => {
                let code = if self.spec.standalone.is_some() { code } else { 127 };
                self.phase = Phase::Ended(self.exit_record(code, Some(text.clone())));
                Err(text)
            }
        }
    }

    /// Creates stdin, stdout and stderr for the task's program, and keeps the shim's ends of them.
    /// If the task has a terminal, the program's process creates the pty, and sends its master
    /// descriptor over the returned socket.
    fn streams(&mut self) -> io::Result<(Stdio, Option<UnixStream>)> {
        let (tty, stays_open) =
            self.spec.container.as_ref().map_or((false, false), |spec| (spec.tty, spec.stdin));
        if tty {
            let (local, remote) = UnixStream::pair()?;
            let size = self.spec.standalone.as_ref().and_then(|run| run.console_size);
            let terminal = Terminal { socket: remote.into(), size: size.unwrap_or_default() };
            return Ok((terminal_stdio(terminal)?, Some(local)));
        }
        let (out_reader, stdout) = pipe2(OFlag::O_CLOEXEC)?;
        let (err_reader, stderr) = pipe2(OFlag::O_CLOEXEC)?;
        let stdin = if stays_open {
            let (stdin, writer) = pipe2(OFlag::O_CLOEXEC)?;
            self.input = Some(writer);
            stdin
        } else {
            File::open("/dev/null")?.into()
        };
        for (stream, reader) in [("stdout", out_reader), ("stderr", err_reader)] {
            nonblocking(&reader)?;
            let (pipe, splitter) = (File::from(reader), Splitter::default());
            self.outputs.push(Output { stream, pipe, splitter });
        }
        Ok((Stdio { stdin, stdout, stderr, terminal: None }, None))
    }

    /// Receives the terminal's master from the task's program, which is running by now.
    fn watch_terminal(&mut self, socket: &UnixStream) -> io::Result<()> {
        let missing = || io::Error::other("the program did not create a terminal");
        let master = terminal::receive_fd(socket.as_fd())?.ok_or_else(missing)?;
        nonblocking(&master)?;
        let (pipe, splitter) = (File::from(master.try_clone()?), Splitter::default());
        self.outputs.push(Output { stream: "stdout", pipe, splitter });
        self.input = Some(master);
        Ok(())
    }

    fn create_container(&mut self) -> Result<PendingContainer, String> {
        let Some(spec) = &self.spec.container else {
            return Err("the task is not a container".to_owned());
        };
        self.has_explicit_home = self.spec.env.iter().any(|entry| entry.starts_with("HOME="));
        if spec.tty {
            set_default_term(&mut self.spec.env);
        }
        let (stdio, master) = self.streams().map_err(streams_error)?;
        let Some(spec) = &self.spec.container else {
            return Err("the task is not a container".to_owned());
        };
        let container = oci::create(&self.dir, &self.spec, spec, &self.secrets, stdio)?;
        Ok(PendingContainer { container, master })
    }

    /// Runs the task's program, on the host or in a container.
    fn run_program(&mut self) -> Result<Pid, NotStarted> {
        let pending = self.pending.take().transpose()?;
        if pending.is_none() && self.spec.container.is_none() {
            let (stdio, _) = self.streams().map_err(streams_error)?;
            let (argv, env, dir) = (&self.spec.argv, &self.spec.env, self.spec.dir.as_deref());
            let program = Program { argv, env, dir, stdio, confinement: None, user: None };
            return child::start_task(&self.dir, &self.spec, &program);
        }
        let pending = pending.map_or_else(|| self.create_container(), Ok);
        let PendingContainer { mut container, master } = pending?;
        container.start()?;
        let oci::CreatedContainer { pid, confinement, env, .. } = container;
        self.spec.env = env;
        self.confinement = Some(confinement);
        if let Some(master) = master {
            self.watch_terminal(&master).map_err(streams_error)?;
        }
        Ok(pid)
    }

    /// Starts a connection's `exec` command. Does not wait for execve(2) to finish, since a slow
    /// file system would then block the shim.
    fn exec(&mut self, conn: &mut Conn, exec: Exec, fds: Vec<OwnedFd>) -> Result<(), String> {
        let Phase::Running(init) = self.phase else {
            return Err("the task is not running".to_owned());
        };
        let Exec { argv, env: extra_env, dir, user, tty } = exec;
        let wrong_count = |fds: Vec<OwnedFd>| format!("exec got {} descriptors", fds.len());
        let stdio = if let Some(size) = tty {
            let [socket] = <[OwnedFd; 1]>::try_from(fds).map_err(wrong_count)?;
            terminal_stdio(Terminal { socket, size })
                .map_err(|error| format!("cannot create the command's streams: {error}"))?
        } else {
            let [stdin, stdout, stderr] = <[OwnedFd; 3]>::try_from(fds).map_err(wrong_count)?;
            Stdio { stdin, stdout, stderr, terminal: None }
        };
        let mut env = self.spec.env.clone();
        if user.is_some() && !self.has_explicit_home {
            env.retain(|entry| !entry.starts_with("HOME="));
        }
        if tty.is_some() {
            set_default_term(&mut env);
        }
        override_env(&mut env, &extra_env);
        let (dir, user) = (dir.as_deref().or(self.spec.dir.as_deref()), user.as_deref());
        let confinement = self.confinement.as_ref();
        let program = Program { argv: &argv, env: &env, dir, stdio, confinement, user };
        let (helper, start) = child::start_exec(init, &self.spec, &program)?;
        nonblocking(&start).map_err(|error| format!("cannot watch the command start: {error}"))?;
        (conn.exec, conn.is_exec, conn.start) = (Some(helper), true, Some(start.into()));
        self.sessions += 1;
        Ok(())
    }

    fn resize(&self, size: (u16, u16)) -> Result<(), String> {
        let tty = self.spec.container.as_ref().is_some_and(|spec| spec.tty);
        let Some(master) = self.input.as_ref().filter(|_| tty) else {
            return Err("the task has no terminal".to_owned());
        };
        sys::resize(master.as_fd(), size)
            .map_err(|error| format!("cannot resize the task's terminal: {error}"))
    }

    fn reap(&mut self) {
        while let Some((pid, code)) = sys::reap() {
            match self.phase {
                Phase::Running(init) if init == pid => {
                    self.phase = self.phase_after_exit(init, code);
                }
                _ => {
                    let status = self.status();
                    let conn = self.conns.iter_mut().find(|conn| conn.exec == Some(pid));
                    if let Some(conn) = conn {
                        conn.poll_start(&status);
                        // If the command never started, `poll_start` has sent that error and
                        // cleared `conn.exec`, so no exit status is sent.
                        if conn.exec.take().is_some() {
                            conn.respond(&Response::Exited { code });
                        }
                    }
                }
            }
        }
    }

    fn exit_record(&self, code: i32, error: Option<String>) -> Exit {
        let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        let at_ms = u64::try_from(now.as_millis()).unwrap_or(u64::MAX);
        Exit { code, oom: self.cgroup.oom_killed(&self.spec.twins), error, at_ms }
    }

    fn read_outputs(&mut self, ready: &[bool]) {
        let mut flags = ready.iter();
        let bytes_max = self.pace.read_bytes();
        let (log, conns) = (&mut self.log, &mut self.conns);
        self.outputs.retain_mut(|output| {
            !flags.next().is_some_and(|ready| *ready)
                || output.copy_once(bytes_max, log, conns) != Copied::End
        });
    }

    /// Reads the remaining output from the pipes, whose writers are dead by now.
    fn drain_outputs(&mut self) {
        for mut output in self.outputs.drain(..) {
            while output.copy_once(READ_BYTES_MAX, &mut self.log, &mut self.conns) == Copied::Some {
            }
            let Output { stream, splitter, .. } = &mut output;
            splitter.finish(|entry| self.log.write(stream, entry));
        }
        self.log.finish();
    }
}

#[derive(PartialEq, Eq)]
enum Copied {
    Some,
    Nothing,
    End,
}

impl Output {
    fn copy_once(&mut self, bytes_max: usize, log: &mut LogSink, conns: &mut [Conn]) -> Copied {
        let mut buffer = [0; READ_BYTES_MAX];
        match self.pipe.read(&mut buffer[..bytes_max]) {
            Ok(length) if length > 0 => {
                let bytes = &buffer[..length];
                self.splitter.push(bytes, |entry| log.write(self.stream, entry));
                for client in conns.iter_mut().filter_map(|conn| conn.client.as_mut()) {
                    client.send(self.stream == "stderr", bytes);
                }
                Copied::Some
            }
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => Copied::Nothing,
            // A terminal reports its end as an error rather than as EOF.
            Ok(_) | Err(_) => {
                self.splitter.finish(|entry| log.write(self.stream, entry));
                Copied::End
            }
        }
    }
}

fn streams_error(error: io::Error) -> String {
    format!("cannot create the task's streams: {error}")
}

/// Placeholder streams for a program whose process creates its own terminal.
fn terminal_stdio(terminal: Terminal) -> io::Result<Stdio> {
    let null = || -> io::Result<OwnedFd> {
        Ok(OpenOptions::new().read(true).write(true).open("/dev/null")?.into())
    };
    Ok(Stdio { stdin: null()?, stdout: null()?, stderr: null()?, terminal: Some(terminal) })
}

/// Sets TERM to Docker's default, unless it is set.
fn set_default_term(env: &mut Vec<String>) {
    if !env.iter().any(|entry| entry.starts_with("TERM=")) {
        env.push("TERM=xterm".to_owned());
    }
}

/// The poll timeout for `deadline`. It is rounded up, or the caller would spin during the last
/// millisecond.
fn timeout_until(deadline: Instant) -> PollTimeout {
    let remaining = deadline.saturating_duration_since(Instant::now());
    PollTimeout::try_from(remaining + Duration::from_millis(1)).unwrap_or(PollTimeout::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_without_a_value_unsets_that_variable_alone() {
        let entries = |text: &str| Vec::from_iter(text.split(' ').map(str::to_owned));
        let mut env = entries("DB=1 DB_HOST=2 PATH=3 PAGER=4");
        override_env(&mut env, &entries("DB PA PAGER= NEW=a=b"));
        assert_eq!(env, entries("DB_HOST=2 PATH=3 PAGER= NEW=a=b"));
    }
}
