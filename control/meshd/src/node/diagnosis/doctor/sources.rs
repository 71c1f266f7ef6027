//! The components of a member that the doctor examines.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
    sync::Arc,
    time::Duration,
};

use mesh_agent::AgentHandle;
use mesh_driver::{dataplane, encryption::Encryptor, path_mtu::MtuDiscovery, probe::InUse};
use mesh_types::{NodeNumber, record::RecordSet};
use tokio::sync::watch;

use super::stations::Stations;
use crate::{
    dns_process::Resolver,
    identity::Identity,
    rpc::{
        RpcClient,
        messages::{PathsRequest, PathsResponse},
    },
};

/// What the doctor's checks read and call.
pub(crate) struct Sources {
    pub(crate) identity: watch::Receiver<Arc<Identity>>,
    pub(crate) records: watch::Receiver<Arc<RecordSet>>,
    pub(crate) client: RpcClient,
    pub(crate) agent: AgentHandle,
    pub(crate) dataplane: dataplane::Handle,
    pub(crate) encryptor: Arc<Encryptor>,
    /// The peers that answer probes on the unencrypted data path.
    pub(crate) reached: watch::Receiver<BTreeSet<NodeNumber>>,
    /// The round trips of those probes.
    pub(crate) round_trips: watch::Receiver<BTreeMap<NodeNumber, Duration>>,
    pub(crate) in_use: InUse,
    pub(crate) resolver: Arc<Resolver>,
    pub(crate) mtu_discovery: MtuDiscovery,
    /// The upstream name servers to which the resolver forwards queries.
    pub(crate) upstreams: watch::Receiver<Vec<SocketAddr>>,
    pub(crate) stations: Arc<Stations>,
}

impl Sources {
    /// Reports the state of the encrypted paths from this node to its peers.
    pub(crate) async fn encrypted_paths(&self, request: PathsRequest) -> PathsResponse {
        if request.probe {
            self.in_use.examine_all();
        }

        let records = Arc::clone(&self.records.borrow());
        let reached = self.reached.borrow().clone();
        let advice = self.dataplane.advice().borrow().clone();
        PathsResponse { advice, ..self.encryptor.paths(request.probe, &records, &reached).await }
    }
}
