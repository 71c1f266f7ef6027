//! The authorization table: who may make which call. The listener checks every call against the
//! table before it reads the body, and rejects every call that the table does not allow.

use mesh_control::model::Role;
use mesh_pki::{Subject, tls::Peer};

use super::Route;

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

impl Route {
    /// Returns who may call this route.
    #[must_use]
    pub const fn policy(self) -> Policy {
        let (caller, standing) = match self {
            Self::Join => (Caller::Joiner, Standing::None),
            Self::Raft(_) => (Caller::Manager, Standing::Voice),
            Self::Session
            | Self::Report
            | Self::Renew
            | Self::Leave
            | Self::Payloads
            | Self::TaskApi
            | Self::ImagePermit
            | Self::VolumeRecords
            | Self::Tunnel(_)
            | Self::Attachments => (Caller::Node, Standing::Stored),
            Self::AntiEntropy
            | Self::Keys
            | Self::Link
            | Self::Managers
            | Self::Neighbour
            | Self::Groups
            | Self::Image
            | Self::VolumeFetch
            | Self::TakeOver => (Caller::Node, Standing::RecordedNode),
            Self::Doctor
            | Self::Exec
            | Self::Trace
            | Self::Logs
            | Self::Stats
            | Self::Paths
            | Self::Usage
            | Self::Loads
            | Self::Audit
            | Self::Traffic
            | Self::Connections
            | Self::Volume
            | Self::VolumeWork
            | Self::ImageFacts
            | Self::Recovery => (Caller::Manager, Standing::RecordedManager),
        };
        Policy { caller, standing }
    }
}
