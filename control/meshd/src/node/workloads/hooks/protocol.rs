//! The input of a hook: the variables and the JSON that a chained CNI plugin receives.

use std::{
    ffi::OsString,
    fs,
    net::IpAddr,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use mesh_types::{
    TaskId, ipv6,
    record::RecordSet,
    spec::Labels,
    task::{InterfaceKind, InterfaceSpec, TaskAssignment},
};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::node::network::interfaces::gateway_in;

const CNI_VERSION: &str = "1.1.0";

/// When a hook is called.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Stage {
    BeforeAttach,
    AfterAttach,
    BeforeDetach,
    AfterDetach,
}

impl Stage {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::BeforeAttach => "before-attach",
            Self::AfterAttach => "after-attach",
            Self::BeforeDetach => "before-detach",
            Self::AfterDetach => "after-detach",
        }
    }

    fn command(self) -> &'static str {
        match self {
            Self::BeforeAttach | Self::AfterAttach => "ADD",
            Self::BeforeDetach | Self::AfterDetach => "DEL",
        }
    }
}

/// What hooks are told about a task's network namespace and its interfaces. This is persisted, so a
/// new field needs a default.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(in crate::node) struct Attachment {
    pub(super) task: TaskId,
    pub(super) container: String,
    pub(super) name: String,
    pub(super) service: String,
    pub(super) labels: Labels,
    pub(super) netns: PathBuf,
    /// The namespace's inode. The path alone is ambiguous, since it holds a reusable process id.
    pub(super) inode: Option<u64>,
    pub(super) interfaces: Vec<Interface>,
    /// Whether the attachment has been written to disk. If so, every later change must be written
    /// too.
    pub(super) on_disk: bool,
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Interface {
    /// The network's name, or `gateway` for a gateway interface (`gw0`) that belongs to no network.
    pub(super) network: String,
    pub(super) kind: String,
    pub(super) spec: InterfaceSpec,
    /// The gateway of the spec's `address6`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) gateway6: Option<IpAddr>,
    /// Whether the attach hooks have accepted this interface. It is false from just before the
    /// first hook is called until the last has succeeded.
    pub(super) accepted: bool,
}

impl Interface {
    /// Whether `spec` describes this interface. Only the endpoint and the name are compared, so a
    /// changed MTU still matches.
    pub(super) fn matches(&self, spec: &InterfaceSpec) -> bool {
        self.spec.endpoint == spec.endpoint && self.spec.ifname == spec.ifname
    }

    /// The `ips` and the `routes` of a CNI result. The primary address comes first.
    fn ips_and_routes(&self) -> (Vec<Value>, Vec<Value>) {
        let gateways = std::iter::once(self.spec.gateway).chain(self.gateway6);
        let (mut ips, mut routes) = (Vec::new(), Vec::new());
        for (address, gateway) in self.spec.addresses().zip(gateways) {
            ips.push(json!({"address": address.to_string(), "gateway": gateway, "interface": 0}));
            if self.spec.default_route {
                let everywhere = if gateway.is_ipv4() { "0.0.0.0/0" } else { "::/0" };
                routes.push(json!({"dst": everywhere, "gw": gateway}));
            }
        }
        (ips, routes)
    }
}

/// The input for one run of a hook.
pub(super) struct Request {
    pub(super) stage: Stage,
    pub(super) ifname: String,
    pub(super) variables: [(&'static str, OsString); 5],
    pub(super) json: String,
}

pub(super) fn inode(netns: &Path) -> Option<u64> {
    fs::metadata(netns).ok().map(|namespace| namespace.ino())
}

impl Attachment {
    /// Describes a task's network namespace for hooks. `specs` must have one interface for each of
    /// the task's leases, in the same order.
    pub(in crate::node) fn new(
        task: &TaskAssignment,
        netns: &Path,
        records: &RecordSet,
        specs: &[InterfaceSpec],
    ) -> Self {
        let interfaces = task.leases.iter().zip(specs).map(|(lease, spec)| {
            let kind = match lease.kind {
                InterfaceKind::Overlay { .. } => "overlay",
                InterfaceKind::Local { .. } => {
                    spec.parent.as_ref().map_or("bridge", |it| it.mode.driver())
                }
                InterfaceKind::IngressGateway { .. } => "ingress",
                InterfaceKind::LocalGateway => "gateway",
            };
            let network = lease.kind.network().and_then(|id| records.networks.get(&id));
            let gateway6 = spec.address6.and_then(|address| match lease.kind.is_gateway() {
                true => Some(IpAddr::V6(ipv6::GATEWAY)),
                false => gateway_in(network?, address.ip().into()),
            });
            let network = network.map_or(kind, |network| &network.name).to_owned();
            Interface {
                network,
                kind: kind.to_owned(),
                spec: spec.clone(),
                gateway6,
                accepted: true,
            }
        });
        Self {
            task: task.id,
            container: task.id.container_id(),
            name: task.name.clone(),
            service: task.service_name.clone(),
            labels: task.spec.labels.clone(),
            netns: netns.to_owned(),
            inode: inode(netns),
            interfaces: interfaces.collect(),
            on_disk: false,
        }
    }

    /// Returns a copy with only the selected interfaces.
    pub(super) fn filtered(&self, predicate: impl FnMut(&Interface) -> bool) -> Self {
        let mut part = self.clone();
        part.interfaces.retain(predicate);
        part
    }

    pub(super) fn shares_namespace(&self, other: &Self) -> bool {
        self.netns == other.netns && self.inode == other.inode
    }

    /// Builds one request for each interface, as CNI does.
    pub(super) fn requests(&self, stage: Stage) -> impl Iterator<Item = Request> {
        self.interfaces.iter().map(move |interface| self.request(stage, interface))
    }

    fn request(&self, stage: Stage, interface: &Interface) -> Request {
        let Interface { network, kind, spec, .. } = interface;
        // Hooks always see the gateway interface as `gw0`. If it has another name in the task,
        // `gw0` is its altname.
        let ifname = spec.altname().unwrap_or(&spec.ifname);
        let exists = self.inode.is_some() && inode(&self.netns) == self.inode;
        let netns = if exists { &self.netns } else { Path::new("") };
        let (ips, routes) = interface.ips_and_routes();
        let json = json!({
            "cniVersion": CNI_VERSION,
            "name": network,
            "type": "mesh",
            "mesh": {
                "stage": stage.name(),
                "kind": kind,
                "service": self.service,
                "task": self.name,
                "taskID": self.task.to_string(),
                "labels": self.labels,
            },
            "prevResult": {
                "cniVersion": CNI_VERSION,
                "interfaces": [{
                    "name": ifname,
                    "mac": spec.mac().to_string(),
                    "mtu": spec.mtu.get(),
                    "sandbox": netns.to_string_lossy(),
                }],
                "ips": ips,
                "routes": routes,
            },
        });
        let args = format!("IgnoreUnknown=1;MESH_SERVICE={};MESH_TASK={}", self.service, self.name);
        Request {
            stage,
            ifname: ifname.to_owned(),
            variables: [
                ("CNI_COMMAND", stage.command().into()),
                ("CNI_CONTAINERID", (&self.container).into()),
                ("CNI_NETNS", netns.into()),
                ("CNI_IFNAME", ifname.into()),
                ("CNI_ARGS", args.into()),
            ],
            json: format!("{json}\n"),
        }
    }
}
