//! The messages of [`Route::TaskApi`](crate::Route::TaskApi), which carries one HTTP exchange.

use bytes::Bytes;
use mesh_types::TaskId;
use serde::{Deserialize, Serialize};

/// A task's request. Its headers and body are not forwarded, because a read needs neither.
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
    /// The first part.
    Head {
        /// The HTTP status.
        status: u16,
        /// The names and values of the headers.
        headers: Vec<(String, Bytes)>,
    },
    /// A piece of the body.
    Data(Bytes),
    /// The body is complete. A stream that ends without this part was cut.
    End,
}
