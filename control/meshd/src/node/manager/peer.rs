//! Calls another node on behalf of the API. Only a manager can do this, since the node's address
//! comes from the store.

use std::{net::SocketAddr, time::Duration};

use mesh_control::level::Level;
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
    /// Whether the store lists the node as running release 1.
    pub(crate) may_be_old: bool,
    /// Whether the node certainly runs release 1. `may_be_old` does not prove it: while any manager
    /// runs release 1, the store lists every node with that release.
    pub(crate) is_old: bool,
}

impl Peer {
    /// Looks a node up in the store.
    pub(crate) fn find(manager: &Manager, client: &RpcClient, node: NodeId) -> Option<Self> {
        manager.raft.read(|store| {
            let found = store.nodes.get(&node)?;
            let may_be_old = found.description.level <= Level::FIRST;
            Some(Self {
                name: found.name().to_owned(),
                client: client.clone(),
                address: found.gossip_address(),
                expect: Expect::Node(node),
                may_be_old,
                is_old: may_be_old && store.level > Level::FIRST,
            })
        })
    }

    pub(crate) async fn ask<C: Call>(&self, request: &C) -> Result<C::Answer, CallError> {
        self.client.ask(self.address, self.expect, request, CALL_TIMEOUT).await
    }
}

/// Returns `None` instead of an error if the peer runs an older release that does not know the
/// route.
pub(crate) fn unless_old<T>(answer: Result<T, CallError>) -> Result<Option<T>, CallError> {
    match answer {
        Err(CallError::Refused(refusal)) if refusal.is_unknown_route() => Ok(None),
        answer => answer.map(Some),
    }
}
