//! Delivers secrets and configs from managers to nodes. They travel separately from the tasks'
//! assignments, because nodes write assignments to disk. A node gets only the secrets and configs
//! that its own tasks use.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use async_trait::async_trait;
use mesh_agent::{SecretError, SecretSource};
use mesh_control::store::Store;
use mesh_server::AUDIT;
use mesh_types::{
    NodeId, SecretId, TaskId,
    secret::{SecretContent, SecretKind, Sensitive},
    task::TaskState,
};
use tokio::sync::{Mutex, watch};

use crate::{
    node::{
        base::{
            calls::{candidates, unavailable},
            persist::Settings,
        },
        manager::secret_driver::DriverRequest,
    },
    rpc::{
        CallError, RpcClient, RpcError, RpcErrorKind,
        messages::{SecretChunk, SecretRequest, SecretResponse},
    },
    tls::Expect,
};

/// How long a manager may take to send one chunk of a secret, before the next manager is tried.
const PART_TIMEOUT: Duration = Duration::from_secs(5);
/// The maximum size of one chunk of a secret. A link of 200 kbit/s carries it within
/// [`PART_TIMEOUT`].
const PART_MAX: usize = 100 << 10;

/// Where the content of a secret or config comes from.
pub(crate) enum SecretLookup {
    /// The store has the answer.
    Stored(SecretResponse),
    /// A secret driver must be asked.
    External(DriverRequest),
}

/// Runs on a manager, and looks up one chunk of a secret or config for `node`. The request must
/// name a task that is assigned to that node and uses the secret or config.
pub(crate) fn part(
    store: &Store,
    node: NodeId,
    request: SecretRequest,
) -> Result<SecretLookup, RpcError> {
    let SecretRequest { task, secret, from } = request;
    let assigned = store.tasks.get(&task).filter(|task| task.node == Some(node));
    // This manager's store may not have the assignment yet. So a missing task is reported as
    // `unavailable`, which makes the node retry.
    let assigned = assigned.filter(|task| task.desired <= TaskState::Running);
    let assigned = assigned.ok_or_else(|| {
        unavailable(format!("task {task} is not assigned to this node in the manager's store"))
    })?;
    let invalid = |why: String| RpcError::new(RpcErrorKind::Invalid, why);
    let wanted = assigned.spec.container.secrets.iter().find(|wanted| wanted.id == secret);
    let wanted =
        wanted.ok_or_else(|| invalid(format!("task {task} does not refer to {secret}")))?;
    // A missing secret cannot be due to replication lag: a secret or config is created before any
    // task that uses it, and this manager's store already has the task. So the secret was removed.
    let Some(found) = store.secrets.get(&secret) else {
        return Ok(SecretLookup::Stored(SecretResponse::Removed));
    };
    if let Some(driver) = &found.spec.driver {
        let service =
            store.services.get(&assigned.service).filter(|_| !assigned.status.state.is_final());
        let service = service.ok_or_else(|| invalid(format!("task {task} has ended")))?;
        return Ok(SecretLookup::External(DriverRequest::new(
            driver, found, service, assigned, node,
        )));
    }
    let rest = found.spec.data.bytes().get(from..);
    let rest = rest.ok_or_else(|| invalid(format!("{secret} has no byte {from}")))?;
    let data = &rest[..rest.len().min(PART_MAX)];
    if wanted.kind == SecretKind::Secret && from == 0 {
        let (service, secret) = (assigned.service, &wanted.name);
        tracing::info!(
            target: AUDIT, %task, %node, %service, payload = secret,
            "gave a task a secret"
        );
    }
    let (left, template) = (rest.len() - data.len(), found.spec.template);
    let part = SecretChunk { data: data.to_vec().into(), left, template };
    Ok(SecretLookup::Stored(SecretResponse::Part(part)))
}

/// Fetches secrets and configs from the managers.
#[derive(Debug)]
pub(crate) struct ManagerSecrets {
    /// This node.
    pub(crate) node: NodeId,
    /// Calls the managers.
    pub(crate) client: RpcClient,
    /// Holds the managers' addresses.
    pub(crate) settings: watch::Receiver<Arc<Settings>>,
    /// The manager that answered last. It is tried first, because trying a dead manager costs a
    /// timeout.
    ///
    /// The mutex also allows only one fetch at a time: on a slow connection, concurrent fetches
    /// could all time out.
    pub(crate) preferred: Mutex<Option<SocketAddr>>,
}

impl ManagerSecrets {
    /// Fetches the chunks of a secret or config that `parts` still lacks. Returns whether the
    /// content is a template, or `None` if it was removed.
    ///
    /// The inner error means that a secret driver has failed or has not answered yet. Only the
    /// leader runs drivers, so asking another manager would not help.
    async fn fetch_remaining(
        &self,
        manager: SocketAddr,
        (task, secret): (TaskId, SecretId),
        parts: &mut Vec<Sensitive>,
    ) -> Result<Result<Option<bool>, SecretError>, CallError> {
        loop {
            let from = parts.iter().map(|part| part.bytes().len()).sum();
            let request = SecretRequest { task, secret, from };
            let response = self.client.ask(manager, Expect::Manager, &request, PART_TIMEOUT);
            let SecretChunk { data, left, template } = match response.await? {
                SecretResponse::Part(part) => part,
                SecretResponse::Removed => return Ok(Ok(None)),
                SecretResponse::Pending(why) => return Ok(Err(SecretError::NotYet(why))),
                SecretResponse::Failed(why) => return Ok(Err(SecretError::Failed(why))),
            };
            parts.push(data);
            if left == 0 {
                return Ok(Ok(Some(template)));
            }
        }
    }
}

#[async_trait]
impl SecretSource for ManagerSecrets {
    async fn secret(
        &self,
        task: TaskId,
        id: SecretId,
    ) -> Result<Option<SecretContent>, SecretError> {
        let mut preferred = self.preferred.lock().await;
        let (mut why, mut parts) = ("this node knows no manager".to_owned(), Vec::new());
        let mut managers = candidates(&self.settings.borrow().managers, self.node);
        managers.sort_by_key(|manager| Some(*manager) != *preferred);
        for manager in managers {
            match self.fetch_remaining(manager, (task, id), &mut parts).await {
                Ok(template) => {
                    *preferred = Some(manager);
                    let joined = || parts.iter().map(Sensitive::bytes).collect::<Vec<_>>().concat();
                    let content = |template| SecretContent { id, data: joined().into(), template };
                    return Ok(template?.map(content));
                }
                Err(error) => why = error.to_string(),
            }
        }
        Err(SecretError::NotYet(why))
    }
}
