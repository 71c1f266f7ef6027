//! What the engine's caller persists about an attached namespace.

use std::{collections::BTreeMap, path::PathBuf};

use mesh_dataplane::NetnsId;
use mesh_net_types::{bandwidth::Bandwidth, task::InterfaceSpec, traffic::Identity};
use serde::{Deserialize, Serialize};

/// A record of the interfaces attached to one namespace.
///
/// The caller must persist it. After a restart, the caller must pass the leases that are still
/// valid to [`Engine::restore`] before the first reconciliation, which removes every interface that
/// has no lease.
///
/// [`Engine::restore`]: super::Engine::restore
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lease {
    /// The namespace's path.
    pub path: PathBuf,
    /// The namespace's device and inode numbers. They are stored because `path` may later refer to
    /// another namespace.
    pub netns: NetnsId,
    /// The attached interfaces.
    pub interfaces: Vec<InterfaceSpec>,
    /// Whether the task is about to stop, so that its endpoints get no new flows.
    #[serde(default)]
    pub closed: bool,
}

impl Lease {
    pub(super) fn bandwidth(&self) -> Bandwidth {
        Bandwidth::lowest(self.interfaces.iter().map(|interface| interface.bandwidth))
    }

    /// Whether exactly these interfaces are attached. Their `identity` fields are ignored, because
    /// a stored lease may lack them.
    #[must_use]
    pub fn has(&self, interfaces: &[InterfaceSpec]) -> bool {
        let without_identity =
            |it: &InterfaceSpec| InterfaceSpec { identity: Identity::UNKNOWN, ..it.clone() };
        self.interfaces.iter().map(without_identity).eq(interfaces.iter().map(without_identity))
    }
}

/// The bandwidth limits of the namespaces that have any.
pub(super) fn limits(leases: &[Lease]) -> BTreeMap<NetnsId, Bandwidth> {
    let all = leases.iter().map(|lease| (lease.netns, lease.bandwidth()));
    all.filter(|(_, limit)| !limit.is_unlimited()).collect()
}
