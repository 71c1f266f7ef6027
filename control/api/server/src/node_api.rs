//! The interface between the HTTP API and the rest of the daemon. Tests implement it on a plain
//! store, without raft.

pub mod attachments;
pub mod containers;
pub mod events;
mod exec;
pub mod networks;
mod question;
pub mod standalone;
pub(crate) mod trail;
pub mod users;
pub mod volumes;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use async_trait::async_trait;
use bytes::Bytes;
use mesh_control::{
    command::{Command, Outcome},
    model::{
        Availability, CaRotation, Cluster, ClusterSpec, ExternalCa, ImageFacts, Role, UnlockKey,
    },
    store::Store,
    warnings::NodeWarning,
};
use mesh_image::{Registry, Store as Images};
use mesh_types::{
    ClusterId, NodeId, NodeNumber, Revision, ServiceId, TaskId,
    audit::{AuditPage, AuditRequest},
    doctor::{DoctorRequest, DoctorResponse},
    load::LoadsResponse,
    nat::Nat,
    output::{LogsOutput, LogsRequest},
    path::{PathsRequest, PathsResponse},
    secret::Sensitive,
    spec::Labels,
    task_socket::SocketRequest,
    trace::{TraceRequest, TraceResponse},
    traffic_report::{ConnectionBatch, ConnectionsRequest, TrafficReport, TrafficRequest},
    usage::{UsageRequest, UsageResponse},
};
use mesh_volume::Volumes;
use tokio::sync::mpsc;

use self::{
    attachments::Attachments,
    containers::Containers,
    events::{Feed, LocalEvents},
    networks::Networks,
    trail::Trail,
    users::Issuer,
    volumes::{Pipe, PipeTo},
};
pub use self::{
    exec::{ExecInput, ExecOutput, ExecRequest, ExecSession, TerminalSize},
    question::{Answer, Question},
};
use super::error::ApiError;

/// A live stream of the connections that a node sees. It ends if the node becomes unreachable, and
/// dropping it unsubscribes.
pub type ConnectionStream = futures::stream::BoxStream<'static, ConnectionBatch>;

/// The operations that the handlers need from the node.
#[async_trait]
pub trait NodeApi: Send + Sync + 'static {
    /// This node and its membership. Never blocks and never fails.
    fn local(&self) -> LocalState;

    /// The client for image registries.
    fn registry(&self) -> &Registry;

    /// The containers of this node; `None` if it cannot run any.
    fn containers(&self) -> Option<Arc<dyn Containers>>;

    /// The networks of this node; `None` if it cannot run containers.
    fn networks(&self) -> Option<Arc<dyn Networks>> {
        None
    }

    /// The interface through which other container runtimes attach their network namespaces to
    /// overlays on this node.
    ///
    /// # Errors
    /// [`ApiError::not_in_swarm`].
    fn attachments(&self) -> Result<Arc<dyn Attachments>, ApiError>;

    /// Signs users' certificates; `None` if this node cannot.
    fn issuer(&self) -> Option<&dyn Issuer> {
        None
    }

    /// The proxies through which this node reaches a login provider.
    fn proxies(&self) -> mesh_image::Proxies {
        mesh_image::Proxies::default()
    }

    /// Whether this node runs BuildKit for buildx.
    fn runs_buildkit(&self) -> bool {
        true
    }

    /// The audit trail of this node; `None` if it keeps none.
    fn audit(&self) -> Option<&Trail> {
        None
    }

    /// The volumes of this node.
    fn volumes(&self) -> &Volumes;

    /// The images of this node.
    fn images(&self) -> &Images;

    /// The leader and the voters; `None` on workers, outside a cluster, and while no leader has a
    /// quorum.
    fn leadership(&self) -> Option<Leadership>;

    /// Like [`NodeApi::leadership`], but probes the other managers now: only those that respond
    /// count as reachable. The call takes a moment if a manager does not respond.
    async fn probe_managers(&self) -> Option<Leadership> {
        self.leadership()
    }

    /// Waits until [`NodeApi::read`] shows every change that any manager acknowledged before this
    /// call. Returns at once on a node that is not a manager.
    ///
    /// # Errors
    /// [`ApiError::no_leader`]: without a quorum this node cannot know what the others
    /// acknowledged.
    async fn catch_up(&self) -> Result<(), ApiError>;

    /// Prepares a rotation to the root certificate `root`, and checks that nodes would get working
    /// certificates. Returns `None` if `root` already signs the cluster's certificates.
    ///
    /// `external` lists the CA servers that sign in place of the managers. They take part in the
    /// check. A server is removed from the list unless it signs with `root`, or with an older root
    /// that is still in use.
    ///
    /// # Errors
    /// 400 if nodes would not get working certificates.
    async fn next_root(
        &self,
        cluster: &Cluster,
        root: NextRoot,
        external: &mut Vec<ExternalCa>,
    ) -> Result<Option<CaRotation>, ApiError>;

    /// Changes the cluster's unlock key. Returns once this manager's state on disk is encrypted
    /// with the new key.
    ///
    /// # Errors
    /// Those of [`NodeApi::propose`]; 500 if the disk fails.
    async fn set_unlock_key(&self, key: Option<UnlockKey>) -> Result<(), ApiError>;

    /// Decrypts the keys of a locked manager.
    ///
    /// # Errors
    /// [`ApiError::not_locked`], [`ApiError::invalid_unlock_key`].
    async fn unlock(&self, key: UnlockKey) -> Result<(), ApiError>;

    /// Returns this manager's copy of the store as a backup file.
    ///
    /// # Errors
    /// Those of [`NodeApi::recall`].
    async fn backup(&self) -> Result<Vec<u8>, ApiError>;

    /// Restores a backup. This node takes over the identity of the manager that made the backup,
    /// and becomes the cluster's only manager.
    ///
    /// # Errors
    /// [`ApiError::already_in_swarm`]; 400 for a bad file, 401 without the right key, 409 while the
    /// cluster has working managers.
    async fn restore(&self, request: RestoreRequest) -> Result<NodeId, ApiError>;

    /// Calls `f` at most once with this node's copy of the store.
    ///
    /// # Errors
    /// [`ApiError::not_in_swarm`], [`ApiError::worker`], [`ApiError::no_leader`].
    fn read(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError>;

    /// Like [`NodeApi::read`], but also works without a quorum, so the store may be stale. Commands
    /// that diagnose or repair a lost quorum need this.
    ///
    /// # Errors
    /// [`ApiError::not_in_swarm`], [`ApiError::worker`].
    fn recall(&self, f: &mut dyn FnMut(&Store)) -> Result<(), ApiError>;

    /// The voting managers, as last known to this node. The list is empty outside a cluster.
    fn managers(&self) -> Vec<KnownManager>;

    /// Proposes a command; a follower forwards it to the leader. Returns once [`NodeApi::read`]
    /// shows the result, so a client reads its own writes.
    ///
    /// # Errors
    /// `ApiError::from(Rejection)`, and those of [`NodeApi::read`].
    async fn propose(&self, command: Command) -> Result<Outcome, ApiError>;

    /// 128 random bits for an id or a secret.
    fn fresh_id(&self) -> u128;

    /// Creates a cluster with this node as its only member.
    ///
    /// # Errors
    /// [`ApiError::already_in_swarm`]; `bad_request` if an address does not belong to this host.
    async fn init(&self, request: InitRequest) -> Result<NodeId, ApiError>;

    /// Joins a cluster. Returns when the node is a member.
    ///
    /// # Errors
    /// [`ApiError::already_in_swarm`]; [`ApiError::invalid_token`]; 500 when no manager answered.
    async fn join(&self, request: JoinRequest) -> Result<(), ApiError>;

    /// Leaves the cluster and deletes this node's state about it.
    ///
    /// # Errors
    /// [`ApiError::not_part_of_swarm`]; without `force` on a manager
    /// [`ApiError::leave_as_manager`].
    async fn leave(&self, force: bool) -> Result<(), ApiError>;

    /// The current join tokens.
    ///
    /// # Errors
    /// Those of [`NodeApi::read`].
    fn join_tokens(&self) -> Result<JoinTokens, ApiError>;

    /// Runs a command inside a task's namespaces, on whichever node the task is.
    ///
    /// # Errors
    /// 404 if there is no such task, 409 if it does not run, 400 if the command cannot be started,
    /// 503 if its node does not answer.
    async fn task_exec(&self, task: TaskId, request: ExecRequest) -> Result<ExecSession, ApiError>;

    /// Opens a socket in a task of `node`. A failure on that node is reported through the session.
    ///
    /// # Errors
    /// 429 if too many are open, 503 if it does not answer.
    async fn task_socket(
        &self,
        _node: NodeId,
        _request: SocketRequest,
    ) -> Result<ExecSession, ApiError> {
        Err(ApiError::not_implemented("a socket in a task"))
    }

    /// The cluster's events.
    ///
    /// # Errors
    /// [`ApiError::not_in_swarm`], [`ApiError::worker`].
    fn events(&self) -> Result<Feed, ApiError>;

    /// This node's events.
    fn local_events(&self) -> Arc<LocalEvents>;

    /// The daemon's current metrics, in the text format of [`mesh_metrics`].
    async fn metrics(&self) -> String;

    /// Sends a query to a node, or to this node if `node` is `None`. The answer is written to a
    /// field of the `Question`. Methods such as [`NodeApi::task_logs`] are typed wrappers of this
    /// call.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn ask(&self, _node: Option<NodeId>, _question: Question<'_>) -> Result<(), ApiError> {
        Ok(())
    }

    /// Streams the output of tasks on a node. The channel closes when the output ends. Dropping the
    /// receiver cancels the stream.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn task_logs(
        &self,
        node: NodeId,
        request: LogsRequest,
    ) -> Result<mpsc::Receiver<LogsOutput>, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Logs(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// The resource usage of a node's tasks.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn task_usage(
        &self,
        node: NodeId,
        request: UsageRequest,
    ) -> Result<UsageResponse, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Usage(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Whether a node has a volume of this name.
    ///
    /// # Errors
    /// The node does not answer.
    async fn has_volume(&self, node: NodeId, name: &str) -> Result<bool, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Volume(name, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Connects to another node's volumes.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn volume_pipe(&self, _to: PipeTo) -> Result<Pipe, ApiError> {
        Err(question::unsupported())
    }

    /// Has a manager run [`crate::volume_copies::answer_node`] for this node.
    ///
    /// # Errors
    /// 503 if no manager answers.
    async fn ask_about_volumes(&self, _query: Bytes) -> Result<Bytes, ApiError> {
        Err(question::unsupported())
    }

    /// The flows that a node has balanced to the backends of a service.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn loads(&self, node: NodeId, service: ServiceId) -> Result<LoadsResponse, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Loads(service, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Returns a node's connection counts by source and destination.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn traffic(
        &self,
        node: NodeId,
        request: &TrafficRequest,
    ) -> Result<TrafficReport, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Traffic(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Streams the connections that a node sees from now on.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn connections(
        &self,
        node: NodeId,
        request: &ConnectionsRequest,
    ) -> Result<ConnectionStream, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Connections(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Reads records of another node's audit trail.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn audit_page(
        &self,
        node: NodeId,
        request: &AuditRequest,
    ) -> Result<AuditPage, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Audit(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Describes a node's image with this name or id, if it has one.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn image_facts(&self, node: NodeId, image: &str) -> Result<Option<ImageFacts>, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Image(image, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Runs one step of a packet trace (`meshctl trace`) on a node.
    ///
    /// # Errors
    /// The node does not answer, or failed. The message does not name the node.
    async fn trace(&self, node: NodeId, request: TraceRequest) -> Result<TraceResponse, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Trace(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// The data plane's counters on a node. `None` means this node.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn node_stats(&self, node: Option<NodeId>) -> Result<NodeStats, ApiError> {
        let mut answer = None;
        self.ask(node, Question::Stats(&mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Like [`NodeApi::node_stats`], but the node first waits a short time for the revision
    /// `since`, and may leave out the counters.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn held_ports(&self, node: NodeId, since: Revision) -> Result<NodeStats, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::HeldPorts(since, &mut answer)).await?;
        match answer {
            Some(stats) => Ok(stats),
            None => self.node_stats(Some(node)).await,
        }
    }

    /// The state of the encrypted paths from a node to its peers. `None` means this node. With
    /// `probe` each path is probed, which takes a while.
    ///
    /// # Errors
    /// 404 if there is no such node, 503 if it does not answer.
    async fn paths(&self, node: Option<NodeId>, probe: bool) -> Result<PathsResponse, ApiError> {
        let mut answer = None;
        self.ask(node, Question::Paths(PathsRequest { probe }, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }

    /// Runs diagnostic checks on a node. Only a manager may run them on another node.
    async fn doctor(
        &self,
        node: NodeId,
        request: DoctorRequest,
    ) -> Result<DoctorResponse, ApiError> {
        let mut answer = None;
        self.ask(Some(node), Question::Doctor(request, &mut answer)).await?;
        answer.ok_or_else(question::unsupported)
    }
}

/// The state of this node.
#[derive(Debug, Clone)]
pub struct LocalState {
    /// The machine and the daemon.
    pub engine: EngineFacts,
    /// The node's cluster membership.
    pub swarm: SwarmState,
}

/// Facts about the machine and the daemon.
#[derive(Debug, Clone, Default)]
pub struct EngineFacts {
    /// The node's name: the host name, unless the daemon was configured with another.
    pub hostname: String,
    /// The daemon's version. In a packaged build it names the commit.
    pub version: String,
    /// `uname -r`.
    pub kernel: String,
    /// `PRETTY_NAME` of os-release.
    pub operating_system: String,
    /// `VERSION_ID` of os-release.
    pub os_version: String,
    /// `uname -m`.
    pub architecture: String,
    /// The number of CPUs.
    pub cpus: usize,
    /// Memory in bytes.
    pub memory_bytes: u64,
    /// The state directory.
    pub state_dir: String,
    /// Advice to the operator about this machine.
    pub advice: Vec<String>,
    /// The name of IPVS's network namespace, if IPVS balances published ports.
    pub ipvs_netns: Option<String>,
    /// The node's current warnings, apart from those in `advice`.
    pub warnings: Vec<NodeWarning>,
    /// The kernel features that confine containers, as `docker info` lists them, such as
    /// `name=apparmor`.
    pub security: Vec<String>,
    /// Whether the node can enforce each kind of task limit: CPU time, memory and process count, in
    /// that order.
    pub can_limit: [bool; 3],
    /// Whether containers can be bound to CPUs.
    pub has_cpusets: bool,
    /// The cgroup version that enforces the resource limits of tasks.
    pub cgroup_version: u32,
    /// The defaults for a cluster that this node creates.
    pub cluster: ClusterSpec,
    /// Labels of the machine.
    pub labels: Labels,
    /// The default log driver.
    pub log_driver: String,
    /// Mirrors that are tried before docker.io.
    pub registry_mirrors: Vec<String>,
    /// Registries that need no valid certificate: host names, or networks in CIDR notation.
    pub insecure_registries: Vec<String>,
    /// The proxy for registries over HTTP, with its user name and password masked.
    pub http_proxy: String,
    /// The proxy for registries over HTTPS, with its user name and password masked.
    pub https_proxy: String,
    /// The hosts that are reached without a proxy.
    pub no_proxy: String,
}

/// Whether this node is in a cluster.
#[derive(Debug, Clone)]
pub enum SwarmState {
    /// The node is in no cluster.
    Inactive,
    /// A join is in progress.
    Pending,
    /// A manager that waits for its unlock key.
    Locked,
    /// The node is in a cluster.
    Active(Membership),
    /// The node belongs to a cluster, but the daemon could not resume its membership. Holds the
    /// reason.
    Error(String),
    /// The cluster has removed this node. The text tells the operator what to do.
    Removed(String),
}

/// Membership in a cluster.
#[derive(Debug, Clone)]
pub struct Membership {
    /// This node's id.
    pub node: NodeId,
    /// This node's number.
    pub number: NodeNumber,
    /// The cluster.
    pub cluster: ClusterId,
    /// This node's role.
    pub role: Role,
    /// The advertised address.
    pub address: IpAddr,
    /// The node's private addresses, if it is behind NAT.
    pub nat: Option<Nat>,
    /// The managers that this node knows, including itself if it is a manager.
    pub managers: Vec<(NodeId, SocketAddr)>,
}

/// A manager, as last known to a node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KnownManager {
    /// The manager's node id.
    pub node: NodeId,
    /// The manager's name, or its id if the name is not known.
    pub name: String,
    /// Where other nodes reach it.
    pub address: SocketAddr,
    /// Whether it answers this node now.
    pub answers: bool,
}

/// The leader and the voters of the raft group.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Leadership {
    /// The managers that vote. A manager that has left, or was just admitted, does not vote.
    pub voters: BTreeSet<NodeNumber>,
    /// How many votes make a quorum. A manager that was removed from the cluster still counts as a
    /// voter for this, until it has also left the raft group.
    pub quorum: usize,
    /// The leader.
    pub leader: NodeNumber,
    /// Managers that answer, as far as this node can tell. The leader is among them, unless it
    /// has just failed to answer [`NodeApi::probe_managers`].
    pub reachable: BTreeSet<NodeNumber>,
}

/// An address of a node, as the user gave it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NodeAddress {
    /// An IP address of this host. An advertised address may instead be a public one that NAT maps
    /// to this host.
    Ip(IpAddr),
    /// The address of the network interface with this name.
    Link(String),
}

/// The addresses that a node uses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Addresses {
    /// Where the node listens for other nodes; `None` means all its addresses.
    pub listen: Option<NodeAddress>,
    /// The managers' port.
    pub port: u16,
    /// The advertised address. With `None`, the node uses the first of these that exists: the
    /// address in the daemon's configuration, the listen address, or the host's only address.
    pub advertise: Option<NodeAddress>,
    /// The address of the tunnel endpoint. With `None`, the node uses the address in the daemon's
    /// configuration, or else the advertised address.
    pub data_path: Option<NodeAddress>,
}

/// See [`NodeApi::init`].
#[derive(Debug, Clone)]
pub struct InitRequest {
    /// The node's addresses.
    pub addresses: Addresses,
    /// Whether the first node takes tasks.
    pub availability: Availability,
    /// Whether the client set `availability`. If not, a request with `force_new` keeps the node's
    /// current availability.
    pub availability_given: bool,
    /// The operator's settings, with defaults filled in.
    pub spec: ClusterSpec,
    /// `--force-new-cluster`: keep the existing cluster's state, and make this node its only
    /// manager.
    pub force_new: bool,
    /// Turn autolock on.
    pub autolock: bool,
    /// The root certificate. With `None`, a new one is generated.
    pub root: Option<OwnRoot>,
}

/// Which root certificate is to sign the nodes' certificates after a cluster update.
#[derive(Debug, Clone)]
pub enum NextRoot {
    /// The current root.
    Same,
    /// A root that the manager generates.
    New,
    /// A root that the operator supplied.
    Own(OwnRoot),
}

/// A root certificate and its key as the operator supplied them, not validated yet.
#[derive(Debug, Clone)]
pub struct OwnRoot {
    /// The certificate in PEM.
    pub cert: String,
    /// The key in PEM; empty if only an external CA has it.
    pub key: Sensitive,
}

/// See [`NodeApi::restore`].
#[derive(Debug, Clone)]
pub struct RestoreRequest {
    /// The node's addresses.
    pub addresses: Addresses,
    /// Whether the node takes tasks.
    pub availability: Availability,
    /// Whether the client named an availability. If not, the one in the backup applies.
    pub availability_given: bool,
    /// The unlock key. It is needed if the cluster had autolock on when the backup was made.
    pub unlock_key: Option<UnlockKey>,
    /// The file that [`NodeApi::backup`] returned.
    pub backup: Sensitive,
}

/// See [`NodeApi::join`].
#[derive(Debug, Clone)]
pub struct JoinRequest {
    /// Managers to try, at least one, as `host` or `host:port`.
    pub remotes: Vec<String>,
    /// The join token.
    pub token: String,
    /// The node's addresses.
    pub addresses: Addresses,
    /// Whether the node takes tasks.
    pub availability: Availability,
}

/// The two join tokens in their `SWMTKN-1-` form.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinTokens {
    /// Admits workers.
    pub worker: String,
    /// Admits managers.
    pub manager: String,
}

/// A node's counters.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NodeStats {
    /// The node's id.
    pub node: NodeId,
    /// The node's name.
    pub hostname: String,
    /// The counters, sorted by name.
    pub counters: Vec<Counter>,
    /// The revision that the node's kernel has applied.
    pub applied: Option<Revision>,
    /// The published ports that host programs already use. Maps a port, such as `22/tcp`, to the
    /// program.
    pub held_ports: BTreeMap<String, String>,
    /// The services whose ports do not fit into the node's maps, each with the reason.
    pub without_room: Vec<(ServiceId, String)>,
}

/// One counter of the data plane, summed over CPUs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Counter {
    /// A name in snake case. A drop counter is named after the reason for the drop.
    pub name: String,
    /// The number of packets or events that were counted since the BPF programs were loaded.
    pub value: u64,
    /// Whether it counts dropped packets.
    pub is_drop: bool,
}
