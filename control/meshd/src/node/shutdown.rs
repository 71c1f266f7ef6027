//! What the daemon does before it exits, and when the machine shuts down. See [`crate::shutdown`].

use std::time::Duration;

use mesh_control::model::{Node as StoredNode, NodeDescription};
use mesh_types::error_chain;
use tokio::time::timeout;

use super::{
    manager::Manager,
    membership::member::Member,
    state::{Node, State},
};

/// A manager that is shutting down assumes that its tasks have been replaced once the raft store
/// has not changed for this long.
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

    /// Prepares for the machine's shutdown: asks the managers to replace this node's tasks, and
    /// then stops the tasks. The daemon must exit afterwards.
    pub async fn shut_down(&self) {
        let Some(engine) = self.machine.engine.get() else { return };
        let mut member = match self.state() {
            State::Active(member) => Some(member),
            State::Inactive | State::Pending | State::Error(_) => None,
        };
        tracing::info!("the machine is shutting down: stopping this node's tasks");
        // The only node of a cluster does not ask for its tasks to be replaced. They stay assigned
        // to it, so they start after the reboot even while the manager still waits for its autolock
        // key.
        if let Some(only) = member.take_if(|member| is_only_node(member)) {
            only.floating.withdraw().await;
        }
        if let Some(member) = &member {
            member.description.send_modify(NodeDescription::shut_down);
            tokio::join!(member.floating.hand_over(), member.agent.wait_for_replacements());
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

/// Prepares a manager to stop.
///
/// The cluster may lose its quorum without this manager, so first wait until the replacements of
/// this node's tasks have started. If this manager is the leader, it then hands over to another, so
/// that writes do not wait for an election.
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
