//! Raft's transport over the RPC client.

use std::{net::SocketAddr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_pki::tls::Expect;
use mesh_raft::{RpcKind, Transport, TransportError};
use mesh_types::NodeNumber;

use super::{CallError, Route, RpcClient};

/// Carries raft's calls. TLS checks that the other side is a manager of the cluster. Raft itself
/// checks, by voter number, that it is the intended manager.
#[derive(Debug, Clone)]
pub struct RaftTransport {
    client: RpcClient,
}

impl RaftTransport {
    /// Creates a transport that shares the connections of `client`.
    #[must_use]
    pub fn new(client: RpcClient) -> Self {
        Self { client }
    }
}

#[async_trait]
impl Transport for RaftTransport {
    async fn call(
        &self,
        _target: NodeNumber,
        address: SocketAddr,
        kind: RpcKind,
        body: Bytes,
        timeout: Duration,
    ) -> Result<Bytes, TransportError> {
        let route = Route::Raft(kind);
        let answer = self.client.call_bytes(address, Expect::Manager, route, body, timeout).await;
        answer.map_err(|error| match error {
            CallError::Unreachable { .. } => TransportError::Unreachable(error.to_string()),
            CallError::Timeout { patience: timeout, .. } => TransportError::Timeout(timeout),
            CallError::Broken { .. } | CallError::Refused(_) => {
                TransportError::Failed(error.to_string())
            }
        })
    }
}
