//! Who may make a call. Each row of the table of calls names one of these policies, and the
//! listener checks it before it reads the body.

use mesh_control::model::Role;
use mesh_pki::{Subject, tls::Peer};

/// Nodes that are not members yet.
pub(crate) const JOINERS: Policy = Policy { caller: Caller::Joiner, standing: Standing::None };
/// Members that call a manager, which looks them up in its store.
pub(crate) const STORED_NODES: Policy = Policy { caller: Caller::Node, standing: Standing::Stored };
/// Members that call any node.
pub(crate) const NODES: Policy = Policy { caller: Caller::Node, standing: Standing::RecordedNode };
/// Managers that call any node.
pub(crate) const MANAGERS: Policy =
    Policy { caller: Caller::Manager, standing: Standing::RecordedManager };
/// Managers that take part in raft.
pub(crate) const VOTERS: Policy = Policy { caller: Caller::Manager, standing: Standing::Voice };

/// The requirements that a caller must meet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Policy {
    /// What the caller's certificate must show.
    pub caller: Caller,
    /// What the cluster's current state must say about the caller. The certificate alone is not
    /// enough: it is valid for months, and the node may have been demoted or removed meanwhile.
    pub standing: Standing,
}

/// The kind of caller, according to its certificate.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Caller {
    /// A node that is not yet a member and presents a self-issued certificate.
    Joiner,
    /// A node of the cluster.
    Node,
    /// A manager.
    Manager,
}

/// A condition on the caller's current membership, which the called node checks in its store or its
/// records.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Standing {
    /// No requirement.
    None,
    /// The store must list the caller as a node. Only a manager can check this.
    Stored,
    /// The caller may take part in raft: the store allows it to be a manager, or it is being
    /// demoted and is still a raft member.
    Voice,
    /// The caller must be a member of the cluster, according to the records that the called node
    /// has received.
    RecordedNode,
    /// The caller must be a manager, according to the records that the called node has received.
    RecordedManager,
}

impl Caller {
    /// Whether `peer` is this kind of caller.
    #[must_use]
    pub fn is(self, peer: &Peer) -> bool {
        match (self, peer) {
            (Self::Joiner, Peer::Joiner(_)) | (Self::Node, Peer::Node(_)) => true,
            (Self::Manager, Peer::Node(Subject { role, .. })) => *role == Role::Manager,
            (Self::Joiner, Peer::Node(_)) | (Self::Node | Self::Manager, Peer::Joiner(_)) => false,
        }
    }
}
