//! The requests and responses between nodes. Fields are named on the wire, so a later version may
//! add fields, which earlier versions ignore. [`mesh_control::level`] has the other compatibility
//! rules.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use bytes::Bytes;
use mesh_control::{
    admission::Applicant,
    command::Rejection,
    level::Level,
    model::{
        Attachment, AttachmentSpec, Availability, Cluster, GatewayRange, GossipKeys,
        NodeDescription, Role, UnlockKey,
    },
    store::{Marks, ObjectId, Store},
    stream::NeededImages,
};
pub use mesh_esp::keys::{Answer as KeysAnswer, Request as KeysRequest};
use mesh_types::{
    Encryption, EndpointId, NodeId, NodeNumber, Revision, SecretId, ServiceId, TaskId,
    floating::{Connection, Ends, WithheldReset},
    nat::Nat,
    record::{Delta, Scope},
    secret::Sensitive,
    task::{TaskAssignment, TaskStatus},
};
pub use mesh_types::{
    doctor::{DoctorRequest, DoctorResponse},
    load::{LoadsRequest, LoadsResponse},
    output::{LOGS_TASKS_MAX, LogLine, LogsOutput, LogsRequest},
    path::{LinkRequest, LinkResponse, PathReport, PathState, PathsRequest, PathsResponse},
    usage::{UsageRequest, UsageResponse},
};
use serde::{Deserialize, Serialize};

/// A manager and the address at which other nodes reach it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ManagerAddress {
    /// The manager's node id.
    pub node: NodeId,
    /// The manager's raft voter number.
    pub number: NodeNumber,
    /// The address on which the manager serves other nodes.
    pub address: SocketAddr,
    /// The manager's private address, if it is behind NAT. A new node on the same private network
    /// may need it to get its first records.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub private: Option<IpAddr>,
}

/// The request of [`Route::Join`](super::Route::Join). The manager signs the key that the caller
/// presented in the TLS handshake.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinRequest {
    /// The complete join token.
    pub token: String,
    /// The node's description of itself.
    pub description: NodeDescription,
    /// The node's advertised IP address, with the port on which managers listen. If the IP is
    /// unspecified (`0.0.0.0` or `::`), the manager uses the connection's source address.
    pub address: SocketAddr,
    /// The address at which the node receives overlay traffic. `None` means its advertised address.
    pub vtep: Option<IpAddr>,
    /// Whether the node accepts tasks.
    pub availability: Availability,
    /// A signing request (PEM) for the node's key, in case the cluster has an external CA.
    #[serde(default)]
    pub csr: Option<String>,
    /// Set if the node expects the manager to connect back to it, to check its advertised address.
    #[serde(default)]
    pub call_back: Option<Applicant>,
}

impl std::fmt::Debug for JoinRequest {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The token is left out because it is a secret.
        f.debug_struct("JoinRequest").field("address", &self.address).finish_non_exhaustive()
    }
}

/// The cluster's keys that every node holds.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKeys {
    /// The roots to trust, PEM. The last root issues certificates. A node whose certificate comes
    /// from another root renews it immediately.
    pub roots: Vec<String>,
    /// The gossip encryption keys.
    pub gossip: GossipKeys,
}

impl ClusterKeys {
    /// Takes the keys from the store's cluster object.
    pub fn of(cluster: &Cluster) -> Self {
        let roots = cluster.roots().into_iter().map(str::to_owned).collect();
        Self { roots, gossip: cluster.gossip_keys() }
    }
}

/// The answer to a [`JoinRequest`].
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct JoinResponse {
    /// The new node's id.
    pub node: NodeId,
    /// The new node's number.
    pub number: NodeNumber,
    /// The role that the token grants.
    pub role: Role,
    /// The new node's certificate, PEM.
    pub cert_pem: String,
    /// The root certificate, PEM. Its digest matches the digest in the token.
    pub ca_pem: String,
    /// The managers.
    pub managers: Vec<ManagerAddress>,
    /// The trusted roots and the gossip keys.
    pub keys: ClusterKeys,
    /// The address under which the cluster knows the node.
    pub address: SocketAddr,
    /// The node's private addresses, if it is behind NAT. To find that out, the manager connects
    /// back to the joining node. A node that it cannot reach also counts as behind NAT.
    #[serde(default)]
    pub nat: Option<Nat>,
    /// Whether the membership is provisional until the node opens its first session. The managers
    /// forget a provisional node that leaves, or that never opens a session. It always is, and
    /// release 0.5 reads this.
    #[serde(default)]
    pub provisional: bool,
    /// VXLAN's UDP port.
    pub data_path_port: u16,
    /// The cluster's gossip port.
    #[serde(default)]
    pub gossip_port: mesh_types::record::GossipPort,
    /// The address range that the node must use for its tasks' gateway interfaces (`gw0`).
    #[serde(default)]
    pub gateway_range: GatewayRange,
    /// The cluster's settings for encrypted networks.
    #[serde(default)]
    pub encryption: Encryption,
    /// The cluster's unlock key, if the node joins as a manager and autolock is on. The node gets
    /// it now so that it never writes its own keys to disk unencrypted.
    #[serde(default)]
    pub unlock_key: Option<UnlockKey>,
}

impl std::fmt::Debug for JoinResponse {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The keys are left out because they are secrets.
        f.debug_struct("JoinResponse")
            .field("node", &self.node)
            .field("number", &self.number)
            .field("role", &self.role)
            .field("managers", &self.managers)
            .finish_non_exhaustive()
    }
}

/// The request of [`Route::Session`](super::Route::Session), which opens a stream of
/// [`NodeUpdate`]s. The caller's certificate identifies the node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct SessionRequest {
    /// The revision of the node's records.
    pub revision: Revision,
    /// The groups of records (cluster-wide, or of one network) that the node has at `revision`.
    pub scopes: BTreeSet<Scope>,
    /// The node's description of itself.
    pub description: NodeDescription,
    /// The node's current addresses.
    #[serde(default)]
    pub place: Option<Place>,
    /// The source address of the call. It is never sent: the server fills it in.
    #[serde(skip)]
    pub seen: Option<IpAddr>,
}

/// The addresses at which a node is reached.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Place {
    /// The node's advertised IP address, with the port on which managers listen.
    pub address: SocketAddr,
    /// The address at which the node receives overlay traffic.
    pub vtep: IpAddr,
}

/// One update in a session. A field that is `None` did not change.
#[derive(Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct NodeUpdate {
    /// The changed records. If none changed, this carries only the new revision, in `delta.to`.
    /// See [`Self::is_bare`].
    pub delta: Delta,
    /// The node's tasks: see [`mesh_types::task::TaskSet`].
    #[serde(skip_serializing_if = "Option::is_none")]
    pub assignments: Option<Vec<TaskAssignment>>,
    /// The ended tasks whose output the receiving node must still keep. This is sent together with
    /// `assignments`.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub ended: BTreeSet<TaskId>,
    /// The tasks that were removed from the node. If this is `Some`, `assignments` holds only the
    /// changed tasks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gone: Option<BTreeSet<TaskId>>,
    /// The managers.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub managers: Option<Vec<ManagerAddress>>,
    /// The trusted roots and the gossip keys.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub keys: Option<ClusterKeys>,
    /// VXLAN's UDP port.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub data_path_port: Option<u16>,
    /// The cluster's settings for encrypted networks.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption: Option<Encryption>,
    /// The manager knows no leader with a quorum, so no tasks are being scheduled or replaced.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub undecided: bool,
    /// The names of all services. The DNS resolver uses them to explain why a name does not
    /// resolve.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub services: Option<ServiceNames>,
    /// The shared images that the node must keep, if it has them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub needed_images: Option<NeededImages>,
}

impl NodeUpdate {
    /// Whether the node keeps its records and scopes, and need not acknowledge the revision.
    #[must_use]
    pub fn is_bare(&self) -> bool {
        self.delta.scopes.is_empty()
    }
}

/// The names of all services in the cluster. They are sent separately, because a node has records
/// only for the services on its own networks.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ServiceNames {
    /// Whether `names` is the complete list. If not, it holds only changes, and the node keeps the
    /// other names that it knows.
    pub whole: bool,
    /// Each service's id and name. The name is `None` if the service was removed.
    pub names: Vec<(ServiceId, Option<String>)>,
}

impl ServiceNames {
    /// Returns the names of the services that may have changed since `sent`, the revision of the
    /// last update to the node. Advances `sent` to the store's revision.
    pub fn since(store: &Store, sent: &mut Option<Revision>) -> Option<Self> {
        let changes = sent.replace(store.revision).and_then(|sent| store.history(sent));
        let is_complete = changes.is_none();
        let service = |(id, _)| if let ObjectId::Service(id) = id { Some(id) } else { None };
        let ids: BTreeSet<ServiceId> = match changes {
            Some(changes) => changes.filter_map(service).collect(),
            None => store.services.keys().copied().collect(),
        };
        let name = |id: ServiceId| {
            let service = store.services.get(&id).filter(|service| !service.removing);
            (id, service.map(|service| service.spec.name.clone()))
        };
        (is_complete || !ids.is_empty())
            .then(|| Self { whole: is_complete, names: ids.into_iter().map(name).collect() })
    }

    /// Applies this update to the names that a node knows. Returns whether they may have changed.
    pub fn apply(self, known: &mut BTreeMap<ServiceId, String>) -> bool {
        let mut changed = self.whole;
        if self.whole {
            known.clear();
        }
        for (id, name) in self.names {
            // A service cannot be renamed, so only additions and removals are changes.
            changed |= match name {
                Some(name) => known.insert(id, name).is_none(),
                None => known.remove(&id).is_some(),
            };
        }
        changed
    }
}

impl std::fmt::Debug for NodeUpdate {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        // The keys are left out because they are secrets.
        f.debug_struct("NodeUpdate")
            .field("delta", &self.delta)
            .field("assignments", &self.assignments)
            .field("managers", &self.managers)
            .field("undecided", &self.undecided)
            .finish_non_exhaustive()
    }
}

/// The request of [`Route::Report`](super::Route::Report). It is also the node's heartbeat.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReportRequest {
    /// The task statuses that have changed.
    pub statuses: Vec<(TaskId, TaskStatus)>,
    /// The revision up to which the node has applied all records to its kernel.
    pub acked: Revision,
    /// The node's description of itself, if it changed.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub description: Option<NodeDescription>,
    /// From a manager to the leader: the nodes that recently reported to that manager.
    #[serde(rename = "heard", default, skip_serializing_if = "Vec::is_empty")]
    pub reporters: Vec<NodeId>,
    /// The nodes whose data path recently answered a probe from the sending node. When a manager
    /// reports to the leader, this covers the probes of all nodes that report to that manager.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub reached: Vec<NodeId>,
    /// The nodes whose data path does not answer the sending node's probes. `None` if the sender is
    /// a manager that forwards other nodes' reports, or runs a release without this field.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub missed: Option<Vec<NodeId>>,
    /// From a manager to the leader: for each node that reports to that manager, the peers that do
    /// not answer the node's probes (its `missed`). Empty lists are omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub missed_by: Vec<(NodeId, Vec<NodeId>)>,
    /// The nodes whose data path answers the sending node's encrypted probes, but not its
    /// unencrypted ones.
    #[serde(rename = "sealed_only", default, skip_serializing_if = "Vec::is_empty")]
    pub encrypted_only: Vec<NodeId>,
    /// From a manager to the leader: for each node that reports to that manager, the peers that
    /// answer only the node's encrypted probes (its `encrypted_only`). Empty lists are omitted.
    #[serde(rename = "sealed_only_by", default, skip_serializing_if = "Vec::is_empty")]
    pub encrypted_only_by: Vec<(NodeId, Vec<NodeId>)>,
    /// The nodes whose data path answers the sending node's unencrypted probes, but not its
    /// encrypted ones. They are also listed in `missed`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clear_only: Vec<NodeId>,
    /// From a manager to the leader: for each node that reports to that manager, the peers that
    /// answer only the node's unencrypted probes (its `clear_only`). Empty lists are omitted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub clear_only_by: Vec<(NodeId, Vec<NodeId>)>,
    /// From a manager to the leader: for each node that reports to that manager, the revision that
    /// the node has applied to its kernel.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub acks: Vec<(NodeId, Revision)>,
    /// The extra round-trip time of heartbeats, compared with a LAN, in milliseconds. Zeros are
    /// omitted.
    ///
    /// A node reports its own value. A manager sends the leader a value for each node in `heard`,
    /// which covers both hops: node to manager, and manager to leader.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub distances_ms: Vec<(NodeId, u32)>,
    /// A random number that the sending daemon drew at its start. It reveals two machines that run
    /// as the same node: see [`mesh_control::clones`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub daemon: Option<u64>,
    /// Set if this stands for the last whole heartbeat of the same `daemon`, but for `acked`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub same: bool,
    /// The feature level that the sending node's release supports. The leader needs it from every
    /// manager before it raises the cluster's level.
    #[serde(default)]
    pub level: Level,
}

/// The answer to a [`ReportRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct ReportResponse {
    /// The manager's revision.
    pub revision: Revision,
    /// The feature level that all managers support. It determines which fields of the node's
    /// description the store keeps.
    #[serde(default)]
    pub level: Level,
    /// Whether the manager has kept this heartbeat: see [`ReportRequest::same`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub kept: bool,
    /// Whether the next heartbeat may take [`mesh_control::timing::METERED_HEARTBEAT`].
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub slow: bool,
    /// Whether the node should send its description again.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub describe: bool,
    /// The manager's clock, ms since the epoch.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub now_ms: Option<u64>,
}

/// One counter of a node's data plane, summed over CPUs.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CounterValue {
    /// The counter's name in snake case. For a drop counter, this is the drop reason.
    pub name: String,
    /// The number of packets or events since the maps were created.
    pub value: u64,
    /// Whether it counts dropped packets.
    pub is_drop: bool,
}

/// Announces that the caller leaves the cluster.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub struct LeaveRequest(());

/// Asks a node where its managers are.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub struct ManagersRequest(());

/// Asks for a node's counters, or with a revision for its held ports at that revision.
#[derive(Debug, Serialize)]
#[serde(transparent)]
pub struct StatsRequest(pub Option<Revision>);

/// The answer to a [`StatsRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StatsResponse {
    /// All counters.
    pub counters: Vec<CounterValue>,
    /// The revision that the node has applied to its kernel.
    #[serde(default)]
    pub applied: Option<Revision>,
    /// The published ports that another program on the host had already bound. Maps a port, such as
    /// `22/tcp`, to that program's name.
    #[serde(default)]
    pub held_ports: BTreeMap<String, String>,
    /// The services whose ports do not fit into the node's maps, each with the reason.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub without_room: Vec<(ServiceId, String)>,
}

/// The first message of [`Route::Exec`](super::Route::Exec).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExecRequest {
    /// The task in which to run the command.
    pub task: TaskId,
    /// The command and its arguments.
    pub argv: Vec<String>,
    /// Additional environment variables, as `NAME=value`.
    pub env: Vec<String>,
    /// The working directory. `None` means the task's working directory.
    pub dir: Option<String>,
    /// The user to run as. `None` means the task's user.
    pub user: Option<String>,
    /// Allocates a terminal of this size (columns, rows).
    pub tty: Option<(u16, u16)>,
    /// Whether stdin is connected.
    pub stdin: bool,
    /// Whether the caller can read [`ExecOutput::Error`]. Release 0.5 reads this.
    #[serde(default)]
    pub causes: bool,
}

/// A message to a running command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecInput {
    /// Bytes for stdin.
    Stdin(Bytes),
    /// The end of stdin.
    StdinEnd,
    /// The terminal's new size (columns, rows).
    Resize(u16, u16),
    /// A signal, by number.
    Signal(i32),
}

/// A message from a running command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum ExecOutput {
    /// The command has started.
    Started,
    /// Bytes of stdout, or of the terminal if there is one.
    Stdout(Bytes),
    /// Bytes of stderr.
    Stderr(Bytes),
    /// The command's exit code, which is 128 + n after signal n. This is the last message.
    Exit(i32),
    /// The command did not start, or its node lost track of it. This is the last message.
    Failed(String),
    /// The command did not start, or its node lost track of it. Unlike `Failed`, this has a
    /// machine-readable cause. It is sent only to a caller that sets [`ExecRequest::causes`].
    Error(mesh_types::Failure),
}

/// The request of [`Route::Renew`](super::Route::Renew). The caller's certificate identifies the
/// node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewRequest {
    /// The new public key, as a DER-encoded SubjectPublicKeyInfo.
    pub public_key: Bytes,
    /// The voter number that the node's raft files belong to. `None` if it has no raft files.
    pub voter: Option<NodeNumber>,
    /// A signing request (PEM) for the new key, in case the cluster has an external CA.
    #[serde(default)]
    pub csr: Option<String>,
}

/// The answer to a [`RenewRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RenewResponse {
    /// The role in the new certificate.
    pub role: Role,
    /// The node's raft voter number.
    pub voter: NodeNumber,
    /// The certificate, PEM.
    pub cert_pem: String,
    /// The cluster's unlock key, if the new role is manager and autolock is on. The node gets it
    /// now so that it never writes its new keys to disk unencrypted.
    #[serde(default)]
    pub unlock_key: Option<UnlockKey>,
}

/// The request of [`Route::TakeOver`](super::Route::TakeOver).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOverRequest {
    /// The floating addresses that the caller now holds.
    pub addresses: BTreeSet<IpAddr>,
}

/// The response of [`Route::TakeOver`](super::Route::TakeOver).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeOverResponse {
    /// The connections to those addresses whose backends are on the called node.
    pub connections: Vec<Connection>,
}

/// The request of [`Route::RoutedCopy`](super::Route::RoutedCopy).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CopyRequest {
    /// Asks for all connections to some addresses.
    All {
        /// The routed addresses.
        addresses: BTreeSet<IpAddr>,
        /// The nodes that have failed or are about to go. Replies that would leave through one of
        /// them go through the caller from now on, unless that is among them.
        departing: BTreeSet<NodeNumber>,
    },
    /// Asks for single connections.
    Only(Vec<Ends>),
}

/// The request of [`Route::RoutedResets`](super::Route::RoutedResets).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WithheldResets {
    /// The resets of the caller's backends, for clients that enter by the called node.
    pub resets: Vec<WithheldReset>,
}

/// The request of [`Route::Outgoing`](super::Route::Outgoing).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingClaim {
    /// The floating addresses that the caller holds. They replace those of its last claim.
    pub addresses: BTreeSet<IpAddr>,
}

/// The request of [`Route::OutgoingTask`](super::Route::OutgoingTask).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutgoingTask {
    /// The outgoing address that the called node holds.
    pub address: IpAddr,
    /// The task's interface on the ingress network.
    pub endpoint: EndpointId,
}

/// The request of [`Route::RoutedCover`](super::Route::RoutedCover).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CoverRequest {
    /// The routed addresses that the caller would rather not announce.
    pub addresses: BTreeSet<IpAddr>,
}

/// The response of [`Route::RoutedCover`](super::Route::RoutedCover).
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CoverResponse {
    /// Those that the called node is fit for and announces, or knows to have no lease.
    pub addresses: BTreeSet<IpAddr>,
    /// Its rank for the others that it announces and can serve. A lower one is fitter.
    #[serde(default)]
    pub ranks: BTreeMap<IpAddr, u8>,
}

/// The request of [`Route::Neighbour`](super::Route::Neighbour).
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourRequest {
    /// Whether this call was triggered by a call in the opposite direction. When node A tries B's
    /// private address, B calls A back with this flag set, to test that both directions work.
    pub reverse: bool,
}

/// The answer to a [`NeighbourRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct NeighbourResponse {
    /// Whether the call came from the caller's private address, and the called node can reach that
    /// address too.
    pub near: bool,
}

/// The request of [`Route::Volume`](super::Route::Volume).
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeRequest {
    /// The volume's name.
    pub name: String,
}

/// The answer to a [`VolumeRequest`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VolumeResponse {
    /// Whether the node has that volume.
    pub exists: bool,
}

/// The request of [`Route::Recovery`](super::Route::Recovery). Sending the default value only asks
/// for the node's [`RecoveryResponse`], and changes nothing on the node.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RecoveryRequest {
    /// The first revision after the recovery.
    pub revision: Revision,
    /// The managers of the recovered cluster. A node whose records are older than `revision`
    /// switches to them.
    pub managers: Vec<ManagerAddress>,
    /// In the answer to [`Route::Managers`](super::Route::Managers): a digest of each name in
    /// the zone with its meaning.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name_digests: Option<BTreeSet<u64>>,
    /// In that answer too: raft's voters, if the node is one of them and is part of no quorum.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leaderless_among: Option<BTreeSet<NodeNumber>>,
}

/// The answer to a [`RecoveryRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecoveryResponse {
    /// The highest revision and ids that the node has seen. The recovered cluster continues above
    /// them, so that none is reused.
    pub seen: Marks,
    /// The manager with which the node has its session, if that manager has a quorum.
    pub managed_by: Option<SocketAddr>,
}

/// The request of [`Route::Attachments`](super::Route::Attachments). The caller's certificate
/// identifies the node that owns the attachments.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum AttachmentsRequest {
    /// Creates or updates an attachment. The response contains it.
    Set {
        /// The attachment's id.
        id: TaskId,
        /// The complete desired spec.
        spec: Box<AttachmentSpec>,
    },
    /// Removes an attachment.
    End {
        /// The attachment's id.
        id: TaskId,
    },
    /// Lists all attachments of the node.
    List,
    /// Checks whether another attachment could be created.
    Ready {
        /// The name of the network to attach to.
        network: String,
        /// The service whose VIP the attachment would serve.
        #[serde(default)]
        service: Option<String>,
    },
    /// Asks whether a port may be published on a single host address, which is always so. A node
    /// of the last release asks before it sends such a port.
    MayBind,
}

/// The answer to an [`AttachmentsRequest`], or the store's reason for rejecting it.
pub type AttachmentsResponse = Result<Vec<Attachment>, Rejection>;

/// The request of [`Route::Secrets`](super::Route::Secrets). The caller's certificate identifies
/// the node.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretRequest {
    /// The caller's task that needs the secret or config.
    pub task: TaskId,
    /// The secret or config, which the task must refer to.
    #[serde(rename = "payload")]
    pub secret: SecretId,
    /// The byte offset to read from.
    pub from: usize,
}

/// The answer to a [`SecretRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum SecretResponse {
    /// The data at the requested offset.
    Part(SecretChunk),
    /// The secret or config was removed from the cluster.
    Removed,
    /// The secret's driver has not answered yet. The caller should retry.
    Pending(String),
    /// The secret's driver returned no value.
    Failed(String),
}

/// A chunk of a secret or config. It is small enough for a slow link to carry in a few seconds,
/// alongside other calls.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SecretChunk {
    /// The chunk's bytes.
    pub data: Sensitive,
    /// The number of bytes that follow this chunk.
    pub left: usize,
    /// Whether the secret or config is a template.
    pub template: bool,
}
