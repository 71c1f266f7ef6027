//! Makes, serves and forwards gRPC calls on any byte stream.

use std::{convert::Infallible, future::ready};

use axum::{
    body::Body,
    extract::Request,
    http::{HeaderMap, HeaderValue, Method, StatusCode, Uri, header},
    response::{IntoResponse as _, Response},
};
use bytes::{Bytes, BytesMut};
use futures::{Stream, StreamExt as _, TryFutureExt as _, future::BoxFuture, stream};
use http_body_util::{BodyExt as _, Limited};
use hyper::{body::Incoming, client, rt, server, service::service_fn};
use hyper_util::rt::TokioExecutor;
use percent_encoding::{NON_ALPHANUMERIC, percent_decode, utf8_percent_encode};

use super::protobuf::Message;
use crate::error::ApiError;

const CONTENT_TYPE: &str = "application/grpc";
const STATUS_HEADER: &str = "grpc-status";
const MESSAGE_HEADER: &str = "grpc-message";
const OK: &str = "0";
const UNKNOWN: &str = "2";
const UNIMPLEMENTED: &str = "12";

/// A message begins with a flag for compression, and its length.
const PREFIX_BYTES: usize = 5;
/// BuildKit's own limit.
const MESSAGE_BYTES_MAX: usize = 16 << 20;
/// The trailers of a failed build contain its Dockerfile.
const HEADER_BYTES_MAX: u32 = 16 << 20;
/// Each target of a bake keeps a few calls open.
const CALLS_MAX: u32 = 4096;
/// This is many times a call's window, so that a slow transfer delays no health check.
const CONNECTION_WINDOW: u32 = 32 << 20;

pub(super) type Client = client::conn::http2::SendRequest<Body>;

pub(super) fn client_builder() -> client::conn::http2::Builder<TokioExecutor> {
    let mut builder = client::conn::http2::Builder::new(TokioExecutor::new());
    builder.max_header_list_size(HEADER_BYTES_MAX);
    builder.initial_connection_window_size(CONNECTION_WINDOW);
    builder
}

/// Answers calls until the connection ends.
pub(super) fn serve<F>(
    connection: impl rt::Read + rt::Write + Unpin + Send + 'static,
    answer: impl Fn(Request) -> F + Send + 'static,
) -> BoxFuture<'static, ()>
where
    F: Future<Output = Result<Response, ApiError>> + Send + 'static,
{
    let service = service_fn(move |call: Request<Incoming>| settle(answer(call.map(Body::new))));

    let mut builder = server::conn::http2::Builder::new(TokioExecutor::new());
    builder.max_header_list_size(HEADER_BYTES_MAX);
    builder.initial_connection_window_size(CONNECTION_WINDOW);
    builder.max_concurrent_streams(CALLS_MAX);
    builder.max_pending_accept_reset_streams(CALLS_MAX as usize);

    let served = builder.serve_connection(connection, service);
    Box::pin(served.unwrap_or_else(|error| tracing::debug!(%error, "a build's connection failed")))
}

/// Turns an error into the status of its call.
async fn settle(
    answer: impl Future<Output = Result<Response, ApiError>>,
) -> Result<Response, Infallible> {
    Ok(answer.await.unwrap_or_else(|error| {
        let text = utf8_percent_encode(&error.message, NON_ALPHANUMERIC).to_string();
        let headers = [("content-type", CONTENT_TYPE), (STATUS_HEADER, UNKNOWN)];
        (headers, [(MESSAGE_HEADER, text)], Body::empty()).into_response()
    }))
}

pub(super) fn asks_to_switch(headers: &HeaderMap) -> bool {
    headers.get(header::UPGRADE).is_some_and(|protocol| protocol == "h2c")
}

/// After this response, a connection of the API carries gRPC.
pub(super) fn switch() -> Response {
    let headers = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "h2c")];
    (StatusCode::SWITCHING_PROTOCOLS, headers).into_response()
}

pub(super) fn call(url: &'static str, body: Body) -> Request {
    let mut call = Request::new(body);
    *call.method_mut() = Method::POST;
    *call.uri_mut() = Uri::from_static(url);
    call.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(CONTENT_TYPE));
    call.headers_mut().insert(header::TE, HeaderValue::from_static("trailers"));
    call
}

pub(super) async fn send(mut client: Client, call: Request) -> Result<Response, ApiError> {
    let response = client.send_request(call).await.map_err(broken)?;
    Ok(response.map(Body::new))
}

/// The response of a call that has succeeded, with its message if it has one.
pub(super) fn success(message: Option<&[u8]>) -> Response {
    streamed(body_of(message))
}

/// The response of a call that succeeds after these messages.
pub(super) fn streamed(frames: Body) -> Response {
    let mut trailers = HeaderMap::new();
    trailers.insert(STATUS_HEADER, HeaderValue::from_static(OK));
    response(frames, trailers)
}

pub(super) fn body_of(message: Option<&[u8]>) -> Body {
    Body::from_stream(stream::iter(message.map(frame).map(Ok::<_, Infallible>)))
}

pub(super) fn response(frames: Body, trailers: HeaderMap) -> Response {
    let body = frames.with_trailers(ready(Some(Ok(trailers))));
    ([(header::CONTENT_TYPE, CONTENT_TYPE)], Body::new(body)).into_response()
}

/// Whether a response has its status in its headers, and so has no body.
pub(super) fn has_ended(response: &Response) -> bool {
    response.headers().contains_key(STATUS_HEADER)
}

pub(super) fn frame(message: &[u8]) -> Vec<u8> {
    let mut frame = vec![0];
    frame.extend(u32::try_from(message.len()).unwrap_or(u32::MAX).to_be_bytes());
    frame.extend_from_slice(message);
    frame
}

/// Reads a body of at most one message, and its trailers.
pub(super) async fn read(body: Body) -> Result<(Option<Bytes>, HeaderMap), ApiError> {
    let limited = Body::new(Limited::new(body, PREFIX_BYTES + MESSAGE_BYTES_MAX));
    let whole = limited.collect().await.map_err(broken)?;
    let trailers = whole.trailers().cloned().unwrap_or_default();
    let message = take_message(&mut BytesMut::from(whole.to_bytes()))?;
    Ok((message, trailers))
}

/// Reads the answer to a call that the peer need not serve. Any other failure is an error.
pub(super) async fn optional_answer(response: Response) -> Result<Option<Bytes>, ApiError> {
    let (parts, body) = response.into_parts();
    let (message, mut fields) = read(body).await?;
    fields.extend(parts.headers);

    match fields.get(STATUS_HEADER) {
        Some(status) if status == OK => message.map(Some).ok_or_else(malformed),
        Some(status) if status == UNIMPLEMENTED => Ok(None),
        _ => {
            let text = fields.get(MESSAGE_HEADER).map_or(&b"it failed"[..], HeaderValue::as_bytes);
            Err(ApiError::bad_request(percent_decode(text).decode_utf8_lossy()))
        }
    }
}

/// The bytes that a stream of messages carries, each in its first field.
pub(super) fn chunks(body: Body) -> impl Stream<Item = Result<Bytes, ApiError>> + Send {
    let start = (body.into_data_stream(), BytesMut::new());
    stream::try_unfold(start, |(mut body, mut buffer)| async move {
        loop {
            if let Some(message) = take_message(&mut buffer)? {
                let chunk = Message::parse(&message).ok_or_else(malformed)?.bytes(1);
                return Ok(Some((message.slice_ref(chunk), (body, buffer))));
            }

            match body.next().await {
                Some(data) => buffer.extend_from_slice(&data.map_err(broken)?),
                None if buffer.is_empty() => return Ok(None),
                None => return Err(malformed()),
            }
        }
    })
}

/// Takes the first message, once it is whole.
fn take_message(buffer: &mut BytesMut) -> Result<Option<Bytes>, ApiError> {
    let Some(&[compression, length @ ..]) = buffer.first_chunk::<PREFIX_BYTES>() else {
        return Ok(None);
    };

    let length = u32::from_be_bytes(length) as usize;
    if compression != 0 || length > MESSAGE_BYTES_MAX {
        return Err(malformed());
    }
    if buffer.len() < PREFIX_BYTES + length {
        return Ok(None);
    }

    Ok(Some(buffer.split_to(PREFIX_BYTES + length).freeze().slice(PREFIX_BYTES..)))
}

pub(super) fn malformed() -> ApiError {
    ApiError::bad_request("a gRPC message is malformed, compressed or too long")
}

pub(super) fn broken(error: impl std::fmt::Display) -> ApiError {
    ApiError::unavailable(format!("a connection of the build broke: {error}"))
}
