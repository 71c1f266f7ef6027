//! An entry of the log: a write or a list of members.

use std::{fmt, net::SocketAddr};

use mesh_control::command::{Command, Outcome, Proposal, Rejection};
use openraft::{EntryPayload, Membership, vote::RaftLeaderId};
use serde::{Deserialize, Serialize};

use crate::{CodecError, decode};

/// With `leader_id_std`, a term has at most one leader, so the term number is enough to reject the
/// decisions of a former leader.
pub type LeaderId = openraft::impls::leader_id_std::LeaderId<u64, u64>;

/// An entry of the log.
pub type Entry = openraft::Entry<
    <LeaderId as RaftLeaderId>::Committed,
    EntryPayload<Write, Membership<u64, Member>>,
>;

/// Decodes an entry of the log.
///
/// # Errors
/// When the bytes are not an entry that this release understands.
#[inline(never)]
pub fn decode_entry(bytes: &[u8]) -> Result<Entry, CodecError> {
    decode(bytes)
}

/// One write in the log. If the leader dies before it responds, the write is proposed again with
/// the same id. The id ensures that it is applied only once.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Write {
    /// Chosen at random by the proposer.
    pub id: WriteId,
    /// The proposal to apply.
    pub proposal: Proposal,
}

/// The id of a write: 128 random bits.
pub type WriteId = [u8; 16];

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
            Command::ChangeLogins(_) => "change-logins",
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
            Command::ReportTasks { .. } | Command::ReportManyTasks(_) => "report-tasks",
            Command::RotateToken { .. } => "rotate-token",
            Command::RaiseLevel(_) => "raise-level",
            Command::CreateSecret { .. } => "create-payload",
            Command::UpdateSecret { .. } => "update-payload",
            Command::RemoveSecret { .. } => "remove-payload",
            Command::Attach { .. } => "attach",
            Command::ChangeUser { .. } => "change-user",
            Command::Detach { .. } => "detach",
            #[allow(unreachable_patterns, reason = "a new command needs no name here")]
            _ => "command",
        };
        f.write_str(name)
    }
}

/// The result of a write, and the log index at which it was applied.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Answer {
    pub index: u64,
    pub result: Result<Outcome, Rejection>,
}

/// A member of the raft group, with the address at which its peers reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    pub address: SocketAddr,
}

impl fmt::Display for Member {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.address, f)
    }
}

/// openraft's storage test suite needs a default member.
impl Default for Member {
    fn default() -> Self {
        Self { address: SocketAddr::from(([127, 0, 0, 1], 0)) }
    }
}
