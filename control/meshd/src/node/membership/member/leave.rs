//! Leaving a cluster: stops the member's components in the right order, and deletes its state
//! files.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result};
use mesh_driver::encryption;
use mesh_executor::persist::{may_block, stall::wait_for_writers};
use mesh_executor::remove_tree;
use mesh_types::{NodeNumber, error_chain};

use super::Member;
use crate::{
    identity::Identity,
    node::{
        base::{persist, unsaved},
        membership::{machine::Machine, manager_parts::remove_store},
        network::{config::Facts, floating},
        workloads::{attachments, hooks},
    },
    options::Options,
    rpc::messages::LeaveRequest,
    tls::Expect,
};

/// How long the other managers may take to remove a leaving manager's vote.
const VOTE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a leaving node waits for its tasks to end. The tasks' longest stop time is added to
/// this.
const LEAVE_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a leaving node waits for the managers to unassign its tasks. The tasks' longest stop
/// time is added to this.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(15);

impl Member {
    /// Leaves the cluster: stops its tasks, removes its kernel state, and deletes the membership.
    ///
    /// A failed step does not stop the later ones, since the node leaves either way. The first
    /// error is returned.
    pub(crate) async fn leave(self: Arc<Self>) -> Result<()> {
        *self.leaving.lock().await = true;
        let mut first_error = None;
        let mut note = |step: &str, result: Result<()>| {
            if let Err(error) = result {
                tracing::warn!(step = step, error = %error_chain(&error), "a step of leaving failed");
                first_error.get_or_insert(error.context(step.to_owned()));
            }
        };
        self.floating.hand_over().await;
        self.attached.leave().await;
        // Find the longest time that any task may take to stop. The waits below allow for it,
        // because tasks need their network until they have stopped.
        let view = self.agent.snapshot();
        let tasks = view.tasks.values().chain(view.left.values());
        let tasks = tasks.filter(|task| task.assignment.standalone.is_none());
        let running = tasks.filter(|task| !task.status.state.is_final());
        let stop = running.map(|task| task.assignment.longest_stop()).max().unwrap_or_default();
        if self.announce_leave().await {
            // Keep the session open until the managers have unassigned the tasks and learned that
            // each has ended. Otherwise the tasks' addresses would stay leased until the node is
            // removed.
            self.agent.released(stop.saturating_add(RELEASE_TIMEOUT)).await;
            note("giving up the vote", self.give_up_vote().await);
        }
        self.tasks.end();
        note("stopping tasks", self.agent.stop_all(stop.saturating_add(LEAVE_TIMEOUT)).await);
        let gossip = self.gossip.lock().take();
        if let Some(gossip) = gossip {
            gossip.leave().await;
        }
        let facts = Facts::new(self.identity().number, &self.settings.borrow());
        note("removing the floating addresses", floating::remove_all(&self.options.pin_dir).await);
        note("taking down the data plane", self.engine.leave(facts).await);
        note("stopping the encryption backend", self.encryptor.shutdown().await);
        let parts = self.parts().take();
        if let Some(parts) = parts {
            parts.manager.raft.shutdown().await;
        }
        may_block(wait_for_writers);
        note("forgetting the cluster", may_block(|| forget(&self.options)));
        first_error.map_or(Ok(()), Err)
    }

    /// Removes this manager from raft's voters. Otherwise, in a cluster of two managers, the
    /// remaining one would lose its quorum.
    async fn give_up_vote(&self) -> Result<()> {
        let Some(manager) = self.manager() else { return Ok(()) };
        let removed = manager.raft.remove_voter(manager.raft.number());
        tokio::time::timeout(VOTE_TIMEOUT, removed)
            .await
            .context("no majority agreed in time: `node rm --force` this node on a manager")??;
        Ok(())
    }

    /// Tells a manager that this node is leaving, so that the cluster need not wait for a heartbeat
    /// timeout. This is best effort, and returns whether a manager received the message.
    async fn announce_leave(&self) -> bool {
        let managers = self.settings.borrow().managers.clone();
        let own = self.identity().node;
        for manager in managers.into_iter().filter(|m| m.node != own) {
            let response = self
                .client
                .ask(
                    manager.address,
                    Expect::Node(manager.node),
                    &LeaveRequest::default(),
                    Duration::from_secs(3),
                )
                .await;
            match response {
                Ok(()) => return true,
                Err(error) => {
                    tracing::debug!(node = %manager.node, %error, "could not notify a manager");
                }
            }
        }
        false
    }
}

/// Cleans up a membership that cannot be resumed: removes the tasks, resolver and kernel state that
/// the previous daemon left. The state files are deleted last, because they are needed to find the
/// running processes.
pub(in crate::node) async fn sweep(machine: &Machine) -> Result<()> {
    let options = &machine.options;
    let engine = match machine.start_engine().await {
        Ok(engine) => engine,
        // A damaged `agent.json` may be why the engine does not start, so delete it and retry. The
        // agent then finds the tasks by their directories.
        Err(_) => {
            let _ = std::fs::remove_file(options.state_dir.join("agent.json"));
            machine.start_engine().await?
        }
    };
    // The identity and the settings may be damaged, so fall back to placeholders.
    let identity = Identity::load(&options.state_dir).ok().flatten();
    let settings = persist::settings(&options.state_dir).ok();
    let node = identity.map_or(NodeNumber::MIN, |identity| identity.number);
    engine.sweep(settings.map_or_else(Facts::unknown, |it| Facts::new(node, &it))).await?;
    encryption::sweep(&options.state_dir).await?;
    floating::remove_all(&options.pin_dir).await?;
    forget(options)
}

/// Removes a member's persisted state. Each task's own files are not removed here, but by the
/// engine when it removes that task.
pub(in crate::node) fn forget(options: &Options) -> Result<()> {
    Identity::remove(&options.state_dir)?;
    persist::remove(&options.state_dir)?;
    unsaved::remove(options);
    remove_store(options)?;
    for dir in [options.tasks_dir(), options.logs_dir(), options.state_dir.join(hooks::STATE_DIR)] {
        // Remove the directory only if it is empty, because standalone containers may still have
        // files in it.
        let _ = std::fs::remove_dir(dir);
    }
    let attached = options.state_dir.join(attachments::state_file::DIR);
    remove_tree(&attached).with_context(|| format!("removing {}", attached.display()))
}
