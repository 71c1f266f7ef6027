//! The result of one check in one poll.

use mesh_control::warnings::{Kind, NodeWarning};
use mesh_types::{NodeId, ServiceId};

/// A problem that one poll found.
#[derive(Debug, Clone)]
pub(super) struct Finding {
    pub(super) warning: NodeWarning,
    /// Distinguishes the finding from others with the same kind, service and peer.
    pub(super) detail: String,
    /// The number of consecutive polls that must find the problem before it becomes a warning.
    pub(super) polls: u64,
    /// Whether the next daemon shows the warning until it has checked for itself.
    pub(super) outlasts_restart: bool,
}

impl Finding {
    pub(super) fn new(kind: Kind, polls: u64, detail: impl ToString, text: &str) -> Self {
        let warning = NodeWarning::new(kind, text);
        Self { warning, detail: detail.to_string(), polls, outlasts_restart: true }
    }

    /// Marks a finding about this daemon's own state, which says nothing about the next daemon.
    pub(super) fn until_restart(mut self) -> Self {
        self.outlasts_restart = false;
        self
    }

    pub(super) fn with_service(mut self, service: Option<(ServiceId, String)>) -> Self {
        self.warning.service = service;
        self
    }

    pub(super) fn with_peer(mut self, peer: NodeId) -> Self {
        self.warning.peer = Some(peer);
        self
    }
}
