//! The overlay attachments of standalone containers.
//!
//! As with CNI attachments, the node leases their addresses, saves them to disk and keeps them in
//! sync with the cluster's store. But their interfaces are created by the agent, together with the
//! container's interfaces on local networks.

use std::{collections::BTreeMap, path::PathBuf, sync::atomic::Ordering, time::Duration};

use mesh_control::{
    command::Rejection,
    model::{Attachment, AttachmentSpec},
};
use mesh_dataplane::NetnsId;
use mesh_local::networks::NetworkError;
use mesh_types::{NetworkId, NodeId, TaskId, task::EndpointLease};
use tokio::{sync::watch, time::timeout};

use super::{Attached, DETACH_TIMEOUT, Record, managers::ManagerError};

/// How long `swarm leave` waits for containers to be disconnected from their overlays.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a newly created overlay network to arrive in the revision stream.
const NETWORK_TIMEOUT: Duration = Duration::from_secs(1);

impl Attached {
    pub(in crate::node) fn node(&self) -> NodeId {
        self.managers.node
    }

    pub(in crate::node) fn is_leaving(&self) -> bool {
        self.leaving.load(Ordering::SeqCst)
    }

    /// The leases of all standalone containers.
    pub(in crate::node) fn containers(&self) -> BTreeMap<TaskId, Vec<EndpointLease>> {
        let all = self.all.lock();
        let standalone = all.values().filter(|record| record.standalone);
        standalone.map(|record| (record.attachment.id, record.attachment.leases.clone())).collect()
    }

    /// Returns a channel that fires when the store changes or ends a container's leases, and when
    /// the node leaves the cluster.
    pub(in crate::node) fn watch_containers(&self) -> watch::Receiver<()> {
        self.containers_changed.subscribe()
    }

    /// Waits briefly for a newly created network to arrive in the revision stream.
    pub(in crate::node) async fn wait_for_network(&self, id: NetworkId) {
        let mut records = self.records.clone();
        let _ =
            timeout(NETWORK_TIMEOUT, records.wait_for(|it| it.networks.contains_key(&id))).await;
    }

    /// Leases a container's overlay interfaces. If the spec is unchanged, returns the existing
    /// leases without contacting a manager.
    pub(in crate::node) async fn lease_container(
        &self,
        id: TaskId,
        mut spec: AttachmentSpec,
    ) -> Result<Vec<EndpointLease>, NetworkError> {
        let _guard = self.lock_container(&spec.container).await;
        if self.is_leaving() {
            let why = "this node is leaving its cluster, so containers cannot join overlays";
            return Err(NetworkError::Forbidden(why.into()));
        }
        if let Some(Record { attachment: held, .. }) = self.get(&spec.container) {
            reuse_addresses(&mut spec, &held.spec);
            if held.spec == spec {
                return Ok(held.leases);
            }
        }
        let (node, leases, services) = (self.node(), Vec::new(), BTreeMap::new());
        let wanted = Record {
            attachment: Attachment { id, node, spec, leases, services },
            path: PathBuf::new(),
            netns: NetnsId { dev: 0, ino: 0 },
            boot: self.boot.clone(),
            requests: Vec::new(),
            limits: Default::default(),
            unfinished: None,
            standalone: true,
        };
        // Even if this call fails, the cluster's store may already have leased the addresses.
        // Setting `needs_sync` makes the node compare its attachments with the store's, and release
        // such leftover leases.
        let record = self.lease_and_persist(&wanted).await;
        let record = record.inspect_err(|_| self.needs_sync.store(true, Ordering::SeqCst))?;
        let leases = record.attachment.leases.clone();
        self.all.lock().insert(record.container().to_owned(), record);
        Ok(leases)
    }

    async fn lease_and_persist(&self, wanted: &Record) -> Result<Record, NetworkError> {
        let failed = |error| NetworkError::Failed(self.write_error(&error).to_string());
        self.files.create_dir().map_err(failed)?;
        let record = self.lease(wanted).await?;
        self.wait_for_records(&record).await?;
        self.files.save(&record).map_err(failed)?;
        Ok(record)
    }

    /// Releases a container's overlay addresses. The node forgets them even if no manager answers.
    ///
    /// Does nothing if `is_needed` returns true. That check runs under the container's lock.
    pub(in crate::node) async fn release_container(
        &self,
        id: TaskId,
        is_needed: impl FnOnce() -> bool,
    ) {
        let container = id.container_id();
        let _guard = self.lock_container(&container).await;
        let Some(record) = self.get(&container).filter(|_| !is_needed()) else { return };
        self.forget(&record, "its container has left the overlays");
        // Wait until this container's endpoints are gone from the node's records. The next
        // container may need the same address or port, and would be refused while the records show
        // it as taken.
        let mut records = self.records.clone();
        let released = async {
            if self.update_store(&container, id).await.is_ok() {
                let _ =
                    records.wait_for(|set| set.endpoints.values().all(|it| it.task != id)).await;
            }
        };
        let _ = timeout(DETACH_TIMEOUT, released).await;
    }

    /// Notifies the local store that the node is leaving the cluster. Then waits up to
    /// `DISCONNECT_TIMEOUT` until all standalone containers have released their overlay addresses.
    pub(super) async fn disconnect_containers(&self) {
        self.containers_changed.send_replace(());
        let mut changes = self.watch_containers();
        let released =
            async { while !self.containers().is_empty() && changes.changed().await.is_ok() {} };
        let _ = timeout(DISCONNECT_TIMEOUT, released).await;
    }
}

/// Copies the addresses that the container already has (`held`) into the interfaces of `spec` that
/// request none. The store fills in such addresses, so an unchanged request would otherwise differ
/// from the stored spec.
fn reuse_addresses(spec: &mut AttachmentSpec, held: &AttachmentSpec) {
    for interface in &mut spec.interfaces {
        if let Some(held) = held.interfaces.iter().find(|it| it.network == interface.network) {
            interface.address = interface.address.or(held.address);
            interface.address6 = interface.address6.or(held.address6);
            // A host name never changes, but a stored attachment may lack it.
            interface.dotted_hostname.clone_from(&held.dotted_hostname);
        }
    }
}

impl From<ManagerError> for NetworkError {
    fn from(why: ManagerError) -> Self {
        let kind = match &why {
            ManagerError::Rejected(Rejection::Exists(_)) => Self::Taken,
            ManagerError::Rejected(Rejection::Exhausted(_)) => Self::Exhausted,
            ManagerError::Rejected(Rejection::Forbidden(_)) | ManagerError::Unknown(_) => {
                Self::Forbidden
            }
            ManagerError::Rejected(_) => Self::Invalid,
            ManagerError::Unavailable(_) => Self::Unavailable,
        };
        kind(why.to_string())
    }
}
