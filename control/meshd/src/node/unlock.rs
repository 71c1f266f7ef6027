//! `swarm unlock`: gives a locked manager its [unlock key](super::membership::autolock).

use std::time::Duration;

use anyhow::{Context, Result};
use mesh_control::model::UnlockKey;

use super::{
    base::error::{MembershipError, failed},
    resume,
    state::{Node, State},
};
use crate::identity::{Identity, Lock};

/// How long `swarm unlock` waits for a quorum, so that the operator's next command does not fail
/// for lack of a leader.
const QUORUM_TIMEOUT: Duration = Duration::from_secs(3);

impl Node {
    /// Whether the node is waiting for the operator to supply the autolock key.
    ///
    /// This can also be true in `State::Error`, because fixing the error may require unlocking
    /// first. For example, a manager started from a copied state directory must be unlocked before
    /// it can be recovered.
    pub(super) fn is_locked(&self) -> bool {
        match self.state() {
            State::Active(member) => member.identity().is_locked(),
            State::Error(_) => matches!(*self.machine.lock(), Lock::Locked(_)),
            State::Inactive | State::Pending => false,
        }
    }

    pub(super) async fn unlock_now(&self, key: UnlockKey) -> Result<(), MembershipError> {
        let _changing = self.changing.lock().await;
        if !self.is_locked() {
            return Err(MembershipError::NotLocked);
        }
        let unlock = |identity: &Identity| {
            identity.unlock(key).ok_or_else(|| {
                tracing::warn!("this manager was given a wrong unlock key");
                MembershipError::WrongUnlockKey
            })
        };
        if let State::Active(member) = self.state() {
            let started = member.start_unlocked(unlock(&member.identity())?).await;
            started.context("the key is correct, but this manager stays locked").map_err(failed)?;
        } else {
            self.machine.set_lock(unlock(&self.machine.load_identity().map_err(failed)?)?.lock);
            self.set_state(resume::attempt(&self.machine, Duration::ZERO).await);
        }
        tracing::info!("this manager is unlocked");
        if let State::Active(member) = self.state() {
            member.await_quorum(QUORUM_TIMEOUT).await;
        }
        Ok(())
    }
}
