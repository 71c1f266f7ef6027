//! The trait through which the daemon answers calls.

use std::net::{IpAddr, SocketAddr};

use async_trait::async_trait;
use bytes::Bytes;
use futures::{StreamExt as _, future::ready, stream::BoxStream};
use mesh_control::model::ImageFacts;
use mesh_pki::{PublicKey, Subject};
use mesh_raft::RpcKind;
use mesh_types::{
    Revision,
    audit::{AuditPage, AuditRequest},
    task_socket::SocketRequest,
    trace::{TraceRequest, TraceResponse},
    traffic_report::{ConnectionBatch, ConnectionsRequest, TrafficReport, TrafficRequest},
};

use super::Refusals;
use crate::{
    RpcError, RpcErrorKind, Standing,
    frames::{FrameReader, FrameWriter},
    images::{FactsRequest, ImagePart, ImageRequest, Permit, PermitRequest},
    messages::{
        AttachmentsRequest, AttachmentsResponse, CopyRequest, CoverRequest, CoverResponse,
        DoctorRequest, DoctorResponse, ExecInput, ExecOutput, ExecRequest, JoinRequest,
        JoinResponse, KeysAnswer, KeysRequest, LinkRequest, LinkResponse, LoadsRequest,
        LoadsResponse, LogsOutput, LogsRequest, NeighbourRequest, NeighbourResponse, NodeUpdate,
        OutgoingClaim, OutgoingTask, PathsRequest, PathsResponse, RecoveryRequest,
        RecoveryResponse, RenewRequest, RenewResponse, ReportRequest, ReportResponse,
        SecretRequest, SecretResponse, SessionRequest, StatsResponse, TakeOverRequest,
        TakeOverResponse, UsageRequest, UsageResponse, VolumeRequest, VolumeResponse,
        WithheldResets,
    },
    pipe::Pipe,
    session::EncodedUpdate,
    task_api::{TaskApiOutput, TaskApiRequest},
};

/// A node that asks to join.
#[derive(Debug, Clone)]
pub struct Joiner {
    /// The key that the node presented in the handshake, which the manager will sign.
    pub public_key: PublicKey,
    /// The source address of the call.
    pub remote: SocketAddr,
}

/// Answers calls from other nodes. Before a call reaches its method, the server has verified the
/// caller's certificate and checked the call against its [policy](crate::Route::policy).
#[async_trait]
pub trait RpcHandler: Send + Sync + 'static {
    /// Checks that the caller still has the status that the route requires (`standing`), for
    /// example that it has not been removed from the store.
    async fn vouch(&self, from: Subject, standing: Standing) -> Result<(), RpcError>;

    /// Whether this address belongs to a node of the cluster. Handshakes from such an address do
    /// not count towards the limits on unauthenticated connections.
    fn knows(&self, _: IpAddr) -> bool {
        false
    }

    /// Returns the counters in which the server records refusals.
    fn refusals(&self) -> &Refusals;

    /// Admits a node.
    async fn join(&self, from: Joiner, request: JoinRequest) -> Result<JoinResponse, RpcError>;

    /// Serves a raft call: see [`mesh_raft::Raft::serve`].
    async fn raft(&self, from: Subject, kind: RpcKind, body: Bytes) -> Result<Bytes, RpcError>;

    /// Opens a node's session, which ends with the returned stream. The server drops the stream
    /// when the node disconnects.
    async fn session(
        &self,
        _: Subject,
        _: SessionRequest,
    ) -> Result<BoxStream<'static, NodeUpdate>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node serves no sessions"))
    }

    /// The frames of [`Self::session`], which the server sends. A manager implements this method
    /// instead, so that it encodes each record once for all nodes.
    async fn encoded_session(
        &self,
        from: Subject,
        request: SessionRequest,
    ) -> Result<BoxStream<'static, EncodedUpdate>, RpcError> {
        let updates = self.session(from, request).await?;

        // Each update builds on the one before, so the session ends where one cannot be encoded.
        let frames = updates.map(|update| EncodedUpdate::new(&update, &[]).ok());
        Ok(frames.scan((), |(), frame| ready(frame)).boxed())
    }

    /// Handles a node's report.
    async fn report(
        &self,
        from: Subject,
        request: ReportRequest,
    ) -> Result<ReportResponse, RpcError>;

    /// Runs a command in a task on this node. The last message is `Exit`, `Failed` or `Error`.
    async fn exec(
        &self,
        from: Subject,
        request: ExecRequest,
        input: FrameReader<ExecInput>,
        output: FrameWriter<ExecOutput>,
    );

    /// Issues a certificate for a node's new key. The certificate gets the node's current role from
    /// the store.
    async fn renew(&self, from: Subject, request: RenewRequest) -> Result<RenewResponse, RpcError>;

    /// Sends the output of tasks on this node. The stream ends when the writer is dropped.
    async fn logs(&self, from: Subject, request: LogsRequest, output: FrameWriter<LogsOutput>);

    /// The counters of this node's data plane.
    async fn stats(&self, from: Subject) -> Result<StatsResponse, RpcError>;

    /// Answers as soon as this node has applied a revision, and may leave out the counters. The
    /// caller must check the answer's revision, because a slow or old node answers before that.
    async fn held_ports(&self, from: Subject, _: Revision) -> Result<StatsResponse, RpcError> {
        self.stats(from).await
    }

    /// The state of the encrypted paths from this node to its peers.
    async fn paths(&self, from: Subject, request: PathsRequest) -> Result<PathsResponse, RpcError>;

    /// The flows that this node has sent to each backend of a service.
    async fn loads(&self, from: Subject, request: LoadsRequest) -> Result<LoadsResponse, RpcError>;

    /// Runs the requested checks on this node and returns their results.
    async fn doctor(
        &self,
        from: Subject,
        request: DoctorRequest,
    ) -> Result<DoctorResponse, RpcError>;

    /// The configured MTU of this node's uplink, and the real MTU if probes show that it is lower.
    async fn link(&self, from: Subject, request: LinkRequest) -> Result<LinkResponse, RpcError>;

    /// The resource usage of tasks on this node.
    async fn usage(&self, from: Subject, request: UsageRequest) -> Result<UsageResponse, RpcError>;

    /// Runs one step of a packet trace (`meshctl trace`).
    async fn trace(&self, _: TraceRequest) -> Result<TraceResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Records of this node's audit trail.
    async fn audit(&self, _: AuditRequest) -> Result<AuditPage, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no audit trail"))
    }

    /// This node's counts of connections between workloads.
    async fn traffic(&self, _: TrafficRequest) -> Result<TrafficReport, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Streams each new connection of this node's workloads, for `meshctl flows --follow`. The
    /// server drops the stream when the caller disconnects.
    async fn connections(
        &self,
        _: ConnectionsRequest,
    ) -> Result<BoxStream<'static, ConnectionBatch>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Sends the replies of open connections to floating addresses through the caller from now on,
    /// and lists those connections.
    async fn take_over(
        &self,
        _: Subject,
        _: TakeOverRequest,
    ) -> Result<TakeOverResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Lists open connections to routed addresses.
    async fn routed_copy(&self, _: Subject, _: CopyRequest) -> Result<TakeOverResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Says which routed addresses the caller need not announce.
    async fn routed_cover(&self, _: CoverRequest) -> Result<CoverResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Looks for the backends of connections whose resets the caller withholds.
    async fn routed_resets(&self, _: Subject, _: WithheldResets) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Notes that the caller holds these outgoing addresses.
    async fn outgoing(&self, _: Subject, _: OutgoingClaim) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Returns once this node translates the task's packets.
    async fn outgoing_task(&self, _: OutgoingTask) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// From now on, sends the caller only the multicast of these groups.
    async fn groups(&self, _: Subject, _: mesh_types::multicast::Groups) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no data plane"))
    }

    /// Describes an image of this node, if it has it.
    async fn image_facts(&self, _: FactsRequest) -> Result<Option<ImageFacts>, RpcError> {
        Ok(None)
    }

    /// Decides whether a node may receive the image of a task.
    async fn image_permit(&self, _: PermitRequest) -> Result<Option<Permit>, RpcError> {
        Ok(None)
    }

    /// Sends the shared image of one of the caller's tasks.
    async fn image(
        &self,
        _: Subject,
        _: ImageRequest,
    ) -> Result<BoxStream<'static, ImagePart>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no images"))
    }

    /// Whether the requested volume exists on this node.
    async fn volume(&self, _: VolumeRequest) -> Result<VolumeResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no volumes"))
    }

    /// Begins to serve a socket in a task on this node. The last message is `Exit` or `Failed`.
    fn task_socket(
        &self,
        _: SocketRequest,
        _: FrameReader<ExecInput>,
        _: FrameWriter<ExecOutput>,
    ) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node opens no sockets in tasks"))
    }

    /// Begins to serve a manager's requests about this node's volumes.
    fn volume_work(&self, _: Pipe) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no volumes"))
    }

    /// Begins to send a volume that is being moved to the caller.
    fn volume_fetch(&self, _: Subject, _: Pipe) -> Result<(), RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no volumes"))
    }

    /// Answers a query about the caller's own volumes.
    async fn volume_records(&self, _: Subject, _: Bytes) -> Result<Bytes, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no store"))
    }

    /// Answers a request that a task on the calling node sent to its read-only API socket.
    async fn task_api(
        &self,
        _: Subject,
        _: TaskApiRequest,
    ) -> Result<BoxStream<'static, TaskApiOutput>, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node serves no API to tasks"))
    }

    /// Handles the caller's announcement that it is leaving the cluster.
    async fn leave(&self, from: Subject) -> Result<(), RpcError>;

    /// Handles one step of the key negotiation between the caller and this node.
    async fn keys(&self, from: Subject, request: KeysRequest) -> Result<KeysAnswer, RpcError>;

    /// Returns a chunk of a secret or config for one of the caller's tasks.
    async fn secrets(
        &self,
        from: Subject,
        request: SecretRequest,
    ) -> Result<SecretResponse, RpcError>;

    /// Creates, removes or lists the calling node's attachments: its containers that use an overlay
    /// network but are not tasks.
    async fn attachments(
        &self,
        _: Subject,
        _: AttachmentsRequest,
    ) -> Result<AttachmentsResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node has no store"))
    }

    /// Handles a call from a manager that is recovering the cluster, or has recovered it.
    fn recovery(&self, _: RecoveryRequest) -> Result<RecoveryResponse, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node follows no managers"))
    }

    /// Tells a peer this node's managers, and the last revision that it has received from them.
    fn managers(&self) -> Result<RecoveryRequest, RpcError> {
        Err(RpcError::new(RpcErrorKind::Unavailable, "this node follows no managers"))
    }

    /// Answers a peer that tests whether the two nodes reach each other at their private addresses.
    /// `remote` is the source address of the call.
    async fn neighbour(
        &self,
        _: Subject,
        _remote: IpAddr,
        _: NeighbourRequest,
    ) -> Result<NeighbourResponse, RpcError> {
        Ok(NeighbourResponse { near: false })
    }

    /// Exchanges the full gossip state with the caller.
    async fn anti_entropy(&self, from: Subject, body: Bytes) -> Result<Bytes, RpcError>;
}
