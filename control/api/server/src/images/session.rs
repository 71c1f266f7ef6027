//! `POST /session`, which BuildKit's clients call for each build. The connection turns around: the
//! client serves gRPC on it. A build with buildah asks it only for logins.

use std::{collections::BTreeMap, pin::pin, sync::LazyLock, time::Duration};

use axum::{
    extract::Request,
    http::{HeaderMap, HeaderValue, StatusCode},
    response::Response,
};
use hyper::upgrade::OnUpgrade;
use mesh_image::{Credentials, DOCKER_IO};
use tokio::{
    sync::{Semaphore, watch},
    time::timeout,
};

use super::{
    grpc,
    protobuf::{self, Message},
};
use crate::{error::ApiError, request::ConnectionPermit};

const HEADER_PREFIX: &str = "x-docker-expose-session-";
const ID_HEADER: &str = "x-docker-expose-session-uuid";
pub(super) const METHOD_HEADER: &str = "x-docker-expose-session-grpc-method";
const CREDENTIALS_URL: &str = "http://session/moby.filesync.v1.Auth/Credentials";
/// The services that buildah cannot use, each with the mount that needs it.
const MOUNT_SERVICES: [(&str, &str); 2] =
    [("/moby.buildkit.secrets.", "type=secret"), ("/moby.sshforward.", "type=ssh")];

const SESSIONS_MAX: usize = 256;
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
    pub(super) client: grpc::Client,
    /// The headers that name the session and list its methods.
    pub(super) description: HeaderMap,
}

/// `POST /session`.
pub(crate) async fn open(mut request: Request) -> Result<Response, ApiError> {
    let headers = request.headers();
    let id = headers.get(ID_HEADER).and_then(|id| id.to_str().ok()).unwrap_or_default().to_owned();
    if id.is_empty() || !grpc::asks_to_switch(headers) {
        let text = format!("a session needs the headers `Upgrade: h2c` and {ID_HEADER}");
        return Err(ApiError::bad_request(text));
    }
    if UNUSED.borrow().contains_key(&id) {
        return Err(ApiError::bad_request("another session has this id: choose a random one"));
    }

    let mut description = HeaderMap::new();
    for (name, value) in headers {
        if name.as_str().starts_with(HEADER_PREFIX) {
            description.append(name, value.clone());
        }
    }

    let slot = SLOTS.try_acquire().map_err(|_| {
        ApiError::unavailable(format!("{SESSIONS_MAX} build sessions are open: try again later"))
    })?;
    let permit = request.extensions().get::<ConnectionPermit>().cloned();
    let upgrade = hyper::upgrade::on(&mut request);
    tokio::spawn(async move {
        let _held = (slot, permit);
        if let Err(error) = serve(upgrade, id, description).await {
            tracing::debug!(%error, "a build session failed");
        }
    });

    Ok(grpc::switch())
}

async fn serve(upgrade: OnUpgrade, id: String, description: HeaderMap) -> hyper::Result<()> {
    let stream = upgrade.await?;
    let (client, connection) = grpc::client_builder().handshake(stream).await?;
    UNUSED.send_modify(|all| {
        all.insert(id.clone(), Session { client, description });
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
        let mut offered = MOUNT_SERVICES.into_iter().filter(|(service, _)| self.offers(service));
        let Some((_, mount)) = offered.find(|(_, mount)| text.contains(*mount)) else {
            return Ok(());
        };

        let message = format!(
            "--mount={mount} is not implemented by mesh for this client: build with buildx. \
             See /usr/share/doc/mesh/docs/images.md#buildkit"
        );
        Err(ApiError::new(StatusCode::NOT_IMPLEMENTED, message))
    }

    fn offers(&self, service: &str) -> bool {
        let is_part = |method: &HeaderValue| method.as_bytes().starts_with(service.as_bytes());
        self.description.get_all(METHOD_HEADER).iter().any(is_part)
    }

    /// The client's login for a registry.
    pub(super) async fn login(&self, registry: &str) -> Result<Credentials, ApiError> {
        let host = if registry == DOCKER_IO { "registry-1.docker.io" } else { registry };
        let request = grpc::frame(&protobuf::field(1, host.as_bytes()));
        let call = grpc::call(CREDENTIALS_URL, request.into());
        let answer = async { login_in(grpc::send(self.client.clone(), call).await?).await };

        let reason = match timeout(CALL_TIMEOUT, answer).await {
            Ok(Ok(login)) => return Ok(login),
            Ok(Err(error)) => error.message,
            Err(_) => format!("no answer within {CALL_TIMEOUT:?}"),
        };
        Err(ApiError::bad_request(format!(
            "the client cannot give its login for {registry} ({reason}): repair its config.json \
             or its credential helper"
        )))
    }
}

/// Reads the client's answer. A client that does not serve the call has no login.
async fn login_in(response: Response) -> Result<Credentials, ApiError> {
    let Some(answer) = grpc::optional_answer(response).await? else {
        return Ok(Credentials::Anonymous);
    };

    let fields = Message::parse(&answer).ok_or_else(grpc::malformed)?;
    let user = fields.text(1);
    let secret = fields.text(2);

    Ok(if secret.is_empty() {
        Credentials::Anonymous
    } else if user.is_empty() {
        Credentials::IdentityToken(secret)
    } else {
        Credentials::Password { user, password: secret }
    })
}

#[cfg(test)]
mod tests {
    use axum::response::IntoResponse as _;

    use super::*;

    #[tokio::test]
    async fn a_client_whose_helper_fails_is_not_anonymous() {
        let ended = |status| [("grpc-status", status), ("grpc-message", "is%20locked")];

        let error = login_in(ended("2").into_response()).await.unwrap_err();
        assert_eq!(error.message, "is locked");

        for response in [ended("12").into_response(), grpc::success(Some(&[]))] {
            assert_eq!(login_in(response).await.unwrap(), Credentials::Anonymous);
        }

        let token = grpc::success(Some(&protobuf::field(2, b"t")));
        assert_eq!(login_in(token).await.unwrap(), Credentials::IdentityToken("t".into()));
    }
}
