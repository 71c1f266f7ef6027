//! The API server's access to a node's local networks and to the overlays that the node takes part
//! in. The node knows both without asking a manager.

use std::sync::Arc;

use async_trait::async_trait;
use axum::http::StatusCode;
use mesh_local::networks::{self as local, Join, Network, NetworkError, Spec};
use mesh_types::{
    EndpointId, NetworkId, NodeId, TaskId,
    record::{EndpointRecord, NetworkRecord, RecordSet},
    task::EndpointLease,
};

use crate::error::ApiError;

/// Manages a node's local networks, and connects its standalone containers to networks.
#[async_trait]
pub trait Networks: Send + Sync {
    /// Lists the local networks.
    fn local(&self) -> Vec<LocalNetwork>;

    /// Lists the overlays that this node takes part in.
    fn overlays(&self) -> Vec<Overlay>;

    /// Looks up a local network or an overlay by name, id or id prefix. Returns its id and name.
    ///
    /// # Errors
    /// No network matches, or several do.
    fn find(&self, needle: &str) -> Result<(NetworkId, String), NetworkError>;

    /// Waits briefly for the revision stream to deliver a new overlay to this node, so that a
    /// container can join it.
    async fn wait_for_overlay(&self, id: NetworkId);

    /// Creates a local network.
    ///
    /// # Errors
    /// The spec is refused, or cannot be stored.
    async fn create(&self, spec: Spec) -> Result<NetworkId, NetworkError>;

    /// Removes a local network.
    ///
    /// # Errors
    /// The network is unknown, predefined or in use.
    async fn remove(&self, id: NetworkId) -> Result<(), NetworkError>;

    /// Adds a network to a standalone container. If the container runs, this returns once the
    /// interface carries traffic.
    ///
    /// # Errors
    /// The container's networks are unchanged after an error.
    async fn connect(self: Arc<Self>, task: TaskId, join: Join) -> Result<(), ApiError>;

    /// Disconnects a standalone container from the network of `join`.
    ///
    /// # Errors
    /// As for [`Networks::connect`].
    async fn disconnect(self: Arc<Self>, task: TaskId, join: Join) -> Result<(), ApiError>;
}

/// A local network with its running containers.
#[derive(Debug, Clone)]
pub struct LocalNetwork {
    /// The network.
    pub network: Network,
    /// Each container's id, name and leased addresses. Containers on the networks `host` and `none`
    /// have no lease.
    pub containers: Vec<(TaskId, String, Option<EndpointLease>)>,
}

impl LocalNetwork {
    /// Lists the networks of a local store.
    #[must_use]
    pub fn all(store: &local::Networks) -> Vec<Self> {
        let with_containers = |network: &Network| Self {
            network: network.clone(),
            containers: (store.users(network.id))
                .map(|(task, it)| (task, it.name.clone(), it.on(network.id).cloned()))
                .collect(),
        };
        store.all().map(with_containers).collect()
    }
}

/// An overlay as a worker knows it.
#[derive(Debug, Clone)]
pub struct Overlay {
    /// The network.
    pub network: NetworkRecord,
    /// Its endpoints on this node.
    pub endpoints: Vec<EndpointRecord>,
}

impl Overlay {
    /// Lists the ingress network, and the overlays that have an endpoint on `node`.
    #[must_use]
    pub fn all_on(node: NodeId, records: &RecordSet) -> Vec<Self> {
        let number = records.nodes.values().find(|it| it.id == node).map(|it| it.number);
        let if_used = |network: &NetworkRecord| {
            let keys = (network.id, EndpointId::MIN)..=(network.id, EndpointId::MAX);
            let all = records.endpoints.range(keys).map(|(_, endpoint)| endpoint);
            let endpoints = Vec::from_iter(all.filter(|it| Some(it.node) == number).cloned());
            let is_used = network.ingress || !endpoints.is_empty();
            is_used.then(|| Self { network: network.clone(), endpoints })
        };
        records.networks.values().filter_map(if_used).collect()
    }
}

impl From<NetworkError> for ApiError {
    fn from(error: NetworkError) -> Self {
        let status = match error {
            NetworkError::NotFound(_) => StatusCode::NOT_FOUND,
            NetworkError::Invalid(_) | NetworkError::Exhausted(_) => StatusCode::BAD_REQUEST,
            NetworkError::Taken(_) => StatusCode::CONFLICT,
            NetworkError::Forbidden(_) => StatusCode::FORBIDDEN,
            NetworkError::Unavailable(_) => StatusCode::SERVICE_UNAVAILABLE,
            NetworkError::Failed(_) => StatusCode::INTERNAL_SERVER_ERROR,
        };
        Self::new(status, error.to_string())
    }
}
