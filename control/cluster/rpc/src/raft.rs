//! Raft's transport over the RPC client.

use std::{net::SocketAddr, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_pki::tls::Expect;
use mesh_raft::{RpcKind, Transport, TransportError, run_on};
use mesh_types::NodeNumber;
use tokio::runtime::Handle;

use super::{CallError, Route, RpcClient};

/// Carries raft's calls. TLS checks that the other side is a manager of the cluster. Raft itself
/// checks, by voter number, that it is the intended manager.
#[derive(Debug, Clone)]
pub struct RaftTransport {
    client: RpcClient,
    runtime: Option<Handle>,
}

impl RaftTransport {
    /// Creates a transport that shares the connections of `client`.
    #[must_use]
    pub fn new(client: RpcClient) -> Self {
        Self { client, runtime: None }
    }

    /// Gives the calls that keep a leader in office their own connections, which run on `runtime`.
    #[must_use]
    pub fn on(self, runtime: Handle) -> Self {
        Self { runtime: Some(runtime), ..self }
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
        let call = move |client: RpcClient| async move {
            client.call_bytes(address, Expect::Manager, route, body, timeout).await
        };

        let answer = match &self.runtime {
            Some(runtime) if is_urgent(kind) => run_on(runtime, call(self.client.for_raft()))
                .await
                .map_err(|error| TransportError::Failed(error.to_string()))?,
            _ => call(self.client.clone()).await,
        };
        answer.map_err(|error| match error {
            CallError::Unreachable { .. } => TransportError::Unreachable(error.to_string()),
            CallError::Timeout { patience: timeout, .. } => TransportError::Timeout(timeout),
            CallError::Broken { .. } | CallError::Refused(_) => {
                TransportError::Failed(error.to_string())
            }
        })
    }
}

/// The other calls are large, or as many as clients make them.
fn is_urgent(kind: RpcKind) -> bool {
    matches!(kind, RpcKind::Append | RpcKind::Vote | RpcKind::PreVote | RpcKind::TransferLeader)
}
