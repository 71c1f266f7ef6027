//! Asks nodes for all their IP addresses. The store has only each node's advertised address and
//! data path address, which are usually both IPv4 or both IPv6.

use std::{collections::BTreeMap, net::IpAddr, time::Duration};

use futures::{StreamExt as _, stream};
use mesh_types::{
    NodeId,
    doctor::{DoctorRequest, NodeAddress},
};
use tokio::time::timeout;

use super::CONCURRENCY;
use crate::shared::Shared;

/// How long to wait for one node's addresses. It is short because the checks cannot start until all
/// nodes have answered or timed out.
const TIMEOUT: Duration = Duration::from_secs(2);

/// The addresses of each node that has reported them.
pub(crate) type Addresses = BTreeMap<NodeId, Vec<NodeAddress>>;

/// Whether a node has reported its addresses, but none is an IPv4 address that other machines can
/// reach.
pub(super) fn lacks_ipv4(addresses: &[NodeAddress]) -> bool {
    let is_usable = |ip| matches!(ip, IpAddr::V4(ip) if !ip.is_loopback() && !ip.is_link_local());
    !addresses.is_empty() && !addresses.iter().any(|it| it.publishes && is_usable(it.ip))
}

/// Queries the nodes for their addresses. A node that does not respond is omitted; later checks
/// report that failure.
pub(crate) async fn query(node_api: &Shared, nodes: Vec<NodeId>) -> Addresses {
    let calls = nodes.into_iter().map(|node| async move {
        let request = DoctorRequest { addresses: true, ..DoctorRequest::default() };
        match timeout(TIMEOUT, node_api.doctor(node, request)).await {
            Ok(Ok(Some(answer))) => Some((node, answer.addresses)),
            _ => None,
        }
    });
    let calls: Vec<_> = calls.collect();
    let answers: Vec<_> = stream::iter(calls).buffer_unordered(CONCURRENCY).collect().await;
    answers.into_iter().flatten().collect()
}
