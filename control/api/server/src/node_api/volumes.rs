//! The connections over which nodes work on each other's volumes.

use std::{io, net::SocketAddr};

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use mesh_types::NodeId;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;

/// One end of a two-way stream of bytes. It breaks within seconds if the other node dies.
pub type Pipe = (mpsc::Sender<Bytes>, BoxStream<'static, io::Result<Bytes>>);

/// The other end of a [`Pipe`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PipeTo {
    /// A node that this manager directs. It runs [`crate::volume_copies::serve_manager`].
    Node(NodeId),
    /// The source of a move to this node. It runs [`crate::volume_copies::serve_target`].
    Source(NodeId, SocketAddr),
}

/// Both ends of a pipe within this process.
pub fn pipe() -> (Pipe, Pipe) {
    let (near, from_near) = mpsc::channel(4);
    let (far, from_far) = mpsc::channel(4);

    let near: Pipe = (near, ReceiverStream::new(from_far).map(Ok).boxed());
    let far: Pipe = (far, ReceiverStream::new(from_near).map(Ok).boxed());
    (near, far)
}
