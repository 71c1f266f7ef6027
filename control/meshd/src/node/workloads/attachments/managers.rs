//! The client and the server side of [`AttachmentsRequest`], between a node and its managers.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use mesh_control::{
    command::{Command, Rejection},
    model::Attachment,
};
use mesh_raft::ProposeError;
use mesh_types::NodeId;
use parking_lot::Mutex;
use tokio::sync::watch;

use crate::{
    node::{
        base::{
            calls::{candidates, proposal_error},
            persist::Settings,
        },
        manager::{Manager, catch_up},
    },
    rpc::{
        CallError, RpcClient, RpcError, RpcErrorKind,
        messages::{AttachmentsRequest, AttachmentsResponse},
    },
    tls::Expect,
};

/// How long to wait for one manager before trying the next.
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

/// Answers a request on a manager. `node` comes from the caller's certificate, so no node can act
/// for another.
pub(in crate::node) async fn answer(
    manager: &Manager,
    node: NodeId,
    request: AttachmentsRequest,
) -> Result<AttachmentsResponse, RpcError> {
    let (id, command) = match request {
        AttachmentsRequest::Set { id, spec } => (id, Command::Attach { node, id, spec }),
        AttachmentsRequest::End { id } => (id, Command::Detach { node, id }),
        AttachmentsRequest::List => {
            catch_up(manager).await?;
            return Ok(Ok(manager
                .raft
                .read(|store| store.attachments.on(node).cloned().collect())));
        }
        AttachmentsRequest::Ready { network, service } => {
            catch_up(manager).await?;
            return Ok(manager.raft.read(|store| {
                store.takes_attachments(&network, service.as_deref()).map(|()| Vec::new())
            }));
        }
        // A node of 0.5 asks this before it sends a binding.
        AttachmentsRequest::MayBind => return Ok(Ok(Vec::new())),
    };
    match manager.propose(command).await {
        Ok(_) => Ok(Ok(manager.raft.read(|store| {
            let own = store.attachments.get(&id).filter(|attachment| attachment.node == node);
            own.cloned().into_iter().collect()
        }))),
        Err(ProposeError::Rejected(rejection)) => Ok(Err(rejection)),
        Err(error) => Err(proposal_error(&error)),
    }
}

/// Why a request to the managers failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum ManagerError {
    /// The store rejected the request, and nothing changed.
    #[error(transparent)]
    Rejected(Rejection),
    /// The managers no longer know this node.
    #[error("{0}: this node was removed from the cluster")]
    Unknown(String),
    /// No manager gave a result. The request may still have been applied.
    #[error("no manager is available ({0}): try again, or see `meshctl status`")]
    Unavailable(String),
}

/// The client for attachment requests to the managers.
pub(in crate::node) struct Managers {
    pub(super) node: NodeId,
    client: RpcClient,
    settings: watch::Receiver<Arc<Settings>>,
    /// The manager that answered last. It is tried first, since a dead manager costs a timeout.
    last: Mutex<Option<SocketAddr>>,
}

impl Managers {
    pub(in crate::node) fn new(
        node: NodeId,
        client: RpcClient,
        settings: watch::Receiver<Arc<Settings>>,
    ) -> Self {
        Self { node, client, settings, last: Mutex::default() }
    }

    /// Tries each manager until one gives a result. Repeating a request is safe, because all
    /// requests are idempotent.
    pub(super) async fn ask(
        &self,
        request: &AttachmentsRequest,
    ) -> Result<Vec<Attachment>, ManagerError> {
        let last = || self.last.lock();
        let (mut managers, first) =
            (candidates(&self.settings.borrow().managers, self.node), *last());
        managers.sort_by_key(|manager| Some(*manager) != first);
        let mut why = "this node knows no manager".to_owned();
        for manager in managers {
            let response = self.client.ask(manager, Expect::Manager, request, CALL_TIMEOUT).await;
            match response {
                Ok(answer) => {
                    *last() = Some(manager);
                    return answer.map_err(ManagerError::Rejected);
                }
                Err(CallError::Refused(refusal)) if refusal.kind == RpcErrorKind::NotFound => {
                    return Err(ManagerError::Unknown(refusal.message));
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(ManagerError::Unavailable(why))
    }
}
