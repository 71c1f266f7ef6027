//! Serves the one route of `login_addr`. Its callers have no certificate, so it is apart from the
//! router, and each request counts against a rate limit.
//!
//! A provider limits the calls from a manager, for all people together, and no rate for each
//! address keeps many addresses below that. So only a caller with the invitation causes a call.

use std::{
    convert::Infallible,
    fmt,
    net::IpAddr,
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{
    Json,
    body::{Body, to_bytes},
    response::{IntoResponse as _, Response},
};
use http::{Method, Request, StatusCode};
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::TokioIo;
use mesh_api::{LOGIN_NAME_PREFIX, LOGIN_PATH, LoggedIn, LoginRequest, LoginStep};
use mesh_control::{
    model::LoginProvider,
    rate_limit::{Allowance, Allowances, Rate},
};
use mesh_types::audit::AuditRecord;
use parking_lot::Mutex;
use ring::digest::{SHA256, digest};
use tokio::io::{AsyncRead, AsyncWrite};

use super::{admin::stored_settings, exchange::Exchange, provider::Provider, token::IdToken};
use crate::{
    error::ApiError,
    node_api::{NodeApi, trail::Class},
    shared::{Shared, read_stale},
    version::strip_version,
};

const HEADERS_MAX: usize = 8 << 10;
const BODY_MAX: usize = 128 << 10;
const SOURCE_RATE: Rate = Rate { burst: 60, every: Duration::from_millis(500) };
const TOTAL_RATE: Rate = Rate { burst: 200, every: Duration::from_millis(50) };
/// How many of the requests beyond those rates are audited, and of those without the invitation.
const EXCESS_RATE: Rate = Rate { burst: 5, every: Duration::from_secs(10) };
/// How long the provider's discovery document is reused.
const DISCOVERY_LIFETIME: Duration = Duration::from_secs(60);

/// The API with which people log in.
pub struct LoginApi {
    node_api: Shared,
    started: Instant,
    invited: Mutex<Allowances<IpAddr>>,
    uninvited: Mutex<Allowances<IpAddr>>,
    audited_excess: Mutex<Allowance>,
    audited_uninvited: Mutex<Allowance>,
    discovered: Mutex<Option<(Instant, Arc<Provider>)>>,
}

impl LoginApi {
    /// Creates the API of one listener.
    #[must_use]
    pub fn new(node_api: Arc<dyn NodeApi>) -> Self {
        Self {
            node_api,
            started: Instant::now(),
            invited: Mutex::new(Allowances::new(SOURCE_RATE, TOTAL_RATE)),
            uninvited: Mutex::new(Allowances::new(SOURCE_RATE, TOTAL_RATE)),
            audited_excess: Mutex::default(),
            audited_uninvited: Mutex::default(),
            discovered: Mutex::default(),
        }
    }

    /// Serves one request from `address`, which shares a rate limit with the others of its
    /// `source`. The caller must limit the time.
    pub async fn serve_connection(
        self: Arc<Self>,
        stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        address: IpAddr,
        source: IpAddr,
    ) {
        let service = service_fn(move |request: Request<Incoming>| {
            // A task of its own audits the login even if the client leaves.
            let request = request.map(Body::new);
            let answer = tokio::spawn(Arc::clone(&self).answer(request, address, source));
            async move {
                let answer = answer.await.map_err(|error| ApiError::internal(error.to_string()));
                Ok::<_, Infallible>(answer.into_response())
            }
        });

        let served = http1::Builder::new()
            .keep_alive(false)
            .header_read_timeout(None)
            .max_buf_size(HEADERS_MAX)
            .serve_connection(TokioIo::new(stream), service)
            .await;
        if let Err(error) = served {
            tracing::debug!(%error, "a login's connection failed");
        }
    }

    async fn answer(
        self: Arc<Self>,
        request: Request<Body>,
        address: IpAddr,
        source: IpAddr,
    ) -> Result<Response, ApiError> {
        let request = read_request(request).await;
        let has_invitation = match (&request, read_stale(&self.node_api, stored_settings)) {
            (Ok(request), Ok(Ok(settings))) => is_invited(request, &settings),
            _ => false,
        };
        self.check_rate(has_invitation, address, source)?;

        let mut record = AuditRecord {
            user: format!("address:{address}"),
            action: "user login".to_owned(),
            details: [("address".to_owned(), address.to_string())].into(),
            ..AuditRecord::default()
        };
        let is_last = matches!(request, Ok(LoginRequest { step: LoginStep::Finish { .. }, .. }));
        let answer = match request {
            Ok(request) => self.run(request, &mut record).await,
            Err(error) => Err(error),
        };

        match &answer {
            Ok(_) if !is_last => return answer,
            Ok(response) => record.status = Some(response.status().as_u16()),
            Err(error) => {
                record.status = Some(error.status.as_u16());
                record.reason.clone_from(&error.message);
            }
        }

        // Strangers must not push the real logins out of the trail.
        let is_audited = has_invitation
            || answer.is_ok()
            || self.audited_uninvited.lock().take(EXCESS_RATE, self.started.elapsed());
        if is_audited && let Some(trail) = self.node_api.audit() {
            trail.record(Class::Logins, record);
        }
        answer
    }

    fn check_rate(
        &self,
        has_invitation: bool,
        address: IpAddr,
        source: IpAddr,
    ) -> Result<(), ApiError> {
        let allowances = if has_invitation { &self.invited } else { &self.uninvited };

        let now = self.started.elapsed();
        if allowances.lock().take(source, now).is_ok() {
            return Ok(());
        }

        let why = "too many requests to log in: wait a minute, or use another manager";
        let error = ApiError::new(StatusCode::TOO_MANY_REQUESTS, why);
        if self.audited_excess.lock().take(EXCESS_RATE, now)
            && let Some(trail) = self.node_api.audit()
        {
            trail.record_login(address, &error);
        }
        Err(error)
    }

    async fn run(
        &self,
        request: LoginRequest,
        record: &mut AuditRecord,
    ) -> Result<Response, ApiError> {
        // Without a quorum the last step would fail, so nobody is sent to the browser first.
        self.node_api.catch_up().await?;

        let settings = read_stale(&self.node_api, stored_settings)??;
        if !is_invited(&request, &settings) {
            let why = "--invitation is missing or wrong: ask an admin for the one that `meshctl \
                       user provider inspect` shows";
            return Err(ApiError::new(StatusCode::FORBIDDEN, why));
        }

        let provider = self.provider(settings).await?;
        Ok(match request.step {
            LoginStep::Start => Json(provider.start().await?).into_response(),
            LoginStep::Poll { device_code } => {
                Json(provider.poll(&device_code).await?).into_response()
            }
            LoginStep::Finish { token, csr, user } => {
                let token = IdToken::parse(&token)?;
                let keys = provider.keys().await?;
                let person = token.verify(&provider.settings, &keys)?;

                let exchange = Exchange { settings: &provider.settings, person, csr, user };
                Json(self.finish(exchange, record).await?).into_response()
            }
            _ => return Err(ApiError::unknown_route()),
        })
    }

    async fn finish(
        &self,
        exchange: Exchange<'_>,
        record: &mut AuditRecord,
    ) -> Result<LoggedIn, ApiError> {
        record.user = format!("{LOGIN_NAME_PREFIX}{}", exchange.person.name);
        record.details.insert("subject".to_owned(), exchange.person.subject.clone());

        let logged_in = exchange.run(&self.node_api).await?;
        record.object.clone_from(&logged_in.login.user);
        Ok(logged_in)
    }

    async fn provider(&self, settings: LoginProvider) -> Result<Arc<Provider>, ApiError> {
        let discovered = self.discovered.lock().clone();
        if let Some((since, provider)) = discovered
            && since.elapsed() < DISCOVERY_LIFETIME
            && provider.settings == settings
        {
            return Ok(provider);
        }

        let provider = Arc::new(Provider::discover(settings, self.node_api.proxies()).await?);
        *self.discovered.lock() = Some((Instant::now(), Arc::clone(&provider)));
        Ok(provider)
    }
}

impl fmt::Debug for LoginApi {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LoginApi").finish_non_exhaustive()
    }
}

/// Compares digests, so that the time taken reveals nothing about the invitation.
fn is_invited(request: &LoginRequest, settings: &LoginProvider) -> bool {
    let given = digest(&SHA256, request.invitation.as_bytes());
    let expected = digest(&SHA256, settings.invitation.as_bytes());

    !settings.invitation.is_empty() && given.as_ref() == expected.as_ref()
}

async fn read_request(request: Request<Body>) -> Result<LoginRequest, ApiError> {
    let (head, body) = strip_version(request).into_parts();
    if head.method != Method::POST || head.uri.path() != LOGIN_PATH {
        return Err(ApiError::not_found("this port serves only `meshctl user login`"));
    }

    // The parser's error is left out, because it could quote a token into the audit trail.
    let body = to_bytes(body, BODY_MAX).await.ok();
    let parsed: Option<LoginRequest> = body.and_then(|body| serde_json::from_slice(&body).ok());
    parsed.ok_or_else(|| ApiError::bad_request("the request is no step of a login, or too large"))
}
