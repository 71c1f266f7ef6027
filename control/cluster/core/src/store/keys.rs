//! Rotation of the cluster's keys. Each step begins only when every node has completed the previous
//! step, so no node ever lacks a key that another node uses. All progress is in the store, so a new
//! leader continues the rotation.

use mesh_types::Epoch;

use super::{ApplyContext, Store};
use crate::{
    command::{Command, Outcome, Rejection},
    model::{CaRotation, NextGossipKey, NodeKeys, RootId, UnlockKey},
};

/// How long a rotation of the root certificate waits for a node that is down. A node that misses
/// the rotation must join again. A rotation of the gossip key does not wait, because a returning
/// node gets the new key from a manager over TLS.
const DOWN_NODE_TIMEOUT_MS: u64 = 60 * 60 * 1000;

impl Store {
    pub(super) fn rotate_ca(
        &mut self,
        at: ApplyContext,
        forced: u64,
        rotation: &CaRotation,
    ) -> Result<Outcome, Rejection> {
        let Some(cluster) = &mut self.cluster else { return Ok(Outcome::Done) };
        // The new root certificate is cross-signed by the root in `rotation.replaces`, which must
        // still be the current root. If another rotation has retired that root meanwhile, no
        // up-to-date node would trust the signature.
        if forced <= cluster.ca_forced || rotation.replaces != cluster.ca_cert_pem {
            return Err(Rejection::OutOfSequence);
        }
        cluster.ca_forced = forced;
        cluster.ca_rotation =
            Some(Box::new(CaRotation { started_ms: at.now_ms, ..rotation.clone() }));
        at.touch(&mut cluster.meta);
        Ok(Outcome::Done)
    }

    pub(super) fn finish_ca_rotation(&mut self, at: ApplyContext, id: &RootId) -> Outcome {
        // Check again that all nodes use the new root certificate, because a node may have joined
        // since the leader proposed this command.
        if self.ca_rotated(at.now_ms) != Some(id) {
            return Outcome::Done;
        }
        if let Some(cluster) = &mut self.cluster
            && let Some(rotation) = cluster.ca_rotation.take()
        {
            cluster.ca_id = Some(rotation.id);
            let cert_pem = std::mem::replace(&mut cluster.ca_cert_pem, rotation.cert_pem);
            let key_pem = std::mem::replace(&mut cluster.ca_key_pem, rotation.key_pem);
            at.touch(&mut cluster.meta);
            self.retire_root(at, cert_pem, key_pem);
            // The temporary join tokens pin the old root certificate, so they can no longer be
            // used.
            self.join_tokens.clear();
        }
        Outcome::Done
    }

    pub(super) fn set_unlock_key(&mut self, at: ApplyContext, key: Option<UnlockKey>) -> Outcome {
        if let Some(cluster) = &mut self.cluster {
            cluster.unlock_key = key;
            at.touch(&mut cluster.meta);
        }
        Outcome::Done
    }

    pub(super) fn rotate_gossip_key(
        &mut self,
        at: ApplyContext,
        key: [u8; 32],
    ) -> Result<Outcome, Rejection> {
        let Some(cluster) = &mut self.cluster else { return Ok(Outcome::Done) };
        if cluster.gossip_next.is_some() {
            return Err(Rejection::Precondition(
                "the gossip key is already being rotated: wait until the rotation has finished"
                    .into(),
            ));
        }
        cluster.gossip_next = Some(NextGossipKey { key, in_use: false });
        at.touch(&mut cluster.meta);
        Ok(Outcome::Done)
    }

    pub(super) fn advance_gossip_key(
        &mut self,
        at: ApplyContext,
        epoch: Epoch,
        in_use: bool,
    ) -> Outcome {
        if self.gossip_step() != Some((epoch, in_use)) {
            return Outcome::Done;
        }
        if let Some(cluster) = &mut self.cluster {
            let next_epoch = cluster.gossip_keys().next_epoch();
            match &mut cluster.gossip_next {
                Some(next) if !next.in_use => next.in_use = true,
                _ => {
                    if let Some(next) = cluster.gossip_next.take() {
                        cluster.gossip_key = next.key;
                        cluster.gossip_epoch = next_epoch;
                    }
                }
            }
            at.touch(&mut cluster.meta);
        }
        Outcome::Done
    }

    /// The rotation steps that are due, and when to check again if the store does not change.
    pub(crate) fn key_steps(&self, now_ms: u64) -> (Vec<Command>, Option<u64>) {
        let mut steps = Vec::new();
        if let Some(id) = self.ca_rotated(now_ms) {
            steps.push(Command::FinishCaRotation { id: *id });
        }
        if let Some((epoch, in_use)) = self.gossip_step() {
            steps.push(Command::AdvanceGossipKey { epoch, in_use });
        }
        let rotation = self.cluster.as_ref().and_then(|cluster| cluster.ca_rotation.as_ref());
        let deadline_ms =
            rotation.map(|rotation| rotation.started_ms.saturating_add(DOWN_NODE_TIMEOUT_MS));
        (steps, deadline_ms.filter(|until| *until > now_ms))
    }

    /// Whether `done` holds for all nodes. If `skip_down` is set, nodes that are down are ignored.
    fn all_have(&self, skip_down: bool, done: impl Fn(&NodeKeys) -> bool) -> bool {
        self.nodes
            .values()
            .all(|node| done(&node.description.keys) || (skip_down && node.is_down()))
    }

    /// The id of the new root certificate, once the nodes have switched to it and the old root can
    /// be dropped.
    fn ca_rotated(&self, now_ms: u64) -> Option<&RootId> {
        let rotation = self.cluster.as_ref()?.ca_rotation.as_ref()?;
        let skip_down = now_ms >= rotation.started_ms.saturating_add(DOWN_NODE_TIMEOUT_MS);
        let done = |keys: &NodeKeys| {
            keys.issuer == Some(rotation.id) && keys.trusts.contains(&rotation.id)
        };
        self.all_have(skip_down, done).then_some(&rotation.id)
    }

    /// Returns `Some` if all live nodes are ready for the next step of the gossip key's rotation.
    /// The first value is the generation that is being replaced. The second says whether nodes
    /// already encrypt with the new key.
    fn gossip_step(&self) -> Option<(Epoch, bool)> {
        let keys = self.cluster.as_ref()?.gossip_keys();
        let NextGossipKey { in_use, .. } = keys.next?;
        let next = keys.next_epoch();
        let done = |node: &NodeKeys| {
            node.opens.contains(&next) && (!in_use || node.encrypts_with == Some(next))
        };
        self.all_have(true, done).then_some((keys.epoch, in_use))
    }
}

#[cfg(test)]
#[path = "keys_tests.rs"]
mod tests;
