//! RPC tunnels: byte streams through a manager to an outbound-only node. The two ends run their
//! usual mutual TLS and HTTP/2 inside, so the manager can neither read nor forge a call.
//!
//! | call | made by | header | request body | response body |
//! |---|---|---|---|---|
//! | [`TunnelCall::Listen`] | the node | | stays open | a ticket for each caller |
//! | [`TunnelCall::Open`] | a caller | the node's id | bytes for the node | the node's bytes |
//! | [`TunnelCall::Accept`] | the node | the ticket | the node's bytes | the caller's bytes |

use bytes::{Bytes, BytesMut};
use http_body_util::BodyExt;
use hyper::body::Body;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt, DuplexStream},
    sync::mpsc,
};

/// The HTTP header that carries a tunnel call's argument. In an `Open` call it is the id of the
/// node to reach. In an `Accept` call it is the ticket that identifies the waiting caller.
pub(crate) const HEADER: &str = "mesh-tunnel";
/// The maximum number of bytes that are forwarded at once: the size of the largest TLS record.
const CHUNK: usize = 16 << 10;

/// Identifies a caller that waits at a manager for a tunnel. The called node presents the ticket to
/// accept the tunnel, and no other node can use it.
pub(crate) type Ticket = u64;

/// The calls to a manager that make up a tunnel.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum TunnelCall {
    /// An outbound-only node waits for callers.
    Listen,
    /// A node asks for a byte stream to an outbound-only node.
    Open,
    /// The outbound-only node accepts a byte stream that a caller requested with `Open`.
    Accept,
}

impl TunnelCall {
    pub(crate) const ALL: [Self; 3] = [Self::Listen, Self::Open, Self::Accept];

    pub(crate) const fn name(self) -> &'static str {
        match self {
            Self::Listen => "listen",
            Self::Open => "open",
            Self::Accept => "accept",
        }
    }
}

/// Joins a call's request body and response body into a two-way byte stream, which ends when either
/// body does.
pub(crate) fn join(
    outgoing: mpsc::Sender<Bytes>,
    mut incoming: impl Body<Data = Bytes> + Send + Unpin + 'static,
) -> DuplexStream {
    let (near, far) = tokio::io::duplex(4 * CHUNK);
    let (mut reader, mut writer) = tokio::io::split(far);
    let send = async move {
        let mut buffer = BytesMut::new();
        loop {
            if buffer.capacity() < CHUNK / 4 {
                buffer.reserve(CHUNK);
            }
            let Ok(1..) = reader.read_buf(&mut buffer).await else { return };
            if outgoing.send(buffer.split().freeze()).await.is_err() {
                return;
            }
        }
    };
    let receive = async move {
        loop {
            let Some(frame) = incoming.frame().await.and_then(Result::ok) else { return };
            let data = frame.into_data().unwrap_or_default();
            if writer.write_all(&data).await.is_err() {
                return;
            }
        }
    };
    tokio::spawn(async move {
        tokio::select! {
            () = send => {}
            () = receive => {}
        }
    });
    near
}
