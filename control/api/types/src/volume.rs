//! `/volumes`.

use serde::{Deserialize, Serialize};

use crate::{Map, is_default};

/// A volume on the node that served the request.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct Volume {
    pub created_at: String,
    pub driver: String,
    pub labels: Map,
    pub mountpoint: String,
    pub name: String,
    /// Null if the volume has no options.
    pub options: Option<Map>,
    pub scope: String,
    /// Only in `GET /system/df`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub usage_data: Option<VolumeUsage>,
}

/// A volume's disk usage and number of users.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeUsage {
    /// The size of the volume's files, in bytes.
    pub size: u64,
    /// How many tasks use the volume.
    pub ref_count: usize,
}

/// `GET /mesh/volume/{name}/nodes`: where in the cluster a volume of that name exists.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumeNodes {
    /// The names of the nodes that have the volume.
    pub found: Vec<String>,
    /// The names of the nodes that could not report, because they are down or do not answer.
    pub unknown: Vec<String>,
}

/// `GET /volumes`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct VolumeList {
    pub volumes: Vec<Volume>,
    pub warnings: Option<Vec<String>>,
}

/// `POST /volumes/create`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct VolumeCreate {
    /// If empty, a name is generated.
    #[serde(skip_serializing_if = "is_default")]
    pub name: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver: String,
    #[serde(skip_serializing_if = "is_default")]
    pub driver_opts: Map,
    #[serde(skip_serializing_if = "is_default")]
    pub labels: Map,
    /// Requests a cluster volume, which mesh does not support.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub cluster_volume_spec: Option<ClusterVolume>,
}

/// The spec of a cluster volume. mesh does not support cluster volumes, so it reads none of the
/// fields.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ClusterVolume {}

/// `POST /volumes/prune`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct VolumesPruned {
    /// The names of the deleted volumes.
    pub volumes_deleted: Vec<String>,
    /// Bytes.
    pub space_reclaimed: u64,
}

/// `POST /volumes/prune`, with what mesh adds to Docker's response.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[non_exhaustive]
pub struct VolumePruneReport {
    /// Docker's members.
    #[serde(flatten)]
    pub pruned: VolumesPruned,
    /// The unused volumes that the cluster still needs, each with the reason.
    #[serde(skip_serializing_if = "is_default")]
    pub volumes_kept: Map,
}
