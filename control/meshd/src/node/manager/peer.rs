//! Calls another node on behalf of the API. Only a manager can do this, since the node's address
//! comes from the store.

use std::{net::SocketAddr, time::Duration};

use mesh_types::NodeId;

use super::Manager;
use crate::{
    rpc::{Call, CallError, RpcClient},
    tls::Expect,
};

/// The timeout of most calls.
pub(crate) const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// What a manager needs in order to call another node.
pub(crate) struct Peer {
    pub(crate) name: String,
    pub(crate) client: RpcClient,
    pub(crate) address: SocketAddr,
    pub(crate) expect: Expect,
}

impl Peer {
    /// Looks a node up in the store.
    pub(crate) fn find(manager: &Manager, client: &RpcClient, node: NodeId) -> Option<Self> {
        manager.raft.read(|store| {
            let found = store.nodes.get(&node)?;
            Some(Self {
                name: found.name().to_owned(),
                client: client.clone(),
                address: found.gossip_address(),
                expect: Expect::Node(node),
            })
        })
    }

    pub(crate) async fn ask<C: Call>(&self, request: &C) -> Result<C::Answer, CallError> {
        self.client.ask(self.address, self.expect, request, CALL_TIMEOUT).await
    }
}
