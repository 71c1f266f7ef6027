//! A call whose two bodies are plain streams of bytes. Their meaning is up to the two ends.

use std::io;

use bytes::Bytes;
use futures::{StreamExt as _, stream::BoxStream};
use http_body_util::BodyDataStream;
use hyper::body::Body;
use tokio::sync::mpsc;

/// What one end sends, and what it receives. The bytes may arrive in other pieces than they were
/// sent in. The connection's pings break the pipe if the other node dies.
pub type Pipe = (mpsc::Sender<Bytes>, BoxStream<'static, io::Result<Bytes>>);

pub(crate) fn join(
    outgoing: mpsc::Sender<Bytes>,
    incoming: impl Body<Data = Bytes, Error = hyper::Error> + Send + 'static,
) -> Pipe {
    let incoming = BodyDataStream::new(incoming)
        .map(|chunk| chunk.map_err(|error| io::Error::other(mesh_types::with_sources(&error))));
    (outgoing, incoming.boxed())
}
