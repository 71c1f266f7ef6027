//! What the engine knows about its machine: the kernel's features, and the links and routes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Instant,
};

use mesh_dataplane::Family;

use crate::{
    netlink::Socket, netns_cache::Tables, preflight::Features, rtnl::rules, underlay::PeerRoutes,
};

/// Facts about the machine that are too costly to read at each use.
#[derive(Debug)]
pub(super) struct Host {
    pub(super) features: Features,
    /// The address families in which the kernel supports routing rules. See
    /// [`mesh_dataplane::Options::policy_routing`].
    pub(super) policy_routing: BTreeSet<Family>,
    /// Why the kernel cannot masquerade IPv6. See [`super::Engine::without_nat6`].
    pub(super) without_nat6: Option<String>,
    /// For the id of each foreign program ahead of ours, whether it hands every packet on.
    pub(super) passive_programs: BTreeMap<u32, bool>,
    pub(super) peer_routes: PeerRoutes,
    /// The links, addresses and routes of the node's namespace, and when they were read.
    pub(super) tables: Option<(Instant, Arc<Tables>)>,
}

impl Host {
    pub(super) fn new(features: Features, socket: &mut Socket) -> Self {
        let has_rules = |family: &Family| rules::are_supported(socket, *family);
        Self {
            features,
            policy_routing: Family::ALL.into_iter().filter(has_rules).collect(),
            without_nat6: None,
            passive_programs: BTreeMap::new(),
            peer_routes: PeerRoutes::default(),
            tables: None,
        }
    }

    /// Makes the next [`super::Engine::host`] ask the kernel.
    pub(super) fn forget_tables(&mut self) {
        self.tables = None;
    }
}
