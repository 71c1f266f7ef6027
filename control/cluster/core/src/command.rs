//! Commands: the only way to change the store.

mod rejection;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
};

use mesh_types::{
    ClusterId, Epoch, LockId, NetworkId, NodeId, NodeNumber, Revision, SecretId, ServiceId, TaskId,
    TokenId, UserId,
    secret::SecretKind,
    spec::{Labels, NetworkSpec, ServiceSpec},
    task::{TaskState, TaskStatus},
};
use serde::{Deserialize, Serialize};

pub use self::rejection::Rejection;
use crate::{
    level::Level,
    model::{
        AttachmentSpec, CaRotation, CanaryDecision, ClusterSpec, HomeKey, Login, LoginProvider,
        Moves, NodeDescription, NodeSpec, NodeStatus, Rights, Role, RootId, ScalingStep,
        SecretSpec, TemporaryToken, UnlockKey, UpdateState, UsedToken, UserCertificate, VolumeLock,
    },
};

/// One entry of the raft log. It is applied completely or, if it is rejected, not at all.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Proposal {
    /// The proposer's clock, ms since the Unix epoch.
    pub now_ms: u64,
    pub command: Command,
}

/// A change to the store. [`crate::level`] explains how to add a command or a field.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Command {
    /// Creates the cluster, its ingress network and its first manager.
    Init(Box<InitCluster>),
    /// Admits a node whose token and key were checked.
    AddNode(Box<NewNode>),
    /// The operator's changes to a node.
    UpdateNode {
        id: NodeId,
        /// The node's version when the operator read it.
        version: Revision,
        /// The whole new spec.
        spec: NodeSpec,
    },
    /// Changes a worker's address.
    MoveNode {
        id: NodeId,
        /// The node's advertised address, with the port on which it listens when it is a manager.
        address: SocketAddr,
        /// The address of the node's tunnel endpoint.
        vtep: IpAddr,
    },
    /// Records changes to the nodes' statuses and descriptions, as the leader observed them.
    ReportNodes(Vec<NodeReport>),
    /// Removes a node. Its tasks are orphaned and their leases are released.
    RemoveNode {
        id: NodeId,
        /// Removes the node even if it is not down, or is a manager.
        force: bool,
    },
    /// Creates a network.
    CreateNetwork {
        /// A fresh id.
        id: NetworkId,
        spec: NetworkSpec,
    },
    /// Removes a network that nothing uses.
    RemoveNetwork { id: NetworkId },
    /// Makes every pair of nodes that shares an encrypted network negotiate new keys.
    RotateKeys {
        /// `None` selects all encrypted networks.
        network: Option<NetworkId>,
    },
    /// Creates a service.
    CreateService {
        /// A fresh id.
        id: ServiceId,
        spec: Box<ServiceSpec>,
    },
    /// Changes a service.
    UpdateService {
        id: ServiceId,
        /// The service's version when the user read it.
        version: Revision,
        /// The whole new spec.
        spec: Box<ServiceSpec>,
    },
    /// Restores the service's previous spec. Its tasks are replaced according to the rollback
    /// policy.
    RollBackService {
        id: ServiceId,
        /// The service's version when the user read it.
        version: Revision,
    },
    /// Removes a service and its tasks.
    RemoveService { id: ServiceId },
    /// A decision of the autoscaler. It is skipped if the service has changed since `version`.
    Autoscale { service: ServiceId, version: Revision, step: ScalingStep },
    /// Starts to move a service's tasks to other nodes. It has no effect while earlier moves of
    /// that service are in progress.
    Rebalance { service: ServiceId, moves: Moves },
    /// The leader's decisions, as one transaction. A change is skipped if its task is gone or is
    /// already in a later state, so a decision based on stale data does no harm.
    ChangeTasks(Vec<TaskChange>),
    /// A node's reports about its tasks. A report is dropped as stale if the stored task has
    /// already reached a later state.
    ReportTasks {
        /// The node that sent the reports. Reports about other nodes' tasks are dropped.
        node: NodeId,
        statuses: Vec<(TaskId, TaskStatus)>,
    },
    /// A [`Self::ReportTasks`] for each of these nodes.
    ReportManyTasks(Vec<(NodeId, Vec<(TaskId, TaskStatus)>)>),
    /// The operator's changes to the cluster's settings.
    UpdateCluster {
        /// The cluster's version when the operator read it.
        version: Revision,
        /// All settings. The address pools, subnet length and data path port cannot change.
        spec: Box<ClusterSpec>,
    },
    /// Replaces the secret of a role's permanent join token, and revokes the role's other tokens.
    RotateToken {
        role: Role,
        /// A fresh secret.
        secret: [u8; 16],
    },
    /// Adds a join token that expires.
    CreateJoinToken { id: TokenId, token: TemporaryToken },
    /// Like [`Self::AddNode`], but spends one use of an expiring join token.
    RedeemJoinToken { id: TokenId, node: Box<NewNode> },
    /// Removes an expiring join token.
    RevokeJoinToken { id: TokenId },
    /// Marks the join tokens that have expired, so that no clock that is behind revives them.
    ExpireJoinTokens,
    /// Gives a new voter number to the manager that has this one, because it lost part of its log.
    /// Does nothing if no manager has the number.
    RenumberVoter { voter: NodeNumber },
    /// Starts a rotation of the root certificate, replacing any rotation in progress.
    RotateCa {
        /// How many rotations have been requested, including this one.
        forced: u64,
        /// The new root certificate. Its `started_ms` is set when the command is applied.
        rotation: Box<CaRotation>,
    },
    /// Drops the old root certificate, provided that all nodes trust the new root and have a
    /// certificate from it.
    FinishCaRotation {
        /// The id of the new root certificate.
        id: RootId,
    },
    /// Starts a rotation of the gossip key, unless one is in progress.
    RotateGossipKey {
        /// A fresh key.
        key: [u8; 32],
    },
    /// Advances the rotation of the gossip key, if all nodes have completed the previous step.
    AdvanceGossipKey {
        /// The generation of the gossip key that is being replaced.
        epoch: Epoch,
        /// Whether the new key was already in use when the leader proposed this step. The command
        /// is ignored if that has changed, so a repeated command cannot skip a step.
        in_use: bool,
    },
    /// Sets the key that unlocks a restarted manager (Docker's autolock). `None` turns autolock
    /// off.
    SetUnlockKey(Option<UnlockKey>),
    /// Raises the cluster's feature level (`Store::level`). All managers must already support the
    /// new level.
    RaiseLevel(Level),
    /// Creates a secret or a config.
    #[serde(rename = "CreatePayload")]
    CreateSecret {
        /// A fresh id.
        id: SecretId,
        kind: SecretKind,
        spec: SecretSpec,
    },
    /// Replaces the labels of a secret or config.
    #[serde(rename = "UpdatePayload")]
    UpdateSecret {
        id: SecretId,
        /// The object's version when the user read it.
        version: Revision,
        /// The complete new set of labels.
        labels: Labels,
    },
    /// Removes a secret or config that no service refers to.
    #[serde(rename = "RemovePayload")]
    RemoveSecret { id: SecretId },
    /// Creates or changes an attachment: a container that joins overlay networks but is not a task.
    /// Its existing interfaces keep their leases.
    Attach {
        /// The requesting node, which hosts the container's network namespace.
        node: NodeId,
        /// A fresh id to create an attachment, or the id of the node's existing attachment that is
        /// to change.
        id: TaskId,
        /// The complete desired state.
        spec: Box<AttachmentSpec>,
    },
    /// Removes an attachment and releases its leases.
    Detach {
        /// The requesting node. Another node's attachment is not removed.
        node: NodeId,
        id: TaskId,
    },
    /// Creates, changes or removes a user of the remote API.
    ChangeUser { id: UserId, change: UserChange },
    /// Gives an image to the cluster. Its name stands for it from now on.
    ShareImage(Box<crate::model::SharedImage>),
    /// Withdraws all shared images of a name, unless a service uses one.
    UnshareImage { name: String },
    /// Ends a service's canary. `version` is the service's version when the decision was made.
    DecideCanary { id: ServiceId, version: Revision, decision: CanaryDecision },
    /// Changes the locks on volumes, or the record of where they are.
    ChangeVolumes(VolumeChange),
    /// Changes the login provider, or who is logged in through it.
    ChangeLogins(LoginChange),
}

/// See [`Command::ChangeLogins`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum LoginChange {
    /// Replaces or removes the provider. All logins end unless its issuer, client and groups claim
    /// stay the same.
    SetProvider(Option<Box<LoginProvider>>),
    /// Spends a token on a login under a fresh id. `version` is that of the provider for which the
    /// token was verified.
    Add { id: UserId, version: Revision, token: UsedToken, login: Box<Login> },
    /// Ends all logins of a person.
    End { subject: String },
    /// Removes the logins that have expired.
    Expire,
}

/// See [`Command::ChangeVolumes`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum VolumeChange {
    /// Takes a lock under a fresh id, unless another lock has one of its volumes.
    Lock { id: LockId, lock: Box<VolumeLock> },
    /// Keeps a lock from expiring. It is rejected if the lock has expired.
    Renew { id: LockId },
    /// Removes a lock, if it still exists, and changes no home.
    Unlock { id: LockId },
    /// Removes a lock, and puts its homes on its node. It is rejected if the lock has expired.
    Commit { id: LockId },
    /// Records the copies that nodes have for slots without a home. The first becomes the home.
    Found { copies: Vec<(HomeKey, Vec<NodeId>)> },
    /// Records the nodes that have not said whether they have files in a slot's volume.
    Unanswered { searches: Vec<(HomeKey, NodeId)> },
    /// Records the late answer of such a node.
    Searched { key: HomeKey, node: NodeId, has_files: bool },
    /// Records that a node has removed these volumes.
    Forget { node: NodeId, volumes: BTreeSet<String> },
    /// Replaces the homes of a service that has no tasks, unless `slots` is empty.
    SetHomes { service: ServiceId, slots: BTreeMap<u64, NodeId> },
}

/// See [`Command::ChangeUser`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum UserChange {
    /// Creates the user under a fresh id.
    Create { name: String, rights: Box<Rights>, certificate: UserCertificate },
    /// Replaces the user's rights.
    SetRights {
        /// The user's version when the admin read it.
        version: Revision,
        rights: Box<Rights>,
    },
    /// Adds a certificate and drops the user's expired ones. If the user still has too many, the
    /// oldest is dropped too.
    AddCertificate {
        certificate: UserCertificate,
        /// Whether all other certificates stop working.
        revoke_others: bool,
    },
    /// Adds a renewed certificate. `replaces` is the digest of the old certificate, which must not
    /// have been revoked in the meantime.
    Renew { replaces: [u8; 32], certificate: UserCertificate },
    /// Makes the user, who has the deployer role, the owner of a stack and of new volumes. The
    /// stack's name must not be taken, unless this user already owns the stack.
    Claim { stack: String, volumes: BTreeSet<String> },
    /// Replaces a deployer's confinement. It binds the services that exist too.
    Confine(Box<crate::model::Confinement>),
    /// Removes the user. Its stacks keep running.
    Remove,
    /// Creates the user of a login provider's group, under a fresh id.
    CreateForGroup { name: String, rights: Box<Rights>, group: String },
}

/// See [`Command::Init`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InitCluster {
    /// A fresh id.
    pub id: ClusterId,
    pub spec: ClusterSpec,
    /// Root certificate, PEM.
    pub ca_cert_pem: String,
    /// Root key, PEM.
    pub ca_key_pem: String,
    /// A freshly generated secret for the workers' join token.
    pub worker_secret: [u8; 16],
    /// A freshly generated secret for the managers' join token.
    pub manager_secret: [u8; 16],
    /// A freshly generated key for encrypting gossip.
    pub gossip_key: [u8; 32],
    /// A fresh id for the ingress network.
    pub ingress: NetworkId,
    /// Whether the ingress network is encrypted. The log entry states this explicitly, so that the
    /// result does not depend on which release applies it.
    #[serde(default)]
    pub ingress_encrypted: bool,
    /// The first manager; it gets number 1.
    pub first: NewNode,
}

impl InitCluster {
    /// A cluster for tests and benchmarks, with dummy secrets.
    #[must_use]
    pub fn example(first: NewNode) -> Self {
        Self {
            id: ClusterId::from_bits(1),
            spec: ClusterSpec::default(),
            ca_cert_pem: String::new(),
            ca_key_pem: String::new(),
            worker_secret: [1; 16],
            manager_secret: [2; 16],
            gossip_key: [3; 32],
            ingress: NetworkId::from_bits(1),
            ingress_encrypted: false,
            first,
        }
    }
}

/// See [`Command::AddNode`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewNode {
    /// A fresh id, which is also the name in the node's certificate.
    pub id: NodeId,
    /// The node's role and availability. The join token determines the role.
    pub spec: NodeSpec,
    pub description: NodeDescription,
    /// The node's advertised address, with the port on which it listens when it is a manager.
    pub address: SocketAddr,
    /// The address of the node's tunnel endpoint.
    pub vtep: IpAddr,
}

impl NewNode {
    /// A node for tests and benchmarks, with an empty description.
    #[must_use]
    pub fn example(id: NodeId, role: Role, address: SocketAddr) -> Self {
        Self {
            id,
            spec: NodeSpec { role, ..NodeSpec::default() },
            description: NodeDescription::example(),
            address,
            vtep: address.ip(),
        }
    }
}

/// See [`Command::ReportNodes`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeReport {
    pub id: NodeId,
    /// The node's status, if it changed.
    pub status: Option<NodeStatus>,
    /// The node's description, if it changed.
    pub description: Option<NodeDescription>,
}

/// See [`Command::ChangeTasks`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum TaskChange {
    /// Creates a task of a service, and leases its addresses at once if possible. Otherwise the
    /// task stays `New`, with the reason in its status.
    Create {
        /// A fresh id.
        id: TaskId,
        service: ServiceId,
        /// The slot, for replicated services.
        slot: Option<u64>,
        /// The node, for global services.
        node: Option<NodeId>,
        /// `Running` if the task may start at once. Otherwise the task waits for `start_at_ms`,
        /// either in `Ready` (prepared on its node) or in `Pending` (not yet scheduled).
        desired: TaskState,
        /// When the restart delay ends, in ms since the Unix epoch.
        start_at_ms: Option<u64>,
        /// The old task that the new task takes over from, in a start-first replacement. The two
        /// may run at the same time. The new task must still wait for any other earlier task of its
        /// slot or node to end.
        replaces: Option<TaskId>,
        /// The [`crate::model::Service::spec_version`] that the task is for. It is set where a
        /// canary may give the service two, and the task is not created from any other.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        spec_version: Option<Revision>,
    },
    /// Tries again to lease the addresses of a task that is still `New`.
    Allocate { id: TaskId },
    /// Puts a pending task on a node.
    Assign { id: TaskId, node: NodeId },
    /// Records why a task is waiting (`no suitable node …`).
    Explain {
        id: TaskId,
        /// The reason.
        err: String,
        /// The machine-readable reason. It is written only if `Store::level` is at least 3.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        cause: Option<mesh_types::Cause>,
    },
    /// Sets a task's desired state, which only moves forward.
    Desire { id: TaskId, state: TaskState },
    /// Sets the final state of a task that no node can report on, such as `Orphaned` after its node
    /// was removed.
    Conclude {
        id: TaskId,
        /// A final state.
        state: TaskState,
        /// The reason.
        err: String,
    },
    /// Allows a draining task to be stopped, now that all nodes know to send it no new connections.
    Release { id: TaskId },
    /// Records that a task missed the progress deadline of its service's update. Such deadlines
    /// need a `Store::level` of at least 2.
    Overdue { id: TaskId },
    /// Starts the next run of a scheduled job. Jobs need a `Store::level` of at least 2.
    RunJob {
        service: ServiceId,
        /// The service's version when the leader decided to start the run. It keeps a repeated
        /// command from starting a second run.
        version: Revision,
        /// When the run was due, if that is long ago. See [`crate::model::JobRun::skipped_ms`].
        #[serde(default, skip_serializing_if = "Option::is_none")]
        overdue_since_ms: Option<u64>,
    },
    /// Records that the move of one task to another node is over, and removes it from the pending
    /// moves of a [`Command::Rebalance`].
    EndMove {
        service: ServiceId,
        task: TaskId,
        /// Why the move has failed, if it has.
        error: Option<String>,
    },
    /// Ends a promoted canary, now that all its tasks serve, unless the service has changed.
    EndCanary { service: ServiceId, version: Revision },
    /// Deletes an ended task.
    Delete { id: TaskId },
    /// Advances a service's update, unless the spec has changed since the leader proposed this
    /// step.
    Update {
        service: ServiceId,
        /// The service's [`crate::model::Service::spec_version`] when the leader proposed this
        /// step.
        spec_version: Revision,
        /// The next state. `RollbackStarted` restores the previous spec.
        state: UpdateState,
        /// A human-readable description.
        message: String,
    },
}

/// The result of a command.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    Done,
    /// A node was admitted under this number.
    Node(NodeNumber),
    /// A service was created or changed, with these warnings for the user.
    Warnings(Vec<String>),
}

/// The tasks that these changes affect, for log messages.
#[must_use]
pub fn touched(changes: &[TaskChange]) -> BTreeSet<TaskId> {
    changes
        .iter()
        .filter_map(|change| match change {
            TaskChange::Create { id, .. }
            | TaskChange::Allocate { id }
            | TaskChange::Assign { id, .. }
            | TaskChange::Explain { id, .. }
            | TaskChange::Desire { id, .. }
            | TaskChange::Conclude { id, .. }
            | TaskChange::Release { id }
            | TaskChange::Overdue { id }
            | TaskChange::EndMove { task: id, .. }
            | TaskChange::Delete { id } => Some(*id),
            TaskChange::Update { .. }
            | TaskChange::RunJob { .. }
            | TaskChange::EndCanary { .. } => None,
        })
        .collect()
}
