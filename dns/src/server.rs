//! The process `meshd dns`, which serves all tasks of the node on one thread.
//!
//! It exits only on request, and keeps running if meshd exits. Each snapshot from meshd lists the
//! node's tasks. The resolver opens sockets for each new task, retries if that fails, and closes
//! them when the task is gone. After a restart, it gets the previous resolver's sockets from meshd,
//! with the queries that were queued in the meantime.

use std::{
    collections::{BTreeMap, HashMap},
    fs,
    io::{self, Write as _},
    os::fd::OwnedFd,
    os::unix::fs::{OpenOptionsExt as _, PermissionsExt as _},
    path::{Path, PathBuf},
    sync::{Arc, Weak},
    time::Duration,
};

use mesh_files::Replacement;
use mesh_net_types::TaskId;
use nix::{
    fcntl::{Flock, FlockArg},
    sys::resource::{Resource, getrlimit, setrlimit},
};
use serde::Serialize;
use tokio::{
    net::{UnixListener, UnixStream, unix::OwnedWriteHalf},
    signal::unix::{SignalKind, signal},
    sync::{mpsc, watch},
    task::{JoinSet, spawn_blocking},
    time::{Instant, sleep, sleep_until, timeout},
};

use crate::{
    control::{Request, Status},
    handover::{self, PER_FRAME, Sockets, SocketsOf},
    index::Index,
    learn::{Learner, ResolvedMap},
    memory,
    netns::{self, TaskSockets},
    query_loop::{self, Loops, OpenSockets, Shared},
    snapshot::Snapshot,
};

/// The delay before a failed socket operation is retried.
pub(crate) const RETRY: Duration = Duration::from_millis(100);
/// The delay before meshd is told of changes in the resolver's counters or in the health of the
/// upstream DNS servers.
const REPORT_DELAY: Duration = Duration::from_millis(500);
/// Snapshots are saved no more often than this.
const SAVE_INTERVAL: Duration = Duration::from_millis(500);
/// The interval is this much longer for each record, because a save encodes them all.
const SAVE_PER_RECORD: Duration = Duration::from_micros(500);
/// After SIGTERM, how long the resolver waits for the answers to forwarded queries before it exits.
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(1);
/// For how many tasks sockets are opened at once, each on a thread. Further tasks wait.
const OPENINGS_MAX: usize = 16;

/// The paths that the resolver uses.
#[derive(Debug, Clone)]
pub struct RunConfig {
    /// The unix socket on which the resolver listens for meshd.
    pub control_socket: PathBuf,
    /// The file in which the resolver persists its last snapshot.
    pub state_file: PathBuf,
}

/// Runs the resolver until it receives [`Request::Shutdown`] or SIGTERM.
///
/// # Errors
/// Fails to start if another resolver holds the control socket, or if a path is not writable.
pub fn run(config: &RunConfig) -> io::Result<()> {
    run_with(config, None)
}

/// Like [`run`], but also supports DNS names in outbound network policy rules, by writing their
/// addresses to `map`.
///
/// # Errors
/// As [`run`].
pub fn run_with(config: &RunConfig, map: Option<Box<dyn ResolvedMap>>) -> io::Result<()> {
    // Start a new session, so that signals to meshd's session do not reach this process. The call
    // fails harmlessly if the process already leads a session.
    let _ = nix::unistd::setsid();
    // Raise the descriptor limit: the resolver needs two sockets per task and one per forwarded
    // query.
    if let Ok((_, hard)) = getrlimit(Resource::RLIMIT_NOFILE) {
        let _ = setrlimit(Resource::RLIMIT_NOFILE, hard, hard);
    }
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    runtime.block_on(serve_with(config, map))
}

/// Like [`run`], for a caller that already has a tokio runtime.
///
/// # Errors
/// As [`run`].
pub async fn serve(config: &RunConfig) -> io::Result<()> {
    serve_with(config, None).await
}

/// Like [`run_with`], for a caller that already has a tokio runtime.
///
/// # Errors
/// As [`run`].
pub async fn serve_with(config: &RunConfig, map: Option<Box<dyn ResolvedMap>>) -> io::Result<()> {
    let path = &config.control_socket;
    let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    let _lock = lock(path)?;
    match fs::remove_file(path) {
        Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(with_path(error)),
        _ => {}
    }
    let listener = UnixListener::bind(path).map_err(with_path)?;
    fs::set_permissions(path, fs::Permissions::from_mode(0o600)).map_err(with_path)?;

    let mut resolver = Resolver::new(config.state_file.clone(), map.map(Learner::new))?;
    if let Some(snapshot) = load(&config.state_file) {
        resolver.replace(snapshot).await;
    }
    let result = resolver.run(&listener).await;
    let _ = fs::remove_file(path);
    result
}

/// Takes the lock that allows only one resolver per control socket.
fn lock(control_socket: &Path) -> io::Result<Flock<fs::File>> {
    let path = control_socket.with_extension("lock");
    let with_path = |e: io::Error| io::Error::new(e.kind(), format!("{}: {e}", path.display()));
    let file = fs::OpenOptions::new()
        .create(true)
        .truncate(false)
        .write(true)
        .mode(0o600)
        .open(&path)
        .map_err(with_path)?;
    Flock::lock(file, FlockArg::LockExclusiveNonblock).map_err(|(_, errno)| {
        with_path(io::Error::new(
            io::ErrorKind::AddrInUse,
            format!("another resolver is already running ({errno}): stop it first"),
        ))
    })
}

fn load(path: &Path) -> Option<Snapshot> {
    let bytes = fs::read(path).ok()?;
    serde_json::from_slice(&bytes)
        .inspect_err(|error| {
            let path = path.display();
            tracing::warn!(%path, %error, "cannot parse the saved snapshot; waiting for meshd");
        })
        .ok()
}

/// Replaces the state file atomically: a reader sees the whole old file or the whole new file.
fn save(path: &Path, snapshot: &impl Serialize) -> io::Result<()> {
    let written = Replacement::of(path).mode(0o600).unsynced().write_with(|file| {
        let mut file = io::BufWriter::new(file);
        serde_json::to_writer(&mut file, snapshot)?;
        file.flush()
    });
    written.map(drop)
}

struct Resolver {
    shared: Arc<Shared>,
    tasks: HashMap<TaskId, TaskEntry>,
    /// Sockets of an earlier resolver that meshd handed over. The next snapshot decides which of
    /// them are still needed.
    inherited: HashMap<TaskId, Sockets>,
    reported: watch::Sender<Report>,
    opened: mpsc::Sender<Opened>,
    openings: mpsc::Receiver<Opened>,
    state_file: PathBuf,
    /// When to save the changes that the state file lacks.
    unsaved: Option<Instant>,
    saving: JoinSet<()>,
}

/// The status and the sockets to send to meshd.
#[derive(Clone, Default)]
struct Report {
    status: Status,
    sockets: BTreeMap<TaskId, Arc<OpenSockets>>,
}

struct Opened {
    task: TaskId,
    netns: PathBuf,
    result: io::Result<TaskSockets>,
}

/// One task's sockets.
struct TaskEntry {
    netns: PathBuf,
    state: SocketState,
}

enum SocketState {
    InProgress,
    Open { open: Arc<OpenSockets>, _loops: Loops },
    Failed { error: String, retry: Instant },
}

impl From<(Arc<OpenSockets>, Loops)> for SocketState {
    fn from((open, loops): (Arc<OpenSockets>, Loops)) -> Self {
        Self::Open { open, _loops: loops }
    }
}

/// A request from meshd, with any file descriptors that were passed along with it.
enum Incoming {
    /// It comes with the number of its connection.
    Plain(Request, u64),
    Sockets(Vec<(TaskId, Sockets)>),
    Journal(OwnedFd),
}

enum Step {
    Connected(io::Result<UnixStream>),
    Incoming(Incoming),
    Opened(Opened),
    Retry,
    Save,
    ReportDue,
    Terminate,
}

async fn sleep_until_some(when: Option<Instant>) {
    match when {
        Some(when) => sleep_until(when).await,
        None => std::future::pending().await,
    }
}

impl Resolver {
    fn new(state_file: PathBuf, learner: Option<Learner>) -> io::Result<Self> {
        let learns_names = learner.is_some();
        let (opened, openings) = mpsc::channel(OPENINGS_MAX);
        Ok(Self {
            shared: Arc::new(Shared::new(learner)?),
            tasks: HashMap::new(),
            inherited: HashMap::new(),
            reported: watch::Sender::new(Report {
                status: Status {
                    pid: std::process::id(),
                    takes_sockets: true,
                    takes_journal: true,
                    takes_pings: true,
                    takes_changes: true,
                    learns_names,
                    ..Status::default()
                },
                sockets: BTreeMap::new(),
            }),
            opened,
            openings,
            state_file,
            unsaved: None,
            saving: JoinSet::new(),
        })
    }

    async fn run(&mut self, listener: &UnixListener) -> io::Result<()> {
        let mut terminate = signal(SignalKind::terminate())?;
        let (request_sender, mut requests) = mpsc::channel(1);
        let mut connections = JoinSet::new();
        let mut report_at = None;
        // The number of connections so far, and that of the one whose snapshot is served.
        let (mut accepted, mut source) = (0, 0);
        loop {
            let retry = self.next_retry();
            let save = self.unsaved.filter(|_| self.saving.is_empty());
            let step = tokio::select! {
                stream = listener.accept() => Step::Connected(stream.map(|(stream, _)| stream)),
                Some(request) = requests.recv() => Step::Incoming(request),
                Some(opened) = self.openings.recv() => Step::Opened(opened),
                () = sleep_until_some(retry) => Step::Retry,
                () = sleep_until_some(save) => Step::Save,
                Some(_) = self.saving.join_next() => continue,
                () = self.shared.status_changed.notified(), if report_at.is_none() => {
                    report_at = Some(Instant::now() + REPORT_DELAY);
                    continue;
                }
                () = sleep_until_some(report_at) => Step::ReportDue,
                _ = terminate.recv() => Step::Terminate,
            };
            while connections.try_join_next().is_some() {}
            match step {
                Step::Connected(Ok(stream)) => {
                    accepted += 1;
                    connections.spawn(serve_control(
                        (stream, accepted),
                        request_sender.clone(),
                        self.reported.subscribe(),
                        Arc::clone(&self.shared),
                    ));
                }
                Step::Connected(Err(error)) => {
                    tracing::warn!(%error, "control socket: accept failed");
                    sleep(RETRY).await;
                }
                Step::Incoming(Incoming::Sockets(sockets)) => self.adopt(sockets),
                // A daemon that has exited may have left requests in its connection. The changes of
                // its successor do not fit them.
                Step::Incoming(Incoming::Plain(Request::Snapshot(_), from)) if from < source => {}
                Step::Incoming(Incoming::Plain(Request::Changes(_), from)) if from != source => {}
                Step::Incoming(Incoming::Plain(Request::Snapshot(snapshot), from)) => {
                    source = from;
                    self.replace(*snapshot).await;
                    // `replace` has taken the sockets that this snapshot's tasks need from those
                    // inherited from the previous resolver process. Close the rest.
                    self.inherited.clear();
                    self.shared.discard_orphaned_queries(|task| self.tasks.contains_key(&task));
                    self.save_later();
                }
                Step::Incoming(Incoming::Plain(Request::Changes(changes), _)) => {
                    let is_empty = changes.is_empty();
                    self.shared.update(|index| index.apply(*changes));
                    self.follow_index();
                    self.shared.discard_orphaned_queries(|task| self.tasks.contains_key(&task));
                    if !is_empty {
                        self.save_later();
                    }
                }
                Step::Incoming(Incoming::Journal(journal)) => {
                    if let Err(error) = self.shared.take_journal(journal) {
                        tracing::warn!(%error, "cannot map the journal: a crash loses queries");
                    }
                }
                // Ignore these requests if they arrive without the descriptors that they are meant
                // to pass.
                Step::Incoming(Incoming::Plain(Request::Sockets(_) | Request::Journal, _)) => {}
                // Its connection answers this request.
                Step::Incoming(Incoming::Plain(Request::NamesOf(_), _)) => {}
                Step::Incoming(Incoming::Plain(Request::Ping, _)) => {
                    self.reported.send_modify(|_| {})
                }
                Step::Incoming(Incoming::Plain(Request::Shutdown, _)) => {
                    while self.saving.join_next().await.is_some() {}
                    let _ = fs::remove_file(&self.state_file);
                    return Ok(());
                }
                Step::Opened(opened) => self.handle_opened(opened),
                Step::Retry => self.retry(),
                Step::Save => self.save(),
                Step::ReportDue => {
                    report_at = None;
                    self.shared.learn(Learner::retry);
                    self.report();
                }
                Step::Terminate => {
                    while self.saving.join_next().await.is_some() {}
                    self.save();
                    while self.saving.join_next().await.is_some() {}
                    // Wait for upstream servers to answer the forwarded queries, which exiting
                    // would lose. This must be the last `await`, because the resolver forwards new
                    // queries during each one.
                    let _ = timeout(SHUTDOWN_TIMEOUT, self.shared.wait_for_forwards()).await;
                    return Ok(());
                }
            }
        }
    }

    /// Serves a snapshot from now on.
    async fn replace(&mut self, snapshot: Snapshot) {
        // Indexing a large snapshot is slow, and so is freeing an index, so another thread does
        // both. Meanwhile, queries are answered from the old index.
        let Ok(new) = spawn_blocking(move || Index::new(&snapshot)).await else { return };
        let old = self.shared.update(|index| std::mem::replace(index, new));
        spawn_blocking(move || {
            drop(old);
            memory::trim();
        });
        self.follow_index();
    }

    /// Opens and closes sockets for the tasks that the index now lists, and reports to meshd.
    fn follow_index(&mut self) {
        let serving = self.shared.serving();
        let snapshot = serving.index.node();
        // Network policy rules can allow DNS names, and the resolver writes those names' addresses
        // to a BPF map. Update that map before reporting this revision, because meshd then starts
        // new tasks and enforces the new rules.
        self.shared.learn(|learner| learner.apply(snapshot));

        let desired: HashMap<TaskId, PathBuf> =
            snapshot.tasks.iter().map(|view| (view.task, view.netns.clone())).collect();
        drop(serving);
        self.tasks.retain(|task, entry| desired.get(task) == Some(&entry.netns));
        for (task, netns) in desired {
            if !self.tasks.contains_key(&task) {
                self.open(task, netns);
            }
        }
        self.report();
    }

    /// Takes over the sockets of an earlier resolver.
    fn adopt(&mut self, sockets: Vec<(TaskId, Sockets)>) {
        self.inherited.extend(sockets);
        let waiting = |entry: &TaskEntry| !matches!(entry.state, SocketState::Open { .. });
        let waiting: Vec<_> = self
            .tasks
            .iter()
            .filter(|(task, entry)| self.inherited.contains_key(task) && waiting(entry))
            .map(|(task, entry)| (*task, entry.netns.clone()))
            .collect();
        for (task, netns) in waiting {
            self.open(task, netns);
        }
        self.report();
    }

    fn open(&mut self, task: TaskId, netns: PathBuf) {
        let inherited = self.inherited.remove(&task).filter(|inherited| inherited.netns == netns);
        if let Some(Sockets { udp, tcp, .. }) = inherited {
            let sockets = TaskSockets { udp: udp.into(), tcp: tcp.into() };
            match query_loop::start(&self.shared, task, &netns, sockets) {
                Ok(started) => {
                    let state = started.into();
                    self.tasks.insert(task, TaskEntry { netns, state });
                    return;
                }
                Err(error) => tracing::warn!(%task, %error, "cannot use the inherited sockets"),
            }
        }
        self.tasks.insert(task, TaskEntry { netns: netns.clone(), state: SocketState::InProgress });
        let opened = self.opened.clone();
        tokio::spawn(async move {
            let Ok(place) = opened.reserve().await else { return };
            let result = netns::open(netns.clone()).await;
            place.send(Opened { task, netns, result });
        });
    }

    fn handle_opened(&mut self, opened: Opened) {
        let Opened { task, netns, result } = opened;
        // Discard the new sockets if the task no longer needs them. While they were being opened,
        // the task may have gone or moved to another namespace. Or meshd may have handed over the
        // sockets that the previous resolver process used for the task.
        let waits = |known: &TaskEntry| matches!(known.state, SocketState::InProgress);
        let entry = self.tasks.get_mut(&task).filter(|known| known.netns == netns && waits(known));
        let Some(entry) = entry else { return };
        let started =
            result.and_then(|sockets| query_loop::start(&self.shared, task, &netns, sockets));
        entry.state = match started {
            Ok(started) => started.into(),
            Err(error) => {
                tracing::debug!(%task, %error, "resolver sockets not open yet");
                SocketState::Failed { error: error.to_string(), retry: Instant::now() + RETRY }
            }
        };
        self.report();
    }

    fn next_retry(&self) -> Option<Instant> {
        self.tasks
            .values()
            .filter_map(|entry| match entry.state {
                SocketState::Failed { retry, .. } => Some(retry),
                SocketState::InProgress | SocketState::Open { .. } => None,
            })
            .min()
    }

    fn retry(&mut self) {
        let now = Instant::now();
        let due: Vec<_> = self
            .tasks
            .iter()
            .filter(|(_, l)| matches!(l.state, SocketState::Failed { retry, .. } if retry <= now))
            .map(|(task, entry)| (*task, entry.netns.clone()))
            .collect();
        for (task, netns) in due {
            self.open(task, netns);
        }
    }

    fn save_later(&mut self) {
        self.unsaved.get_or_insert_with(|| {
            let records = u32::try_from(self.shared.serving().index.records()).unwrap_or(u32::MAX);
            Instant::now() + SAVE_INTERVAL + SAVE_PER_RECORD * records
        });
    }

    /// Starts writing a snapshot of the index to the state file. The write runs on another
    /// thread, so that a slow disk does not delay replies.
    fn save(&mut self) {
        let Some(_) = self.unsaved.take() else { return };
        let snapshot = self.shared.serving().index.saved();
        let path = self.state_file.clone();
        self.saving.spawn_blocking(move || {
            if let Err(error) = save(&path, &snapshot) {
                let path = path.display();
                tracing::warn!(
                    %path, %error, "cannot save the snapshot: a restart would serve an old one"
                );
            }
            drop(snapshot);
            // A save follows every change, so it is the time to return what those have freed.
            memory::trim();
        });
    }

    /// Reports the status to meshd, if it changed.
    fn report(&self) {
        let revision = self.shared.serving().index.revision();
        let before = self.reported.borrow().status.tasks.clone();
        let state = |task: &TaskId, entry: &TaskEntry| match &entry.state {
            SocketState::Open { .. } => None,
            SocketState::Failed { error, .. } => Some(error.clone()),
            // While a failed attempt to open the sockets is retried, keep reporting its error,
            // which is more useful than "opening".
            SocketState::InProgress => {
                Some(before.get(task).cloned().flatten().unwrap_or_else(|| "opening".to_owned()))
            }
        };
        let tasks = self.tasks.iter().map(|(task, l)| (*task, state(task, l))).collect();
        let sockets: BTreeMap<_, _> = self
            .tasks
            .iter()
            .filter_map(|(task, entry)| match &entry.state {
                SocketState::Open { open, .. } => Some((*task, Arc::clone(open))),
                SocketState::InProgress | SocketState::Failed { .. } => None,
            })
            .collect();
        let (counts, limited) = self.shared.counts();
        let missed = self.shared.missed();
        let greedy = self.shared.greedy();
        let failing = self.shared.health.lock().failing();
        let learning_failure = self.shared.learn(|learner| learner.failure()).flatten();
        self.reported.send_if_modified(|reported| {
            let status = &mut reported.status;
            let changed = status.revision != revision
                || status.tasks != tasks
                || status.failing != failing
                || status.missed != missed
                || status.greedy != greedy
                || status.learning_failure != learning_failure
                || (status.counts, &status.limited) != (counts, &limited);
            status.counts = counts;
            status.failing = failing;
            status.missed = missed;
            status.greedy = greedy;
            status.learning_failure = learning_failure;
            status.limited = limited;
            status.revision = revision;
            status.tasks = tasks;
            reported.sockets = sockets;
            changed
        });
    }
}

/// Serves one control connection until it closes.
async fn serve_control(
    (stream, number): (UnixStream, u64),
    requests: mpsc::Sender<Incoming>,
    mut reported: watch::Receiver<Report>,
    shared: Arc<Shared>,
) {
    let (answer, mut answers) = mpsc::channel(1);
    let (mut reader, mut writer) = stream.into_split();
    let listen = async {
        loop {
            let incoming = match handover::receive(&mut reader).await {
                Ok(Some((Request::Sockets(tasks), fds))) => {
                    Sockets::pair(tasks, fds).map(Incoming::Sockets)
                }
                Ok(Some((Request::Journal, fds))) => Ok(fds
                    .into_iter()
                    .next()
                    .map_or(Incoming::Plain(Request::Journal, number), Incoming::Journal)),
                Ok(Some((Request::NamesOf(addresses), _))) => {
                    let names = shared.learn(|learner| learner.names_of(&addresses));
                    let _ = answer.send(names.unwrap_or_default()).await;
                    continue;
                }
                Ok(Some((request, _))) => Ok(Incoming::Plain(request, number)),
                Ok(None) => return,
                Err(error) => Err(error),
            };
            match incoming {
                Ok(incoming) => {
                    if requests.send(incoming).await.is_err() {
                        return;
                    }
                }
                Err(error) => {
                    tracing::warn!(%error, "control socket: bad request; connection closed");
                    return;
                }
            }
        }
    };
    let send_status = async {
        // The tasks' DNS sockets that were already passed to meshd over this connection, so that
        // each is passed only once. The references are weak, so that a task's sockets close when
        // the task is gone.
        let mut sent: BTreeMap<TaskId, Weak<OpenSockets>> = BTreeMap::new();
        let mut names = None;
        loop {
            let Report { status, sockets } = reported.borrow_and_update().clone();
            let status = Status { names: names.take(), ..status };
            sent.retain(|task, _| sockets.contains_key(task));
            let is_new = |(task, open): &(TaskId, Arc<OpenSockets>)| {
                sent.get(task).is_none_or(|sent| sent.as_ptr() != Arc::as_ptr(open))
            };
            let new: Vec<_> = sockets.into_iter().filter(is_new).collect();
            sent.extend(new.iter().map(|(task, open)| (*task, Arc::downgrade(open))));
            if send_status(&mut writer, status, new).await.is_err() {
                return;
            }
            tokio::select! {
                changed = reported.changed() => if changed.is_err() { return },
                Some(found) = answers.recv() => names = Some(found),
            }
        }
    };
    tokio::select! {
        () = listen => {}
        () = send_status => {}
    }
}

/// Sends the resolver's status to meshd, and passes the file descriptors of `sockets` along with
/// it. If they do not fit in one frame, the status is repeated in further frames.
async fn send_status(
    writer: &mut OwnedWriteHalf,
    mut status: Status,
    sockets: Vec<(TaskId, Arc<OpenSockets>)>,
) -> io::Result<()> {
    let mut rest = &sockets[..];
    loop {
        let (now, later) = rest.split_at(rest.len().min(PER_FRAME));
        status.sockets = now
            .iter()
            .map(|(task, open)| SocketsOf { task: *task, netns: open.netns.clone() })
            .collect();
        let fds: Vec<_> = now.iter().flat_map(|(_, open)| open.fds()).collect();
        handover::send(writer, &status, &fds).await?;
        if later.is_empty() {
            return Ok(());
        }
        rest = later;
    }
}
