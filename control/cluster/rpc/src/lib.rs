//! Calls between nodes: HTTP/2 over mutual TLS, msgpack bodies with named fields.
//!
//! - [`Route`] lists every call, who may make it ([`policy`]) and its maximum body size. A new call
//!   does not compile until these are defined.
//! - [`messages`] defines the bodies. [`frames`] streams messages inside a body.
//! - [`server`] listens, authorizes the caller and passes typed requests to an [`RpcHandler`].
//! - [`client`] pools one connection per peer. [`raft`] is raft's transport on top of it.
//! - Across NAT, the [`directory`] picks the path to a peer: a [`tunnel`], or the private address
//!   of one of the [`neighbours`].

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
pub mod task_api;
pub mod tunnel;

use std::fmt;

use mesh_raft::RpcKind;
use serde::{Deserialize, Serialize};
use thiserror::Error;

pub use client::{CallError, RpcClient};
pub use policy::{Caller, Policy, Standing};
pub use raft::RaftTransport;
pub use server::{Joiner, Refusals, RpcHandler, RpcServer};
pub use tunnel::TunnelCall;

/// The calls between nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Route {
    /// A new node asks to be admitted.
    Join,
    /// Raft among managers.
    Raft(RpcKind),
    /// A node's session with a manager, which streams assignments and records to the node.
    Session,
    /// A node reports its task statuses, its acknowledged revision and its description.
    Report,
    /// Runs a command in a task, on the task's node.
    Exec,
    /// A node requests a certificate for a new key. The certificate gets the node's current role
    /// from the store.
    Renew,
    /// Streams the output of tasks from their node.
    Logs,
    /// Reads a node's counters.
    Stats,
    /// Reads the state of the encrypted paths from a node to its peers.
    Paths,
    /// Runs `meshctl doctor`'s checks on a node. The node probes what it depends on, such as its
    /// peers and name servers, and any further targets in the request.
    Doctor,
    /// Reads the configured and the effective MTU of a node's uplink.
    Link,
    /// Runs one step of a packet trace (`meshctl trace`).
    Trace,
    /// Reads the resource usage of a node's tasks.
    Usage,
    /// Counts the flows that a node has sent to each backend of a service.
    Loads,
    /// Reads a node's audit trail.
    Audit,
    /// Reads a node's counts of connections between services or attached containers.
    Traffic,
    /// Streams each new connection of a node's workloads, for `meshctl flows --follow`.
    Connections,
    /// Asks whether a node has a volume.
    Volume,
    /// A manager directs a node's part in a move, backup or restore, over a [`pipe`].
    VolumeWork,
    /// The target of a move fetches a volume from the source, over a [`pipe`].
    VolumeFetch,
    /// A node asks a manager about its own volumes, or reports that it has removed some.
    VolumeRecords,
    /// A node announces that it is leaving the cluster.
    Leave,
    /// Two nodes exchange their full gossip state.
    AntiEntropy,
    /// Two nodes negotiate the encryption keys between them.
    Keys,
    /// A node asks for the secrets and configs of one of its tasks.
    Payloads,
    /// A node forwards a request that one of its tasks sent to the read-only API socket.
    TaskApi,
    /// A node creates, removes or lists its attachments. An attachment connects a container that is
    /// not a task to overlay networks.
    Attachments,
    /// A manager queries a node while it recovers the cluster from a lost quorum, or announces that
    /// the recovery is complete.
    Recovery,
    /// A node that reaches no manager asks another node where its managers are.
    Managers,
    /// A node behind NAT tries a peer's private address.
    Neighbour,
    /// A node that has claimed floating addresses takes over their open connections.
    TakeOver,
    /// A node reports the multicast groups for which it has listeners.
    Groups,
    /// A manager asks which image has a name on a node.
    ImageFacts,
    /// A node asks a manager whether a task may receive a shared image, and from whom.
    ImagePermit,
    /// A node fetches a shared image from another.
    Image,
    /// A manager relays an RPC connection to a node that accepts no inbound connections.
    Tunnel(TunnelCall),
}

const MIB: usize = 1 << 20;

impl Route {
    /// Returns the route's HTTP path.
    #[must_use]
    pub fn path(self) -> String {
        match self {
            Self::Join => "/join".into(),
            Self::Raft(kind) => format!("/raft/{kind}"),
            Self::Session => "/session".into(),
            Self::Report => "/report".into(),
            Self::Exec => "/exec".into(),
            Self::Renew => "/renew".into(),
            Self::Logs => "/logs".into(),
            Self::Stats => "/stats".into(),
            Self::Paths => "/paths".into(),
            Self::Doctor => "/doctor".into(),
            Self::Link => "/link".into(),
            Self::Trace => "/trace".into(),
            Self::Usage => "/usage".into(),
            Self::Loads => "/loads".into(),
            Self::Audit => "/audit".into(),
            Self::Traffic => "/traffic".into(),
            Self::Connections => "/connections".into(),
            Self::Volume => "/volume".into(),
            Self::VolumeWork => "/volume/work".into(),
            Self::VolumeFetch => "/volume/fetch".into(),
            Self::VolumeRecords => "/volume/records".into(),
            Self::Leave => "/leave".into(),
            Self::AntiEntropy => "/antientropy".into(),
            Self::Keys => "/keys".into(),
            Self::Payloads => "/payloads".into(),
            Self::TaskApi => "/task-api".into(),
            Self::Attachments => "/attachments".into(),
            Self::Recovery => "/recovery".into(),
            Self::Managers => "/managers".into(),
            Self::Neighbour => "/neighbour".into(),
            Self::TakeOver => "/take-over".into(),
            Self::Groups => "/groups".into(),
            Self::ImageFacts => "/image/facts".into(),
            Self::ImagePermit => "/image/permit".into(),
            Self::Image => "/image".into(),
            Self::Tunnel(TunnelCall::Listen) => "/tunnel/listen".into(),
            Self::Tunnel(TunnelCall::Open) => "/tunnel/open".into(),
            Self::Tunnel(TunnelCall::Accept) => "/tunnel/accept".into(),
        }
    }

    /// Returns the route for an HTTP path.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        Some(match path {
            "/join" => Self::Join,
            "/session" => Self::Session,
            "/report" => Self::Report,
            "/exec" => Self::Exec,
            "/renew" => Self::Renew,
            "/logs" => Self::Logs,
            "/stats" => Self::Stats,
            "/paths" => Self::Paths,
            "/doctor" => Self::Doctor,
            "/link" => Self::Link,
            "/trace" => Self::Trace,
            "/usage" => Self::Usage,
            "/loads" => Self::Loads,
            "/audit" => Self::Audit,
            "/traffic" => Self::Traffic,
            "/connections" => Self::Connections,
            "/volume" => Self::Volume,
            "/volume/work" => Self::VolumeWork,
            "/volume/fetch" => Self::VolumeFetch,
            "/volume/records" => Self::VolumeRecords,
            "/leave" => Self::Leave,
            "/antientropy" => Self::AntiEntropy,
            "/keys" => Self::Keys,
            "/payloads" => Self::Payloads,
            "/task-api" => Self::TaskApi,
            "/attachments" => Self::Attachments,
            "/recovery" => Self::Recovery,
            "/managers" => Self::Managers,
            "/neighbour" => Self::Neighbour,
            "/take-over" => Self::TakeOver,
            "/groups" => Self::Groups,
            "/image/facts" => Self::ImageFacts,
            "/image/permit" => Self::ImagePermit,
            "/image" => Self::Image,
            "/tunnel/listen" => Self::Tunnel(TunnelCall::Listen),
            "/tunnel/open" => Self::Tunnel(TunnelCall::Open),
            "/tunnel/accept" => Self::Tunnel(TunnelCall::Accept),
            _ => Self::Raft(path.strip_prefix("/raft/")?.parse().ok()?),
        })
    }

    /// The maximum size of a request body, in bytes. For [`Route::Exec`] it applies to each
    /// message.
    #[must_use]
    pub fn body_limit(self) -> usize {
        match self {
            // A snapshot holds the whole store. This limit fits 100,000 running tasks of about 2
            // KiB each, plus the history of ended tasks.
            Self::Raft(RpcKind::Snapshot) => 1024 * MIB,
            Self::Raft(_) => 16 * MIB,
            Self::AntiEntropy => mesh_gossip::MAX_SYNC,
            Self::Keys | Self::Link | Self::Payloads | Self::Loads | Self::Volume => 4 << 10,
            Self::Attachments | Self::Doctor | Self::VolumeRecords => MIB,
            Self::Traffic | Self::Connections | Self::ImageFacts | Self::ImagePermit => 4 << 10,
            Self::Trace | Self::Audit | Self::TakeOver => 16 << 10,
            Self::TaskApi | Self::Groups | Self::Image => 128 << 10,
            Self::Neighbour | Self::Managers => 1 << 10,
            // The body of an RPC tunnel or a pipe is streamed and never buffered whole, so the size
            // limit is not used.
            Self::Tunnel(_) | Self::VolumeWork | Self::VolumeFetch => 0,
            Self::Report => 4 * MIB,
            Self::Join | Self::Session | Self::Exec | Self::Renew | Self::Logs => MIB,
            Self::Stats | Self::Paths | Self::Usage | Self::Leave | Self::Recovery => MIB,
        }
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.path())
    }
}

/// The error response of a handler. It is sent to the caller unchanged.
#[derive(Debug, Clone, PartialEq, Eq, Error, Serialize, Deserialize)]
#[error("{message}")]
pub struct RpcError {
    /// Tells the caller how to react.
    pub kind: RpcErrorKind,
    /// The human-readable description.
    pub message: String,
    /// Whether the call failed because the called node does not know the route. `None` from
    /// releases 1 and 2. This is a field rather than a new [`RpcErrorKind`], because those releases
    /// could not decode a new kind.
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

    /// Whether the peer is too old to know the call.
    ///
    /// Decides by text: releases 1 and 2 do not send `unknown_route`, so the message is the only
    /// sign. They use the same message for an unknown route as for a forbidden one.
    #[must_use]
    pub fn is_unknown_route(&self) -> bool {
        let by_text = || self.kind == RpcErrorKind::Denied && self.message.contains("may not call");
        self.unknown_route.unwrap_or_else(by_text)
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
