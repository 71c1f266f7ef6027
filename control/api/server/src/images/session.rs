//! `POST /session`, which BuildKit's clients call before `POST /build?version=2`. The connection
//! turns around: the client serves gRPC on it, and the build asks it for logins.

use std::{collections::BTreeMap, pin::pin, sync::LazyLock, time::Duration};

use axum::{
    body::{Body, to_bytes},
    extract::Request,
    http::{HeaderValue, StatusCode, header},
    response::{IntoResponse as _, Response},
};
use hyper::{client::conn::http2, upgrade::OnUpgrade};
use hyper_util::rt::TokioExecutor;
use mesh_image::{Credentials, DOCKER_IO};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use super::grpc;
use crate::{error::ApiError, request::ConnectionPermit};

const ID_HEADER: &str = "x-docker-expose-session-uuid";
const METHOD_HEADER: &str = "x-docker-expose-session-grpc-method";
const CREDENTIALS_URL: &str = "http://session/moby.filesync.v1.Auth/Credentials";
/// The services that buildah cannot use, each with the mount that needs it.
const MOUNT_SERVICES: [(&str, &str); 2] =
    [("/moby.buildkit.secrets.", "type=secret"), ("/moby.sshforward.", "type=ssh")];

const SESSIONS_MAX: usize = 256;
const ANSWER_BYTES_MAX: usize = 64 << 10;
/// Some clients open the session and begin the build at the same time.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const CALL_TIMEOUT: Duration = Duration::from_secs(30);
/// A session is closed if no build takes it within this time.
const UNUSED_TIMEOUT: Duration = Duration::from_secs(300);

static SLOTS: Semaphore = Semaphore::const_new(SESSIONS_MAX);
/// The sessions that no build has taken yet, by id.
static UNUSED: LazyLock<watch::Sender<BTreeMap<String, Session>>> =
    LazyLock::new(watch::Sender::default);

/// Its connection closes on drop. dockerode would leave it open after a build that is refused.
pub(super) struct Session {
    client: http2::SendRequest<Body>,
    /// The kinds of mounts for which the client offers content.
    mounts: Vec<&'static str>,
}

/// `POST /session`.
pub(crate) async fn open(mut request: Request) -> Result<Response, ApiError> {
    let headers = request.headers();
    let id = headers.get(ID_HEADER).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
    if id.is_empty() || headers.get(header::UPGRADE).is_none_or(|protocol| protocol != "h2c") {
        let text = format!("a session needs the headers `Upgrade: h2c` and {ID_HEADER}");
        return Err(ApiError::bad_request(text));
    }
    if UNUSED.borrow().contains_key(&id) {
        return Err(ApiError::bad_request("another session has this id: choose a random one"));
    }

    let mut mounts = Vec::new();
    for (service, mount) in MOUNT_SERVICES {
        let is_offered = |method: &HeaderValue| method.as_bytes().starts_with(service.as_bytes());
        if headers.get_all(METHOD_HEADER).iter().any(is_offered) {
            mounts.push(mount);
        }
    }

    let slot = SLOTS.try_acquire().map_err(|_| {
        ApiError::unavailable(format!("{SESSIONS_MAX} build sessions are open: try again later"))
    })?;
    let permit = request.extensions().get::<ConnectionPermit>().cloned();
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let _held = (slot, permit);
        if let Err(error) = serve(upgrade, id, mounts).await {
            tracing::debug!(%error, "a build session failed");
        }
    });

    let switched = [(header::CONNECTION, "Upgrade"), (header::UPGRADE, "h2c")];
    Ok((StatusCode::SWITCHING_PROTOCOLS, switched).into_response())
}

async fn serve(upgrade: OnUpgrade, id: String, mounts: Vec<&'static str>) -> hyper::Result<()> {
    let stream = upgrade.await?;
    let (client, connection) = http2::handshake::<_, _, Body>(TokioExecutor::new(), stream).await?;
    UNUSED.send_modify(|all| {
        all.insert(id.clone(), Session { client, mounts });
    });

    let mut connection = pin!(connection);
    let ended = timeout(UNUSED_TIMEOUT, &mut connection).await;
    drop(remove(&id));

    match ended {
        Ok(result) => result,
        Err(_) => connection.await,
    }
}

fn remove(id: &str) -> Option<Session> {
    let mut session = None;
    UNUSED.send_modify(|all| session = all.remove(id));
    session
}

impl Session {
    /// Takes the session that a build names.
    pub(super) async fn take(id: &str) -> Result<Self, ApiError> {
        let mut unused = UNUSED.subscribe();
        drop(timeout(OPEN_TIMEOUT, unused.wait_for(|all| all.contains_key(id))).await);

        let text = "the build's session is not open: call POST /session once for each build";
        remove(id).ok_or_else(|| ApiError::bad_request(text))
    }

    /// Refuses a Dockerfile whose steps would run without a secret that the client offers.
    pub(super) fn check_mounts(&self, dockerfile: &[u8]) -> Result<(), ApiError> {
        let text = String::from_utf8_lossy(dockerfile);
        let Some(mount) = self.mounts.iter().find(|mount| text.contains(**mount)) else {
            return Ok(());
        };

        let message = format!(
            "--mount={mount} is not implemented by mesh for this client: build with buildx. \
             See /usr/share/doc/mesh/docs/images.md#buildkit"
        );
        Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message))
    }

    /// The client's login for a registry. A client need not serve this call.
    pub(super) async fn login(&self, registry: &str) -> Option<Credentials> {
        let host = if registry == DOCKER_IO { "registry-1.docker.io" } else { registry };
        let call = self.call(CREDENTIALS_URL, grpc::encode(host));
        let answer = timeout(CALL_TIMEOUT, call).await.ok()??;
        let [user, secret] = grpc::decode(&answer)?;

        if secret.is_empty() {
            None
        } else if user.is_empty() {
            Some(Credentials::IdentityToken(secret))
        } else {
            Some(Credentials::Password { user, password: secret })
        }
    }

    /// A call that fails has an empty answer, or none.
    async fn call(&self, url: &str, message: Vec<u8>) -> Option<bytes::Bytes> {
        let request = http::Request::post(url)
            .header(header::CONTENT_TYPE, "application/grpc")
            .header(header::TE, "trailers")
            .body(Body::from(message))
            .ok()?;

        let mut client = self.client.clone();
        let response = client.send_request(request).await.ok()?;
        to_bytes(Body::new(response.into_body()), ANSWER_BYTES_MAX).await.ok()
    }
}
