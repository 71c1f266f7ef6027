//! The requests that the API sends to one node of the cluster, through [`super::NodeApi::ask`].

use mesh_control::model::ImageFacts;
use mesh_types::{
    Revision, ServiceId,
    audit::{AuditPage, AuditRequest},
    doctor::{DoctorRequest, DoctorResponse},
    load::LoadsResponse,
    output::{LogsOutput, LogsRequest},
    path::{PathsRequest, PathsResponse},
    trace::{TraceRequest, TraceResponse},
    traffic_report::{ConnectionsRequest, TrafficReport, TrafficRequest},
    usage::{UsageRequest, UsageResponse},
};
use tokio::sync::mpsc;

use super::{ConnectionStream, NodeStats};
use crate::error::ApiError;

/// The output parameter for an answer.
pub type Answer<'a, T> = &'a mut Option<T>;

/// A request to a node, together with the output parameter for its answer.
///
/// Each variant ties a request type to its answer type. A generic method could do the same, but
/// `NodeApi` is used as a trait object and so cannot have one.
#[expect(missing_debug_implementations, reason = "ConnectionStream is not Debug")]
pub enum Question<'a> {
    /// The output of tasks.
    Logs(LogsRequest, Answer<'a, mpsc::Receiver<LogsOutput>>),
    /// The resource usage of tasks.
    Usage(UsageRequest, Answer<'a, UsageResponse>),
    /// Whether the node has a volume of this name.
    Volume(&'a str, Answer<'a, bool>),
    /// The node's image with this name or id, if it has one.
    Image(&'a str, Answer<'a, Option<ImageFacts>>),
    /// How many flows the node's load balancer has sent to each backend of a service.
    Loads(ServiceId, Answer<'a, LoadsResponse>),
    /// The node's traffic totals, by client and server.
    Traffic(&'a TrafficRequest, Answer<'a, TrafficReport>),
    /// A live stream of the connections that the node sees.
    Connections(&'a ConnectionsRequest, Answer<'a, ConnectionStream>),
    /// Records of the node's audit trail.
    Audit(&'a AuditRequest, Answer<'a, AuditPage>),
    /// One step of a packet trace, such as starting to watch or sending the probe.
    Trace(TraceRequest, Answer<'a, TraceResponse>),
    /// The data plane's counters.
    Stats(Answer<'a, NodeStats>),
    /// The published ports that other programs hold, once the node has applied this revision.
    HeldPorts(Revision, Answer<'a, NodeStats>),
    /// The state of the encrypted paths to the node's peers.
    Paths(PathsRequest, Answer<'a, PathsResponse>),
    /// The results of diagnostic checks.
    Doctor(DoctorRequest, Answer<'a, DoctorResponse>),
}

/// The error for a question that an implementation of `NodeApi` leaves unanswered.
pub(super) fn unsupported() -> ApiError {
    ApiError::not_implemented("this request to a node")
}
