//! Explains why NAT blocks encrypted packets to a peer, and what the operator can do.

use mesh_esp::{Route, keys::BackendKind};
use mesh_net_types::record::NodeRecord;

const USE_PROCESS: &str = "set `encryption_backend = \"user\"`";

/// The error message for a node that accepts no incoming connections (outbound-only) but tries to
/// encrypt with XFRM.
pub(super) fn kernel_on_outbound_only() -> String {
    format!(
        "this node is outbound-only, and the `kernel` backend neither keeps NAT mappings open nor \
         uses relays; {USE_PROCESS} and restart meshd"
    )
}

/// The NAT problem that most likely keeps a peer from answering encrypted probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Obstacle {
    /// The peer accepts no incoming connections, and this node encrypts with XFRM, which cannot
    /// follow the peer's NAT mapping.
    OwnKernel,
    /// This node accepts no incoming connections, and the peer encrypts with XFRM, which cannot
    /// follow this node's NAT mapping.
    PeerKernel,
    /// Neither node accepts incoming connections, so they need a third node to relay their packets.
    NoRelay,
    /// The peer accepts no incoming connections, so this node cannot send to it before it has
    /// received a packet from it.
    PeerMustSendFirst,
}

/// The facts about one end of a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) outbound_only: bool,
    pub(super) backend: Option<BackendKind>,
}

impl Obstacle {
    /// Returns the NAT problem to suspect if a peer on this route does not answer, or `None` if NAT
    /// is not a likely cause.
    pub(super) fn diagnose(route: Route, own: End, peer: Option<BackendKind>) -> Option<Self> {
        let is_kernel = |backend| backend == Some(BackendKind::Kernel);
        match route {
            Route::Learned | Route::Relayed if is_kernel(own.backend) => Some(Self::OwnKernel),
            Route::Announced | Route::Relayed if own.outbound_only && is_kernel(peer) => {
                Some(Self::PeerKernel)
            }
            Route::Relayed => Some(Self::NoRelay),
            Route::Learned => Some(Self::PeerMustSendFirst),
            Route::Announced | Route::Neighbour => None,
        }
    }

    /// Describes this NAT problem and its remedy for the operator. `own_port` is this node's ESP
    /// port.
    pub fn explain(self, peer: &NodeRecord, own_port: u16) -> String {
        let name = &peer.name;
        match self {
            Self::OwnKernel => format!(
                "node {name} is outbound-only, and this node's `kernel` backend does not follow \
                 NAT; {USE_PROCESS} here and restart meshd"
            ),
            Self::PeerKernel => format!(
                "this node is outbound-only, and the `kernel` backend of node {name} does not \
                 follow NAT; {USE_PROCESS} there and restart meshd"
            ),
            Self::NoRelay => format!(
                "no answer from node {name} through any relay, which two outbound-only nodes need; \
                 let both reach the ESP port of a manager or another reachable node with the \
                 `user` backend"
            ),
            Self::PeerMustSendFirst => format!(
                "no answer from node {name}, which is outbound-only and must send first; let \
                 firewalls pass its packets to UDP port {own_port} of this node, and the replies"
            ),
        }
    }
}

#[cfg(test)]
mod tests {
    use BackendKind::{Kernel, User};

    use super::*;

    #[test]
    fn the_kernel_is_blamed_only_where_nat_must_be_followed() {
        let diagnose = |route, outbound_only, own, peer| {
            Obstacle::diagnose(route, End { outbound_only, backend: Some(own) }, Some(peer))
        };
        assert_eq!(diagnose(Route::Announced, false, Kernel, Kernel), None);
        assert_eq!(diagnose(Route::Neighbour, true, User, Kernel), None);
        assert_eq!(diagnose(Route::Announced, true, User, User), None);
        assert_eq!(diagnose(Route::Announced, true, User, Kernel), Some(Obstacle::PeerKernel));
        assert_eq!(diagnose(Route::Learned, false, Kernel, User), Some(Obstacle::OwnKernel));
        assert_eq!(diagnose(Route::Learned, false, User, User), Some(Obstacle::PeerMustSendFirst));
        assert_eq!(diagnose(Route::Relayed, true, User, User), Some(Obstacle::NoRelay));
    }
}
