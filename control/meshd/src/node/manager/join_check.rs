//! Both ends of the join's check: a manager connects to a joining node to check that it is
//! reachable at its address. [`mesh_control::admission`] interprets the result.
//!
//! The joining node listens on the ports that it will have as a member. It proves in a TLS
//! handshake that it has the key of its join request. It then sends the local address at which the
//! connection arrived, as 16 bytes. Behind 1:1 NAT that is its private address.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, Ipv6Addr, SocketAddr},
    time::Duration,
};

use anyhow::{Context, Result};
use futures::{StreamExt as _, stream};
use mesh_control::admission::Answer;
use mesh_types::NodeId;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::{TcpListener, TcpStream},
    time::{Instant, sleep, timeout},
};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use crate::{
    pki::{self, PublicKey},
    tls::{any_name, join_check},
};

/// How long the manager tries to connect to a joining node. It allows for two lost packets, because
/// a node that is not reached is permanently classed as outbound-only (accepting no connections).
const CONNECT_TIMEOUT: Duration = Duration::from_millis(3500);
/// How long each side waits for the other once they are connected.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(3);
/// The longest that a manager's check of a joining node's address can take.
pub(crate) const LONGEST: Duration = CONNECT_TIMEOUT.saturating_add(ANSWER_TIMEOUT);
/// The maximum number of connections that a joining node serves at once while a manager checks its
/// address.
const CONCURRENT_MAX: usize = 64;
/// `(timeout, retry interval)` for binding a port that is in use. If the node has just left a
/// cluster, its old listener may still hold the port.
const RELEASE: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(20));

/// The listeners of a joining node. Dropping them frees the ports.
pub(crate) struct Listeners {
    sockets: Vec<TcpListener>,
    tls: TlsAcceptor,
}

impl Listeners {
    /// Listens at `nodes`, the address of the RPC port that every node serves.
    ///
    /// Also tries to listen on the `managers` port, because this node does not know yet which role
    /// its join token grants. A failure on that port is ignored, since a worker does not need it.
    pub(crate) async fn bind(
        nodes: SocketAddr,
        managers: Option<u16>,
        key_pem: &str,
    ) -> Result<Self> {
        let until = Instant::now() + RELEASE.0;
        let first = loop {
            match TcpListener::bind(nodes).await {
                Err(error)
                    if error.kind() == io::ErrorKind::AddrInUse && Instant::now() < until =>
                {
                    sleep(RELEASE.1).await;
                }
                bound => break bound,
            }
        };
        let first = first.with_context(|| format!("cannot listen for other nodes on {nodes}"))?;
        let mut sockets = vec![first];
        if let Some(port) = managers {
            sockets.extend(TcpListener::bind((nodes.ip(), port)).await.ok());
        }
        Ok(Self { sockets, tls: join_check::server(key_pem)?.into() })
    }

    /// Answers the managers' address checks until the future is dropped.
    pub(crate) async fn serve(&self) -> Infallible {
        let accept = stream::poll_fn(|context| {
            let mut polled = self.sockets.iter().map(|socket| socket.poll_accept(context));
            let ready = polled.find(std::task::Poll::is_ready);
            ready.map_or(std::task::Poll::Pending, |accepted| accepted.map(Some))
        });
        let each = accept.for_each_concurrent(CONCURRENT_MAX, |accepted| self.answer(accepted));
        each.await;
        std::future::pending().await
    }

    /// Completes the TLS handshake on one connection, and sends the local address at which the
    /// connection arrived.
    ///
    /// Failures are ignored, because the caller may not be the manager that checks this node. Other
    /// nodes may still be calling a former member that had this address.
    async fn answer(&self, accepted: io::Result<(TcpStream, SocketAddr)>) {
        let Ok((stream, _)) = accepted else { return sleep(RELEASE.1).await };
        let answer = async {
            stream.set_nodelay(true)?;
            let local = match stream.local_addr()?.ip() {
                IpAddr::V4(v4) => v4.to_ipv6_mapped(),
                IpAddr::V6(v6) => v6,
            };
            let mut stream = self.tls.accept(stream).await?;
            stream.write_all(&local.octets()).await?;
            stream.shutdown().await
        };
        let _ = timeout(ANSWER_TIMEOUT, answer).await;
    }
}

/// Finds out who answers at an address. `key` is the joining node's public key. `name_of` looks up
/// the name of an existing node, in case one answers instead.
pub(crate) async fn call(
    address: SocketAddr,
    key: &PublicKey,
    name_of: impl Fn(NodeId) -> Option<String>,
) -> Answer {
    let stream = match timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Ok(stream)) => stream,
        Ok(Err(error)) => return Answer::Nobody(error.kind().to_string()),
        Err(_) => return Answer::Nobody("no answer".to_owned()),
    };
    let identified = timeout(ANSWER_TIMEOUT, identify(stream, key)).await;
    match identified.ok().flatten() {
        Some(Peer::Joiner(local)) => Answer::Joiner(local),
        Some(Peer::Node(node)) => name_of(node).map_or(Answer::Stranger, Answer::Node),
        None => Answer::Stranger,
    }
}

enum Peer {
    Joiner(IpAddr),
    /// A node that is already a member answered at the joining node's address. Its id comes from an
    /// unverified certificate, and is used only in an error message.
    Node(NodeId),
}

async fn identify(stream: TcpStream, key: &PublicKey) -> Option<Peer> {
    stream.set_nodelay(true).ok()?;
    let connector = TlsConnector::from(join_check::client().ok()?);
    let mut stream = connector.connect(any_name(), stream).await.ok()?;
    let leaf = stream.get_ref().1.peer_certificates()?.first()?;
    if PublicKey::of(leaf).ok()? != *key {
        return pki::subject(leaf).ok().map(|subject| Peer::Node(subject.node));
    }
    let mut local = [0; 16];
    stream.read_exact(&mut local).await.ok()?;
    Some(Peer::Joiner(Ipv6Addr::from(local).to_canonical()))
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpSocket;

    use super::*;

    #[tokio::test]
    async fn only_the_holder_of_the_key_counts_as_the_joiner() {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let [own, other] = [(); 2].map(|()| pki::generate_key().unwrap());
        let key = pki::public_key(&own).unwrap();
        let name_of = |_| None;
        for (pem, expected) in [(&own, Answer::Joiner(any.ip())), (&other, Answer::Stranger)] {
            let listeners = Listeners::bind(any, Some(0), pem).await.unwrap();
            assert_eq!(listeners.sockets.len(), 2);
            for socket in &listeners.sockets {
                tokio::select! {
                    answer = call(socket.local_addr().unwrap(), &key, name_of) => {
                        assert_eq!(answer, expected);
                    }
                    never = listeners.serve() => match never {},
                }
            }
        }
        // Bind a port without listening on it, so that a connection to it is sure to be refused.
        let closed = TcpSocket::new_v4().unwrap();
        closed.bind(any).unwrap();
        let refused = call(closed.local_addr().unwrap(), &key, name_of).await;
        assert_eq!(refused, Answer::Nobody("connection refused".into()));
    }
}
