//! The messages of [`Route::TaskApi`](crate::Route::TaskApi), with which a node forwards one HTTP
//! request from a task's read-only API socket to a manager, and gets the response.

use bytes::Bytes;
use mesh_types::TaskId;
use serde::{Deserialize, Serialize};

/// An HTTP request that a task sent to its read-only API socket. The headers and the body are not
/// forwarded, because reads need neither.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskApiRequest {
    /// The task, which must be on the calling node.
    pub task: TaskId,
    /// The HTTP method.
    pub method: String,
    /// The path and the query.
    pub target: String,
}

/// A part of the API's response.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskApiOutput {
    /// The status and the headers, which are sent first.
    Head {
        /// The HTTP status.
        status: u16,
        /// The names and values of the headers.
        headers: Vec<(String, Bytes)>,
    },
    /// A piece of the body.
    Data(Bytes),
    /// The body is complete. If the stream ends without this message, the response was truncated.
    End,
}
