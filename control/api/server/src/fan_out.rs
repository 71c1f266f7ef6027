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
        Self { id: node.id, number: node.number, name, down_reason }
    }

    pub(super) fn uncounted(&self, reason: String) -> UncountedNode {
        UncountedNode { node: self.name.clone(), reason, ..UncountedNode::default() }
    }

    /// Awaits an RPC to the queried node, with a timeout. Fails at once if the node is down.
    pub(super) async fn ask<T>(
        &self,
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, UncountedNode> {
        let name = &self.name;
        let fail = |reason| Err(self.uncounted(reason));
        if let Some(why) = &self.down_reason {
            return fail(why.clone());
        }
        match timeout(NODE_TIMEOUT, call).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => fail(error.message),
            Err(_) => fail(format!("node {name} did not answer within {NODE_TIMEOUT:?}")),
        }
    }
}
