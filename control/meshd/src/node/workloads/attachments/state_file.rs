//! Persists each of this node's attachments in a file of its own, so that they survive a restart of
//! the daemon.

use std::{collections::BTreeMap, fs, io, path::PathBuf};

use mesh_api::{Attach, Attached, AttachmentKey};
use mesh_control::model::{Attachment, AttachmentSpec};
use mesh_dataplane::NetnsId;
use mesh_executor::persist::{may_block, write_unsynced};
use mesh_types::{
    TaskId,
    bandwidth::Bandwidth,
    record::NO_SERVICE,
    spec::TaskSpec,
    task::{TaskAssignment, TaskState},
};
use serde::{Deserialize, Serialize};

use super::namespace;

/// The subdirectory of the state directory that holds the attachments' files.
pub(in crate::node) const DIR: &str = "attachments";

/// The record of one attached namespace.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Record {
    /// This node's copy of the attachment. The cluster's store should hold the same value.
    pub(super) attachment: Attachment,
    pub(super) path: PathBuf,
    /// The id of the namespace that was at `path` when it was attached. It is valid only while the
    /// machine's boot id equals `boot`.
    pub(super) netns: NetnsId,
    pub(super) boot: String,
    /// The request that created each interface.
    #[serde(rename = "asked")]
    pub(super) requests: Vec<Attach>,
    /// The bandwidth limits that came with these requests, by interface.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(super) limits: BTreeMap<String, Bandwidth>,
    /// The interface that is being plugged in. If this is set at startup, the previous daemon
    /// stopped during the attach. The container runtime saw a failure, so the attach is rolled
    /// back.
    pub(super) unfinished: Option<AttachmentKey>,
    /// Whether this belongs to a standalone container. It then has no `path`, `netns` or
    /// `requests`, and lasts until the local store releases it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) standalone: bool,
}

impl Record {
    pub(super) fn container(&self) -> &str {
        &self.attachment.spec.container
    }

    /// Whether `path` still refers to the same namespace.
    pub(super) fn is_alive(&self, boot: &str) -> bool {
        if self.standalone {
            return true;
        }
        self.boot == boot
            && match namespace::identify(&self.path) {
                Ok(id) => id == self.netns,
                Err(error) => error.kind() == io::ErrorKind::OutOfMemory,
            }
    }

    /// The spec that the store should have. It includes the port bindings that the container
    /// runtime requested, even if the stored attachment lacks them.
    pub(super) fn spec(&self) -> AttachmentSpec {
        let mut spec = self.attachment.spec.clone();
        for interface in &mut spec.interfaces {
            if let Some(request) =
                self.requests.iter().find(|it| it.key.interface == interface.ifname)
            {
                interface.bindings.clone_from(&request.bindings);
            }
        }
        spec
    }

    /// Whether the store lacks port bindings that the container runtime asked for.
    ///
    /// A stored attachment may lack a binding to `0.0.0.0`, which restricts a port to IPv4. The
    /// node must send the binding again, or the port would also answer on IPv6.
    pub(super) fn has_lost_bindings(&self) -> bool {
        self.spec() != self.attachment.spec
    }

    /// Lists the interfaces that an external container runtime requested, in the API's form. The
    /// list is empty for mesh's own standalone containers.
    pub(super) fn api_interfaces(&self) -> impl Iterator<Item = Attached> {
        self.attachment.interfaces().filter(|_| !self.standalone).map(|(interface, lease)| {
            Attached {
                key: AttachmentKey {
                    network: interface.network.clone(),
                    container: self.container().to_owned(),
                    interface: interface.ifname.clone(),
                },
                netns: self.path.clone(),
                address: lease.address.to_string(),
                address6: lease.address6.map(|address| address.to_string()),
                mac: lease.mac().to_string(),
                mtu: 0,
            }
        })
    }

    /// Returns the record without one interface.
    pub(super) fn without(mut self, ifname: &str) -> Self {
        let Attachment { spec, leases, services, .. } = &mut self.attachment;
        spec.interfaces.retain(|interface| interface.ifname != ifname);
        leases.retain(|lease| lease.name.as_deref() != Some(ifname));
        services.remove(ifname);
        self.limits.remove(ifname);
        self.requests.retain(|request| request.key.interface != ifname);
        self.unfinished.take_if(|key| key.interface == ifname);
        self
    }

    /// Describes the attachment as a task, because the `Plumber`, which plugs in interfaces, takes
    /// only tasks.
    pub(super) fn task(&self) -> TaskAssignment {
        let Attachment { id, node, spec: attachment_spec, leases, services } = &self.attachment;
        let mut spec = TaskSpec { host_ports: attachment_spec.ports(), ..TaskSpec::default() };
        let servers =
            self.requests.iter().map(|request| &request.dns_servers).find(|all| !all.is_empty());
        spec.dns.servers = servers.cloned().unwrap_or_default();
        let served = attachment_spec.interfaces.iter().find_map(|interface| {
            Some((*services.get(&interface.ifname)?, interface.service.clone()?))
        });
        let (service, service_name) = served.unwrap_or((NO_SERVICE, String::new()));
        TaskAssignment {
            id: *id,
            name: attachment_spec.name.clone(),
            service,
            service_name,
            service_labels: Default::default(),
            slot: None,
            node: *node,
            spec,
            leases: leases.clone(),
            desired: TaskState::Running,
            drain: Default::default(),
            ports: Vec::new(),
            generic: Default::default(),
            bandwidth: Bandwidth::lowest(self.limits.values().copied()),
            standalone: None,
        }
    }
}

/// The directory with one file per attachment. The files are not synced, because a power cut that
/// loses them also destroys the namespaces.
pub(super) struct Files(pub(super) PathBuf);

impl Files {
    /// Whether the cluster's store may have attachments of this node. The directory is created
    /// before the first lease is requested, so without the directory there are none.
    pub(super) fn is_used(&self) -> bool {
        self.0.exists()
    }

    /// Creates the directory durably. Call this before requesting the first lease from a manager:
    /// without the directory, the daemon assumes that the store has no attachments of this node.
    pub(super) fn create_dir(&self) -> io::Result<()> {
        if self.is_used() {
            return Ok(());
        }
        may_block(|| {
            fs::create_dir_all(&self.0)?;
            self.0.parent().map_or(Ok(()), |parent| fs::File::open(parent)?.sync_all())
        })
    }

    pub(super) fn save(&self, record: &Record) -> io::Result<()> {
        write_unsynced(&self.path_of(record.attachment.id), &serde_json::to_vec(record)?)
    }

    pub(super) fn remove(&self, id: TaskId) {
        // A failure is harmless. The next daemon loads the leftover file, and finds that the
        // attachment's namespace or its entry in the store is gone.
        let _ = may_block(|| fs::remove_file(self.path_of(id)));
    }

    fn path_of(&self, id: TaskId) -> PathBuf {
        self.0.join(format!("{id}.json"))
    }
}

#[cfg(test)]
mod tests {
    use mesh_control::model::Interface;
    use mesh_types::NodeId;

    use super::*;

    #[test]
    fn bindings_that_the_store_dropped_are_asked_for_again() {
        let key = AttachmentKey { interface: "eth0".into(), ..AttachmentKey::default() };
        let request = Attach { key, bindings: "0.0.0.0:80".parse().unwrap(), ..Attach::default() };
        let interfaces = vec![Interface { ifname: "eth0".into(), ..Interface::default() }];
        let mut record = Record {
            attachment: Attachment {
                id: TaskId::from_bits(1),
                node: NodeId::from_bits(1),
                spec: AttachmentSpec { interfaces, ..AttachmentSpec::default() },
                leases: Vec::new(),
                services: Default::default(),
            },
            path: PathBuf::new(),
            netns: NetnsId { dev: 0, ino: 0 },
            boot: String::new(),
            requests: vec![request],
            limits: BTreeMap::new(),
            unfinished: None,
            standalone: false,
        };
        assert!(record.has_lost_bindings());
        record.attachment.spec = record.spec();
        assert_eq!(record.attachment.spec.bindings(), record.requests[0].bindings);
        assert!(!record.has_lost_bindings());
    }
}
