//! `POST /containers/{id}/attach`: the standard streams of a container's main process.

use axum::{
    extract::{Path, Request, State},
    response::Response,
};
use jiff::Timestamp;
use mesh_types::output::{LogsOutput, LogsRequest};
use tokio::sync::mpsc;

use super::{
    detach::DetachKeys,
    events::record_event,
    lookup::find,
    stream::{Connection, StreamOptions, relay},
};
use crate::{
    error::ApiError,
    node_api::{ExecOutput, ExecSession},
    request::Params,
    shared::Shared,
};

/// `POST /containers/{id}/attach`.
///
/// The response is sent only after the streams are attached. `docker run` starts the container as
/// soon as it has the response, so the first output could otherwise be lost.
pub(crate) async fn attach(
    State(node_api): State<Shared>,
    Path(id): Path<String>,
    params: Params,
    mut request: Request,
) -> Result<Response, ApiError> {
    let connection = Connection::from_request(&mut request);
    let (containers, container) = find(&node_api, &id).await?;
    container.check_responsive()?;
    let (task, tty) = (container.task(), container.assignment.spec.container.tty);
    let (streams, stdout, stderr) =
        (params.flag("stream"), params.flag("stdout"), params.flag("stderr"));
    let stdin = streams && params.flag("stdin") && connection.has_input();
    let detach_keys = tty.then_some(DetachKeys::parse(params.text("detachKeys"))?);
    let mut session = match container.lifecycle(&*containers) {
        _ if !streams => finished_session(),
        Some(lifecycle) => lifecycle.attach(task, stdin).await?,
        None if container.runs() => containers.attach(task).await?,
        None => {
            return Err(ApiError::conflict(format!(
                "container {} is not running: you cannot attach to a stopped container",
                task.container_id()
            )));
        }
    };
    if params.flag("logs") && container.started_ms.is_some() {
        let tasks = vec![(task, i64::MIN)];
        let history =
            LogsRequest { tasks, tail: None, stdout, stderr, follow: false, resumed: false };
        session.output = after_logs(containers.logs(history), session.output);
    }
    record_event(&node_api, &container.assignment, "attach", []);
    let options = StreamOptions { stdin, stdout, stderr, tty, ends_with_client: true, detach_keys };
    Ok(connection.begin(tty, move |stream| relay(stream, session, options, |_| {})))
}

/// Returns a session that ends at once, for an attach request that gets no live output.
fn finished_session() -> ExecSession {
    let ((input, _), (outputs, output)) = (mpsc::channel(1), mpsc::channel(1));
    // This cannot fail, because the new channel has room for one item.
    let _ = outputs.try_send(ExecOutput::Exit(0));
    ExecSession { input, output }
}

/// Sends the lines that were logged until now, and then the live output.
fn after_logs(
    mut logs: mpsc::Receiver<LogsOutput>,
    mut live: mpsc::Receiver<ExecOutput>,
) -> mpsc::Receiver<ExecOutput> {
    let now_ns = Timestamp::now().as_nanosecond();
    let (sender, receiver) = mpsc::channel(8);
    tokio::spawn(async move {
        let forward = async {
            // As in Docker, a log that cannot be read does not prevent the live output.
            while let Some(LogsOutput::Lines(lines)) = logs.recv().await {
                for line in lines.into_iter().filter(|line| i128::from(line.at_ns) <= now_ns) {
                    let stream = if line.stderr { ExecOutput::Stderr } else { ExecOutput::Stdout };
                    sender.send(stream(line.text)).await.ok()?;
                }
            }
            while let Some(item) = live.recv().await {
                sender.send(item).await.ok()?;
            }
            Some(())
        };
        tokio::select! {
            _ = forward => {}
            () = sender.closed() => {}
        }
    });
    receiver
}
