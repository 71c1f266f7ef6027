//! The messages with which shared images travel between nodes.

use std::net::SocketAddr;

use bytes::Bytes;
use mesh_types::{NodeId, TaskId};
use serde::{Deserialize, Serialize};

/// The request of [`Route::ImageFacts`](crate::Route::ImageFacts).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct FactsRequest {
    /// The image's name or id.
    pub image: String,
}

/// The request of [`Route::ImagePermit`](crate::Route::ImagePermit). Both ends of a transfer send
/// it, so neither needs to trust the other.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PermitRequest {
    /// The node that wants the image.
    pub node: NodeId,
    /// Its task that needs the image.
    pub task: TaskId,
}

/// A manager's word that a node may receive an image.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Permit {
    /// The image's id.
    pub id: String,
    /// Some nodes that have the image, each with its name and address.
    pub sources: Vec<(NodeId, String, SocketAddr)>,
}

/// The request of [`Route::Image`](crate::Route::Image). The task decides which image is sent.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ImageRequest {
    /// The caller's task.
    pub task: TaskId,
    /// The digests of layers that the caller has, which the archive leaves out.
    pub without: Vec<String>,
}

/// A part of the response of [`Route::Image`](crate::Route::Image).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ImagePart {
    /// The node is sending to too many others. The caller should try again.
    Busy,
    /// A piece of the image's archive.
    Data(Bytes),
}
