//! openraft's type configuration.

pub(crate) use mesh_raft_codec::{
    Answer, CodecError, Entry, Image, Member, Write, WriteId, decode, decode_entry, encode,
};
use serde::{Deserialize, Serialize};

openraft::declare_raft_types!(
    /// openraft's types.
    pub(crate) Types:
        D = Write,
        R = Reply,
        NodeId = u64,
        Node = Member,
        Term = u64,
        LeaderId = mesh_raft_codec::LeaderId,
        AsyncRuntime = crate::clock::Runtime,
);

pub(crate) type LogId = openraft::type_config::alias::LogIdOf<Types>;
pub(crate) type Vote = openraft::type_config::alias::VoteOf<Types>;
pub(crate) type Membership = openraft::type_config::alias::StoredMembershipOf<Types>;
pub(crate) type SnapshotMeta = openraft::type_config::alias::SnapshotMetaOf<Types>;
pub(crate) type Snapshot = openraft::type_config::alias::SnapshotOf<Types, Vec<u8>>;

/// The result of applying an entry. `None` for blank and membership entries.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Reply(pub(crate) Option<Answer>);
