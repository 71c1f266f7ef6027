//! The HTTP client. It sends requests to one [`Host`], and turns the daemon's error responses into
//! errors.

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail};
use http::{Method, Request, StatusCode, header};
use http_body_util::{BodyExt as _, Full, combinators::UnsyncBoxBody};
use hyper::{
    body::{Bytes, Incoming},
    client::conn::http1,
    upgrade::Upgraded,
};
use hyper_util::rt::TokioIo;
use mesh_api::{API_VERSION, ErrorBody, ErrorCause};
use parking_lot::Mutex;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use crate::host::{Host, Transport};

/// A client of one daemon.
#[derive(Clone)]
pub(crate) struct Client {
    host: Arc<Host>,
    /// Connections to a remote host that are kept for reuse, because each new one costs a TLS
    /// handshake or an SSH login.
    pool: Arc<Mutex<Vec<Pooled>>>,
    /// Registry credentials, encoded for the `X-Registry-Auth` header.
    registry_auth: Option<String>,
    /// Whether requests name our version of the API, which an older Docker would refuse.
    is_versioned: bool,
}

/// A connection, and when its last response began.
type Pooled = (http1::SendRequest<Body>, Instant);

/// How long an idle connection stays in the pool. The daemon's idle timeout is twice as long.
const IDLE_MAX: Duration = Duration::from_secs(30);

/// A request body.
pub(crate) type Body = UnsyncBoxBody<Bytes, std::io::Error>;

/// An error response from the daemon.
#[derive(Debug)]
pub(crate) struct Refused {
    pub(crate) status: StatusCode,
    pub(crate) message: String,
    pub(crate) cause: Option<ErrorCause>,
}

impl std::fmt::Display for Refused {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Error response from daemon: {}", self.message)
    }
}

impl std::error::Error for Refused {}

/// The body argument for a request without a body.
pub(crate) const NO_BODY: Option<&()> = None;

/// The maximum number of attempts for an update that conflicts with concurrent updates.
const UPDATE_ATTEMPTS_MAX: u32 = 5;
/// The delay before retrying an update that conflicted with another client's update.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Whether an update was refused because the object had changed since it was read.
fn is_out_of_sequence(err: &anyhow::Error) -> bool {
    cause_of(err) == Some(ErrorCause::OutOfSequence)
}

/// Returns the error's cause, if the daemon refused the request and named a cause.
pub(crate) fn cause_of(err: &anyhow::Error) -> Option<ErrorCause> {
    err.downcast_ref::<Refused>()?.cause
}

/// Whether the daemon refused because there is no such object.
pub(crate) fn is_missing(err: &anyhow::Error) -> bool {
    err.downcast_ref::<Refused>().is_some_and(|refused| refused.status == StatusCode::NOT_FOUND)
}

/// Whether the daemon refused a request for its content, so that it certainly had no effect.
pub(crate) fn is_final(err: &anyhow::Error) -> bool {
    let status = err.downcast_ref::<Refused>().map(|refused| refused.status);
    status.is_some_and(|it| it.is_client_error() || it == StatusCode::NOT_IMPLEMENTED)
}

impl From<Host> for Client {
    fn from(host: Host) -> Self {
        Self { host: Arc::new(host), pool: Arc::default(), registry_auth: None, is_versioned: true }
    }
}

impl Client {
    /// Creates a client for `host`, or else for the daemon that the environment names.
    pub(crate) fn new(host: Option<&str>) -> Result<Self> {
        Host::choose(host, None).map(Self::from)
    }

    /// Creates a client for a Docker Engine of any version.
    pub(crate) fn of_docker(host: &str) -> Result<Self> {
        Ok(Self { is_versioned: false, ..Self::new(Some(host))? })
    }

    /// The daemon's address.
    pub(crate) fn host(&self) -> &Host {
        &self.host
    }

    /// The path of the daemon's socket, for commands that work only on its machine.
    pub(crate) fn socket(&self) -> Result<&Path> {
        let Transport::Unix(path) = &self.host.transport else {
            bail!("this command does not work through {}: run it on the node", self.host);
        };
        Ok(path)
    }

    /// Returns a client of the same daemon that sends registry credentials with each request.
    pub(crate) fn with_credentials(&self, registry_auth: String) -> Self {
        Self { registry_auth: Some(registry_auth), ..self.clone() }
    }

    /// Sends a `GET` request and deserializes the response.
    pub(crate) async fn get<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.call(Method::GET, path, NO_BODY).await
    }

    /// As [`Self::get`], but an object that does not exist is no error.
    pub(crate) async fn find<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        match self.get(path).await {
            Err(error) if is_missing(&error) => Ok(None),
            found => found.map(Some),
        }
    }

    /// Sends a `POST` request and deserializes the response.
    pub(crate) async fn post<T: DeserializeOwned>(
        &self,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T> {
        self.call(Method::POST, path, body).await
    }

    /// Sends a `POST` request and discards the response body.
    pub(crate) async fn post_unit(&self, path: &str, body: Option<&impl Serialize>) -> Result<()> {
        self.send(Method::POST, path, body).await.map(drop)
    }

    /// Reads the object at `path`, lets `edit` change its spec, and writes the spec back. Retries
    /// if another client changed the object in between. Returns the object's id and the daemon's
    /// response, which is null if it has no body.
    pub(crate) async fn modify(
        &self,
        kind: &str,
        path: &str,
        query: &str,
        edit: impl Fn(&mut Value) -> Result<()>,
    ) -> Result<(String, Value)> {
        let mut attempts = 0;
        loop {
            let mut object: Value = self.get(path).await?;
            let mut spec = object["Spec"].take();
            edit(&mut spec)?;
            let (Some(id), Some(version)) =
                (object["ID"].as_str(), object.pointer("/Version/Index").and_then(Value::as_u64))
            else {
                bail!(
                    "the daemon's response to {path} has no id or version: is meshd a different \
                     version?"
                )
            };
            let update = format!("{kind}/{id}/update?version={version}&{query}");
            attempts += 1;
            match self.send(Method::POST, &update, Some(&spec)).await {
                Ok(response) => {
                    return Ok((
                        id.to_owned(),
                        serde_json::from_slice(&response).unwrap_or_default(),
                    ));
                }
                Err(err) if attempts < UPDATE_ATTEMPTS_MAX && is_out_of_sequence(&err) => {
                    // Another client has just changed the object, and may make more changes. Wait
                    // briefly, so that the retry does not conflict again.
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                Err(err) => return Err(err),
            }
        }
    }

    /// Sends a `DELETE` request and discards the response body.
    pub(crate) async fn delete(&self, path: &str) -> Result<()> {
        self.send(Method::DELETE, path, NO_BODY).await.map(drop)
    }

    /// Sends a `DELETE` request and deserializes the response.
    pub(crate) async fn delete_json<T: DeserializeOwned>(&self, path: &str) -> Result<T> {
        self.call(Method::DELETE, path, NO_BODY).await
    }

    /// Streams both the request body and the response body, for large transfers.
    pub(crate) async fn transfer(
        &self,
        method: Method,
        path: &str,
        body: Body,
    ) -> Result<Incoming> {
        let request = self.builder(method, path);
        let response =
            self.exchange(request.body(body).context("cannot build the request")?).await?;
        self.success_body(response).await
    }

    async fn call<T: DeserializeOwned>(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<T> {
        let bytes = self.send(method, path, body).await?;
        serde_json::from_slice(&bytes).with_context(|| {
            format!("cannot parse the daemon's response to {path}: is meshd a different version?")
        })
    }

    /// Sends a request, and returns the bytes of its response.
    pub(crate) async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
    ) -> Result<Bytes> {
        let response = self.request(method, path, body, false).await?;
        let status = response.status();
        let bytes = response
            .into_body()
            .collect()
            .await
            .with_context(|| self.connection_error())?
            .to_bytes();
        if status.is_success() { Ok(bytes) } else { Err(refused(status, &bytes).into()) }
    }

    /// Sends a `GET` request and returns the response body as a stream.
    pub(crate) async fn stream(&self, path: &str) -> Result<Incoming> {
        Ok(self.stream_with_headers(path).await?.1)
    }

    /// Like [`Self::stream`], but also returns the response headers.
    pub(crate) async fn stream_with_headers(
        &self,
        path: &str,
    ) -> Result<(http::HeaderMap, Incoming)> {
        let response = self.request(Method::GET, path, NO_BODY, false).await?;
        Ok((response.headers().clone(), self.success_body(response).await?))
    }

    /// Sends a `POST` request and returns the response body as a stream.
    pub(crate) async fn post_stream(&self, path: &str, body: &impl Serialize) -> Result<Incoming> {
        let response = self.request(Method::POST, path, Some(body), false).await?;
        self.success_body(response).await
    }

    /// Returns the body of a successful response. Any other response becomes a [`Refused`] error.
    async fn success_body(&self, response: http::Response<Incoming>) -> Result<Incoming> {
        let status = response.status();
        if status.is_success() {
            return Ok(response.into_body());
        }
        let bytes = response
            .into_body()
            .collect()
            .await
            .with_context(|| self.connection_error())?
            .to_bytes();
        Err(refused(status, &bytes).into())
    }

    /// Sends a `POST` request that upgrades the connection to a raw two-way stream.
    pub(crate) async fn upgrade(
        &self,
        path: &str,
        body: &impl Serialize,
    ) -> Result<TokioIo<Upgraded>> {
        let response = self.request(Method::POST, path, Some(body), true).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let body =
                response.into_body().collect().await.with_context(|| self.connection_error())?;
            return Err(refused(status, &body.to_bytes()).into());
        }
        let upgraded =
            hyper::upgrade::on(response).await.with_context(|| self.connection_error())?;
        Ok(TokioIo::new(upgraded))
    }

    async fn request(
        &self,
        method: Method,
        path: &str,
        body: Option<&impl Serialize>,
        upgrade: bool,
    ) -> Result<http::Response<Incoming>> {
        let mut request = self.builder(method, path);
        if upgrade {
            request = request.header(header::CONNECTION, "Upgrade").header(header::UPGRADE, "tcp");
        }
        let bytes = match body {
            Some(body) => {
                request = request.header(header::CONTENT_TYPE, "application/json");
                serde_json::to_vec(body).context("cannot encode the request")?
            }
            None => Vec::new(),
        };
        let body = Full::new(Bytes::from(bytes)).map_err(|never| match never {}).boxed_unsync();
        self.exchange(request.body(body).context("cannot build the request")?).await
    }

    fn builder(&self, method: Method, path: &str) -> http::request::Builder {
        let (major, minor) = API_VERSION;
        let request = Request::builder()
            .method(method)
            .uri(if self.is_versioned { format!("/v{major}.{minor}{path}") } else { path.into() })
            .header(header::HOST, "mesh")
            .header(header::USER_AGENT, concat!("meshctl/", env!("CARGO_PKG_VERSION")));
        match &self.registry_auth {
            Some(registry_auth) => request.header("x-registry-auth", registry_auth),
            None => request,
        }
    }

    async fn exchange(&self, mut request: Request<Body>) -> Result<http::Response<Incoming>> {
        loop {
            let (mut sender, is_reused) = match self.take_idle() {
                Some(sender) => (sender, true),
                None => (self.connect().await?, false),
            };
            let mut error = match sender.try_send_request(request).await {
                Ok(response) => {
                    if !matches!(self.host.transport, Transport::Unix(_)) {
                        self.pool.lock().push((sender, Instant::now()));
                    }
                    return Ok(response);
                }
                Err(error) => error,
            };
            // hyper returns the request only if none of it was sent, so a retry cannot make the
            // daemon apply it twice.
            match error.take_message() {
                Some(unsent) if is_reused => request = unsent,
                _ => return Err(error.into_error()).with_context(|| self.connection_error()),
            }
        }
    }

    async fn connect(&self) -> Result<http1::SendRequest<Body>> {
        let stream = TokioIo::new(self.host.connect().await?);
        let (sender, connection) =
            http1::handshake(stream).await.with_context(|| self.connection_error())?;
        // Drive the connection until it closes. Its error is ignored here, because the pending
        // request fails too and reports it.
        tokio::spawn(async move { connection.with_upgrades().await.ok() });
        Ok(sender)
    }

    fn take_idle(&self) -> Option<http1::SendRequest<Body>> {
        let mut pool = self.pool.lock();
        pool.retain(|(sender, used)| !sender.is_closed() && used.elapsed() < IDLE_MAX);
        let idle = pool.iter().position(|(sender, _)| sender.is_ready())?;
        Some(pool.swap_remove(idle).0)
    }

    fn connection_error(&self) -> String {
        let hint = match self.host.transport {
            Transport::Login { .. } => " (is that its `login_addr`, and not its `api_addr`?)",
            _ => "",
        };
        format!("the connection to the daemon at {} broke{hint}", self.host)
    }
}

fn refused(status: StatusCode, body: &[u8]) -> Refused {
    let (cause, message) = serde_json::from_slice::<ErrorBody>(body).map_or_else(
        |_| (None, format!("{status}: {}", String::from_utf8_lossy(body).trim())),
        |body| (body.cause(), body.message),
    );
    Refused { status, message, cause }
}

/// Percent-encodes text for use in a path or a query (RFC 3986 section 2.1).
pub(crate) fn escape(text: &str) -> String {
    let mut out = String::with_capacity(text.len());
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~".contains(&byte) {
            out.push(char::from(byte));
        } else {
            out.push_str(&format!("%{byte:02X}"));
        }
    }
    out
}

/// Builds the query parameter `filters=…` from `--filter key=value` flags. Returns an empty string
/// if there are no flags.
pub(crate) fn filter_query(filters: &[String]) -> Result<String> {
    let mut map = std::collections::BTreeMap::<&str, Vec<&str>>::new();
    for filter in filters {
        let Some((key, value)) = filter.split_once('=') else {
            bail!(crate::usage::Usage(format!(
                "invalid argument \"{filter}\" for --filter: use key=value"
            )));
        };
        map.entry(key.trim()).or_default().push(value.trim());
    }
    if map.is_empty() {
        return Ok(String::new());
    }
    let json = serde_json::to_string(&map).context("cannot encode the filters")?;
    Ok(format!("filters={}", escape(&json)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_escaped() {
        assert_eq!(escape("web.1-a_b~"), "web.1-a_b~");
        assert_eq!(escape("a/b c?ä"), "a%2Fb%20c%3F%C3%A4");
    }

    #[test]
    fn filters_are_grouped_by_key() {
        let filters = ["name=a".to_owned(), "name=b".to_owned(), "label=x=y".to_owned()];
        let json = r#"{"label":["x=y"],"name":["a","b"]}"#;
        assert_eq!(filter_query(&filters).unwrap(), format!("filters={}", escape(json)));
        assert!(filter_query(&["name".to_owned()]).is_err());
    }
}
