//! Supervises the DNS resolver process, which outlives meshd on purpose.
//!
//! meshd starts the resolver or reconnects to a running one, and restarts it if it dies or hangs.
//! It sends the resolver a *snapshot*, the names and tasks to serve, and from then on the changes.
//!
//! meshd holds duplicates of the resolver's sockets, so they stay bound if the resolver dies.
//! Queries then wait in the sockets until meshd hands them to the next resolver. A restarted meshd
//! gets the duplicates from the running resolver. meshd also holds the journal of queries that the
//! resolver has received but not yet answered.
//!
//! An upgrade uses the same handover. meshd terminates a resolver of another build once it holds
//! all the sockets and has a snapshot for the new resolver.

mod feed;
mod pinned_map;
mod watchdog;

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fs, io,
    net::IpAddr,
    os::fd::{AsFd as _, OwnedFd},
    os::unix::fs::{MetadataExt as _, OpenOptionsExt as _},
    path::{Path, PathBuf},
    process::Stdio,
    sync::Arc,
    time::Duration,
};

use clap::Args;
use mesh_dns::{
    control::{Counts, Request, Status, read_frame, write_frame},
    handover::{self, PER_FRAME, Sockets, SocketsOf},
    server::RunConfig,
    snapshot::Snapshot,
};
use mesh_executor::persist::may_block;
use mesh_metrics::list;
use mesh_types::{
    ServiceId, TaskId,
    doctor::KnownName,
    record::{RecordKey, RecordSet},
};
use nix::{
    sys::signal::{Signal, kill},
    unistd::Pid,
};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::{
    io::AsyncWriteExt as _,
    net::{UnixStream, unix::OwnedWriteHalf},
    process::{Child, Command},
    sync::watch,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until, timeout},
};

use self::{
    feed::Pushed,
    pinned_map::PinnedMap,
    watchdog::{SILENCE, Watchdog},
};

/// Tells the resolver process where the node's pins are.
const PIN_DIR_VARIABLE: &str = "MESH_PIN_DIR";

/// The first delay before a dead resolver is restarted; it doubles up to [`PAUSE_MAX`].
const PAUSE_MIN: Duration = Duration::from_millis(10);
/// The longest delay between restarts of a resolver that keeps dying.
const PAUSE_MAX: Duration = Duration::from_secs(2);
/// If meshd stayed connected to the resolver for this long, the restart delay is reset to its
/// minimum.
const STABLE_CONNECTION: Duration = Duration::from_millis(500);
/// The longest interval between attempts to connect to the resolver.
const POLL_MAX: Duration = Duration::from_millis(100);
/// How long changes to the cluster's list of service names are batched. The resolver uses the list
/// only to explain why a service on another network does not resolve, so a delay is harmless.
const SERVICES_DELAY: Duration = Duration::from_secs(1);

/// The command line arguments of `meshd dns`.
#[derive(Debug, Clone, Args)]
pub struct DnsArgs {
    /// The unix socket on which meshd finds the resolver.
    #[arg(long, value_name = "PATH")]
    pub control_socket: PathBuf,
    /// Where the resolver keeps the last snapshot.
    #[arg(long, value_name = "PATH")]
    pub state_file: PathBuf,
}

impl DnsArgs {
    /// Runs `meshd dns`. Do not call this inside a runtime: it creates its own.
    ///
    /// # Errors
    /// As [`mesh_dns::server::run`].
    pub fn run(self) -> io::Result<()> {
        crate::memory::configure_allocator();

        if let Some(pin_dir) = env::var_os(PIN_DIR_VARIABLE) {
            start_keeper(pin_dir.into());
        }

        let config = RunConfig { control_socket: self.control_socket, state_file: self.state_file };
        mesh_dns::server::run_with(&config, Some(Box::new(PinnedMap::default())))
    }
}

/// The resolver is the one process that outlives the daemon on every node.
fn start_keeper(pin_dir: PathBuf) {
    let thread = std::thread::Builder::new().name("nft".to_owned());
    if let Err(error) = thread.spawn::<_, ()>(move || mesh_linux::keep_tables(&pin_dir)) {
        tracing::warn!(%error, "cannot start the thread that keeps the nft tables");
    }
}

/// Why a task has no resolver yet.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum NotReady {
    /// The process did not answer.
    #[error("the resolver process is not running yet (its log: {log})")]
    NoProcess {
        /// The path of the resolver's log.
        log: String,
    },
    /// The resolver could not open the task's sockets.
    #[error("the resolver of task {task} is not ready: {reason}")]
    Sockets {
        /// The task whose sockets are not open.
        task: TaskId,
        /// The last failure.
        reason: String,
    },
}

/// A handle to the resolver process. The process keeps serving when the handle is dropped.
#[derive(Debug)]
pub struct Resolver {
    /// The names of all services in the cluster.
    pub(crate) services: watch::Sender<BTreeMap<ServiceId, String>>,
    paths: Paths,
    snapshots: watch::Sender<Option<Pushed>>,
    stop: watch::Sender<bool>,
    status: watch::Receiver<Option<Status>>,
    supervisor: JoinHandle<()>,
}

#[derive(Debug, Clone)]
struct Paths {
    exe: PathBuf,
    socket: PathBuf,
    state: PathBuf,
    log: PathBuf,
    pins: Option<PathBuf>,
}

impl Resolver {
    /// Starts supervising the resolver; needs a tokio runtime. `exe` is meshd itself. The socket,
    /// the last snapshot and the log are in `dir`, which is created if it is missing.
    ///
    /// # Errors
    /// If `dir` cannot be created.
    pub fn start(exe: &Path, dir: &Path) -> io::Result<Self> {
        Self::start_with(exe, dir, None)
    }

    /// Like [`Self::start`]. With a `pin_dir`, the process also keeps the node's nft tables.
    pub(crate) fn start_with(exe: &Path, dir: &Path, pin_dir: Option<&Path>) -> io::Result<Self> {
        fs::create_dir_all(dir).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot create {}: {error}", dir.display()))
        })?;
        let paths = Paths {
            exe: exe.to_owned(),
            socket: dir.join("control.sock"),
            state: dir.join("last.json"),
            log: dir.join("log"),
            pins: pin_dir.map(std::path::absolute).transpose()?,
        };
        let (snapshots, services) = (watch::Sender::new(None), watch::Sender::default());
        let (publish, status) = watch::channel(None);
        let (stop, stopping) = watch::channel(false);
        let journal = handover::journal()
            .inspect_err(|error| tracing::warn!(%error, "cannot create the resolver's journal"))
            .ok();
        let supervisor = Supervisor {
            paths: paths.clone(),
            pushed: snapshots.clone(),
            services: services.subscribe(),
            publish,
            stopping,
            child: None,
            held: Mutex::default(),
            journal,
        };
        let supervisor = tokio::spawn(supervisor.run());
        Ok(Self { services, paths, snapshots, stop, status, supervisor })
    }

    /// Queues a snapshot of names and tasks for the resolver to serve. It replaces any snapshot
    /// that has not been sent yet.
    pub fn push(&self, snapshot: Snapshot) {
        self.snapshots
            .send_replace(Some(Pushed { snapshot: Arc::new(snapshot), ..Pushed::default() }));
    }

    /// Queues these records and this node's tasks and settings, which are in a snapshot without
    /// records. `changed` has the keys at which the records differ from those of the last call.
    pub(crate) fn push_records(
        &self,
        node: Snapshot,
        records: Arc<RecordSet>,
        changed: Option<BTreeSet<RecordKey>>,
    ) {
        let new = Pushed { snapshot: Arc::new(node), records: Some(records), changed };
        self.snapshots.send_modify(|pushed| *pushed = Some(new.after(pushed.take())));
    }

    /// Whether any task on this node has an outbound network policy rule that names a DNS name.
    pub(crate) fn has_name_rules(&self) -> bool {
        self.snapshots
            .borrow()
            .as_ref()
            .is_some_and(|it| !it.snapshot.name_rules.patterns.is_empty())
    }

    /// Watches the resolver's status, which is `None` while the resolver is not connected.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<Option<Status>> {
        self.status.clone()
    }

    /// Asks which outside names have led to these addresses. It uses a connection of its own,
    /// because an older resolver closes the one on which it gets this request.
    pub(crate) async fn names_of(&self, addresses: Vec<IpAddr>) -> io::Result<Vec<KnownName>> {
        let mut stream = UnixStream::connect(&self.paths.socket).await?;
        write_frame(&mut stream, &Request::NamesOf(addresses)).await?;
        while let Some(status) = read_frame::<Status>(&mut stream).await? {
            if let Some(names) = status.names {
                return Ok(names);
            }
        }
        Ok(Vec::new())
    }

    /// Returns the resolver's query counters since it started, as `(name, value, counts_drops)`.
    /// All values are zero while the resolver is not connected.
    #[must_use]
    pub fn counters(&self) -> [(&'static str, u64, bool); 6] {
        let Counts { queries, fast, forwarded, cached, crowded, limited } =
            self.status.borrow().as_ref().map_or_else(Counts::default, |status| status.counts);
        [
            ("dns_queries", queries, false),
            ("dns_answered_fast", fast, false),
            ("dns_forwarded", forwarded, false),
            ("dns_answered_from_cache", cached, false),
            ("dns_too_many_forwarded", crowded, true),
            ("dns_rate_limited", limited, true),
        ]
    }

    /// Waits until the resolver has opened the task's DNS sockets. The caller must first push a
    /// snapshot that includes the task.
    ///
    /// # Errors
    /// [`NotReady`] with the last reason, once `within` has elapsed.
    pub async fn wait_ready(&self, task: TaskId, within: Duration) -> Result<(), NotReady> {
        let mut status = self.status.clone();
        let ready = |status: &Option<Status>| {
            status.as_ref().is_some_and(|s| matches!(s.tasks.get(&task), Some(None)))
        };
        if let Ok(Ok(_)) = timeout(within, status.wait_for(ready)).await {
            return Ok(());
        }
        Err(match &*self.status.borrow() {
            None => NotReady::NoProcess { log: self.paths.log.display().to_string() },
            Some(status) => NotReady::Sockets {
                task,
                reason: match status.tasks.get(&task) {
                    Some(Some(reason)) => reason.clone(),
                    Some(None) | None => "the resolver does not know the task yet".to_owned(),
                },
            },
        })
    }

    /// Stops the resolver permanently, as when the node leaves its cluster. Tasks that still run
    /// have no resolver afterwards.
    pub async fn shutdown(&self) {
        self.stop.send_replace(true);
        // Wait for the supervisor task to finish, which closes the status channel.
        let mut status = self.status.clone();
        while status.changed().await.is_ok() {}
    }
}

impl Drop for Resolver {
    fn drop(&mut self) {
        self.supervisor.abort();
    }
}

struct Supervisor {
    paths: Paths,
    pushed: watch::Sender<Option<Pushed>>,
    services: watch::Receiver<BTreeMap<ServiceId, String>>,
    publish: watch::Sender<Option<Status>>,
    stopping: watch::Receiver<bool>,
    child: Option<Child>,
    held: Mutex<HeldSockets>,
    /// The journal of DNS queries that the resolver has received but not yet answered. It is `None`
    /// if it could not be allocated, and those queries are then lost when the resolver dies.
    journal: Option<OwnedFd>,
}

/// Duplicates of the resolver's sockets, by task.
#[derive(Debug, Default)]
struct HeldSockets(BTreeMap<TaskId, Arc<Sockets>>);

impl HeldSockets {
    /// Closes the sockets of tasks that `snapshot` no longer lists. A meshd that has just started
    /// has no snapshot and does not know which tasks exist, so it keeps all sockets.
    fn retain(&mut self, pushed: Option<&Pushed>) {
        let Some(Pushed { snapshot, .. }) = pushed else { return };
        let namespaces: BTreeMap<_, _> =
            snapshot.tasks.iter().map(|view| (view.task, &view.netns)).collect();
        self.0.retain(|task, sockets| {
            namespaces.get(task).is_some_and(|netns| **netns == sockets.netns)
        });
    }

    /// Whether meshd holds a duplicate of every open socket of the resolver, so that all would stay
    /// bound if the resolver exited.
    fn has_all(&self, status: &Status) -> bool {
        status.tasks.iter().all(|(task, failure)| failure.is_some() || self.0.contains_key(task))
    }
}

/// How a connection to the resolver ended.
enum Ended {
    Lost(io::Error),
    /// The resolver was from another build, and was terminated.
    Outdated,
    /// The resolver did not answer, and was killed.
    Hung,
    Stopped,
}

impl Supervisor {
    async fn run(mut self) {
        let (mut pause, mut silence) = (PAUSE_MIN, SILENCE.0);
        // The earliest time to start another resolver. The delay grows if resolvers keep dying soon
        // after they start.
        let mut spawn_at = Instant::now();
        loop {
            if let Ok(stream) = UnixStream::connect(&self.paths.socket).await {
                let since = Instant::now();
                let ended = self.serve_connection(stream, silence).await;
                self.publish.send_replace(None);
                match ended {
                    Ended::Stopped => return self.reap().await,
                    Ended::Outdated => continue,
                    Ended::Hung => {
                        list::DNS_LOST.count(&[]);
                        tracing::error!("the resolver process does not answer: replacing it");
                        let is_repeated = since.elapsed() < Duration::from_secs(SILENCE.1.into());
                        silence =
                            if is_repeated { (silence * 2).min(SILENCE.1) } else { SILENCE.0 };
                    }
                    Ended::Lost(error) => {
                        list::DNS_LOST.count(&[]);
                        tracing::warn!(%error, "lost the resolver process");
                    }
                }
                if since.elapsed() >= STABLE_CONNECTION {
                    (pause, spawn_at) = (PAUSE_MIN, Instant::now());
                    continue;
                }
            } else if *self.stopping.borrow() && self.child.is_none() {
                return;
            } else if Instant::now() >= spawn_at && !self.is_child_running() {
                spawn_at = Instant::now() + pause;
                pause = (pause * 2).min(PAUSE_MAX);
                match may_block(|| self.spawn()) {
                    Ok(child) => self.child = Some(child),
                    Err(error) => tracing::error!(%error, "cannot start the resolver process"),
                }
            }
            sleep((pause / 2).clamp(PAUSE_MIN, POLL_MAX)).await;
        }
    }

    /// Whether the process that this meshd started still runs. Reaps the process if it has exited.
    fn is_child_running(&mut self) -> bool {
        match self.child.as_mut().map(Child::try_wait) {
            Some(Ok(None)) => true,
            Some(Ok(Some(status))) => {
                tracing::warn!(
                    %status, log = %self.paths.log.display(),
                    "the resolver process ended"
                );
                self.child = None;
                false
            }
            Some(Err(_)) | None => {
                self.child = None;
                false
            }
        }
    }

    fn spawn(&self) -> io::Result<Child> {
        let Paths { exe, socket, state, log, pins } = &self.paths;
        let log = fs::OpenOptions::new().create(true).append(true).mode(0o600).open(log)?;
        // The resolver starts its own session, so signals to meshd's process group do not reach it.
        Command::new(exe)
            .arg("dns")
            .arg("--control-socket")
            .arg(socket)
            .arg("--state-file")
            .arg(state)
            .envs(pins.iter().map(|pins| (PIN_DIR_VARIABLE, pins)))
            .current_dir("/")
            .stdin(Stdio::null())
            .stdout(log.try_clone()?)
            .stderr(log)
            .kill_on_drop(false)
            .spawn()
            .map_err(|error| {
                io::Error::new(error.kind(), format!("{} dns: {error}", exe.display()))
            })
    }

    async fn reap(&mut self) {
        if let Some(child) = &mut self.child {
            let _ = timeout(PAUSE_MAX, child.wait()).await;
        }
    }

    /// Returns the resolver's pid if it runs a different executable than this daemon, as after an
    /// upgrade. In case of doubt it returns `None`, which keeps the resolver: an old resolver is
    /// better than none.
    fn outdated(&self, stream: &UnixStream) -> Option<Pid> {
        // If this daemon started the resolver, keep it: a replacement would be the same build. Also
        // keep it if meshd's executable is missing from the disk, since no replacement could be
        // started.
        if self.child.is_some() || !self.paths.exe.exists() {
            return None;
        }
        let pid = peer_of(stream)?;
        let file = |path: &str| fs::metadata(path).ok().map(|file| (file.dev(), file.ino()));
        let differs = file(&format!("/proc/{pid}/exe"))? != file("/proc/self/exe")?;
        differs.then_some(pid)
    }

    async fn serve_connection(&mut self, stream: UnixStream, silence: u32) -> Ended {
        let (peer, watchdog) = (peer_of(&stream), Watchdog::default());
        let (outdated, mut terminated) = (self.outdated(&stream), false);
        let (mut reader, mut writer) = stream.into_split();
        let (source, stopping, held) = (&self.pushed, &mut self.stopping, &self.held);
        let (mut pushed, services) = (source.subscribe(), &mut self.services);
        let (latest, leaving) = (pushed.clone(), stopping.clone());
        let journal = &self.journal;
        let (greeted, mut greeting) = watch::channel(None::<(bool, bool, bool)>);
        let send = async {
            // Pass the tasks' existing DNS sockets to the resolver before sending the first
            // snapshot. Otherwise it would open new sockets for the tasks that the snapshot lists.
            let greeting = greeting.wait_for(Option::is_some).await.ok().and_then(|g| *g);
            let (takes_sockets, takes_journal, takes_changes) = greeting.unwrap_or_default();
            if takes_journal && let Some(journal) = journal {
                let fds = [journal.as_fd()];
                if let Err(error) = handover::send(&mut writer, &Request::Journal, &fds).await {
                    return Ended::Lost(error);
                }
            }
            if takes_sockets && let Err(error) = hand_over(&mut writer, held).await {
                return Ended::Lost(error);
            }
            pushed.mark_changed();
            let (mut sent, mut services_due) = (None::<Arc<Snapshot>>, None);
            loop {
                tokio::select! {
                    Ok(()) = pushed.changed() => {}
                    Ok(()) = services.changed(), if services_due.is_none() => {
                        services_due = Some(Instant::now() + SERVICES_DELAY);
                        continue;
                    }
                    () = sleep_until(services_due.unwrap_or_else(Instant::now)),
                        if services_due.is_some() => {}
                    () = watchdog.ping_due() => {
                        match write_frame(&mut writer, &Request::Ping).await {
                            Ok(()) => continue,
                            Err(error) => return Ended::Lost(error),
                        }
                    }
                    Ok(()) = async { stopping.wait_for(|stop| *stop).await.map(drop) } => break,
                }
                let is_due = services_due.take_if(|due| *due <= Instant::now()).is_some();
                let mut next = None;
                pushed.mark_unchanged();
                source.send_if_modified(|pushed| {
                    next = pushed.as_mut().map(Pushed::take);
                    false
                });
                held.lock().retain(next.as_ref());
                if let Some(next) = next {
                    let before = sent.replace(Arc::clone(&next.snapshot)).filter(|_| takes_changes);
                    let frame =
                        next.encode(before.as_deref(), || services.borrow().clone(), is_due);
                    if let Err(error) = async { writer.write_all(&frame?).await }.await {
                        return Ended::Lost(error);
                    }
                }
            }
            if let Err(error) = write_frame(&mut writer, &Request::Shutdown).await {
                return Ended::Lost(error);
            }
            // Wait for the resolver to exit. It then closes the connection, which ends the `listen`
            // future below.
            std::future::pending().await
        };
        let publish = &self.publish;
        let listen = async {
            // The tasks that have exceeded the DNS rate limit. Each is logged only once, and
            // further drops show in the counters.
            let mut warned = BTreeSet::new();
            loop {
                let (mut status, fds) = match handover::receive::<Status>(&mut reader).await {
                    Ok(Some(received)) => received,
                    Ok(None) => return Ended::Lost(io::ErrorKind::UnexpectedEof.into()),
                    Err(error) => return Ended::Lost(error),
                };
                watchdog.received(status.takes_pings);
                let has_sockets = !status.sockets.is_empty();
                match Sockets::pair(std::mem::take(&mut status.sockets), fds) {
                    Ok(sockets) => {
                        let sockets = sockets.into_iter().map(|(task, s)| (task, Arc::new(s)));
                        let mut held = held.lock();
                        held.0.extend(sockets);
                        // A task may have ended since its sockets were sent.
                        held.retain(latest.borrow().as_ref());
                    }
                    Err(error) => return Ended::Lost(error),
                }
                let Status { takes_sockets, takes_journal, takes_changes, .. } = status;
                greeted.send_replace(Some((takes_sockets, takes_journal, takes_changes)));
                for (task, dropped) in &status.limited {
                    if warned.insert(*task) {
                        tracing::warn!(
                            %task, dropped,
                            "a task sends DNS queries faster than --dns-rate-limit allows"
                        );
                    }
                }
                // The answer to a ping is no news, and must not wake the data plane.
                if has_sockets || publish.borrow().as_ref() != Some(&status) {
                    publish.send_replace(Some(status));
                }
            }
        };
        let replace = async {
            if let Some(pid) = outdated
                && wait_until_replaceable(latest.clone(), publish.subscribe(), held).await
                && !*leaving.borrow()
            {
                // Send SIGTERM rather than a `Shutdown` request. On `Shutdown` the resolver deletes
                // its saved snapshot of names and tasks, which the next resolver needs at its
                // start.
                terminated = kill(pid, Signal::SIGTERM)
                    .inspect(|()| tracing::info!("replacing the resolver of another build"))
                    .inspect_err(|error| tracing::warn!(%error, "cannot stop the old resolver"))
                    .is_ok();
            }
            std::future::pending::<Ended>().await
        };
        let ended = tokio::select! {
            ended = send => ended,
            ended = listen => ended,
            ended = replace => ended,
            // The connection is still open, so the pid is still the resolver's.
            () = watchdog.hung(silence) => match peer.map(|pid| kill(pid, Signal::SIGKILL)) {
                Some(Ok(())) => Ended::Hung,
                Some(Err(_)) | None => Ended::Lost(io::ErrorKind::TimedOut.into()),
            },
        };
        if *self.stopping.borrow() {
            Ended::Stopped
        } else if terminated {
            Ended::Outdated
        } else {
            ended
        }
    }
}

/// The process at the other end of a connection, unless it is in another PID namespace.
fn peer_of(stream: &UnixStream) -> Option<Pid> {
    stream.peer_cred().ok()?.pid().filter(|pid| *pid > 0).map(Pid::from_raw)
}

/// Waits until the running resolver can be replaced. meshd must have duplicates of all its sockets,
/// and a snapshot of the names and tasks for the new resolver to serve.
///
/// Until the first snapshot exists, meshd's own startup may still fail. Stopping the resolver
/// earlier could therefore leave the tasks without one.
async fn wait_until_replaceable(
    mut pushed: watch::Receiver<Option<Pushed>>,
    mut status: watch::Receiver<Option<Status>>,
    held: &Mutex<HeldSockets>,
) -> bool {
    let started = pushed.wait_for(Option::is_some).await.is_ok();
    let has_all = |now: &Option<Status>| now.as_ref().is_some_and(|now| held.lock().has_all(now));
    started && status.wait_for(has_all).await.is_ok()
}

/// Gives a resolver the sockets that its predecessor left.
async fn hand_over(writer: &mut OwnedWriteHalf, held: &Mutex<HeldSockets>) -> io::Result<()> {
    let held: Vec<_> = held.lock().0.iter().map(|(task, s)| (*task, Arc::clone(s))).collect();
    for chunk in held.chunks(PER_FRAME) {
        let owner =
            |(task, s): &(TaskId, Arc<Sockets>)| SocketsOf { task: *task, netns: s.netns.clone() };
        let request = Request::Sockets(chunk.iter().map(owner).collect());
        let fds: Vec<_> = chunk.iter().flat_map(|(_, sockets)| sockets.fds()).collect();
        handover::send(writer, &request, &fds).await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::{net::Ipv4Addr, os::unix::fs::PermissionsExt as _, process};

    use mesh_dns::snapshot::{Policy, TaskView};
    use mesh_types::NetworkId;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(20);
    const NETNS: &str = "h5-process";

    /// Not a real test. The test binary runs this function in a child process, as a stand-in for
    /// `meshd dns`.
    #[test]
    fn child() {
        let (Ok(control_socket), Ok(state_file)) =
            (env::var("MESH_TEST_SOCKET"), env::var("MESH_TEST_STATE"))
        else {
            return;
        };
        let args = DnsArgs { control_socket: control_socket.into(), state_file: state_file.into() };
        args.run().unwrap();
    }

    /// Writes a script that behaves like `meshd dns --control-socket S --state-file F`.
    fn stand_in(dir: &Path) -> PathBuf {
        let path = dir.join("meshd");
        let exe = env::current_exe().unwrap();
        let script = format!(
            "#!/bin/sh\nMESH_TEST_SOCKET=$3 MESH_TEST_STATE=$5 exec {} --exact \
             dns_process::tests::child --nocapture\n",
            exe.display()
        );
        fs::write(&path, script).unwrap();
        fs::set_permissions(&path, fs::Permissions::from_mode(0o755)).unwrap();
        path
    }

    struct Cleanup(PathBuf);

    impl Cleanup {
        fn ip(args: &str) -> process::Output {
            process::Command::new("ip").args(args.split_whitespace()).output().unwrap()
        }
    }

    impl Drop for Cleanup {
        fn drop(&mut self) {
            Self::ip(&format!("netns del {NETNS}"));
            let _ = fs::remove_dir_all(&self.0);
        }
    }

    fn snapshot(task: TaskId) -> Snapshot {
        Snapshot {
            tasks: vec![TaskView {
                task,
                netns: Path::new("/run/netns").join(NETNS),
                networks: vec![NetworkId::from_bits(1)],
                forward: true,
                servers: Vec::new(),
                search: Vec::new(),
                workload: Default::default(),
                links: Vec::new(),
            }],
            upstreams: vec![(Ipv4Addr::LOCALHOST, 53).into()],
            policy: Policy::default(),
            ..Snapshot::default()
        }
    }

    async fn pid(resolver: &Resolver, wanted: impl Fn(u32) -> bool) -> u32 {
        let mut status = resolver.status();
        let found = status.wait_for(|s| s.as_ref().is_some_and(|s| wanted(s.pid)));
        timeout(LIMIT, found).await.unwrap().unwrap().as_ref().unwrap().pid
    }

    #[tokio::test]
    async fn the_resolver_is_started_replaced_reconnected_and_stopped() {
        let dir = env::temp_dir().join(format!("h5-process-{}", process::id()));
        let _cleanup = Cleanup(dir.clone());
        fs::create_dir_all(&dir).unwrap();
        Cleanup::ip(&format!("netns del {NETNS}"));
        assert!(Cleanup::ip(&format!("netns add {NETNS}")).status.success(), "needs root");
        Cleanup::ip(&format!("-n {NETNS} link set lo up"));
        let (exe, task) = (stand_in(&dir), TaskId::from_bits(1));

        let resolver = Resolver::start(&exe, &dir.join("dns")).unwrap();
        resolver.push(snapshot(task));
        resolver.wait_ready(task, LIMIT).await.unwrap();
        let first = pid(&resolver, |_| true).await;
        let unknown = resolver.wait_ready(TaskId::from_bits(2), Duration::from_millis(10)).await;
        assert!(unknown.unwrap_err().to_string().contains("does not know the task"));

        // A killed resolver is replaced, and its successor serves the same task.
        kill(Pid::from_raw(first.cast_signed()), Signal::SIGKILL).unwrap();
        let second = pid(&resolver, |pid| pid != first).await;
        resolver.wait_ready(task, LIMIT).await.unwrap();

        // So is one that hangs.
        kill(Pid::from_raw(second.cast_signed()), Signal::SIGSTOP).unwrap();
        let third = pid(&resolver, |pid| pid != second).await;
        resolver.wait_ready(task, LIMIT).await.unwrap();

        // A restarted meshd reconnects to the running resolver.
        drop(resolver);
        let resolver = Resolver::start(&exe, &dir.join("dns")).unwrap();
        assert_eq!(pid(&resolver, |_| true).await, third);
        resolver.wait_ready(task, LIMIT).await.unwrap();

        resolver.shutdown().await;
        let deadline = Instant::now() + LIMIT;
        while dir.join("dns/control.sock").exists() {
            assert!(Instant::now() < deadline, "the resolver did not exit");
            sleep(Duration::from_millis(10)).await;
        }
    }

    /// The resolver process passes its tasks' DNS sockets to the daemon in several messages, but
    /// each message's status lists all tasks. `has_all` must stay false until the last task's
    /// sockets have arrived.
    #[test]
    fn an_old_resolver_stays_until_all_its_sockets_are_here() {
        let [first, second, failed] = [1, 2, 3].map(TaskId::from_bits);
        let tasks = [(first, None), (second, None), (failed, Some("opening".to_owned()))];
        let status = Status { tasks: tasks.into(), ..Status::default() };
        let fd = || OwnedFd::from(fs::File::open("/dev/null").unwrap());
        let mut held = HeldSockets::default();
        for task in [first, second] {
            assert!(!held.has_all(&status));
            held.0.insert(task, Arc::new(Sockets { netns: "/n".into(), udp: fd(), tcp: fd() }));
        }
        assert!(held.has_all(&status));
    }

    /// The resolver's status is already known, and the daemon's first snapshot of names and tasks
    /// comes later. `wait_until_replaceable` must return then. It must not wait for another status,
    /// because an idle resolver sends only one.
    #[tokio::test]
    async fn an_old_resolver_stays_until_there_is_a_snapshot() {
        let snapshots = watch::Sender::new(None);
        let status = watch::Sender::new(Some(Status::default()));
        let held = Mutex::default();
        let mut waiting =
            Box::pin(wait_until_replaceable(snapshots.subscribe(), status.subscribe(), &held));
        assert!(timeout(Duration::ZERO, &mut waiting).await.is_err());
        snapshots.send_replace(Some(Pushed::default()));
        assert!(timeout(LIMIT, waiting).await.unwrap());
    }

    #[tokio::test]
    async fn a_resolver_that_cannot_start_is_reported_as_missing() {
        let dir = env::temp_dir().join(format!("h5-missing-{}", process::id()));
        let resolver = Resolver::start(Path::new("/nonexistent/meshd"), &dir).unwrap();
        let error =
            resolver.wait_ready(TaskId::from_bits(1), Duration::from_millis(50)).await.unwrap_err();
        assert!(matches!(error, NotReady::NoProcess { .. }), "{error}");
        timeout(LIMIT, resolver.shutdown()).await.unwrap();
        let _ = fs::remove_dir_all(&dir);
    }
}
