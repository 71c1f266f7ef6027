//! Finds whether, and with whom, this node shares the watching of idle peers.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use mesh_net_types::{
    NodeNumber,
    record::{NodeRecord, RecordSet},
};
use mesh_paths::probe::{Duty, Member, Probes, Ring};

/// What both data paths make their rings of.
#[derive(Debug, PartialEq, Eq, Default)]
pub(crate) struct Sharing {
    /// `None` if reports do not reach this node, or if some node would not do its part.
    members: Option<BTreeMap<NodeNumber, Member>>,
    pub(super) is_ingress_encrypted: bool,
}

impl Sharing {
    pub(super) fn new(
        own: NodeNumber,
        records: &RecordSet,
        running: Option<&BTreeSet<NodeNumber>>,
        is_ingress_encrypted: bool,
    ) -> Self {
        let nodes = &records.nodes;
        let all_share = nodes.contains_key(&own)
            && nodes.values().all(|node| node.shares_watching || node.lost);
        let (Some(running), true) = (running, all_share) else {
            return Self { members: None, is_ingress_encrypted };
        };

        let member = |node: &NodeRecord| {
            let is_running = node.shares_watching && running.contains(&node.number);
            (node.number, Member { is_metered: node.is_metered(), is_running })
        };
        Self { members: Some(nodes.values().map(member).collect()), is_ingress_encrypted }
    }

    /// Gives a path's probes the ring of the `nodes` that have this path.
    pub(crate) fn apply(
        &self,
        probes: &mut Probes,
        is_encrypted: bool,
        nodes: impl Iterator<Item = NodeNumber>,
    ) {
        let ring = self.members.as_ref().map(|members| {
            Arc::new(Ring::new(nodes.filter_map(|node| Some((node, *members.get(&node)?)))))
        });
        let duty =
            if is_encrypted == self.is_ingress_encrypted { Duty::Main } else { Duty::Second };
        probes.share(ring, duty);
    }
}
