//! Chooses the runtime that serves a connection. A manager accepts on raft's runtime, keeps raft's
//! connections there, and hands all others back before their handshake.

use std::{io, sync::Arc};

use tokio::{
    io::DuplexStream,
    net::TcpStream,
    runtime::Handle,
    sync::{OwnedSemaphorePermit, Semaphore},
    time::timeout,
};

use super::{HANDSHAKE_TIMEOUT, Stream};
use crate::RAFT_PROTOCOL;

/// The most connections on raft's runtime, since anybody can ask for it before the handshake.
/// Further ones are served like any other.
const RAFT_CONNECTIONS_MAX: usize = 64;

/// A connection of which nothing has been read.
pub(super) enum Accepted {
    Tcp(TcpStream),
    Tunnel(DuplexStream),
}

impl Accepted {
    /// Makes the current runtime watch the socket.
    pub(super) fn adopt(self) -> io::Result<Box<dyn Stream>> {
        match self {
            Self::Tcp(stream) => Ok(Box::new(TcpStream::from_std(stream.into_std()?)?)),
            Self::Tunnel(stream) => Ok(Box::new(stream)),
        }
    }
}

#[derive(Debug)]
pub(super) struct Runtimes {
    pub(super) ordinary: Handle,
    raft_places: Arc<Semaphore>,
}

impl Runtimes {
    /// Takes the current runtime as the ordinary one.
    pub(super) fn new() -> Self {
        let raft_places = Arc::new(Semaphore::new(RAFT_CONNECTIONS_MAX));
        Self { ordinary: Handle::current(), raft_places }
    }

    /// Returns a place on raft's runtime, if the client's first TLS message asks for one.
    pub(super) async fn raft_place(
        &self,
        accepted: &Accepted,
    ) -> io::Result<Option<OwnedSemaphorePermit>> {
        let Accepted::Tcp(stream) = accepted else { return Ok(None) };

        // A node's ClientHello fits into one segment.
        let mut hello = [0; 512];
        let length = timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut hello)).await??;
        if length == 0 {
            // Nodes test the port like this, which need not wake another thread.
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if !hello[..length].windows(RAFT_PROTOCOL.len()).any(|part| part == RAFT_PROTOCOL) {
            return Ok(None);
        }
        Ok(Arc::clone(&self.raft_places).try_acquire_owned().ok())
    }
}
