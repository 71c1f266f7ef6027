//! Sends a query to each node, with a timeout, and reports why a node gave no result.

use std::time::Duration;

use mesh_api::UncountedNode;
use mesh_control::{model::Node, store::Store};
use mesh_types::{NodeId, NodeNumber};
use tokio::time::timeout;

use super::error::ApiError;

/// The timeout of each request.
const NODE_TIMEOUT: Duration = Duration::from_secs(4);

/// A node to query.
pub(super) struct QueriedNode {
    pub(super) id: NodeId,
    pub(super) number: NodeNumber,
    pub(super) name: String,
    /// Whether it reports the flows of a list of services.
    pub(super) filters_flows: bool,
    /// Why the node is not called, if it is down.
    down_reason: Option<String>,
}

/// Lists the nodes that have not left the cluster, sorted by node number.
pub(super) fn nodes(store: &Store) -> Vec<QueriedNode> {
    let members = store.nodes.values().filter(|node| !node.status.has_left());
    let mut nodes: Vec<QueriedNode> = members.map(QueriedNode::new).collect();
    nodes.sort_by_key(|node| node.number);
    nodes
}

/// Whether a node is down and serves no traffic. That excludes a node that is only cut off from the
/// managers.
pub(super) fn is_unavailable(node: &Node) -> bool {
    node.is_down() && !node.is_cut_off()
}

impl QueriedNode {
    pub(super) fn new(node: &Node) -> Self {
        let name = node.name().to_owned();
        let down_reason =
            is_unavailable(node).then(|| format!("node {name} is {}", node.status.state.name()));
        let filters_flows = node.description.level.filters_flows();
        Self { id: node.id, number: node.number, name, filters_flows, down_reason }
    }

    /// Awaits an RPC to the queried node, with a timeout. Fails at once if the node is down. `call`
    /// must return `None` if the node's release does not support the RPC.
    pub(super) async fn ask<T>(
        &self,
        call: impl Future<Output = Result<Option<T>, ApiError>>,
    ) -> Result<T, UncountedNode> {
        let name = &self.name;
        let fail = |too_old, reason| Err(UncountedNode { node: name.clone(), too_old, reason });
        if let Some(why) = &self.down_reason {
            return fail(false, why.clone());
        }
        match timeout(NODE_TIMEOUT, call).await {
            Ok(Ok(Some(answer))) => Ok(answer),
            Ok(Ok(None)) => fail(true, format!("node {name} runs an older version of meshd")),
            Ok(Err(error)) => fail(false, error.message),
            Err(_) => fail(false, format!("node {name} did not answer within {NODE_TIMEOUT:?}")),
        }
    }
}
