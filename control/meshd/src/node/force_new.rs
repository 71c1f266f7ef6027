//! `swarm init --force-new-cluster`: starts the [`recovery`] that fits the node's state.

use std::time::Duration;

use mesh_server::node_api::InitRequest;
use mesh_types::NodeId;

use super::{
    base::error::MembershipError,
    membership::recovery::{self, QUORUM_TIMEOUT},
    resume,
    state::{Node, State},
};

impl Node {
    /// `swarm init --force-new-cluster`, on a node that is in a cluster.
    pub(super) async fn force_new(&self, request: InitRequest) -> Result<NodeId, MembershipError> {
        let _changing = self.changing.lock().await;
        if self.is_locked() {
            return Err(MembershipError::Locked);
        }
        match self.state() {
            State::Active(member) => member.force_new(&request).await?,
            State::Error(_) => {
                recovery::force_new_from_disk(&self.machine, &request).await?;
                self.set_state(resume::attempt(&self.machine, Duration::ZERO).await);
            }
            State::Inactive | State::Pending => return Err(MembershipError::NotAMember),
        }
        let member = match self.state() {
            State::Active(member) => member,
            State::Error(why) => return Err(MembershipError::NotResumed(why)),
            State::Inactive | State::Pending => return Err(MembershipError::NotAMember),
        };
        member.await_quorum(QUORUM_TIMEOUT).await;
        Ok(member.identity().node)
    }
}
