//! `/services/{id}/logs` and `/tasks/{id}/logs`: the output of tasks from all nodes as one stream.
//!
//! The existing lines of all tasks are sent first, merged by timestamp. With `follow`, new lines
//! are then sent as they arrive, including lines of tasks that are created later.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    convert::Infallible,
    time::Duration,
};

use axum::{
    body::Body,
    extract::{Path, State},
    http::{HeaderMap, StatusCode, header},
    response::{IntoResponse, Response},
};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{StreamExt, future::join_all};
use jiff::Timestamp;
use mesh_control::{
    model::{Node, Task},
    store::Store,
};
use mesh_types::{
    NodeId, ServiceId, TaskId,
    output::{LOGS_TASKS_MAX, LogLine, LogsOutput, LogsRequest},
};
use tokio::{sync::mpsc, time::interval};
use tokio_stream::wrappers::ReceiverStream;

use super::{
    access::Access,
    error::ApiError,
    find,
    frame::frame,
    request::{Params, is_from_meshctl},
    shared::{Shared, read},
    time::unix_ns,
};

/// How often a followed stream checks for new tasks, and retries nodes that were unreachable.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The stream numbers in Docker's frames.
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const SYSTEM_ERROR: u8 = 3;

/// The query parameters of a logs request.
#[derive(Debug, Clone, Copy)]
struct LogOptions {
    stdout: bool,
    stderr: bool,
    since_ns: i64,
    tail: Option<u64>,
    follow: bool,
    timestamps: bool,
    details: bool,
}

/// The tasks whose output is requested.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Target {
    /// All tasks of a service, including those that have ended.
    Service(ServiceId),
    /// The past, current and future tasks of a slot.
    Slot(ServiceId, u64),
    /// A single task.
    Task(TaskId),
}

impl Target {
    fn has(self, task: &Task) -> bool {
        match self {
            Self::Service(id) => task.service == id,
            Self::Slot(id, slot) => task.service == id && task.slot == Some(slot),
            Self::Task(id) => task.id == id,
        }
    }

    /// Whether no more tasks can be created for this target.
    fn is_finished(self, store: &Store) -> bool {
        match self {
            Self::Service(id) | Self::Slot(id, _) => !store.services.contains_key(&id),
            Self::Task(_) => true,
        }
    }
}

/// A task that has been assigned to a node, and so may have logs there.
#[derive(Debug, Clone, Copy)]
struct PlacedTask {
    task: TaskId,
    service: ServiceId,
    node: NodeId,
    ended: bool,
}

fn placed_tasks(store: &Store, target: Target) -> Vec<PlacedTask> {
    let selected = store.tasks.values().filter(|task| target.has(task));
    selected
        .filter_map(|task| {
            let ended = task.status.state.is_final();
            Some(PlacedTask { task: task.id, service: task.service, node: task.node?, ended })
        })
        .collect()
}

/// `GET /services/{id}/logs`.
pub(super) async fn service(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let options = parse_options(&params)?;
    let (target, tty) = read(&node_api, |store| {
        let service = find::service(store, &id)?;
        access.check_service(service)?;
        Ok::<_, ApiError>((Target::Service(service.id), service.spec.task.container.tty))
    })??;
    start(node_api, target, options, is_raw(tty, &headers))
}

/// `GET /tasks/{id}/logs`. A name like `web.1` selects all tasks of that slot, past and future.
pub(super) async fn task(
    State(node_api): State<Shared>,
    access: Access,
    Path(id): Path<String>,
    params: Params,
    headers: HeaderMap,
) -> Result<Response, ApiError> {
    let options = parse_options(&params)?;
    let (target, tty) = read(&node_api, |store| {
        let task = find::task(store, &id)?;
        access.check_task(store, task)?;
        let target = match task.slot {
            Some(slot) if format!("{}.{slot}", task.service_name) == id => {
                Target::Slot(task.service, slot)
            }
            _ => Target::Task(task.id),
        };
        Ok::<_, ApiError>((target, task.spec.container.tty))
    })??;
    start(node_api, target, options, is_raw(tty, &headers))
}

/// Whether to send the output without Docker's stream frames.
///
/// Docker sends the output of a task with a terminal unframed, and its clients expect that when the
/// spec has `TTY` set. But every release of `meshctl` always expects frames, which it uses to
/// separate the lines of different tasks.
fn is_raw(tty: bool, headers: &HeaderMap) -> bool {
    tty && !is_from_meshctl(headers)
}

fn parse_options(params: &Params) -> Result<LogOptions, ApiError> {
    let (stdout, stderr) = (params.flag("stdout"), params.flag("stderr"));
    if !stdout && !stderr {
        return Err(ApiError::bad_request(
            "Bad parameters: you must choose at least one stream (stdout, stderr)",
        ));
    }
    if !matches!(params.text("until"), "" | "0") {
        return Err(ApiError::not_implemented("an end time for service logs (until)"));
    }
    let tail = match params.text("tail") {
        "" | "all" => None,
        text => Some(text.parse().map_err(|_| {
            ApiError::bad_request(format!(
                "invalid tail `{text}`: tail value must be a positive integer or \"all\""
            ))
        })?),
    };
    let since_ns = match params.text("since") {
        "" | "0" => i64::MIN,
        text => unix_ns(text).ok_or_else(|| {
            ApiError::bad_request(format!(
                "invalid value for \"since\": `{text}` is not a Unix time"
            ))
        })?,
    };
    Ok(LogOptions {
        stdout,
        stderr,
        since_ns,
        tail,
        follow: params.flag("follow"),
        timestamps: params.flag("timestamps"),
        details: params.flag("details"),
    })
}

fn start(
    node_api: Shared,
    target: Target,
    options: LogOptions,
    raw: bool,
) -> Result<Response, ApiError> {
    let tasks = read(&node_api, |store| placed_tasks(store, target))?;
    let (sender, receiver) = mpsc::channel(8);
    let out = LogWriter { sender, options, raw, tasks: BTreeMap::new() };
    tokio::spawn(Collector { node_api, target, options, out }.run(tasks));
    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
    let kind = if raw {
        "application/vnd.docker.raw-stream"
    } else {
        "application/vnd.docker.multiplexed-stream"
    };
    Ok(([(header::CONTENT_TYPE, kind)], body).into_response())
}

/// Formats lines and sends them to the client.
struct LogWriter {
    sender: mpsc::Sender<Bytes>,
    options: LogOptions,
    /// Whether lines are sent without frames.
    raw: bool,
    tasks: BTreeMap<TaskId, PlacedTask>,
}

/// The client disconnected.
struct Disconnected;

impl LogWriter {
    fn remember_tasks(&mut self, tasks: &[PlacedTask]) {
        self.tasks.extend(tasks.iter().map(|task| (task.task, *task)));
    }

    async fn lines(&self, lines: &[LogLine]) -> Result<(), Disconnected> {
        let mut out = BytesMut::new();
        for line in lines {
            let stream = if line.stderr { STDERR } else { STDOUT };
            let mut payload = Vec::with_capacity(line.text.len() + 64);
            if self.options.timestamps {
                let at = Timestamp::from_nanosecond(line.at_ns.into()).unwrap_or_default();
                payload.extend_from_slice(format!("{at:.9} ").as_bytes());
            }
            if self.options.details
                && let Some(task) = self.tasks.get(&line.task)
            {
                payload.extend_from_slice(context(task).as_bytes());
                payload.push(b' ');
            }
            payload.extend_from_slice(&line.text);
            self.put(&mut out, stream, &payload);
        }
        self.send(out.freeze()).await
    }

    async fn warning(&self, text: &str) -> Result<(), Disconnected> {
        let mut out = BytesMut::new();
        self.put(&mut out, SYSTEM_ERROR, text.as_bytes());
        self.send(out.freeze()).await
    }

    fn put(&self, out: &mut BytesMut, stream: u8, payload: &[u8]) {
        if !self.raw {
            return frame(out, stream, payload);
        }
        out.put_slice(payload);
        if stream == SYSTEM_ERROR {
            out.put_u8(b'\n');
        }
    }

    async fn send(&self, bytes: Bytes) -> Result<(), Disconnected> {
        self.sender.send(bytes).await.map_err(|_| Disconnected)
    }
}

/// The attributes that tell the CLI which task wrote a line. Ids need no escaping.
fn context(task: &PlacedTask) -> String {
    format!(
        "com.docker.swarm.node.id={},com.docker.swarm.service.id={},com.docker.swarm.task.id={}",
        task.node, task.service, task.task
    )
}

/// A stream of log lines from one node, for one or more of its tasks.
struct Source {
    tasks: Vec<PlacedTask>,
    output: mpsc::Receiver<LogsOutput>,
    waiting: VecDeque<LogLine>,
    /// All existing lines have been received, or the stream has ended.
    caught_up: bool,
    failed: Option<String>,
    /// The node has too many readers.
    is_refused: bool,
}

impl Source {
    /// Receives the next message. Returns false if the stream has ended.
    async fn next(&mut self) -> bool {
        match self.output.recv().await {
            Some(LogsOutput::Lines(lines)) => self.waiting.extend(lines),
            Some(LogsOutput::Now) => self.caught_up = true,
            Some(LogsOutput::Failed(reason)) => self.failed = Some(reason),
            None => {
                self.caught_up = true;
                return false;
            }
        }
        true
    }
}

struct Collector {
    node_api: Shared,
    target: Target,
    options: LogOptions,
    out: LogWriter,
}

/// The progress of a task whose output is being followed.
#[derive(Debug, Clone, Copy)]
struct FollowState {
    /// The timestamp from which to resume if the task's log stream is reopened.
    next_ns: i64,
    /// A stream for the task is open.
    open: bool,
    /// The task has ended, and all its output was sent.
    done: bool,
}

/// A message from one of the streams that are being followed.
enum StreamUpdate {
    Lines(Vec<LogLine>),
    /// A node's log stream has ended. The first field lists the stream's tasks, as they were when
    /// it was opened. The second says whether the stream failed.
    End(Vec<PlacedTask>, bool),
}

impl Collector {
    async fn run(mut self, tasks: Vec<PlacedTask>) {
        let client = self.out.sender.clone();
        tokio::select! {
            _ = self.gather(tasks) => {}
            () = client.closed() => {}
        }
    }

    async fn gather(&mut self, tasks: Vec<PlacedTask>) -> Result<(), Disconnected> {
        self.out.remember_tasks(&tasks);
        let since_ns = self.options.since_ns;
        let requests = tasks.iter().map(|task| (*task, since_ns)).collect();
        let mut sources = self.open(requests, false).await;
        let begun_ns = i64::try_from(Timestamp::now().as_nanosecond()).unwrap_or(since_ns);
        let mut next = BTreeMap::new();
        self.send_backlog(&mut sources, &mut next).await?;
        // Following would try again in silence, which suits only a node that is away.
        if self.options.follow && !sources.iter().any(|source| source.is_refused) {
            if self.options.tail.is_some() {
                // When a task's log stream is reopened, it resumes at the time in `next`. If the
                // task has sent no line yet, use the time of this request. Otherwise reopening
                // would send the old lines that `tail` skipped.
                for task in sources.iter().flat_map(|source| &source.tasks) {
                    next.entry(task.task).or_insert(begun_ns.max(since_ns));
                }
            }
            return self.follow(sources, next).await;
        }

        let mut missing = Vec::from_iter(sources.into_iter().filter_map(|source| source.failed));
        missing.extend(self.stalled_nodes(&tasks));
        if missing.is_empty() {
            return Ok(());
        }
        let text = "warning: incomplete log stream. some logs could not be retrieved for the \
                    following reasons: ";
        self.out.warning(&format!("{text}{}", missing.join(", "))).await
    }

    /// Such a node answers, but only with the lines that had reached its disk.
    fn stalled_nodes(&self, tasks: &[PlacedTask]) -> Vec<String> {
        let running = tasks.iter().filter(|task| !task.ended);
        let nodes = BTreeSet::from_iter(running.map(|task| task.node));

        let reasons = read(&self.node_api, |store| {
            let known = nodes.iter().filter_map(|id| store.nodes.get(id));
            let names = known.filter(|node| node.is_stalled()).map(Node::name);
            let reason = |name| format!("node {name} is stalled, and may lack the newest lines");
            names.map(reason).collect()
        });
        reasons.unwrap_or_default()
    }

    /// Opens one log stream per node, or several if the node has more than [`LOGS_TASKS_MAX`]
    /// tasks. If a stream cannot be opened, its `Source` holds the error. `resumed` means that the
    /// client already has the existing lines, so `tail` does not apply.
    async fn open(&self, tasks: Vec<(PlacedTask, i64)>, resumed: bool) -> Vec<Source> {
        let mut by_node: BTreeMap<NodeId, Vec<(PlacedTask, i64)>> = BTreeMap::new();
        for (task, since_ns) in tasks {
            by_node.entry(task.node).or_default().push((task, since_ns));
        }
        let mut opening = Vec::new();
        for (node, tasks) in &by_node {
            for batch in tasks.chunks(LOGS_TASKS_MAX) {
                opening.push(self.open_one(*node, batch, resumed));
            }
        }
        join_all(opening).await
    }

    async fn open_one(&self, node: NodeId, tasks: &[(PlacedTask, i64)], resumed: bool) -> Source {
        let request = LogsRequest {
            tasks: tasks.iter().map(|(task, since_ns)| (task.task, *since_ns)).collect(),
            tail: self.options.tail.filter(|_| !resumed),
            stdout: self.options.stdout,
            stderr: self.options.stderr,
            follow: self.options.follow,
            resumed,
        };
        let opened = self.node_api.task_logs(node, request).await;
        let is_refused =
            opened.as_ref().is_err_and(|error| error.status == StatusCode::TOO_MANY_REQUESTS);
        let (output, failed) = match opened {
            Ok(output) => (output, None),
            Err(error) => (mpsc::channel(1).1, Some(error.message)),
        };
        let tasks = tasks.iter().map(|(task, _)| *task).collect();
        Source {
            tasks,
            output,
            waiting: VecDeque::new(),
            caught_up: failed.is_some(),
            failed,
            is_refused,
        }
    }

    /// Sends the existing lines, merged by timestamp.
    async fn send_backlog(
        &self,
        sources: &mut [Source],
        next: &mut BTreeMap<TaskId, i64>,
    ) -> Result<(), Disconnected> {
        let mut lines = Vec::new();
        loop {
            // The earliest line can be picked only once each node's stream has a line waiting, or
            // has sent all its existing lines. Wait for that.
            for source in &mut *sources {
                while source.waiting.is_empty() && !source.caught_up {
                    if !lines.is_empty() {
                        self.out.lines(&std::mem::take(&mut lines)).await?;
                    }
                    source.next().await;
                }
            }
            let firsts = sources.iter_mut().filter(|source| !source.waiting.is_empty());
            let first = firsts.min_by_key(|source| source.waiting.front().map(|line| line.at_ns));
            let Some(line) = first.and_then(|source| source.waiting.pop_front()) else { break };
            next.insert(line.task, line.at_ns.saturating_add(1));
            lines.push(line);
            if lines.len() >= 256 {
                self.out.lines(&std::mem::take(&mut lines)).await?;
            }
        }
        if lines.is_empty() { Ok(()) } else { self.out.lines(&lines).await }
    }

    async fn follow(
        &mut self,
        sources: Vec<Source>,
        next: BTreeMap<TaskId, i64>,
    ) -> Result<(), Disconnected> {
        let (sender, mut updates) = mpsc::channel(16);
        let mut followed: BTreeMap<TaskId, FollowState> = BTreeMap::new();
        for source in sources {
            for task in &source.tasks {
                let next_ns = next.get(&task.task).copied().unwrap_or(self.options.since_ns);
                followed.insert(task.task, FollowState { next_ns, open: true, done: false });
            }
            tokio::spawn(forward(source, sender.clone()));
        }
        let mut ticks = interval(POLL_INTERVAL);
        loop {
            tokio::select! {
                Some(new) = updates.recv() => match new {
                    StreamUpdate::Lines(lines) => {
                        for line in &lines {
                            if let Some(state) = followed.get_mut(&line.task) {
                                state.next_ns = line.at_ns.saturating_add(1);
                            }
                        }
                        self.out.lines(&lines).await?;
                    }
                    StreamUpdate::End(tasks, failed) => {
                        for task in tasks {
                            if let Some(state) = followed.get_mut(&task.task) {
                                state.open = false;
                                state.done = task.ended && !failed;
                            }
                        }
                    }
                },
                _ = ticks.tick() => {
                    let target = self.target;
                    // Without a leader the store cannot be read for new tasks, so carry on with the
                    // streams that are open.
                    let Ok((tasks, finished)) = read(&self.node_api, |store| {
                        (placed_tasks(store, target), target.is_finished(store))
                    }) else { continue };
                    let needs_stream = |task: &PlacedTask| {
                        followed.get(&task.task).is_none_or(|state| !state.open && !state.done)
                    };
                    let new: Vec<PlacedTask> = tasks.into_iter().filter(needs_stream).collect();
                    let open = followed.values().any(|state| state.open);
                    if finished && !open && new.is_empty() {
                        return Ok(());
                    }
                    self.out.remember_tasks(&new);
                    let mut requests = Vec::new();
                    for task in new {
                        let state = followed.entry(task.task).or_insert(FollowState {
                            next_ns: self.options.since_ns, open: true, done: false,
                        });
                        state.open = true;
                        requests.push((task, state.next_ns));
                    }
                    for source in self.open(requests, true).await {
                        tokio::spawn(forward(source, sender.clone()));
                    }
                }
            }
        }
    }
}

/// Forwards a source's lines until it ends.
async fn forward(mut source: Source, updates: mpsc::Sender<StreamUpdate>) {
    loop {
        let lines = Vec::from(std::mem::take(&mut source.waiting));
        if !lines.is_empty() && updates.send(StreamUpdate::Lines(lines)).await.is_err() {
            return;
        }
        let more = tokio::select! {
            more = source.next() => more,
            () = updates.closed() => return,
        };
        if !more && source.waiting.is_empty() {
            break;
        }
    }
    let _ = updates.send(StreamUpdate::End(source.tasks, source.failed.is_some())).await;
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_use_dockers_format() {
        let mut out = BytesMut::new();
        frame(&mut out, STDERR, b"hi\n");
        assert_eq!(&out[..], b"\x02\0\0\0\0\0\0\x03hi\n");
    }
}
