//! Passes a task's API requests to the managers. The requests are read-only, so each may be
//! retried.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{
    StreamExt as _,
    stream::{self, BoxStream},
};
use http::{HeaderValue, Request, Response, StatusCode, header::CONTENT_TYPE, response};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::{Frame, Incoming};
use mesh_api::ErrorBody;
use mesh_server::ApiError;
use mesh_types::{ServiceId, TaskId};
use parking_lot::Mutex;
use tokio::{
    sync::mpsc,
    time::{Instant, sleep, timeout},
};

use crate::{
    node::{
        base::{
            calls::candidates,
            shares::{Place, Shares},
        },
        state::Node,
    },
    rpc::{
        CallError, Route, RpcClient, RpcErrorKind,
        frames::FrameReader,
        task_api::{TaskApiOutput, TaskApiRequest},
    },
};

/// The maximum number of open requests of one service.
const REQUESTS_MAX: usize = 240;
/// What it leaves to the others. The sum is the HTTP/2 stream limit of a connection to a manager.
const REQUESTS_RESERVE: usize = 16;
/// How long a manager may take to accept a request before the next manager is tried.
const CALL_TIMEOUT: Duration = Duration::from_secs(4);
/// How long a request is retried. This outlasts an election.
const RETRY_FOR: Duration = Duration::from_secs(10);
const RETRY_PAUSE: Duration = Duration::from_millis(250);
/// A response is aborted if its task does not read it for this long. Unread data would otherwise
/// fill the HTTP/2 flow control window that all tasks of the node share.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);

type Body = StreamBody<BoxStream<'static, io::Result<Frame<Bytes>>>>;
/// A response's status and headers, and a reader for the rest of the response.
type Opened = (response::Builder, FrameReader<TaskApiOutput>);

/// Answers the requests of all tasks of this node.
pub(super) struct Forwarder {
    node: Arc<Node>,
    requests: Shares<Option<ServiceId>>,
    /// The manager that answered last. It is tried first, since a dead manager costs a timeout.
    preferred: Mutex<Option<SocketAddr>>,
}

impl Forwarder {
    pub(super) fn new(node: Arc<Node>) -> Self {
        let requests = Shares::with_reserve(REQUESTS_MAX, REQUESTS_RESERVE);
        Self { node, requests, preferred: Mutex::default() }
    }

    pub(super) async fn respond(&self, task: TaskId, request: Request<Incoming>) -> Response<Body> {
        let (head, mut body) = request.into_parts();
        // Read and discard the body first. Otherwise a client that is still sending would see a
        // broken pipe instead of the refusal.
        let discard = async { while let Some(Ok(_)) = body.frame().await {} };
        let _ = timeout(STALL_TIMEOUT, discard).await;
        let target = head.uri.path_and_query().map_or("/", |it| it.as_str()).to_owned();
        let request = TaskApiRequest { task, method: head.method.to_string(), target };
        self.forward(&request).await.unwrap_or_else(error_response)
    }

    async fn forward(&self, request: &TaskApiRequest) -> Result<Response<Body>, ApiError> {
        let permit = self.requests.try_take(&self.service_of(request.task)).ok_or_else(|| {
            ApiError::unavailable(format!(
                "this node's tasks may have {REQUESTS_MAX} requests open on their read-only \
                 sockets, and this service has used up its share: close some"
            ))
        })?;
        let deadline = Instant::now() + RETRY_FOR;
        let may_retry = |error: &ApiError| {
            error.status == StatusCode::SERVICE_UNAVAILABLE && Instant::now() < deadline
        };
        let (head, parts) = loop {
            match self.ask_managers(request).await {
                Err(error) if may_retry(&error) => sleep(RETRY_PAUSE).await,
                opened => break opened?,
            }
        };
        let invalid = |error| ApiError::internal(format!("a manager's answer is invalid: {error}"));
        head.body(body(read_ahead(parts, permit))).map_err(invalid)
    }

    fn service_of(&self, task: TaskId) -> Option<ServiceId> {
        let view = self.node.member().ok()?.agent.snapshot();
        Some(view.get(task)?.assignment.service)
    }

    async fn ask_managers(&self, request: &TaskApiRequest) -> Result<Opened, ApiError> {
        let (client, mut managers) = {
            let member = self.node.member()?;
            let managers = candidates(&member.settings.borrow().managers, member.identity().node);
            (member.client.clone(), managers)
        };
        let preferred = *self.preferred.lock();
        managers.sort_by_key(|manager| Some(*manager) != preferred);
        let mut why = "none is known".to_owned();
        for manager in managers {
            match ask(&client, manager, request).await {
                Ok(opened) => {
                    *self.preferred.lock() = Some(manager);
                    return Ok(opened);
                }
                Err(CallError::Refused(error)) if error.kind == RpcErrorKind::Denied => {
                    return Err(ApiError::new(StatusCode::FORBIDDEN, error.message));
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(ApiError::unavailable(format!(
            "no manager answers the read-only socket ({why}): run `meshctl status` on this node"
        )))
    }
}

async fn ask(
    client: &RpcClient,
    address: SocketAddr,
    request: &TaskApiRequest,
) -> Result<Opened, CallError> {
    let broken = |why| CallError::Broken { route: Route::TaskApi, address, why };
    let mut parts = client.task_api(address, request, CALL_TIMEOUT).await?;
    // Wait for the response without a timeout, because some API routes query every node and can be
    // slow. If the manager dies meanwhile, the connection's keepalive pings fail and end the wait.
    let first = parts.next().await.map_err(|error| broken(error.to_string()))?;
    let Some(TaskApiOutput::Head { status, headers }) = first else {
        return Err(broken("the manager sent no response".to_owned()));
    };
    let head = Response::builder().status(status);
    Ok((headers.iter().fold(head, |head, (name, value)| head.header(name, &value[..])), parts))
}

/// Reads the manager's response into a channel in the background. If the requesting container stops
/// reading for [`STALL_TIMEOUT`], the response is abandoned, which frees `permit` for other
/// requests.
fn read_ahead(
    mut parts: FrameReader<TaskApiOutput>,
    permit: Place<Option<ServiceId>>,
) -> mpsc::Receiver<TaskApiOutput> {
    let (sender, receiver) = mpsc::channel(2);
    tokio::spawn(async move {
        let copy = async {
            while let Ok(Some(part)) = parts.next().await {
                if sender.send_timeout(part, STALL_TIMEOUT).await.is_err() {
                    break;
                }
            }
        };
        tokio::select! {
            () = copy => {}
            () = sender.closed() => {}
        }
        drop(permit);
    });
    receiver
}

/// Builds a response's body from its parts. A truncated body ends with an error, so that the client
/// cannot mistake it for a complete one.
fn body(mut parts: mpsc::Receiver<TaskApiOutput>) -> Body {
    let frames = stream::poll_fn(move |context| {
        parts.poll_recv(context).map(|part| match part {
            Some(TaskApiOutput::Data(data)) => Some(Ok(Frame::data(data))),
            Some(TaskApiOutput::End) => None,
            Some(TaskApiOutput::Head { .. }) | None => {
                Some(Err(io::ErrorKind::UnexpectedEof.into()))
            }
        })
    });
    StreamBody::new(frames.fuse().boxed())
}

fn error_response(error: ApiError) -> Response<Body> {
    let ApiError { status, message, cause, .. } = error;
    let json = serde_json::to_vec(&ErrorBody { message, cause }).map_err(io::Error::from);
    let frames = stream::iter([json.map(|json| Frame::data(Bytes::from(json)))]);
    let mut response = Response::new(StreamBody::new(frames.boxed()));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("application/json"));
    response
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    #[tokio::test]
    async fn a_truncated_response_ends_with_an_error() {
        for is_complete in [true, false] {
            let (sender, parts) = mpsc::channel(2);
            sender.send(TaskApiOutput::Data("[]".into())).await.unwrap();
            if is_complete {
                sender.send(TaskApiOutput::End).await.unwrap();
            }
            drop(sender);
            let read = BodyExt::collect(body(parts)).await.ok().map(|all| all.to_bytes());
            assert_eq!(read, is_complete.then(|| Bytes::from("[]")));
        }
    }
}
