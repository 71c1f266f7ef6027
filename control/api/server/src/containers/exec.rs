//! Exec instances: a client creates one, starts it, and afterwards asks for its exit status.

use std::{collections::VecDeque, sync::Arc};

use axum::{
    Extension, Json,
    body::Body as HttpBody,
    extract::{FromRequest as _, Path, Request, State},
    http::StatusCode,
    response::{IntoResponse, Response},
};
use mesh_api as api;
use mesh_types::{TaskId, task::TaskAssignment};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use super::{
    detach::DetachKeys,
    events::record_event,
    lookup::find,
    stream::{Connection, StreamOptions, relay},
};
use crate::{
    error::ApiError,
    node_api::{
        ExecInput, ExecOutput, ExecRequest, ExecSession, TerminalSize, containers::Containers,
    },
    request::{Body, Params},
    shared::Shared,
};

/// How many exec instances are remembered, including those that have ended.
const EXECS_MAX: usize = 256;
/// The maximum size of a command and its environment, in bytes. It is a little below the shim's own
/// limit.
const COMMAND_MAX: usize = 200 << 10;

/// The exit status of a process that got SIGKILL.
const KILLED: i32 = 137;

/// The exec instances, oldest first. They live only in the daemon's memory: a restart of the daemon
/// forgets them, and ends the running commands.
#[derive(Default)]
pub(crate) struct Execs(Mutex<VecDeque<Arc<Exec>>>);

struct Exec {
    id: String,
    task: TaskAssignment,
    config: api::ExecCreate,
    state: Mutex<ExecState>,
}

/// The current state of an exec instance.
#[derive(Default)]
struct ExecState {
    phase: Phase,
    pid: Option<u32>,
    size: TerminalSize,
    /// The process's input, while it runs.
    input: Option<mpsc::Sender<ExecInput>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
enum Phase {
    #[default]
    Created,
    Running,
    Ended(i32),
}

impl Execs {
    /// Adds an instance. If the list is full, the oldest instance that is not running is dropped.
    fn add(&self, exec: Exec) -> Result<(), ApiError> {
        let mut all = self.0.lock();
        if all.len() >= EXECS_MAX {
            let idle = all.iter().position(|exec| exec.state.lock().phase != Phase::Running);
            let full = || {
                ApiError::unavailable(format!(
                    "{EXECS_MAX} exec commands are already running on this node"
                ))
            };
            all.remove(idle.ok_or_else(full)?);
        }
        all.push_back(Arc::new(exec));
        Ok(())
    }

    fn find(&self, id: &str) -> Result<Arc<Exec>, ApiError> {
        let found = self.0.lock().iter().find(|exec| exec.id == id).cloned();
        found.ok_or_else(|| ApiError::not_found(format!("No such exec instance: {id}")))
    }

    /// Returns the name of the container that an exec instance belongs to.
    pub(crate) fn container_name(&self, id: &str) -> Option<String> {
        self.find(id).ok().map(|exec| exec.task.name.clone())
    }

    /// Returns the ids of the exec instances that are running in a container.
    pub(super) fn running_in(&self, task: TaskId) -> Vec<String> {
        let all = self.0.lock();
        let in_task = all.iter().filter(|exec| exec.task.id == task);
        let running = in_task.filter(|exec| exec.state.lock().phase == Phase::Running);
        running.map(|exec| exec.id.clone()).collect()
    }
}

/// Converts a terminal size from Docker's order, which is rows and then columns.
fn size([rows, columns]: [u16; 2]) -> TerminalSize {
    TerminalSize { columns, rows }
}

/// `POST /containers/{id}/exec`.
pub(crate) async fn create(
    State(node_api): State<Shared>,
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
    body: Body,
) -> Result<Response, ApiError> {
    let config: api::ExecCreate = body.parse()?;
    if config.cmd.first().is_none_or(String::is_empty) {
        return Err(ApiError::bad_request("No exec command specified"));
    }
    DetachKeys::parse(&config.detach_keys)?;
    let length: usize = config.cmd.iter().chain(&config.env).map(String::len).sum();
    if length > COMMAND_MAX {
        return Err(ApiError::bad_request(format!(
            "the command and its environment total {length} bytes: at most {COMMAND_MAX} are \
             allowed"
        )));
    }
    let (_, container) = find(&node_api, &id).await?;
    if config.privileged && !container.assignment.spec.container.host_access.privileged {
        return Err(ApiError::not_implemented(
            "a command with more privileges than its container \
                                              (--privileged)",
        ));
    }
    container.check_responsive()?;
    if !container.runs() {
        return Err(not_running(&container.task().container_id()));
    }
    let id = format!("{:032x}{:032x}", node_api.fresh_id(), node_api.fresh_id());
    let state = ExecState {
        size: config.console_size.map(size).unwrap_or_default(),
        ..ExecState::default()
    };
    let exec =
        Exec { id: id.clone(), task: container.assignment, config, state: Mutex::new(state) };
    let (task, command) = (exec.task.clone(), exec.command());
    execs.add(exec)?;
    record_event(&node_api, &task, format!("exec_create: {command}"), [("execID", id.clone())]);
    Ok((StatusCode::CREATED, Json(api::ExecCreated { id })).into_response())
}

fn not_running(container: &str) -> ApiError {
    ApiError::conflict(format!("container {container} is not running"))
}

/// A guard for a started exec instance. Dropping it marks the instance as killed if it has not
/// ended.
struct Running(Arc<Exec>);

impl Drop for Running {
    fn drop(&mut self) {
        let mut state = self.0.state.lock();
        if state.phase == Phase::Running {
            (state.phase, state.input) = (Phase::Ended(KILLED), None);
        }
    }
}

/// `POST /exec/{id}/start`.
pub(crate) async fn start(
    State(node_api): State<Shared>,
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
    mut request: Request,
) -> Result<Response, ApiError> {
    let connection = Connection::from_request(&mut request);
    let body = Body::from_request(request, &()).await?;
    let start_config: api::ExecStart = body.parse()?;
    let chooses_framing = body.value()?.get("Tty").is_some();
    let exec = execs.find(&id)?;
    let containers =
        node_api.containers().ok_or_else(|| not_running(&exec.task.id.container_id()))?;
    {
        let mut state = exec.state.lock();
        match state.phase {
            Phase::Created => state.phase = Phase::Running,
            Phase::Running => {
                return Err(ApiError::conflict(format!("exec command {id} is already running")));
            }
            Phase::Ended(_) => {
                return Err(ApiError::conflict(format!("exec command {id} has already run")));
            }
        }
        if let Some(console_size) = start_config.console_size {
            state.size = size(console_size);
        }
    }
    let running = Running(exec);
    if start_config.detach {
        let (started_tx, started_rx) = oneshot::channel();
        // Spawn a tokio task, so that the command continues if the client disconnects.
        tokio::spawn(async move {
            let exec = &running.0;
            let session = match exec.run(&*containers).await {
                Ok(session) => session,
                Err(error) => return drop(started_tx.send(Err(error))),
            };
            let _ = started_tx.send(Ok(()));
            let (sink, _) = tokio::io::duplex(1);
            exec.record_event(&node_api, format!("exec_start: {}", exec.command()));
            relay(sink.into(), session, StreamOptions::default(), |last| exec.record_exit(last))
                .await;
            exec.record_event(&node_api, "exec_die".to_owned());
        });
        started_rx.await.map_err(|_| ApiError::internal("the command was abandoned"))??;
        return Ok(HttpBody::empty().into_response());
    }
    let config = &running.0.config;
    let options = StreamOptions {
        stdin: config.attach_stdin && connection.has_input(),
        stdout: config.attach_stdout,
        stderr: config.attach_stderr,
        // As in Docker, the start request may ask for multiplexed output (`Tty: false`) even though
        // the exec was created with a terminal.
        tty: if chooses_framing { start_config.tty } else { config.tty },
        ends_with_client: false,
        detach_keys: config.tty.then_some(DetachKeys::parse(&config.detach_keys)?),
    };
    Ok(connection.begin(options.tty, move |stream| async move {
        let exec = &running.0;
        // The HTTP status has already been sent, so errors from here on are reported in the output
        // stream.
        let session = match exec.run(&*containers).await {
            Ok(session) => session,
            Err(error) => failed_session(&error),
        };
        exec.record_event(&node_api, format!("exec_start: {}", exec.command()));
        relay(stream, session, options, |last| exec.record_exit(last)).await;
        exec.record_event(&node_api, "exec_die".to_owned());
    }))
}

/// Converts an error of [`Containers::exec`], whose status is 400 only if a file is missing.
fn not_started(error: &ApiError) -> ExecOutput {
    match error.status {
        StatusCode::BAD_REQUEST => ExecOutput::NotFound(error.message.clone()),
        _ => ExecOutput::Failed(error.message.clone()),
    }
}

/// A session that only reports why its command could not start.
fn failed_session(error: &ApiError) -> ExecSession {
    let ((input, _), (outputs, output)) = (mpsc::channel(1), mpsc::channel(1));
    // This cannot fail, because the new channel has room for one item.
    let _ = outputs.try_send(not_started(error));
    ExecSession { input, output }
}

impl Exec {
    fn command(&self) -> String {
        self.config.cmd.join(" ")
    }

    /// Records an event about this instance.
    fn record_event(&self, node_api: &Shared, action: String) {
        let id = ("execID", self.id.clone());
        match self.state.lock().phase {
            Phase::Ended(code) => {
                record_event(node_api, &self.task, action, [id, ("exitCode", code.to_string())]);
            }
            Phase::Created | Phase::Running => record_event(node_api, &self.task, action, [id]),
        }
    }

    /// Starts the command in the container.
    async fn run(&self, containers: &dyn Containers) -> Result<ExecSession, ApiError> {
        let config = &self.config;
        let non_empty = |text: &String| (!text.is_empty()).then(|| text.clone());
        let size = self.state.lock().size;
        let request = ExecRequest {
            argv: config.cmd.clone(),
            env: config.env.clone(),
            dir: non_empty(&config.working_dir),
            user: non_empty(&config.user),
            tty: config.tty.then_some(size),
        };
        match containers.exec_with_pid(self.task.id, request).await {
            Ok((pid, session)) => {
                let mut state = self.state.lock();
                (state.pid, state.input) = (pid, Some(session.input.clone()));
                // The terminal may have been resized while the command started.
                if config.tty && state.size != size {
                    let _ = session.input.try_send(ExecInput::Resize(state.size));
                }
                Ok(session)
            }
            Err(error) => {
                self.record_exit(&not_started(&error));
                Err(error)
            }
        }
    }

    fn record_exit(&self, last: &ExecOutput) {
        let mut state = self.state.lock();
        state.phase = Phase::Ended(last.status());
        state.input = None;
    }
}

/// `GET /exec/{id}/json`.
pub(crate) async fn inspect(
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
) -> Result<Json<api::Exec>, ApiError> {
    let exec = execs.find(&id)?;
    let (phase, config) = (exec.state.lock().phase, &exec.config);
    let (program, arguments) = config.cmd.split_first().unzip();
    Ok(Json(api::Exec {
        id,
        running: phase == Phase::Running,
        exit_code: match phase {
            Phase::Ended(code) => Some(code),
            Phase::Created | Phase::Running => None,
        },
        process_config: api::ExecProcess {
            tty: config.tty,
            entrypoint: program.cloned().unwrap_or_default(),
            arguments: arguments.unwrap_or_default().to_vec(),
            privileged: config.privileged,
            user: config.user.clone(),
        },
        open_stdin: config.attach_stdin,
        open_stderr: config.attach_stderr,
        open_stdout: config.attach_stdout,
        can_remove: false,
        container_id: exec.task.id.container_id(),
        detach_keys: config.detach_keys.clone(),
        pid: exec.state.lock().pid.unwrap_or_default(),
    }))
}

/// Parses the terminal size of a resize request.
pub(super) fn requested_size(params: &Params) -> Result<TerminalSize, ApiError> {
    let number = |key: &str, name: &str| {
        let text = params.text(key);
        text.parse().map_err(|_| {
            ApiError::bad_request(format!("invalid resize {name} {text:?}: invalid syntax"))
        })
    };
    Ok(TerminalSize { rows: number("h", "height")?, columns: number("w", "width")? })
}

/// `POST /exec/{id}/resize`.
pub(crate) async fn resize(
    Extension(execs): Extension<Arc<Execs>>,
    Path(id): Path<String>,
    params: Params,
) -> Result<(), ApiError> {
    let size = requested_size(&params)?;
    let exec = execs.find(&id)?;
    let input = {
        let mut state = exec.state.lock();
        if matches!(state.phase, Phase::Ended(_)) {
            return Err(ApiError::conflict(format!("exec command {id} has already run")));
        }
        state.size = size;
        state.input.clone()
    };
    if let Some(input) = input.filter(|_| exec.config.tty) {
        // The send fails if the command ended meanwhile, and then there is no terminal to resize.
        let _ = input.send(ExecInput::Resize(size)).await;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn exec(number: usize, phase: Phase) -> Exec {
        let state = Mutex::new(ExecState { phase, ..ExecState::default() });
        let task = mesh_types::fixtures::assignment(1, Default::default());
        Exec { id: number.to_string(), task, config: api::ExecCreate::default(), state }
    }

    #[test]
    fn a_dropped_exec_no_longer_counts_as_running() {
        let execs = Execs::default();
        execs.add(exec(0, Phase::Running)).unwrap();
        drop(Running(execs.find("0").unwrap()));
        assert!(execs.running_in(TaskId::from_bits(1)).is_empty());
        execs.add(exec(1, Phase::Ended(3))).unwrap();
        let ended = execs.find("1").unwrap();
        drop(Running(Arc::clone(&ended)));
        assert_eq!(ended.state.lock().phase, Phase::Ended(3));
    }

    #[test]
    fn running_execs_are_never_evicted() {
        let execs = Execs::default();
        execs.add(exec(0, Phase::Running)).unwrap();
        for number in 1..=EXECS_MAX {
            execs.add(exec(number, Phase::Ended(0))).unwrap();
        }
        assert!(execs.find("0").is_ok() && execs.find("1").is_err() && execs.find("2").is_ok());
        assert_eq!(execs.running_in(TaskId::from_bits(1)), ["0"]);
        for number in 0..EXECS_MAX - 1 {
            execs.add(exec(EXECS_MAX + number, Phase::Running)).unwrap();
        }
        assert!(execs.add(exec(9999, Phase::Created)).is_err());
    }
}
