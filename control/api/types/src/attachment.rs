//! `/mesh/attachments`: network namespaces on this node that join the cluster's networks without
//! being tasks of a service.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use mesh_types::{binding::Bindings, spec::PortSpec};
use serde::{Deserialize, Serialize};

/// One interface of one container. The body of `POST /mesh/attachments/detach` and `…/check`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachmentKey {
    /// The network's name.
    pub network: String,
    /// The container's id in its runtime.
    pub container: String,
    /// The interface's name inside the container.
    pub interface: String,
}

impl AttachmentKey {
    /// Whether `text` is a valid network name or container id under CNI's rule.
    #[must_use]
    pub fn is_name(text: &str) -> bool {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.len() <= 128
            && text.bytes().all(inner)
    }

    /// Whether `text` is a valid name for a Linux interface.
    #[must_use]
    pub fn is_interface(text: &str) -> bool {
        (1..16).contains(&text.len())
            && ![".", ".."].contains(&text)
            && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:%".contains(&byte))
    }
}

/// `POST /mesh/attachments`. The request is idempotent.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attach {
    /// The interface to create.
    pub key: AttachmentKey,
    /// The path of the namespace, as the daemon sees it.
    pub netns: PathBuf,
    /// The container's DNS name on all its networks. Only the request for the container's first
    /// interface sets it.
    pub name: String,
    /// Additional DNS names on this network.
    pub aliases: Vec<String>,
    /// A fixed IPv4 or IPv6 address, with or without the subnet's prefix length. The cluster
    /// allocates any address that the request omits.
    pub address: Option<String>,
    /// The IPv6 address, if `address` is IPv4.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address6: Option<String>,
    /// The MAC address, like `02:42:0a:00:01:05`. With `None`, the cluster chooses.
    pub mac: Option<String>,
    /// The service that the container joins as a backend of the VIP.
    pub service: Option<String>,
    /// The ports of this node that are forwarded to the container.
    pub ports: Vec<PortSpec>,
    /// The host addresses and interfaces that `ports` are bound to.
    #[serde(skip_serializing_if = "Bindings::is_empty")]
    pub bindings: Bindings,
    /// The DNS servers for names outside the cluster. They replace the node's servers.
    pub dns_servers: Vec<IpAddr>,
}

/// An attached interface.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attached {
    /// The network, container and interface name.
    pub key: AttachmentKey,
    /// The path of the network namespace.
    pub netns: PathBuf,
    /// The address with its prefix length. It is IPv4 unless the network has no IPv4.
    pub address: String,
    /// The IPv6 address, if the network is dual-stack.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub address6: Option<String>,
    /// The MAC address.
    pub mac: String,
    /// The interface's MTU. It is 0 in the response to a list request.
    pub mtu: u32,
}

/// Returns the directory in which clients queue detach requests while the daemon at `socket` is
/// down.
///
/// Each request is an [`AttachmentKey`] in a `*.json` file. The daemon detaches those interfaces
/// before it attaches any other.
#[must_use]
pub fn pending_detaches(socket: &Path) -> PathBuf {
    socket.with_added_extension("detach")
}
