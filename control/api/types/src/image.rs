//! `/images`.

use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::Map;

/// An entry in the list of a node's images.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ImageSummary {
    pub id: String,
    /// Always empty, because mesh keeps no intermediate images.
    pub parent_id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    /// Unix seconds.
    pub created: i64,
    /// The size of the unpacked files, in bytes.
    pub size: u64,
    /// The bytes that are shared with other images; -1 if not requested.
    pub shared_size: i64,
    pub labels: Map,
    /// The number of containers that use the image; -1 if not requested.
    pub containers: i64,
}

/// `GET /images/{name}/json`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ImageInspect {
    pub id: String,
    pub repo_tags: Vec<String>,
    pub repo_digests: Vec<String>,
    pub parent: String,
    pub comment: String,
    pub created: String,
    pub docker_version: String,
    pub author: String,
    /// The image's configuration, exactly as the image stores it.
    pub config: Value,
    pub architecture: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub variant: String,
    pub os: String,
    pub size: u64,
    pub graph_driver: GraphDriver,
    #[serde(rename = "RootFS")]
    pub root_fs: RootFs,
    pub metadata: Value,
}

/// How an image's layers are stored.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct GraphDriver {
    pub data: Map,
    pub name: String,
}

/// The layers of an image, by the digests of their archives.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct RootFs {
    #[serde(rename = "Type")]
    pub kind: String,
    pub layers: Vec<String>,
}

/// One build step of an image. The history lists the newest step first.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ImageHistory {
    pub id: String,
    /// Unix seconds.
    pub created: i64,
    pub created_by: String,
    pub tags: Option<Vec<String>>,
    pub size: u64,
    pub comment: String,
}

/// One effect of removing an image: a removed tag or a deletion.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ImageDeleted {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub untagged: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub deleted: Option<String>,
}

/// `POST /images/prune`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
#[allow(missing_docs, reason = "the Engine API's own fields")]
pub struct ImagesPruned {
    pub images_deleted: Option<Vec<ImageDeleted>>,
    pub space_reclaimed: u64,
}

/// An image that nodes get from one another: `GET /mesh/images/shared`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "PascalCase", default)]
pub struct SharedImage {
    /// `REPOSITORY:TAG`.
    pub name: String,
    /// The image's id, which is the digest that tasks are pinned to.
    #[serde(rename = "ID")]
    pub id: String,
    /// The name of the node from which the image was shared.
    pub node: String,
}

impl SharedImage {
    /// The name under which an import shares its copy of a tag. It is cut to fit a tag's length.
    #[must_use]
    pub fn imported_name(repository: &str, tag: &str) -> String {
        format!("{repository}:imported-{tag:.119}")
    }

    /// Tells a user that the shared `name` hides a registry's releases.
    #[must_use]
    pub fn notice(name: &str) -> String {
        format!(
            "a shared image stands in for {name}, so no registry is asked for a new release. To \
             end that, deploy the registry's image as {name}@DIGEST, and run `meshctl image \
             unshare {name}` once no rollback needs the shared one"
        )
    }
}
