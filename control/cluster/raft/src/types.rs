//! openraft's type configuration, and the codec for everything that is stored or sent.

use std::{fmt, net::SocketAddr};

use mesh_control::command::{Command, Outcome, Proposal, Rejection};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use thiserror::Error;

openraft::declare_raft_types!(
    /// openraft's types. With `leader_id_std`, a term has at most one leader, so the term number is
    /// enough to reject the decisions of a former leader.
    pub(crate) Types:
        D = Write,
        R = Reply,
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>,
        AsyncRuntime = crate::clock::Runtime,
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Entry = openraft::type_config::alias::EntryOf<Types>;
pub(crate) type Membership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Vec<u8>>;

/// One write in the log. If the leader dies before it responds, the write is proposed again with
/// the same id. The id ensures that it is applied only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Write {
    /// Chosen at random by the proposer.
    pub(crate) id: WriteId,
    /// The proposal to apply.
    pub(crate) proposal: Proposal,
}

/// The id of a write: 128 random bits.
pub(crate) type WriteId = [u8; 16];

impl fmt::Display for Write {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // Print only the name, because commands may contain secrets.
        let name = match &self.proposal.command {
            Command::Init(_) => "init",
            Command::AddNode(_) | Command::RedeemJoinToken { .. } => "add-node",
            Command::CreateJoinToken { .. } => "create-join-token",
            Command::ShareImage(_) => "share-image",
            Command::UnshareImage { .. } => "unshare-image",
            Command::RevokeJoinToken { .. } => "revoke-join-token",
            Command::ExpireJoinTokens => "expire-join-tokens",
            Command::RenumberVoter { .. } => "renumber-voter",
            Command::UpdateNode { .. } => "update-node",
            Command::MoveNode { .. } => "move-node",
            Command::ReportNodes(_) => "report-nodes",
            Command::RemoveNode { .. } => "remove-node",
            Command::CreateNetwork { .. } => "create-network",
            Command::RemoveNetwork { .. } => "remove-network",
            Command::Autoscale { .. } => "autoscale",
            Command::DecideCanary { .. } => "decide-canary",
            Command::Rebalance { .. } => "rebalance",
            Command::RotateKeys { .. } => "rotate-keys",
            Command::CreateService { .. } => "create-service",
            Command::UpdateService { .. } => "update-service",
            Command::RollBackService { .. } => "roll-back-service",
            Command::RemoveService { .. } => "remove-service",
            Command::ChangeTasks(_) => "change-tasks",
            Command::ReportTasks { .. } => "report-tasks",
            Command::RotateToken { .. } => "rotate-token",
            Command::RaiseLevel(_) => "raise-level",
            Command::CreatePayload { .. } => "create-payload",
            Command::UpdatePayload { .. } => "update-payload",
            Command::RemovePayload { .. } => "remove-payload",
            Command::Attach { .. } => "attach",
            Command::ChangeUser { .. } => "change-user",
            Command::Detach { .. } => "detach",
            #[allow(unreachable_patterns, reason = "a new command needs no name here")]
            _ => "command",
        };
        f.write_str(name)
    }
}

/// The result of applying an entry. `None` for blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply(pub(crate) Option<Answer>);

/// The result of a write, and the log index at which it was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Answer {
    pub(crate) index: u64,
    pub(crate) result: Result<Outcome, Rejection>,
}

/// A member of the raft group, with the address at which its peers reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) address: SocketAddr,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.address, f)
    }
}

/// openraft's storage test suite needs a default member.
#[cfg(test)]
impl Default for Member {
    fn default() -> Self {
        Self { address: SocketAddr::from(([127, 0, 0, 1], 0)) }
    }
}

/// A value that could not be encoded or decoded.
#[derive(Debug, Error)]
pub enum CodecError {
    /// The value cannot be represented in msgpack.
    #[error("cannot encode: {0}")]
    Encode(#[from] rmp_serde::encode::Error),
    /// The bytes do not decode as the expected type.
    #[error("cannot decode, perhaps because a newer version of meshd wrote it: {0}")]
    Decode(#[from] rmp_serde::decode::Error),
}

/// Encodes a value with named fields, so that a later version can add fields.
pub(crate) fn encode<T: Serialize>(value: &T) -> Result<Vec<u8>, CodecError> {
    Ok(rmp_serde::to_vec_named(value)?)
}

pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, CodecError> {
    Ok(rmp_serde::from_slice(bytes)?)
}
