//! `/mesh/attachments`: network namespaces of this node that are on the cluster's networks, and are
//! no tasks of services.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
};

use mesh_types::spec::PortSpec;
use serde::{Deserialize, Serialize};

/// One interface of one container. The body of `POST /mesh/attachments/detach` and `…/check`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct AttachmentKey {
    /// The network's name.
    pub network: String,
    /// What the runtime calls the container.
    pub container: String,
    /// The interface's name inside it.
    pub interface: String,
}

impl AttachmentKey {
    /// Whether a text can be a network's name or a container's id, by CNI's rule.
    #[must_use]
    pub fn is_name(text: &str) -> bool {
        let inner = |byte: u8| byte.is_ascii_alphanumeric() || b"_.-".contains(&byte);
        text.starts_with(|first: char| first.is_ascii_alphanumeric())
            && text.len() <= 128
            && text.bytes().all(inner)
    }

    /// Whether Linux takes a text as the name of an interface.
    #[must_use]
    pub fn is_interface(text: &str) -> bool {
        (1..16).contains(&text.len())
            && ![".", ".."].contains(&text)
            && text.bytes().all(|byte| byte.is_ascii_graphic() && !b"/:%".contains(&byte))
    }
}

/// `POST /mesh/attachments`. The same again changes nothing.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attach {
    /// What is to be made.
    pub key: AttachmentKey,
    /// The path of the namespace, as the daemon sees it.
    pub netns: PathBuf,
    /// Its name in DNS, on all its networks. The first interface decides.
    pub name: String,
    /// More names on this network.
    pub aliases: Vec<String>,
    /// Its address, with or without the subnet's prefix length; `None`: any.
    pub address: Option<String>,
    /// Its MAC, like `02:42:0a:00:01:05`; `None`: the cluster chooses.
    pub mac: Option<String>,
    /// The service behind whose VIP it serves.
    pub service: Option<String>,
    /// Ports of this node that lead to it.
    pub ports: Vec<PortSpec>,
    /// Who is asked for names outside the cluster, instead of the node's servers.
    pub dns_servers: Vec<IpAddr>,
}

/// An interface that is plugged in.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct Attached {
    /// Which.
    pub key: AttachmentKey,
    /// The path of its namespace.
    pub netns: PathBuf,
    /// Its address with the prefix length.
    pub address: String,
    /// Its MAC.
    pub mac: String,
    /// Its MTU; 0 in lists.
    pub mtu: u32,
}

/// Where a client leaves each [`AttachmentKey`] that the daemon of this socket was not there to
/// detach, as JSON in a file `*.json`. The daemon does them before it attaches anything.
#[must_use]
pub fn kept_detaches(socket: &Path) -> PathBuf {
    socket.with_added_extension("detach")
}
