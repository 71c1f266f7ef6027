//! Keeps streams that a user may pause from holding up anything else.
//!
//! Each kind of stream has a connection of its own to a peer. So it takes no HTTP/2 stream from
//! calls, and none of their connection's window.

use crate::{Route, RpcError, RpcErrorKind, frames::CONNECTION_WINDOW};

/// What a connection carries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(super) enum Lane {
    /// All that a daemon reads at once.
    Calls,
    /// Raft's heartbeats, entries and votes.
    Raft,
    /// Tasks' requests to the read-only API.
    TaskApi,
    /// Logs and flows.
    Output,
    /// Commands in tasks.
    Commands,
    /// Forwarded connections and captures.
    Sockets,
    /// Volumes.
    Bulk,
}

/// The most streams of one lane to one peer. Beyond the server's limit, one would wait in silence.
const STREAMS_MAX: usize = 240;
const BULK_STREAMS_MAX: usize = 64;

const _: () = assert!(Lane::Bulk.window() * (BULK_STREAMS_MAX as u32) < CONNECTION_WINDOW);

impl Lane {
    /// How many bytes of one stream may wait for its reader.
    pub(super) const fn window(self) -> u32 {
        match self {
            Self::Calls | Self::Raft | Self::Commands | Self::Sockets => 1 << 20,
            // One paused reader of a service's logs holds this much for each of its nodes.
            Self::TaskApi | Self::Output => 128 << 10,
            // This fills 1 Gbit/s at a round trip of 60 ms.
            Self::Bulk => 8 << 20,
        }
    }

    /// The lane to a manager that carries this lane's RPC tunnels. A paused reader never stops a
    /// tunnel, since the connection inside it reads whatever its windows have allowed.
    pub(super) fn of_tunnels(self) -> Self {
        if self == Self::Bulk { self } else { Self::Calls }
    }

    /// Refuses a further stream if too many are `open`.
    pub(super) fn admit(self, route: Route, open: usize) -> Result<(), RpcError> {
        let (max, what) = match (self, route) {
            (Self::Calls | Self::Raft | Self::TaskApi, _) | (_, Route::Tunnel(_)) => return Ok(()),
            (Self::Output, _) => (STREAMS_MAX, "readers of logs or flows"),
            (Self::Commands, _) => (STREAMS_MAX, "commands in tasks"),
            (Self::Sockets, _) => (STREAMS_MAX, "forwarded connections or captures"),
            (Self::Bulk, _) => (BULK_STREAMS_MAX, "operations on volumes"),
        };
        if open < max {
            return Ok(());
        }

        let text = format!(
            "{max} {what} are open to that node already, which is the maximum: end some, or use \
             another manager"
        );
        Err(RpcError::new(RpcErrorKind::Invalid, text))
    }
}
