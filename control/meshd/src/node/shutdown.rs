//! The daemon's exit, and its part in a shutdown of the machine. See [`crate::shutdown`].

use std::time::Duration;

use mesh_control::model::{Node as StoredNode, NodeDescription};
use mesh_types::error_chain;
use tokio::time::timeout;

use super::{Node, State, manager::Manager, member::Member};

/// Once the store has not changed for this long, the replacement of this node's tasks counts as
/// finished.
const STORE_QUIET: Duration = Duration::from_millis(500);
/// The timeout of each of a manager's two waits at shutdown: for the store to stop changing, and
/// for a new leader.
const MANAGER_TIMEOUT: Duration = Duration::from_secs(3);
/// How long each cleanup step may delay the daemon's exit.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

impl Node {
    /// Prepares the daemon's exit. A node that is in no cluster and runs no container removes its
    /// kernel state now, since no `swarm leave` would ever do so.
    pub async fn stop(&self) {
        // Use a timeout, so that a hung disk does not block the daemon's exit.
        let _ = timeout(STOP_TIMEOUT, self.machine.audit.flush()).await;
        let Some(engine) = self.machine.engine.get() else { return };
        if let Ok(Err(error)) = timeout(STOP_TIMEOUT, engine.network.remove_if_unused()).await {
            tracing::warn!(
                error = error_chain(&error),
                "cannot remove all of the unused data plane"
            );
        }
    }

    /// Has the managers replace this node's tasks, and stops them. The daemon must end afterwards.
    pub async fn shut_down(&self) {
        let Some(engine) = self.machine.engine.get() else { return };
        let member = match self.state() {
            State::Active(member) => Some(member),
            State::Inactive | State::Pending | State::Error(_) => None,
        };
        tracing::info!("the machine is shutting down: stopping this node's tasks");
        // The only node of a cluster does not ask for its tasks to be replaced. They stay assigned,
        // so they start after the boot even if autolock keeps the manager locked.
        let member = member.filter(|member| !is_only_node(member));
        if let Some(member) = &member {
            member.description.send_modify(NodeDescription::shut_down);
            member.agent.wait_for_replacements().await;
        }
        if let Some(standalone) = self.machine.standalone.get() {
            standalone.shut_down();
        }
        if let Err(error) = engine.agent().shut_down().await {
            tracing::warn!(error = error_chain(&error), "not all tasks have stopped");
        }
        if let Some(manager) = member.and_then(|member| member.manager()) {
            step_down(&manager).await;
        }
    }
}

fn is_only_node(member: &Member) -> bool {
    member.records().nodes.len() == 1
}

/// Waits until the replacements of this node's tasks have started, since the cluster may lose its
/// quorum when this manager stops. A leader then hands its leadership over, so that writes do not
/// wait for an election.
async fn step_down(manager: &Manager) {
    let mut revisions = manager.raft.watch();
    let quiet = async { while let Ok(Ok(())) = timeout(STORE_QUIET, revisions.changed()).await {} };
    let _ = timeout(MANAGER_TIMEOUT, quiet).await;
    let managers = manager.managers();
    let staying = managers.iter().filter(|node| !node.description.is_shutting_down());
    let staying = staying.map(StoredNode::voter).collect();
    if let Ok(Err(error)) = timeout(MANAGER_TIMEOUT, manager.raft.hand_over(&staying)).await {
        tracing::info!(%error, "no other manager took over the leadership");
    }
}
