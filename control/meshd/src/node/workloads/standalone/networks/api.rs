//! Serves the API's requests for this node's networks.

use std::sync::Arc;

use async_trait::async_trait;
use mesh_local::networks::{Join, NetworkError, NetworkRequest, Spec};
use mesh_server::{
    ApiError,
    node_api::networks::{self as server, LocalNetwork, Overlay},
};
use mesh_types::{NetworkId, TaskId};

use super::Host;
use crate::node::workloads::standalone::Standalone;

#[async_trait]
impl server::Networks for Standalone {
    fn local(&self) -> Vec<LocalNetwork> {
        LocalNetwork::all(&self.networks.state())
    }

    fn overlays(&self) -> Vec<Overlay> {
        let Host { cluster, node, .. } = Host::observe(&self.networks.engine);
        node.map(|node| Overlay::all_on(node, &cluster)).unwrap_or_default()
    }

    fn find(&self, needle: &str) -> Result<(NetworkId, String), NetworkError> {
        self.networks.state().find(needle, &self.networks.engine.cluster_records())
    }

    async fn wait_for_overlay(&self, id: NetworkId) {
        if let Some(attached) = self.networks.attached() {
            attached.wait_for_network(id).await;
        }
    }

    async fn create(&self, spec: Spec) -> Result<NetworkId, NetworkError> {
        self.networks.write(move |networks| networks.create(spec)).await
    }

    async fn remove(&self, id: NetworkId) -> Result<(), NetworkError> {
        self.networks.write(move |networks| networks.remove(id)).await
    }

    async fn connect(self: Arc<Self>, task: TaskId, join: Join) -> Result<(), ApiError> {
        let networks = Arc::clone(&self.networks);
        let connect = move |wanted: &mut NetworkRequest| {
            networks.check_not_attached(task)?;

            let running = networks.state().held().get(&task).map(|held| held.name.clone());
            wanted.connect(join, running.as_deref())?;
            networks.check(wanted)
        };
        Ok(self.rewire(task, connect).await?)
    }

    async fn disconnect(self: Arc<Self>, task: TaskId, join: Join) -> Result<(), ApiError> {
        Ok(self.rewire(task, move |wanted| wanted.disconnect(task, &join)).await?)
    }
}
