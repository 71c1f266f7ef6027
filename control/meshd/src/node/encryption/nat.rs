//! Explains why NAT blocks encrypted packets to a peer, and what the operator can do.

use mesh_esp::{Route, keys::BackendKind};
use mesh_types::record::NodeRecord;

const USE_PROCESS: &str = "set `encryption_backend = \"user\"`";

/// Why an outbound-only node refuses the kernel's backend.
pub(super) fn kernel_on_outbound_only() -> String {
    format!(
        "this node is outbound-only, and the `kernel` backend neither keeps NAT mappings open nor \
         uses relays; {USE_PROCESS} and restart meshd"
    )
}

/// The likely cause, related to NAT, if a peer does not answer encrypted probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Obstacle {
    /// The peer is outbound-only, and this node encrypts in the kernel.
    OwnKernel,
    /// This node is outbound-only, and the peer encrypts in the kernel.
    PeerKernel,
    /// Both nodes are outbound-only, so they can reach each other only through a relay.
    NoRelay,
    /// The peer is outbound-only, so its packets must arrive here first.
    PeerMustSendFirst,
}

/// The facts about one end of a path.
#[derive(Debug, Clone, Copy)]
pub(super) struct End {
    pub(super) outbound_only: bool,
    pub(super) backend: Option<BackendKind>,
}

impl Obstacle {
    /// Returns `None` if NAT explains nothing on this route.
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

    /// The cause and the remedy. `own_port` is this node's ESP port.
    pub(crate) fn explain(self, peer: &NodeRecord, own_port: u16) -> String {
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
