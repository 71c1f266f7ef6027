//! `/mesh/volumes` and `/mesh/volume/{name}/…`: the copies of volumes across the cluster.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::{Map, UncountedNode};

/// `GET /mesh/volumes[?node=NODE]`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct VolumeCopies {
    /// The volumes that the nodes report, and all that the managers have recorded.
    pub copies: Vec<VolumeCopy>,
    /// The nodes that gave no list. Only their recorded copies are included.
    pub uncounted: Vec<UncountedNode>,
}

/// One node's copy of a volume, or of a host path that services write to.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct VolumeCopy {
    /// The volume's name, or the absolute path.
    pub name: String,
    /// The node's name.
    pub node: String,
    /// The node's id.
    #[serde(rename = "NodeID")]
    pub node_id: String,
    /// The volume's labels.
    pub labels: Map,
    /// Whether the volume has mount options.
    pub has_options: bool,
    /// The existing services whose tasks start with this copy.
    pub services: Vec<String>,
    /// The services whose tasks wait for this copy, and never start without it.
    pub held_services: Vec<String>,
    /// Those of them that have a task now. A drain does not move it.
    pub active_services: Vec<String>,
    /// Whether it is known to be empty, or to have only the files of an image.
    pub blank: bool,
    /// Whether tasks start with this copy, if only those of a service that is created again.
    pub home: bool,
    /// Whether it is one of several copies, of which an admin must choose one.
    pub undecided: bool,
    /// Whether a task or a container runs with it now.
    pub in_use: bool,
    /// When a task last started or stopped with it (RFC 3339), if that is recorded.
    pub last_used: Option<String>,
}

/// `POST /mesh/volume/{name}/use`, which answers with lines of [`VolumeProgress`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeUse {
    /// The node with the chosen copy. With `empty`, the manager picks one if this names none.
    pub node: String,
    /// If set, only the replicas that have a copy on this node are affected.
    pub from: String,
    /// Whether to give up the data, and start on a node that has no files in the volume.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub empty: bool,
}

/// `POST /mesh/volume/{name}/move`, which answers with lines of [`VolumeProgress`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct VolumeMove {
    /// The target. If it is empty, the manager picks a suitable node.
    pub node: String,
    /// The node with the copy to move. It may be empty if only one is in use.
    pub from: String,
    /// Whether to replace the files of a copy that the target has.
    pub overwrite: bool,
    /// Whether to move tasks that also write to data that cannot be moved, such as host paths.
    pub leave_behind: bool,
    /// Only checks the move, and answers with the result that it would have.
    pub dry_run: bool,
}

/// One line of an operation's progress. The last line has `error` or `done`; a stream without
/// either was cut off.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct VolumeProgress {
    /// The current step, such as `waiting for db.1 to stop`.
    pub status: String,
    /// The bytes that this step has copied.
    pub current: u64,
    /// An estimate of the bytes that this step copies, or 0.
    pub total: u64,
    /// Why the operation has failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub error: Option<String>,
    /// The result.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub done: Option<VolumeResult>,
}

/// What a move, a choice or a restore has done.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct VolumeResult {
    /// The volume, and those that had to go with it.
    pub volumes: Vec<String>,
    /// The name of the node that has them now.
    pub node: String,
    /// After a move, the name of the node that keeps the old copies.
    pub from: String,
    /// The size of the archives.
    pub bytes: u64,
    /// The services whose tasks were stopped or were waiting, and start now.
    pub services: Vec<String>,
    /// What the user should know besides.
    pub warnings: Vec<String>,
}

impl VolumeResult {
    /// The result for volumes that are now on `node`.
    #[must_use]
    pub fn new(volumes: Vec<String>, node: String) -> Self {
        Self { volumes, node, ..Self::default() }
    }
}

/// `POST /mesh/service/{id}/homes`: says where the data of a service without tasks is.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServiceHomes {
    /// The name or id of each slot's node.
    pub slots: BTreeMap<u64, String>,
}
