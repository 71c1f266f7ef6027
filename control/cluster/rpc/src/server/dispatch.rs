//! Serves one call: authorizes it, reads and decodes its body, and passes it to the handler.

use std::{future::ready, net::SocketAddr, sync::Arc, time::Duration};

use bytes::Bytes;
use futures::{StreamExt, stream::BoxStream};
use http::{Method, Request, Response, request::Parts};
use http_body_util::{BodyExt, Full, Limited, combinators::BoxBody};
use hyper::body::{Body as _, Incoming};
use mesh_pki::{Subject, tls::Peer};
use mesh_types::NodeId;
use serde::{Serialize, de::DeserializeOwned};
use tokio::{sync::Semaphore, time::timeout};

use super::{Answer, BODIES_KIB, Joiner, RpcHandler, invalid, tunnels::Tunnels};
use crate::{
    Call, Route, RpcError, RpcErrorKind,
    frames::{self, FRAME_LIMIT, FrameReader},
    messages::{ExecInput, LeaveRequest, ManagersRequest, SessionRequest, StatsRequest},
    pipe,
    session::UpdateBody,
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

    let (head, incoming) = request.into_parts();
    let body = UnreadBody { route, incoming, budget: bodies };
    let result = match peer {
        Peer::Joiner(key) => {
            let from = Joiner { public_key: key.clone(), remote };
            body.answer(|request| handler.join(from, request)).await
        }
        Peer::Node(from) => member_call(*from, remote, head, body, handler, tunnels).await,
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
        let denied = RpcError::new(RpcErrorKind::Denied, format!("{peer} may not call {path}"));
        return Err(RpcError { unknown_route, ..denied });
    };
    if let Peer::Node(subject) = peer {
        handler.vouch(*subject, route.policy().standing).await?;
    }
    Ok(route)
}

async fn member_call(
    from: Subject,
    remote: SocketAddr,
    head: Parts,
    body: UnreadBody<'_>,
    handler: Arc<dyn RpcHandler>,
    tunnels: Arc<Tunnels>,
) -> Result<Answer, RpcError> {
    let route = body.route;
    match route {
        Route::Join => {
            Err(RpcError::new(RpcErrorKind::Denied, "this node is already in the cluster"))
        }

        // These calls have one request and one answer.
        Route::Attachments => body.answer(|request| handler.attachments(from, request)).await,
        Route::Doctor => body.answer(|request| handler.doctor(from, request)).await,
        Route::Groups => body.answer(|request| handler.groups(from, request)).await,
        Route::Keys => body.answer(|request| handler.keys(from, request)).await,
        Route::Link => body.answer(|request| handler.link(from, request)).await,
        Route::Loads => body.answer(|request| handler.loads(from, request)).await,
        Route::Paths => body.answer(|request| handler.paths(from, request)).await,
        Route::Secrets => body.answer(|request| handler.secrets(from, request)).await,
        Route::Renew => body.answer(|request| handler.renew(from, request)).await,
        Route::Report => body.answer(|request| handler.report(from, request)).await,
        Route::RoutedCopy => body.answer(|request| handler.routed_copy(from, request)).await,
        Route::RoutedCover => body.answer(|request| handler.routed_cover(request)).await,
        Route::RoutedResets => body.answer(|request| handler.routed_resets(from, request)).await,
        Route::Outgoing => body.answer(|request| handler.outgoing(from, request)).await,
        Route::OutgoingTask => body.answer(|request| handler.outgoing_task(request)).await,
        Route::TakeOver => body.answer(|request| handler.take_over(from, request)).await,
        Route::Usage => body.answer(|request| handler.usage(from, request)).await,
        Route::Audit => body.answer(|request| handler.audit(request)).await,
        Route::ImageFacts => body.answer(|request| handler.image_facts(request)).await,
        Route::ImagePermit => body.answer(|request| handler.image_permit(request)).await,
        Route::Trace => body.answer(|request| handler.trace(request)).await,
        Route::Traffic => body.answer(|request| handler.traffic(request)).await,
        Route::Volume => body.answer(|request| handler.volume(request)).await,
        Route::Recovery => body.answer(|request| ready(handler.recovery(request))).await,
        Route::Neighbour => {
            let remote = remote.ip().to_canonical();
            body.answer(|request| handler.neighbour(from, remote, request)).await
        }
        Route::Leave => respond::<LeaveRequest>(&handler.leave(from).await?),
        Route::Managers => respond::<ManagersRequest>(&handler.managers()?),
        Route::Stats => match decode(&body.read().await?) {
            Ok(revision) => respond::<StatsRequest>(&handler.held_ports(from, revision).await?),
            // A request for the counters has no fields.
            Err(_) => respond::<StatsRequest>(&handler.stats(from).await?),
        },

        // Other crates encode the bodies of these calls.
        Route::Raft(kind) => handler.raft(from, kind, body.read().await?).await.map(bytes),
        Route::AntiEntropy => handler.anti_entropy(from, body.read().await?).await.map(bytes),
        Route::VolumeRecords => handler.volume_records(from, body.read().await?).await.map(bytes),

        // These calls stream.
        Route::Tunnel(call) => {
            tunnels.serve(call, from, Request::from_parts(head, body.incoming), &*handler).await
        }
        Route::VolumeWork => {
            let (outgoing, answer) = frames::bytes();
            handler.volume_work(pipe::join(outgoing, body.incoming))?;
            Ok(Response::new(BoxBody::new(answer)))
        }
        Route::VolumeFetch => {
            let (outgoing, answer) = frames::bytes();
            handler.volume_fetch(from, pipe::join(outgoing, body.incoming))?;
            Ok(Response::new(BoxBody::new(answer)))
        }
        Route::Session => {
            let request = decode(&body.read().await?)?;
            let request = SessionRequest { seen: Some(remote.ip()), ..request };
            let updates = handler.encoded_session(from, request).await?;
            Ok(Response::new(BoxBody::new(UpdateBody::new(updates))))
        }
        Route::TaskApi => {
            let request = decode(&body.read().await?)?;
            Ok(streamed(handler.task_api(from, request).await?, from.node, route))
        }
        Route::Image => {
            let request = decode(&body.read().await?)?;
            Ok(streamed(handler.image(from, request).await?, from.node, route))
        }
        Route::Connections => {
            let request = decode(&body.read().await?)?;
            Ok(streamed(handler.connections(request).await?, from.node, route))
        }
        Route::Logs => {
            let request = decode(&body.read().await?)?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move { handler.logs(from, request, writer).await });
            Ok(Response::new(BoxBody::new(body)))
        }
        Route::Exec => {
            let (request, input) = body.first_message().await?;
            let (writer, body) = frames::channel();
            tokio::spawn(async move { handler.exec(from, request, input, writer).await });
            Ok(Response::new(BoxBody::new(body)))
        }
        Route::TaskSocket => {
            let (request, input) = body.first_message().await?;
            let (writer, body) = frames::channel();
            handler.task_socket(request, input, writer)?;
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

/// A request body that has not been read yet.
struct UnreadBody<'a> {
    route: Route,
    incoming: Incoming,
    /// Limits how many KiB of bodies the connection may buffer.
    budget: &'a Semaphore,
}

impl UnreadBody<'_> {
    /// Passes the request to `handle`, which must give the answer that the table of calls names.
    async fn answer<C, F>(self, handle: impl FnOnce(C) -> F) -> Result<Answer, RpcError>
    where
        C: Call + DeserializeOwned,
        F: Future<Output = Result<C::Answer, RpcError>>,
    {
        debug_assert_eq!(self.route, C::ROUTE);
        let request = decode(&self.read().await?)?;
        respond::<C>(&handle(request).await?)
    }

    /// Reads the request that precedes a stream of input.
    async fn first_message<T: DeserializeOwned>(
        self,
    ) -> Result<(T, FrameReader<ExecInput>), RpcError> {
        let mut reader = FrameReader::<T>::new(self.incoming, self.route.body_limit());
        let request = timeout(BODY_TIMEOUT, reader.next()).await;
        let request = request
            .map_err(|_| invalid("timed out waiting for the request"))?
            .map_err(invalid)?
            .ok_or_else(|| invalid("the stream ended before the request"))?;
        Ok((request, reader.then()))
    }

    async fn read(self) -> Result<Bytes, RpcError> {
        let Self { route, incoming, budget } = self;
        let limit = route.body_limit().min(u32::MAX as usize);
        let (budget_kib, transfer_time) = match route {
            Route::Raft(_) => {
                let size =
                    usize::try_from(incoming.size_hint().lower()).unwrap_or(limit).min(limit);
                (0, mesh_raft::transfer_time(size))
            }
            _ => (u32::try_from(limit >> 10).unwrap_or(u32::MAX).min(BODIES_KIB), Duration::ZERO),
        };

        let collected = timeout(BODY_TIMEOUT + transfer_time, async {
            // Acquiring cannot fail, because the semaphore is never closed.
            let _permit = budget.acquire_many(budget_kib).await;
            Limited::new(incoming, limit).collect().await
        });
        let collected = collected.await;
        let collected =
            collected.map_err(|_| invalid(format!("{route}: timed out reading the body")))?;
        Ok(collected.map_err(|e| invalid(format!("{route}: {e}")))?.to_bytes())
    }
}

fn decode<T: DeserializeOwned>(body: &[u8]) -> Result<T, RpcError> {
    rmp_serde::from_slice(body).map_err(invalid)
}

fn respond<C: Call>(message: &C::Answer) -> Result<Answer, RpcError> {
    let body = rmp_serde::to_vec_named(message);
    let body = body.map_err(|e| RpcError::new(RpcErrorKind::Internal, e))?;
    Ok(bytes(body.into()))
}

fn bytes(body: Bytes) -> Answer {
    Response::new(BoxBody::new(Full::new(body)))
}

fn refuse(error: &RpcError) -> Answer {
    // Encoding cannot fail, because the error has only plain fields.
    let body = rmp_serde::to_vec_named(error).unwrap_or_default();
    let mut answer = bytes(body.into());
    *answer.status_mut() = error.status();
    answer
}

const _: () = assert!(FRAME_LIMIT < u32::MAX as usize);
