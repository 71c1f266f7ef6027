//! Requests to one repository with one set of credentials: failover between endpoints,
//! authentication, redirects and resumable downloads.

use std::{
    sync::atomic::{AtomicUsize, Ordering},
    time::Duration,
};

use bytes::{Bytes, BytesMut};
use http::{
    HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri,
    header::{
        ACCEPT, AUTHORIZATION, CONTENT_LENGTH, CONTENT_TYPE, LOCATION, PROXY_AUTHORIZATION, RANGE,
        USER_AGENT, WWW_AUTHENTICATE,
    },
};
use http_body_util::BodyExt as _;
use hyper::body::{Body as _, Incoming};
use jiff::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::{
    sync::watch,
    time::{Instant, timeout},
};

use super::{
    Body, Registry, RegistryError,
    auth::{Challenge, TokenRequest, TokenResponse, basic, bearer},
    connect::{login_error, refuses_login},
    endpoint::Endpoint,
    error::{cause, error_message},
    full_body,
    manifest::{Blob, MEDIA_TYPES, Manifest},
    proxy::is_https,
    retry::{Retries, retry_after},
};
use crate::{Config, Credentials, Digest, Progress, Reference};

/// The size limit of a manifest. Registries enforce the same limit.
const MANIFEST_BYTES_MAX: usize = 4 << 20;
/// The size limit of an image's configuration. Even configurations with thousands of build steps
/// are far smaller.
const CONFIG_BYTES_MAX: usize = 8 << 20;
const ERROR_BYTES_MAX: usize = 64 << 10;
const TOKEN_BYTES_MAX: usize = 64 << 10;
const REDIRECTS_MAX: usize = 5;

pub(crate) struct Repository<'a> {
    pub(super) registry: &'a Registry,
    pub(super) name: &'a Reference,
    credentials: &'a Credentials,
    pub(super) endpoints: Vec<Endpoint>,
    /// The index of the endpoint that succeeded last. Requests start there and skip the earlier
    /// endpoints, which have failed.
    pub(super) first: AtomicUsize,
    /// The `Authorization` header for each endpoint, once it is known.
    authorizations: Mutex<Vec<Option<HeaderValue>>>,
    pub(super) retries: Retries,
}

/// A manifest, both as received and parsed.
pub(crate) struct FetchedManifest {
    pub(crate) digest: Digest,
    pub(crate) json: Bytes,
    pub(crate) media_type: String,
    pub(crate) manifest: Manifest,
}

#[derive(Default)]
pub(super) struct ApiCall {
    pub(super) method: Method,
    /// The path after the repository's name. It is empty for a login.
    pub(super) path: String,
    pub(super) accept: &'static str,
    /// The offset of the first byte to request.
    pub(super) from: u64,
    /// The media type and the body to send.
    pub(super) content: Option<(String, Bytes)>,
}

impl ApiCall {
    fn writes(&self) -> bool {
        !matches!(self.method, Method::GET | Method::HEAD)
    }
}

/// A response, and the host that sent it.
pub(super) struct Reply {
    pub(super) host: String,
    pub(super) response: Response<Incoming>,
}

impl<'a> Repository<'a> {
    pub(super) fn new(
        registry: &'a Registry,
        name: &'a Reference,
        credentials: &'a Credentials,
        mirrors: bool,
    ) -> Self {
        let mut endpoints = registry.endpoints.for_registry(name.registry());
        endpoints.retain(|endpoint| mirrors || !endpoint.mirror);
        let initial = |endpoint: &Endpoint| match credentials {
            Credentials::RegistryToken(token) if !endpoint.mirror => bearer(token),
            _ => None,
        };
        let authorizations = Mutex::new(endpoints.iter().map(initial).collect());
        let (first, retries) = (AtomicUsize::new(0), registry.retries.clone());
        Self { registry, name, credentials, endpoints, first, authorizations, retries }
    }

    /// Shortens the retries so that a request fails within seconds. Use it when a user waits
    /// without seeing any progress.
    pub(super) fn with_brief_retries(mut self) -> Self {
        self.retries.shorten();
        self
    }

    /// Makes requests report to `progress` while they wait for a retry.
    pub(crate) fn with_progress(mut self, progress: &watch::Sender<Progress>) -> Self {
        self.retries.report_to(progress);
        self
    }

    /// Resolves the tag to a digest. This tries a HEAD request first, because many registries count
    /// a GET of the manifest as a pull.
    pub(crate) async fn digest_of_tag(&self) -> Result<Digest, RegistryError> {
        self.retrying(|| self.digest_of_tag_once()).await
    }

    async fn digest_of_tag_once(&self) -> Result<Digest, RegistryError> {
        let call = ApiCall { method: Method::HEAD, ..self.manifest_call(None) };
        let header = match self.request_once(&call).await {
            Ok(reply) => reply.response.headers().get("docker-content-digest").cloned(),
            Err(error @ RegistryError::TooMany { .. }) => return Err(error),
            Err(error) if error.retry_after().is_some() => return Err(error),
            // A response to HEAD has no body to explain the error, so fall back to GET.
            Err(error) if error.is_response() => None,
            Err(error) => return Err(error),
        };
        match header.and_then(|digest| digest.to_str().ok()?.parse().ok()) {
            Some(digest) => Ok(digest),
            None => Ok(self.manifest_once(None).await?.digest),
        }
    }

    /// Fetches a manifest by digest, or by the reference's tag if `digest` is `None`.
    pub(crate) async fn manifest(
        &self,
        digest: Option<Digest>,
    ) -> Result<FetchedManifest, RegistryError> {
        self.retrying(|| self.manifest_once(digest)).await
    }

    async fn manifest_once(
        &self,
        digest: Option<Digest>,
    ) -> Result<FetchedManifest, RegistryError> {
        let Reply { host, response } = self.request_once(&self.manifest_call(digest)).await?;
        let media_type = response.headers().get(CONTENT_TYPE).and_then(|v| v.to_str().ok());
        let media_type = media_type.unwrap_or_default().to_owned();
        let json = self.read(&host, response, MANIFEST_BYTES_MAX).await?;
        let found = Digest::of(&json);
        if let Some(wanted) = digest.filter(|wanted| *wanted != found) {
            return Err(RegistryError::Digest { host, wanted });
        }
        let manifest = Manifest::parse(&json);
        let name = self.name.to_string();
        let manifest = manifest.map_err(|source| RegistryError::Manifest { name, source })?;
        Ok(FetchedManifest { digest: found, json, media_type, manifest })
    }

    fn manifest_call(&self, digest: Option<Digest>) -> ApiCall {
        let tag = || self.name.tag().unwrap_or("latest").to_owned();
        let reference = digest.map_or_else(tag, |digest| digest.to_string());
        let path = format!("manifests/{reference}");
        ApiCall { path, accept: MEDIA_TYPES, ..ApiCall::default() }
    }

    /// Fetches and verifies the configuration of an image.
    pub(crate) async fn config(&self, blob: &Blob) -> Result<Config, RegistryError> {
        let Reply { host, response } = self.request(&blob_call(blob, 0)).await?;
        let json = self.read(&host, response, CONFIG_BYTES_MAX).await?;
        if Digest::of(&json) != blob.digest {
            return Err(RegistryError::Digest { host, wanted: blob.digest });
        }
        let unusable = |reason: String| RegistryError::Answer { host, reason };
        let json = match String::from_utf8(json.into()) {
            Ok(json) => json,
            Err(error) => return Err(unusable(error.to_string())),
        };
        Config::parse(json).map_err(|error| unusable(error.to_string()))
    }

    /// Prepares the download of a blob, starting at byte offset `from`.
    pub(crate) fn download<'b>(&'b self, blob: &'b Blob, from: u64) -> Download<'b> {
        Download { repository: self, blob, offset: from, body: None, skip: 0, failures: 0 }
    }

    /// Sends a request, with retries after transient errors.
    pub(super) async fn request(&self, call: &ApiCall) -> Result<Reply, RegistryError> {
        self.retrying(|| self.request_once(call)).await
    }

    /// Repeats an attempt after transient errors.
    async fn retrying<T, F>(&self, attempt: impl Fn() -> F) -> Result<T, RegistryError>
    where
        F: Future<Output = Result<T, RegistryError>>,
    {
        let mut retries = 0;
        loop {
            let began = Instant::now();
            let error = match attempt().await {
                Err(error) if error.is_transient() => error,
                result => return result,
            };
            // Do not retry after a timeout: the caller has waited long enough.
            if !error.is_response() && began.elapsed() >= self.registry.read_timeout {
                return Err(error);
            }
            self.retries.wait(retries, error).await?;
            retries += 1;
        }
    }

    /// Tries the endpoints in order, without retries.
    pub(super) async fn request_once(&self, call: &ApiCall) -> Result<Reply, RegistryError> {
        let mut worst = None;
        for (index, endpoint) in
            self.endpoints.iter().enumerate().skip(self.first.load(Ordering::Relaxed))
        {
            let error = match self.request_endpoint(index, call).await {
                Ok(response) => {
                    self.first.store(index, Ordering::Relaxed);
                    return Ok(Reply { host: endpoint.host.clone(), response });
                }
                Err(error) if error.is_response() && !endpoint.mirror => return Err(error),
                Err(error) => error,
            };
            tracing::debug!(address = endpoint.base, %error, "registry endpoint failed");
            worst = Some(match worst {
                Some(before) if self.endpoints[0].mirror => error.merge(before),
                // Without mirrors, all endpoints are the same registry, reached with or without
                // TLS. So the latest error is enough, and the errors are not merged.
                _ => error,
            });
        }
        // The fallback is never used: there is always at least one endpoint, so `worst` is set.
        Err(worst.unwrap_or_else(|| self.unusable("it has no address")))
    }

    async fn request_endpoint(
        &self,
        index: usize,
        call: &ApiCall,
    ) -> Result<Response<Incoming>, RegistryError> {
        let endpoint = &self.endpoints[index];
        // An empty path means a login, whose URL names no repository.
        let uri = match &call.path[..] {
            "" => format!("{}/v2/", endpoint.base),
            path => format!("{}/v2/{}/{path}", endpoint.base, self.name.repository()),
        };
        let cached = self.authorizations()[index].clone();
        let mut response = self.send(endpoint, &uri, call, cached.as_ref()).await?;
        if response.status() == StatusCode::UNAUTHORIZED {
            // Authorise again even if a token was cached: tokens expire within minutes, so a long
            // pull needs several.
            let authorization = self.authorize(endpoint, call, response.headers()).await?;
            if authorization.is_some() {
                response = self.send(endpoint, &uri, call, authorization.as_ref()).await?;
                self.authorizations()[index] = authorization;
            }
        }
        if response.status().is_success() {
            return Ok(response);
        }
        Err(self.response_error(endpoint, call, response).await)
    }

    pub(super) fn authorizations(&self) -> MutexGuard<'_, Vec<Option<HeaderValue>>> {
        self.authorizations.lock()
    }

    /// Sends a request and follows redirects.
    async fn send(
        &self,
        endpoint: &Endpoint,
        uri: &str,
        call: &ApiCall,
        authorization: Option<&HeaderValue>,
    ) -> Result<Response<Incoming>, RegistryError> {
        let mut uri = uri.parse::<Uri>().map_err(|error| self.unusable(&error.to_string()))?;
        let (mut authorization, mut cross_origin) = (authorization, false);
        for _ in 0..=REDIRECTS_MAX {
            let mut request = Request::builder().method(call.method.clone()).uri(uri.clone());
            request = request.header(ACCEPT, call.accept);
            if call.from > 0 {
                request = request.header(RANGE, format!("bytes={}-", call.from));
            }
            if let Some(authorization) = authorization {
                request = request.header(AUTHORIZATION, authorization);
            }
            let body = match &call.content {
                Some((media_type, content)) => {
                    request = request.header(CONTENT_TYPE, media_type);
                    full_body(content.clone())
                }
                None => full_body(Bytes::new()),
            };
            let mut response = self.exchange(endpoint, request, body).await?;
            if cross_origin {
                // A redirect led to another origin, which must not get the registry's credentials.
                // Remove its `WWW-Authenticate` header, which could name a token server to which we
                // would send them.
                response.headers_mut().remove(WWW_AUTHENTICATE);
            }
            let location =
                response.headers().get(LOCATION).filter(|_| response.status().is_redirection());
            let Some(location) = location else { return Ok(response) };
            let next = location.to_str().ok().and_then(|location| resolve_location(&uri, location));
            let Some(next) = next else {
                return Err(self.unusable("it redirects without a valid location"));
            };
            if !same_origin(&next, &uri) {
                (authorization, cross_origin) = (None, true);
            }
            uri = next;
        }
        Err(self.unusable("it redirects too many times"))
    }

    async fn exchange(
        &self,
        endpoint: &Endpoint,
        request: http::request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>, RegistryError> {
        let limit = self.registry.read_timeout;
        let exchanged =
            timeout(limit, self.exchange_without_timeout(endpoint, request, body)).await;
        exchanged.unwrap_or_else(|_| Err(timeout_error(endpoint.host.clone(), limit)))
    }

    /// Like [`Self::exchange`], for callers that apply their own timeout.
    pub(super) async fn exchange_without_timeout(
        &self,
        endpoint: &Endpoint,
        request: http::request::Builder,
        body: Body,
    ) -> Result<Response<Incoming>, RegistryError> {
        let agent = concat!("mesh/", env!("CARGO_PKG_VERSION"));
        let request = request.header(USER_AGENT, agent).body(body);
        let mut request = request.map_err(|error| self.unusable(&error.to_string()))?;
        if !request.method().is_safe() && request.body().is_end_stream() {
            // hyper omits `Content-Length` for an empty body, and Google's registry then answers
            // 411.
            request.headers_mut().insert(CONTENT_LENGTH, HeaderValue::from_static("0"));
        }
        // Add `Proxy-Authorization` only to plain HTTP requests. HTTPS requests are tunnelled, so
        // the header would reach the registry. An invalid proxy URL is ignored here, because the
        // connector reports it.
        let proxy = self.registry.connector.proxies.for_target(request.uri()).unwrap_or_default();
        let forwarder = proxy.filter(|_| !is_https(request.uri()));
        if let Some(authorization) = forwarder.and_then(|proxy| proxy.authorization.clone()) {
            request.headers_mut().insert(PROXY_AUTHORIZATION, authorization);
        }
        let host = endpoint.host.clone();
        match (self.registry.client(endpoint)?.request(request).await, forwarder) {
            (Ok(reply), Some(proxy)) if refuses_login(reply.status(), reply.headers()) => {
                Err(RegistryError::Unreachable { host, reason: login_error(proxy) })
            }
            (Ok(response), _) => Ok(response),
            (Err(error), _) if error.is_connect() => {
                Err(RegistryError::Unreachable { host, reason: cause(&error) })
            }
            (Err(error), _) => Err(RegistryError::Broken { host, reason: cause(&error) }),
        }
    }

    /// Returns the `Authorization` header with which to retry after a 401, fetching a token if
    /// needed. Returns `None` if there is nothing to try.
    pub(super) async fn authorize(
        &self,
        endpoint: &Endpoint,
        call: &ApiCall,
        headers: &HeaderMap,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let anonymous = Credentials::Anonymous;
        let credentials = if endpoint.mirror { &anonymous } else { self.credentials };
        let (realm, service, scope) = match Challenge::from_headers(headers) {
            Some(Challenge::Bearer { realm, service, scope }) => (realm, service, scope),
            Some(Challenge::Basic) => return Ok(basic(credentials)),
            None => return Ok(None),
        };
        if endpoint.verified && !realm.starts_with("https://") {
            return Err(self.unusable("its token server would receive passwords in clear text"));
        }
        let scope = scope.unwrap_or_else(|| match &call.path[..] {
            "" => String::new(),
            _ => format!("repository:{}:pull", self.name.repository()),
        });
        let token = TokenRequest::new(&realm, &service, &scope, credentials);
        let mut request = Request::builder().uri(token.uri);
        if let Some(authorization) = token.authorization {
            request = request.header(AUTHORIZATION, authorization);
        }
        if token.form.is_some() {
            request = request.method(Method::POST);
            request = request.header(CONTENT_TYPE, "application/x-www-form-urlencoded");
        }
        let form = full_body(token.form.unwrap_or_default());
        let response = self.exchange(endpoint, request, form).await?;
        if !response.status().is_success() {
            return Err(self.response_error(endpoint, call, response).await);
        }
        let body = self.read(&endpoint.host, response, TOKEN_BYTES_MAX).await?;
        let token =
            serde_json::from_slice::<TokenResponse>(&body).ok().and_then(TokenResponse::header);
        token.map(Some).ok_or_else(|| self.unusable("its token server returned no token"))
    }

    /// Converts an unsuccessful response into an error.
    pub(super) async fn response_error(
        &self,
        endpoint: &Endpoint,
        call: &ApiCall,
        response: Response<Incoming>,
    ) -> RegistryError {
        let (status, host) = (response.status(), endpoint.host.clone());
        let wait = retry_after(response.headers(), Timestamp::now());
        let body = self.read(&host, response, ERROR_BYTES_MAX).await.unwrap_or_default();
        let reply_text = error_message(status, &body);
        match status {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if call.path.is_empty() => {
                RegistryError::Login { host, said: reply_text }
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN if call.writes() => {
                RegistryError::Closed { name: self.name.familiar_name(), host, said: reply_text }
            }
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                RegistryError::Denied { name: self.name.familiar_name(), host, said: reply_text }
            }
            StatusCode::NOT_FOUND => {
                RegistryError::NotFound { name: self.name.to_string(), host, said: reply_text }
            }
            StatusCode::TOO_MANY_REQUESTS => {
                RegistryError::TooMany { host, said: reply_text, wait }
            }
            _ => RegistryError::Status {
                host,
                status,
                path: call.path.clone(),
                said: reply_text,
                wait,
            },
        }
    }

    /// Reads a whole body of at most `max` bytes.
    async fn read(
        &self,
        host: &str,
        response: Response<Incoming>,
        max: usize,
    ) -> Result<Bytes, RegistryError> {
        let mut body = response.into_body();
        let read_all = async {
            let mut bytes = BytesMut::new();
            while let Some(frame) = body.frame().await {
                let frame = frame.map_err(|error| broken(host, &cause(&error)))?;
                let data = frame.into_data().unwrap_or_default();
                if bytes.len() + data.len() > max {
                    let reason = format!("it is longer than {max} bytes");
                    return Err(RegistryError::Answer { host: host.to_owned(), reason });
                }
                bytes.extend_from_slice(&data);
            }
            Ok(bytes.freeze())
        };
        let limit = self.registry.read_timeout;
        timeout(limit, read_all)
            .await
            .unwrap_or_else(|_| Err(timeout_error(host.to_owned(), limit)))
    }

    pub(super) fn unusable(&self, reason: &str) -> RegistryError {
        let (host, reason) = (self.name.registry().to_owned(), reason.to_owned());
        RegistryError::Answer { host, reason }
    }
}

fn broken(host: &str, reason: &str) -> RegistryError {
    RegistryError::Broken { host: host.to_owned(), reason: reason.to_owned() }
}

pub(super) fn timeout_error(host: String, limit: Duration) -> RegistryError {
    RegistryError::Broken { host, reason: format!("no data for {} s", limit.as_secs_f32()) }
}

pub(super) fn blob_call(blob: &Blob, from: u64) -> ApiCall {
    let path = format!("blobs/{}", blob.digest);
    ApiCall { path, accept: "*/*", from, ..ApiCall::default() }
}

/// Whether two URLs have the same origin, and so may share credentials. The scheme must match too,
/// so that a redirect from HTTPS to HTTP cannot expose them in clear text.
pub(super) fn same_origin(a: &Uri, b: &Uri) -> bool {
    a.scheme() == b.scheme() && a.authority() == b.authority()
}

/// Resolves a `Location` header, which may be an absolute URL or a path on the same host.
pub(super) fn resolve_location(from: &Uri, location: &str) -> Option<Uri> {
    if location.starts_with('/') && !location.starts_with("//") {
        let (scheme, authority) = (from.scheme_str()?, from.authority()?);
        return format!("{scheme}://{authority}{location}").parse().ok();
    }
    let uri = location.parse::<Uri>().ok()?;
    matches!(uri.scheme_str(), Some("http" | "https")).then_some(uri)
}

/// The download of a blob. If the connection breaks, a new one resumes at the same offset.
pub(crate) struct Download<'a> {
    repository: &'a Repository<'a>,
    blob: &'a Blob,
    offset: u64,
    body: Option<(String, Incoming)>,
    /// The bytes of the body to discard, because some registries ignore `Range` and start again
    /// from the beginning.
    skip: u64,
    /// The number of failures since the last byte was received.
    failures: usize,
}

impl Download<'_> {
    /// Returns the next chunk of the blob, or `None` at its end.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, RegistryError> {
        while self.offset < self.blob.size {
            let error = match self.chunk().await {
                Ok(chunk) if chunk.is_empty() => continue,
                Ok(chunk) => {
                    self.failures = 0;
                    self.offset += chunk.len() as u64;
                    return Ok(Some(chunk));
                }
                Err(error) => error,
            };
            if error.is_response() && !error.is_transient() {
                return Err(error);
            }
            self.body = None;
            self.repository.retries.wait(self.failures, error).await?;
            self.failures += 1;
        }
        Ok(None)
    }

    async fn chunk(&mut self) -> Result<Bytes, RegistryError> {
        let (host, body) = match &mut self.body {
            Some(body) => body,
            None => {
                let call = blob_call(self.blob, self.offset);
                let Reply { host, response } = self.repository.request_once(&call).await?;
                let partial = response.status() == StatusCode::PARTIAL_CONTENT;
                self.skip = if partial { 0 } else { self.offset };
                self.body.insert((host, response.into_body()))
            }
        };
        let limit = self.repository.registry.read_timeout;
        let Ok(frame) = timeout(limit, body.frame()).await else {
            return Err(timeout_error(host.clone(), limit));
        };
        let Some(frame) = frame else {
            let reason = format!("received only {} of {} bytes", self.offset, self.blob.size);
            return Err(broken(host, &reason));
        };
        let frame = frame.map_err(|error| broken(host, &cause(&error)))?;
        let mut data = frame.into_data().unwrap_or_default();
        let skipped = self.skip.min(data.len() as u64);
        self.skip -= skipped;
        let data = data.split_off(skipped as usize);
        if data.len() as u64 > self.blob.size - self.offset {
            return Err(RegistryError::Digest { host: host.clone(), wanted: self.blob.digest });
        }
        Ok(data)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_stay_with_their_scheme_and_host() {
        let registry = Uri::from_static("https://registry.test/v2/");
        let allowed = |to| same_origin(&resolve_location(&registry, to).unwrap(), &registry);
        assert!(allowed("/v2/app/blobs/uploads/1"));
        assert!(!allowed("http://registry.test/v2/app/blobs/uploads/1"));
        assert!(!allowed("https://storage.test/1"));
    }
}
