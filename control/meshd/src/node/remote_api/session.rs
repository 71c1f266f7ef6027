//! Serves one user's connection to the remote API.
//!
//! The API server gets one end of a socket pair, and this module copies bytes between the other end
//! and the client. It can therefore disconnect a user whose login becomes invalid, even during a
//! log stream or an `exec`.

use std::{future::pending, io::ErrorKind, os::fd::AsFd as _, sync::Arc, time::Duration};

use http::StatusCode;
use mesh_control::{
    model::{Rights, User},
    store::Store,
};
use mesh_server::{Api, ApiError, Caller, Limits};
use mesh_types::UserId;
use tokio::{
    io::{self, AsyncRead, AsyncWrite, AsyncWriteExt as _, Interest},
    net::{TcpStream, UnixStream},
    time::{Instant, sleep},
};

use super::Stream;
use crate::node::{base::clock, state::Node};

/// How often a session checks that the user's certificate has not expired and that this manager has
/// a quorum. A change of the store is seen at once.
const CHECK_EVERY: Duration = Duration::from_millis(500);
/// How long sessions stay open after this manager loses its quorum. A mere election should not end
/// them, but a manager that is cut off would never learn that a user was removed.
const QUORUM_GRACE: Duration = Duration::from_secs(3);
/// How long output is still sent after a login becomes invalid, so that an admin who removes their
/// own user still gets the response.
const FLUSH: Duration = Duration::from_millis(200);
/// After the API's output has ended, how long the client has to read the rest and close its side of
/// the connection.
const LINGER: Duration = Duration::from_secs(2);

/// Whose limit a connection counts against. All logins of a person share one.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Holder {
    User(UserId),
    Person { subject: String },
}

/// The user, rights and certificate with which a connection was admitted.
#[derive(Debug)]
pub(super) struct Login {
    /// The id of a user, or of a person's login through the provider.
    user: UserId,
    pub(super) holder: Holder,
    rights: Rights,
    digest: [u8; 32],
}

impl Login {
    /// Finds the user of a certificate.
    pub(super) fn find(store: &Store, digest: [u8; 32], now_ms: u64) -> Result<Self, ApiError> {
        if let Some((id, login)) = store.logins.current.iter().find(|(_, it)| it.digest == digest)
            && let Some(user) = store.acting_user(*id)
            && now_ms < login.expires_ms
        {
            let holder = Holder::Person { subject: login.subject.clone() };
            return Ok(Self { user: *id, holder, rights: user.rights.clone(), digest });
        }

        let found = store.users.values().find_map(|user| Some((user, expiry(user, digest)?)));
        let why = match found {
            Some((user, expiry)) if now_ms < expiry => {
                let holder = Holder::User(user.id);
                return Ok(Self { user: user.id, holder, rights: user.rights.clone(), digest });
            }
            Some((User { name, .. }, _)) => format!(
                "the certificate of user {name} has expired: ask an admin to run `meshctl user \
                 issue {name}`"
            ),
            None => "this certificate belongs to no user (it was revoked or replaced, or its user \
                     was removed): ask an admin for a new bundle"
                .to_owned(),
        };
        Err(ApiError::new(StatusCode::UNAUTHORIZED, why))
    }

    fn is_valid(&self, store: &Store, now_ms: u64) -> bool {
        let Some(user) = store.acting_user(self.user) else { return false };
        let expires_ms = match store.logins.current.get(&self.user) {
            Some(login) => Some(login.expires_ms),
            None => expiry(user, self.digest),
        };
        user.rights == self.rights && expires_ms.is_some_and(|expires_ms| now_ms < expires_ms)
    }

    /// Returns once the login is no longer valid, or this node can no longer verify it.
    async fn invalidated(&self, node: &Node) {
        let mut confirmed = Instant::now();
        loop {
            let mut revisions = {
                let Ok((_, manager)) = node.manager() else { return };
                let mut revisions = manager.raft.watch();
                revisions.mark_unchanged();
                if manager.raft.leadership().borrow().has_quorum {
                    confirmed = Instant::now();
                }
                let is_valid = manager.raft.read(|store| self.is_valid(store, clock::wall_ms()));
                if !is_valid || confirmed.elapsed() > QUORUM_GRACE {
                    return;
                }
                revisions
            };
            tokio::select! {
                Ok(()) = revisions.changed() => {}
                () = sleep(CHECK_EVERY) => {}
            }
        }
    }
}

fn expiry(user: &User, digest: [u8; 32]) -> Option<u64> {
    user.certificates.iter().find(|it| it.digest == digest).map(|it| it.expires_ms)
}

/// Serves a connection until it closes or its login lapses.
pub(super) async fn run(node: Arc<Node>, api: Api, login: Login, client: Stream) -> io::Result<()> {
    // Use a unix socket pair, on which handlers can distinguish a half-closed connection from a
    // client that has disconnected.
    let (near, far) = UnixStream::pair()?;
    // Once a client has half-closed, nothing reads its socket, so a lost connection would go
    // unnoticed. Watch a duplicate of the socket for errors.
    let watched = TcpStream::from_std(client.get_ref().0.as_fd().try_clone_to_owned()?.into())?;
    let serve = async {
        api.serve_connection(far, Caller::User(login.user), Limits::default(), None).await;
        // `serve_connection` also returns at an HTTP upgrade, while a handler still uses the
        // connection. So leave it to `relay` to end the session.
        pending().await
    };
    tokio::select! {
        () = serve => {}
        () = relay(client, near, login.invalidated(&node)) => {}
        _ = watched.ready(Interest::ERROR) => {}
    }
    Ok(())
}

/// Copies both ways until the API's output ends, the client is lost, or `invalidated` returns.
async fn relay(
    client: impl AsyncRead + AsyncWrite,
    api: impl AsyncRead + AsyncWrite,
    invalidated: impl Future<Output = ()>,
) {
    let (mut from_client, mut to_client) = io::split(client);
    let (mut from_api, mut to_api) = io::split(api);
    let input = async {
        let copied = io::copy(&mut from_client, &mut to_api).await.map_err(|error| error.kind());
        // The client has finished sending, or the API has stopped reading. The API may still have
        // output, so wait forever: returning would end the session.
        if let Ok(_) | Err(ErrorKind::BrokenPipe) = copied {
            let _ = to_api.shutdown().await;
            pending::<()>().await;
        }
    };
    let permitted_input = async {
        tokio::select! {
            biased;
            () = invalidated => sleep(FLUSH).await,
            () = input => {}
        }
    };
    tokio::select! {
        () = permitted_input => return,
        _ = io::copy(&mut from_api, &mut to_client) => {}
    }
    // Discard the client's remaining input. Closing with unread data would reset the connection,
    // and could lose the last output.
    let close = async {
        to_client.shutdown().await?;
        io::copy(&mut from_client, &mut io::sink()).await
    };
    let _ = tokio::time::timeout(LINGER, close).await;
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, future::ready};

    use mesh_control::model::{Meta, UserCertificate, UserRole};
    use tokio::io::{AsyncReadExt as _, DuplexStream};

    use super::*;

    #[test]
    fn a_login_ends_with_its_certificate_or_its_rights() {
        let (mut store, id, digest) = (Store::default(), UserId::from_bits(1), [1; 32]);
        let ann = User {
            id,
            meta: Meta { version: store.revision, created_ms: 0, updated_ms: 0 },
            name: "ann".into(),
            rights: UserRole::Admin.into(),
            certificates: vec![UserCertificate { digest, expires_ms: 100, pem: String::new() }],
            owns: BTreeMap::new(),
            confinement: mesh_control::model::Confinement::default(),
            group: None,
        };
        store.users.insert(id, ann.clone());
        assert!(Login::find(&store, digest, 100).is_err());
        assert!(Login::find(&store, [2; 32], 1).is_err());
        let login = Login::find(&store, digest, 1).unwrap();
        assert!(login.is_valid(&store, 99) && !login.is_valid(&store, 100));
        assert!(!login.is_valid(&Store::default(), 1));
        let demoted = User { rights: UserRole::Viewer.into(), ..ann.clone() };
        for changed in [demoted, User { certificates: Vec::new(), ..ann }] {
            store.users.insert(id, changed);
            assert!(!login.is_valid(&store, 1));
        }
    }

    async fn rest(stream: &mut DuplexStream) -> String {
        let mut text = String::new();
        stream.read_to_string(&mut text).await.unwrap();
        text
    }

    #[tokio::test]
    async fn output_continues_after_the_input_has_ended() {
        let ((mut client, outer), (inner, mut api)) = (io::duplex(64), io::duplex(64));
        tokio::spawn(relay(outer, inner, pending()));
        client.write_all(b"in").await.unwrap();
        client.shutdown().await.unwrap();
        assert_eq!(rest(&mut api).await, "in");
        api.write_all(b"out").await.unwrap();
        drop(api);
        assert_eq!(rest(&mut client).await, "out");
    }

    #[tokio::test]
    async fn a_lapse_passes_no_more_input_and_closes_both_ends() {
        let ((mut client, outer), (inner, mut api)) = (io::duplex(64), io::duplex(64));
        client.write_all(b"request").await.unwrap();
        api.write_all(b"answer").await.unwrap();
        relay(outer, inner, ready(())).await;
        assert_eq!([rest(&mut api).await, rest(&mut client).await], ["", "answer"]);
    }
}
