//! The table of calls between nodes. Each row reads:
//!
//! ```text
//! Route: path, limit of the request's body, who may call, request => answer;
//! ```
//!
//! A call that streams, or that passes bytes on unread, names no messages.

use std::fmt;

use mesh_control::model::ImageFacts;
use mesh_raft::RpcKind;
use mesh_types::{
    audit::{AuditPage, AuditRequest},
    multicast::Groups,
    trace::{TraceRequest, TraceResponse},
    traffic_report::{TrafficReport, TrafficRequest},
};
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    images::{FactsRequest, Permit, PermitRequest},
    messages::{
        AttachmentsRequest, AttachmentsResponse, CopyRequest, CoverRequest, CoverResponse,
        DoctorRequest, DoctorResponse, JoinRequest, JoinResponse, KeysAnswer, KeysRequest,
        LeaveRequest, LinkRequest, LinkResponse, LoadsRequest, LoadsResponse, ManagersRequest,
        NeighbourRequest, NeighbourResponse, OutgoingClaim, OutgoingTask, PathsRequest,
        PathsResponse, RecoveryRequest, RecoveryResponse, RenewRequest, RenewResponse,
        ReportRequest, ReportResponse, SecretRequest, SecretResponse, StatsRequest, StatsResponse,
        TakeOverRequest, TakeOverResponse, UsageRequest, UsageResponse, VolumeRequest,
        VolumeResponse, WithheldResets,
    },
    policy::{JOINERS, MANAGERS, NODES, Policy, STORED_NODES, VOTERS},
    tunnel::TunnelCall,
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
/// The body of an RPC tunnel or a pipe is never buffered whole, so no limit is used.
const STREAMED: usize = 0;

/// A request with one answer. [`RpcClient::ask`](crate::RpcClient::ask) sends it.
pub trait Call: Serialize + Sync {
    /// Where the request goes.
    const ROUTE: Route;
    /// What the called node answers.
    type Answer: Serialize + DeserializeOwned;
}

/// What the table says about a route.
struct Row {
    path: &'static str,
    /// The end of the path of a call that belongs to a family.
    kind: &'static str,
    limit: usize,
    callers: Policy,
}

/// Makes [`Route`], its rows and each request's [`Call`] from the table.
macro_rules! calls {
    (
        $(
            $(#[$doc:meta])*
            $route:ident: $path:literal, $limit:expr, $callers:ident
            $(, $request:ty => $answer:ty)?;
        )*
        @families
        $(
            $(#[$family_doc:meta])*
            $family:ident($kind:ident: $kinds:ty):
                $prefix:literal, $family_limit:expr, $family_callers:ident;
        )*
    ) => {
        /// The calls between nodes.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
        pub enum Route {
            $($(#[$doc])* $route,)*
            $($(#[$family_doc])* $family($kinds),)*
        }

        impl Route {
            pub(crate) fn all() -> impl Iterator<Item = Self> {
                [$(Self::$route),*].into_iter()$(.chain(<$kinds>::ALL.map(Self::$family)))*
            }

            const fn row(self) -> Row {
                match self {
                    $(Self::$route => Row {
                        path: $path,
                        kind: "",
                        limit: $limit,
                        callers: $callers,
                    },)*
                    $(Self::$family($kind) => Row {
                        path: $prefix,
                        kind: $kind.name(),
                        limit: $family_limit,
                        callers: $family_callers,
                    },)*
                }
            }
        }

        $($(impl Call for $request {
            const ROUTE: Route = Route::$route;
            type Answer = $answer;
        })?)*
    };
}

calls! {
    /// A new node asks to be admitted.
    Join: "/join", MIB, JOINERS, JoinRequest => JoinResponse;
    /// A node's session with a manager, which streams assignments and records to the node.
    Session: "/session", MIB, STORED_NODES;
    /// A node reports its task statuses, its acknowledged revision and its description.
    Report: "/report", 4 * MIB, STORED_NODES, ReportRequest => ReportResponse;
    /// Runs a command in a task, on the task's node.
    Exec: "/exec", MIB, MANAGERS;
    /// Connects to a task's port or captures its packets, with the streams of [`Route::Exec`].
    TaskSocket: "/task-socket", 2 * MIB, MANAGERS;
    /// A node requests a certificate for a new key. The certificate gets the node's current role
    /// from the store.
    Renew: "/renew", MIB, STORED_NODES, RenewRequest => RenewResponse;
    /// Streams the output of tasks from their node.
    Logs: "/logs", MIB, MANAGERS;
    /// Reads a node's counters.
    Stats: "/stats", MIB, MANAGERS, StatsRequest => StatsResponse;
    /// Reads the state of the encrypted paths from a node to its peers.
    Paths: "/paths", MIB, MANAGERS, PathsRequest => PathsResponse;
    /// Runs `meshctl doctor`'s checks on a node. The node probes what it depends on, such as its
    /// peers and name servers, and any further targets in the request.
    Doctor: "/doctor", MIB, MANAGERS, DoctorRequest => DoctorResponse;
    /// Reads the configured and the effective MTU of a node's uplink.
    Link: "/link", 4 * KIB, NODES, LinkRequest => LinkResponse;
    /// Runs one step of a packet trace (`meshctl trace`).
    Trace: "/trace", 16 * KIB, MANAGERS, TraceRequest => TraceResponse;
    /// Reads the resource usage of a node's tasks.
    Usage: "/usage", MIB, MANAGERS, UsageRequest => UsageResponse;
    /// Counts the flows that a node has sent to each backend of a service.
    Loads: "/loads", 4 * KIB, MANAGERS, LoadsRequest => LoadsResponse;
    /// Reads a node's audit trail.
    Audit: "/audit", 16 * KIB, MANAGERS, AuditRequest => AuditPage;
    /// Reads a node's counts of connections between services or attached containers.
    Traffic: "/traffic", 4 * KIB, MANAGERS, TrafficRequest => TrafficReport;
    /// Streams each new connection of a node's workloads, for `meshctl flows --follow`.
    Connections: "/connections", 4 * KIB, MANAGERS;
    /// Asks whether a node has a volume.
    Volume: "/volume", 4 * KIB, MANAGERS, VolumeRequest => VolumeResponse;
    /// A manager directs a node's part in a move, backup or restore, over a [`crate::pipe`].
    VolumeWork: "/volume/work", STREAMED, MANAGERS;
    /// The target of a move fetches a volume from the source, over a [`crate::pipe`].
    VolumeFetch: "/volume/fetch", STREAMED, NODES;
    /// A node asks a manager about its own volumes, or reports that it has removed some.
    VolumeRecords: "/volume/records", MIB, STORED_NODES;
    /// A node announces that it is leaving the cluster.
    Leave: "/leave", MIB, STORED_NODES, LeaveRequest => ();
    /// Two nodes exchange their full gossip state.
    AntiEntropy: "/antientropy", mesh_gossip::MAX_SYNC, NODES;
    /// Two nodes negotiate the encryption keys between them.
    Keys: "/keys", 4 * KIB, NODES, KeysRequest => KeysAnswer;
    /// A node asks for the secrets and configs of one of its tasks.
    Secrets: "/payloads", 4 * KIB, STORED_NODES, SecretRequest => SecretResponse;
    /// A node forwards a request that one of its tasks sent to the read-only API socket.
    TaskApi: "/task-api", 128 * KIB, STORED_NODES;
    /// A node creates, removes or lists its attachments. An attachment connects a container that is
    /// not a task to overlay networks.
    Attachments: "/attachments", MIB, STORED_NODES, AttachmentsRequest => AttachmentsResponse;
    /// A manager queries a node while it recovers the cluster from a lost quorum, or announces that
    /// the recovery is complete.
    Recovery: "/recovery", MIB, MANAGERS, RecoveryRequest => RecoveryResponse;
    /// A node that reaches no manager asks another node where its managers are.
    Managers: "/managers", KIB, NODES, ManagersRequest => RecoveryRequest;
    /// A node behind NAT tries a peer's private address.
    Neighbour: "/neighbour", KIB, NODES, NeighbourRequest => NeighbourResponse;
    /// A node that has claimed floating addresses takes over their open connections.
    TakeOver: "/take-over", 16 * KIB, NODES, TakeOverRequest => TakeOverResponse;
    /// A node that serves routed addresses copies their open connections.
    RoutedCopy: "/routed/copy", 128 * KIB, NODES, CopyRequest => TakeOverResponse;
    /// A node that may serve routed addresses badly asks whether a peer makes it unnecessary.
    RoutedCover: "/routed/cover", 16 * KIB, NODES, CoverRequest => CoverResponse;
    /// A node reports connections to routed addresses that have reached a wrong backend.
    RoutedResets: "/routed/resets", 256 * KIB, NODES, WithheldResets => ();
    /// A node says which outgoing addresses it holds, to a node whose tasks use them.
    Outgoing: "/outgoing", 16 * KIB, NODES, OutgoingClaim => ();
    /// A node waits until a holder would translate the packets of a task that is about to start.
    OutgoingTask: "/outgoing/task", KIB, NODES, OutgoingTask => ();
    /// A node reports the multicast groups for which it has listeners.
    Groups: "/groups", 128 * KIB, NODES, Groups => ();
    /// A manager asks which image has a name on a node.
    ImageFacts: "/image/facts", 4 * KIB, MANAGERS, FactsRequest => Option<ImageFacts>;
    /// A node asks a manager whether a task may receive a shared image, and from whom.
    ImagePermit: "/image/permit", 4 * KIB, STORED_NODES, PermitRequest => Option<Permit>;
    /// A node fetches a shared image from another.
    Image: "/image", 128 * KIB, NODES;

    // A family has a call for each kind, whose name ends the path.
    @families
    /// Raft among managers.
    Raft(kind: RpcKind): "/raft/", raft_limit(kind), VOTERS;
    /// A manager relays an RPC connection to a node that accepts no inbound connections.
    Tunnel(kind: TunnelCall): "/tunnel/", STREAMED, STORED_NODES;
}

const fn raft_limit(kind: RpcKind) -> usize {
    match kind {
        // A snapshot holds the whole store. This limit fits 100,000 running tasks of about 2 KiB
        // each, plus the history of ended tasks.
        RpcKind::Snapshot => 1024 * MIB,
        _ => 16 * MIB,
    }
}

impl Route {
    /// Returns the route's HTTP path.
    #[must_use]
    pub fn path(self) -> String {
        self.to_string()
    }

    /// Returns the route for an HTTP path.
    #[must_use]
    pub fn parse(path: &str) -> Option<Self> {
        Self::all().find(|route| {
            let row = route.row();
            path.strip_prefix(row.path) == Some(row.kind)
        })
    }

    /// The maximum size of a request body, in bytes. For [`Route::Exec`] it applies to each
    /// message.
    #[must_use]
    pub fn body_limit(self) -> usize {
        self.row().limit
    }

    /// Returns who may call this route.
    #[must_use]
    pub const fn policy(self) -> Policy {
        self.row().callers
    }
}

impl fmt::Display for Route {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Row { path, kind, .. } = self.row();
        write!(f, "{path}{kind}")
    }
}
