//! The listener on `login_addr`: TLS without a client certificate, while this node is a manager.

use std::{io, net::SocketAddr, sync::Arc, time::Duration};

use mesh_rpc::server::source;
use mesh_server::LoginApi;
use mesh_types::error_chain;
use rustls::ServerConfig;
use tokio::{
    net::{TcpListener, TcpStream},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;

use super::{certificates::ServerConfigs, handshakes::PendingHandshakes};
use crate::node::state::Node;

/// How long a connection may last. Its one request may wait for the provider twice, and for raft.
const CONNECTION_TIMEOUT: Duration = Duration::from_secs(45);

pub(crate) struct LoginListener(TcpListener);

impl LoginListener {
    pub(crate) async fn bind(address: SocketAddr) -> io::Result<Self> {
        TcpListener::bind(address).await.map(Self).map_err(|error| {
            io::Error::new(error.kind(), format!("cannot listen on login_addr {address}: {error}"))
        })
    }

    /// Serves until dropped.
    pub(crate) async fn serve(self, node: Arc<Node>) {
        let api = Arc::new(LoginApi::new(Arc::clone(&node) as _));
        let mut configs = ServerConfigs::for_login();
        // No client here is ever authenticated, so each stays pending until it is answered.
        let mut connections = PendingHandshakes::<()>::new();

        loop {
            let accepted = tokio::select! {
                accepted = self.0.accept() => accepted,
                Some(_) = connections.next() => continue,
            };
            let (stream, address) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    // The usual cause is a lack of file descriptors, so a retry must wait.
                    tracing::warn!(%error, "cannot accept connections for logins");
                    sleep(Duration::from_millis(100)).await;
                    continue;
                }
            };

            let Ok(local) = stream.local_addr() else { continue };
            match configs.get(&node, local.ip().to_canonical()) {
                Ok(config) => {
                    connections.add(address, answer(Arc::clone(&api), config, stream, address));
                }
                Err(error) => {
                    let reason = error_chain(&error);
                    tracing::debug!(%address, %reason, "refused a connection for a login");
                }
            }
        }
    }
}

async fn answer(api: Arc<LoginApi>, config: Arc<ServerConfig>, tcp: TcpStream, from: SocketAddr) {
    let serve = async move {
        if let Ok(stream) = TlsAcceptor::from(config).accept(tcp).await {
            api.serve_connection(stream, from.ip().to_canonical(), source(from.ip())).await;
        }
    };
    let _ = timeout(CONNECTION_TIMEOUT, serve).await;
}
