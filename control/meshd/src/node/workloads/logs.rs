//! Relays the output of tasks. The task's node reads the log files and sends them to a
//! [`Listener`]. A manager passes the resulting RPC stream on to the API.

use std::time::Duration;

use mesh_agent::{AgentHandle, AgentView};
use mesh_executor::logs::{LogEntry, LogFilter, LogReader, MergedLogs};
use mesh_types::TaskId;
use tokio::sync::mpsc;

use crate::rpc::{
    frames::{FrameReader, FrameWriter},
    messages::{LOGS_TASKS_MAX, LogLine, LogsOutput, LogsRequest},
};

/// The amount of text in one message, in bytes.
const BATCH: usize = 64 << 10;
/// The interval between polls of followed log files.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The destination of tasks' log output: another node, or this node's API server.
pub(crate) trait Listener: Sync {
    /// Sends a message. Returns false if the receiver is gone.
    fn deliver(&self, output: LogsOutput) -> impl Future<Output = bool> + Send;

    /// Returns once the receiver is gone.
    fn disconnected(&self) -> impl Future<Output = ()> + Send;
}

impl Listener for FrameWriter<LogsOutput> {
    async fn deliver(&self, output: LogsOutput) -> bool {
        self.send(&output).await.is_ok()
    }

    async fn disconnected(&self) {
        self.closed().await;
    }
}

impl Listener for mpsc::Sender<LogsOutput> {
    async fn deliver(&self, output: LogsOutput) -> bool {
        self.send(output).await.is_ok()
    }

    async fn disconnected(&self) {
        self.closed().await;
    }
}

/// Sends the requested output of this node's tasks.
///
/// # Errors
/// A readable reason why the output cannot continue.
pub(crate) async fn serve(
    agent: &AgentHandle,
    request: &LogsRequest,
    output: &impl Listener,
) -> Result<(), String> {
    if request.tasks.len() > LOGS_TASKS_MAX {
        return Err(format!("output of at most {LOGS_TASKS_MAX} tasks can be read at a time"));
    }
    let mut files = Vec::new();
    for (task, since_ns) in &request.tasks {
        let (since_ns, tail) = (*since_ns, request.tail);
        let wanted = LogFilter { stdout: request.stdout, stderr: request.stderr, since_ns, tail };
        files.push((*task, agent.logs(*task), wanted));
    }
    let resumed = request.resumed;
    let mut logs = blocking(move || {
        let mut logs = MergedLogs::new();
        for (task, paths, wanted) in files {
            let reader = LogReader::open(paths, wanted)?;
            logs.add(task, if resumed { reader.resumed() } else { reader });
        }
        Ok(logs)
    })
    .await?;
    let mut caught_up = false;
    loop {
        // Check which tasks still run before reading their files. In the other order, a task could
        // write and exit in between, and its last output would be missed.
        let view = agent.snapshot();
        let read;
        (logs, read) = blocking(move || {
            let read = logs.read(BATCH)?;
            Ok((logs, read))
        })
        .await?;
        if !read.is_empty() {
            let lines = read.into_iter().map(line).collect();
            if !output.deliver(LogsOutput::Lines(lines)).await {
                return Ok(());
            }
            continue;
        }
        if !std::mem::replace(&mut caught_up, true) && !output.deliver(LogsOutput::Now).await {
            return Ok(());
        }
        logs.retain(|task| may_write(&view, task));
        if !request.follow || logs.is_empty() {
            return Ok(());
        }
        tokio::select! {
            () = tokio::time::sleep(POLL_INTERVAL) => {}
            () = output.disconnected() => return Ok(()),
        }
    }
}

/// Whether a task on this node has not ended yet, and so may still write to its log.
fn may_write(view: &AgentView, task: TaskId) -> bool {
    view.tasks.get(&task).is_some_and(|task| !task.status.state.is_final())
}

fn line((task, entry): (TaskId, LogEntry)) -> LogLine {
    let LogEntry { stderr, at_ns, text } = entry;
    LogLine { task, stderr, at_ns, text: text.into() }
}

/// Runs file IO on a blocking thread, so that a slow disk does not stall the runtime.
async fn blocking<T: Send + 'static>(
    work: impl FnOnce() -> std::io::Result<T> + Send + 'static,
) -> Result<T, String> {
    let done = tokio::task::spawn_blocking(work).await.map_err(std::io::Error::other).flatten();
    done.map_err(|error| format!("cannot read the task's output: {error}"))
}

/// Forwards the log messages that a task's node streams to this manager into a channel. If the
/// stream fails, the error is the channel's last message.
pub(crate) fn bridge(mut reader: FrameReader<LogsOutput>) -> mpsc::Receiver<LogsOutput> {
    let (sender, receiver) = mpsc::channel(4);
    tokio::spawn(async move {
        loop {
            let message = tokio::select! {
                message = reader.next() => message,
                // Returning drops `reader`, which tells the task's node to stop sending logs.
                () = sender.closed() => return,
            };
            let message = match message {
                Ok(Some(message)) => message,
                Ok(None) => return,
                Err(error) => LogsOutput::Failed(error.to_string()),
            };
            let last = matches!(message, LogsOutput::Failed(_));
            if sender.send(message).await.is_err() || last {
                return;
            }
        }
    });
    receiver
}
