//! Carries the data plane's calls to other nodes, over mutual TLS.

use async_trait::async_trait;
use mesh_driver::{
    Call, Peers,
    keys::{Answer, Failure, Request},
};
use mesh_types::path::{LinkRequest, LinkResponse};

use crate::{
    rpc::{CallError, RpcClient},
    tls::Expect,
};

/// Calls a peer only if its certificate has the id of its record.
#[derive(Debug)]
pub(crate) struct RpcPeers(pub(crate) RpcClient);

#[async_trait]
impl Peers for RpcPeers {
    async fn keys(&self, call: Call, request: Request) -> Result<Answer, Failure> {
        let peer = Expect::Node(call.id);
        let answer = self.0.ask(call.address, peer, &request, call.timeout).await;

        if matches!(answer, Ok(Answer::Confirmed(_))) {
            // The next key exchange with this peer is usually hours away.
            self.0.forget(call.address);
        }
        answer.map_err(failure)
    }

    async fn link(&self, call: Call, request: LinkRequest) -> Option<LinkResponse> {
        let peer = Expect::Node(call.id);
        self.0.ask(call.address, peer, &request, call.timeout).await.ok()
    }
}

fn failure(error: CallError) -> Failure {
    let why = error.to_string();
    match error {
        // A refused request also counts as unsent, because a peer refuses a call before it reads
        // the request.
        CallError::Unreachable { .. } | CallError::Refused(_) => Failure::Unsent(why),
        CallError::Broken { .. } | CallError::Timeout { .. } => Failure::Unknown(why),
    }
}
