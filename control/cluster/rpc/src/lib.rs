//! Calls between nodes: HTTP/2 over mutual TLS, msgpack bodies with named fields.
//!
//! - One table declares each call: its [`Route`], its maximum body size, who may make it
//!   ([`policy`]), and the types of its request and answer ([`Call`]).
//! - [`messages`] defines the bodies. [`frames`] streams messages inside a body.
//! - [`server`] listens, authorizes the caller and passes typed requests to an [`RpcHandler`].
//! - [`client`] pools one connection per peer. [`raft`] is raft's transport on top of it.
//! - [`session`] has what both ends of a node's session agree on.
//! - Across NAT, the [`directory`] picks the path to a peer: a [`tunnel`], or the private address
//!   of one of the [`neighbours`].

mod calls;
pub mod client;
pub mod directory;
mod distance;
#[doc(hidden)]
pub mod fixtures;
pub mod frames;
#[cfg(feature = "fuzz")]
pub mod fuzz;
pub mod images;
pub mod messages;
pub mod neighbours;
pub mod pipe;
pub mod policy;
pub mod raft;
pub mod server;
pub mod session;
pub mod task_api;
pub mod tunnel;

use std::fmt;

use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use calls::{Call, Route};
pub use client::{CallError, RpcClient};
pub use policy::{Caller, Policy, Standing};
pub use raft::RaftTransport;
pub use server::{Joiner, Refusals, RpcHandler, RpcServer};
pub use tunnel::TunnelCall;

/// Raft's connections offer this protocol beside HTTP/2 (ALPN, RFC 7301). No server selects it: it
/// only tells the server, before any cryptography, on which thread the connection belongs.
const RAFT_PROTOCOL: &[u8] = b"mesh-raft";

/// The error response of a handler. It is sent to the caller unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct RpcError {
    /// Tells the caller how to react.
    pub kind: RpcErrorKind,
    /// The human-readable description.
    pub message: String,
    /// Whether the called node does not know the route. Release 0.5 reads this.
    #[serde(default)]
    pub unknown_route: Option<bool>,
}

/// What a caller may do about an [`RpcError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RpcErrorKind {
    /// The caller is not allowed to do this. Retrying does not help.
    Denied,
    /// The request is invalid.
    Invalid,
    /// The object does not exist on this node.
    NotFound,
    /// The node has no leader, is starting or is overloaded. Retry later or on another manager.
    Unavailable,
    /// An unexpected failure.
    Internal,
}

impl RpcError {
    /// Creates an error for any failure other than an unknown route.
    #[must_use]
    pub fn new(kind: RpcErrorKind, message: impl fmt::Display) -> Self {
        Self { kind, message: message.to_string(), unknown_route: Some(false) }
    }

    fn status(&self) -> http::StatusCode {
        match self.kind {
            RpcErrorKind::Denied => http::StatusCode::FORBIDDEN,
            RpcErrorKind::Invalid => http::StatusCode::BAD_REQUEST,
            RpcErrorKind::NotFound => http::StatusCode::NOT_FOUND,
            RpcErrorKind::Unavailable => http::StatusCode::SERVICE_UNAVAILABLE,
            RpcErrorKind::Internal => http::StatusCode::INTERNAL_SERVER_ERROR,
        }
    }
}

#[cfg(test)]
mod tests;
