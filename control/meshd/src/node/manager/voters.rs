//! Adds and removes raft's voters, as the managers in the store change.

use std::collections::BTreeSet;

use mesh_control::{
    command::Command,
    model::{Node, NodeState, Role},
    timing::HEARTBEAT,
};
use mesh_driver::timer::sleep_aligned;
use mesh_raft::Leadership;
use mesh_types::{NodeId, NodeNumber};

use super::{Manager, PAUSE_PER_NODE};
use crate::node::base::clock;

impl Manager {
    /// Keeps raft's voters in line with the managers in the store, while this node leads. This runs
    /// apart from the leader's other loops, because a call to an unreachable manager is slow to
    /// fail and must not delay them.
    pub(super) async fn run_voters(&self) {
        let mut revisions = self.raft.watch();
        let mut leadership = self.raft.leadership();
        loop {
            if let Some(pause) = self.pause(PAUSE_PER_NODE) {
                tokio::time::sleep(pause).await;
            }
            tokio::select! {
                Ok(()) = revisions.changed() => {}
                Ok(()) = leadership.changed() => {}
                () = sleep_aligned(HEARTBEAT) => {}
            }
            revisions.borrow_and_update();
            let leading = leadership.borrow_and_update().clone();
            if leading.me_leader {
                self.align_voters(&leading).await;
            }
        }
    }

    /// Takes one step. Repeated calls make every live manager a voter, and remove all nodes that
    /// are not managers.
    async fn align_voters(&self, leading: &Leadership) {
        let recent: BTreeSet<NodeId> =
            self.liveness.lock().recent(clock::monotonic(), HEARTBEAT * 2).into_iter().collect();
        let (add, wanted) = self.raft.read(|store| {
            let managers = || store.nodes.values().filter(|n| n.spec.role == Role::Manager);
            // A recent heartbeat is not enough: a node that has just left still has one, but the
            // store already marks it as down.
            let alive = |n: &&Node| {
                let supports_level = n.description.level >= store.level;
                n.status.state == NodeState::Ready && recent.contains(&n.id) && supports_level
            };
            let add = managers()
                .filter(|n| !leading.voters.contains_key(&n.voter()))
                .find(alive)
                .map(|n| (n.voter(), n.address));
            let wanted: BTreeSet<NodeNumber> = managers().map(Node::voter).collect();
            (add, wanted)
        });
        // A manager whose log went back gets a new number. It deletes its store and starts again
        // once the old number has lost its vote, so that removal comes before any addition.
        if let Some(voter) = self.raft.reverted().into_iter().next() {
            if !wanted.contains(&voter) {
                return self.remove_voter(voter).await;
            }
            return self.propose_logged(leading.term, Command::RenumberVoter { voter }).await;
        }
        if let Some((number, address)) = add {
            tracing::info!(%number, %address, "adding a voter");
            match self.raft.add_voter(number, address).await {
                Ok(()) => return,
                // The node may be waiting for the removal of its earlier number.
                Err(error) => tracing::warn!(%number, %error, "could not add a voter"),
            }
        }
        // If this manager has been demoted too, remove the other demoted managers first. It then
        // hands over the leadership, and the next leader removes it from the voters.
        let me = self.raft.number();
        let members = leading.voters.keys().chain(&leading.learners).copied();
        match members.filter(|number| !wanted.contains(number)).max_by_key(|number| *number != me) {
            Some(number) if number != me => self.remove_voter(number).await,
            Some(_) => {
                if let Err(error) = self.raft.hand_over(&wanted).await {
                    tracing::warn!(%error, "this manager is demoted, and could not hand over yet");
                }
            }
            None => {}
        }
    }

    async fn remove_voter(&self, number: NodeNumber) {
        tracing::info!(%number, "removing a voter");
        if let Err(error) = self.raft.remove_voter(number).await {
            tracing::warn!(%number, %error, "could not remove a voter");
        }
    }
}
