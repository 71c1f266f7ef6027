//! Fixtures for the tests of this crate and of `RpcHandler` implementations.

use mesh_raft::RpcKind;

use crate::{Route, TunnelCall};

/// Lists every route. A new route does not compile until it is added here.
pub fn all_routes() -> Vec<Route> {
    let next = |route| match route {
        Route::Join => Some(Route::Session),
        Route::Session => Some(Route::Report),
        Route::Report => Some(Route::Exec),
        Route::Exec => Some(Route::Renew),
        Route::Renew => Some(Route::Logs),
        Route::Logs => Some(Route::Stats),
        Route::Stats => Some(Route::Paths),
        Route::Paths => Some(Route::Link),
        Route::Link => Some(Route::Doctor),
        Route::Doctor => Some(Route::Usage),
        Route::Usage => Some(Route::Loads),
        Route::Loads => Some(Route::Audit),
        Route::Audit => Some(Route::Traffic),
        Route::Traffic => Some(Route::Connections),
        Route::Connections => Some(Route::Volume),
        Route::Volume => Some(Route::VolumeWork),
        Route::VolumeWork => Some(Route::VolumeFetch),
        Route::VolumeFetch => Some(Route::VolumeRecords),
        Route::VolumeRecords => Some(Route::Trace),
        Route::Trace => Some(Route::Leave),
        Route::Leave => Some(Route::AntiEntropy),
        Route::AntiEntropy => Some(Route::Keys),
        Route::Keys => Some(Route::Payloads),
        Route::Payloads => Some(Route::TaskApi),
        Route::TaskApi => Some(Route::Attachments),
        Route::Attachments => Some(Route::Recovery),
        Route::Recovery => Some(Route::Managers),
        Route::Managers => Some(Route::Neighbour),
        Route::Neighbour => Some(Route::TakeOver),
        Route::TakeOver => Some(Route::Groups),
        Route::Groups => Some(Route::ImageFacts),
        Route::ImageFacts => Some(Route::ImagePermit),
        Route::ImagePermit => Some(Route::Image),
        Route::Image => Some(Route::Tunnel(TunnelCall::Listen)),
        Route::Tunnel(TunnelCall::Listen) => Some(Route::Tunnel(TunnelCall::Open)),
        Route::Tunnel(TunnelCall::Open) => Some(Route::Tunnel(TunnelCall::Accept)),
        Route::Tunnel(TunnelCall::Accept) => Some(Route::Raft(RpcKind::ALL[0])),
        Route::Raft(kind) => {
            let at = RpcKind::ALL.iter().position(|other| *other == kind)?;
            RpcKind::ALL.get(at + 1).copied().map(Route::Raft)
        }
    };
    std::iter::successors(Some(Route::Join), |route| next(*route)).collect()
}
