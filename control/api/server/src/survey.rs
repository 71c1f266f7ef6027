//! Asks the nodes for counts that each keeps for itself, and says why a node's counts are missing.

use std::time::Duration;

use mesh_api::UncountedNode;
use mesh_control::{model::Node, store::Store};
use mesh_types::{NodeId, NodeNumber};
use tokio::time::timeout;

use super::ApiError;

/// The timeout of each request.
const NODE_TIMEOUT: Duration = Duration::from_secs(4);

/// A node to query.
pub(super) struct Asked {
    pub(super) id: NodeId,
    pub(super) number: NodeNumber,
    pub(super) name: String,
    /// Why the node is not called, if it is down.
    away: Option<String>,
}

/// Lists the cluster's nodes by number.
pub(super) fn nodes(store: &Store) -> Vec<Asked> {
    let members = store.nodes.values().filter(|node| !node.status.has_left());
    let mut nodes: Vec<Asked> = members.map(Asked::new).collect();
    nodes.sort_by_key(|node| node.number);
    nodes
}

/// Whether a node is down. A node that is only cut off from the managers still serves traffic.
pub(super) fn is_away(node: &Node) -> bool {
    node.is_down() && !node.is_cut_off()
}

impl Asked {
    pub(super) fn new(node: &Node) -> Self {
        let name = node.name().to_owned();
        let away = is_away(node).then(|| format!("node {name} is {}", node.status.state.name()));
        Self { id: node.id, number: node.number, name, away }
    }

    /// Awaits a call to this node, unless the node is down. A call that returns `None` has found
    /// the node's release too old.
    pub(super) async fn ask<T>(
        &self,
        call: impl Future<Output = Result<Option<T>, ApiError>>,
    ) -> Result<T, UncountedNode> {
        let name = &self.name;
        let not = |too_old, reason| Err(UncountedNode { node: name.clone(), too_old, reason });
        if let Some(why) = &self.away {
            return not(false, why.clone());
        }
        match timeout(NODE_TIMEOUT, call).await {
            Ok(Ok(Some(answer))) => Ok(answer),
            Ok(Ok(None)) => not(true, format!("node {name} runs an older version of meshd")),
            Ok(Err(error)) => not(false, error.message),
            Err(_) => not(false, format!("node {name} did not answer within {NODE_TIMEOUT:?}")),
        }
    }
}
