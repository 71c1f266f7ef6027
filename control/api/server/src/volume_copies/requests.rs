//! What one node asks of another's volumes. These types cross between releases, as JSON.

use std::net::SocketAddr;

use mesh_types::{LockId, NodeId, spec::Labels};
use serde::{Deserialize, Serialize};

/// A manager's request. A node works on one at a time, and on none after a failure.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Request {
    /// Returns the [`Facts`] of all volumes.
    List,
    /// Returns the [`Facts`] of a volume, if it exists.
    Inspect(String),
    /// Returns the bytes that a volume takes on the disk.
    Measure(String),
    /// Returns the bytes that are free for volumes.
    FreeSpace,
    /// Returns the active [`User`]s of volumes.
    Users { names: Vec<String>, with_readers: bool },
    /// Returns the name of a standalone container that has a volume, whether or not it runs.
    Container(String),
    /// Keeps writers out of a volume, until it is packed, the link ends, or a task needs it.
    Freeze(String),
    /// Sends a frozen volume as an archive.
    Pack(String),
    /// Unpacks the archive that follows, and returns its length.
    Stage(String),
    /// Unpacks an archive from another node, and returns its length.
    Fetch { wanted: Wanted, node: NodeId, node_name: String, address: SocketAddr },
    /// Makes an unpacked archive the volume's content, unless `lock` has ended.
    Install { name: String, labels: Labels, overwrite: bool, lock: Option<LockId> },
}

/// The only request that the target of a move can send to its source.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Wanted {
    pub(super) name: String,
    pub(super) lock: LockId,
}

#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Facts {
    pub(super) name: String,
    pub(super) labels: Labels,
    pub(super) has_options: bool,
    pub(super) is_empty: bool,
    /// Whether it is empty, or has only the files of an image. Release 0.5 does not say.
    #[serde(default)]
    pub(super) is_blank: bool,
    pub(super) is_in_use: bool,
}

/// Something that has a volume's files open.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct User {
    /// Such as `container psql`.
    pub(super) description: String,
    /// Whether a lock can stop it.
    pub(super) is_task: bool,
}
