//! Serves one call: authorizes it, reads and decodes its body, and passes it to the handler.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use http::{Method, Request, Response, StatusCode};
use http_body_util::{BodyExt, Full, Limited, combinators::BoxBody};
use hyper::body::{Body as _, Incoming};
use mesh_pki::{Subject, tls::Peer};
use mesh_types::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::Semaphore, time::timeout};

use super::{Answer, BODIES_KIB, Joiner, RpcHandler, invalid, tunnels::Tunnels};
use crate::{
    Route, RpcError, RpcErrorKind,
    frames::{self, FRAME_LIMIT, FrameReader},
    messages::{ExecRequest, SessionRequest},
    pipe,
};

/// A request body must arrive within this time.
const BODY_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) async fn serve(
    request: Request<Incoming>,
    peer: &Peer,
    remote: SocketAddr,
    handler: Arc<dyn RpcHandler>,
    bodies: &Semaphore,
    tunnels: Arc<Tunnels>,
) -> Answer {
    let path = request.uri().path();
    let parsed = Route::parse(path).filter(|_| request.method() == Method::POST);
    let route = match authorize(parsed, path, peer, &*handler).await {
        Ok(route) => route,
        Err(error) => {
            let refusals = handler.refusals();
            let permanent = matches!(error.kind, RpcErrorKind::Denied | RpcErrorKind::NotFound);
            if permanent && refusals.count(&refusals.calls) {
                tracing::warn!(
                    %peer, address = %remote, route = path, %error,
                    "a call was refused"
                );
            }
            return refuse(&error);
        }
    };
    let result = match peer {
        Peer::Joiner(key) => {
            let from = Joiner { public_key: key.clone(), remote };
            joiner_call(route, from, (request.into_body(), bodies), &*handler).await
        }
        Peer::Node(subject) => {
            member_call(route, (*subject, remote), (request, bodies), handler, tunnels).await
        }
    };
    result.unwrap_or_else(|error| {
        tracing::debug!(%peer, %route, %error, "a call failed");
        refuse(&error)
    })
}

/// Checks a call against its route's policy.
async fn authorize(
    route: Option<Route>,
    path: &str,
    peer: &Peer,
    handler: &dyn RpcHandler,
) -> Result<Route, RpcError> {
    let unknown_route = Some(route.is_none());
    let Some(route) = route.filter(|route| route.policy().caller.is(peer)) else {
        // Do not change this text: managers of earlier releases recognise the error by it.
        let denied = RpcError::new(RpcErrorKind::Denied, format!("{peer} may not call {path}"));
        return Err(RpcError { unknown_route, ..denied });
    };
    if let Peer::Node(subject) = peer {
        handler.vouch(*subject, route.policy().standing).await?;
    }
    Ok(route)
}

async fn joiner_call(
    route: Route,
    from: Joiner,
    body: UnreadBody<'_>,
    handler: &dyn RpcHandler,
) -> Result<Answer, RpcError> {
    let request = decode(&read(body, route).await?)?;
    respond(&handler.join(from, request).await?)
}

async fn member_call(
    route: Route,
    (from, remote): (Subject, SocketAddr),
    (request, bodies): (Request<Incoming>, &Semaphore),
    handler: Arc<dyn RpcHandler>,
    tunnels: Arc<Tunnels>,
) -> Result<Answer, RpcError> {
    let (head, body) = request.into_parts();
    let body: UnreadBody<'_> = (body, bodies);
    match route {
        Route::Tunnel(call) => {
            tunnels.serve(call, from, Request::from_parts(head, body.0), &*handler).await
        }
        Route::Neighbour => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.neighbour(from, remote.ip().to_canonical(), request).await?)
        }
        Route::Join => {
            Err(RpcError::new(RpcErrorKind::Denied, "this node is already in the cluster"))
        }
        Route::Raft(kind) => {
            let body = read(body, route).await?;
            Ok(bytes(StatusCode::OK, handler.raft(from, kind, body).await?))
        }
        Route::AntiEntropy => {
            let body = read(body, route).await?;
            Ok(bytes(StatusCode::OK, handler.anti_entropy(from, body).await?))
        }
        Route::Keys => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.keys(from, request).await?)
        }
        Route::Payloads => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.payloads(from, request).await?)
        }
        Route::TaskApi => {
            let request = decode(&read(body, route).await?)?;
            Ok(streamed(handler.task_api(from, request).await?, from.node, route))
        }
        Route::Attachments => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.attachments(from, request).await?)
        }
        Route::Recovery => respond(&handler.recovery(decode(&read(body, route).await?)?)?),
        Route::Managers => respond(&handler.managers()?),
        Route::Stats => match decode(&read(body, route).await?) {
            Ok(revision) => respond(&handler.held_ports(from, revision).await?),
            // A request for the counters has no fields.
            Err(_) => respond(&handler.stats(from).await?),
        },
        Route::Paths => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.paths(from, request).await?)
        }
        Route::Loads => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.loads(from, request).await?)
        }
        Route::Groups => respond(&handler.groups(from, decode(&read(body, route).await?)?).await?),
        Route::TakeOver => {
            respond(&handler.take_over(from, decode(&read(body, route).await?)?).await?)
        }
        Route::ImageFacts => {
            respond(&handler.image_facts(decode(&read(body, route).await?)?).await?)
        }
        Route::ImagePermit => {
            respond(&handler.image_permit(decode(&read(body, route).await?)?).await?)
        }
        Route::Image => {
            let request = decode(&read(body, route).await?)?;
            Ok(streamed(handler.image(from, request).await?, from.node, route))
        }
        Route::Volume => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.volume(request).await?)
        }
        Route::VolumeWork => {
            let (outgoing, answer) = frames::bytes();
            handler.volume_work(pipe::join(outgoing, body.0))?;
            Ok(Response::new(BoxBody::new(answer)))
        }
        Route::VolumeFetch => {
            let (outgoing, answer) = frames::bytes();
            handler.volume_fetch(from, pipe::join(outgoing, body.0))?;
            Ok(Response::new(BoxBody::new(answer)))
        }
        Route::VolumeRecords => {
            let body = read(body, route).await?;
            Ok(bytes(StatusCode::OK, handler.volume_records(from, body).await?))
        }
        Route::Doctor => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.doctor(from, request).await?)
        }
        Route::Link => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.link(from, request).await?)
        }
        Route::Usage => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.usage(from, request).await?)
        }
        Route::Trace => respond(&handler.trace(decode(&read(body, route).await?)?).await?),
        Route::Leave => respond(&handler.leave(from).await?),
        Route::Report => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.report(from, request).await?)
        }
        Route::Session => {
            let request = decode(&read(body, route).await?)?;
            let request = SessionRequest { seen: Some(remote.ip()), ..request };
            Ok(streamed(handler.session(from, request).await?, from.node, route))
        }
        Route::Audit => respond(&handler.audit(decode(&read(body, route).await?)?).await?),
        Route::Traffic => respond(&handler.traffic(decode(&read(body, route).await?)?).await?),
        Route::Connections => {
            let request = decode(&read(body, route).await?)?;
            Ok(streamed(handler.connections(request).await?, from.node, route))
        }
        Route::Renew => {
            let request = decode(&read(body, route).await?)?;
            respond(&handler.renew(from, request).await?)
        }
        Route::Logs => {
            let request = decode(&read(body, route).await?)?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move { handler.logs(from, request, writer).await });
            Ok(Response::new(BoxBody::new(body)))
        }
        Route::Exec => {
            let mut reader = FrameReader::<ExecRequest>::new(body.0, route.body_limit());
            let request = timeout(BODY_TIMEOUT, reader.next()).await;
            let request = request
                .map_err(|_| invalid("timed out waiting for the request"))?
                .map_err(invalid)?
                .ok_or_else(|| invalid("the stream ended before the request"))?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move {
                handler.exec(from, request, reader.then(), writer).await;
            });
            Ok(Response::new(BoxBody::new(body)))
        }
    }
}

/// Responds with a stream of messages, and drops the stream when the caller disconnects.
fn streamed<T: Serialize + Send + Sync + 'static>(
    mut messages: BoxStream<'static, T>,
    node: NodeId,
    route: Route,
) -> Answer {
    let (writer, body) = frames::channel();
    tokio::spawn(async move {
        loop {
            let message = tokio::select! {
                message = messages.next() => message,
                () = writer.closed() => break,
            };
            let Some(message) = message else { break };
            if let Err(error) = writer.send(&message).await {
                tracing::debug!(%node, %route, %error, "a stream ended");
                break;
            }
        }
    });
    Response::new(BoxBody::new(body))
}

/// A request body that has not been read yet, and the semaphore that limits how many KiB of bodies
/// its connection may buffer.
type UnreadBody<'a> = (Incoming, &'a Semaphore);

async fn read((body, bodies): UnreadBody<'_>, route: Route) -> Result<Bytes, RpcError> {
    let limit = route.body_limit().min(u32::MAX as usize);
    let (budget_kib, transfer_time) = match route {
        Route::Raft(_) => {
            let size = usize::try_from(body.size_hint().lower()).unwrap_or(limit).min(limit);
            (0, mesh_raft::transfer_time(size))
        }
        _ => (u32::try_from(limit >> 10).unwrap_or(u32::MAX).min(BODIES_KIB), Duration::ZERO),
    };
    let collected = timeout(BODY_TIMEOUT + transfer_time, async {
        // Acquiring cannot fail, because the semaphore is never closed.
        let _permit = bodies.acquire_many(budget_kib).await;
        Limited::new(body, limit).collect().await
    });
    let collected = collected.await;
    let collected =
        collected.map_err(|_| invalid(format!("{route}: timed out reading the body")))?;
    Ok(collected.map_err(|e| invalid(format!("{route}: {e}")))?.to_bytes())
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, RpcError> {
    rmp_serde::from_slice(body).map_err(invalid)
}

fn respond<T: Serialize>(message: &T) -> Result<Answer, RpcError> {
    let body = rmp_serde::to_vec_named(message);
    let body = body.map_err(|e| RpcError::new(RpcErrorKind::Internal, e))?;
    Ok(bytes(StatusCode::OK, body.into()))
}

fn bytes(status: StatusCode, body: Bytes) -> Answer {
    let mut answer = Response::new(BoxBody::new(Full::new(body)));
    *answer.status_mut() = status;
    answer
}

fn refuse(error: &RpcError) -> Answer {
    // Encoding cannot fail, because the error has only plain fields.
    let body = rmp_serde::to_vec_named(error).unwrap_or_default();
    bytes(error.status(), body.into())
}

const _: () = assert!(FRAME_LIMIT < u32::MAX as usize);
